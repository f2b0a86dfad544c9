//! The cluster, its problems, and join tokens.

use serde::{Deserialize, Serialize};

use crate::{failover::LastFailoversView, node::NodeView};

/// Cluster state as seen by the responding node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ClusterView {
    /// Id of the cluster.
    pub id: String,
    /// True if `problems` is empty.
    pub healthy: bool,
    /// The responding node.
    pub answered_by: String,
    pub leader: Option<String>,
    /// The leader's term.
    pub term: u64,
    /// A majority of the voters has contact with the leader: changes are possible.
    pub quorum: bool,
    pub voters: Vec<String>,
    /// Number of further voters that the cluster can lose and still accept changes; `null` without a quorum.
    #[serde(default)]
    pub may_lose: Option<u64>,
    /// Milliseconds since the responding node last had contact with a leader. Without a quorum, this is the age of the
    /// entire response.
    #[serde(default)]
    pub touched_ms: Option<u64>,
    /// Protocol level of the cluster. It rises automatically once the last node is upgraded; older versions can then no
    /// longer join.
    #[serde(default)]
    pub level: u32,
    /// Index of the last log entry that the responding node has applied.
    pub applied: u64,
    /// All nodes, by name.
    pub nodes: Vec<NodeView>,
    /// Number of VMs.
    pub vms: u64,
    /// Number of VMs that have an owner, without those on nodes that are down.
    pub vms_running: u64,
    /// Problems, the worst first.
    pub problems: Vec<crate::Problem>,
    /// Protected VMs that would stay down or stall if some host were lost now, and those whose host is lost already and
    /// that no other can restart. `problems` says why.
    #[serde(default)]
    pub cannot_restart: Vec<String>,
    /// Most recent successful failovers.
    #[serde(default)]
    pub failovers: LastFailoversView,
    /// Time without protection, summed over all existing VMs. Absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected: Option<crate::UnprotectedTimeView>,
    /// What the cluster is doing by itself, or is about to do.
    #[serde(default)]
    pub healing: Vec<crate::HealingTaskView>,
    #[serde(default)]
    pub racks: Vec<crate::RackView>,
    /// Risks that are not problems, each with its remedy.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The imports, exports and clones that are in progress.
    #[serde(default)]
    pub transfers: Vec<RunningTransferView>,
}

/// An import, an export or a clone that is in progress. `GET /v1/nodes/{node}/transfers/{id}` has its details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RunningTransferView {
    /// The node that runs it.
    pub node: String,
    /// Its number on that node.
    pub id: u64,
    /// What it does, such as `the cloning of VM web to test`.
    pub what: String,
    /// The VM that it clones.
    pub original: Option<String>,
    /// The user who started it.
    pub user: Option<String>,
    pub started: u64,
}

/// Request for a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "TokenRequest", deny_unknown_fields)]
pub struct JoinTokenRequest {
    /// Name of the node that joins with it.
    pub node: String,
    /// Validity in seconds.
    pub ttl_s: u64,
    /// True for a witness: it votes, and has neither VMs nor volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

/// An expiring secret with which one named node joins the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "TokenView")]
pub struct JoinTokenView {
    /// The token: a secret, shown only once.
    pub token: String,
    /// Name of the node that joins with it.
    pub node: String,
    /// Time at which it expires.
    pub expires: u64,
    /// True if the node will be a witness.
    #[serde(default)]
    pub witness: bool,
}
