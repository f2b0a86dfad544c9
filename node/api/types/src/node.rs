//! Nodes, and their removal.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::DrainView;

/// A node's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// It votes.
    Voter,
    /// It receives the log, and does not vote.
    #[serde(other)]
    Learner,
}

/// Health of a node, as judged by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Health", rename_all = "lowercase")]
pub enum NodeHealthView {
    /// Its heartbeats arrive in time.
    Alive,
    /// One or more heartbeats are overdue.
    Suspect,
    /// No heartbeat has arrived for a long time.
    Down,
    /// There is no leader to ask.
    #[serde(other)]
    Unknown,
}

/// The state of a node's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "LogState", rename_all = "lowercase")]
pub enum RaftLogHealthView {
    /// It works.
    Ok,
    /// It works, but its disk is low on space.
    Low,
    /// It cannot be written. The node does not vote until it can; its VMs keep running.
    Failed,
    /// There is no leader to ask.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A member of the cluster, with its address, role and status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NodeView {
    /// Its number, never reused.
    pub id: u64,
    pub name: String,
    /// Address of its daemon.
    pub address: String,
    /// Incarnation of its daemon: the number of its starts; 0: it never started.
    pub incarnation: u64,
    /// Its Raft role.
    pub role: NodeRole,
    /// True if it is the leader.
    pub leader: bool,
    /// True if it is a witness: it votes, and has neither VMs nor volumes.
    #[serde(default)]
    pub witness: bool,
    /// Its health, as judged by the leader.
    pub health: NodeHealthView,
    /// True if it has the cluster's CA key: hosts join through it.
    #[serde(default)]
    pub ca_key: bool,
    /// Milliseconds since the leader received its last heartbeat.
    pub silent_ms: Option<u64>,
    /// State of its log, as reported by the node.
    #[serde(default)]
    pub log: RaftLogHealthView,
    /// Error of its log; empty: none.
    #[serde(default)]
    pub log_trouble: String,
    /// `pollux` version.
    pub version: String,
    /// Highest protocol level that it supports.
    #[serde(default)]
    pub level: u32,
    /// QEMU's version line; empty: QEMU is missing.
    pub qemu: String,
    /// `tcg` or `kvm`.
    pub accelerator: String,
    /// Memory of the host in MiB.
    pub memory_mib: u64,
    /// The memory budget of its daemon; `null` for a witness, and from an older daemon.
    #[serde(default)]
    pub memory_budget: Option<MemoryBudgetView>,
    /// Build of its UEFI firmware for guests; empty: none.
    #[serde(default)]
    pub uefi: String,
    /// The same with Secure Boot.
    #[serde(default)]
    pub secure_boot: String,
    /// True if it could give guests a TPM when its daemon started.
    #[serde(default)]
    pub tpm: bool,
    /// Logical CPUs.
    pub processors: u32,
    /// Bridges available to VM NICs.
    pub bridges: Vec<String>,
    /// `uname -r`.
    pub kernel: String,
    /// `ok`, or the reason why VMs cannot migrate off this node.
    pub tracking: String,
    /// Guest protections that the host lacks, each with its remedy.
    #[serde(default)]
    pub lacks: Vec<String>,
    /// Labels for affinity rules.
    #[serde(default)]
    pub labels: Vec<String>,
    #[serde(default)]
    pub rack: Option<String>,
    /// Its network links besides `address`.
    #[serde(default)]
    pub links: Vec<crate::NodeLinkView>,
    /// Set while the node is drained: it takes no VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
    /// Requests that its daemon has rejected since it started; only included for a single node, if it responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<RejectionCounts>,
}

/// The memory that a node's daemon may reserve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct MemoryBudgetView {
    /// The budget in MiB.
    pub total_mib: u64,
    /// The base share and the shares of lockstep pairs, in MiB.
    pub reserved_mib: u64,
    /// True if the budget follows the host's memory.
    pub is_default: bool,
}

/// Set the memory budget of a node's daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetMemoryBudget {
    /// The budget in MiB; `null`: the default.
    #[serde(default)]
    pub mib: Option<u64>,
}

/// Number of refused connections, calls and joins by reason. `pollux_link::Counters` explains the reasons.
pub type RejectionCounts = BTreeMap<String, u64>;

/// Remove a node permanently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveNode {
    /// Incarnation of its daemon that the user saw. The request is refused if the daemon has started since.
    pub incarnation: u64,
    /// Set if its host is permanently off: release the VMs that it owned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<LostHostDeclaration>,
}

/// An operator's declaration that a host is lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Lost", deny_unknown_fields)]
pub struct LostHostDeclaration {
    /// Name of the operator; recorded.
    pub operator: String,
    /// VMs of the host that the operator saw, each with its generation. The request is refused if they have changed
    /// since.
    pub vms: BTreeMap<String, u64>,
    /// Also abandon data that only this host has: continue with stale replicas of its volumes or, where there are none,
    /// delete those volumes and the VMs that boot from them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub give_up_data: bool,
}

/// Result of the removal of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RemovedView {
    /// Name of the node.
    pub node: String,
    /// Its number, never reused.
    pub id: u64,
    /// Released VMs: they have no owner and count as stopped.
    pub released: Vec<String>,
    /// VMs that were migrating to the removed node and resume on their source.
    pub taken_back: Vec<String>,
    /// New home of the stopped VMs of the removed node.
    pub heir: String,
    /// The VMs with that new home.
    pub inherited: Vec<String>,
    /// Volumes that lost a replica with the node.
    #[serde(default)]
    pub poorer: Vec<String>,
    /// Volumes that continue with a stale replica, each with its location.
    #[serde(default)]
    pub older: Vec<String>,
    /// Volumes that were deleted, because only the node had them.
    #[serde(default)]
    pub deleted_volumes: Vec<String>,
    /// VMs that were deleted, because they boot from such a volume.
    #[serde(default)]
    pub deleted_vms: Vec<String>,
    /// VMs whose firmware variables were on such a volume. They get an empty one, and the firmware recreates the
    /// variables.
    #[serde(default)]
    pub new_firmware: Vec<String>,
    /// VMs whose TPM's state was in such a volume: they have a new TPM, without the keys of the old one.
    #[serde(default)]
    pub new_tpm: Vec<String>,
}
