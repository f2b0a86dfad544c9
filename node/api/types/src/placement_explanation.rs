//! Explanation of a VM's placement, and the alternatives.

use serde::{Deserialize, Serialize};

use crate::{Blocker, Bottleneck, EventView, OperationView, Problem, VmView};

/// Number of recent events in the response.
pub const RECENT_EVENTS_MAX: usize = 5;

/// Placement of a VM, with the reasons.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "WhyView")]
pub struct PlacementExplanationView {
    pub vm: VmView,
    /// Event that placed or stopped the VM; `null` if the cluster does not keep it any more.
    pub because: Option<EventView>,
    /// Its last finished migration, successful or not.
    pub last_move: Option<OperationView>,
    /// Reason why it cannot migrate to any target now; `null` if there is none, or the VM is not running.
    pub held: Option<String>,
    /// Every node, by name.
    pub nodes: Vec<PlacementCandidateView>,
    /// Problems of its volumes and its host.
    #[serde(default)]
    pub troubles: Vec<Problem>,
    /// What the cluster is doing by itself for the VM and its volumes, or is about to do.
    #[serde(default)]
    pub healing: Vec<crate::HealingTaskView>,
    /// What its guest waited for most in the last five minutes; `null` if no wait reached 5 % of the time.
    #[serde(default)]
    pub recent_wait: Option<Bottleneck>,
    /// The same for its worst minute in the last 24 hours.
    #[serde(default)]
    pub worst_wait: Option<Bottleneck>,
    /// Its recent events, oldest first.
    pub lately: Vec<EventView>,
}

/// A candidate node for a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "PlaceView")]
pub struct PlacementCandidateView {
    pub node: String,
    /// True if the node owns the VM.
    pub here: bool,
    /// True if the node is the home of the VM, where it starts.
    pub home: bool,
    /// True if there are no blockers.
    pub fits: bool,
    /// Blockers.
    pub obstacles: Vec<Blocker>,
}
