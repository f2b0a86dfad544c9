//! Gives a pool to the node to which its storage was moved.
//!
//! That storage may be an older copy, such as a snapshot of the disk. Neither the generation nor the dirty bitmaps of a
//! replica would show it: they go back in time with the data, and a generation lasts for as long as a VM runs. So no
//! adopted replica is taken for equal to another.

use alloc::{collections::BTreeSet, format, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    feature_level::MAJORITY_REPAIR_SINCE,
    id::{NodeId, PoolId, ReplicaId, VolumeId},
    limits::POOL_PATH_MAX,
    validation::check_path,
    volume::Volume,
};

impl LogEntryApplier<'_> {
    /// The pool's storage is now attached to the proposer, so the pool becomes that node's. The leader
    /// has checked that the pool's previous node is unreachable.
    pub(super) fn adopt_pool(&mut self, id: PoolId, path: &str) -> ApplyResult {
        let by = self.proposal.proposer;
        let pool = self.pool(id)?;
        let name = pool.name.clone();
        // The log may not have recorded the loss of the previous node yet.
        let down = self.state.recorded_availability.down.iter().copied().chain(pool.node).collect();
        let was = self.state.pool_location(id);
        check_path("path", path, POOL_PATH_MAX)?;
        // A witness stores no volumes.
        self.host(by)?;
        if pool.is_shared() {
            return Err(Refusal::invalid("pool", format!("{was} is shared, and belongs to no node")));
        }
        if pool.is_on(by) {
            return Err(Refusal::invalid("pool", format!("{was} belongs to this node already")));
        }
        // The pools of one node must differ in name and path.
        if let Some(same) = self.state.conflicting_pool(by, &name, path) {
            let why = format!("it conflicts with {}; remove that pool first", self.state.pool_location(same.id));
            return Err(Refusal::invalid("pool", why));
        }

        if let Some(pool) = self.state.pools.get_mut(&id) {
            pool.node = Some(by);
            pool.path = path.into();
        }
        let text = format!("pool {was} is now {}: its storage is attached to that host", self.state.pool_location(id));
        self.record_event(EventSubject::node(by), text);
        if self.state.level >= MAJORITY_REPAIR_SINCE {
            self.distrust_replicas_in(id, &down);
        }
        Ok(ApplyOutcome::PoolAdded(id))
    }

    /// Has each replica in the pool rebuilt if its volume can do without it, and otherwise compared with the others.
    fn distrust_replicas_in(&mut self, pool: PoolId, down: &BTreeSet<NodeId>) {
        // Snapshots and images never change, so a copy of any age has either all of one or nothing.
        let is_writable = |volume: &&Volume| volume.snapshot.is_none() && volume.image.is_none();
        let adopted = |volume: &Volume| {
            let (id, replica) = volume.replicas.iter().find(|(_, replica)| replica.pool == pool)?;
            (replica.is_created && volume.replicas.len() > 1).then_some((
                volume.id,
                *id,
                self.is_spare(volume, *id, down),
            ))
        };
        let replicas: Vec<_> = self.state.volumes_in(pool).filter(is_writable).filter_map(adopted).collect();
        for (volume, replica, is_spare) in replicas {
            if is_spare { self.discard_adopted(volume, replica) } else { self.doubt_adopted(volume, replica) }
        }

        let deleted: Vec<VolumeId> = self.state.recycle_bin.volumes_in(pool).map(|deleted| deleted.object.id).collect();
        for id in deleted {
            if let Some(deleted) = self.state.recycle_bin.volumes.get_mut(&id) {
                doubt_replicas(&mut deleted.object);
            }
        }
    }

    /// True if another replica is known to be right and can be reached, and no operation uses this one.
    fn is_spare(&self, volume: &Volume, adopted: ReplicaId, down: &BTreeSet<NodeId>) -> bool {
        let is_usable = |id: &ReplicaId| {
            let replica = volume.replicas.get(id).filter(|replica| *id != adopted && replica.is_healthy());
            replica.and_then(|replica| self.state.pools.get(&replica.pool)).is_some_and(|pool| pool.is_up(down))
        };
        let is_busy = volume.migration.is_some()
            || volume.rewound_replica().is_some()
            || self.check_no_pending_copies(volume).is_err();
        let is_rebuilt = self.state.settings.rebuild_after_ms().is_some();
        is_rebuilt && volume.in_sync.iter().any(is_usable) && !volume.has_mismatch() && !is_busy
    }

    fn discard_adopted(&mut self, id: VolumeId, replica: ReplicaId) {
        self.record_replica_event(id, replica, |location, volume| {
            format!("the replica of volume {volume} in {location} may be outdated, and was removed to be rebuilt")
        });
        let wanted = self.state.volumes.get(&id).map_or(0, |volume| self.state.wanted_replicas(volume));
        if let Some(volume) = self.state.volumes.get_mut(&id) {
            volume.remove_replicas(|id| id == replica);
        }
        self.record_missing_replicas(id, wanted);
    }

    fn doubt_adopted(&mut self, id: VolumeId, replica: ReplicaId) {
        self.record_replica_event(id, replica, |location, volume| {
            format!("the replica of volume {volume} in {location} may be outdated, and has to be verified")
        });
        if let Some(volume) = self.state.volumes.get_mut(&id) {
            doubt_replicas(volume);
        }
    }
}

/// Treats the replicas that have data as different, until a comparison has found them equal.
fn doubt_replicas(volume: &mut Volume) {
    let complete = volume.replicas.iter().filter(|(_, replica)| replica.is_created && !replica.is_filling);
    let complete: BTreeSet<ReplicaId> = complete.map(|(id, _)| *id).collect();
    if complete.len() > 1 {
        volume.mismatched = complete;
        volume.forget_removed_replicas();
    }
}
