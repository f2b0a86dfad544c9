//! Fault injection: the permission, the active fault, and requests.

use serde::{Deserialize, Serialize};

use crate::Problem;

/// Kind of injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// The daemon and its VMs are killed. It stays down until the fault ends.
    Kill,
    /// The process of one VM is killed.
    KillVm,
    /// The daemon is suspended until the fault ends. Its VMs keep running, but lose their network.
    Pause,
    /// The daemon restarts as for an upgrade.
    Restart,
    /// The node is partitioned from its peers.
    Cut,
    /// The node's outgoing messages are delayed.
    Slow,
    /// Some packets between the node and its peers are dropped.
    Lose,
    /// The node's pools, or its log, run out of space.
    Full,
    /// Reads and writes of the node's pools, or writes of its log, fail.
    IoError,
    /// The node's pools, or its log, are slow.
    IoSlow,
    /// The daemon's wall clock is skewed. The host's clock is unaffected.
    Clock,
    /// The kernel resets the host, as after a power cut. This stops everything on it, not only Pollux.
    Reset,
    /// The daemon alone is killed, and starts again at once. Its guests are rescued.
    Crash,
}

/// Direction of the affected traffic.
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

/// Storage that a fault affects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "FaultyStorage", rename_all = "lowercase")]
pub enum StorageFaultTarget {
    /// All pools of the node.
    #[default]
    Pools,
    /// The node's Raft log.
    Log,
}

/// Allow fault injection. Rejected while a permission is active.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AllowFaults {
    /// Validity in seconds; a day at most.
    pub for_s: u64,
    /// Name of the responsible user; recorded.
    pub operator: String,
    /// Maximum number of faults.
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

/// Inject a fault into a node. The fault expires automatically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InjectFault {
    /// Name of the node. It may be left out for `kill-vm`: then it is the node that runs the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Kind of the fault.
    pub fault: FaultKind,
    /// For `kill-vm`: the name of the VM. On its secondary, the standby is killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Duration in milliseconds: 1 s to 10 minutes. Ignored for `kill-vm`, `restart` and `reset`, which are
    /// instantaneous.
    #[serde(default = "default_for_ms")]
    pub for_ms: u64,
    /// For `cut`, `slow` and `lose`: the affected peers; empty: all.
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
    pub storage: StorageFaultTarget,
    /// For `clock`: the offset from the host's clock in milliseconds, up to a day; negative: behind.
    #[serde(default = "default_ahead_ms")]
    pub ahead_ms: i64,
    /// Problems to accept: name all VMs of a problem or, if it has none, a word from its text. The request is rejected
    /// if the cluster has any other problem, or any other VM would be down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accept: Vec<String>,
    /// For `kill` and `restart`: true if the caller starts the daemon again. Otherwise systemd has to.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarted_by_caller: bool,
}

impl Problem {
    /// Advice for a problem that blocks fault injection, including how to accept it.
    #[must_use]
    pub fn advice_or_accept(&self) -> String {
        match self.subjects.vms.join(" --accept ").as_str() {
            "" => format!("{}; or accept it with a word from its text: `--accept WORD`", self.todo),
            vms => format!("{}; or accept it: `--accept {vms}`", self.todo),
        }
    }
}

impl InjectFault {
    /// A node fault with default parameters.
    #[must_use]
    pub fn new(node: impl Into<String>, fault: FaultKind, for_ms: u64) -> Self {
        Self { node: Some(node.into()), for_ms, ..Self::with_defaults(fault) }
    }

    /// Kills a VM's process on the node that runs it.
    #[must_use]
    pub fn kill_vm(vm: impl Into<String>) -> Self {
        Self { vm: Some(vm.into()), ..Self::with_defaults(FaultKind::KillVm) }
    }

    fn with_defaults(fault: FaultKind) -> Self {
        Self {
            node: None,
            fault,
            vm: None,
            for_ms: default_for_ms(),
            peers: Vec::new(),
            way: FaultWay::default(),
            delay_ms: default_delay_ms(),
            loss_percent: default_loss_percent(),
            storage: StorageFaultTarget::default(),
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

/// Predicted effects of injecting a fault now, and what blocks it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FaultForecast {
    /// Name of the node.
    pub node: String,
    /// Kind of the fault.
    pub fault: FaultKind,
    /// Affected VMs, by name.
    pub vms: Vec<VmForecast>,
    /// Problems that block the fault: all that the request does not accept.
    pub problems: Vec<Problem>,
    /// Reason why the fault cannot be injected on this node. It cannot be accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impossible: Option<Problem>,
}

/// Effect of an injected fault on a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VmForecast {
    /// Name of the VM.
    pub vm: String,
    /// Expected outcome.
    pub fate: VmFate,
    /// Node on which it continues or restarts.
    pub to: Option<String>,
}

/// Outcome of an injected fault for a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VmFate {
    /// It continues on its secondary.
    Continues,
    /// It restarts on another node.
    Restarts,
    /// It is unreachable until the node is back.
    Down,
    /// It keeps running, unprotected until it gets a new secondary.
    Unprotected,
}

/// End the injected fault and revoke the permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "AbortFaults", deny_unknown_fields)]
pub struct AbortChaosRequest {
    /// Name of the user; recorded. May be empty.
    #[serde(default)]
    pub operator: String,
}

/// Fault injection status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ChaosView {
    /// The permission; `null`: none is in force.
    pub permission: Option<ChaosPermissionView>,
    /// The last fault, until its node reports that it has ended; `null`: the next one may begin.
    pub fault: Option<FaultView>,
}

/// Permission to inject faults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "PermissionView")]
pub struct ChaosPermissionView {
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

/// An injected fault.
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
    /// Latest time at which it expires.
    pub until: u64,
    /// Name of the responsible user.
    pub operator: String,
    /// True if a user aborted it; the node may not know yet.
    pub aborted: bool,
    /// State of the node, as a sentence without its name.
    pub text: String,
}
