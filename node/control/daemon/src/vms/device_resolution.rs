//! Resolves requests for NICs and ISOs to devices, and performs dry runs of device changes.

use pollux_api::{ApiError, ErrorCode, PlanDevices, VmPlan};
use pollux_state::{
    ClusterState, Command, VolumeCommand,
    id::VolumeId,
    limits::CDROM_DRIVES,
    vm::{HotpluggableDevice, Vm},
    volume::Volume,
};

use crate::{
    api_errors::refusal_error,
    cluster_handle::ClusterHandle,
    name_lookup::find_vm,
    services::VmService,
    storage::find_volume,
    vms::{
        hotplug::{check_nic_on_hosts, device_command, device_proposal, owner_incarnation, uses_hotplug},
        nic_conversions::parse_mac,
        revisions_and_dry_runs::{definition, plan, setting_changes},
    },
};

impl VmService {
    /// Reports what the requested device changes would do, without making them.
    pub(crate) async fn plan_device_changes(&self, name: &str, request: PlanDevices) -> Result<VmPlan, ApiError> {
        let before = self.cluster.current_state().await;
        let vm = find_vm(&before, name)?;
        let new_nic = request.add_nic.map(|nic| self.build_nic(&before, nic)).transpose()?;
        if let Some(nic) = &new_nic {
            // The cluster state does not show whether the VM's hosts can create the NIC, so they are asked.
            check_nic_on_hosts(&self.peers, &before, vm, nic).await?;
        }

        let mut dry_run =
            DeviceDryRun { cluster: &self.cluster, before: &before, after: ClusterState::clone(&before), name };
        // Each removal precedes the addition of its kind, which may need the freed slot.
        if let Some(mac) = &request.remove_nic {
            dry_run.unplug(find_nic(dry_run.vm()?, mac)?)?;
        }
        if let Some(nic) = new_nic {
            dry_run.plug(HotpluggableDevice::Nic(nic))?;
        }
        if let Some(volume) = &request.detach {
            dry_run.detach(volume)?;
        }
        if let Some(volume) = &request.attach {
            dry_run.attach(volume, request.boot)?;
        }
        for volume in &request.eject {
            dry_run.unplug(find_iso(&dry_run.after, dry_run.vm()?, volume)?)?;
        }
        if let Some(volume) = &request.insert {
            dry_run.plug(iso_to_insert(&dry_run.after, dry_run.vm()?, volume)?)?;
        }
        if request.insert_new.is_some() {
            dry_run.insert_new()?;
        }

        self.healing.check_safe(&before, &dry_run.after).await?;

        let old = definition(&before, vm);
        let mut plan = plan(&before, &dry_run.after, name)?;
        // The new ISO has no volume yet, so the simulated state lacks it.
        plan.spec.discs.extend(request.insert_new.clone());
        plan.new_volumes.extend(request.insert_new);
        Ok(VmPlan { revision: Some(old.revision), changes: setting_changes(Some(&old.spec), &plan.spec), ..plan })
    }
}

/// Applies changes to the devices of one VM, one after the other, to a copy of the cluster state.
struct DeviceDryRun<'a> {
    cluster: &'a ClusterHandle,
    before: &'a ClusterState,
    after: ClusterState,
    name: &'a str,
}

impl DeviceDryRun<'_> {
    /// The VM after the changes so far.
    fn vm(&self) -> Result<&Vm, ApiError> {
        find_vm(&self.after, self.name)
    }

    fn plug(&mut self, device: HotpluggableDevice) -> Result<(), ApiError> {
        self.hotplug(device, true)
    }

    fn unplug(&mut self, device: HotpluggableDevice) -> Result<(), ApiError> {
        self.hotplug(device, false)
    }

    fn hotplug(&mut self, device: HotpluggableDevice, add: bool) -> Result<(), ApiError> {
        let vm = self.vm()?;
        self.apply(device_command(vm, owner_incarnation(vm), device, add))
    }

    fn detach(&mut self, name: &str) -> Result<(), ApiError> {
        let vm = self.vm()?;
        let &Volume { id: volume, generation: expect, .. } = find_volume(&self.after, name)?;
        if uses_hotplug(&self.after, vm) {
            // A firmware or TPM volume backs no device that can be unplugged. It is named as a disk, which the log
            // refuses.
            return self.unplug(vm.spec.device_of(volume).unwrap_or(HotpluggableDevice::Disk(volume)));
        }
        self.apply(VolumeCommand::DetachVolume { vm: vm.id, volume, expect }.into())
    }

    fn attach(&mut self, name: &str, boot: bool) -> Result<(), ApiError> {
        let vm = self.vm()?;
        let &Volume { id: volume, generation: expect, .. } = volume_to_add(&self.after, vm, name)?;
        // Hotplug cannot make a disk the boot disk.
        if uses_hotplug(&self.after, vm) && !boot {
            return self.plug(HotpluggableDevice::Disk(volume));
        }
        self.apply(VolumeCommand::AttachVolume { vm: vm.id, volume, expect, boot }.into())
    }

    /// Checks that the VM could take an ISO whose volume does not exist yet.
    fn insert_new(&mut self) -> Result<(), ApiError> {
        // No volume has this ID.
        let iso = in_free_drive(self.vm()?, VolumeId(u64::MAX))?;
        match self.plug(iso) {
            // The state machine checks the VM before it looks for the volume.
            Err(error) if error.code == ErrorCode::VolumeNotFound => Ok(()),
            result => result,
        }
    }

    fn apply(&mut self, command: Command) -> Result<(), ApiError> {
        let proposal = device_proposal(self.cluster, self.vm()?, command);
        // The entry is never in the log, so 0 stands in for its index.
        let outcome = self.after.apply(0, &proposal).outcome;

        let Err(refusal) = outcome.into_result() else { return Ok(()) };
        let error = refusal_error(&refusal).vm(self.name);
        Err(ApiError { message: crate::visibility::resolve_ids(self.before, &error.message), ..error })
    }
}

pub(crate) fn find_nic(vm: &Vm, mac: &str) -> Result<HotpluggableDevice, ApiError> {
    let name = &vm.spec.name;
    let mac = parse_mac(mac)?;
    vm.spec.nics.iter().find(|nic| nic.mac == mac).cloned().map(HotpluggableDevice::Nic).ok_or_else(|| {
        let hint = format!("list its NICs with `pollux vm show {name}`");
        ApiError::new(ErrorCode::DeviceNotFound, format!("VM {name} has no NIC {mac}")).vm(name).hint(hint)
    })
}

pub(crate) fn find_iso(state: &ClusterState, vm: &Vm, volume: &str) -> Result<HotpluggableDevice, ApiError> {
    let name = &vm.spec.name;
    let device = vm.spec.device_of(find_volume(state, volume)?.id);
    device.filter(|device| matches!(device, HotpluggableDevice::Iso(..))).ok_or_else(|| {
        let error = ApiError::new(ErrorCode::DeviceNotFound, format!("VM {name} has no ISO {volume}"));
        error.vm(name).volume(volume).hint(format!("list its ISOs with `pollux vm show {name}`"))
    })
}

pub(crate) fn iso_to_insert(state: &ClusterState, vm: &Vm, volume: &str) -> Result<HotpluggableDevice, ApiError> {
    in_free_drive(vm, volume_to_add(state, vm, volume)?.id)
}

fn in_free_drive(vm: &Vm, iso: VolumeId) -> Result<HotpluggableDevice, ApiError> {
    let free = (0..CDROM_DRIVES).find(|drive| vm.spec.isos().all(|(_, taken)| taken != *drive));
    free.map(|drive| HotpluggableDevice::Iso(iso, drive)).ok_or_else(|| {
        let name = &vm.spec.name;
        ApiError::new(ErrorCode::LimitExceeded, format!("all {CDROM_DRIVES} CD-ROM drives of VM {name} are in use"))
            .vm(name)
            .hint(format!("eject an ISO first: `pollux vm eject {name} VOLUME`"))
    })
}

fn volume_to_add<'a>(state: &'a ClusterState, vm: &Vm, name: &str) -> Result<&'a Volume, ApiError> {
    let volume = find_volume(state, name)?;
    if volume.attached_vm == Some(vm.id) {
        let error = ApiError::new(ErrorCode::AlreadyExists, format!("VM {} already has volume {name}", vm.spec.name));
        return Err(error.vm(&vm.spec.name).volume(name).hint("nothing was changed"));
    }
    Ok(volume)
}
