//! Drives storage migrations; the mirror does the copying. The volume's writer compares the replicas behind the copy,
//! waits out the old replica's retention time, and then proposes the end of the migration. Without a writer, a node
//! with an in-sync replica holds the volume while there is something to copy.
//!
//! Level-triggered: another writer can continue from the log alone.

use std::{collections::BTreeSet, time::Duration};

use pollux_disk::poll_idle;
use pollux_failpoints::failpoints;
use pollux_state::{
    ClusterState, Command, UnixMs, VolumeCommand,
    command::ReplicaDigestComparison,
    id::{Generation, NodeId, OpId, ReplicaId, VolumeId},
    operation::ReplicaCopyReport,
    volume::{StorageMigration, StorageMigrationStage, Volume, VolumeHoldPurpose},
    whole_ms,
};
use pollux_volume::{ReplicaComparison, ReplicaRepair, VolumeHandle, VolumeHandover};
use tokio::{sync::oneshot, time::Instant};

use super::{NodeStorage, compare_locks::ReplicaComparePurpose, verify_replicas::ROUNDS_MAX, volume_at_generation};

/// Delay before a failed step is repeated, in milliseconds.
const RETRY_MS: u64 = 2_000;
/// The usual limit for the time between the creation of a restored volume and that of its VM, in milliseconds.
const RESTORE_VM_MS_MAX: u64 = 10_000;
/// Time without progress after which a copy is cancelled if a drain waits for it.
const STALLED_AFTER: Duration = Duration::from_mins(5);

/// A comparison that began during the copy. Dropping it ends the comparison.
struct ComparisonBehindCopy {
    /// The volume as it was then.
    volume: Volume,
    result: oneshot::Receiver<Option<ReplicaComparison>>,
}

impl ComparisonBehindCopy {
    /// True if nothing has happened to the volume's replicas since, except that the new one may have joined.
    fn is_valid_for(&self, now: &Volume) -> bool {
        let identity = |volume: &Volume| (volume.generation, volume.size, volume.migration.map(|moving| moving.op));
        let has_joined = now.migration.is_some_and(|moving| now.in_sync.contains(&moving.to));
        // Its joining accounts for exactly one version of the set.
        identity(now) == identity(&self.volume) && now.set_version == self.volume.set_version + u64::from(has_joined)
    }
}

/// Notices a copy that makes no progress.
#[derive(Debug, Default)]
struct VolumeCopyStallDetector {
    last_progress: Option<CopyProgress>,
}

/// The bytes that an operation had copied at some time.
#[derive(Debug)]
struct CopyProgress {
    op: OpId,
    copied: u64,
    at: Instant,
}

impl VolumeCopyStallDetector {
    /// True once for each [`STALLED_AFTER`] in which nothing was copied.
    fn has_stalled(&mut self, op: OpId, copied: u64, now: Instant) -> bool {
        match &self.last_progress {
            Some(last) if last.op == op && last.copied == copied => {
                let has_stalled = now - last.at >= STALLED_AFTER;
                if has_stalled {
                    self.last_progress = None;
                }
                has_stalled
            }
            Some(_) | None => {
                self.last_progress = Some(CopyProgress { op, copied, at: now });
                false
            }
        }
    }
}

/// The writer's memory of a volume's migrations, from one state of the log to the next.
#[derive(Default)]
struct MigrationProgress {
    /// The operation and the version of the set for which a comparison was last reported.
    compared: Option<(OpId, u64)>,
    early: Option<ComparisonBehindCopy>,
    finish: VolumeMoveFinishDedup,
    stall: VolumeCopyStallDetector,
}

/// True if the migration takes a replica off a node that is still draining.
fn blocks_drain(state: &ClusterState, volume: &Volume, moving: StorageMigration) -> bool {
    let Some(node) = state.node_of_replica(volume, moving.from) else { return false };
    let Some(drain) = state.nodes.get(&node).and_then(|node| node.drain.as_ref()) else { return false };
    state.operations.get(&drain.op).is_some_and(|operation| operation.ended.is_none())
}

/// The migration's bandwidth limit, if any, in bytes per second.
fn bandwidth(state: &ClusterState, moving: StorageMigration) -> Option<u64> {
    state.operations.get(&moving.op)?.kind.bandwidth()
}

/// The replicas that are to be removed at `now`, and the delay after which that may change without an entry in the log.
pub(super) fn retiring_replicas(
    state: &ClusterState,
    volume: &Volume,
    now: UnixMs,
) -> (BTreeSet<ReplicaId>, Option<Duration>) {
    let Some((moving, until)) = state.old_replica_kept_until(volume) else { return (BTreeSet::new(), None) };
    if state.is_needed_by_secondary(volume) {
        return (BTreeSet::new(), None);
    }
    if now < until {
        return (BTreeSet::new(), Some(Duration::from_millis(until - now)));
    }
    (BTreeSet::from([moving.from]), None)
}

/// The in-sync replicas on its node from which a lockstep secondary may resume at `now`. A migration's new replica
/// comes last, because it is not yet compared or the migration can still be cancelled. The old one is omitted once it
/// is retiring, if there is another; it stays until the secondary has an epoch without it.
pub(super) fn secondary_replicas(state: &ClusterState, volume: &Volume, node: NodeId, now: UnixMs) -> Vec<ReplicaId> {
    let on_node = volume.in_sync.iter().copied().filter(|replica| state.secondary_would_serve(volume, *replica, node));
    let (retiring, _) = retiring_replicas(state, volume, now);
    let (leaving, mut staying): (Vec<_>, Vec<_>) = on_node.partition(|replica| retiring.contains(replica));
    if staying.is_empty() {
        return leaving;
    }
    let is_new = |replica: &ReplicaId| volume.migration.is_some_and(|moving| moving.to == *replica);
    staying.sort_by_key(is_new);
    staying
}

/// The replicas on which a lockstep guest can resume according to `handover`, best first; `here` are the local ones.
/// Only a replica that was notified of the last complete epoch can roll back to it, and only one that is still in sync
/// has all data.
pub(super) fn rollback_candidates(volume: &Volume, here: &[ReplicaId], handover: &VolumeHandover) -> Vec<ReplicaId> {
    let notified = match (&*handover.replicas, &handover.replica) {
        // From versions that notified one replica without naming it.
        ([], None) => here,
        ([], Some(one)) => std::slice::from_ref(one),
        (all, _) => all,
    };
    notified.iter().copied().filter(|replica| volume.in_sync.contains(replica)).collect()
}

/// The last proposal to end a migration. Its result depends only on the volume and the operation, so it is repeated
/// only after one of them has changed: each proposal is an entry in every node's log.
#[derive(Debug, Default)]
struct VolumeMoveFinishDedup {
    /// The volume at that time, and whether the operation had ended.
    proposed_for: Option<(Volume, bool)>,
}

impl VolumeMoveFinishDedup {
    /// The request to make `now`, if any.
    fn due(&mut self, state: &ClusterState, volume: &Volume, now: UnixMs) -> Option<Command> {
        let (retiring, _) = retiring_replicas(state, volume, now);
        let moving = volume.migration?;
        // The old replica leaves the in-sync set first, so that the mirror does not miss it.
        if !retiring.contains(&moving.from) || volume.in_sync.contains(&moving.from) {
            return None;
        }

        let has_ended = state.operations.get(&moving.op).is_some_and(|operation| operation.ended.is_some());
        let current = (volume.clone(), has_ended);
        if self.proposed_for.as_ref() == Some(&current) {
            return None;
        }
        self.proposed_for = Some(current);
        Some(Command::Volume(VolumeCommand::EndStorageMigration {
            volume: volume.id,
            op: moving.op,
            version: volume.set_version,
        }))
    }
}

/// True if the volume still has the generation, and its set the version, that it had `before`.
fn is_unchanged(state: &ClusterState, before: &Volume) -> bool {
    volume_at_generation(state, before.id, before.generation).is_some_and(|now| now.set_version == before.set_version)
}

/// A description of the first difference that a comparison has found, if any.
fn describe_mismatch(state: &ClusterState, volume: &Volume, found: &ReplicaComparison) -> Option<String> {
    let first_ranges = found.mismatches.values().filter_map(|mismatch| mismatch.ranges.first());
    let first = first_ranges.map(|range| range.start).min()?;
    let differs: Vec<String> = found.mismatches.keys().map(|id| state.replica_location(volume, *id)).collect();
    let differs = differs.join(", ");
    Some(format!("{differs} differs from another replica at byte {first}"))
}

fn copied_bytes(handle: &VolumeHandle, to: ReplicaId) -> u64 {
    handle.status().borrow().replicas.iter().find(|replica| replica.id == to).map_or(0, |replica| replica.copied_bytes)
}

/// True if the volume needs a writer at `now`: to resync a replica, compare replicas, end a migration or restore data.
fn needs_writer(state: &ClusterState, volume: &Volume, now: UnixMs) -> bool {
    let needs_resync = volume.replicas.iter().any(|(id, replica)| replica.is_healthy() && !volume.in_sync.contains(id));
    let migrating = match volume.migration_stage() {
        Some(StorageMigrationStage::Comparing) => true,
        Some(StorageMigrationStage::VerifiedCopy { .. }) => {
            state.old_replica_kept_until(volume).is_some_and(|(_, until)| until <= now)
        }
        Some(StorageMigrationStage::Copying) | None => false,
    };
    // Its VM is created a moment later, which would end the hold.
    let is_placed = volume.attached_vm.is_some() || now.abs_diff(volume.created_at) > RESTORE_VM_MS_MAX;
    let restoring = is_placed
        && volume.restore.as_ref().is_some_and(|restore| restore.restore_test.is_none() && !restore.is_halted);
    (needs_resync || migrating || restoring) && !volume.import_incomplete
}

impl NodeStorage {
    /// Drives the storage migration of a volume that is in use here under `generation`.
    pub(super) async fn drive_migration(self, id: VolumeId, generation: Generation, handle: VolumeHandle) {
        let mut applied = self.watch_volume(id);
        let mut applied_limit = None;
        let mut was_rebuilding = false;
        let mut progress = MigrationProgress::default();
        loop {
            let state = applied.state();
            let Some(volume) = volume_at_generation(&state, id, generation) else { return };

            let limit = volume.migration.and_then(|moving| bandwidth(&state, moving));
            if limit != applied_limit {
                handle.set_resync_limit(limit).await;
                applied_limit = limit;
            }
            // No user waits for a rebuild, so it gives way to the guest.
            let is_filling = volume.replicas.values().any(|replica| replica.is_filling);
            let is_rebuilding = is_filling && state.rebuild_of(id).is_some();
            if is_rebuilding != was_rebuilding {
                handle.set_background_copy(is_rebuilding).await;
                was_rebuilding = is_rebuilding;
            }

            let retry_in = self.advance_migration(&state, volume, &handle, &mut progress).await;
            if !handle.is_in_use() || !applied.changed(state, retry_in).await {
                return;
            }
        }
    }

    /// Takes the next step of the volume's migration, if it has one. Returns the delay after which to look again, even
    /// without an entry in the log.
    async fn advance_migration(
        &self,
        state: &ClusterState,
        volume: &Volume,
        handle: &VolumeHandle,
        progress: &mut MigrationProgress,
    ) -> Option<Duration> {
        if progress.early.as_ref().is_some_and(|early| !early.is_valid_for(volume)) {
            progress.early = None;
        }

        let moving = volume.migration?;
        match volume.migration_stage()? {
            StorageMigrationStage::Copying => {
                if progress.early.is_none() {
                    progress.early = Some(self.compare_behind_copy(volume, moving, handle));
                }
                if !blocks_drain(state, volume, moving) {
                    return None;
                }
                if progress.stall.has_stalled(moving.op, copied_bytes(handle, moving.to), Instant::now()) {
                    tracing::warn!(volume = volume.name, "cancelling a stalled copy that blocks a drain");
                    self.propose(Command::Cancel { op: moving.op }).await;
                }
                Some(Duration::from_millis(RETRY_MS))
            }
            StorageMigrationStage::Comparing => {
                if progress.compared == Some((moving.op, volume.set_version)) {
                    return None;
                }
                let is_reported = self.compare(state, volume, moving, handle, progress.early.take()).await;
                if !is_reported {
                    return Some(Duration::from_millis(RETRY_MS));
                }
                progress.compared = Some((moving.op, volume.set_version));
                None
            }
            StorageMigrationStage::VerifiedCopy { .. } if state.old_replica_kept_until(volume).is_some() => {
                self.retire_old_replica(state, volume, moving, handle, &mut progress.finish).await
            }
            // The old replica stays until its VM's migration has ended.
            StorageMigrationStage::VerifiedCopy { .. } => None,
        }
    }

    /// Reads from the new replica, and ends the migration once the old one has left the set. Returns the time for which
    /// that is still kept.
    async fn retire_old_replica(
        &self,
        state: &ClusterState,
        volume: &Volume,
        moving: StorageMigration,
        handle: &VolumeHandle,
        finish: &mut VolumeMoveFinishDedup,
    ) -> Option<Duration> {
        let mut preference = self.read_preference(state, volume, &volume.outvoted);
        preference.sort_by_key(|id| (volume.outvoted.contains(id), *id != moving.to));
        handle.set_read_preference(preference).await;
        let (_, kept_for) = retiring_replicas(state, volume, self.inner.wall.now());
        if let Some(command) = finish.due(state, volume, self.inner.wall.now()) {
            failpoints::at(failpoints::Failpoint::VolumeEnd).await;
            if let pollux_state::ApplyOutcome::Refused(why) = self.propose(command).await {
                tracing::info!(volume = volume.name, %why, "the cluster refused to finish a storage migration");
            }
        }
        kept_for
    }

    fn compare_behind_copy(
        &self,
        volume: &Volume,
        moving: StorageMigration,
        handle: &VolumeHandle,
    ) -> ComparisonBehindCopy {
        let (mut sender, result) = oneshot::channel();
        let this = self.clone();
        let handle = handle.clone();
        let id = volume.id;
        let authority = volume.authoritative_replica;
        self.spawn(async move {
            let compare = async {
                let _guard = this.inner.compare_locks.lock(id, ReplicaComparePurpose::Migration).await;
                handle.compare_behind_copy(authority, moving.to, ROUNDS_MAX).await
            };
            tokio::select! {
                found = compare => drop(sender.send(found)),
                () = sender.closed() => {}
            }
        });
        ComparisonBehindCopy { volume: volume.clone(), result }
    }

    /// Compares the replicas, unless that was done behind the copy, and reports the result to the log. `false`: there
    /// is no result.
    async fn compare(
        &self,
        state: &ClusterState,
        volume: &Volume,
        moving: StorageMigration,
        handle: &VolumeHandle,
        early: Option<ComparisonBehindCopy>,
    ) -> bool {
        failpoints::at(failpoints::Failpoint::VolumeCompare).await;
        let asked = Instant::now();
        let begun = self.inner.wall.now();
        let accepted = state.operations.get(&moving.op).map_or(begun, |operation| operation.accepted_at);
        let copied = copied_bytes(handle, moving.to);

        let compare = async {
            if let Some(early) = early
                && let Ok(Some(found)) = early.result.await
            {
                return Some(found);
            }
            // A running comparison would find the same. Wait for it rather than restart it.
            let _guard = self.inner.compare_locks.lock(volume.id, ReplicaComparePurpose::Migration).await;
            handle
                .compare_fully(
                    0..volume.stored_bytes(),
                    (volume.authoritative_replica, ReplicaRepair::Off),
                    ROUNDS_MAX,
                    |_| (),
                )
                .await
        };
        let found = tokio::select! {
            biased;
            // The migration was cancelled, or the set has changed.
            () = self.wait_for_set_change(volume) => None,
            found = compare => found,
        };
        let Some(found) = found else { return false };

        let comparison = if let Some(mismatch) = describe_mismatch(state, volume, &found) {
            ReplicaDigestComparison::Different(mismatch)
        } else if !found.skipped.is_empty() {
            // A range that was skipped is not known to be equal.
            let bytes = found.skipped_bytes();
            tracing::warn!(volume = volume.name, bytes, "the replica comparison timed out; retrying");
            return false;
        } else {
            let copy_ms = begun.saturating_sub(accepted);
            let compare_ms = whole_ms(asked.elapsed());
            ReplicaDigestComparison::Equal(ReplicaCopyReport { copied_bytes: copied, copy_ms, compare_ms })
        };

        let command = Command::Volume(VolumeCommand::RecordComparison {
            volume: volume.id,
            op: moving.op,
            generation: volume.generation,
            version: volume.set_version,
            comparison,
        });
        if let pollux_state::ApplyOutcome::Refused(why) = self.propose(command).await {
            tracing::info!(volume = volume.name, %why, "the cluster refused the result of a comparison");
        }
        true
    }

    /// Returns when the generation of a volume, or the version of its set, is no longer that of `volume`.
    async fn wait_for_set_change(&self, volume: &Volume) {
        let mut applied = self.inner.consensus.watch();
        // The channel closes only when the daemon stops.
        let _ = applied.wait_for(|view| !is_unchanged(&view.state, volume)).await;
    }

    /// Holds a volume without a living writer for as long as something is to be copied or compared.
    pub(super) fn maintain_if_idle(&self, state: &ClusterState, volume: &Volume) {
        let wanted = needs_writer(state, volume, self.inner.wall.now())
            && state.idle_volume_maintainer(volume) == Some(self.inner.me.node)
            && state.has_replaceable_writer(volume)
            && volume.pending_replicas().next().is_none();
        if !wanted {
            return;
        }
        let id = volume.id;
        let is_new = self.inner.maintained.lock().insert(id);
        if !is_new {
            return;
        }

        let this = self.clone();
        self.spawn(async move {
            this.maintain_volume(id).await;
            // A volume that cannot be held is not tried again with each entry of the log.
            tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
            this.inner.maintained.lock().remove(&id);
        });
    }

    async fn maintain_volume(&self, id: VolumeId) {
        let mut held = match self.hold(id, VolumeHoldPurpose::Copy).await {
            Ok(held) => held,
            // Somebody else has taken it, or its replicas cannot be reached. The next round checks it again.
            Err(why) => {
                return tracing::info!(volume = %id, %why, "cannot open a volume for migration or comparison");
            }
        };

        let generation = held.generation();
        let mut applied = self.watch_volume(id);
        let done = async {
            loop {
                let state = applied.state();
                let Some(volume) = volume_at_generation(&state, id, generation) else { return };
                if !needs_writer(&state, volume, self.inner.wall.now()) || !applied.changed(state, None).await {
                    return;
                }
            }
        };
        // The volume copies and compares only while it is polled.
        tokio::select! {
            () = done => {}
            () = poll_idle(held.disk()) => {}
        }
        if let Err(why) = held.release(true).await {
            tracing::debug!(volume = %id, %why, "another node took over a volume during its migration or comparison");
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;
    use pollux_state::{
        id::PoolId,
        operation::{Operation, OperationKind},
        volume::{Pool, VolumeMoveRetention},
    };

    use super::*;

    const OP: OpId = OpId([7; 16]);
    const OLD: ReplicaId = ReplicaId(1);
    const NEW: ReplicaId = ReplicaId(2);
    const NOW: UnixMs = 1_000;

    /// A volume whose new replica was found equal, and whose old one has left the set.
    fn migrated() -> (ClusterState, Volume) {
        let verified = Some(VolumeMoveRetention { since: 0, report: ReplicaCopyReport::default() });
        let migration = Some(StorageMigration { op: OP, from: OLD, to: NEW, verified });
        let moved = Volume { set_version: 5, migration, ..volume(&[OLD.0, NEW.0], &[NEW.0]) };
        let kind = OperationKind::MigrateVolume {
            volume: moved.id,
            volume_name: moved.name.clone(),
            from: OLD,
            to: NEW,
            from_location: "n1:fast".into(),
            to_location: "n2:fast".into(),
            retention_ms: 0,
            bandwidth: Some(1_000_000),
        };
        let operation = Operation {
            id: OP,
            kind,
            cancel_requested: false,
            accepted_index: 1,
            accepted_at: 0,
            dequeued_at: Some(0),
            ended: None,
            automatic_reason: None,
        };
        let mut state = ClusterState::default();
        state.operations.insert(OP, operation);
        (state, moved)
    }

    #[test]
    fn rejected_proposal_is_retried_only_after_a_change() {
        let (state, mut moved) = migrated();
        let mut finish = VolumeMoveFinishDedup::default();
        let asked = Some(Command::Volume(VolumeCommand::EndStorageMigration { volume: moved.id, op: OP, version: 5 }));
        assert_eq!(finish.due(&state, &moved, NOW), asked);
        // The log refused it, and makes unrelated decisions.
        assert!((0..100).all(|_| finish.due(&state, &moved, NOW).is_none()));

        // The new replica fails, and recovers.
        moved.replicas.entry(NEW).and_modify(|replica| replica.failure = Some("the disk is broken".into()));
        assert_eq!(finish.due(&state, &moved, NOW), asked);
        moved.replicas.entry(NEW).and_modify(|replica| replica.failure = None);
        assert_eq!(finish.due(&state, &moved, NOW), asked);
        assert_eq!(finish.due(&state, &moved, NOW), None);
    }

    #[test]
    fn old_replica_does_not_wait_for_a_clock_that_was_ahead() {
        let (state, mut moved) = migrated();
        let verified = Some(VolumeMoveRetention { since: NOW + 3_600_000, report: ReplicaCopyReport::default() });
        moved.migration = Some(StorageMigration { op: OP, from: OLD, to: NEW, verified });
        assert_eq!(retiring_replicas(&state, &moved, NOW), ([OLD].into(), None));
        assert!(needs_writer(&state, &Volume { replicas: volume(&[NEW.0], &[NEW.0]).replicas, ..moved }, NOW));
    }

    #[test]
    fn secondary_may_use_all_remaining_replicas() {
        let secondary = NodeId(2);
        let (mut state, mut moved) = migrated();
        for (id, node) in [(1, secondary), (2, secondary), (3, NodeId(3))] {
            let name = format!("p{id}");
            let path = format!("/p{id}");
            state.pools.insert(PoolId(id), Pool::local(PoolId(id), node, &name, &path, 0));
        }
        moved.in_sync.insert(OLD);
        assert_eq!(secondary_replicas(&state, &moved, secondary, NOW), [NEW], "the old one goes now");
        assert!(secondary_replicas(&state, &moved, NodeId(3), NOW).is_empty());

        // Its user wanted the old one to be kept for a while.
        for id in state.operations.clone().keys() {
            let operation = state.operations.get_mut(id).expect("it is there");
            let OperationKind::MigrateVolume { retention_ms, .. } = &mut operation.kind else {
                panic!("it is a storage migration")
            };
            *retention_ms = u64::MAX;
        }
        assert_eq!(secondary_replicas(&state, &moved, secondary, NOW), [OLD, NEW], "the migration can be cancelled");

        // The newer of two replicas there moves to another node.
        let (other, _) = migrated();
        state.operations = other.operations;
        moved = Volume { in_sync: [OLD, NEW, ReplicaId(3)].into(), ..volume(&[1, 2, 3], &[1]) };
        let verified = Some(VolumeMoveRetention { since: 0, report: ReplicaCopyReport::default() });
        moved.migration = Some(StorageMigration { op: OP, from: NEW, to: ReplicaId(3), verified });
        assert_eq!(secondary_replicas(&state, &moved, secondary, NOW), [OLD]);
    }

    #[test]
    fn rollback_needs_an_in_sync_replica_with_the_epoch() {
        let later = ReplicaId(3);
        let here = [OLD, NEW, later];
        let named = |replicas: &[ReplicaId]| VolumeHandover {
            epoch: Some(7),
            replica: replicas.first().copied(),
            replicas: replicas.to_vec(),
            ..VolumeHandover::default()
        };
        let set = |set: &[u64]| volume(&[1, 2, 3], set);
        assert_eq!(rollback_candidates(&set(&[1, 2, 3]), &here, &named(&[NEW, OLD])), [NEW, OLD], "the best first");
        // The first choice has fallen out of sync since, or was removed.
        assert_eq!(rollback_candidates(&set(&[1, 3]), &here, &named(&[NEW, OLD])), [OLD]);
        let candidates = rollback_candidates(&set(&[3]), &here, &named(&[NEW, OLD]));
        assert!(candidates.is_empty(), "one that came later cannot go back");

        let older = VolumeHandover { replicas: Vec::new(), ..named(&[NEW]) };
        assert_eq!(rollback_candidates(&set(&[1, 2]), &here, &older), [NEW]);
        let oldest = VolumeHandover { epoch: Some(7), ..VolumeHandover::default() };
        assert_eq!(rollback_candidates(&set(&[2, 3]), &here, &oldest), [NEW, later]);
    }

    #[test]
    fn a_slow_copy_has_not_stalled() {
        let mut progress = VolumeCopyStallDetector::default();
        let began = Instant::now();
        let samples = [(0, 0), (1, 1), (2, 2), (2, 3), (2, 3)];
        let stalled =
            samples.map(|(copied, periods)| progress.has_stalled(OP, copied, began + STALLED_AFTER * periods));
        assert_eq!(stalled, [false, false, false, true, false]);
    }

    #[test]
    fn migration_bandwidth_limits_the_copy() {
        let (state, moved) = migrated();
        assert_eq!(moved.migration.and_then(|moving| bandwidth(&state, moving)), Some(1_000_000));
    }

    #[test]
    fn finish_waits_for_the_old_replica_to_leave() {
        let (state, mut moved) = migrated();
        moved.in_sync.insert(OLD);
        assert_eq!(VolumeMoveFinishDedup::default().due(&state, &moved, NOW), None);
    }
}
