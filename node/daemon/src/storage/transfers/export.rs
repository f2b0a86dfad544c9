//! Exports of a volume, or of its changes since a snapshot, to a file.
//!
//! ```text
//!   make the file -> hold the volume, and the snapshot -> copy -> compare -> release them
//! ```

use std::{fs::File, path::Path, sync::Arc};

use pollux_api::{ApiError, ErrorCode, ExportVolume, ImageFormat, TransferKind, TransferView};
use pollux_http::Backend as _;
use pollux_http::caller::carry;
use pollux_image::{Progress, Written};
use pollux_state::{
    ClusterState,
    id::VolumeId,
    volume::{Purpose, Volume},
};
use tokio::sync::watch;

use super::{super::volume_named, COPYING, absolute, blocking, end, new_file::NewFile, not_converted, told};
use crate::{
    api::{Api, hold_failed, reaches_hosts},
    daemon::Daemon,
    jobs::Teller,
};

impl Api {
    pub(in crate::storage) async fn export(&self, name: &str, request: ExportVolume) -> Result<TransferView, ApiError> {
        reaches_hosts(&self.0, "read a volume")?;
        // Reading a volume takes a right to it, which only a quorum gives.
        self.current().await.map_err(|error| {
            error.todo(
                "see `pollux cluster status`; if most voters are lost for good, `pollux cluster recover` makes a cluster of the others",
            )
        })?;
        let state = self.applied();
        let volume = volume_named(&state, name)?;
        let path = absolute(&request.path)?.to_owned();
        let kind = written(&path, request.format)?;
        let since = request.since.as_deref().map(|since| earlier(&state, volume, since)).transpose()?;
        if since.is_some() && kind != Written::Qcow2 {
            return Err(ApiError::invalid("changes since a snapshot are written as qcow2 only")
                .todo("choose a name that ends in .qcow2"));
        }
        let teller = self.0.transfers.begin(TransferKind::Export, name, &path, volume.size, self.0.wall.now())?;
        let view = teller.borrow().clone();
        let export = Export { volume: volume.id, size: volume.size, since, path, kind };
        let daemon = Arc::clone(&self.0);
        self.worker()?.work(carry(async move { end(&teller, Box::pin(write_out(&daemon, &export, &teller)).await) }));
        Ok(view)
    }
}

/// The format in which a volume is written to `path`.
fn written(path: &str, wished: Option<ImageFormat>) -> Result<Written, ApiError> {
    let name = path.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let end = name.rsplit_once('.').map_or("", |(_, end)| end);
    match (wished, end) {
        (Some(ImageFormat::Qcow2), _) | (None, "qcow2" | "qcow") => Ok(Written::Qcow2),
        (Some(ImageFormat::Vmdk), _) | (None, "vmdk" | "vhd" | "vhdx" | "vdi" | "ova") => {
            let why = format!("{path} cannot be written: volumes are exported as raw and qcow2 images only");
            Err(ApiError::invalid(why)
                .todo("export to a name that ends in .qcow2, and convert that with `qemu-img convert`"))
        }
        (None, "gz" | "xz" | "zst" | "bz2" | "zip") => {
            let why = format!("{path} cannot be written: exported images are not compressed");
            Err(ApiError::invalid(why).todo("leave out the last part of the name, and compress the file afterwards"))
        }
        (Some(ImageFormat::Raw | ImageFormat::Iso), _) | (None, _) => Ok(Written::Raw),
    }
}

/// An export that was checked.
struct Export {
    volume: VolumeId,
    /// Size of the volume, in bytes.
    size: u64,
    since: Option<Earlier>,
    path: String,
    kind: Written,
}

/// A snapshot whose content an export leaves out.
struct Earlier {
    id: VolumeId,
    /// Its size, in bytes.
    size: u64,
    name: String,
}

/// Finds a snapshot of `volume` or, if `volume` is a snapshot itself, of its original.
fn earlier(state: &ClusterState, volume: &Volume, since: &str) -> Result<Earlier, ApiError> {
    let of = volume.snapshot.as_ref().map_or(volume.id, |snapshot| snapshot.of);
    let label = since.rsplit('@').next().unwrap_or(since);
    let mut snapshots = state.volumes.values().filter(|it| it.snapshot.as_ref().is_some_and(|it| it.of == of));
    let found =
        snapshots.clone().find(|it| it.name == since || it.snapshot.as_ref().is_some_and(|it| it.label == since));
    let Some(found) = found else {
        let base = volume.name.split('@').next().unwrap_or_default();
        let has = snapshots.next().is_some();
        let todo =
            if has { format!("see `pollux snapshot list {base}`") } else { "export the whole volume".to_owned() };
        return Err(ApiError::new(ErrorCode::SnapshotNotFound, format!("volume {base} has no snapshot {label}"))
            .volume(base)
            .todo(todo));
    };
    if found.id == volume.id {
        let why = format!("{} is the snapshot that is exported: nothing can have changed since", found.name);
        return Err(ApiError::invalid(why).volume(&volume.name).todo("give an earlier snapshot with --since"));
    }
    if found.size > volume.size {
        let why = format!("{} is larger than {}, which has returned to an earlier snapshot", found.name, volume.name);
        return Err(ApiError::new(ErrorCode::InvalidVolumeState, why)
            .volume(&volume.name)
            .todo("give a snapshot from before that, or export the whole volume"));
    }
    Ok(Earlier { id: found.id, size: found.size, name: found.name.clone() })
}

async fn write_out(daemon: &Daemon, export: &Export, teller: &Teller) -> Result<(), ApiError> {
    let path = export.path.clone();
    let file = blocking(move || NewFile::create(path.as_ref()).map_err(|error| not_created(&path, &error))).await??;
    let (copied, path) = (Box::pin(copy_out(daemon, export, file.file(), teller)).await, export.path.clone());
    // Deleting the file of a failed export blocks, too.
    blocking(move || copied.and_then(|()| file.keep().map_err(|error| not_created(&path, &error)))).await?
}

fn not_created(path: &str, error: &std::io::Error) -> ApiError {
    if error.kind() == std::io::ErrorKind::AlreadyExists {
        let partial = format!("{path}.partial");
        if Path::new(&partial).exists() {
            return ApiError::new(
                ErrorCode::AlreadyExists,
                format!("{partial} exists: an export to {path} is running, or was interrupted"),
            )
            .todo("delete that file if no export to it is running");
        }
        ApiError::new(ErrorCode::AlreadyExists, format!("{path} already exists, and files are never overwritten"))
            .todo("choose another name, or delete that file first")
    } else {
        ApiError::new(ErrorCode::InvalidPath, format!("cannot create {path}: {error}"))
    }
}

async fn copy_out(daemon: &Daemon, export: &Export, file: Arc<File>, teller: &Teller) -> Result<(), ApiError> {
    let volumes = daemon.volumes().ok_or_else(|| ApiError::internal("the daemon has no volumes"))?;
    let mut held = volumes.hold(export.volume, Purpose::Export).await.map_err(hold_failed)?;
    let progress = watch::Sender::new(Progress::default());
    let copied = match &export.since {
        None => {
            let file = (file, export.kind);
            let copying = pollux_image::export(&daemon.image_tool, held.disk(), export.size, file, &progress);
            told(teller, &progress, COPYING, copying).await.map_err(|error| not_converted(&error))
        }
        Some(earlier) => match volumes.hold(earlier.id, Purpose::Export).await {
            Ok(mut before) => {
                let (now, then) = ((held.disk(), export.size), (before.disk(), earlier.size));
                let copying = pollux_image::export_changes(now, then, &earlier.name, file, &progress);
                let copied = told(teller, &progress, COPYING, copying).await.map_err(|error| not_converted(&error));
                copied.and(before.release(true).await.map_err(hold_failed))
            }
            Err(why) => Err(hold_failed(why)),
        },
    };
    let released = held.release(copied.is_ok()).await.map_err(hold_failed);
    copied.and(released)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_becomes_what_its_name_says() {
        let raw = ["/srv/data", "/srv/data.raw", "/srv/v1.2/data", "/srv/disk.IMG"];
        assert!(raw.iter().all(|path| written(path, None).unwrap() == Written::Raw));
        assert_eq!(written("/srv/data.QCOW2", None).unwrap(), Written::Qcow2);
        assert_eq!(written("/srv/data", Some(ImageFormat::Qcow2)).unwrap(), Written::Qcow2);
        assert_eq!(written("/srv/data.qcow2", Some(ImageFormat::Raw)).unwrap(), Written::Raw, "as it was wished");
        for path in ["/srv/data.vmdk", "/srv/data.vhdx", "/srv/data.raw.gz"] {
            assert!(!written(path, None).unwrap_err().todo.is_empty(), "{path}");
        }
    }
}
