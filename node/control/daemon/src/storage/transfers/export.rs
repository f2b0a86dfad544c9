//! Exports a volume, or its changes since a snapshot, to a file.
//!
//! ```text
//!   create the file -> hold the volume and the snapshot -> copy -> compare -> release them
//! ```

use std::{fs::File, path::Path, sync::Arc};

use pollux_api::{ApiError, ErrorCode, ExportVolume, ImageFormat, ImportExportJobView};
use pollux_image::{ImageConvertProgress, ImageExportFormat};
use pollux_state::{
    ClusterState,
    id::VolumeId,
    volume::{Volume, VolumeHoldPurpose},
};
use tokio::sync::watch;

use super::{COPYING, absolute, blocking, durable_job::PendingJob, export_file::ExportFile, with_progress};
use crate::{
    api_errors::hold_error, job_boundary::contain_job, jobs::TransferProgress, services::TransferService,
    storage::find_volume,
};

impl TransferService {
    pub(super) async fn export(
        &self,
        name: &str,
        request: ExportVolume,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        self.cluster.reject_on_witness("read a volume")?;
        // Reading a volume requires a hold, which needs a quorum.
        self.cluster.ensure_current().await.map_err(|error| {
            error.hint(
                "see `pollux cluster status`; if most voters are permanently lost, `pollux cluster recover` forms a \
                 cluster from the others",
            )
        })?;

        let state = self.cluster.applied();
        let volume = find_volume(&state, name)?;
        let path = absolute(&request.path)?.to_owned();
        let kind = output_format(&path, request.format)?;
        let since = request.since.as_deref().map(|since| find_base(&state, volume, since)).transpose()?;
        // A raw file cannot tell unchanged blocks from zeros. A qcow2 file leaves them to its backing file.
        if since.is_some() && kind != ImageExportFormat::Qcow2 {
            return Err(ApiError::invalid("changes since a snapshot are written as qcow2 only")
                .hint("choose a name that ends in .qcow2"));
        }

        let export = ExportJob { volume: volume.id, size: volume.size, since, path, kind };
        self.launch(job, volume.size, |service, reporter| async move { run_export(&service, &export, &reporter).await })
            .await
    }
}

/// The format in which a volume is written to `path`.
fn output_format(path: &str, requested: Option<ImageFormat>) -> Result<ImageExportFormat, ApiError> {
    let name = path.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    match (requested, extension) {
        (Some(ImageFormat::Qcow2), _) | (None, "qcow2" | "qcow") => Ok(ImageExportFormat::Qcow2),
        // These extensions, and those of the next arm, are refused so that a raw image gets no misleading name.
        (Some(ImageFormat::Vmdk), _) | (None, "vmdk" | "vhd" | "vhdx" | "vdi" | "ova") => {
            let reason = format!("{path} cannot be written: volumes are exported as raw and qcow2 images only");
            Err(ApiError::invalid(reason)
                .hint("export to a name that ends in .qcow2, and convert that with `qemu-img convert`"))
        }
        (None, "gz" | "xz" | "zst" | "bz2" | "zip") => {
            let reason = format!("{path} cannot be written: exported images are not compressed");
            Err(ApiError::invalid(reason).hint("omit the last extension, and compress the file afterwards"))
        }
        (Some(ImageFormat::Raw | ImageFormat::Iso), _) | (None, _) => Ok(ImageExportFormat::Raw),
    }
}

/// A validated export.
struct ExportJob {
    volume: VolumeId,
    /// Size of the volume, in bytes.
    size: u64,
    since: Option<IncrementalExportBase>,
    path: String,
    kind: ImageExportFormat,
}

struct IncrementalExportBase {
    id: VolumeId,
    /// Its size, in bytes.
    size: u64,
    name: String,
}

/// Finds a snapshot of `volume` or, if `volume` is a snapshot itself, of its original.
fn find_base(state: &ClusterState, volume: &Volume, since: &str) -> Result<IncrementalExportBase, ApiError> {
    let original = volume.snapshot.as_ref().map_or(volume.id, |snapshot| snapshot.source_volume);
    // Users give either a snapshot's full name, `VOLUME@LABEL`, or just its label.
    let is_named = |candidate: &&Volume| {
        candidate.name == since || candidate.snapshot.as_ref().is_some_and(|snapshot| snapshot.label == since)
    };
    let Some(found) = state.snapshots_of(original).find(is_named) else {
        let base = volume.name.split('@').next().unwrap_or_default();
        let label = since.rsplit('@').next().unwrap_or(since);
        let has_snapshots = state.snapshots_of(original).next().is_some();
        let hint = if has_snapshots {
            format!("see `pollux snapshot list {base}`")
        } else {
            "export the whole volume".to_owned()
        };
        return Err(ApiError::new(ErrorCode::SnapshotNotFound, format!("volume {base} has no snapshot {label}"))
            .volume(base)
            .hint(hint));
    };

    if found.id == volume.id {
        let reason = format!("{} is the snapshot that is exported: nothing can have changed since", found.name);
        return Err(ApiError::invalid(reason).volume(&volume.name).hint("give an earlier snapshot with --since"));
    }
    if found.size > volume.size {
        let reason =
            format!("{} is larger than {}, which was rolled back to an earlier snapshot", found.name, volume.name);
        let hint = "give a snapshot from before that, or export the whole volume";
        return Err(ApiError::new(ErrorCode::InvalidVolumeState, reason).volume(&volume.name).hint(hint));
    }
    Ok(IncrementalExportBase { id: found.id, size: found.size, name: found.name.clone() })
}

/// Writes the export to a file that gets its name only once it is complete.
async fn run_export(
    service: &TransferService,
    export: &ExportJob,
    reporter: &TransferProgress,
) -> Result<(), ApiError> {
    let path = export.path.clone();
    let file =
        blocking(move || ExportFile::create(path.as_ref()).map_err(|error| create_error(&path, &error))).await??;

    let copied = contain_job(copy_out(service, export, file.file(), reporter)).await;

    let path = export.path.clone();
    // Deleting the file of a failed export blocks, too.
    blocking(move || copied.and_then(|()| file.persist().map_err(|error| create_error(&path, &error)))).await?
}

fn create_error(path: &str, error: &std::io::Error) -> ApiError {
    if error.kind() == std::io::ErrorKind::AlreadyExists {
        let partial = format!("{path}.partial");
        if Path::new(&partial).exists() {
            let message = format!("{partial} exists: an export to {path} is running, or was interrupted");
            return ApiError::new(ErrorCode::AlreadyExists, message)
                .hint("delete that file if no export to it is running");
        }
        ApiError::new(ErrorCode::AlreadyExists, format!("{path} already exists, and files are never overwritten"))
            .hint("choose another name, or delete that file first")
    } else {
        ApiError::new(ErrorCode::InvalidPath, format!("cannot create {path}: {error}"))
    }
}

/// Copies a volume into `file`, or only its differences from the snapshot `export.since`.
async fn copy_out(
    service: &TransferService,
    export: &ExportJob,
    file: Arc<File>,
    reporter: &TransferProgress,
) -> Result<(), ApiError> {
    let volumes = service.local.volumes().ok_or_else(|| ApiError::internal("the daemon has no volumes"))?;
    // The hold makes this node the volume's only user, so nothing changes during the copy.
    let mut held = volumes.hold(export.volume, VolumeHoldPurpose::Export).await.map_err(hold_error)?;

    let progress = watch::Sender::new(ImageConvertProgress::default());
    let copied = match &export.since {
        None => {
            let file = (file, export.kind);
            let copying = pollux_image::export(&service.image_tool, held.disk(), export.size, file, &progress);
            with_progress(reporter, &progress, COPYING, copying).await
        }
        Some(earlier) => match volumes.hold(earlier.id, VolumeHoldPurpose::Export).await {
            Ok(mut before) => {
                let now = (held.disk(), export.size);
                let then = (before.disk(), earlier.size);
                let copying = pollux_image::export_changes(now, then, &earlier.name, file, &progress);
                let copied = with_progress(reporter, &progress, COPYING, copying).await;
                copied.and(before.release(true).await.map_err(hold_error))
            }
            Err(reason) => Err(hold_error(reason)),
        },
    };

    // The hold is released even after a failure, and the copy's error takes precedence.
    let released = held.release(copied.is_ok()).await.map_err(hold_error);
    copied.and(released)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_follows_the_file_extension() {
        let raw = ["/srv/data", "/srv/data.raw", "/srv/v1.2/data", "/srv/disk.IMG"];
        assert!(raw.iter().all(|path| output_format(path, None).unwrap() == ImageExportFormat::Raw));
        assert_eq!(output_format("/srv/data.QCOW2", None).unwrap(), ImageExportFormat::Qcow2);
        assert_eq!(output_format("/srv/data", Some(ImageFormat::Qcow2)).unwrap(), ImageExportFormat::Qcow2);
        let requested = output_format("/srv/data.qcow2", Some(ImageFormat::Raw)).unwrap();
        assert_eq!(requested, ImageExportFormat::Raw, "as requested");
        for path in ["/srv/data.vmdk", "/srv/data.vhdx", "/srv/data.raw.gz"] {
            assert!(!output_format(path, None).unwrap_err().todo.is_empty(), "{path}");
        }
    }
}
