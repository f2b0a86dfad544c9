//! Recent failures of automatic copies, by target pool. A pool may look sound and still fail every copy.

use alloc::{collections::BTreeMap, vec::Vec};

use pollux_state::{
    ClusterState, UnixMs,
    id::PoolId,
    operation::{Operation, OperationKind, OperationResult},
    volume::Replica,
};

/// The time after which a failure is forgotten, in milliseconds.
const MEMORY_MS: u64 = 24 * 3_600_000;

/// For each pool, the automatic copies to it that have failed since the last one that succeeded.
#[derive(Debug, Default)]
pub(crate) struct CopyFailures {
    counts: BTreeMap<PoolId, u32>,
}

impl CopyFailures {
    /// Reads them from the operations, so that a new leader knows them too.
    pub(crate) fn new(state: &ClusterState, now: UnixMs) -> Self {
        let mut operations: Vec<&Operation> = state.operations.values().collect();
        operations.sort_by_key(|operation| operation.accepted_index);

        // An operation knows its pool only by name, since the replica is gone after a failure.
        let mut by_location = BTreeMap::<&str, u32>::new();
        for operation in operations {
            let Some(location) = target_location(operation) else { continue };
            let Some((at, result)) = &operation.ended else { continue };
            let has_failed = operation.automatic_reason.is_some() && matches!(result, OperationResult::Failed { .. });
            if result.is_success() {
                by_location.remove(location);
            } else if has_failed && !is_needless(state, operation) && now.abs_diff(*at) < MEMORY_MS {
                *by_location.entry(location).or_default() += 1;
            }
        }

        if by_location.is_empty() {
            return Self::default();
        }
        let count = |pool: &PoolId| Some((*pool, *by_location.get(state.pool_location(*pool).as_str())?));
        Self { counts: state.pools.keys().filter_map(count).collect() }
    }

    pub(crate) fn count(&self, pool: PoolId) -> u32 {
        self.counts.get(&pool).copied().unwrap_or_default()
    }
}

/// The target pool, if the operation copies a replica.
fn target_location(operation: &Operation) -> Option<&str> {
    let (OperationKind::Rebuild { to_location, .. } | OperationKind::MigrateVolume { to_location, .. }) =
        &operation.kind
    else {
        return None;
    };
    Some(to_location)
}

/// True for a rebuild whose volume was deleted, or whose lost replica is back. It ends as failed through no fault of
/// its pool.
fn is_needless(state: &ClusterState, operation: &Operation) -> bool {
    let OperationKind::Rebuild { volume, from, .. } = operation.kind else { return false };
    let Some(volume) = state.volumes.get(&volume) else { return true };
    let Some(from) = from else { return false };
    let is_sound = volume.in_sync.contains(&from) && volume.replicas.get(&from).is_some_and(Replica::is_healthy);
    is_sound
        && state.node_of_replica(volume, from).is_some_and(|node| !state.recorded_availability.down.contains(&node))
}
