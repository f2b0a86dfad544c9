//! Transition invariants of snapshots.

use alloc::{format, string::String};

use super::{CheckResult, ClusterStateTransition, require, volumes::describe_volume};
use crate::{
    command::{Command, VolumeCommand, VolumeRollback},
    id::ReplicaId,
    volume::{Replica, Volume, VolumeSnapshot},
};

impl ClusterStateTransition<'_> {
    /// The rollback of this volume, if the proposal has one. It replaces all content-related fields together.
    pub(super) fn rollback_of(&self, old: &Volume) -> Option<VolumeRollback> {
        let Command::RollBack { volumes } = &self.proposal.command else { return None };
        // The request counts only if the writer (generation) and the replicas (version) are still those that it saw.
        let names_volume = |rollback: &&VolumeRollback| {
            rollback.volume == old.id && rollback.expect == old.generation && rollback.version == old.set_version
        };
        volumes.iter().find(names_volume).cloned()
    }

    /// Checks a volume that is rolled back to a snapshot. It gets all new replicas, which their nodes create
    /// afterwards.
    pub(super) fn check_rollback(&self, old: &Volume, new: &Volume, rollback: VolumeRollback) -> CheckResult {
        let what = || describe_change(old, new);
        // `is_finished` is set once all replicas of a snapshot are known to show the same moment.
        let is_own_snapshot = |source: &&Volume| {
            source.snapshot.as_ref().is_some_and(|snapshot| snapshot.source_volume == old.id && snapshot.is_finished)
                && source.size == new.size
        };
        let Some(snapshot) = self.before.volumes.get(&rollback.snapshot).filter(is_own_snapshot) else {
            return require(false, "a volume is rolled back only to its own snapshot", what);
        };

        // The set has clones of the snapshot. The other replicas are empty, in pools that the volume used before.
        let is_valid = |(id, replica): (&ReplicaId, &Replica)| {
            // An existing replica would still have the content from before the rollback.
            if *id <= self.before.last_replica_id || replica.is_created {
                return false;
            }
            if new.in_sync.contains(id) {
                // `cloned_from` names the replica to clone. A clone is made within one pool.
                let source = replica.cloned_from.and_then(|source| snapshot.replicas.get(&source));
                return source.is_some_and(|source| source.is_healthy() && source.pool == replica.pool);
            }
            let is_in_old_pool = old.replicas.values().any(|former| former.pool == replica.pool);
            replica.is_filling && replica.cloned_from.is_none() && is_in_old_pool
        };
        let has_only_copies = !new.in_sync.is_empty() && new.replicas.iter().all(is_valid);
        require(has_only_copies, "a rolled-back volume has only copies of the snapshot", what)?;

        // A writer whose daemon has since restarted is gone. A resync, comparison or backup may be interrupted.
        let is_idle = self.before.writer(old).is_none_or(|writer| !self.before.is_current_incarnation(writer))
            || old.hold.is_some_and(|hold| hold.purpose.is_preemptible());
        require(is_idle && old.migration.is_none(), "a volume is rolled back only while nobody writes to it", what)?;

        // The new generation fences any earlier writer, and the new version voids proposals about the old replicas.
        let is_fenced = new.generation == old.generation.next() && new.set_version == old.set_version.saturating_add(1);
        let keeps_identity =
            old.attached_vm == new.attached_vm && old.name == new.name && old.created_at == new.created_at;
        require(is_fenced && keeps_identity && new.hold.is_none(), "a rollback changes only a volume's content", what)
    }

    /// A snapshot keeps its point in time, and is finished once.
    pub(super) fn check_snapshot(&self, old: &Volume, new: &Volume) -> CheckResult {
        let what = || describe_change(old, new);
        let finished = old.snapshot.clone().map(|snapshot| VolumeSnapshot { is_finished: true, ..snapshot });
        let same = old.snapshot == new.snapshot || (self.finishes_snapshot(old) && new.snapshot == finished);
        require(same, "a snapshot never changes, except that its creator finishes it", what)
    }

    /// True if the proposal confirms which replicas of a snapshot were created in time.
    pub(super) fn finishes_snapshot(&self, old: &Volume) -> bool {
        matches!(self.volume_command(), Some(&VolumeCommand::FinishSnapshot { volume, .. }) if volume == old.id)
            && old.snapshot.as_ref().is_some_and(|snapshot| !snapshot.is_finished)
    }

    /// True for a snapshot replica that was not created in time.
    pub(super) fn is_late_copy(&self, old: &Volume, id: ReplicaId) -> bool {
        let Some(VolumeCommand::FinishSnapshot { created_replicas, .. }) = self.volume_command() else { return false };
        self.finishes_snapshot(old) && !created_replicas.contains(&id)
    }

    /// True if the volume is a snapshot of one that the proposal renames.
    pub(super) fn is_parent_renamed(&self, new: &Volume) -> bool {
        let Some(snapshot) = &new.snapshot else { return false };
        let name = self.requested_name(snapshot.source_volume);
        name.is_some_and(|name| new.name == format!("{name}@{}", snapshot.label))
    }
}

pub(super) fn describe_change(old: &Volume, new: &Volume) -> String {
    format!("{} became {}", describe_volume(old), describe_volume(new))
}
