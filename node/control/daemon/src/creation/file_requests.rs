//! The requests that import a disk image: as a volume, or as the boot disk of a new VM.

use pollux_api::{
    ApiError, ErrorCode, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportExportJobView, ImportVm, ImportVolume,
    NewVmImageSource,
};
use pollux_image::ImageRefusal;
use pollux_state::{ClusterState, validation::check_name};

use super::{JobOutline, NewVm, NewVolume, NewVolumeSource, image_file::volume_size};
use crate::{
    api_errors::refusal_error,
    services::TransferService,
    storage::{
        NewReplicas,
        transfers::durable_job::PendingJob,
        volume_names::{check_name_free, seed_name},
    },
};

impl TransferService {
    /// Validates the import of an image into a new volume, and starts it as a background job.
    pub(crate) async fn import(
        &self,
        name: &str,
        request: ImportVolume,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        // Before the pools are looked up, so that a witness gives the same answer whichever are named.
        self.cluster.reject_on_witness("write to a volume")?;
        let state = self.cluster.current_state().await;
        let replicas = self.volumes.new_replicas(&state, &request.pools, None).await?;
        let volume = self.imported_volume(&state, name, request, replicas).await?;
        // There is no dry run: a refusal of the log is reported as the result of the job.
        self.creation.check_pools(&volume).await?;

        let volumes = vec![volume];
        self.launch_creation(job, JobOutline::of(&volumes), |service, job| async move {
            service.creation.create_volumes(volumes, job, async { Ok(()) }).await
        })
        .await
    }

    /// Starts a job that imports an image as a new VM's boot disk, and creates the VM. The optional `seed` is a second
    /// file, with cloud-init's configuration.
    pub(crate) async fn create_from_image(
        &self,
        request: ImportVm,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        let ImportVm { mut vm, image, seed } = request;
        let NewVmImageSource { path, format, pools, size_bytes, bytes_max, streamed_bytes } = image;
        let state = self.cluster.current_state().await;
        check_name_free(&state, &vm.name)?;
        let seed_name = seed.as_ref().map(|_| seed_name(&state, &vm.name)).transpose()?;
        let replicas = self.volumes.new_replicas(&state, &pools, vm.node.as_deref()).await?;

        let disk = ImportVolume { format, size_bytes, bytes_max, streamed_bytes, ..whole_file(path) };
        let mut volumes = vec![self.imported_volume(&state, &vm.name, disk, replicas.clone()).await?];
        if let Some((path, name)) = seed.zip(seed_name.as_deref()) {
            let file = ImportVolume { format: Some(ImageFormat::Raw), ..whole_file(path) };
            let mut seed = self.imported_volume(&state, name, file, replicas).await?;
            // The seed is too small to matter, so the job's progress is that of the boot disk.
            if let NewVolumeSource::File(file) = &mut seed.source {
                file.reports_progress = false;
            }
            volumes.insert(0, seed);
        }

        // The imported disk comes first, because the VM boots from its first volume.
        vm.volumes.splice(..0, [vm.name.clone()].into_iter().chain(seed_name));
        let plan = self.creation.plan_vm(&state, NewVm::new(vm, volumes)).await?;
        Box::pin(self.launch_vm(job, plan)).await
    }

    /// Validates an image and the name of its volume.
    pub(super) async fn imported_volume(
        &self,
        state: &ClusterState,
        name: &str,
        request: ImportVolume,
        replicas: NewReplicas,
    ) -> Result<NewVolume, ApiError> {
        self.cluster.reject_on_witness("write to a volume")?;
        check_name("volume", name).map_err(|refusal| refusal_error(&refusal))?;
        if state.volume_named(name).is_some() {
            return Err(ApiError::new(ErrorCode::AlreadyExists, format!("volume {name} already exists"))
                .volume(name)
                .hint("an import creates a new volume; choose another name, or delete the old volume first"));
        }

        if let Some(bytes) = request.streamed_bytes {
            // The client sends this disk later, so only the options and the announced size can be checked.
            check_streamed(&request, bytes)?;
            let size = volume_size(&request, bytes)?;
            return Ok(NewVolume::new(name.to_owned(), size, replicas, NewVolumeSource::Stream { bytes }));
        }
        let file = Box::new(Box::pin(self.creation.open_file(request)).await?);
        Ok(NewVolume::new(name.to_owned(), file.planned_size()?, replicas, NewVolumeSource::File(file)))
    }
}

/// The import of a file with the default of each option.
pub(super) fn whole_file(path: String) -> ImportVolume {
    ImportVolume {
        path,
        format: None,
        changes: Vec::new(),
        pools: Vec::new(),
        size_bytes: None,
        bytes_max: IMPORT_BYTES_MAX_DEFAULT,
        streamed_bytes: None,
    }
}

fn check_streamed(request: &ImportVolume, disk_bytes: u64) -> Result<(), ApiError> {
    if !request.changes.is_empty() {
        return Err(ApiError::invalid("incremental files apply only to an image in one file")
            .hint("pass the image as `pollux volume export` wrote it"));
    }
    if disk_bytes > request.bytes_max {
        let refusal = ImageRefusal::TooLarge { size: disk_bytes, max: request.bytes_max };
        return Err(ApiError::new(ErrorCode::InvalidImage, format!("the disk cannot be imported: {refusal}")));
    }
    Ok(())
}
