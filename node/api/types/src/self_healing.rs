//! What the cluster does without an operator: the settings, the work in progress, and racks.

use serde::{Deserialize, Serialize};

use crate::HealingView;

/// Change cluster settings. Those that are absent stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetClusterSettings {
    /// Whether lost replicas are rebuilt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_rebuild: Option<bool>,
    /// Seconds for which a replica may be unreachable before it is rebuilt: 10 to 2,592,000. Turns rebuilds on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild_after_s: Option<u64>,
    /// Whether the cluster balances its hosts by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_balance: Option<bool>,
    /// The name of the pools that new volumes use unless a request names others; empty: any pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_pool: Option<String>,
    /// The protection of new VMs unless a request names one: `restart` or `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_protection: Option<crate::Protection>,
    /// The memory that the VMs of a host may have together, in percent of the host's: 100 to 10,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_overcommit_percent: Option<u32>,
}

/// The cluster's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ClusterSettingsView {
    /// True if lost replicas are rebuilt.
    pub auto_rebuild: bool,
    /// Seconds for which a replica may be unreachable before it is rebuilt; `null` while rebuilds are off.
    pub rebuild_after_s: Option<u64>,
    /// True if the cluster balances its hosts by itself.
    pub auto_balance: bool,
    /// The name of the pools that new volumes use by default; `null`: any pool.
    #[serde(default)]
    pub default_pool: Option<String>,
    /// The protection of new VMs by default, if the cluster can provide it.
    #[serde(default)]
    pub default_protection: crate::Protection,
    /// The memory that the VMs of a host may have together, in percent of the host's; `null`: the daemon sets no limit.
    #[serde(default)]
    pub memory_overcommit_percent: Option<u32>,
    /// Whether healing is paused.
    pub healing: HealingView,
    /// Names of the notification channels.
    pub channels: Vec<String>,
}

/// Something that the cluster is doing by itself, or is about to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct HealingTaskView {
    pub state: HealingTaskState,
    /// The task, such as `rebuild a replica of volume data`. Its wording may change.
    pub what: String,
    /// The cause or, if it is not running, the reason for that. Its wording may change.
    pub why: String,
    pub vm: Option<String>,
    pub volume: Option<String>,
    /// The operation, once it has started.
    pub operation: Option<String>,
}

/// State of a [`HealingTaskView`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HealingTaskState {
    /// It cannot proceed until something changes.
    Blocked,
    /// It is in progress.
    Running,
    /// It starts later, without an operator.
    Waiting,
    /// A value of a newer daemon.
    #[serde(other)]
    Unknown,
}

/// Put a node into a rack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetNodeRack {
    /// The rack; `null`: the node shares its rack with no other.
    #[serde(default)]
    pub rack: Option<String>,
}

/// A rack: nodes that may fail together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RackView {
    pub name: String,
    pub nodes: Vec<String>,
    /// What would go wrong if it were lost now; empty: the cluster would survive that.
    pub risks: Vec<String>,
}
