//! Reconfigures and reboots VMs, and renames volumes.

use alloc::{boxed::Box, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier, volume_snapshots::check_writable};
use crate::{
    apply::lookup::VmTerm,
    command::{ApplyOutcome, Refusal},
    feature_level::{EXACT_CHANGE_EVENTS_SINCE, LOCKSTEP_TPM_SINCE, OWN_VOLUMES_SINCE},
    id::{Generation, Incarnation, VmId, VolumeId},
    text_sanitizing::list,
    validation::check_name,
    vm::{
        AttachedDisk, CasGuardedVmSettings, DesiredVmState, LockstepPolicy, PendingReboot, Protection, Vm, VmSpec,
        VmSpecChange,
    },
};

impl LogEntryApplier<'_> {
    /// Changes a VM's settings, immediately if it has no owner. Otherwise only its name, `autostart`, `priority`,
    /// `limits`, `annotations` and guards change now, and the rest at the next start.
    pub(super) fn reconfigure_vm(&mut self, id: VmId, change: &VmSpecChange) -> ApplyResult {
        let vm = self.vm(id)?;
        // Compare-and-set: the user may require that nobody has changed the settings since they read them.
        if change.expect.as_ref().is_some_and(|expected| **expected != CasGuardedVmSettings::from(vm)) {
            return Err(Refusal::VmModified(vm.spec.name.clone()));
        }

        let annotations = change.annotations.as_deref().map(|edit| self.with_handover(vm.spec.annotations(), edit));
        let change = &VmSpecChange { annotations: annotations.map(Box::new), ..change.clone() };

        // `now` is for the running guest. `next` has the whole change, on top of earlier ones that still wait.
        let mut now = vm.spec.with_change(change.immediate_part());
        let next = vm.next_start_spec().with_change(change.clone());
        if change.nics.is_some() {
            take_over_guards(&mut now, &next);
        }
        let new_protection = change.protection.filter(|protection| *protection != vm.protection);
        self.check_reconfiguration(vm, change, &next, new_protection)?;
        now.check_guards()?;

        let old = vm.spec.clone();
        let event = self.describe_change(vm, &now, &next);
        let runs = vm.phase.owner().is_some();
        // The volumes that were created with the VM are recognized by its name, so that link is recorded first.
        if next.name != old.name {
            for volume in self.disks_of(id) {
                self.record_named_after_vm(volume);
            }
        }
        if let Some(disks) = &change.disks {
            self.reassign_disks(id, disks);
        }

        let vm = self.vm_mut(id)?;
        if let Some(placement) = &change.placement {
            vm.placement.clone_from(placement);
        }
        if runs {
            vm.next_spec = if next == now { None } else { Some(Box::new(next)) };
            vm.spec = now;
        } else {
            vm.spec = next;
        }
        if let Some(limits) = &change.limits {
            self.impose_limits(id, **limits)?;
        }
        self.hand_over_volumes(id, &old.annotations().managed_by)?;

        if let Some(text) = event {
            self.record_event(EventSubject::vm(id), text);
        }
        match new_protection {
            Some(protection) => self.store_protection(id, protection, LockstepPolicy::default()),
            None => Ok(ApplyOutcome::Done),
        }
    }

    /// The event of a change that gives a running guest `now`, and its next start `next`. `None`: nothing changes.
    fn describe_change(&self, vm: &Vm, now: &VmSpec, next: &VmSpec) -> Option<String> {
        // Every node must record the same text, and older ones repeat the changes that still wait.
        let is_exact = self.state.level >= EXACT_CHANGE_EVENTS_SINCE;
        let before = vm.next_spec.as_deref().filter(|_| is_exact).unwrap_or(&vm.spec);
        let changed = before.changed_settings(next);
        if changed.is_empty() {
            return None;
        }

        let waits = |setting: &&str| changed.contains(setting);
        let is_deferred = if is_exact { now.changed_settings(next).iter().any(waits) } else { now != next };
        let later = if is_deferred && vm.phase.owner().is_some() { ", partly effective at its next start" } else { "" };
        let name = &vm.spec.name;
        let renamed = if is_exact && next.name != *name { format!(", now {},", next.name) } else { String::new() };
        Some(format!("VM {name}{renamed} was changed{later}: {}", list(changed)))
    }

    /// Checks `next`, the specification that the VM has once all of `change` is in effect.
    fn check_reconfiguration(
        &self,
        vm: &Vm,
        change: &VmSpecChange,
        next: &VmSpec,
        new_protection: Option<Protection>,
    ) -> Result<(), Refusal> {
        next.validate()?;
        self.check_test_vm_isolated(vm, next)?;
        self.check_old_daemons_accept_disk_count(next)?;

        let has_lockstep_and_tpm = vm.protection == Protection::Lockstep && next.tpm().is_some();
        if let Some(protection) = new_protection {
            self.state.check_protection(next, protection)?;
        } else if has_lockstep_and_tpm && self.state.level < LOCKSTEP_TPM_SINCE {
            let name = &vm.spec.name;
            let reason = format!(
                "lockstep cannot protect a VM with a TPM until all nodes are upgraded; run `pollux vm protect {name} \
                 restart` first"
            );
            return Err(Refusal::invalid("tpm", reason));
        }

        if let Some(placement) = &change.placement {
            self.check_affinity_rules(vm.id, placement)?;
        }
        self.check_name_and_macs_unique(next, Some(vm.id))?;
        self.check_serials_unique(next)?;
        if let Some(disks) = &change.disks
            && *disks != vm.spec.disks
        {
            // Unlike other settings, volumes cannot wait for the next start: this requires a stopped VM.
            self.check_disk_change(vm.id, disks)?;
        }
        Ok(())
    }

    /// The owner stops the VM; since its desired state is still running, its home then starts it again.
    pub(super) fn reboot(&mut self, id: VmId, force: bool) -> ApplyResult {
        let vm = self.vm(id)?;
        if vm.phase.owner().is_none() || vm.desired != DesiredVmState::Running {
            let reason =
                format!("it is not running, or is being stopped; `pollux vm start {}` starts it", vm.spec.name);
            return Err(Refusal::wrong_phase(vm, reason));
        }
        let text = format!("VM {} will restart{}", vm.spec.name, if force { " immediately" } else { "" });
        self.vm_mut(id)?.pending_reboot = Some(PendingReboot { force });
        self.record_event(EventSubject::vm(id), text);
        Ok(ApplyOutcome::Done)
    }

    /// The owner reports a hung guest. It cannot shut down gracefully, so it is stopped by force, whatever kind of stop
    /// a user requested.
    pub(super) fn report_hang(&mut self, id: VmId, expect: Generation, incarnation: Incarnation) -> ApplyResult {
        let by = self.proposal.proposer;
        let vm = self.vm_at_generation(id, expect)?;
        let Some(owner) = vm.phase.owner() else { return Err(Refusal::wrong_phase(vm, "it is not running")) };
        self.check_proposed_by(vm, owner, incarnation)?;

        let action = if vm.desired == DesiredVmState::Running { "restarting it" } else { "stopping it immediately" };
        let text = format!("VM {} is hung on {}: its watchdog has expired; {action}", vm.spec.name, self.node_name(by));
        let vm = self.vm_mut(id)?;
        vm.pending_reboot = Some(PendingReboot { force: true });
        let generation = vm.generation;
        self.record_event(EventSubject { node: Some(by), vm: Some(id), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    pub(super) fn rename_volume(&mut self, id: VolumeId, name: &str) -> ApplyResult {
        let old = self.volume(id)?.name.clone();
        check_name("name", name)?;
        if self.state.volume_named(name).is_some_and(|volume| volume.id != id) {
            return Err(Refusal::NameTaken(name.into()));
        }
        check_writable(self.volume(id)?)?;

        // A volume that was created with its VM is recognized by its name, so that link is recorded first.
        self.record_named_after_vm(id);
        self.volume_mut(id)?.name = name.into();
        let mut renamed_snapshots = Vec::new();
        for volume in self.state.snapshots_of(id) {
            if let Some(snapshot) = &volume.snapshot {
                renamed_snapshots.push((volume.id, format!("{name}@{}", snapshot.label)));
            }
        }
        for (snapshot, new_name) in renamed_snapshots {
            self.volume_mut(snapshot)?.name = new_name;
        }

        self.record_event(EventSubject::volume(id), format!("volume {old} was renamed to {name}"));
        Ok(ApplyOutcome::Done)
    }

    /// Records that a volume is named after its VM, before one of the two is renamed. Afterwards the names no longer
    /// show that the volume was created with the VM.
    fn record_named_after_vm(&mut self, id: VolumeId) {
        // Older daemons do not record this, and every node must compute the same state.
        if self.state.level < OWN_VOLUMES_SINCE {
            return;
        }
        let Some(volume) = self.state.volumes.get(&id) else { return };
        let Some(vm) = volume.attached_vm.and_then(|vm| self.state.vms.get(&vm)) else { return };
        let named_after = Some(vm.id);
        if volume.was_created_with(vm)
            && let Some(volume) = self.state.volumes.get_mut(&id)
        {
            volume.named_after = named_after;
        }
    }

    /// Checks that no VM but `itself` has, or will have, the same name or MAC addresses.
    pub(super) fn check_name_and_macs_unique(&self, spec: &VmSpec, itself: Option<VmId>) -> Result<(), Refusal> {
        let other_vm = |term| self.state.vms.find(term).find(|vm| Some(vm.id) != itself);
        if other_vm(VmTerm::Name(spec.name.clone())).is_some() {
            return Err(Refusal::NameTaken(spec.name.clone()));
        }

        for nic in spec.connected_nics() {
            let Some(vm) = other_vm(VmTerm::Mac(nic.mac)) else { continue };
            // The refusal must not reveal a VM outside the user's scope (rule 34).
            let user = if self.user_may_see_vm(vm) { format!("VM {}", vm.spec.name) } else { "another VM".into() };
            return Err(Refusal::invalid("nics", format!("{} is used by {user}; choose another", nic.mac)));
        }
        Ok(())
    }

    /// Checks that the VM is stopped, and can have these volumes in place of its own.
    fn check_disk_change(&self, id: VmId, disks: &[AttachedDisk]) -> Result<(), Refusal> {
        let old = &self.stopped_vm(id)?.spec.disks;
        for disk in disks.iter().filter(|disk| !has_volume(old, disk.volume)) {
            self.check_attachable_to(id, self.volume(disk.volume)?)?;
        }
        for disk in old.iter().filter(|disk| !has_volume(disks, disk.volume)) {
            super::restores::check_not_in_restore_test(self.volume(disk.volume)?)?;
            self.check_not_migrating_with(id, disk.volume)?;
        }
        Ok(())
    }

    /// Gives the VM the volumes of `disks` in place of its own. The caller changes its specification afterwards.
    pub(super) fn reassign_disks(&mut self, id: VmId, disks: &[AttachedDisk]) {
        let old = self.disks_of(id);
        for volume in old.iter().filter(|volume| !has_volume(disks, **volume)) {
            self.set_attached_vm(*volume, None);
        }
        for disk in disks.iter().filter(|disk| !old.contains(&disk.volume)) {
            self.set_attached_vm(disk.volume, Some(id));
        }
    }
}

fn has_volume(disks: &[AttachedDisk], volume: VolumeId) -> bool {
    disks.iter().any(|disk| disk.volume == volume)
}

/// Gives the running guest the guards of `next` at once. A guard for another network waits until its NIC is there.
fn take_over_guards(now: &mut VmSpec, next: &VmSpec) {
    for nic in &mut now.nics {
        if let Some(changed) = next.nics.iter().find(|changed| changed.is_same_connection(nic)) {
            nic.guard.clone_from(&changed.guard);
        }
    }
}
