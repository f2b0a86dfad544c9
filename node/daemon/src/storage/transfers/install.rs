//! A new VM with an installer: its discs, an empty disk, then the VM, in the way of [one from an image](super::vm).

use pollux_api::{
    ApiError, IMPORT_BYTES_MAX_DEFAULT, INSTALL_DISK_BYTES_DEFAULT, ImageFormat, ImportVolume, InstallVm, TransferView,
    WINDOWS_DISK_BYTES_DEFAULT, disc_name,
};
use pollux_state::{
    ClusterState, Command,
    limits::{DISC_DRIVES, REPLICAS_MAX, SECTOR_BYTES},
};

use super::{
    super::{pool_named, pools, volume_named},
    vm::{Parts, is_free},
};
use crate::api::{Api, refused};

fn is_file(disc: &str) -> bool {
    disc.contains('/')
}

impl Api {
    pub(in crate::storage) async fn create_with_installer(&self, request: InstallVm) -> Result<TransferView, ApiError> {
        let InstallVm { mut vm, discs, disk_bytes, pools } = request;
        if discs.is_empty() || discs.len() + vm.discs.len() > DISC_DRIVES.into() {
            let why =
                format!("a VM has {DISC_DRIVES} drives, and an installer needs one: give 1 to {DISC_DRIVES} discs");
            return Err(ApiError::invalid(why).vm(&vm.name));
        }
        let state = self.state().await;
        let first = vm.volumes.iter().chain(discs.iter().filter(|disc| !is_file(disc))).next();
        let places = match first {
            _ if !pools.is_empty() => pools,
            Some(volume) => places_of(&state, volume)?,
            None => self.default_pools(&vm).await?,
        };
        let mut parts = Parts::default();
        if vm.volumes.is_empty() {
            is_free(&state, &vm.name)?;
            let size =
                disk_bytes.unwrap_or(if vm.windows { WINDOWS_DISK_BYTES_DEFAULT } else { INSTALL_DISK_BYTES_DEFAULT });
            let size = size.checked_next_multiple_of(SECTOR_BYTES).unwrap_or(size);
            pollux_state::spec::check_size(size).map_err(|refusal| refused(&refusal))?;
            let pools = places.iter().map(|place| Ok(pool_named(&state, place)?.id));
            let pools = pools.collect::<Result<Vec<_>, ApiError>>()?;
            pools::check_size(&self.0, &pools, size).await?;
            parts.empty = Some(Command::CreateVolume { name: vm.name.clone(), size, pools });
            vm.volumes.push(vm.name.clone());
        } else if disk_bytes.is_some() {
            return Err(ApiError::invalid("the VM has a volume already, and gets no empty one")
                .vm(&vm.name)
                .todo("leave out either the volume or the size of the disk"));
        }
        let mut names = Vec::new();
        for disc in &discs {
            if !is_file(disc) {
                names.push(disc.clone());
                continue;
            }
            let is_own = |name: &str| {
                names.iter().chain([&vm.name]).any(|it| it == name)
                    || matches!(name.strip_prefix(vm.name.as_str()), Some("-firmware" | "-tpm"))
            };
            let name = disc_name(disc, |name| is_own(name) || state.volumes.values().any(|it| it.name == name));
            let import = ImportVolume {
                path: disc.clone(),
                format: Some(ImageFormat::Iso),
                changes: Vec::new(),
                pools: places.clone(),
                size_bytes: None,
                bytes_max: IMPORT_BYTES_MAX_DEFAULT,
            };
            parts.images.push(self.prepare(&state, &name, &import).await?);
            names.push(name);
        }
        vm.discs.splice(..0, names);
        Box::pin(self.begin_vm(&state, vm, parts, &discs.join(", "))).await
    }
}

/// The pools in which a volume is in sync.
fn places_of(state: &ClusterState, volume: &str) -> Result<Vec<String>, ApiError> {
    let volume = volume_named(state, volume)?;
    // One of the replicas may be about to replace another.
    Ok(volume.set.iter().take(REPLICAS_MAX - 1).map(|replica| state.place_of_replica(volume, *replica)).collect())
}
