//! Fills a new volume from a file of this host, or from an upload.
//!
//! ```text
//!   open -> unpack -> inspect -> check its tables -> create the volume -> copy -> compare
//!     -> apply the increments -> compare with their digest
//! ```
//!
//! The request waits for the inspection, unless the file has to be unpacked first.

use std::path::PathBuf;

use pollux_api::{ApiError, ErrorCode, ImageFormat, ImportVolume};
use pollux_http::blocking;
use pollux_image::{
    DiskImageFormat, ImageConvertError, ImageConvertProgress, IncrementalImage, InspectedImage, SourceImage,
    UntruncatedImage,
};
use pollux_state::{
    id::VolumeId,
    limits::{SECTOR_BYTES, VOLUME_BYTES},
    validation::check_size,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{CreationJob, NewVolume, NewVolumeSource};
use crate::{
    api_errors::{hold_error, refusal_error},
    host_paths::check_host_paths,
    job_boundary::contain_job,
    jobs::{UnpackedFiles, finish_with_uploads},
    services::CreationService,
    storage::{
        DataSize, discard_volumes, pools,
        transfers::{COPYING, absolute, convert_error},
        vm_creation_journal::VmCreationJournal,
    },
};

/// Maximum incremental files in one import: a year of daily backups.
const CHANGES_MAX: usize = 366;
/// The phase that applies incremental files.
const APPLYING: &str = "applying";

/// An open file that has passed all checks that do not read all of it.
pub(crate) struct FileImport {
    request: ImportVolume,
    disk: FileDisk,
    /// Incremental exports that are applied on top of the disk.
    changes: Vec<IncrementalImage>,
    /// False for a cloud-init disk, which is too small to matter.
    pub(super) reports_progress: bool,
}

enum FileDisk {
    Compressed(SourceImage),
    Inspected(InspectedImage),
}

impl FileImport {
    /// Approximate number of bytes to read.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes_with_changes(match &self.disk {
            FileDisk::Compressed(source) => source.bytes(),
            FileDisk::Inspected(image) => image.file_bytes(),
        })
    }

    fn bytes_with_changes(&self, image_bytes: u64) -> u64 {
        self.changes.iter().map(IncrementalImage::file_bytes).fold(image_bytes, u64::saturating_add)
    }

    /// The size of its volume, as far as it is known.
    pub(super) fn planned_size(&self) -> Result<u64, ApiError> {
        match &self.disk {
            FileDisk::Compressed(_) => self.volume_size(0),
            FileDisk::Inspected(image) => self.volume_size(image.size()),
        }
    }

    fn volume_size(&self, disk_bytes: u64) -> Result<u64, ApiError> {
        // The disk may have grown in the incremental exports.
        let largest_disk = self.changes.iter().map(IncrementalImage::size).fold(disk_bytes, u64::max);
        volume_size(&self.request, largest_disk)
    }
}

impl CreationService {
    /// Opens the files of an import, in the requested format or a detected one.
    pub(super) async fn open_file(&self, request: ImportVolume) -> Result<FileImport, ApiError> {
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
        let disk = if source.is_compressed() {
            FileDisk::Compressed(source)
        } else {
            FileDisk::Inspected(self.inspect(source, &request).await?)
        };
        let changes = changes(self, &request).await?;
        Ok(FileImport { request, disk, changes, reports_progress: true })
    }

    async fn inspect(&self, source: SourceImage, request: &ImportVolume) -> Result<InspectedImage, ApiError> {
        Box::pin(InspectedImage::inspect(&self.image_tool, source, request.bytes_max)).await.map_err(convert_error)
    }

    /// Creates and fills a volume. Uploaded and unpacked files are deleted afterwards, whatever the result.
    pub(super) async fn import_file(
        &self,
        file: &FileImport,
        volume: &NewVolume,
        job: &CreationJob,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        let paths: Vec<_> = [&file.request.path].into_iter().chain(&file.request.changes).cloned().collect();
        // Uploads that are taken off the list cannot expire during the import.
        let uploads = self.uploads.take(&paths);
        let job = if file.reports_progress { job.for_reports() } else { CreationJob::default() };

        let mut unpacked_files = None;
        let importing = async {
            let image = match &file.disk {
                FileDisk::Inspected(image) => image.clone(),
                FileDisk::Compressed(source) => {
                    job.set_phase("unpacking");
                    let (unpacked, files) = self.unpack(source.clone(), file.request.bytes_max).await?;
                    unpacked_files = Some(files);
                    self.inspect(unpacked, &file.request).await?
                }
            };
            Box::pin(self.create_from(image, file, volume, &job, journal)).await
        };
        // Unwinding any further would delete large files on a thread of the runtime.
        let result = contain_job(importing).await;

        if let Some(files) = unpacked_files {
            blocking(move || drop(files)).await?;
        }
        finish_with_uploads(uploads, result).await
    }

    async fn unpack(&self, source: SourceImage, size_max: u64) -> Result<(SourceImage, UnpackedFiles), ApiError> {
        let stop = CancellationToken::new();
        // Dropping this future does not end the blocking task, but the token does.
        let _guard = stop.clone().drop_guard();
        let tool = self.image_tool.clone();
        let mut files = UnpackedFiles::new(self.uploads.clone());
        blocking(move || match source.unpack(&tool, &mut files, size_max, &stop) {
            Ok(unpacked) => Ok((unpacked, files)),
            Err(error) => Err(unpack_error(error, &files)),
        })
        .await?
    }

    /// Creates and fills the volume of `file`, whose disk is `image`.
    async fn create_from(
        &self,
        image: InspectedImage,
        file: &FileImport,
        planned: &NewVolume,
        job: &CreationJob,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        job.update(|view| {
            view.read_bytes = 0;
            view.total_bytes = file.bytes_with_changes(image.file_bytes());
        });
        let size = file.volume_size(image.size())?;
        // The plan did not know the size of a compressed disk, and the pools' file systems must support it.
        if size != planned.size {
            pools::check_size(&self.volumes, &planned.replicas.pools, size).await?;
        }
        // Finds a truncated image or a wrong checksum before the volume is created.
        let image = image.check_complete().await.map_err(convert_error)?;

        let empty = NewVolume::new(planned.name.clone(), size, planned.replicas.clone(), NewVolumeSource::Blank);
        let volume = self.create_empty(&NewVolume { serial: planned.serial.clone(), ..empty }, journal).await?;
        let filling = async {
            let mut held = self.hold_new_volume(volume).await?;
            let copying = self.copy_in(held.disk(), &image, &file.changes, volume, job);
            let filled = self.volumes.while_room_lasts(volume, Box::pin(copying)).await;
            // After a failure, the release leaves the volume marked as incomplete, so that no VM gets it.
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
        volume: VolumeId,
        job: &CreationJob,
    ) -> Result<(), ApiError> {
        let progress = watch::Sender::new(ImageConvertProgress::default());
        let data =
            changes.iter().map(IncrementalImage::file_bytes).fold(image.estimated_data_bytes(), u64::saturating_add);
        let limit = self.volumes.reserve_space(volume, DataSize::Estimated(data)).await?;
        let importing = pollux_image::import(image, disk, limit, &progress);
        job.report(&progress, COPYING, importing).await.map_err(convert_error)?;
        if changes.is_empty() {
            return Ok(());
        }

        // The import ended by comparing. The next phase writes again.
        progress.send_modify(|now| now.comparing = false);
        for file in changes {
            let limit = self.volumes.data_max(volume).await;
            let applying = pollux_image::apply(file, disk, limit, &progress);
            job.report(&progress, APPLYING, applying).await.map_err(convert_error)?;
        }

        let comparing = pollux_image::verify_restore(disk, changes, &progress);
        job.report(&progress, APPLYING, comparing).await.map(drop).map_err(convert_error)
    }
}

fn unpack_error(error: ImageConvertError, files: &UnpackedFiles) -> ApiError {
    let ImageConvertError::NoSpaceToUnpack { path, directory } = &error else { return convert_error(error) };
    let when_full = format!("{} does not fit into {} when it is unpacked", path.display(), directory.display());
    ApiError::new(ErrorCode::InsufficientSpace, files.refusal_message(when_full))
        .hint("use another node, or unpack it first")
}

/// The file that a request names: an upload, or one of this host.
fn resolve_file(service: &CreationService, path: &String) -> Result<PathBuf, ApiError> {
    if let Some(upload) = service.uploads.file_of(path) {
        return upload;
    }
    // The daemon can read any file of its host, so a remote user must be an admin to name one.
    check_host_paths([path])?;
    absolute(path).map(PathBuf::from)
}

/// The size of the volume that an image goes into.
pub(super) fn volume_size(request: &ImportVolume, image: u64) -> Result<u64, ApiError> {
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
async fn changes(service: &CreationService, request: &ImportVolume) -> Result<Vec<IncrementalImage>, ApiError> {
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
