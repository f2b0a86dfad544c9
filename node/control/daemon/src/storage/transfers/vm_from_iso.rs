//! Creates a VM from installer ISOs: the ISOs, an empty disk, then the VM, like
//! [one from an image](super::vm_from_image).

use pollux_api::{
    ApiError, CreateVm, IMPORT_BYTES_MAX_DEFAULT, INSTALL_DISK_BYTES_DEFAULT, ImageFormat, ImportExportJobView,
    ImportVolume, InstallVm, WINDOWS_DISK_BYTES_DEFAULT, iso_volume_name,
};
use pollux_state::{
    ClusterState, Command,
    limits::{CDROM_DRIVES, REPLICAS_MAX, SECTOR_BYTES},
};

use super::{
    durable_job::PendingJob,
    vm_from_image::{NewVmVolumePlan, check_name_free},
};
use crate::{
    api_errors::refusal_error,
    services::TransferService,
    storage::{find_pool_ids, find_volume, pools},
};

/// An ISO is given either as a path or as the name of a volume.
fn is_file(iso: &str) -> bool {
    iso.contains('/')
}

impl TransferService {
    /// Starts a job that imports the ISO files, creates an empty disk unless the VM has a volume, and creates the VM.
    pub(super) async fn create_with_installer(
        &self,
        request: InstallVm,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        let InstallVm { mut vm, discs: isos, disk_bytes, pools } = request;
        if isos.is_empty() || isos.len() + vm.discs.len() > CDROM_DRIVES.into() {
            let message =
                format!("a VM has {CDROM_DRIVES} drives, and an installer needs one: give 1 to {CDROM_DRIVES} ISOs");
            return Err(ApiError::invalid(message).vm(&vm.name));
        }

        // By default, new volumes go next to an existing one that the VM will use.
        let state = self.cluster.current_state().await;
        let existing_volume = vm.volumes.iter().chain(isos.iter().filter(|iso| !is_file(iso))).next();
        let pool_names = if !pools.is_empty() {
            pools
        } else if let Some(volume) = existing_volume {
            in_sync_pools(&state, volume)?
        } else {
            self.volumes.default_pools(&vm).await?
        };

        let mut parts = NewVmVolumePlan::default();
        if vm.volumes.is_empty() {
            parts.empty = Some(self.empty_boot_disk(&state, &vm, disk_bytes, &pool_names).await?);
            vm.volumes.push(vm.name.clone());
        } else if disk_bytes.is_some() {
            return Err(ApiError::invalid("the VM already has a volume, so no empty one is created")
                .vm(&vm.name)
                .hint("omit either the volume or the disk size"));
        }

        let mut names = Vec::new();
        for iso in &isos {
            // It names an existing volume, which needs no import.
            if !is_file(iso) {
                names.push(iso.clone());
                continue;
            }
            let name = free_iso_name(&state, iso, &vm.name, &names);
            let import = ImportVolume {
                path: iso.clone(),
                format: Some(ImageFormat::Iso),
                changes: Vec::new(),
                pools: pool_names.clone(),
                size_bytes: None,
                bytes_max: IMPORT_BYTES_MAX_DEFAULT,
            };
            parts.images.push(self.prepare_import(&state, &name, &import).await?);
            names.push(name);
        }
        // The installer's ISOs take the first drives.
        vm.discs.splice(..0, names);

        Box::pin(self.start_vm_creation(&state, vm, parts, job)).await
    }

    /// Validates the disk that the installer will fill. Returns the command that creates it.
    async fn empty_boot_disk(
        &self,
        state: &ClusterState,
        vm: &CreateVm,
        disk_bytes: Option<u64>,
        pool_names: &[String],
    ) -> Result<Command, ApiError> {
        check_name_free(state, &vm.name)?;

        let default_size = if vm.windows { WINDOWS_DISK_BYTES_DEFAULT } else { INSTALL_DISK_BYTES_DEFAULT };
        let size = disk_bytes.unwrap_or(default_size);
        let size = size.checked_next_multiple_of(SECTOR_BYTES).unwrap_or(size);
        pollux_state::validation::check_size(size).map_err(|refusal| refusal_error(&refusal))?;

        let pools = find_pool_ids(state, pool_names)?;
        pools::check_size(&self.volumes, &pools, size).await?;
        Ok(Command::CreateVolume { name: vm.name.clone(), size, pools })
    }
}

/// Names the volume of an ISO file. It also avoids the names of the VM's other volumes, which do not exist yet.
fn free_iso_name(state: &ClusterState, iso: &str, vm: &str, earlier_isos: &[String]) -> String {
    let is_planned = |name: &str| {
        earlier_isos.iter().any(|earlier| earlier == name)
            || matches!(name.strip_prefix(vm), Some("" | "-firmware" | "-tpm"))
    };
    iso_volume_name(iso, |name| is_planned(name) || state.volume_named(name).is_some())
}

/// The pools in which a volume is in sync.
fn in_sync_pools(state: &ClusterState, volume: &str) -> Result<Vec<String>, ApiError> {
    let volume = find_volume(state, volume)?;
    // One of the replicas may be about to replace another.
    Ok(volume.set.iter().take(REPLICAS_MAX - 1).map(|replica| state.replica_location(volume, *replica)).collect())
}
