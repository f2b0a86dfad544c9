//! Replica rebuilds, replica counts and known differences between replicas ([`crate::rebuild`], safety rule 29).

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier, volume_snapshots::check_not_snapshot};
use crate::{
    command::{ApplyOutcome, Refusal},
    feature_level::{HEALING_SINCE, MAJORITY_REPAIR_SINCE, WANTED_REPLICAS_SINCE},
    id::{Generation, OpId, PoolId, ReplicaId, VolumeId},
    limits::{INITIAL_REPLICAS_MAX, REBUILDS_MAX, REPLICAS_MAX},
    operation::{OperationKind, OperationResult, Rebuild},
    settings::{REBUILD_AFTER_MS_DEFAULT, RebuildPolicy},
    text_sanitizing::{duration, sanitize},
    volume::Volume,
};

/// Refuses to copy replicas that differ (rule 29). The copy could come from the wrong one, and would then outvote the
/// right one in a repair.
fn check_replicas_agree(volume: &Volume) -> Result<(), Refusal> {
    if volume.has_mismatch() {
        let why = format!("its replicas are known to differ; run `pollux volume verify {}` first", volume.name);
        return Err(Refusal::wrong_volume_state(volume, why));
    }
    Ok(())
}

impl LogEntryApplier<'_> {
    /// Adds a replica that replaces `from`, or a missing one. The new replica starts outside the in-sync set, and the
    /// volume's writer fills it. `version` is the version of the set that the proposer saw.
    pub(super) fn begin_rebuild(
        &mut self,
        id: VolumeId,
        from: Option<ReplicaId>,
        pool: PoolId,
        version: u64,
    ) -> ApplyResult {
        let op = self.proposal.id;
        if self.state.operations.contains_key(&op) {
            // A repeated proposal, as in a VM migration.
            return Ok(ApplyOutcome::OperationAccepted(op));
        }
        let volume = self.volume_at_version(id, version)?;
        self.check_rebuildable(volume, from)?;
        self.check_new_replica(volume, pool)?;
        if self.state.rebuilds().count() >= REBUILDS_MAX {
            return Err(Refusal::limit_reached("running rebuilds", REBUILDS_MAX));
        }

        let volume_name = volume.name.clone();
        let to_location = self.state.pool_location(pool);
        let from_location = from.map(|from| self.state.replica_location(volume, from)).unwrap_or_default();
        let from_node = from.and_then(|from| self.state.node_of_replica(volume, from));
        self.reserve_operation_slot()?;

        let to = self.new_replica(id, pool)?;
        let drops_early = !self.safety_checks.await_rebuild;
        let volume = self.volume_mut(id)?;
        match from {
            // The check above has made sure that at least one is missing.
            None => volume.missing_replica_count -= 1,
            // Only a negative control gets here. Otherwise the old replica stays until the new one is in sync.
            Some(from) if drops_early && volume.in_sync.iter().any(|replica| *replica != from) => {
                volume.remove_replicas(|replica| replica == from);
            }
            Some(_) => {}
        }

        let text = format!("rebuilding a replica of volume {volume_name} in {to_location}");
        let kind = OperationKind::Rebuild { volume: id, volume_name, from, from_node, to, from_location, to_location };
        self.insert_operation(kind, Some(self.proposal.at));
        self.record_rebuild_event(id, op, text);
        Ok(ApplyOutcome::OperationAccepted(op))
    }

    /// Checks that a rebuild may replace the replica `from`, or add a missing replica if that is `None`.
    fn check_rebuildable(&self, volume: &Volume, from: Option<ReplicaId>) -> Result<(), Refusal> {
        check_not_snapshot(volume)?;
        if let Some(Rebuild { op, .. }) = self.state.rebuild_of(volume.id) {
            return Err(Refusal::wrong_volume_state(
                volume,
                format!("operation {op} is already rebuilding one of its replicas"),
            ));
        }
        check_replicas_agree(volume)?;

        match from {
            None if volume.missing_replica_count == 0 => {
                Err(Refusal::wrong_volume_state(volume, "it is not missing a replica"))
            }
            None => Ok(()),
            Some(from) if volume.migration.is_some_and(|moving| from == moving.from || from == moving.to) => {
                Err(Refusal::wrong_volume_state(volume, "a storage migration is using that replica"))
            }
            Some(from) => self.find_replica(volume, from).map(drop),
        }
    }

    /// Removes a rebuild's new replica instead of letting it join, if the old one is still in sync: the volume would
    /// keep both. Returns the new version of the set.
    pub(super) fn drop_needless_rebuild(&mut self, id: VolumeId, joining: ReplicaId) -> Result<Option<u64>, Refusal> {
        let volume = self.volume(id)?;
        // A rebuild replaces the replica `from` by `to`. One that adds a missing replica has no `from`.
        let Some(Rebuild { op, from: Some(from), to, .. }) = self.state.rebuild_of(id) else { return Ok(None) };
        if to != joining || !volume.in_sync.contains(&from) {
            return Ok(None);
        }

        let location = self.state.replica_location(volume, from);
        let text = format!("volume {} needs no rebuild: its replica in {location} is in sync", volume.name);
        let version = self.volume_mut(id)?.remove_replicas(|replica| replica == to);
        self.end_operation(op, OperationResult::Cancelled);
        self.record_rebuild_event(id, op, text);
        Ok(Some(version))
    }

    /// Ends the rebuild, if any, that `joined` decides by entering the in-sync set. The caller has raised the version.
    pub(super) fn finish_rebuild_on_join(&mut self, id: VolumeId, joined: ReplicaId) -> Result<(), Refusal> {
        let Some(Rebuild { op, from, to, .. }) = self.state.rebuild_of(id) else { return Ok(()) };
        let volume = self.volume(id)?;
        let name = &volume.name;
        let location = self.state.replica_location(volume, joined);

        // Whichever of the old and the new replica joins first stays, and the other is surplus.
        let (surplus, result, text) = if from == Some(joined) {
            let text = format!("volume {name} needs no rebuild: its replica in {location} has caught up");
            (Some(to), OperationResult::Cancelled, text)
        } else if joined == to {
            let mut text = format!("volume {name} has a new replica in {location}");
            if let Some(from) = from {
                text += &format!("; the one in {} was removed", self.state.replica_location(volume, from));
            }
            (from, OperationResult::Rebuilt, text)
        } else {
            return Ok(());
        };

        let volume = self.volume_mut(id)?;
        // The surplus replica is outside the in-sync set, so the set does not change.
        volume.replicas.retain(|id, _| Some(*id) != surplus);
        volume.forget_removed_replicas();
        self.end_operation(op, result);
        self.record_rebuild_event(id, op, text);
        Ok(())
    }

    /// Removes the new replica, which is not in sync yet. Without a `reason`, a user has cancelled the rebuild.
    pub(super) fn abort_rebuild(&mut self, op: OpId, reason: Option<&str>) -> ApplyResult {
        let rebuild = self.state.rebuilds().find(|rebuild| rebuild.op == op);
        let Some(Rebuild { volume: id, to, .. }) = rebuild else { return Err(Refusal::OperationEnded(op)) };
        let volume = self.volume(id)?;
        let name = volume.name.clone();
        let location = self.state.replica_location(volume, to);
        // Counted before the removal, so that the volume still records a replica as missing afterwards.
        let wanted = self.state.wanted_replicas(volume);
        self.volume_mut(id)?.remove_replicas(|replica| replica == to);

        let text = if let Some(reason) = reason {
            self.end_operation(op, OperationResult::Failed { reason: sanitize(reason) });
            format!("the rebuild of volume {name} in {location} was stopped: {reason}")
        } else {
            self.mark_cancelled(op);
            self.end_operation(op, OperationResult::Cancelled);
            format!("a user cancelled the rebuild of volume {name} in {location}")
        };
        self.record_missing_replicas(id, wanted);
        self.record_rebuild_event(id, op, text);
        Ok(ApplyOutcome::Done)
    }

    /// Ends the rebuilds whose volume or new replica another entry has removed, or whose new replica an operator has
    /// made the only one.
    pub(super) fn end_obsolete_rebuilds(&mut self) {
        let is_obsolete = |rebuild: &Rebuild| {
            let Some(volume) = self.state.volumes.get(&rebuild.volume) else { return true };
            !volume.replicas.contains_key(&rebuild.to) || volume.in_sync.contains(&rebuild.to)
        };
        let obsolete: Vec<_> = self.state.rebuilds().filter(is_obsolete).collect();
        for Rebuild { op, .. } in obsolete {
            self.end_operation(op, OperationResult::Failed { reason: "its new replica was removed".into() });
        }
    }

    /// Records the replicas that a volume lacks after an entry has removed some without anybody wanting fewer.
    pub(super) fn record_missing_replicas(&mut self, id: VolumeId, wanted: usize) {
        // Older daemons do not count missing replicas, and every node must compute the same state.
        if self.state.level < HEALING_SINCE {
            return;
        }
        let Some(volume) = self.state.volumes.get(&id) else { return };
        let missing = wanted.min(REPLICAS_MAX).saturating_sub(self.state.replica_count(volume));
        if let Some(volume) = self.state.volumes.get_mut(&id) {
            volume.missing_replica_count = u8::try_from(missing).unwrap_or_default();
        }
    }

    /// Refuses a change if the volume has a rebuild and `is_used` says that it needs the replica concerned.
    pub(super) fn check_not_rebuilding(
        &self,
        volume: &Volume,
        is_used: impl Fn(Rebuild) -> bool,
    ) -> Result<(), Refusal> {
        let Some(rebuild) = self.state.rebuild_of(volume.id) else { return Ok(()) };
        if !is_used(rebuild) {
            return Ok(());
        }
        let why = format!("operation {} is rebuilding that replica; wait for it to finish, or cancel it", rebuild.op);
        Err(Refusal::wrong_volume_state(volume, why))
    }

    /// Checks that a user may give the volume a further replica, in `pool`.
    pub(super) fn check_additional_replica(&self, volume: &Volume, pool: PoolId) -> Result<(), Refusal> {
        self.check_new_replica(volume, pool)?;
        if self.state.level >= MAJORITY_REPAIR_SINCE { check_replicas_agree(volume) } else { Ok(()) }
    }

    /// Records replicas as missing until the volume should have `count`.
    pub(super) fn want_replicas(&mut self, id: VolumeId, count: u8) -> ApplyResult {
        let volume = self.volume(id)?;
        check_not_snapshot(volume)?;
        let count = usize::from(count);
        if !(1..=INITIAL_REPLICAS_MAX).contains(&count) {
            return Err(Refusal::invalid("replicas", format!("{count}; give 1 to {INITIAL_REPLICAS_MAX}")));
        }
        if count > self.state.wanted_replicas(volume) {
            let text = format!("volume {} is to have {count} replicas as soon as pools are available", volume.name);
            self.record_missing_replicas(id, count);
            self.record_event(EventSubject::volume(id), text);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Turns rebuilds on in a cluster that is older than that setting, unless a user has decided since.
    pub(crate) fn enable_rebuilds_by_default(&mut self) {
        if self.state.level < WANTED_REPLICAS_SINCE || self.state.settings.rebuild != RebuildPolicy::Unset {
            return;
        }
        self.state.settings.rebuild = RebuildPolicy::After(REBUILD_AFTER_MS_DEFAULT);
        if !self.state.volumes.is_empty() {
            let text = format!("lost replicas are now rebuilt after {}", duration(REBUILD_AFTER_MS_DEFAULT));
            self.record_event(EventSubject::default(), text);
        }
    }

    /// Adds a replica in each of `pools`. The volume then has all that it should have.
    pub(super) fn set_replica_count(&mut self, id: VolumeId, pools: &BTreeSet<PoolId>, version: u64) -> ApplyResult {
        let volume = self.volume_at_version(id, version)?;
        for pool in pools {
            self.check_additional_replica(volume, *pool)?;
        }
        let count = self.state.replica_count(volume) + pools.len();
        if !pools.is_empty() && count > INITIAL_REPLICAS_MAX {
            return Err(Refusal::invalid("replicas", format!("{count}; give 1 to {INITIAL_REPLICAS_MAX}")));
        }
        // `count` takes a replica and its replacement as one. This limit counts both.
        if volume.replicas.len() + pools.len() > REPLICAS_MAX {
            return Err(Refusal::wrong_volume_state(
                volume,
                "one of its replicas is being replaced; wait for that to finish",
            ));
        }
        let noun = if count == 1 { "replica" } else { "replicas" };
        let text = format!("volume {} is to have {count} {noun}", volume.name);

        for pool in pools {
            self.insert_replica(id, *pool)?;
        }
        let volume = self.volume_mut(id)?;
        volume.missing_replica_count = 0;
        if !pools.is_empty() {
            // The version rises once for all the new replicas.
            volume.change_in_sync_set(|_| {});
        }
        self.record_event(EventSubject::volume(id), text);
        Ok(ApplyOutcome::Done)
    }

    /// The writer has compared the in-sync replicas; `replicas` are those that differ. A clean result counts only if it
    /// covers those that differed before.
    pub(super) fn record_mismatch(
        &mut self,
        id: VolumeId,
        generation: Generation,
        version: u64,
        replicas: &BTreeSet<ReplicaId>,
        outvoted: &BTreeSet<ReplicaId>,
    ) -> ApplyResult {
        let volume = self.volume_for_writer(id, generation, version)?;
        let compared = if replicas.is_empty() { &volume.mismatched } else { replicas };
        // Only in-sync replicas are compared, and a difference takes at least two.
        if !compared.is_subset(&volume.in_sync) || replicas.len() == 1 || !outvoted.is_subset(replicas) {
            return Err(Refusal::wrong_volume_state(volume, "the comparison did not cover these replicas"));
        }

        let volume = self.volume_mut(id)?;
        if replicas.is_empty() {
            volume.mismatched.clear();
            volume.outvoted.clear();
        } else {
            // Earlier findings stay, since only a clean comparison disproves them.
            volume.mismatched.extend(replicas);
            volume.outvoted.extend(outvoted);
            volume.depose_outvoted_authority();
            // Its copy may come from the damaged replica, and would then give that a majority (rule 29).
            if let Some(rebuild) = self.state.rebuild_of(id).filter(|_| self.state.level >= MAJORITY_REPAIR_SINCE) {
                self.abort_rebuild(rebuild.op, Some("the replicas of the volume differ"))?;
            }
        }
        Ok(ApplyOutcome::Done)
    }

    fn record_rebuild_event(&mut self, id: VolumeId, op: OpId, text: String) {
        let vm = self.state.volumes.get(&id).and_then(|volume| volume.attached_vm);
        self.record_event(EventSubject { vm, volume: Some(id), ..EventSubject::operation(op) }, text);
    }
}
