//! Failed hosts and lost quorums, as far as events have recorded them. No decision depends on this: it only keeps several
//! observers from recording the same thing twice.

use alloc::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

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

/// The recorded observations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageEventDedup {
    /// The nodes whose last event says that they are down.
    pub down: BTreeSet<NodeId>,
    /// The entry by which each node last went down.
    pub(crate) went_down: BTreeMap<NodeId, u64>,
    /// The entry that last recorded a restored quorum.
    pub(crate) quorum_restored: u64,
}

impl OutageEventDedup {
    /// True if nothing was recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
