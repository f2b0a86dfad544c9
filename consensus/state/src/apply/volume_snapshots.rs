//! Snapshots: a volume's content at one point in time, kept as a read-only volume (docs/adr/0028).
//!
//! ```text
//!   writer pauses --> Snapshot --> nodes create the copies --> FinishSnapshot --> writer resumes
//! ```
//! A copy created after that may contain later writes. So the node that took the snapshot lists the copies that it saw
//! created in time, and only those are kept.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
    vec::Vec,
};

use super::{ApplyResult, EventSubject, LogEntryApplier, images::check_not_in_image, restores::check_restored};
use crate::{
    UnixMs,
    apply::lookup::VolumeTerm,
    command::{ApplyOutcome, Refusal, VolumeRollback},
    feature_level::{MAJORITY_REPAIR_SINCE, STABLE_REPLICAS_SINCE, WANTED_REPLICAS_SINCE},
    id::{Generation, PoolId, ReplicaId, VolumeId},
    limits::{ClusterLimits, INITIAL_REPLICAS_MAX, REPLICAS_MAX},
    validation::check_name,
    volume::{Replica, Volume, VolumeSnapshot},
};

/// The new replicas of a volume that is rolled back.
struct RollbackPlan {
    /// The snapshot's replicas that are cloned, with their pools.
    sources: Vec<(ReplicaId, PoolId)>,
    /// The pools that get an empty replica to resync.
    empty_pools: Vec<PoolId>,
    snapshot: VolumeId,
}

/// Refuses a read-only volume.
pub(super) fn check_writable(volume: &Volume) -> Result<(), Refusal> {
    check_not_in_image(volume)?;
    check_not_snapshot(volume)
}

/// Refuses a snapshot.
pub(super) fn check_not_snapshot(volume: &Volume) -> Result<(), Refusal> {
    let Some(VolumeSnapshot { label, .. }) = &volume.snapshot else { return Ok(()) };
    let reason = format!("{} is a snapshot ({label}) and read-only; clone it, and use the clone", volume.name);
    Err(Refusal::wrong_volume_state(volume, reason))
}

/// Refuses a snapshot that was begun and never finished.
pub(super) fn check_snapshot_finished(volume: &Volume) -> Result<(), Refusal> {
    if is_unfinished(volume) {
        let reason = format!(
            "it is a snapshot that was never finished; delete it with `{}`, and take another",
            delete_command(volume)
        );
        return Err(Refusal::wrong_volume_state(volume, reason));
    }
    Ok(())
}

fn is_unfinished(volume: &Volume) -> bool {
    volume.snapshot.as_ref().is_some_and(|snapshot| !snapshot.is_finished)
}

/// The command that deletes a snapshot, whose name is that of its volume and its label.
pub(super) fn delete_command(snapshot: &Volume) -> String {
    let (of, label) = snapshot.name.split_once('@').unwrap_or((&snapshot.name, "NAME"));
    format!("pollux snapshot delete --volume {of} {label}")
}

impl LogEntryApplier<'_> {
    /// Begins a snapshot: a new read-only volume whose replicas start as copies of `sources`. The writer proposes it
    /// while it has paused writes. `sources`: the replicas that are up to date now, which only the writer knows.
    pub(super) fn snapshot(
        &mut self,
        id: VolumeId,
        expect: Generation,
        label: &str,
        taken_at: UnixMs,
        sources: &BTreeSet<ReplicaId>,
    ) -> ApplyResult {
        check_name("snapshot", label)?;
        let volume = self.volume_at_generation(id, expect)?;
        check_writable(volume)?;
        // During a restore the replicas lack some of the data.
        check_restored(volume)?;
        self.check_writer(volume)?;
        if let Some(shared) = sources.iter().find(|source| self.state.is_shared_replica(volume, **source)) {
            let location = self.state.replica_location(volume, *shared);
            return Err(Refusal::wrong_volume_state(volume, format!("the shared pool {location} has no snapshots")));
        }
        let name = format!("{}@{label}", volume.name);
        self.check_volume_name_free(&name)?;
        let Some(sources) = in_sync_sources(volume, sources) else {
            return Err(Refusal::wrong_volume_state(
                volume,
                "its replicas have changed since; take the snapshot again",
            ));
        };
        let sources = without_outvoted(volume, sources)?;

        // `is_finished` is set when the writer confirms which copies were created before writes resumed.
        let snapshot = VolumeSnapshot {
            source_volume: id,
            label: label.to_string(),
            is_finished: false,
            generation: expect,
            taken_at,
        };
        let created = self.create_copy(id, &sources, &name, Some(snapshot))?;
        self.record_event(EventSubject::volume(created), format!("snapshot {name} is being taken"));
        Ok(ApplyOutcome::VolumeCreated(created))
    }

    /// Keeps only the copies that were created while writes were paused. A later copy may contain later writes.
    /// `is_finished` marks the snapshot as finished and usable.
    pub(super) fn finish_snapshot(&mut self, id: VolumeId, created: &BTreeSet<ReplicaId>) -> ApplyResult {
        let volume = self.volume(id)?;
        let Some(snapshot) = volume.snapshot.as_ref().filter(|snapshot| !snapshot.is_finished) else {
            return Err(Refusal::wrong_volume_state(volume, "it is not a pending snapshot"));
        };
        self.check_no_migration_or_blocking_hold(volume)?;
        // Somebody else may have written before the last copy was made.
        self.check_writer(self.volume_at_generation(snapshot.source_volume, snapshot.generation)?)?;
        let is_usable =
            |id: &ReplicaId| volume.in_sync.contains(id) && volume.replicas.get(id).is_some_and(Replica::is_healthy);
        if created.is_empty() || !created.iter().all(is_usable) {
            return Err(Refusal::wrong_volume_state(
                volume,
                "none of its copies was created in time; take the snapshot again",
            ));
        }

        let finished = VolumeSnapshot { is_finished: true, ..snapshot.clone() };
        let name = volume.name.clone();
        let volume = self.volume_mut(id)?;
        volume.snapshot = Some(finished);
        let version = volume.remove_replicas(|id| !created.contains(&id));
        self.record_event(EventSubject::volume(id), format!("snapshot {name} was taken"));
        Ok(ApplyOutcome::NewSetVersion(version))
    }

    /// A new volume with a snapshot's content, in the same pools.
    pub(super) fn clone_volume(&mut self, id: VolumeId, name: &str, chosen: &BTreeSet<ReplicaId>) -> ApplyResult {
        check_name("volume", name)?;
        let snapshot = self.volume(id)?;
        if snapshot.snapshot.is_none() {
            let reason = format!(
                "only a snapshot can be cloned; take one first: `pollux snapshot create --volume {}`",
                snapshot.name
            );
            return Err(Refusal::wrong_volume_state(snapshot, reason));
        }
        check_snapshot_finished(snapshot)?;
        self.check_volume_name_free(name)?;
        let sources = usable_sources(snapshot, chosen)?;

        let text = format!("volume {name} was created as a clone of {}", snapshot.name);
        let original = snapshot.snapshot.as_ref().and_then(|snapshot| self.state.volumes.get(&snapshot.source_volume));
        let wanted = original.map_or(0, |original| self.state.wanted_replicas(original).min(INITIAL_REPLICAS_MAX));
        let created = self.create_copy(id, &sources, name, None)?;
        // Only the pools that have the snapshot, and are up, can clone it.
        if self.state.level >= WANTED_REPLICAS_SINCE {
            self.record_missing_replicas(created, wanted);
        }
        self.record_event(EventSubject::volume(created), text);
        Ok(ApplyOutcome::VolumeCreated(created))
    }

    /// Rolls back all volumes or none, since those of one VM belong together. Each keeps its number of replicas.
    pub(super) fn roll_back(&mut self, volumes: &[VolumeRollback]) -> ApplyResult {
        // Everything is checked and planned first, so that a refusal changes no volume.
        let mut plans = BTreeMap::new();
        for VolumeRollback { volume: id, expect, version, snapshot: to, sources: chosen } in volumes {
            // A rollback discards the content, so neither the writer nor the replicas may have changed since the user
            // looked.
            self.volume_at_generation(*id, *expect)?;
            let volume = self.volume_at_version(*id, *version)?;
            let snapshot = self.volume(*to)?;
            if snapshot.snapshot.as_ref().is_none_or(|snapshot| snapshot.source_volume != *id) {
                return Err(Refusal::wrong_volume_state(snapshot, format!("it is not a snapshot of {}", volume.name)));
            }
            check_snapshot_finished(snapshot)?;
            self.check_vm_stopped(volume)?;
            self.check_no_migration_or_blocking_hold(volume)?;

            let (sources, empty_pools) = self.replicas_after_rollback(volume, usable_sources(snapshot, chosen)?);
            let plan = RollbackPlan { sources, empty_pools, snapshot: *to };
            if plans.insert(*id, plan).is_some() {
                return Err(Refusal::wrong_volume_state(volume, "it cannot be rolled back to two snapshots"));
            }
        }

        for (id, plan) in plans {
            self.roll_back_volume(id, plan)?;
        }
        Ok(ApplyOutcome::Done)
    }

    /// Replaces all replicas of a volume. The clones form the new in-sync set.
    fn roll_back_volume(&mut self, id: VolumeId, plan: RollbackPlan) -> Result<(), Refusal> {
        let wanted = self.state.wanted_replicas(self.volume(id)?);
        let clones = self.allocate_copies(&plan.sources);
        let clone_ids: BTreeSet<ReplicaId> = clones.keys().copied().collect();
        let snapshot = self.volume(plan.snapshot)?.clone();

        let volume = self.volume_mut(id)?;
        volume.replicas = clones;
        volume.size = snapshot.size;
        // The snapshot replaces whatever an unfinished import has left.
        volume.import_incomplete = false;
        volume.change_in_sync_set(|set| *set = clone_ids);
        // This fences any node that still works on the old replicas.
        volume.bump_generation();
        let text = format!("volume {} was rolled back to {}", volume.name, snapshot.name);

        self.inherit_mismatch(id, &snapshot)?;
        // Replicas that differ get no further one. It counts as missing until they are repaired.
        if !self.volume(id)?.has_mismatch() {
            for pool in plan.empty_pools {
                self.insert_replica(id, pool)?;
            }
        }
        self.record_missing_replicas(id, wanted);
        // The disk goes back in time, which a guest learns from a new VM generation ID.
        self.state.expire_generation_ids(id);
        self.record_event(EventSubject::volume(id), text);
        Ok(())
    }

    /// Chooses the replicas of a rolled back volume: those of the snapshot's `sources` that are cloned, and the pools
    /// that get an empty replica to resync.
    ///
    /// Snapshots stay behind when a replica is moved or rebuilt, so their pools may no longer be the volume's.
    fn replicas_after_rollback(
        &self,
        volume: &Volume,
        mut sources: Vec<(ReplicaId, PoolId)>,
    ) -> (Vec<(ReplicaId, PoolId)>, Vec<PoolId>) {
        // A replica that a rebuild is replacing counts as lost, so its pool gets no new one.
        let replaced = self.state.rebuild_of(volume.id).and_then(|rebuild| rebuild.from);
        let kept = volume.replicas.iter().filter(|(id, _)| Some(**id) != replaced);
        let current: Vec<PoolId> = kept.map(|(_, replica)| replica.pool).collect();
        let mut empty = current.clone();
        empty.retain(|pool| sources.iter().all(|(_, cloned)| cloned != pool));

        // Older daemons clone in every pool of the snapshot, and all nodes must compute the same state.
        if self.state.level < STABLE_REPLICAS_SINCE {
            empty.truncate(REPLICAS_MAX.saturating_sub(sources.len()));
            return (sources, empty);
        }
        // If one of the volume's pools has the snapshot, the volume can stay in exactly its current pools.
        let shares_a_pool = empty.len() < current.len();
        if shares_a_pool {
            sources.retain(|(_, pool)| current.contains(pool));
            return (sources, empty);
        }

        // No pool has both, and the data has to come from somewhere. One clone takes the place of one replica: the one
        // on its own node if there is one, so that no node gets two.
        let node_of = |pool: &PoolId| self.state.pools.get(pool).map(|pool| pool.node);
        let neighbour = |source: &PoolId| empty.iter().position(|pool| node_of(pool) == node_of(source));
        sources.sort_by_key(|(_, pool)| neighbour(pool).is_none());
        sources.truncate(1);
        let displaced = sources.first().and_then(|(_, pool)| neighbour(pool)).or(empty.len().checked_sub(1));
        if let Some(position) = displaced {
            empty.remove(position);
        }
        (sources, empty)
    }

    /// Checks that no replica is still waiting to be copied from this volume. A new snapshot or clone exists in the log
    /// before its nodes have made the copies, and needs its source until then.
    pub(super) fn check_no_pending_copies(&self, volume: &Volume) -> Result<(), Refusal> {
        let awaits_copy = |replica: &Replica| {
            !replica.is_created && replica.cloned_from.is_some_and(|of| volume.replicas.contains_key(&of))
        };
        let mut clones = self.state.volumes.find(VolumeTerm::AwaitsClone);
        let Some(copy) = clones.find(|clone| clone.replicas.values().any(awaits_copy)) else { return Ok(()) };

        let reason = if is_unfinished(copy) {
            format!(
                "snapshot {} is being taken of it, or was never finished; try again in a moment, or delete that \
                 snapshot: `{}`",
                copy.name,
                delete_command(copy)
            )
        } else {
            format!("{} is being copied from it; try again in a moment", copy.name)
        };
        Err(Refusal::wrong_volume_state(volume, reason))
    }

    /// Creates a snapshot, or a clone if `snapshot` is `None`, with a copy of each of `sources` in the same pool.
    fn create_copy(
        &mut self,
        original: VolumeId,
        sources: &[(ReplicaId, PoolId)],
        name: &str,
        snapshot: Option<VolumeSnapshot>,
    ) -> Result<VolumeId, Refusal> {
        let max = ClusterLimits::at_level(self.state.level).volumes;
        if self.state.volumes.len() >= max {
            return Err(Refusal::limit_reached("volumes, snapshots included", max));
        }
        let original = self.volume(original)?.clone();
        let replicas = self.allocate_copies(sources);
        let id = self.new_volume(name, original.size, replicas, snapshot);
        self.volume_mut(id)?.has_booted = original.has_booted;
        self.inherit_mismatch(id, &original)?;
        Ok(id)
    }

    /// Each pool clones its own replica, so the clones differ as those of `original` do (rule 29).
    fn inherit_mismatch(&mut self, id: VolumeId, original: &Volume) -> Result<(), Refusal> {
        if self.state.level >= MAJORITY_REPAIR_SINCE {
            self.volume_mut(id)?.inherit_mismatch(original);
        }
        Ok(())
    }

    /// Allocates a replica in the pool of each source. Its node then creates it as a copy of that source.
    fn allocate_copies(&mut self, sources: &[(ReplicaId, PoolId)]) -> BTreeMap<ReplicaId, Replica> {
        let mut copies = BTreeMap::new();
        for &(source, pool) in sources {
            copies.insert(self.next_replica_id(), Replica { cloned_from: Some(source), ..Replica::pending(pool) });
        }
        copies
    }
}

/// The `chosen` replicas with their pools; `None` if none was chosen, or if one is not in sync.
fn in_sync_sources(volume: &Volume, chosen: &BTreeSet<ReplicaId>) -> Option<Vec<(ReplicaId, PoolId)>> {
    if chosen.is_empty() || !chosen.is_subset(&volume.in_sync) {
        return None;
    }
    chosen.iter().map(|id| Some((*id, volume.replicas.get(id)?.pool))).collect()
}

/// Those of its `chosen` replicas of which copies can be made, with their pools.
fn usable_sources(snapshot: &Volume, chosen: &BTreeSet<ReplicaId>) -> Result<Vec<(ReplicaId, PoolId)>, Refusal> {
    let usable = |(id, replica): &(&ReplicaId, &Replica)| {
        chosen.contains(id) && snapshot.in_sync.contains(id) && replica.is_healthy()
    };
    let sources: Vec<_> = snapshot.replicas.iter().filter(usable).map(|(id, replica)| (*id, replica.pool)).collect();
    if sources.is_empty() {
        return Err(Refusal::wrong_volume_state(snapshot, "none of its replicas can be copied now"));
    }
    without_outvoted(snapshot, sources)
}

/// Leaves out the `sources` that are known to be damaged (rule 29).
fn without_outvoted(
    volume: &Volume,
    mut sources: Vec<(ReplicaId, PoolId)>,
) -> Result<Vec<(ReplicaId, PoolId)>, Refusal> {
    sources.retain(|(id, _)| !volume.outvoted.contains(id));
    if sources.is_empty() {
        let why = format!("only damaged replicas can be copied; run `pollux volume verify {} --repair`", volume.name);
        return Err(Refusal::wrong_volume_state(volume, why));
    }
    Ok(sources)
}
