//! Holds: work on a volume that no running VM uses. The working node is the volume's writer meanwhile, and is fenced
//! like an owner.

use alloc::format;

use super::{
    ApplyResult, EventSubject, LogEntryApplier,
    volume_snapshots::{check_snapshot_finished, check_writable},
};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::{Generation, Incarnation, Owner, VolumeId},
    vm::{DesiredVmState, VmOwnershipPhase},
    volume::{OfflineVolumeHold, Volume, VolumeHoldPurpose},
};

/// Refuses a volume whose import was interrupted.
pub(super) fn check_import_finished(volume: &Volume) -> Result<(), Refusal> {
    if volume.import_incomplete {
        let reason = "an import into it was never finished, so its content is incomplete; import the image again, or \
                      delete the volume";
        return Err(Refusal::wrong_volume_state(volume, reason));
    }
    Ok(())
}

impl LogEntryApplier<'_> {
    /// Gives the proposer a hold: it becomes the writer of a volume that no running VM uses, for work such as an import
    /// or a resync. Returns the generation under which it writes.
    pub(super) fn hold_volume(
        &mut self,
        id: VolumeId,
        expect: Generation,
        incarnation: Incarnation,
        purpose: VolumeHoldPurpose,
    ) -> ApplyResult {
        let owner = Owner { node: self.proposal.proposer, incarnation };
        let since = self.proposal.at;
        let volume = self.volume_at_generation(id, expect)?;
        if incarnation == Incarnation::default() || !self.state.is_current_incarnation(owner) {
            let why = format!("{owner} is not the current incarnation of that daemon");
            return Err(Refusal::not_the_writer(volume, owner.node, why));
        }
        // A witness does not work on volumes.
        self.host(owner.node)?;
        self.check_holdable(volume, purpose)?;

        let volume = self.volume_mut(id)?;
        // This fences the previous holder.
        let generation = volume.bump_generation();
        volume.hold = Some(OfflineVolumeHold { owner, purpose, since });
        if purpose == VolumeHoldPurpose::Import {
            // Only a finished import or a rollback clears this, so no VM can use a half-written disk after a crash.
            volume.import_incomplete = true;
        }

        let name = volume.name.clone();
        // Resyncs, verifications and backups block nobody, so they get no event.
        if !purpose.is_preemptible() {
            let text = format!("{} is {}", self.node_name(owner.node), purpose.activity_on(&format!("volume {name}")));
            self.record_event(
                EventSubject { node: Some(owner.node), volume: Some(id), ..EventSubject::default() },
                text,
            );
        }
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Checks that the volume is fit for `purpose`, and that neither a VM nor another hold is in the way. A hold makes
    /// a node the writer of a volume that no running VM uses.
    fn check_holdable(&self, volume: &Volume, purpose: VolumeHoldPurpose) -> Result<(), Refusal> {
        self.check_vm_stopped(volume)?;
        match purpose {
            // A VM could otherwise be started with half an import.
            VolumeHoldPurpose::Import => {
                check_writable(volume)?;
                self.check_unattached(volume)?;
            }
            // These copy the content, so it must not be an unfinished import or snapshot.
            VolumeHoldPurpose::Export
            | VolumeHoldPurpose::Snapshot
            | VolumeHoldPurpose::Backup
            | VolumeHoldPurpose::Clone => {
                check_import_finished(volume)?;
                check_snapshot_finished(volume)?;
            }
            // A resync or a comparison of replicas works on any content.
            VolumeHoldPurpose::Copy | VolumeHoldPurpose::Verify => {}
        }
        if let Some((_, replica)) = volume.pending_replicas().next() {
            let location = self.state.pool_location(replica.pool);
            let why = format!("its replica in {location} does not exist yet; try again in a moment");
            return Err(Refusal::wrong_volume_state(volume, why));
        }

        // A backup gives way to a VM's start, but not to the maintenance that goes on under its hold anyway.
        let is_maintenance = matches!(purpose, VolumeHoldPurpose::Copy | VolumeHoldPurpose::Verify);
        // Other work may displace a resync, verification or backup, since those can start again. Any work may displace
        // an unattended hold, such as one whose daemon has exited.
        if let Some(hold) = volume.hold
            && (is_maintenance || !hold.purpose.is_preemptible())
            && !self.state.has_replaceable_writer(volume)
        {
            return Err(self.hold_refusal(volume, hold));
        }
        Ok(())
    }

    /// Ends a hold. Any incarnation of the holder's node may do so: the work of an earlier one ended with that. `done`
    /// is false if the work was aborted.
    pub(super) fn release_hold(&mut self, id: VolumeId, expect: Generation, done: bool) -> ApplyResult {
        let by = self.proposal.proposer;
        let volume = self.volume_at_generation(id, expect)?;
        let Some(hold) = volume.hold.filter(|hold| hold.owner.node == by) else {
            return Err(Refusal::not_the_writer(volume, by, "it does not hold it"));
        };

        let volume = self.volume_mut(id)?;
        // This ends the hold, and fences any of its writes that are still in flight.
        let generation = volume.bump_generation();
        if done && hold.purpose == VolumeHoldPurpose::Import {
            volume.import_incomplete = false;
        }

        let name = volume.name.clone();
        // Resyncs, verifications and backups block nobody, so they get no event.
        if !hold.purpose.is_preemptible() {
            let how = if done { "has finished" } else { "has given up" };
            let text = format!("{} {how} {}", self.node_name(by), hold.purpose.activity_on(&format!("volume {name}")));
            self.record_event(EventSubject { node: Some(by), volume: Some(id), ..EventSubject::default() }, text);
        }
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Checks that the VM that uses the volume, if any, is stopped and is to stay so.
    pub(super) fn check_vm_stopped(&self, volume: &Volume) -> Result<(), Refusal> {
        let Some(vm) = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm)) else { return Ok(()) };
        if vm.desired == DesiredVmState::Running || !matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) {
            let name = &vm.spec.name;
            let reason = format!("VM {name} is using it, or is about to start; run `pollux vm stop {name}` first");
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        Ok(())
    }

    /// The hold, if its incarnation is still current.
    pub(super) fn active_hold(&self, volume: &Volume) -> Option<OfflineVolumeHold> {
        volume.hold.filter(|hold| self.state.is_current_incarnation(hold.owner))
    }

    /// The current hold, if it must not be interrupted.
    pub(super) fn blocking_hold(&self, volume: &Volume) -> Option<OfflineVolumeHold> {
        self.active_hold(volume).filter(|hold| !hold.purpose.is_preemptible())
    }

    pub(super) fn check_no_blocking_hold(&self, volume: &Volume) -> Result<(), Refusal> {
        match self.blocking_hold(volume) {
            Some(hold) => Err(self.hold_refusal(volume, hold)),
            None => Ok(()),
        }
    }

    pub(super) fn hold_refusal(&self, volume: &Volume, hold: OfflineVolumeHold) -> Refusal {
        let node = self.node_name(hold.owner.node);
        let activity = hold.purpose.activity();
        Refusal::wrong_volume_state(volume, format!("{node} is {activity}; wait for that to finish"))
    }
}
