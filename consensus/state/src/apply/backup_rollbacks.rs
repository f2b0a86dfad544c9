//! Rolls a VM back to a backup that has been restored into new volumes (ADR 0084).

use alloc::{format, string::String, vec::Vec};

use super::{ApplyResult, LogEntryApplier, restores::check_restored};
use crate::{
    backup::{BackupTaskId, BackupTaskResult, BackupWork},
    command::{ApplyOutcome, Refusal},
    id::{Generation, PoolId, VmId, VolumeId},
    limits::REPLICAS_MAX,
    recycle_bin::Deleted,
    vm::{DiskRole, Vm, VmSpec},
};

impl LogEntryApplier<'_> {
    /// Checks the request for a rollback before its task is queued.
    pub(super) fn check_new_rollback(
        &self,
        vm: Option<VmId>,
        generation: Generation,
        pools: &[PoolId],
    ) -> Result<(), Refusal> {
        let id = vm.ok_or_else(|| Refusal::invalid("vm", "a rollback needs one"))?;
        let vm = self.vm_at_rest_since(id, generation)?;
        if pools.len() > REPLICAS_MAX {
            return Err(Refusal::invalid("pools", format!("give at most {REPLICAS_MAX}")));
        }
        if self.state.backups.is_rolling_back(id) {
            return Err(Refusal::wrong_phase(vm, "it is already being rolled back; see `pollux backup tasks`"));
        }
        Ok(())
    }

    /// Swaps the VM's volumes and hardware, and ends the task, so that no later attempt repeats the rollback.
    pub(super) fn roll_back_vm(
        &mut self,
        id: VmId,
        expect: Generation,
        restored: &VmSpec,
        volume_names: &[(VolumeId, String)],
        task: Option<BackupTaskId>,
    ) -> ApplyResult {
        let old = self.vm_at_rest_since(id, expect)?.clone();
        let spec = with_hardware_of(restored, &old.spec);
        self.check_restored_spec(&old, &spec, volume_names)?;
        if let Some(task) = task {
            self.check_rollback_is_ready(task, id, &spec)?;
        }

        // The steps are those of other entries, and each has checks of its own. The clone is cheap.
        let before = self.state.clone();
        let swapped = self.swap_volumes(old, spec, volume_names);
        match (swapped, task) {
            (Ok(()), Some(task)) => self.end_backup_task(task, BackupTaskResult::Passed),
            (Ok(()), None) => Ok(ApplyOutcome::Done),
            (Err(refusal), _) => {
                *self.state = before;
                Err(refusal)
            }
        }
    }

    /// The VM, if it is stopped and has not run since it had this generation. The user has agreed to give up only what
    /// its disks had then.
    fn vm_at_rest_since(&self, id: VmId, generation: Generation) -> Result<&Vm, Refusal> {
        let vm = self.stopped_vm(id)?;
        if vm.generation != generation {
            return Err(Refusal::wrong_phase(vm, "it has run since its rollback was requested"));
        }
        Ok(vm)
    }

    fn check_restored_spec(&self, vm: &Vm, spec: &VmSpec, volume_names: &[(VolumeId, String)]) -> Result<(), Refusal> {
        spec.validate()?;
        self.check_name_and_macs_unique(spec, Some(vm.id))?;
        self.check_serials_unique(spec)?;
        self.check_test_vm_isolated(vm, spec)?;
        for disk in &spec.disks {
            self.check_attachable_to(vm.id, self.volume(disk.volume)?)?;
        }
        if !volume_names.iter().all(|(volume, _)| spec.disks.iter().any(|disk| disk.volume == *volume)) {
            return Err(Refusal::invalid("volume_names", "they name a volume that the VM does not get"));
        }
        // The VM must not lose its protection by the place of its new volumes.
        if self.state.check_protection(&vm.spec, vm.protection).is_ok() {
            self.state.check_protection(spec, vm.protection)?;
        }
        Ok(())
    }

    /// Checks that the proposer runs this rollback, and that all data has arrived.
    fn check_rollback_is_ready(&self, id: BackupTaskId, vm: VmId, spec: &VmSpec) -> Result<(), Refusal> {
        let task = self.active_backup_task(id)?;
        let is_its_rollback = task.vm == Some(vm) && matches!(task.work, BackupWork::Rollback { .. });
        if !is_its_rollback || task.runner.is_none_or(|runner| runner.node != self.proposal.proposer) {
            return Err(Refusal::wrong_backup_state(format!("task {} is not this node's rollback of the VM", id.0)));
        }
        self.state.volumes_of(spec).try_for_each(check_restored)
    }

    fn swap_volumes(&mut self, old: Vm, spec: VmSpec, volume_names: &[(VolumeId, String)]) -> Result<(), Refusal> {
        let id = old.id;
        // An ISO is in no backup, and is only ejected.
        let replaced = old.spec.disks.iter().filter(|disk| !matches!(disk.role, DiskRole::Iso(_)));
        let replaced: Vec<VolumeId> = replaced.map(|disk| disk.volume).collect();

        self.reassign_disks(id, &spec.disks);
        let vm = self.vm_mut(id)?;
        vm.spec = spec;
        // The guest must learn that its disks went back in time.
        vm.generation_id = None;

        // The VM keeps its ID, on which jobs and affinity rules depend, so its former self gets a new one.
        let former_id = self.state.last_vm_id.next();
        let former = Vm { id: former_id, assigned_backup_identity: Some(old.backup_identity()), ..old };
        self.state.last_vm_id = former_id;
        self.state.recycle_bin.vms.insert(former_id, Deleted { at: self.proposal.at, object: former });
        for volume in replaced {
            self.recycle_volume(volume, self.volume(volume)?.generation)?;
        }

        for (volume, name) in volume_names {
            self.rename_volume(*volume, name)?;
        }
        Ok(())
    }
}

/// The machine in a backup, under the settings that say whose the VM is today and how it is operated.
fn with_hardware_of(restored: &VmSpec, current: &VmSpec) -> VmSpec {
    let mut spec = VmSpec {
        name: current.name.clone(),
        autostart: current.autostart,
        priority: current.priority,
        limits: current.limits.clone(),
        annotations: current.annotations.clone(),
        uuid: restored.uuid.or(current.uuid),
        // The backup's networks may be another team's by now.
        nics: current.nics.clone(),
        ..restored.clone()
    };
    // The restored guest may have no driver for a newer model.
    for nic in &mut spec.nics {
        nic.model = restored.nics.iter().find(|old| old.mac == nic.mac).map_or(nic.model, |old| old.model);
    }
    spec
}
