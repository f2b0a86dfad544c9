//! Faults on purpose: the permission for them, the one in force, and requests to break a node.

use serde::{Deserialize, Serialize};

use crate::Problem;

/// Kind of a fault on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// The daemon is killed, and its VMs with it. It stays away until the end.
    Kill,
    /// The process of one VM is killed.
    KillVm,
    /// The daemon is stopped, and wakes up at the end. Its VMs run, and lose their network.
    Pause,
    /// The daemon restarts as for an upgrade.
    Restart,
    /// Nothing passes between the node and others.
    Cut,
    /// Messages of the node reach others later.
    Slow,
    /// Some of what passes between the node and others is lost.
    Lose,
    /// The node's pools, or its log, have no room.
    Full,
    /// Reads and writes of the node's pools, or writes of its log, fail.
    IoError,
    /// The node's pools, or its log, are slow.
    IoSlow,
    /// The daemon's wall clock is wrong. The host's own stays as it is.
    Clock,
    /// The kernel resets the host, as after a power cut. Everything on it ends, not only Pollux.
    Reset,
}

/// Direction of the traffic that a fault concerns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FaultWay {
    /// Both directions.
    #[default]
    Both,
    /// From the others to the node.
    In,
    /// From the node to the others.
    Out,
}

/// Storage that a fault concerns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FaultyStorage {
    /// All pools of the node.
    #[default]
    Pools,
    /// Its log.
    Log,
}

/// Permit faults on purpose. Refused while there is a permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AllowFaults {
    /// Validity in seconds; a day at most.
    pub for_s: u64,
    /// Name of the responsible user; recorded.
    pub operator: String,
    /// Greatest number of faults.
    pub at_most: u32,
    /// Nodes that may have faults. Without nodes and labels: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// Nodes with all of these labels may have faults, too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    /// Permitted kinds; empty: all but `reset`, which has to be named.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<FaultKind>,
}

/// Break a node on purpose. The fault ends by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InjectFault {
    /// Name of the node. It may be left out for `kill-vm`: then it is the node that runs the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Kind of the fault.
    pub fault: FaultKind,
    /// For `kill-vm`: the name of the VM. On its second node the copy is killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Length in milliseconds: 1 s to 10 minutes. Ignored for `kill-vm`, `restart` and `reset`, which are over at once.
    #[serde(default = "default_for_ms")]
    pub for_ms: u64,
    /// For `cut`, `slow` and `lose`: the other nodes that it concerns; empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<String>,
    /// For `cut` and `lose`: the direction.
    #[serde(default)]
    pub way: FaultWay,
    /// For `slow` and `io-slow`: the delay in milliseconds, up to 10,000.
    #[serde(default = "default_delay_ms")]
    pub delay_ms: u32,
    /// For `lose`: the share of lost packets, in percent.
    #[serde(default = "default_loss_percent")]
    pub loss_percent: u8,
    /// For `full`, `io-error` and `io-slow`: the storage.
    #[serde(default)]
    pub storage: FaultyStorage,
    /// For `clock`: the lead over the host's clock in milliseconds, up to a day; negative: it is behind.
    #[serde(default = "default_ahead_ms")]
    pub ahead_ms: i64,
    /// Words that accept problems: the names of all VMs in a problem, or a word of one without VMs. With any other problem of the cluster,
    /// and for any other VM that would be down, the request is refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accept: Vec<String>,
    /// For `kill` and `restart`: true if the caller starts the daemon again. Otherwise systemd has to.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarted_by_caller: bool,
}

impl Problem {
    /// Remedy of a problem that speaks against a fault on purpose. The user may also accept it.
    #[must_use]
    pub fn todo_or_accept(&self) -> String {
        match self.subjects.vms.join(" --accept ").as_str() {
            "" => format!("{}; or accept it by a word in it: `--accept WORD`", self.todo),
            vms => format!("{}; or accept it: `--accept {vms}`", self.todo),
        }
    }
}

impl InjectFault {
    /// A fault of a node, with everything else as it is if a request leaves it out.
    #[must_use]
    pub fn new(node: impl Into<String>, fault: FaultKind, for_ms: u64) -> Self {
        Self { node: Some(node.into()), for_ms, ..Self::bare(fault) }
    }

    /// The same for the process of a VM, on the node that runs it.
    #[must_use]
    pub fn kill_vm(vm: impl Into<String>) -> Self {
        Self { vm: Some(vm.into()), ..Self::bare(FaultKind::KillVm) }
    }

    fn bare(fault: FaultKind) -> Self {
        Self {
            node: None,
            fault,
            vm: None,
            for_ms: default_for_ms(),
            peers: Vec::new(),
            way: FaultWay::default(),
            delay_ms: default_delay_ms(),
            loss_percent: default_loss_percent(),
            storage: FaultyStorage::default(),
            ahead_ms: default_ahead_ms(),
            accept: Vec::new(),
            restarted_by_caller: false,
        }
    }
}

fn default_for_ms() -> u64 {
    60_000
}

fn default_delay_ms() -> u32 {
    200
}

fn default_loss_percent() -> u8 {
    10
}

fn default_ahead_ms() -> i64 {
    3_600_000
}

/// Effects of a fault on purpose if it began now, and the reasons against it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FaultForecast {
    /// Name of the node.
    pub node: String,
    /// Kind of the fault.
    pub fault: FaultKind,
    /// VMs that it concerns, by name.
    pub vms: Vec<VmForecast>,
    /// Problems for which it would be refused: all that the request does not accept.
    pub problems: Vec<Problem>,
    /// The reason why it could not take hold on this node. It cannot be accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impossible: Option<Problem>,
}

/// Effect of a fault on purpose on a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VmForecast {
    /// Name of the VM.
    pub vm: String,
    /// Its fate.
    pub fate: VmFate,
    /// Node on which it continues or restarts.
    pub to: Option<String>,
}

impl VmForecast {
    /// Beginning of the problem of a VM that would be down.
    #[must_use]
    pub fn loss(&self) -> String {
        format!("VM {} would be down", self.vm)
    }
}

/// Fate of a VM under a fault on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VmFate {
    /// It continues on its second node.
    Continues,
    /// It restarts on another node.
    Restarts,
    /// Clients miss it until the node is back.
    Down,
    /// It stays, and has no second node until it gets another one.
    Unprotected,
}

/// End the fault on purpose, and withdraw the permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AbortFaults {
    /// Name of the user; recorded. May be empty.
    #[serde(default)]
    pub operator: String,
}

/// Faults on purpose.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ChaosView {
    /// The permission; `null`: none is in force.
    pub permission: Option<PermissionView>,
    /// The last fault, until its node has said that it is over; `null`: the next one may begin.
    pub fault: Option<FaultView>,
}

/// Permission for faults on purpose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct PermissionView {
    /// Name of the responsible user.
    pub operator: String,
    /// Time at which it was given.
    pub since: u64,
    /// Time at which it expires.
    pub until: u64,
    /// Nodes that may have faults.
    pub nodes: Vec<String>,
    /// Permitted kinds.
    pub faults: Vec<FaultKind>,
    /// Number of faults that may still begin.
    pub left: u32,
}

/// A fault on purpose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FaultView {
    /// Name of the node.
    pub node: String,
    /// Kind of the fault.
    pub fault: FaultKind,
    /// For `kill-vm`: the name of the VM.
    pub vm: Option<String>,
    /// Time at which it began.
    pub since: u64,
    /// Time at which it ends by itself, at the latest.
    pub until: u64,
    /// Name of the responsible user.
    pub operator: String,
    /// True if a user has ended it, and the node may not have heard of that.
    pub aborted: bool,
    /// State of the node, as a sentence without its name.
    pub text: String,
}
