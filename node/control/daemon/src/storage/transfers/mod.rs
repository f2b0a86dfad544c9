//! Imports and exports. Each is a task of this daemon: it continues without a client, and the next daemon runs
//! it again if this one exits first.
//!
//! A failure removes the file of the export. The imports themselves are in [`crate::creation`].

pub(crate) mod durable_job;
mod export;
mod export_file;
pub(crate) mod vm_creation_journal;

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use pollux_api::{ApiError, ErrorCode, ImportExportJobView, ReserveUploadRequest, UploadedFileView};
use pollux_failpoints::injected_panics::PanicPoint;
use pollux_http::blocking;
use pollux_image::{ImageConvertError, ImageConvertProgress, ImportSourceError};
use pollux_wire::rpc_error_codes::error_chain;
use tokio::sync::watch;

pub(crate) use self::durable_job::TransferRequest;
use crate::{jobs::TransferProgress, name_lookup::find_node, peers::rpc::ask, services::TransferService};

/// Interval between reports of progress, in milliseconds.
const PROGRESS_INTERVAL_MS: u64 = 200;

/// The phase of the full copy.
pub(crate) const COPYING: &str = "copying";

impl TransferService {
    pub(crate) async fn begin_upload(&self, request: ReserveUploadRequest) -> Result<UploadedFileView, ApiError> {
        self.cluster.reject_on_witness("import a file")?;
        let service = self.clone();
        blocking(move || service.uploads.begin(service.cluster.ids.next_id().to_string(), request)).await?
    }

    pub(crate) async fn transfer(&self, id: &str) -> Result<ImportExportJobView, ApiError> {
        id.parse().ok().and_then(|id| self.find_transfer(id)).ok_or_else(|| {
            ApiError::new(ErrorCode::OperationNotFound, format!("this daemon has no transfer {id}"))
                .hint("a restarted daemon forgets the transfers that have ended; see `pollux events`")
        })
    }

    /// The same on any node.
    pub(crate) async fn node_transfer(&self, name: &str, id: &str) -> Result<ImportExportJobView, ApiError> {
        let node = find_node(&self.cluster.applied(), name)?.id;
        let Some(response) = self.peers.query(node, ask::Transfer(id.to_owned())).await else {
            let error = ApiError::new(ErrorCode::NodeUnreachable, format!("the daemon of {name} does not respond"));
            return Err(error.node(name).hint("its transfers start over when it is back; see `pollux events`"));
        };
        Ok(ImportExportJobView { node: Some(name.to_owned()), ..response? })
    }

    /// Streams a request's body to the running import `id`, and returns that import's state.
    pub(crate) async fn fill_transfer(
        &self,
        id: &str,
        content: BoxStream<'static, std::io::Result<Bytes>>,
    ) -> Result<ImportExportJobView, ApiError> {
        // Imports are numbered from 1, so a malformed ID becomes 0 and is reported as not found.
        self.content_streams.send(id.parse().unwrap_or_default(), content).await?;
        self.transfer(id).await
    }
}

pub(crate) fn absolute(path: &str) -> Result<&str, ApiError> {
    if path.starts_with('/') && !path.chars().any(char::is_control) {
        return Ok(path);
    }
    Err(ApiError::new(ErrorCode::InvalidPath, "the path of the file must be absolute, and on the responding node"))
}

/// Runs `work`, and reports its progress. `writes`: the name of its phase before it compares.
async fn with_progress<T>(
    reporter: &TransferProgress,
    progress: &watch::Sender<ImageConvertProgress>,
    writes: &'static str,
    work: impl Future<Output = Result<T, ImageConvertError>>,
) -> Result<(), ApiError> {
    report_during(reporter, progress, writes, work).await.map(drop).map_err(convert_error)
}

/// Runs `work`, and copies its `progress` to the job's view at intervals and at the end. `writes` names the phase until
/// the work begins to compare.
pub(crate) async fn report_during<T>(
    reporter: &TransferProgress,
    progress: &watch::Sender<ImageConvertProgress>,
    writes: &'static str,
    work: impl Future<Output = T>,
) -> T {
    PanicPoint::Transfer.reach();
    let report = || {
        let now = *progress.borrow();
        reporter.send_modify(|view| {
            let phase = if now.comparing { "comparing" } else { writes };
            phase.clone_into(&mut view.phase);
            view.read_bytes = now.read_bytes;
            view.written_bytes = now.written_bytes;
        });
    };

    let mut tick = tokio::time::interval(Duration::from_millis(PROGRESS_INTERVAL_MS));
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            ended = &mut work => {
                report();
                return ended;
            }
            _ = tick.tick() => report(),
        }
    }
}

/// Shows waiting clients that an import or export has ended, and logs its result.
fn finish_transfer(reporter: &TransferProgress, result: Result<(), ApiError>) {
    reporter.send_modify(|view| {
        "ended".clone_into(&mut view.phase);
        view.error = result.err().map(|error| match &view.vm {
            Some(vm) => error.vm(vm),
            None => error.volume(&view.volume),
        });
    });

    let ImportExportJobView { volume, path, written_bytes, error, .. } = reporter.borrow().clone();
    match error {
        None => tracing::info!(volume, path, written = written_bytes, "an import or export has finished"),
        Some(error) => tracing::warn!(volume, path, %error, "an import or export has failed"),
    }
}

pub(crate) fn convert_error(error: ImageConvertError) -> ApiError {
    let code = match &error {
        ImageConvertError::Source(ImportSourceError::Changed { .. }) => ErrorCode::ConcurrentModification,
        ImageConvertError::TooMuchData { .. } | ImageConvertError::NoSpaceToUnpack { .. } => {
            ErrorCode::InsufficientSpace
        }
        ImageConvertError::Source(
            ImportSourceError::Open { .. } | ImportSourceError::Link { .. } | ImportSourceError::Special { .. },
        ) => ErrorCode::InvalidPath,
        ImageConvertError::Source(_) | ImageConvertError::TooSmall { .. } => ErrorCode::InvalidImage,
        ImageConvertError::Tool(_)
        | ImageConvertError::Disk(_)
        | ImageConvertError::Mismatch
        | ImageConvertError::Io { .. } => ErrorCode::Internal,
    };
    ApiError::new(code, error_chain(&error))
}
