//! The request for a VM with installer ISOs and an empty disk.

use pollux_api::{
    ApiError, CreateVm, INSTALL_DISK_BYTES_DEFAULT, ImageFormat, ImportExportJobView, ImportVolume, InstallVm,
    WINDOWS_DISK_BYTES_DEFAULT, iso_volume_name,
};
use pollux_state::{
    ClusterState,
    limits::{CDROM_DRIVES, SECTOR_BYTES},
};

use super::{NewVm, NewVolume, NewVolumeSource, file_requests::whole_file};
use crate::{
    services::TransferService,
    storage::{NewReplicas, find_volume, transfers::durable_job::PendingJob, volume_names::check_name_free},
};

impl NewVolume {
    /// The empty disk that an installer fills.
    pub(crate) fn for_installer(vm: &CreateVm, disk_bytes: Option<u64>, replicas: NewReplicas) -> Self {
        let default_size = if vm.windows { WINDOWS_DISK_BYTES_DEFAULT } else { INSTALL_DISK_BYTES_DEFAULT };
        let size = disk_bytes.unwrap_or(default_size);
        let size = size.checked_next_multiple_of(SECTOR_BYTES).unwrap_or(size);
        Self::new(vm.name.clone(), size, replicas, NewVolumeSource::Blank)
    }
}

/// An ISO is given either as a path or as the name of a volume.
fn is_file(iso: &str) -> bool {
    iso.contains('/')
}

impl TransferService {
    /// Starts a job that imports the ISO files, creates an empty disk unless the VM has a volume, and creates the VM.
    pub(crate) async fn create_with_installer(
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
        let replicas = match existing_volume {
            Some(volume) if pools.is_empty() => {
                NewReplicas::beside(&state, find_volume(&state, volume)?, &self.cluster.down_nodes().await)
            }
            Some(_) | None => self.volumes.new_replicas(&state, &pools, vm.node.as_deref()).await?,
        };

        let mut empty_disk = None;
        if vm.volumes.is_empty() {
            check_name_free(&state, &vm.name)?;
            empty_disk = Some(NewVolume::for_installer(&vm, disk_bytes, replicas.clone()));
            vm.volumes.push(vm.name.clone());
        } else if disk_bytes.is_some() {
            return Err(ApiError::invalid("the VM already has a volume, so no empty one is created")
                .vm(&vm.name)
                .hint("omit either the volume or the disk size"));
        }

        let mut volumes = Vec::new();
        let mut names = Vec::new();
        for iso in &isos {
            // It names an existing volume, which needs no import.
            if !is_file(iso) {
                names.push(iso.clone());
                continue;
            }
            let name = free_iso_name(&state, iso, &vm.name, &names);
            let file = ImportVolume { format: Some(ImageFormat::Iso), ..whole_file(iso.clone()) };
            volumes.push(self.imported_volume(&state, &name, file, replicas.clone()).await?);
            names.push(name);
        }
        // The installer's ISOs take the first drives.
        vm.discs.splice(..0, names);
        volumes.extend(empty_disk);

        let plan = self.creation.plan_vm(&state, NewVm::new(vm, volumes)).await?;
        Box::pin(self.launch_vm(job, plan)).await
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
