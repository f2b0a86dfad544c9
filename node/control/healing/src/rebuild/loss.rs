//! Decides when a replica counts as lost.

use alloc::{format, string::String};

use pollux_state::{
    ClusterState,
    id::ReplicaId,
    operation::{OperationKind, OperationResult},
    settings::REBUILD_AFTER_MS_DEFAULT,
    volume::Volume,
};

use crate::Observations;

/// The additional delay for a drained node, which is expected to be away for a while, in milliseconds.
const DRAINED_DELAY_MS: u64 = 3_600_000;
/// The longest wait for the new replica of a rebuild, in milliseconds. Little is lost by choosing another.
const TARGET_DELAY_MS_MAX: u64 = 60_000;
/// The longest wait for the new replica to be created, in milliseconds. That takes a sound disk a few syncs.
const CREATION_MS_MAX: u64 = 60_000;

/// A replica that does not work.
pub(super) struct ReplicaLoss {
    pub(super) why: String,
    /// The time until it is to be replaced, in milliseconds.
    pub(super) due_in_ms: u64,
}

impl ReplicaLoss {
    /// A replica that no longer exists cannot come back, so there is no delay.
    pub(super) fn missing() -> Self {
        Self { why: "it is missing a replica".into(), due_in_ms: 0 }
    }
}

pub(super) struct LossDetector<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) seen: &'a Observations,
}

impl LossDetector<'_> {
    /// True if the replica exists and nothing is known to be wrong with it, whether or not it is in sync.
    pub(super) fn is_usable(&self, volume: &Volume, id: ReplicaId) -> bool {
        volume.replicas.get(&id).is_some_and(|replica| replica.is_created) && self.fault(volume, id).is_none()
    }

    /// A replica's fault, and the time to replace it. `None`: nothing is known to be wrong.
    pub(super) fn loss(&self, volume: &Volume, id: ReplicaId) -> Option<ReplicaLoss> {
        let (why, for_ms) = self.fault(volume, id)?;
        let node = self.state.node_of_replica(volume, id).and_then(|node| self.state.nodes.get(&node));
        let is_drained = node.is_some_and(|node| node.drain.is_some());
        let delay_ms = if is_drained { self.delay_ms() + DRAINED_DELAY_MS } else { self.delay_ms() };
        Some(ReplicaLoss { why, due_in_ms: delay_ms.saturating_sub(for_ms) })
    }

    /// True if the replica stayed in sync through a rebuild in the last `ms` milliseconds, so that it does work.
    fn has_survived_rebuild(&self, volume: &Volume, id: ReplicaId, ms: u64) -> bool {
        volume.in_sync.contains(&id) && self.state.operations.values().any(|operation| {
            matches!(operation.kind, OperationKind::Rebuild { from, .. } if from == Some(id))
                && matches!(operation.ended, Some((at, OperationResult::Cancelled)) if self.seen.now.abs_diff(at) <= ms)
        })
    }

    /// The reason to give up the new replica of a rebuild, if any.
    pub(super) fn target_failure(&self, volume: &Volume, id: ReplicaId) -> Option<String> {
        let replica = volume.replicas.get(&id)?;
        let pool = replica.pool;
        if self.seen.pools.get(&pool).is_some_and(|space| space.free <= space.size / 10) {
            return Some(format!("pool {} is nearly full", self.state.pool_location(pool)));
        }
        if let Some((why, for_ms)) = self.fault(volume, id) {
            let is_overdue = for_ms >= self.delay_ms().min(TARGET_DELAY_MS_MAX);
            return if is_overdue { Some(why) } else { None };
        }

        let waited_ms = self.seen.now.saturating_sub(replica.degraded_since?);
        if !replica.is_created && waited_ms >= CREATION_MS_MAX {
            return Some(format!("pool {} does not respond", self.state.pool_location(pool)));
        }
        None
    }

    fn delay_ms(&self) -> u64 {
        self.state.settings.rebuild_after_ms().unwrap_or(REBUILD_AFTER_MS_DEFAULT)
    }

    /// What is wrong with a replica, and for how many milliseconds.
    ///
    /// The downtime of a host is what the present leader has seen. The log's older times would make every host that
    /// boots late after a power cut overdue at once.
    fn fault(&self, volume: &Volume, id: ReplicaId) -> Option<(String, u64)> {
        let replica = volume.replicas.get(&id)?;
        if let Some(node) = self.state.node_of_replica(volume, id)
            && let Some(ms) = self.seen.down_for_ms(node)
        {
            return Some((format!("{} is down", self.state.node_name(node)), ms));
        }

        let place = || self.state.pool_location(replica.pool);
        let degraded_ms = replica.degraded_since.map(|since| self.seen.now.saturating_sub(since));
        if replica.failure.is_some() {
            return Some((format!("the replica in {} has failed", place()), degraded_ms.unwrap_or(u64::MAX)));
        }
        if let Some(ms) = self.seen.failed_pools.get(&replica.pool)
            && !self.has_survived_rebuild(volume, id, *ms)
        {
            return Some((format!("pool {} has failed", place()), degraded_ms.unwrap_or_default().max(*ms)));
        }

        // A full pool or a stalled connection counts only once it has cost the replica its place in the in-sync set.
        if volume.in_sync.contains(&id) {
            return None;
        }
        let degraded_ms = degraded_ms.unwrap_or(u64::MAX);
        if self.seen.pools.get(&replica.pool).is_some_and(|space| space.is_full) {
            return Some((format!("pool {} is full", place()), degraded_ms));
        }
        if self.seen.stalled.contains(&id) {
            return Some((format!("the replica in {} cannot be written", place()), degraded_ms));
        }
        None
    }
}
