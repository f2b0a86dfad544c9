//! Discs that come and go, as the API sees them. They take the way of [disks](crate::plugs).

use pollux_api::{ApiError, EjectDisc, ErrorCode, InsertDisc};
use pollux_state::{ClusterState, limits::DISC_DRIVES, vm::Device};

use super::storage::volume_named;
use crate::{api::Api, lookup::vm_named, question::Way};

impl Api {
    pub(super) async fn insert(&self, state: &ClusterState, name: &str, request: InsertDisc) -> Result<(), ApiError> {
        let (vm, volume) = (vm_named(state, name)?, volume_named(state, &request.volume)?);
        if volume.user == Some(vm.id) {
            return Err(ApiError::new(
                ErrorCode::AlreadyExists,
                format!("VM {name} has volume {} already", volume.name),
            )
            .vm(name)
            .volume(&volume.name)
            .todo("nothing was changed"));
        }
        let Some(drive) = (0..DISC_DRIVES).find(|drive| vm.spec.discs().all(|(_, taken)| taken != *drive)) else {
            return Err(ApiError::new(
                ErrorCode::LimitExceeded,
                format!("each of the {DISC_DRIVES} drives of VM {name} has a disc"),
            )
            .vm(name)
            .todo(format!("take one out first: `pollux vm eject {name} VOLUME`")));
        };
        self.change_device(vm, Device::Disc(volume.id, drive), Way::Comes).await
    }

    pub(super) async fn eject(&self, state: &ClusterState, name: &str, request: EjectDisc) -> Result<(), ApiError> {
        let (vm, volume) = (vm_named(state, name)?, volume_named(state, &request.volume)?);
        let Some(disc @ Device::Disc(..)) = vm.spec.device_of(volume.id) else {
            return Err(ApiError::new(ErrorCode::DeviceNotFound, format!("VM {name} has no disc {}", volume.name))
                .vm(name)
                .volume(&volume.name)
                .todo(format!("list its discs with `pollux vm show {name}`")));
        };
        self.change_device(vm, disc, if request.force { Way::IsTaken } else { Way::Goes }).await
    }
}
