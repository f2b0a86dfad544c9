//! Drops the replicas of deleted volumes when their pool needs the space (ADR 0056).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pollux_state::{
    ClusterState, Proposal, RecycleBinCommand,
    feature_level::PARTIAL_PURGES_SINCE,
    id::{PoolId, ReplicaId, VolumeId},
    volume::Pool,
};

use crate::{NodeStorage, PoolCapacity};

/// Interval between checks of the pools that hold deleted volumes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time that shared storage gets to delete an image, and to report the space that this has freed.
const SHARED_PURGE_INTERVAL: Duration = Duration::from_secs(15);
/// The free space below which deleted volumes are purged: this share of a pool, but no more than so many bytes. Guests
/// cannot fill that in the seconds that a purge takes.
const RESERVE_DIVISOR: u64 = 5;
const RESERVE_BYTES_MAX: u64 = 16 << 30;

impl NodeStorage {
    /// Never returns.
    pub(super) async fn purge_for_space(self) {
        // A pool that hangs must not hold up the others, or take more than one thread.
        let mut queries = BTreeMap::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let state = self.state();
            let ours = state.pools.values().filter(|pool| pool.is_on(self.inner.me.node));
            for pool in ours.filter(|pool| state.recycle_bin.volumes_in(pool.id).next().is_some()) {
                let Ok(open) = self.inner.pools.try_get(pool) else { continue };
                let query = queries.entry(pool.id).or_insert_with(|| tokio::task::spawn_blocking(move || open.usage()));
                // A query that takes too long stays in the map, and the next round waits for it again.
                let Ok(result) = tokio::time::timeout(CHECK_INTERVAL, query).await else { continue };
                queries.remove(&pool.id);
                let Ok(Ok(space)) = result else { continue };

                if let Some(lacking) = reserve_bytes(space.capacity).checked_sub(space.free) {
                    self.purge_oldest(pool.id, lacking).await;
                }
            }
        }
    }

    /// One host does this for a shared pool, a volume at a time, since their sizes are unknown. Never returns.
    pub(crate) async fn purge_shared_pool_for_space(&self, record: &Pool) {
        let is_short = |space: PoolCapacity| space.purges_deleted();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.inner.probes.space(record.id).is_some_and(is_short) && self.wait_for_turn(record).is_zero() {
                let oldest = choose_oldest(&self.state(), record.id, None, 0).filter(|volumes| !volumes.is_empty());
                if let Some(volumes) = oldest {
                    self.purge(record.id, volumes).await;
                    tokio::time::sleep(SHARED_PURGE_INTERVAL).await;
                }
            }
        }
    }

    /// Purges the oldest deleted volumes in a pool, until their replicas there add up to more than `bytes`.
    async fn purge_oldest(&self, pool: PoolId, bytes: u64) {
        let usage = self.usage().await.into_iter().find(|usage| usage.pool == pool);
        let sizes = usage.and_then(|usage| usage.space.ok()).map(|space| space.replicas);
        let Some(volumes) = choose_oldest(&self.state(), pool, sizes.as_deref(), bytes) else { return };
        self.purge(pool, volumes).await;
        // Deleting the files takes a moment.
        tokio::time::sleep(2 * CHECK_INTERVAL).await;
    }

    async fn purge(&self, pool: PoolId, volumes: Vec<VolumeId>) {
        let state = self.state();
        let automatic_reason = Some(format!("pool {} needs the space", state.pool_location(pool)));
        let command = if state.level >= PARTIAL_PURGES_SINCE {
            RecycleBinCommand::DropDeletedReplicas { pool, volumes }.into()
        } else {
            RecycleBinCommand::Purge { vms: Vec::new(), volumes }.into()
        };
        self.inner.consensus.propose_until_applied(Proposal { automatic_reason, ..self.proposal(command) }).await;
    }
}

impl PoolCapacity {
    /// True if it has too little space to keep the replica of a volume that is deleted now.
    #[must_use]
    pub fn purges_deleted(&self) -> bool {
        self.free < reserve_bytes(self.size)
    }
}

fn reserve_bytes(capacity: u64) -> u64 {
    RESERVE_BYTES_MAX.min(capacity / RESERVE_DIVISOR)
}

/// The deleted volumes to purge for `bytes` of space, given the `sizes` of the pool's replicas. `None`: enough is about
/// to be freed anyway.
fn choose_oldest(
    state: &ClusterState,
    pool: PoolId,
    sizes: Option<&[(ReplicaId, u64)]>,
    bytes: u64,
) -> Option<Vec<VolumeId>> {
    let mut deleted: Vec<_> = state.recycle_bin.volumes_in(pool).collect();
    // Volumes that can still be undeleted from another pool go first.
    deleted.sort_by_key(|entry| {
        let volume = &entry.object;
        (!volume.can_spare(|id| volume.replicas.get(&id).is_some_and(|replica| replica.pool == pool)), entry.at)
    });
    let oldest_first = || deleted.iter().map(|entry| &entry.object);
    let Some(sizes) = sizes else {
        // Without sizes, one volume is purged at a time.
        return Some(oldest_first().take(1).map(|volume| volume.id).collect());
    };

    // The files of the last purge may not be gone yet.
    let known: BTreeSet<_> =
        state.volumes_in(pool).chain(oldest_first()).flat_map(|volume| volume.replicas.keys()).collect();
    let being_freed: u64 = sizes.iter().filter(|(id, _)| !known.contains(id)).map(|(_, size)| size).sum();
    let mut lacking = bytes.checked_sub(being_freed)?;

    let mut chosen = Vec::new();
    for volume in oldest_first() {
        chosen.push(volume.id);
        let freed: u64 = sizes.iter().filter(|(id, _)| volume.replicas.contains_key(id)).map(|(_, size)| size).sum();
        if freed > lacking {
            break;
        }
        lacking -= freed;
    }
    Some(chosen)
}
