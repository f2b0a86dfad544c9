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
        volumes.iter().find(|it| (it.volume, it.expect, it.version) == (old.id, old.generation, old.version)).cloned()
    }

    pub(super) fn check_rollback(&self, old: &Volume, new: &Volume, to: VolumeRollback) -> CheckResult {
        let what = || describe_change(old, new);
        let snapshot = self.before.volumes.get(&to.to);
        let its = snapshot.is_some_and(|it| it.snapshot.as_ref().is_some_and(|s| s.of == old.id && s.whole));
        let rule = "a volume is rolled back only to its own snapshot";
        require(its && snapshot.is_some_and(|it| it.size == new.size), rule, what)?;
        let copies = |(id, replica): (&ReplicaId, &Replica)| {
            let of = replica.copies.zip(snapshot).and_then(|(of, snapshot)| snapshot.replicas.get(&of));
            *id > self.before.last_replica
                && !replica.made
                && of.is_some_and(|of| of.is_healthy() && of.pool == replica.pool)
        };
        let new_ones = new.replicas.iter().filter(|(id, _)| new.set.contains(id));
        let empty = |(id, replica): (&ReplicaId, &Replica)| {
            let before = old.replicas.values().any(|was| was.pool == replica.pool);
            *id > self.before.last_replica && !replica.made && replica.filling && replica.copies.is_none() && before
        };
        let rest = new.replicas.iter().filter(|(id, _)| !new.set.contains(id));
        let fresh = !new.set.is_empty() && new_ones.into_iter().all(copies) && rest.into_iter().all(empty);
        require(fresh, "a rolled-back volume has only copies of the snapshot", what)?;
        let idle = self.before.writer(old).is_none_or(|writer| !self.before.is_current(writer))
            || old.holder.is_some_and(|held| held.purpose.is_preemptible());
        require(idle && old.moving.is_none(), "a volume is rolled back only while nobody writes to it", what)?;
        let numbered = new.generation == old.generation.next() && new.version == old.version.saturating_add(1);
        let same = (old.user, &old.name, old.created) == (new.user, &new.name, new.created) && new.holder.is_none();
        require(numbered && same, "a rollback changes only a volume's content", what)
    }

    /// A snapshot keeps its point in time, and is finished once.
    pub(super) fn check_snapshot(&self, old: &Volume, new: &Volume) -> CheckResult {
        let what = || describe_change(old, new);
        let kept = old.snapshot.clone().map(|snapshot| VolumeSnapshot { whole: true, ..snapshot });
        let same = old.snapshot == new.snapshot || (self.finishes_snapshot(old) && new.snapshot == kept);
        require(same, "a snapshot never changes, except that its creator finishes it", what)
    }

    /// True if the proposal confirms which replicas of a snapshot were created in time.
    pub(super) fn finishes_snapshot(&self, old: &Volume) -> bool {
        matches!(&self.proposal.command, Command::Volume(VolumeCommand::KeepSnapshot { volume, .. }) if *volume == old.id)
            && old.snapshot.as_ref().is_some_and(|snapshot| !snapshot.whole)
    }

    /// True for a snapshot replica that was not created in time.
    pub(super) fn is_late_copy(&self, old: &Volume, id: ReplicaId) -> bool {
        let Command::Volume(VolumeCommand::KeepSnapshot { made, .. }) = &self.proposal.command else { return false };
        self.finishes_snapshot(old) && !made.contains(&id)
    }

    /// True if the volume is a snapshot of one that the proposal renames.
    pub(super) fn is_parent_renamed(&self, new: &Volume) -> bool {
        let Command::Volume(VolumeCommand::RenameVolume { volume, name }) = &self.proposal.command else {
            return false;
        };
        new.snapshot.as_ref().is_some_and(|it| it.of == *volume && new.name == format!("{name}@{}", it.label))
    }
}

pub(super) fn describe_change(old: &Volume, new: &Volume) -> String {
    format!("{} became {}", describe_volume(old), describe_volume(new))
}
