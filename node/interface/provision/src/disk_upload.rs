//! Reads disks on this machine, or over SSH, and sends them to an import.

use std::{env, path::PathBuf, time::Duration};

use pollux_api::{ApiError, ErrorCode, ImportExportJobView};
use pollux_http::client::ApiClient;
use pollux_image::{
    DiskDigest, DiskStreamSender, ImageConvertError, ImportSourceError, QemuImg, QemuImgLimits, QemuImgSandboxUser,
};
use pollux_vm_source::{OpenDisk, SourceError};
use pollux_wire::rpc_error_codes::error_chain;
use rustix::thread::{CapabilitySet, capabilities};

/// The user and group of `qemu-img` if this program is root: the same as under the daemon, by default.
const SANDBOX_ID: u32 = 0x700f_ffff;
const POLL_TIME: Duration = Duration::from_secs(10);

/// `qemu-img` from the search path, in the strictest sandbox that this process can set up.
#[must_use]
pub fn image_tool() -> QemuImg {
    let search_path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&search_path).map(|dir| dir.join("qemu-img")).find(|program| program.is_file());
    // Root in a container cannot create namespaces.
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::SETUID;
    let may_isolate = capabilities(None).is_ok_and(|own| own.effective.contains(needed));
    QemuImg {
        program: found.unwrap_or_else(|| PathBuf::from("/usr/bin/qemu-img")),
        identity: may_isolate.then_some(QemuImgSandboxUser { uid: SANDBOX_ID, gid: SANDBOX_ID }),
        // A large disk over a slow link takes days.
        limits: QemuImgLimits { cpu_s: 48 * 3600, time_ms: 14 * 86_400_000, ..QemuImgLimits::default() },
    }
}

/// The error for a source that cannot be read.
#[must_use]
pub fn source_error(error: SourceError) -> ApiError {
    let code = match &error {
        SourceError::File(file) | SourceError::Image(ImageConvertError::Source(file)) => {
            if matches!(file, ImportSourceError::Changed { .. }) {
                ErrorCode::ConcurrentModification
            } else if matches!(file, ImportSourceError::Refused { .. }) {
                ErrorCode::InvalidImage
            } else {
                ErrorCode::InvalidPath
            }
        }
        SourceError::Location(_) | SourceError::OtherProxmoxNode(_) | SourceError::Connect { .. } => {
            ErrorCode::InvalidPath
        }
        SourceError::Running(_) | SourceError::InUse(_) => ErrorCode::FailedPrecondition,
        SourceError::Image(ImageConvertError::NoSpaceToUnpack { .. }) => ErrorCode::InsufficientSpace,
        SourceError::Image(_) => return ApiError::internal(error_chain(&error)),
        SourceError::Description { .. } | SourceError::SeveralDescriptors(_) | SourceError::DiskUnavailable { .. } => {
            ErrorCode::InvalidImage
        }
    };
    ApiError::new(code, error_chain(&error))
}

/// Sends the disks of an import; `None` is a blank one. `ended` waits for the end of the job, which has deleted its
/// volumes by then if it failed. Returns the job as it ended.
///
/// # Errors
/// A disk cannot be read, or the job failed.
pub async fn send_disks<E: From<ApiError>>(
    client: &ApiClient,
    job: u64,
    disks: &[Option<OpenDisk>],
    ended: impl Future<Output = Result<ImportExportJobView, E>>,
) -> Result<ImportExportJobView, E> {
    if disks.is_empty() {
        // The job waits for no content.
        let ended_job = ended.await?;
        return ended_job.error.clone().map_or(Ok(ended_job), |error| Err(error.into()));
    }
    let (sender, content) = DiskStreamSender::new();
    let reading = async move {
        for disk in disks {
            let mut digest = DiskDigest::default();
            if let Some(disk) = disk {
                digest = sender.send(&disk.image).await?;
                disk.check_unchanged().await?;
            }
            sender.end(digest).await?;
        }
        Ok::<_, SourceError>(())
    };

    let mut ended = Box::pin(ended);
    let uploading = async { client.fill_transfer(job, content).await.map(drop) };
    let sending = Box::pin(async { tokio::join!(reading, uploading) });
    let (read, sent, ended_job) = tokio::select! {
        (read, sent) = sending => (read, sent, ended.await?),
        ended_job = &mut ended => (Ok(()), Ok(()), ended_job?),
    };

    let Some(job_error) = ended_job.error else { return Ok(ended_job) };
    // In this case the daemon knows only that the stream ended, so an error on this side says more.
    if job_error.code == ErrorCode::UploadIncomplete {
        if let Err(error) = sent
            && error.code != ErrorCode::UploadIncomplete
        {
            return Err(error.into());
        }
        read.map_err(source_error)?;
    }
    Err(job_error.into())
}

/// Waits for the end of a job.
///
/// # Errors
/// Its daemon does not respond.
pub async fn wait_for_job(client: &ApiClient, job: u64) -> Result<ImportExportJobView, ApiError> {
    let mut seen = None;
    loop {
        let latest = client.transfer_after(&job.to_string(), seen.as_ref(), POLL_TIME).await?;
        if latest.view.ended() {
            return Ok(latest.view);
        }
        seen = Some(latest);
    }
}
