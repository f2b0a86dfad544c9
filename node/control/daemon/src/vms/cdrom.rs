//! API handlers that insert and eject ISOs, through the same hotplug path as disks.

use pollux_api::{ApiError, EjectDisc, ErrorCode, InsertDisc};
use pollux_state::{ClusterState, limits::CDROM_DRIVES, vm::HotpluggableDevice};

use crate::{api_helpers::Api, name_lookup::find_vm, peers::rpc::HotplugAction, storage::find_volume};

impl Api {
    pub(crate) async fn insert_cdrom(
        &self,
        state: &ClusterState,
        name: &str,
        request: InsertDisc,
    ) -> Result<(), ApiError> {
        let (vm, volume) = (find_vm(state, name)?, find_volume(state, &request.volume)?);
        if volume.user == Some(vm.id) {
            return Err(ApiError::new(
                ErrorCode::AlreadyExists,
                format!("VM {name} already has volume {}", volume.name),
            )
            .vm(name)
            .volume(&volume.name)
            .todo("nothing was changed"));
        }
        let Some(drive) = (0..CDROM_DRIVES).find(|drive| vm.spec.isos().all(|(_, taken)| taken != *drive)) else {
            return Err(ApiError::new(
                ErrorCode::LimitExceeded,
                format!("all {CDROM_DRIVES} CD-ROM drives of VM {name} are in use"),
            )
            .vm(name)
            .todo(format!("eject an ISO first: `pollux vm eject {name} VOLUME`")));
        };
        self.change_device(vm, HotpluggableDevice::Disc(volume.id, drive), HotplugAction::Add).await
    }

    pub(crate) async fn eject_cdrom(
        &self,
        state: &ClusterState,
        name: &str,
        request: EjectDisc,
    ) -> Result<(), ApiError> {
        let (vm, volume) = (find_vm(state, name)?, find_volume(state, &request.volume)?);
        let Some(iso @ HotpluggableDevice::Disc(..)) = vm.spec.device_of(volume.id) else {
            return Err(ApiError::new(ErrorCode::DeviceNotFound, format!("VM {name} has no ISO {}", volume.name))
                .vm(name)
                .volume(&volume.name)
                .todo(format!("list its ISOs with `pollux vm show {name}`")));
        };
        self.change_device(vm, iso, if request.force { HotplugAction::ForceEject } else { HotplugAction::Remove }).await
    }
}
