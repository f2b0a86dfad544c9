//! `pollux volume import` and `export`, with progress display.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use pollux_api::{
    ApiError, ErrorCode, ErrorKind, ExportVolume, IMPORT_BYTES_MAX_DEFAULT, ImageFormat, ImportExportJobView,
    ImportVolume, TransferKind, size::size,
};
use pollux_http::client::{ApiClient, ETagged};
use pollux_provision::disk_upload::{self, send_disks};
use pollux_vm_source::OpenDisk;
use tokio::{sync::mpsc, time::timeout};

use super::progress::{Polled, VolumeJobProgressView, wait_for_job};
use crate::{
    CliContext,
    disk_file::PreparedDisk,
    exit::{CliError, CliExit},
    output::{bytes, show},
    polling::unless_interrupted,
    remote::upload_if_remote,
    suggest,
};

/// Time for the daemon to delete the volumes of an interrupted import.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const EXAMPLES: &str = "Examples:
  pollux volume import root --from debian.qcow2 --pool n1:fast --pool n2:fast
  pollux vm create web --volume root --nic br0

The file is on this node; with --cluster it is uploaded from your machine. Formats: raw disk, qcow2, VMDK, VHD, VHDX, \
VDI, QED, Parallels, and OVA (or another tar archive) with one disk; also compressed. A raw disk is recognised by its \
partition table, boot sector or file system; `--format raw` takes any file as it is. A disk of several files (a split \
VMDK, an overlay, an OVF) is read by this program, which needs qemu-img and cannot detach. Files are refused if they \
are encrypted or incomplete, are reached by symbolic links, or hold a disk larger than --max-size. qemu-img converts \
the image in a sandbox. The result is compared with the image before the volume can be used.

Incremental backups (see `pollux volume export --help`), oldest first:
  pollux volume import data --pool n1:fast \\
      --from mon.qcow2 --changes tue.qcow2 --changes wed.qcow2";

pub(super) const EXPORT_EXAMPLES: &str = "Examples:
  pollux volume export data --to /backup/data.qcow2   # its VM must be stopped

Backups while the VM runs, incremental after the first:
  pollux snapshot create web mon
  pollux volume export data@mon --to /backup/mon.qcow2
  pollux snapshot create web tue
  pollux volume export data@tue --since mon --to /backup/tue.qcow2
  pollux snapshot delete web mon

Restore:
  pollux volume import data-back --pool n1:fast \\
      --from /backup/mon.qcow2 --changes /backup/tue.qcow2";

/// Arguments of `volume import`.
#[derive(Debug, Args)]
pub(crate) struct ImportVolumeArgs {
    /// Name of the new volume.
    name: String,
    /// Image, a regular file on this node.
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Format of the image: raw, qcow2, vmdk or iso [default: detected from its content].
    #[arg(long, value_name = "FORMAT", value_parser = image_format)]
    format: Option<ImageFormat>,
    /// File with changes since that image, written by `volume export --since`; repeatable, oldest first.
    #[arg(long, value_name = "FILE")]
    changes: Vec<PathBuf>,
    /// Pool for a replica; repeatable, one to three. A name without its node means the pools of that name on two nodes
    /// [default: as for `volume create`].
    #[arg(long = "pool", value_name = "NODE:POOL")]
    pools: Vec<String>,
    /// Size of the volume, if larger than the disk in the image.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    size: Option<u64>,
    /// Largest disk in an image that is accepted [default: 1T].
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_size: Option<u64>,
    /// Do not wait for it to finish.
    #[arg(long)]
    detach: bool,
}

/// Arguments of `volume export`.
#[derive(Debug, Args)]
pub(crate) struct ExportVolumeArgs {
    /// Name of the volume. Its VM, if it has one, must be stopped.
    name: String,
    /// New file on this node. A name ending in .qcow2 gives a qcow2 image, any other a raw, sparse one. Existing files
    /// are not overwritten.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Format of the file: raw or qcow2 [default: by its name].
    #[arg(long, value_name = "FORMAT", value_parser = image_format)]
    format: Option<ImageFormat>,
    /// Write only what changed since this snapshot of the volume, as qcow2. `volume import --changes` applies it.
    #[arg(long, value_name = "SNAPSHOT")]
    since: Option<String>,
    /// Do not wait for it to finish.
    #[arg(long)]
    detach: bool,
}

/// Parses the name of an image format.
pub(crate) fn image_format(text: &str) -> Result<ImageFormat, CliError> {
    match text.to_ascii_lowercase().as_str() {
        "raw" => Ok(ImageFormat::Raw),
        "qcow2" => Ok(ImageFormat::Qcow2),
        "vmdk" => Ok(ImageFormat::Vmdk),
        "iso" => Ok(ImageFormat::Iso),
        _ => Err(CliError::usage(format!("{text} is not a supported format; give raw, qcow2, vmdk or iso"))),
    }
}

pub(super) async fn import(context: &CliContext, verb: ImportVolumeArgs) -> Result<(), CliError> {
    let client = &context.client;
    let pools = verb.pools.clone();
    if client.is_remote() {
        check_name_free(client, &verb.name).await?;
    }
    let file = Box::pin(PreparedDisk::prepare(client, absolute(&verb.from)?, verb.format)).await?;
    if verb.detach && file.streamed.is_some() {
        let message = format!("{} consists of several files, which this program has to read to the end", file.path);
        return Err(CliError::usage(message).hint("omit --detach"));
    }
    let mut changes = Vec::new();
    for path in &verb.changes {
        changes.push(upload_if_remote(client, absolute(path)?).await?);
    }

    let request = ImportVolume {
        streamed_bytes: file.streamed_bytes(),
        path: file.path,
        format: verb.format,
        changes,
        pools,
        size_bytes: verb.size,
        bytes_max: verb.max_size.unwrap_or(IMPORT_BYTES_MAX_DEFAULT),
    };
    let started = match client.import_volume(&verb.name, &request).await {
        Ok(transfer) => transfer,
        Err(error) => return Err(suggest::for_pools(client, &request.pools, error).await),
    };
    if file.streamed.is_none() {
        return finish(context, started, verb.detach, None).await;
    }
    let ended = Box::pin(send_and_follow(client, started, &[file.streamed])).await?;
    show(context.format, &ended, |ended| result_text(ended, None))
}

pub(super) async fn export(context: &CliContext, verb: ExportVolumeArgs) -> Result<(), CliError> {
    let client = &context.client;
    if client.is_remote() && verb.to.is_relative() {
        return Err(CliError::usage("the file is written on the node that answers, and not on this machine")
            .hint("give an absolute path there"));
    }

    let request = ExportVolume { path: absolute(&verb.to)?, format: verb.format, since: verb.since.clone() };
    let started = client.export_volume(&verb.name, &request).await;
    let started = suggest::or_similar_volume(client, &verb.name, started).await?;
    finish(context, started, verb.detach, verb.since.as_deref()).await
}

pub(crate) fn absolute(path: &Path) -> Result<String, CliError> {
    let absolute = std::path::absolute(path)
        .map_err(|error| CliError::usage(format!("{} is not a path: {error}", path.display())))?;
    match absolute.to_str() {
        Some(text) => Ok(text.to_owned()),
        None => Err(CliError::usage(format!("{} is not UTF-8; choose another path", absolute.display()))),
    }
}

/// Follows the job unless `detach` is set, and reports its result.
async fn finish(
    context: &CliContext,
    first: ImportExportJobView,
    detach: bool,
    since: Option<&str>,
) -> Result<(), CliError> {
    let end = if detach { first } else { follow(&context.client, first).await? };
    if let Some(error) = end.error.clone() {
        // The job may have succeeded, so this must not be reported as a failure.
        if error.kind == ErrorKind::Unknown {
            return Err(error.into());
        }
        let what = match end.kind {
            TransferKind::Import | TransferKind::Clone => {
                format!("volume {} was not imported and does not exist", end.volume)
            }
            TransferKind::Export => format!("volume {} was not exported to {}", end.volume, end.path),
        };
        return Err(CliError::wrap(CliExit::Failed, what, error));
    }
    show(context.format, &end, |end| result_text(end, since))
}

/// `since`: the base snapshot of an incremental export.
fn result_text(end: &ImportExportJobView, since: Option<&str>) -> String {
    let volume = &end.volume;
    let path = &end.path;
    let written = bytes(end.written_bytes);
    let data = format!("{written} of data, the rest is holes");
    match (end.kind, since) {
        _ if !end.ended() => format!("it continues in the background; see `pollux volume show {volume}`\n"),
        (_, Some(since)) => {
            format!("{path} holds what changed on volume {volume} since {since}, and is compared: {written}\n")
        }
        (TransferKind::Import | TransferKind::Clone, None) => {
            format!("volume {volume} is imported from {path} and compared; {data}\n")
        }
        (TransferKind::Export, None) => format!("{path} is exported from volume {volume} and compared; {data}\n"),
    }
}

/// Follows a transfer to its end. Ctrl-C detaches.
pub(crate) async fn follow(client: &ApiClient, first: ImportExportJobView) -> Result<ImportExportJobView, CliError> {
    let volume = first.volume.clone();
    let vm = first.vm.clone();
    let interrupted = || match vm {
        Some(vm) => CliError::new(CliExit::Interrupted, format!("detached; the creation of VM {vm} continues"))
            .hint("see `pollux vm list`; if it fails, nothing is left of the VM"),
        None => CliError::new(CliExit::Interrupted, format!("detached; the work on volume {volume} continues"))
            .hint(format!("see `pollux volume show {volume}`")),
    };
    unless_interrupted(wait_for_job(client, first), interrupted).await
}

/// Sends the disks of an import, and follows it to its end. Ctrl-C cancels it while they are being sent.
pub(crate) async fn send_and_follow(
    client: &ApiClient,
    job: ImportExportJobView,
    disks: &[Option<OpenDisk>],
) -> Result<ImportExportJobView, CliError> {
    let interrupted = || {
        CliError::new(CliExit::Interrupted, "interrupted; unless all data had been sent, the import is cancelled")
            .hint("see `pollux events`; a cancelled import leaves nothing behind")
    };
    let id = job.id;
    let what = format!("{} was not imported", job.path);
    let sending = send_disks(client, id, disks, wait_for_job(client, job));
    let outcome = unless_interrupted(Box::pin(sending), interrupted).await;
    if outcome.as_ref().is_err_and(|error| error.exit == CliExit::Interrupted) {
        // The names are free again only when the daemon has deleted the volumes. A second Ctrl-C does not wait.
        let cancelling = async { Ok(timeout(CANCEL_TIMEOUT, cancel_streamed_import(client, id)).await) };
        let _ = unless_interrupted(Box::pin(cancelling), interrupted).await;
    }

    outcome.map_err(|error| {
        if error.exit == CliExit::Unknown && !disks.is_empty() {
            // Only this program has the data, so the daemon cannot start over.
            return error
                .hint("see `pollux events`; if its daemon has stopped, nothing is left of the import, so repeat it");
        }
        if error.exit == CliExit::Interrupted {
            error
        } else {
            CliError { exit: CliExit::Failed, ..error }.context(what)
        }
    })
}

/// Makes an import fail that still lacks data, and waits for its end.
async fn cancel_streamed_import(client: &ApiClient, job: u64) -> Result<ImportExportJobView, ApiError> {
    // An empty stream ends a job that is still waiting for one. Any other job refuses it.
    let (sender, empty) = mpsc::channel(1);
    drop(sender);
    let _ = client.fill_transfer(job, empty).await;
    disk_upload::wait_for_job(client, job).await
}

/// Refuses a name that is taken, which the daemon could do only after an upload.
async fn check_name_free(client: &ApiClient, name: &str) -> Result<(), ApiError> {
    if client.volume(name).await.is_err() {
        return Ok(());
    }
    Err(ApiError::new(ErrorCode::AlreadyExists, format!("volume {name} already exists"))
        .volume(name)
        .hint("an import creates a new volume; choose another name, or delete the old volume first"))
}

impl VolumeJobProgressView for ImportExportJobView {
    fn is_finished(&self) -> bool {
        self.ended()
    }

    fn phase(&self) -> &str {
        &self.phase
    }

    fn progress(&self) -> (u64, u64) {
        (self.read_bytes, self.total_bytes.max(self.read_bytes))
    }

    fn status_line(&self) -> String {
        let (from, to) = match self.kind {
            TransferKind::Import | TransferKind::Clone => (&self.path, &self.volume),
            TransferKind::Export => (&self.volume, &self.path),
        };
        let done = match self.read_bytes {
            0 => String::new(),
            read => format!("  {} of about {} read", bytes(read), bytes(self.total_bytes.max(read))),
        };
        format!("{from} -> {to}: {}{done}", self.phase)
    }

    async fn poll_status(&self, client: &ApiClient, seen: Option<&ETagged<Self>>, wait: Duration) -> Polled<Self> {
        let id = self.id.to_string();
        let latest = match &self.node {
            Some(node) => client.node_transfer_after(node, &id, seen, wait).await?,
            None => client.transfer_after(&id, seen, wait).await?,
        };
        // Each daemon counts from 1, and another one may have answered.
        let is_same_job = latest.view.started == self.started && latest.view.volume == self.volume;
        if !is_same_job {
            return Err(ApiError::new(ErrorCode::OperationNotFound, "the daemon that ran it no longer responds"));
        }
        Ok(latest)
    }

    fn lost_error(&self, error: ApiError) -> CliError {
        let (job, see) = match &self.vm {
            Some(vm) => (format!("the creation of VM {vm}"), "`pollux vm list`".to_owned()),
            None => (format!("the work on volume {}", self.volume), format!("`pollux volume show {}`", self.volume)),
        };
        CliError::wrap(CliExit::Unknown, format!("can no longer follow {job}"), error)
            .hint(format!("the work starts over when the daemon is back; see {see} and `pollux events`"))
    }
}
