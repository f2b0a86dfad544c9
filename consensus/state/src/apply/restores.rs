//! Creates volumes and VMs from a backup, and records the progress of the data (safety rule 33).

use alloc::{format, vec::Vec};

use super::{
    ApplyResult, EventSubject, LogEntryApplier,
    lookup::{VmTerm, VolumeTerm},
};
use crate::{
    ClusterState,
    backup::{BackupIdentity, RestoreOrigin, VmSelection},
    command::{ApplyOutcome, Refusal},
    id::{Generation, NodeId, PoolId, VmId, VolumeId},
    limits::{BACKUP_JOB_VMS_MAX, RESTORES_MAX},
    text_sanitizing::sanitize,
    validation::{check_name, check_size},
    vm::{DesiredVmState, Vm, VmSpec},
    volume::Volume,
    volume_restore::VolumeRestore,
};

impl ClusterState {
    /// The VM whose backups have this identity.
    #[must_use]
    pub fn vm_with_backup_identity(&self, identity: BackupIdentity) -> Option<&Vm> {
        self.vms.find(VmTerm::Backups(identity)).next()
    }

    /// The volumes whose data is still arriving from a backup.
    pub fn restoring_volumes(&self) -> impl Iterator<Item = (&Volume, &VolumeRestore)> {
        self.volumes.find(VolumeTerm::Restoring).filter_map(|volume| Some((volume, volume.restore.as_deref()?)))
    }

    /// The first such volume of a VM.
    #[must_use]
    pub fn restoring_volume_of(&self, spec: &VmSpec) -> Option<&Volume> {
        self.volumes_of(spec).find(|volume| volume.restore.is_some())
    }

    /// True for the temporary VM of a restore test.
    #[must_use]
    pub fn is_test_vm(&self, vm: &Vm) -> bool {
        let volume = self.restoring_volume_of(&vm.spec);
        volume.and_then(|volume| volume.restore.as_ref()).is_some_and(|restore| restore.restore_test.is_some())
    }
}

/// Refuses a volume whose replicas do not have all of its data yet.
pub(super) fn check_restored(volume: &Volume) -> Result<(), Refusal> {
    if volume.restore.is_some() {
        return Err(Refusal::wrong_volume_state(
            volume,
            "it is still being restored from a backup; wait for that to finish",
        ));
    }
    Ok(())
}

/// Refuses a volume of a restore test. It stays with its VM, because both are deleted afterwards.
pub(super) fn check_not_in_restore_test(volume: &Volume) -> Result<(), Refusal> {
    if volume.restore.as_ref().is_some_and(|restore| restore.restore_test.is_some()) {
        return Err(Refusal::wrong_volume_state(
            volume,
            "it belongs to a restore test; for a copy of it, use `pollux backup restore`",
        ));
    }
    Ok(())
}

impl LogEntryApplier<'_> {
    /// Refuses to connect the VM of a restore test to a network: its guest has the addresses of the original.
    pub(super) fn check_test_vm_isolated(&self, vm: &Vm, spec: &VmSpec) -> Result<(), Refusal> {
        if self.state.is_test_vm(vm) && spec.connected_nics().next().is_some() {
            let reason = "it is a restore test, which has no network; for a copy of it, use `pollux backup restore`";
            return Err(Refusal::wrong_phase(vm, reason));
        }
        Ok(())
    }

    /// Creates a volume whose data then arrives from a backup. The bitmap `restore.missing` lists the parts that are
    /// yet to be restored.
    pub(super) fn restore_volume(
        &mut self,
        name: &str,
        size: u64,
        pools: &[PoolId],
        restore: &VolumeRestore,
    ) -> ApplyResult {
        self.repository(restore.repository)?;
        check_name("disk", &restore.disk)?;
        check_size(size)?;
        // A restore that has not begun cannot have a failure either.
        if !restore.missing.is_valid_for_size(size) || restore.failure.is_some() || restore.is_halted {
            return Err(Refusal::invalid("restore", "its bitmap does not fit the volume"));
        }
        if self.state.restoring_volumes().count() >= RESTORES_MAX {
            return Err(Refusal::limit_reached("volumes that are being restored", RESTORES_MAX));
        }

        let created = self.create_volume(name, size, pools)?;
        let id = self.state.last_volume_id;
        self.volume_mut(id)?.restore = Some(restore.clone().into());
        self.set_has_booted(id, true);
        // The bitmap may be empty from the start.
        self.finish_restore_if_complete(id)?;
        Ok(created)
    }

    /// The writer reports `units` as restored. Nobody else may, since the guest then writes to them (rule 33). A unit
    /// is a fixed-size part of the volume. `failure` says why the others make no progress.
    pub(super) fn record_restored(
        &mut self,
        id: VolumeId,
        generation: Generation,
        units: &[u32],
        failure: Option<&str>,
    ) -> ApplyResult {
        self.check_writer(self.volume_at_generation(id, generation)?)?;
        if let Some(restore) = &mut self.volume_mut(id)?.restore {
            for unit in units {
                restore.missing.remove(*unit);
            }
            restore.failure = failure.map(sanitize);
        }
        self.finish_restore_if_complete(id)
    }

    /// Ends the restore of a volume if nothing is missing. In a restore test it never ends: it marks the test's VM.
    fn finish_restore_if_complete(&mut self, id: VolumeId) -> ApplyResult {
        let volume = self.volume_mut(id)?;
        if let Some(restore) =
            volume.restore.take_if(|restore| restore.missing.bytes() == 0 && restore.restore_test.is_none())
        {
            let name = volume.name.clone();
            let vm = volume.attached_vm;
            let text =
                format!("volume {name} is restored from {}", self.state.backups.repository_name(restore.repository));
            self.record_event(EventSubject { vm, ..EventSubject::volume(id) }, text);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Creates a VM from a backup of `original`. If that VM was deleted, the new one joins its backup jobs.
    pub(super) fn restore_vm(
        &mut self,
        spec: &VmSpec,
        home: NodeId,
        desired: DesiredVmState,
        original: Option<VmId>,
        origin: Option<RestoreOrigin>,
    ) -> ApplyResult {
        // Beside its original, the new VM is a copy with backups of its own.
        let continued = origin.filter(|origin| self.state.vm_with_backup_identity(origin.identity).is_none());
        let deleted = original.filter(|id| !self.state.vms.contains_key(id));
        let created = self.create_vm(spec, home, desired)?;
        let id = self.state.last_vm_id;
        // `create_vm` drops the UUID, but a restored guest keeps the one that it had.
        let vm = self.vm_mut(id)?;
        vm.spec.uuid = spec.uuid;
        if let Some(RestoreOrigin { identity, repository, time }) = continued {
            vm.assigned_backup_identity = Some(identity);
            vm.earlier_backup = Some((repository, time));
        }
        if let Some(deleted) = deleted {
            self.add_restored_vm_to_backup_jobs(deleted, id);
        }
        Ok(created)
    }

    /// Adds a restored VM to the jobs that name its deleted original, where they have room.
    fn add_restored_vm_to_backup_jobs(&mut self, deleted: VmId, restored: VmId) {
        let jobs: Vec<_> = self.state.backups.jobs.values().cloned().collect();
        for mut job in jobs {
            if let VmSelection::Only(vms) = &mut job.settings.vms
                && vms.contains(&deleted)
                && vms.len() < BACKUP_JOB_VMS_MAX
            {
                vms.insert(restored);
                job.deleted_vms.remove(&deleted);
                self.state.backups.jobs.insert(job.id, job);
            }
        }
    }
}
