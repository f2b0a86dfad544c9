//! VM placement: drains, affinity rules, balancing and HA restarts.

use serde::{Deserialize, Serialize};

/// Drain a node: its VMs migrate to other nodes, and it accepts none until it is undrained.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainNode {
    /// Human-readable reason.
    #[serde(default)]
    pub reason: String,
    /// Time limit in seconds; VMs that are still on the node then stay there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within_s: Option<u64>,
    /// VMs that may stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without: Vec<String>,
    /// True if the replicas in its pools migrate away, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicas: bool,
}

/// State of a node that is being drained, or is drained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DrainView {
    #[serde(default)]
    pub operation: String,
    /// Time at which it began.
    pub since: u64,
    /// Reason; may be empty.
    pub reason: String,
    /// End of the time limit; VMs that are still on the node then stay there.
    pub deadline: Option<u64>,
    /// VMs that are still on the node, migrating to it, or using it as their secondary.
    pub left: Vec<String>,
}

/// Plan for draining a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct DrainPlan {
    /// Name of the node.
    pub node: String,
    /// True if all VMs can leave.
    pub fits: bool,
    /// The VMs, in the order in which they leave.
    pub steps: Vec<VmDrainPlanView>,
    /// Limitations of the cluster while the node is away.
    pub notes: Vec<String>,
    /// Running VMs on other nodes that cannot run while this one is away, because only it has one of their disks.
    #[serde(default)]
    pub interrupted: Vec<String>,
    /// Remedy, if the node is down and cannot let its VMs go; otherwise empty.
    #[serde(default)]
    pub todo: String,
}

/// Plan for one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "DrainStep")]
pub struct VmDrainPlanView {
    /// Name of the VM.
    pub vm: String,
    /// Target node; `null`: none.
    pub to: Option<String>,
    /// True for a live migration.
    pub live: bool,
    /// Reason why it cannot leave.
    pub why_not: Option<String>,
}

/// Replace the labels of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "LabelNode", deny_unknown_fields)]
pub struct SetNodeLabelsRequest {
    /// All labels.
    pub labels: Vec<String>,
}

/// Configure the HA restart of VMs from unresponsive hosts. An empty request enables it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "SetHealing", deny_unknown_fields)]
pub struct SetHaRestartMode {
    /// Pause it for this many seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_s: Option<u64>,
    /// For this many seconds, restart VMs even if more than a third of the nodes are unresponsive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub despite_storm_s: Option<u64>,
}

/// Status of the HA restart of VMs from unresponsive hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct HealingView {
    /// True if VMs restart on other nodes when a host dies now.
    pub active: bool,
    /// End of the pause.
    pub paused_until: Option<u64>,
    /// Time until which the number of unresponsive nodes is ignored.
    pub despite_storm_until: Option<u64>,
}

/// Set the affinity rules of a VM. An empty rule allows any node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "PlaceVm", deny_unknown_fields)]
pub struct SetVmAffinity {
    /// On these nodes only.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// On nodes with all of these labels.
    #[serde(default)]
    pub labels: Vec<String>,
    /// Never on the same node as these VMs.
    #[serde(default)]
    pub apart_from: Vec<String>,
    /// Always on the same node as these VMs.
    #[serde(default)]
    pub together_with: Vec<String>,
}

/// Even out the memory and CPU load of the hosts, and restore affinity rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Balance", deny_unknown_fields)]
pub struct BalanceVmsRequest {
    /// Number of migrations to start; 0 only returns the plan.
    #[serde(default)]
    pub begin: u32,
    /// True if the cluster then continues by itself, until no migration would help.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finish: bool,
}

/// Planned migrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "BalanceView")]
pub struct LoadBalancePlanView {
    /// The migrations, in order.
    pub moves: Vec<PlannedBalanceMigration>,
    /// The operation that continues to the end, if one was started.
    #[serde(default)]
    pub operation: Option<String>,
}

/// One planned migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "BalanceStep")]
pub struct PlannedBalanceMigration {
    pub vm: String,
    /// Current node.
    pub from: String,
    /// Target node.
    pub to: String,
    /// The migration's operation, if it has started.
    pub operation: Option<String>,
    /// The purpose of the migration.
    #[serde(default)]
    pub why: String,
    /// Reason why the migration could not start.
    pub why_not: Option<String>,
}
