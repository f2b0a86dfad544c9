//! Attaches volumes to VMs and detaches them, only while the VM is stopped. The right to write to a VM's volumes
//! changes hands together with the right to run it (safety rules 1 and 4).

use alloc::{format, vec::Vec};

use super::{About, Step, holds::complete, snapshots::writable};
use crate::{
    command::{Outcome, Refusal},
    id::{Generation, VmId, VolumeId},
    level::NOTHING_LEFT_BEHIND_SINCE,
    limits::DISKS_MAX,
    operation::{Operation, OperationKind},
    vm::{Desired, Device, Disk, Phase, Vm},
    volume::Volume,
};

impl Step<'_> {
    pub(super) fn attach_volume(
        &mut self,
        vm_id: VmId,
        id: VolumeId,
        expect: Generation,
        boot: bool,
    ) -> Result<Outcome, Refusal> {
        let volume = self.volume_at(id, expect)?;
        let vm = self.stopped(vm_id)?;
        self.attachable_to(vm_id, volume)?;
        self.serial_is_free(&vm.spec, volume, &volume.serial())?;
        if vm.spec.disks.len() >= DISKS_MAX {
            return Err(Refusal::wrong_phase(vm, format!("it has {DISKS_MAX} volumes, and no VM has more")));
        }
        let text = format!("VM {} has volume {} now", vm.spec.name, volume.name);

        let spec = &mut self.vm_mut(vm_id)?.spec;
        spec.disks.insert(if boot { 0 } else { spec.disks.len() }, Disk::data(id));
        if let Some(ports) = spec.ports.as_mut().filter(|_| boot) {
            // The guest sees it first.
            ports.disks.clear();
        }
        *spec = spec.clone().seated();
        let volume = self.volume_mut(id)?;
        volume.user = Some(vm_id);
        let generation = volume.pass_on();
        self.event(About { vm: Some(vm_id), volume: Some(id), ..About::default() }, text);
        Ok(Outcome::Owned(generation))
    }

    pub(super) fn detach_volume(&mut self, vm_id: VmId, id: VolumeId, expect: Generation) -> Result<Outcome, Refusal> {
        let volume = self.volume_at(id, expect)?;
        let vm = self.stopped(vm_id)?;
        self.can_leave(vm, volume)?;
        if vm.spec.kernel.is_empty() && vm.spec.data_disks().all(|disk| disk.volume == id) {
            let why = format!("VM {0} boots from it; give {0} another first, or delete {0}", vm.spec.name);
            return Err(Refusal::volume(volume, why));
        }
        let text = format!("VM {} has volume {} no more", vm.spec.name, volume.name);

        let vm = self.vm_mut(vm_id)?;
        vm.spec = vm.spec.without(&Device::Disk(id));
        let volume = self.volume_mut(id)?;
        volume.user = None;
        let generation = volume.pass_on();
        self.event(About { vm: Some(vm_id), volume: Some(id), ..About::default() }, text);
        Ok(Outcome::Owned(generation))
    }

    /// Checks that the volume is the VM's own, stays where it is, and is not its firmware's or its TPM's.
    pub(super) fn can_leave(&self, vm: &Vm, volume: &Volume) -> Result<(), Refusal> {
        let name = &vm.spec.name;
        if volume.user != Some(vm.id) {
            return Err(Refusal::volume(volume, format!("VM {name} does not have it")));
        }
        self.detachable(vm.id, volume.id)?;
        if vm.spec.firmware() == Some(volume.id) {
            let why =
                format!("the firmware of VM {name} keeps its variables in it; it is free again when {name} is deleted");
            return Err(Refusal::volume(volume, why));
        }
        if vm.spec.tpm() == Some(volume.id) {
            let why = format!("the TPM of VM {name} keeps its state in it; `pollux vm set {name} --tpm no` frees it");
            return Err(Refusal::volume(volume, why));
        }
        Ok(())
    }

    /// Refuses while a move of its VM takes the volume along.
    pub(super) fn detachable(&self, vm: VmId, id: VolumeId) -> Result<(), Refusal> {
        let (vm, volume) = (self.vm(vm)?, self.volume(id)?);
        match volume.moving.filter(|moving| self.is_vms(moving.op)) {
            Some(moving) => {
                let name = &vm.spec.name;
                let why = format!("operation {} moves it with VM {name}; cancel that, or wait for it", moving.op);
                Err(Refusal::volume(volume, why))
            }
            None => Ok(()),
        }
    }

    /// The VM, if nobody runs it and nobody is about to start it.
    pub(super) fn stopped(&self, id: VmId) -> Result<&Vm, Refusal> {
        let vm = self.vm(id)?;
        if vm.desired == Desired::Running || !matches!(vm.phase, Phase::Stopped { .. }) {
            let why =
                format!("its volumes change only while it is stopped; run `pollux vm stop {}` first", vm.spec.name);
            return Err(Refusal::wrong_phase(vm, why));
        }
        Ok(vm)
    }

    /// Checks that `vm` can have the volume, also at the target of a move for which it waits. Only volumes that it had
    /// when the move was accepted go along.
    pub(super) fn attachable_to(&self, vm: VmId, volume: &Volume) -> Result<(), Refusal> {
        self.attachable(volume)?;
        if self.state.level < NOTHING_LEFT_BEHIND_SINCE {
            return Ok(());
        }
        let waiting = self.state.waiting_move_of(vm).and_then(|op| self.state.operations.get(&op));
        let Some(Operation { id, kind: OperationKind::Migrate { vm_name, from, to, .. }, .. }) = waiting else {
            return Ok(());
        };
        let stays = |replica| self.state.node_of_replica(volume, replica) == Some(*from);
        if !volume.set.iter().copied().all(stays) {
            return Ok(());
        }
        let (source, target) = (self.node_name(*from), self.node_name(*to));
        let why = format!(
            "VM {vm_name} waits to move to {target}, and it would stay behind on {source}; attach it when the VM is there, or \
             cancel the move: `pollux op cancel {id}`"
        );
        Err(Refusal::volume(volume, why))
    }

    pub(super) fn attachable(&self, volume: &Volume) -> Result<(), Refusal> {
        self.nobodys(volume)?;
        self.unoccupied(volume)?;
        writable(volume)?;
        complete(volume)
    }

    /// Sets the user of all volumes in the specification of `vm`: the new VM, or nobody.
    pub(super) fn give_disks_to(&mut self, vm: VmId, user: Option<VmId>) {
        for id in self.disks_of(vm) {
            if let Some(volume) = self.state.volumes.get_mut(&id) {
                volume.user = user;
                volume.pass_on();
            }
        }
    }

    /// Raises the generations of its volumes after the right to run `vm` changed hands.
    pub(super) fn pass_on_disks(&mut self, vm: VmId) {
        for id in self.disks_of(vm) {
            if let Some(volume) = self.state.volumes.get_mut(&id) {
                volume.pass_on();
            }
        }
    }

    pub(super) fn disks_of(&self, vm: VmId) -> Vec<VolumeId> {
        let vm = self.state.vms.get(&vm);
        vm.map(|vm| vm.spec.disks.iter().map(|disk| disk.volume).collect()).unwrap_or_default()
    }
}
