//! Failed hosts and lost quorums, as far as events have recorded them. This keeps several observers from recording
//! the same thing twice, and tells the nodes which hosts to count on for maintenance. No right to act depends on it.

use alloc::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{UnixMs, id::NodeId};

/// A change in node or quorum availability that a node has observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeOrQuorumChange {
    /// The leader gets no heartbeats from this node.
    Down(NodeId),
    /// It gets them again.
    Up(NodeId),
    /// A voter has reached a quorum again.
    QuorumRestored {
        /// The time for which it had none, in milliseconds.
        lost_ms: u64,
        /// The last entry that it had applied before.
        applied: u64,
    },
}

/// The host failures and quorum losses that already have an event, so that none gets a second one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageEventDedup {
    /// The nodes whose last event says that they are down.
    pub down: BTreeSet<NodeId>,
    /// The time at which each of them went down.
    #[serde(default)]
    pub down_since: BTreeMap<NodeId, UnixMs>,
    /// The entry by which each node last went down.
    #[serde(rename = "went_down")]
    pub(crate) down_at_index: BTreeMap<NodeId, u64>,
    /// The entry that last recorded a restored quorum.
    #[serde(rename = "quorum_restored")]
    pub(crate) quorum_restored_index: u64,
}

impl OutageEventDedup {
    /// True if nothing was recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
