//! Keeps each import and export in the log until it has ended, so that the next daemon can run it again.
//!
//! A job restarts from the beginning. Its file may have changed in between, and a resumed copy would mix two versions.

use std::time::Duration;

use pollux_api::{
    ApiError, CloneVm, ErrorCode, ErrorKind, ExportVolume, ImportExportJobView, ImportImage, ImportMachine, ImportVm,
    ImportVolume, InstallVm, RunningTransferView, TransferKind, UserView,
};
use pollux_http::{
    caller::{self, inherit_caller, run_as},
    protection_override,
};
use pollux_state::{
    ClusterState, Command, UnixMs, feature_level::HEALING_SINCE, id::OpId, job::NodeJob, limits::JOB_REQUEST_MAX,
    text_sanitizing::sanitize,
};
use serde::{Deserialize, Serialize};

use super::{blocking, export_file, finish_transfer};
use crate::{
    job_boundary::contain_job,
    jobs::{TransferProgress, display_paths},
    services::TransferService,
};

/// Interval between attempts to commit the start or the end of a job.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a restarted job waits for its pools.
const AVAILABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a user asked for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum TransferRequest {
    Import(String, ImportVolume),
    Export(String, ExportVolume),
    VmFromImage(Box<ImportVm>),
    VmFromIso(Box<InstallVm>),
    StreamedVm(Box<ImportMachine>),
    StreamedImage(ImportImage),
    CloneVm(String, CloneVm),
}

/// The request of a [`NodeJob`]. Later versions must be able to read it.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct JobRecord {
    /// Its number on its node. This and its start time identify it to a waiting client.
    number: u64,
    started: UnixMs,
    user: Option<UserView>,
    /// Its request may leave a protected VM unable to survive the loss of a host.
    #[serde(default)]
    allows_unprotected: bool,
    request: TransferRequest,
}

/// A job whose request is being validated.
pub(crate) enum PendingJob {
    New(TransferRequest),
    Restarted(OpId, TransferProgress),
}

/// The entry that records a new job in the log.
struct JobStart {
    id: OpId,
    title: String,
    /// A [`JobRecord`] as JSON.
    request: String,
}

impl TransferRequest {
    /// True if the client sends the content of its disks.
    fn is_streamed(&self) -> bool {
        match self {
            Self::Import(_, request) => request.streamed_bytes.is_some(),
            Self::VmFromImage(request) => request.image.streamed_bytes.is_some(),
            Self::StreamedVm(_) | Self::StreamedImage(_) => true,
            Self::Export(..) | Self::VmFromIso(_) | Self::CloneVm(..) => false,
        }
    }
}

impl JobRecord {
    fn of(job: &NodeJob) -> Option<Self> {
        serde_json::from_str(&job.request).ok()
    }

    /// Its view before anything is copied.
    fn view(&self) -> ImportExportJobView {
        let (kind, volume, is_vm, path) = match &self.request {
            TransferRequest::Import(name, request) => (TransferKind::Import, name, false, request.path.clone()),
            TransferRequest::Export(name, request) => (TransferKind::Export, name, false, request.path.clone()),
            TransferRequest::VmFromImage(request) => {
                (TransferKind::Import, &request.vm.name, true, request.image.path.clone())
            }
            TransferRequest::VmFromIso(request) => {
                (TransferKind::Import, &request.vm.name, true, request.discs.join(", "))
            }
            TransferRequest::StreamedVm(request) => {
                (TransferKind::Import, &request.vm.name, true, request.source.clone())
            }
            TransferRequest::StreamedImage(request) => {
                (TransferKind::Import, &request.image.name, false, request.source.clone())
            }
            TransferRequest::CloneVm(original, request) => (TransferKind::Clone, &request.to, true, original.clone()),
        };
        // The name of a streamed disk is any text of the client's. A path has been checked.
        let path = if self.request.is_streamed() { sanitize(&path) } else { path };
        ImportExportJobView {
            id: self.number,
            node: None,
            user: self.user.as_ref().map(|user| user.name.clone()),
            kind,
            volume: volume.clone(),
            vm: is_vm.then(|| volume.clone()),
            path: display_paths(&path),
            phase: "preparing".to_owned(),
            read_bytes: 0,
            total_bytes: 0,
            written_bytes: 0,
            left_out: Vec::new(),
            started: self.started,
            error: None,
        }
    }
}

fn title(view: &ImportExportJobView) -> String {
    match (&view.vm, view.kind) {
        (_, TransferKind::Clone) => format!("the cloning of VM {} to {}", view.path, view.volume),
        (Some(vm), _) => format!("the creation of VM {vm} from {}", view.path),
        (None, TransferKind::Import) => format!("the import of volume {} from {}", view.volume, view.path),
        (None, TransferKind::Export) => format!("the export of volume {} to {}", view.volume, view.path),
    }
}

/// The jobs of all nodes.
pub(crate) fn running_transfers(state: &ClusterState) -> Vec<RunningTransferView> {
    let summary = |job: &NodeJob| {
        let view = JobRecord::of(job)?.view();
        Some(RunningTransferView {
            node: state.nodes.get(&job.owner.node)?.name.clone(),
            id: view.id,
            what: job.title.clone(),
            original: (view.kind == TransferKind::Clone).then_some(view.path),
            user: view.user,
            started: view.started,
        })
    };
    state.jobs.values().filter_map(summary).collect()
}

impl TransferService {
    /// Validates a request, and starts its job.
    pub(crate) async fn start_transfer(&self, request: TransferRequest) -> Result<ImportExportJobView, ApiError> {
        self.validate_and_launch(request.clone(), PendingJob::New(request)).await
    }

    async fn validate_and_launch(
        &self,
        request: TransferRequest,
        job: PendingJob,
    ) -> Result<ImportExportJobView, ApiError> {
        // The paths may name uploads, which are discarded if the job does not start.
        let (paths, started) = match request {
            TransferRequest::Export(name, request) => (Vec::new(), Box::pin(self.export(&name, request, job)).await),
            TransferRequest::Import(name, request) => {
                let paths = [&request.path].into_iter().chain(&request.changes).cloned().collect();
                (paths, Box::pin(self.import(&name, request, job)).await)
            }
            TransferRequest::VmFromImage(request) => {
                let paths = [&request.image.path].into_iter().chain(&request.seed).cloned().collect();
                (paths, Box::pin(self.create_from_image(*request, job)).await)
            }
            TransferRequest::VmFromIso(request) => {
                (request.discs.clone(), Box::pin(self.create_with_installer(*request, job)).await)
            }
            TransferRequest::StreamedVm(request) => (Vec::new(), Box::pin(self.receive_vm(*request, job)).await),
            TransferRequest::StreamedImage(request) => (Vec::new(), Box::pin(self.receive_image(request, job)).await),
            TransferRequest::CloneVm(name, request) => {
                (Vec::new(), Box::pin(self.start_clone(&name, request, job)).await)
            }
        };
        self.uploads.discard_on_error(paths, started).await
    }

    /// Records a validated job, and runs `work` in the background.
    pub(crate) async fn launch<F: Future<Output = Result<(), ApiError>> + Send + 'static>(
        &self,
        job: PendingJob,
        total_bytes: u64,
        work: impl FnOnce(Self, TransferProgress) -> F + Send + 'static,
    ) -> Result<ImportExportJobView, ApiError> {
        let worker = self.local.require_volumes()?;
        let (id, reporter, start) = match job {
            // The log has a restarted job already, so it needs no start entry.
            PendingJob::Restarted(id, reporter) => (Some(id), reporter, None),
            PendingJob::New(request) => {
                let (reporter, start) = self.register_job(request)?;
                (start.as_ref().map(|start| start.id), reporter, start)
            }
        };
        reporter.send_modify(|view| view.total_bytes = total_bytes);
        let view = reporter.borrow().clone();

        let service = self.clone();
        let (recorded, is_recorded) = tokio::sync::oneshot::channel();
        // In the task, so that a client that disconnects cannot leave a recorded job that nobody runs.
        worker.spawn_task(inherit_caller(async move {
            let mut result = match start {
                Some(JobStart { id, title, request }) => service.record_start(id, title, request).await,
                None => Ok(()),
            };
            // The client may be gone.
            let _ = recorded.send(result.clone());

            if result.is_ok() {
                // An abort would leave the job in the log, and the next daemon would run into the same bug.
                result = contain_job(work(service.clone(), reporter.clone())).await;
            }
            service.finish_job(id, &reporter, result).await;
        }));

        // The reply waits for the log, so a recorded job that the client has seen start survives a restart of the
        // daemon.
        let Ok(recorded) = is_recorded.await else { return Err(ApiError::internal("the daemon is stopping")) };
        recorded?;
        Ok(view)
    }

    /// Gives a new job its number and its reporter. Returns no entry if the log cannot hold the job, which then runs
    /// all the same, and ends with this daemon.
    fn register_job(&self, request: TransferRequest) -> Result<(TransferProgress, Option<JobStart>), ApiError> {
        let mut record = JobRecord {
            number: 0,
            started: self.cluster.wall.now(),
            user: caller::current(),
            allows_unprotected: protection_override::allows_unprotected() == Some(true),
            request,
        };
        // Jobs of earlier daemons keep their numbers when they restart.
        let highest_in_log = self.own_job_records().map(|record| record.number).max();
        let reporter = self.jobs.begin(record.view(), highest_in_log.unwrap_or_default())?;
        record.number = reporter.borrow().id;

        // Older nodes do not know job entries, and the log limits the size of a request.
        let log_has_jobs = self.cluster.applied().level >= HEALING_SINCE;
        let start = match serde_json::to_string(&record) {
            Ok(request) if log_has_jobs && request.len() <= JOB_REQUEST_MAX => {
                Some(JobStart { id: self.cluster.ids.next_id(), title: title(&record.view()), request })
            }
            Ok(_) | Err(_) => None,
        };
        Ok((reporter, start))
    }

    async fn record_start(&self, job: OpId, title: String, request: String) -> Result<(), ApiError> {
        let me = self.cluster.identity.node();
        let incarnation = self.cluster.applied().nodes.get(&me).map(|node| node.incarnation).unwrap_or_default();
        let command = Command::StartJob { job, incarnation, title, request };
        self.cluster.propose_for_index(command).await.map(drop)
    }

    /// Clients learn the result after the log, if that has a quorum: a job that they saw end must not run again.
    async fn finish_job(&self, id: Option<OpId>, reporter: &TransferProgress, result: Result<(), ApiError>) {
        let failure = result.as_ref().err().map(|error| error.message.clone());
        let record_end = async || {
            // The job was never in the log, so there is no end to record.
            let Some(job) = id else { return true };
            self.cluster.propose_for_index(Command::EndJob { job, failure: failure.clone() }).await.is_ok()
        };

        // Clients wait for one attempt only. The retries go on, or the next daemon would run the job again.
        let mut is_recorded = record_end().await;
        finish_transfer(reporter, result);
        while !is_recorded {
            tokio::time::sleep(RETRY_INTERVAL).await;
            is_recorded = record_end().await;
        }
    }

    fn own_jobs(&self) -> Vec<(OpId, NodeJob)> {
        let state = self.cluster.applied();
        let own = state.jobs.iter().filter(|(_, job)| job.owner.node == self.cluster.identity.node());
        own.map(|(id, job)| (*id, job.clone())).collect()
    }

    fn own_job_records(&self) -> impl Iterator<Item = JobRecord> {
        self.own_jobs().into_iter().filter_map(|(_, job)| JobRecord::of(&job))
    }

    /// A job of this daemon, or one that it is about to restart.
    pub(in crate::storage) fn find_transfer(&self, number: u64) -> Option<ImportExportJobView> {
        let view = match self.jobs.find(number) {
            Some(view) => view,
            None => self.own_job_records().find(|record| record.number == number)?.view(),
        };
        crate::visibility::transfer(&view).then_some(view)
    }

    /// Runs the jobs that earlier daemons left unfinished. Their volumes must have been deleted.
    pub(crate) async fn restart_transfers(&self) {
        let left =
            self.own_jobs().into_iter().filter(|(_, job)| !self.cluster.applied().is_current_incarnation(job.owner));
        futures::future::join_all(left.map(|(id, job)| self.restart_transfer(id, job))).await;
    }

    /// Runs an import or export of an earlier daemon again, from the beginning and with the rights of its user.
    async fn restart_transfer(&self, id: OpId, job: NodeJob) {
        let Some(record) = JobRecord::of(&job) else {
            let end = Command::EndJob { job: id, failure: Some("this version cannot read its request".to_owned()) };
            // If this fails, the next daemon tries again.
            let _ = self.cluster.propose_for_index(end).await;
            return;
        };

        // It keeps its number, so a waiting client finds it again.
        let reporter = self.jobs.adopt(record.view());
        let restart = async {
            self.record_restart(id, &job).await?;
            // The client's stream ended with the previous daemon.
            if record.request.is_streamed() {
                let message = "the daemon restarted during the import";
                return Err(ApiError::new(ErrorCode::UploadIncomplete, message).hint("import it again"));
            }
            // The interrupted export may have left a `.partial` file, which would block the new one.
            if let TransferRequest::Export(_, ExportVolume { path, .. }) = record.request.clone() {
                blocking(move || export_file::remove_partial(path.as_ref())).await?;
            }
            if let TransferRequest::CloneVm(original, _) = &record.request {
                self.delete_clone_snapshot(original, record.started).await;
            }
            self.relaunch(id, &record.request, &reporter).await
        };
        let restart = protection_override::run_with(Some(record.allows_unprotected), contain_job(restart));
        if let Err(error) = run_as(record.user.clone(), restart).await {
            self.finish_job(Some(id), &reporter, Err(error)).await;
        }
    }

    /// Records the job under this incarnation. Retries until the log has decided.
    async fn record_restart(&self, id: OpId, job: &NodeJob) -> Result<(), ApiError> {
        while let Err(error) = self.record_start(id, job.title.clone(), job.request.clone()).await {
            if !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Unknown) {
                return Err(error);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Retries transient errors for a while, because pools and peers need a moment after a start.
    async fn relaunch(
        &self,
        id: OpId,
        request: &TransferRequest,
        reporter: &TransferProgress,
    ) -> Result<ImportExportJobView, ApiError> {
        let deadline = tokio::time::Instant::now() + AVAILABLE_TIMEOUT;
        loop {
            let job = PendingJob::Restarted(id, reporter.clone());
            match self.validate_and_launch(request.clone(), job).await {
                Err(error) if is_transient(&error) && tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }
}

fn is_transient(error: &ApiError) -> bool {
    error.kind == ErrorKind::Unavailable || error.code == ErrorCode::PoolUnavailable
}
