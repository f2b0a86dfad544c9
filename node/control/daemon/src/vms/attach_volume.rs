//! Attaches volumes to VMs and detaches them, by hotplug if the VM supports it.

use pollux_api::{ApiError, AttachVolume, ErrorCode, VolumeView};
use pollux_state::{VolumeCommand, vm::HotpluggableDevice};

use crate::{name_lookup::find_vm, peers::rpc::HotplugAction, services::VmService, storage::find_volume, vms::hotplug};

impl VmService {
    pub(crate) async fn attach_volume(&self, name: &str, request: AttachVolume) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let vm = find_vm(&state, &request.vm)?;
        if volume.attached_vm == Some(vm.id) {
            let message = format!("VM {} already has volume {name}", vm.spec.name);
            let hint = "nothing was changed";
            return Err(ApiError::new(ErrorCode::AlreadyExists, message).vm(&vm.spec.name).volume(name).hint(hint));
        }

        // A running VM gets the disk by hotplug. Only a stopped VM can get a new boot disk, so that request goes on to
        // the log, which refuses it while the VM runs.
        if hotplug::uses_hotplug(&state, vm) && !request.boot {
            self.change_device(vm, HotpluggableDevice::Disk(volume.id), HotplugAction::Add).await?;
            return self.volumes.volume(name).await;
        }

        let attach =
            VolumeCommand::AttachVolume { vm: vm.id, volume: volume.id, expect: volume.generation, boot: request.boot };
        self.healing.propose_if_safe(attach.into()).await?;
        self.volumes.volume(name).await
    }

    pub(crate) async fn detach_volume(&self, name: &str) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        let volume = find_volume(&state, name)?;
        let vm = volume.attached_vm.ok_or_else(|| {
            ApiError::new(ErrorCode::InvalidVolumeState, format!("volume {name} is not attached to a VM")).volume(name)
        })?;

        // A running guest has to give up the device, so the VM's owner unplugs it.
        if let Some(vm) = state.vms.get(&vm)
            && hotplug::uses_hotplug(&state, vm)
        {
            // A firmware or TPM volume backs no device that can be unplugged. It is named as a disk, which the log
            // refuses.
            let device = vm.spec.device_of(volume.id).unwrap_or(HotpluggableDevice::Disk(volume.id));
            self.change_device(vm, device, HotplugAction::Remove).await?;
            return self.volumes.volume(name).await;
        }

        self.cluster
            .propose(VolumeCommand::DetachVolume { vm, volume: volume.id, expect: volume.generation }.into())
            .await?;
        self.volumes.volume(name).await
    }
}
