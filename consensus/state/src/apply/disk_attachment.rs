//! Attaches and detaches the volumes of stopped VMs. The writer of a VM's volumes changes together with the VM's owner
//! (safety rules 1 and 4).

use alloc::{collections::BTreeSet, format, string::String, vec::Vec};

use super::{
    ApplyResult, EventSubject, LogEntryApplier,
    restores::{check_not_in_restore_test, check_restored},
    scope_enforcement::granting_tags,
    volume_holds::check_import_finished,
    volume_snapshots::check_writable,
};
use crate::{
    annotations::Annotations,
    command::{ApplyOutcome, BackupCommand, Command, Refusal},
    feature_level::{EXACT_SCOPES_SINCE, LARGE_GUESTS_SINCE, QUEUED_ATTACH_CHECK_SINCE},
    id::{Generation, VmId, VolumeId},
    limits::{DISKS_MAX_LEVEL_6, TAGS_MAX},
    operation::{Operation, OperationKind},
    vm::{AttachedDisk, DesiredVmState, HotpluggableDevice, Vm, VmOwnershipPhase, VmSpec},
    volume::Volume,
};

impl LogEntryApplier<'_> {
    /// Attaches a volume to a stopped VM: as its boot disk if `boot` is set, otherwise as its last disk. Returns the
    /// volume's new generation, which fences any earlier writer.
    pub(super) fn attach_volume(&mut self, vm_id: VmId, id: VolumeId, expect: Generation, boot: bool) -> ApplyResult {
        let volume = self.volume_at_generation(id, expect)?;
        let vm = self.stopped_vm(vm_id)?;
        self.check_attachable_to(vm_id, volume)?;
        // Guests identify their disks by serial number.
        self.check_serial_free(&vm.spec, volume, &volume.serial())?;

        let mut spec = vm.spec.clone();
        if boot {
            spec.insert_boot_disk(id);
            // The ports are assigned afresh, so that the guest sees this disk first.
            if let Some(ports) = &mut spec.ports {
                ports.disks.clear();
            }
        } else {
            spec.disks.push(AttachedDisk::data(id));
        }
        if let Err(too_many) =
            self.check_old_daemons_accept_disk_count(&spec).and_then(|()| spec.check_data_disk_count())
        {
            return Err(Refusal::wrong_phase(vm, format!("it has no room for another volume ({too_many})")));
        }
        let text = format!("VM {} now has volume {}", vm.spec.name, volume.name);

        self.vm_mut(vm_id)?.spec = spec.assign_ports();
        let generation = self.set_attached_vm(id, Some(vm_id));
        self.record_event(EventSubject { vm: Some(vm_id), volume: Some(id), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Refuses more volumes than older daemons accept, until all nodes are upgraded.
    pub(super) fn check_old_daemons_accept_disk_count(&self, spec: &VmSpec) -> Result<(), Refusal> {
        let count = spec.disks.len();
        if count > DISKS_MAX_LEVEL_6 && self.state.level < LARGE_GUESTS_SINCE {
            let why =
                format!("{count} of them; until all nodes are upgraded, a VM has at most {DISKS_MAX_LEVEL_6} volumes");
            return Err(Refusal::invalid("disks", why));
        }
        Ok(())
    }

    /// Detaches a volume from a stopped VM, and returns the volume's new generation.
    pub(super) fn detach_volume(&mut self, vm_id: VmId, id: VolumeId, expect: Generation) -> ApplyResult {
        let volume = self.volume_at_generation(id, expect)?;
        let vm = self.stopped_vm(vm_id)?;
        self.check_detachable(vm, volume)?;
        // A VM without a kernel image boots from a disk, so it must keep one.
        let is_only_boot_source = vm.spec.kernel.is_empty() && vm.spec.data_disks().all(|disk| disk.volume == id);
        if is_only_boot_source {
            let reason =
                format!("VM {0} boots from it; attach another volume to {0} first, or delete {0}", vm.spec.name);
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        let text = format!("VM {} no longer has volume {}", vm.spec.name, volume.name);

        let vm = self.vm_mut(vm_id)?;
        vm.spec = vm.spec.without_device(&HotpluggableDevice::Disk(id));
        let generation = self.set_attached_vm(id, None);
        self.record_event(EventSubject { vm: Some(vm_id), volume: Some(id), ..EventSubject::default() }, text);
        Ok(ApplyOutcome::NewGeneration(generation))
    }

    /// Checks that the volume is attached to the VM, is not migrating with it, and holds neither firmware nor TPM
    /// state.
    pub(super) fn check_detachable(&self, vm: &Vm, volume: &Volume) -> Result<(), Refusal> {
        let name = &vm.spec.name;
        if volume.attached_vm != Some(vm.id) {
            return Err(Refusal::wrong_volume_state(volume, format!("it is not attached to VM {name}")));
        }
        self.check_not_migrating_with(vm.id, volume.id)?;
        // The volume of a restore test is deleted together with its VM.
        check_not_in_restore_test(volume)?;
        if vm.spec.firmware() == Some(volume.id) {
            let reason =
                format!("it stores the firmware variables of VM {name}; it is released when {name} is deleted");
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        if vm.spec.tpm() == Some(volume.id) {
            let reason = format!("it stores the TPM state of VM {name}; `pollux vm set {name} --tpm no` releases it");
            return Err(Refusal::wrong_volume_state(volume, reason));
        }
        Ok(())
    }

    /// Refuses while the volume is migrating with its VM.
    pub(super) fn check_not_migrating_with(&self, vm: VmId, id: VolumeId) -> Result<(), Refusal> {
        let vm = self.vm(vm)?;
        let volume = self.volume(id)?;
        let Some(moving) = volume.migration else { return Ok(()) };
        // A storage migration that runs on its own does not depend on the VM.
        if !self.is_vm_migration(moving.op) {
            return Ok(());
        }
        let name = &vm.spec.name;
        let reason = format!("operation {} is migrating it with VM {name}; cancel that, or wait for it", moving.op);
        Err(Refusal::wrong_volume_state(volume, reason))
    }

    /// The VM, if it is stopped and not about to start.
    pub(super) fn stopped_vm(&self, id: VmId) -> Result<&Vm, Refusal> {
        let vm = self.vm(id)?;
        if vm.desired == DesiredVmState::Running || !matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) {
            let reason = format!(
                "its volumes can only be changed while it is stopped; run `pollux vm stop {}` first",
                vm.spec.name
            );
            return Err(Refusal::wrong_phase(vm, reason));
        }
        Ok(vm)
    }

    /// Checks that `vm` can use the volume, including on the target of a queued migration, which takes along only
    /// volumes that were attached when it was accepted.
    pub(super) fn check_attachable_to(&self, vm: VmId, volume: &Volume) -> Result<(), Refusal> {
        self.check_attachable(volume)?;
        let is_swap = matches!(self.proposal.command, Command::Backup(BackupCommand::RollBackVm { .. }));
        if !is_swap && self.state.backups.is_rolling_back(vm) {
            let reason = "it is being rolled back, which would delete the volume; see `pollux backup tasks`";
            return Err(Refusal::wrong_phase(self.vm(vm)?, reason));
        }
        if self.vm(vm)?.pair.is_some() {
            // A takeover would undo writes of the restore that the log has recorded.
            check_restored(volume)?;
        }

        // Older daemons accept the entry without the next check, and every node must reach the same outcome.
        if self.state.level < QUEUED_ATTACH_CHECK_SINCE {
            return Ok(());
        }
        let waiting = self.state.queued_migration(vm).and_then(|op| self.state.operations.get(&op));
        let Some(Operation { id, kind: OperationKind::Migrate { vm_name, from, to, .. }, .. }) = waiting else {
            return Ok(());
        };
        // The volume is refused only if its whole in-sync set is on the node that the VM is about to leave.
        let is_on_source = |replica| self.state.node_of_replica(volume, replica) == Some(*from);
        if !volume.in_sync.iter().copied().all(is_on_source) {
            return Ok(());
        }

        let source = self.node_name(*from);
        let target = self.node_name(*to);
        let reason = format!(
            "VM {vm_name} is queued to migrate to {target}, and the volume would stay behind on {source}; attach it \
             afterwards, or cancel the migration: `pollux op cancel {id}`"
        );
        Err(Refusal::wrong_volume_state(volume, reason))
    }

    /// Checks that a VM may get this volume: no other VM has it, no import, export or snapshot is working on it, it is
    /// not read-only, and no import into it was left unfinished.
    pub(super) fn check_attachable(&self, volume: &Volume) -> Result<(), Refusal> {
        self.check_unattached(volume)?;
        self.check_no_blocking_hold(volume)?;
        // The volume of a restore test may go only to the test's own VM, which `RestoreVm` creates.
        if !matches!(self.proposal.command, Command::Backup(BackupCommand::RestoreVm { .. })) {
            check_not_in_restore_test(volume)?;
        }
        check_writable(volume)?;
        check_import_finished(volume)
    }

    /// Sets the user of all volumes in the specification of `vm`: the new VM, or nobody.
    pub(super) fn assign_disks(&mut self, vm: VmId, user: Option<VmId>) {
        for id in self.disks_of(vm) {
            self.set_attached_vm(id, user);
        }
    }

    /// Attaches or detaches a volume, and returns its new generation. A detached volume keeps the tags of its VM, so
    /// that the same users have access to it.
    pub(super) fn set_attached_vm(&mut self, id: VolumeId, user: Option<VmId>) -> Generation {
        let Some(volume) = self.state.volumes.get(&id) else { return Generation::default() };
        // `user` is the VM that gets the volume, not a person. Tags decide which teams have access.
        let tags = match user {
            Some(vm) => self.other_teams_tags(volume, vm),
            None => self.state.tags_of(volume).union(&volume.annotations().tags).take(TAGS_MAX).cloned().collect(),
        };
        let Some(volume) = self.state.volumes.get_mut(&id) else { return Generation::default() };
        volume.annotations = Annotations { tags, ..volume.annotations().clone() }.boxed();
        volume.attached_vm = user;
        // The writer changes with the VM, so the previous one is fenced (rule 4).
        volume.bump_generation()
    }

    /// The tags of the teams with which the VM's team shares a volume. The volume keeps them for when it is detached.
    /// Only an admin without limits can hand it over to another team altogether.
    fn other_teams_tags(&self, volume: &Volume, vm: VmId) -> BTreeSet<String> {
        // Older daemons keep no tags on an attached volume, and every node must compute the same state.
        if self.state.level < EXACT_SCOPES_SINCE {
            return BTreeSet::new();
        }
        let Some(vm) = self.state.vms.get(&vm) else { return BTreeSet::new() };

        // A team is a tag to which some role is limited, or that has a quota.
        let teams = granting_tags(self.state).filter(|tag| volume.annotations().tags.contains(*tag)).cloned();
        let (common, others): (BTreeSet<_>, _) = teams.partition(|tag| vm.spec.annotations().tags.contains(tag));
        // No scope is enforced for a cluster admin, or for a proposal without a user.
        let is_handed_over = common.is_empty() && self.scope_to_enforce().is_none();
        if is_handed_over { BTreeSet::new() } else { others }
    }

    /// Raises the generations of the volumes of `vm` after its owner changed.
    pub(super) fn bump_disk_generations(&mut self, vm: VmId) {
        for id in self.disks_of(vm) {
            if let Some(volume) = self.state.volumes.get_mut(&id) {
                volume.bump_generation();
            }
            self.set_has_booted(id, true);
        }
    }

    pub(super) fn disks_of(&self, vm: VmId) -> Vec<VolumeId> {
        let Some(vm) = self.state.vms.get(&vm) else { return Vec::new() };
        vm.spec.disks.iter().map(|disk| disk.volume).collect()
    }
}
