//! What the planners need to know beyond the log.

use alloc::collections::{BTreeMap, BTreeSet};

use pollux_state::{
    UnixMs,
    failure_detector::{LivenessVerdict, NodeHealth},
    id::{NodeId, PoolId, ReplicaId},
};

/// The leader's view of the cluster at one moment.
#[derive(Debug, Clone, Default)]
pub struct Observations {
    pub now: UnixMs,
    /// The health of the nodes.
    pub nodes: BTreeMap<NodeId, NodeHealth>,
    /// The space in the pools that can be used.
    pub pools: BTreeMap<PoolId, PoolSpace>,
    /// The pools that their nodes report as failed, with the time for which they have, in milliseconds.
    pub failed_pools: BTreeMap<PoolId, u64>,
    /// Replicas that their volume's writer cannot reach or write to.
    pub stalled: BTreeSet<ReplicaId>,
}

/// The space in a pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolSpace {
    /// Size of its file system, in bytes.
    pub size: u64,
    /// Free space, in bytes.
    pub free: u64,
    /// Size of the largest volume that it can hold, in bytes, if known.
    pub volume_max: Option<u64>,
    /// True if it is in the host's memory.
    pub in_memory: bool,
    /// True if it supports snapshots.
    pub has_snapshots: bool,
    /// True if nothing more can be written to it.
    pub is_full: bool,
    /// Space that each replica occupies, in bytes.
    pub replicas: BTreeMap<ReplicaId, u64>,
}

impl Observations {
    /// The nodes that count as down.
    #[must_use]
    pub fn down(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().filter(|node| self.down_for_ms(*node).is_some()).collect()
    }

    /// The time for which the leader has not heard from a node, in milliseconds, if it counts as down.
    pub(crate) fn down_for_ms(&self, node: NodeId) -> Option<u64> {
        self.nodes.get(&node).filter(|health| health.verdict == LivenessVerdict::Down).map(|health| health.silent_ms)
    }

    /// True if a node can be given work.
    pub(crate) fn is_healthy(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|health| health.verdict == LivenessVerdict::Alive && health.log.failure().is_none())
    }
}
