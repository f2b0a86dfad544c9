//! Imports an image into a new volume.
//!
//! ```text
//!   inspect the file -> check its tables -> create the volume -> await its replicas -> hold it -> copy -> compare
//!     -> apply the increments -> compare with their digest -> release it
//! ```

use std::path::PathBuf;

use pollux_api::{ApiError, ErrorCode, ImageFormat, ImportExportJobView, ImportVolume, PoolState};
use pollux_disk::{DiskOp, perform};
use pollux_image::{
    DiskImageFormat, ImageConvertProgress, IncrementalImage, InspectedImage, SourceImage, UntruncatedImage,
};
use pollux_state::{
    ApplyOutcome, ClusterState, Command,
    id::{PoolId, VolumeId},
    limits::{SECTOR_BYTES, VOLUME_BYTES},
    validation::{check_name, check_size},
    volume::VolumeHoldPurpose,
};
use tokio::sync::watch;

use super::{
    APPLYING, COPYING, absolute, blocking, convert_error, durable_job::PendingJob,
    vm_creation_journal::VmCreationJournal, with_progress,
};
use crate::{
    api_errors::{hold_error, refusal_error},
    cluster_handle::ClusterHandle,
    host_paths::check_host_paths,
    jobs::TransferProgress,
    services::{TransferService, VolumeService},
    storage::{discard_volumes, find_pool_ids, pools, wait_created},
};

/// Time for the creation of replicas, in milliseconds.
const CREATE_TIMEOUT_MS: u64 = 60_000;
/// Maximum incremental files in one import: a year of daily backups.
const CHANGES_MAX: usize = 366;
/// Share of the free space in the fullest pool that an import may take, in percent.
const FREE_PERCENT: u64 = 90;

/// An import that has passed all checks that do not read the entire image.
pub(super) struct PreparedImport {
    name: String,
    size: u64,
    pools: Vec<PoolId>,
    /// The same pools as `NODE:POOL`.
    pool_names: Vec<String>,
    image: InspectedImage,
    changes: Vec<IncrementalImage>,
    /// The paths of all these files, as the request has them.
    paths: Vec<String>,
}

impl PreparedImport {
    /// Approximate number of bytes to read.
    pub(super) fn file_bytes(&self) -> u64 {
        self.changes.iter().map(IncrementalImage::file_bytes).fold(self.image.file_bytes(), u64::saturating_add)
    }

    /// The command that creates the volume.
    pub(super) fn create(&self) -> Command {
        Command::CreateVolume { name: self.name.clone(), size: self.size, pools: self.pools.clone() }
    }
}

impl TransferService {
    /// Validates the import of an image file into a new volume, and starts it as a background job.
    pub(super) async fn import(
        &self,
        name: &str,
        request: ImportVolume,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        let prepared = self.prepare_import(&*self.cluster.current_state().await, name, &request).await?;
        self.launch(job, prepared.file_bytes(), |service, reporter| async move {
            // The journal names the new volume, so that it is deleted after a failure or a crash of the daemon.
            let mut journal = VmCreationJournal::new(&service.dir, service.cluster.ids.next_id(), &prepared.name);
            let result = service.run_import(prepared, &mut journal, &reporter).await;
            journal.close(&service.cluster, result).await
        })
        .await
    }

    /// Validates an image and the volume to be created for it.
    pub(super) async fn prepare_import(
        &self,
        state: &ClusterState,
        name: &str,
        request: &ImportVolume,
    ) -> Result<PreparedImport, ApiError> {
        self.cluster.reject_on_witness("write to a volume")?;
        check_name("volume", name).map_err(|refusal| refusal_error(&refusal))?;
        if state.volume_named(name).is_some() {
            return Err(ApiError::new(ErrorCode::AlreadyExists, format!("volume {name} already exists"))
                .volume(name)
                .hint("an import creates a new volume; choose another name, or delete the old volume first"));
        }

        let pools = find_pool_ids(state, &request.pools)?;
        let image = self.inspect_image(request).await?;
        let changes = changes(self, request).await?;
        let paths = [&request.path].into_iter().chain(&request.changes).cloned().collect();

        // `changes` are incremental exports that are applied on top of the image. The disk may have grown in them.
        let largest_disk = changes.iter().map(IncrementalImage::size).fold(image.size(), u64::max);
        let size = volume_size(request, largest_disk)?;
        pools::check_size(&self.volumes, &pools, size).await?;
        // This fails if one of the pools cannot be used.
        self.volumes.writable_bytes(&request.pools).await?;

        let pool_names = request.pools.clone();
        Ok(PreparedImport { name: name.to_owned(), size, pools, pool_names, image, changes, paths })
    }

    /// Creates and fills a volume, if the image is complete. Records it in `journal` first.
    pub(super) async fn run_import(
        &self,
        prepared: PreparedImport,
        journal: &mut VmCreationJournal,
        reporter: &TransferProgress,
    ) -> Result<(), ApiError> {
        let create = prepared.create();
        let PreparedImport { pool_names, image, changes, paths, .. } = prepared;
        // Uploaded files are deleted when this guard is dropped, whatever the result.
        let _uploads = self.uploads.take(&paths);
        let image = image.check_complete().await.map_err(convert_error)?;
        let volume = self.volumes.new_volume(create, journal).await?;

        let filling = async {
            wait_for_replicas(&self.cluster, volume).await?;
            let volumes = self.local.volumes().ok_or_else(|| ApiError::internal("the daemon has no volumes"))?;
            // The hold makes this node the volume's writer. Unless it is released as done, the volume stays marked as
            // incomplete, and no VM gets it.
            let mut held = volumes.hold(volume, VolumeHoldPurpose::Import).await.map_err(hold_error)?;
            let filled = self.copy_in(held.disk(), &image, &changes, &pool_names, reporter).await;
            let released = held.release(filled.is_ok()).await.map_err(hold_error);
            filled.and(released)
        };
        let filled = filling.await;
        if filled.is_err() {
            discard_volumes(&self.cluster, &[volume]).await;
        }
        filled
    }

    /// Writes an image to `disk`, applies the incremental exports in `changes` in order, and checks the result against
    /// their digest.
    async fn copy_in(
        &self,
        disk: &mut pollux_volume::Volume,
        image: &UntruncatedImage,
        changes: &[IncrementalImage],
        pool_names: &[String],
        reporter: &TransferProgress,
    ) -> Result<(), ApiError> {
        let progress = watch::Sender::new(ImageConvertProgress::default());
        // The copy fails beyond this limit, instead of filling pools that running VMs need. Each file gets a fresh one.
        let limit = self.volumes.writable_bytes(pool_names).await?;
        let importing = pollux_image::import(image, disk, limit, &progress);
        with_progress(reporter, &progress, COPYING, importing).await?;
        if changes.is_empty() {
            return Ok(());
        }

        // The import ended by comparing. The next phase writes again.
        progress.send_modify(|now| now.comparing = false);
        for file in changes {
            let limit = self.volumes.writable_bytes(pool_names).await?;
            let applying = pollux_image::apply(file, disk, limit, &progress);
            with_progress(reporter, &progress, APPLYING, applying).await?;
        }

        let comparing = pollux_image::verify_restore(disk, changes, &progress);
        with_progress(reporter, &progress, APPLYING, comparing).await
    }

    /// Opens the image file, in the requested format or a detected one, and checks that its disk is within the size
    /// limit.
    async fn inspect_image(&self, request: &ImportVolume) -> Result<InspectedImage, ApiError> {
        let path = resolve_file(self, &request.path)?;
        let format = request.format;
        let source = blocking(move || match format {
            None => SourceImage::open(&path, None),
            Some(ImageFormat::Raw) => SourceImage::open(&path, Some(DiskImageFormat::Raw)),
            Some(ImageFormat::Qcow2) => SourceImage::open(&path, Some(DiskImageFormat::Qcow2)),
            Some(ImageFormat::Vmdk) => SourceImage::open(&path, Some(DiskImageFormat::Vmdk)),
            Some(ImageFormat::Iso) => SourceImage::open_iso(&path),
        })
        .await?;
        let source = source.map_err(|error| convert_error(error.into()))?;
        InspectedImage::inspect(&self.image_tool, source, request.bytes_max).await.map_err(convert_error)
    }
}

impl VolumeService {
    /// Creates a volume, recording it in `journal` first.
    pub(crate) async fn new_volume(
        &self,
        create: Command,
        journal: &mut VmCreationJournal,
    ) -> Result<VolumeId, ApiError> {
        let proposal = self.cluster.proposal(create);
        // The journal is written first, so that the next daemon can delete the volume after a crash. The proposal's
        // time tells it from another volume of that name.
        if let Command::CreateVolume { name, .. }
        | Command::Image(pollux_state::ImageCommand::CloneImage { name, .. })
        | Command::Backup(pollux_state::BackupCommand::RestoreVolume { name, .. }) = &proposal.command
        {
            journal.add(name, proposal.at).await?;
        }

        let (outcome, _) = self.cluster.submit(proposal, None).await?;
        let ApplyOutcome::VolumeCreated(volume) = outcome else {
            return Err(ApiError::internal(format!("unexpected outcome of creating a volume: {outcome:?}")));
        };
        Ok(volume)
    }

    /// Writes the content of a new volume whose replicas exist, in one request.
    pub(crate) async fn write_small_volume(&self, volume: VolumeId, content: Vec<u8>) -> Result<(), ApiError> {
        let mut held =
            self.local.require_volumes()?.hold(volume, VolumeHoldPurpose::Import).await.map_err(hold_error)?;
        let written = perform(held.disk(), DiskOp::Write { offset: 0, data: content.into(), durable: true }).await;
        let released = held.release(written.is_ok()).await.map_err(hold_error);
        written.map_err(|error| convert_error(error.into())).and(released)
    }

    /// The number of bytes that may be written into each of these pools.
    pub(crate) async fn writable_bytes(&self, pool_names: &[String]) -> Result<u64, ApiError> {
        let pools = self.pools().await?;
        let mut limit = u64::MAX;
        for place in pool_names {
            let pool = pools.iter().find(|pool| pool.place == *place);
            let free = pool.filter(|pool| pool.state == PoolState::Ready).and_then(|pool| pool.free_bytes);
            let free = free.ok_or_else(|| {
                let reason =
                    pool.and_then(|pool| pool.why.clone()).unwrap_or_else(|| "it does not exist any more".to_owned());
                ApiError::new(ErrorCode::PoolUnavailable, format!("pool {place} cannot be used now: {reason}"))
                    .pool(place)
                    .hint("see `pollux pool list`")
            })?;
            // Every replica gets all the data, so the fullest pool decides. A margin stays free for running VMs.
            limit = limit.min(free / 100 * FREE_PERCENT);
        }
        Ok(limit)
    }
}

/// The file that a request names: an upload, or one of this host.
fn resolve_file(service: &TransferService, path: &String) -> Result<PathBuf, ApiError> {
    if let Some(upload) = service.uploads.file_of(path) {
        return upload;
    }
    check_host_paths([path])?;
    absolute(path).map(PathBuf::from)
}

/// The size of the volume that an image goes into.
fn volume_size(request: &ImportVolume, image: u64) -> Result<u64, ApiError> {
    if let Some(requested) = request.size_bytes
        && requested < image
    {
        return Err(ApiError::invalid(format!(
            "the disk in the image has {image} bytes, more than the {requested} of --size"
        )));
    }
    let size = request.size_bytes.unwrap_or(image);
    // A volume consists of whole sectors, and has a minimum size. After an overflow, the next check refuses it.
    let size = size.checked_next_multiple_of(SECTOR_BYTES).unwrap_or(size).max(*VOLUME_BYTES.start());
    check_size(size).map_err(|refusal| refusal_error(&refusal))?;
    Ok(size)
}

/// Opens the incremental files, and checks that each follows the previous one.
async fn changes(service: &TransferService, request: &ImportVolume) -> Result<Vec<IncrementalImage>, ApiError> {
    if request.changes.len() > CHANGES_MAX {
        let reason =
            format!("{} incremental files exceed the limit of {CHANGES_MAX} per import", request.changes.len());
        return Err(ApiError::invalid(reason).hint("merge them with `qemu-img convert`"));
    }

    let paths = request.changes.iter().map(|path| resolve_file(service, path)).collect::<Result<Vec<_>, _>>()?;
    let opened = blocking(move || paths.iter().map(|path| IncrementalImage::open(path)).collect::<Result<Vec<_>, _>>());
    let opened = opened.await?.map_err(|error| convert_error(error.into()))?;

    for (index, pair) in opened.windows(2).enumerate() {
        if let [earlier, later] = pair
            && !later.follows(earlier)
        {
            let first = &request.changes[index];
            let second = &request.changes[index + 1];
            let reason = format!("{second} does not follow {first}: it holds what changed since {}", later.since());
            return Err(ApiError::new(ErrorCode::InvalidImage, reason).hint("give all incremental files, oldest first"));
        }
    }

    if let Some(larger) = opened.iter().find(|changes| changes.size() > request.bytes_max) {
        let reason = format!("the disk has {} bytes, more than the {} of --max-size", larger.size(), request.bytes_max);
        return Err(ApiError::new(ErrorCode::InvalidImage, reason).hint("raise --max-size"));
    }
    Ok(opened)
}

/// Waits until all replicas of a new volume exist. Fails if one cannot be created: an import is too slow to gamble on
/// that.
pub(crate) async fn wait_for_replicas(cluster: &ClusterHandle, volume: VolumeId) -> Result<(), ApiError> {
    let state = wait_created(cluster, &[volume], CREATE_TIMEOUT_MS).await;
    let Some(volume) = state.volumes.get(&volume) else {
        let message = "another user deleted the volume in the meantime";
        return Err(ApiError::new(ErrorCode::ConcurrentModification, message));
    };

    let failure = volume.replicas.values().find_map(|replica| Some((replica.pool, replica.failed.as_ref()?)));
    if let Some((pool, reason)) = failure {
        let pool = state.pool_location(pool);
        let message = format!("its replica in {pool} cannot be created: {reason}");
        return Err(ApiError::new(ErrorCode::StorageFailed, message).volume(&volume.name).pool(pool));
    }
    if volume.pending_replicas().next().is_some() {
        let reason = format!("its replicas were not created within {} s", CREATE_TIMEOUT_MS / 1000);
        let hint = "check with `pollux node list` that their nodes are alive";
        return Err(ApiError::new(ErrorCode::Timeout, reason).volume(&volume.name).hint(hint));
    }
    Ok(())
}
