//! Replicas and the in-sync set (safety rules 12, 14 and 15).
//!
//! The set never becomes empty. Only the volume's writer, in the current incarnation of its node, reports replicas that
//! fall behind or have caught up; its generation and the version of the set that it knows are compared. Users add
//! replicas, which start outside the set, and remove them.

use alloc::{format, string::String};

use super::{ApplyResult, EventSubject, LogEntryApplier, require_operator};
use crate::{
    command::{ApplyOutcome, Refusal},
    feature_level::{HEALING_SINCE, QUIET_MIGRATIONS_SINCE, STABLE_REPLICAS_SINCE},
    frozen_reason_texts::LEFT_SET,
    id::{Generation, PoolId, ReplicaId, VolumeId},
    limits::{FAILURE_REASON_MAX, REPLICAS_MAX},
    text_sanitizing::clip,
    volume::{Replica, StorageMigration, Volume},
};

impl LogEntryApplier<'_> {
    /// A node reports that it has created one of its replicas, or that a failed one works again. That does not put it
    /// into the in-sync set: only the volume's writer knows whether it has every write.
    pub(super) fn mark_replica_created(&mut self, id: VolumeId, replica: ReplicaId) -> ApplyResult {
        let known = self.own_replica(id, replica)?;
        if known.is_healthy() {
            return Ok(ApplyOutcome::Done);
        }

        let how = if known.is_created { "is healthy again" } else { "was created" };
        let record = self.replica_mut(id, replica)?;
        record.is_created = true;
        record.failure = None;
        self.update_degraded_since(id, replica);
        self.record_replica_event(id, replica, |location, volume| {
            format!("the replica of volume {volume} in {location} {how}")
        });
        Ok(ApplyOutcome::Done)
    }

    /// A node reports that one of its own replicas is unusable. Repeating the same reason makes no new event. The
    /// writer decides what this means for the set.
    pub(super) fn mark_replica_failed(&mut self, id: VolumeId, replica: ReplicaId, reason: &str) -> ApplyResult {
        let reason = clip(reason, FAILURE_REASON_MAX);
        if self.own_replica(id, replica)?.failure.as_ref() == Some(&reason) {
            return Ok(ApplyOutcome::Done);
        }

        self.replica_mut(id, replica)?.failure = Some(reason.clone());
        self.update_degraded_since(id, replica);
        self.record_replica_event(id, replica, |location, volume| {
            format!("the replica of volume {volume} in {location} cannot be used: {reason}")
        });
        Ok(ApplyOutcome::Done)
    }

    /// Adds an empty replica, which joins the in-sync set once the writer has filled it. It makes up for a missing
    /// replica, if there is one.
    pub(super) fn add_replica(&mut self, id: VolumeId, pool: PoolId, version: u64) -> ApplyResult {
        let volume = self.volume_at_version(id, version)?;
        self.check_additional_replica(volume, pool)?;

        let replica = self.new_replica(id, pool)?;
        let volume = self.volume_mut(id)?;
        volume.missing_replica_count = volume.missing_replica_count.saturating_sub(1);
        self.record_replica_event(id, replica, |location, volume| {
            format!("volume {volume} gets a replica in {location}")
        });
        Ok(ApplyOutcome::ReplicaAdded(replica))
    }

    /// Deletes a replica with its data, unless something still depends on it.
    pub(super) fn remove_replica(&mut self, id: VolumeId, replica: ReplicaId, version: u64) -> ApplyResult {
        let volume = self.volume_at_version(id, version)?;
        self.find_replica(volume, replica)?;
        if let Some(moving) = volume.migration
            && (replica == moving.from || replica == moving.to)
        {
            let why = format!("operation {} is migrating that replica; wait for it to finish, or cancel it", moving.op);
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        self.check_not_rebuilding(volume, |rebuild| rebuild.to == replica)?;
        // The in-sync set must keep a usable replica, or acknowledged writes would be lost.
        self.check_redundant(volume, replica)?;
        // A guest that is being taken over resumes from the replica on its new host.
        self.check_not_needed_by_takeover(volume, replica)?;
        // A snapshot or clone that is yet to be created may need this replica as its source.
        self.check_no_pending_copies(volume)?;

        self.record_replica_event(id, replica, |location, volume| {
            format!("the replica of volume {volume} in {location} was removed")
        });
        let version = self.volume_mut(id)?.remove_replicas(|id| id == replica);
        // This keeps self-healing from undoing the user's choice.
        self.record_user_placement(id);
        Ok(ApplyOutcome::NewSetVersion(version))
    }

    /// Notes that a user has taken a replica out of its pool, so that self-healing does not put one back.
    pub(super) fn record_user_placement(&mut self, id: VolumeId) {
        // Older daemons do not record this. A proposal with an automatic reason comes from the cluster, not from a
        // user.
        if self.state.level < STABLE_REPLICAS_SINCE || self.proposal.automatic_reason.is_some() {
            return;
        }
        if let Some(volume) = self.state.volumes.get_mut(&id) {
            volume.user_placement_index = Some(self.position.index);
        }
    }

    /// Until a guest has resumed after a takeover, only the replicas on its new host can roll back to its last epoch.
    fn check_not_needed_by_takeover(&self, volume: &Volume, replica: ReplicaId) -> Result<(), Refusal> {
        let Some(vm) = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm)) else { return Ok(()) };
        // `takeover` is set until the new owner confirms that the guest runs. `guest_never_ran`: it has given up.
        let is_failing_over = vm.takeover.is_some_and(|taken| !taken.guest_never_ran);
        let is_on_new_host = vm.phase.owner().map(|owner| owner.node) == self.state.server_of_replica(volume, replica);
        // Older daemons do not refuse this, and every node must reach the same outcome.
        if self.state.level < HEALING_SINCE || !is_failing_over || !is_on_new_host {
            return Ok(());
        }
        let why = format!("VM {} is failing over, and resumes from that replica; try again in a moment", vm.spec.name);
        Err(Refusal::wrong_volume_state(volume, why))
    }

    /// Makes a stale replica the volume's only one. An operator does this when the whole in-sync set is lost. The
    /// writes that the replica has missed are lost, too, so the log keeps the operator's name. Nobody may be writing to
    /// it, or to the abandoned ones; the leader has checked the latter.
    pub(super) fn force_stale_replica(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        expect: Generation,
        version: u64,
        operator: &str,
    ) -> ApplyResult {
        // Neither the writer nor the replicas may have changed since the operator looked.
        self.volume_at_generation(id, expect)?;
        let volume = self.volume_at_version(id, version)?;
        let known = self.find_replica(volume, replica)?;
        let location = self.state.pool_location(known.pool);
        if volume.in_sync.contains(&replica) {
            let why = format!("its replica in {location} is in sync: there is nothing to accept");
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        if !known.is_healthy() {
            return Err(Refusal::wrong_volume_state(volume, format!("its replica in {location} is unusable, too")));
        }
        if known.is_filling {
            let why = format!("its replica in {location} was never in sync, and is incomplete");
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        if let Some(moving) = volume.migration {
            let why = format!("operation {} is migrating one of its replicas; cancel that first", moving.op);
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        // The disk goes back in time, which must not happen under a running guest.
        self.check_vm_stopped(volume)?;
        let operator = require_operator(operator, "specify who declares it lost")?;

        let text = format!(
            "{operator} declared the in-sync replicas of volume {} lost; the replica in {location} is used from now on",
            volume.name
        );
        self.record_event(EventSubject::volume(id), text);
        self.keep_only_replica(id, replica).map(ApplyOutcome::NewSetVersion)
    }

    /// Makes a stale replica the volume's only one. Returns the new version of the set.
    fn keep_only_replica(&mut self, id: VolumeId, replica: ReplicaId) -> Result<u64, Refusal> {
        // Counted before the others go, so that they are recorded as missing and can be rebuilt.
        let wanted = self.state.wanted_replicas(self.volume(id)?);
        // The disk goes back in time, which a guest learns from a new generation ID.
        self.state.expire_generation_ids(id);

        let volume = self.volume_mut(id)?;
        if volume.hold.is_some() {
            // The leader cannot reach the node that holds the volume. The new generation fences that node.
            volume.bump_generation();
        }
        volume.replicas.retain(|id, _| *id == replica);
        let version = volume.change_in_sync_set(|set| *set = [replica].into());

        self.update_degraded_since(id, replica);
        self.record_missing_replicas(id, wanted);
        Ok(version)
    }

    /// The writer evicts a replica, so that it can acknowledge writes without it (rule 12).
    pub(super) fn leave_in_sync_set(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        generation: Generation,
        version: u64,
        why: &str,
    ) -> ApplyResult {
        let volume = self.volume_for_writer(id, generation, version)?;
        self.find_replica(volume, replica)?;
        let is_member = volume.in_sync.contains(&replica);
        // Some replica must hold every acknowledged write, so the set never becomes empty.
        if is_member && volume.in_sync.len() == 1 {
            let location = self.state.replica_location(volume, replica);
            let why = format!("its replica in {location} is the last in sync, and cannot leave the in-sync set");
            return Err(Refusal::wrong_volume_state(volume, why));
        }

        // The end of a healthy storage migration is no failure, and has an event of its own.
        let is_due = |(moving, until): (StorageMigration, u64)| moving.from == replica && until <= self.proposal.at;
        let is_planned =
            self.state.level >= QUIET_MIGRATIONS_SINCE && self.state.old_replica_kept_until(volume).is_some_and(is_due);

        // The version rises even for a replica outside the set, so that a `JoinSet` still in flight is refused.
        let version = self.volume_mut(id)?.change_in_sync_set(|set| {
            set.remove(&replica);
        });
        if is_member {
            self.restart_degraded_since(id, replica);
        }
        if is_member && !is_planned {
            self.record_replica_event(id, replica, |location, volume| {
                format!("the replica of volume {volume} in {location} {LEFT_SET}: {why}")
            });
        }
        Ok(ApplyOutcome::NewSetVersion(version))
    }

    /// The writer reports that a replica has caught up.
    pub(super) fn join_in_sync_set(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        generation: Generation,
        version: u64,
    ) -> ApplyResult {
        // Only the current writer knows that the replica has every acknowledged write. The version refuses a report
        // that an eviction has overtaken.
        let volume = self.volume_for_writer(id, generation, version)?;
        let known = self.find_replica(volume, replica)?;
        let location = self.state.pool_location(known.pool);
        if let Some(reason) = &known.failure {
            return Err(Refusal::wrong_volume_state(
                volume,
                format!("its replica in {location} cannot be used: {reason}"),
            ));
        }
        if !known.is_created {
            return Err(Refusal::wrong_volume_state(volume, format!("its replica in {location} does not exist yet")));
        }
        if volume.in_sync.contains(&replica) {
            return Err(Refusal::wrong_volume_state(volume, format!("its replica in {location} is in sync already")));
        }

        // If this replica was to replace one that is still in sync, it is removed instead.
        if let Some(version) = self.drop_needless_rebuild(id, replica)? {
            return Ok(ApplyOutcome::NewSetVersion(version));
        }

        // `is_filling` marks a replica that has never been complete, and so can never be promoted by an operator.
        self.replica_mut(id, replica)?.is_filling = false;
        let version = self.volume_mut(id)?.change_in_sync_set(|set| {
            set.insert(replica);
        });
        self.record_replica_event(id, replica, |location, volume| {
            format!("the replica of volume {volume} in {location} is in sync")
        });
        self.update_degraded_since(id, replica);
        // If a rebuild was waiting for this replica, or replacing it, it ends now and the surplus one goes.
        self.finish_rebuild_on_join(id, replica)?;
        Ok(ApplyOutcome::NewSetVersion(version))
    }

    /// The volume, if the proposer is its writer at this generation and knows the current set.
    pub(super) fn volume_for_writer(
        &self,
        id: VolumeId,
        generation: Generation,
        version: u64,
    ) -> Result<&Volume, Refusal> {
        self.volume_at_generation(id, generation)?;
        let volume = self.volume_at_version(id, version)?;
        self.check_writer(volume)?;
        Ok(volume)
    }

    /// Checks that the proposer is the volume's writer.
    pub(super) fn check_writer(&self, volume: &Volume) -> Result<(), Refusal> {
        let by = self.proposal.proposer;
        let why: String = match self.state.writer(volume) {
            Some(writer) if writer.node == by && self.state.is_current_incarnation(writer) => return Ok(()),
            Some(writer) if writer.node == by => format!("its last writer, {writer}, has exited"),
            Some(writer) => format!("{} is its writer", self.node_name(writer.node)),
            None => "it currently has no writer".into(),
        };
        Err(Refusal::not_the_writer(volume, by, why))
    }

    pub(super) fn find_replica<'a>(&self, volume: &'a Volume, replica: ReplicaId) -> Result<&'a Replica, Refusal> {
        let unknown = || Refusal::NoSuchReplica { volume: volume.name.clone(), replica };
        volume.replicas.get(&replica).ok_or_else(unknown)
    }

    /// Checks that the volume can do without this replica.
    pub(super) fn check_redundant(&self, volume: &Volume, replica: ReplicaId) -> Result<(), Refusal> {
        if volume.can_spare(|id| id == replica) {
            return Ok(());
        }
        let location = self.state.replica_location(volume, replica);
        let why =
            format!("its replica in {location} is the last usable one in sync; without it all data would be lost");
        Err(Refusal::wrong_volume_state(volume, why))
    }

    /// Checks that the volume can get a replica in `pool`. Two replicas in one pool would be lost together.
    pub(super) fn check_new_replica(&self, volume: &Volume, pool: PoolId) -> Result<(), Refusal> {
        self.pool(pool)?;
        if volume.replicas.values().any(|replica| replica.pool == pool) {
            let why = format!("it has a replica in {} already; choose another pool", self.state.pool_location(pool));
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        if volume.replicas.len() >= REPLICAS_MAX {
            let why = format!("it already has the maximum of {REPLICAS_MAX} replicas; remove one first");
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        Ok(())
    }

    /// Adds a replica outside the set. The version rises, so that of two proposers that saw the same replicas one is
    /// refused.
    pub(super) fn new_replica(&mut self, id: VolumeId, pool: PoolId) -> Result<ReplicaId, Refusal> {
        let replica = self.insert_replica(id, pool)?;
        self.volume_mut(id)?.change_in_sync_set(|_| {});
        Ok(replica)
    }

    /// Adds an empty replica outside the set. The caller raises the version.
    pub(super) fn insert_replica(&mut self, id: VolumeId, pool: PoolId) -> Result<ReplicaId, Refusal> {
        let replica = self.state.last_replica_id.next();
        self.volume_mut(id)?.replicas.insert(replica, Replica { is_filling: true, ..Replica::pending(pool) });
        self.state.last_replica_id = replica;
        self.update_degraded_since(id, replica);
        Ok(replica)
    }

    /// Records when a replica left the set, also if it had failed earlier: it has every write until now, which ranks it
    /// among the stale copies.
    pub(super) fn restart_degraded_since(&mut self, id: VolumeId, replica: ReplicaId) {
        if let Ok(record) = self.replica_mut(id, replica) {
            record.degraded_since = None;
        }
        self.update_degraded_since(id, replica);
    }

    /// Keeps the time since which a replica has been unusable or outside the set, and clears it once it is neither.
    /// Call this after a replica was added, has failed, has recovered or has joined the set.
    pub(super) fn update_degraded_since(&mut self, id: VolumeId, replica: ReplicaId) {
        let now = (self.state.level >= HEALING_SINCE).then_some(self.proposal.at);
        let Some(Volume { replicas, in_sync, .. }) = self.state.volumes.get_mut(&id) else { return };
        let Some(record) = replicas.get_mut(&replica) else { return };
        let is_degraded = record.failure.is_some() || !in_sync.contains(&replica);
        record.degraded_since = if is_degraded { record.degraded_since.or(now) } else { None };
    }

    /// A replica that the proposer serves.
    fn own_replica(&self, id: VolumeId, replica: ReplicaId) -> Result<&Replica, Refusal> {
        let volume = self.volume(id)?;
        let known = self.find_replica(volume, replica)?;
        let by = self.proposal.proposer;
        if self.state.server_of_replica(volume, replica) != Some(by) {
            let why = format!("its replica in {} belongs to another node", self.state.pool_location(known.pool));
            return Err(Refusal::wrong_volume_state(volume, why));
        }
        Ok(known)
    }

    fn replica_mut(&mut self, id: VolumeId, replica: ReplicaId) -> Result<&mut Replica, Refusal> {
        let volume = self.volume_mut(id)?;
        let unknown = Refusal::NoSuchReplica { volume: volume.name.clone(), replica };
        volume.replicas.get_mut(&replica).ok_or(unknown)
    }

    /// Records an event about a replica; `text` gets its location and the volume's name. Call this before the replica
    /// is removed, while its location is still known.
    pub(super) fn record_replica_event(
        &mut self,
        id: VolumeId,
        replica: ReplicaId,
        text: impl FnOnce(&str, &str) -> String,
    ) {
        let Some(volume) = self.state.volumes.get(&id) else { return };
        let node = self.state.node_of_replica(volume, replica);
        let text = text(&self.state.replica_location(volume, replica), &volume.name);
        self.record_event(EventSubject { node, volume: Some(id), ..EventSubject::default() }, text);
    }
}
