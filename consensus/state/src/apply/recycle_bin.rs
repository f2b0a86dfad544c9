//! Deletes VMs and volumes so that they can be undeleted, and purges them.

use alloc::{collections::BTreeSet, format, string::ToString, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier, lookup::VmTerm};
use crate::{
    backup::BackupIdentity,
    command::{ApplyOutcome, RecycleBinCommand, Refusal},
    feature_level::{PARTIAL_PURGES_SINCE, UNDELETED_BACKUPS_SINCE},
    id::{Generation, MacAddr, NodeId, PoolId, VmId, VolumeId},
    limits::{VMS_MAX, VOLUMES_MAX},
    recycle_bin::Deleted,
    validation::check_name,
    vm::{HotpluggableDevice, Vm, VmSpec},
    volume::Volume,
};

impl LogEntryApplier<'_> {
    pub(super) fn apply_recycle_bin_command(&mut self, command: &RecycleBinCommand) -> ApplyResult {
        match command {
            RecycleBinCommand::RecycleVm { vm } => self.recycle_vm(*vm)?,
            RecycleBinCommand::RecycleVolume { volume, expect } => self.recycle_volume(*volume, *expect)?,
            RecycleBinCommand::UndeleteVm { vm, name, home, spare_macs } => {
                self.undelete_vm(*vm, name, *home, spare_macs)?
            }
            RecycleBinCommand::UndeleteVolume { volume, name } => self.undelete_volume(*volume, name)?,
            RecycleBinCommand::Purge { vms, volumes } => {
                for vm in vms {
                    self.state.recycle_bin.vms.remove(vm);
                }
                self.purge_volumes(volumes);
            }
            RecycleBinCommand::DropDeletedReplicas { pool, volumes } => {
                self.drop_deleted_replicas(volumes.iter().copied().collect(), &[*pool].into())
            }
        }
        Ok(ApplyOutcome::Done)
    }

    fn recycle_vm(&mut self, id: VmId) -> Result<(), Refusal> {
        let mut object = self.vm(id)?.clone();
        if self.state.level >= UNDELETED_BACKUPS_SINCE {
            let newest = self.state.backups.remembered_backups(&object).max_by_key(|(_, time)| *time);
            object.earlier_backup = newest;
        }
        self.delete_vm(id)?;
        self.state.recycle_bin.vms.insert(id, Deleted { at: self.proposal.at, object });
        Ok(())
    }

    /// Moves a volume to the recycle bin. Snapshots, and volumes that lack some of their data, are deleted for good.
    pub(super) fn recycle_volume(&mut self, id: VolumeId, expect: Generation) -> Result<(), Refusal> {
        let mut object = self.volume(id)?.clone();
        self.delete_volume(id, expect)?;
        // An adopted image may have been renamed before anything else failed.
        let has_data = object.pending_replicas().all(|(_, replica)| replica.adopted_image.is_some());
        let is_whole = !object.import_incomplete && object.restore.is_none() && has_data;
        if is_whole && object.snapshot.is_none() {
            // A node may still hold it for a resync. The new generation ends that hold.
            object.bump_generation();
            self.state.recycle_bin.volumes.insert(id, Deleted { at: self.proposal.at, object });
        } else {
            // Deleted VMs that had this disk can no longer be undeleted.
            self.purge_vms_with(&[id].into());
        }
        Ok(())
    }

    /// Brings a VM back from the recycle bin, stopped. `spare_macs` replace addresses that other VMs have taken since.
    fn undelete_vm(&mut self, id: VmId, name: &str, home: NodeId, spare_macs: &[MacAddr]) -> Result<(), Refusal> {
        let deleted = self.state.recycle_bin.vms.get(&id).ok_or_else(|| Refusal::NoSuchVm(id.to_string()))?;
        let mut spec = VmSpec { name: name.into(), ..deleted.object.spec.clone() };

        // An ISO may have been deleted or attached elsewhere meanwhile. The VM returns without it.
        let is_lost = |iso| self.volume(iso).and_then(|volume| self.check_attachable(volume)).is_err();
        for (iso, drive) in deleted.object.spec.isos().filter(|(iso, _)| is_lost(*iso)) {
            spec = spec.without_device(&HotpluggableDevice::Iso(iso, drive));
        }
        self.replace_taken_macs(&mut spec, spare_macs);
        self.check_new_vm(&spec, home)?;

        let text = format!("VM {name} was undeleted");
        let mut vm = Vm { spec, home, ..deleted.object.clone() };
        // Another VM has been restored from its backups, and continues them.
        if self.state.vm_with_backup_identity(vm.backup_identity()).is_some() {
            vm.assigned_backup_identity = Some(self.new_backup_identity(&vm));
            vm.earlier_backup = None;
        }
        self.state.recycle_bin.vms.remove(&id);
        self.state.vms.insert(id, vm);
        self.assign_disks(id, Some(id));
        self.record_event(EventSubject::vm(id), text);
        Ok(())
    }

    /// An identity that no VM has, and that this one has not had, even if the proposer's clock is behind.
    fn new_backup_identity(&self, vm: &Vm) -> BackupIdentity {
        let BackupIdentity(_, assigned_at) = vm.backup_identity();
        let earliest = vm.created_at.max(assigned_at).saturating_add(1);
        let mut identity = BackupIdentity(vm.id, self.proposal.at.max(earliest));
        while self.state.vm_with_backup_identity(identity).is_some() {
            identity.1 = identity.1.wrapping_add(1);
        }
        identity
    }

    /// A NIC whose MAC address another VM has taken gets a spare address, and keeps its port.
    fn replace_taken_macs(&self, spec: &mut VmSpec, spare_macs: &[MacAddr]) {
        for (nic, spare) in spec.nics.iter_mut().zip(spare_macs) {
            if self.state.vms.find(VmTerm::Mac(nic.mac)).next().is_none() {
                continue;
            }
            if let Some(ports) = &mut spec.ports
                && let Some(port) = ports.nics.remove(&nic.mac)
            {
                ports.nics.insert(*spare, port);
            }
            nic.mac = *spare;
        }
    }

    fn undelete_volume(&mut self, id: VolumeId, name: &str) -> Result<(), Refusal> {
        let deleted = self.state.recycle_bin.volumes.get(&id).ok_or_else(|| Refusal::NoSuchVolume(id.to_string()))?;
        check_name("volume", name)?;
        self.check_volume_name_free(name)?;
        let volume = Volume { name: name.into(), ..deleted.object.clone() };
        self.state.recycle_bin.volumes.remove(&id);
        self.state.volumes.insert(id, volume);
        self.record_event(EventSubject::volume(id), format!("volume {name} was undeleted"));
        Ok(())
    }

    fn purge_volumes(&mut self, volumes: &[VolumeId]) {
        let mut purged = BTreeSet::new();
        for id in volumes {
            let Some(deleted) = self.state.recycle_bin.volumes.remove(id) else { continue };
            let because = self.automatic_reason().map(|trigger| format!(", because {trigger}")).unwrap_or_default();
            let text = format!("deleted volume {} was purged{because}", deleted.object.name);
            self.record_event(EventSubject::volume(*id), text);
            purged.insert(*id);
        }
        self.purge_vms_with(&purged);
    }

    /// Purges the deleted VMs that need one of these volumes, which are gone for good.
    pub(super) fn purge_vms_with(&mut self, gone: &BTreeSet<VolumeId>) {
        if gone.is_empty() {
            return;
        }
        let deleted = self.state.recycle_bin.vms.values().map(|deleted| &deleted.object);
        let vms: Vec<VmId> =
            deleted.filter(|vm| vm.needed_volumes().any(|volume| gone.contains(&volume))).map(|vm| vm.id).collect();
        for id in vms {
            if let Some(deleted) = self.state.recycle_bin.vms.remove(&id)
                && self.state.level >= PARTIAL_PURGES_SINCE
            {
                let text = format!("deleted VM {} was purged with one of its disks", deleted.object.spec.name);
                self.record_event(EventSubject::vm(id), text);
            }
        }
    }

    /// Drops the deleted replicas in pools that are removed. A volume that has no others is purged.
    pub(super) fn empty_recycle_bin_of(&mut self, pools: &BTreeSet<PoolId>) {
        let deleted = pools.iter().flat_map(|pool| self.state.recycle_bin.volumes_in(*pool));
        self.drop_deleted_replicas(deleted.map(|deleted| deleted.object.id).collect(), pools);
    }

    /// Drops the replicas that these deleted volumes have in `pools`, and purges those that cannot do without them.
    fn drop_deleted_replicas(&mut self, volumes: BTreeSet<VolumeId>, pools: &BTreeSet<PoolId>) {
        let bin = &mut self.state.recycle_bin;
        let mut lost = Vec::new();
        for id in volumes {
            let Some(Deleted { object: volume, .. }) = bin.volumes.get_mut(&id) else { continue };
            let gone: BTreeSet<_> =
                volume.replicas.keys().copied().filter(|id| volume.is_replica_in(*id, pools)).collect();
            if gone.is_empty() {
                continue;
            }
            if volume.can_spare(|id| gone.contains(&id)) {
                volume.remove_replicas(|id| gone.contains(&id));
                // If the volume is undeleted, these replicas can be rebuilt.
                volume.missing_replica_count += u8::try_from(gone.len()).unwrap_or_default();
            } else {
                lost.push(id);
            }
        }
        self.purge_volumes(&lost);
    }

    /// Deleted objects count towards the cluster's limits, and make room for new ones. This runs after every accepted
    /// entry, and purges at most the oldest VM and the oldest volume each time.
    pub(super) fn limit_recycle_bin(&mut self) {
        let bin = &mut self.state.recycle_bin;
        if self.state.vms.len() + bin.vms.len() > VMS_MAX
            && let Some(oldest) = bin.vms.values().min_by_key(|deleted| deleted.at).map(|deleted| deleted.object.id)
        {
            bin.vms.remove(&oldest);
        }
        if self.state.volumes.len() + bin.volumes.len() > VOLUMES_MAX
            && let Some(oldest) = bin.volumes.values().min_by_key(|deleted| deleted.at).map(|deleted| deleted.object.id)
        {
            self.purge_volumes(&[oldest]);
        }
    }
}
