//! The progress of running and recent imports, exports and replica verifications.

use parking_lot::Mutex;
use pollux_api::{ApiError, ErrorCode, ImportExportJobView, VerificationView};
use pollux_state::id::OpId;
use tokio::sync::watch;

/// Most jobs of one kind that a daemon runs at once.
const RUNNING_MAX: usize = 4;
/// Most jobs of one kind that a daemon remembers, including ended ones.
const RETAINED_MAX: usize = 64;

/// Jobs of one kind, oldest first.
type JobList<V> = Vec<watch::Receiver<V>>;

/// Adds a job, and evicts the oldest finished one if the list is full. `None`: too many are running.
fn track<V>(jobs: &mut JobList<V>, view: V, has_ended: fn(&V) -> bool) -> Option<watch::Sender<V>> {
    if jobs.iter().filter(|job| !has_ended(&job.borrow())).count() >= RUNNING_MAX {
        return None;
    }
    if let Some(oldest) = jobs.iter().position(|job| has_ended(&job.borrow())).filter(|_| jobs.len() >= RETAINED_MAX) {
        jobs.remove(oldest);
    }
    let (sender, receiver) = watch::channel(view);
    jobs.push(receiver);
    Some(sender)
}

/// Lock order: the list, then the watch channel of one transfer.
#[derive(Debug, Default)]
pub(crate) struct ImportExportJobs(Mutex<JobList<ImportExportJobView>>);

/// Publishes the progress of a transfer.
pub(crate) type TransferProgress = watch::Sender<ImportExportJobView>;

impl ImportExportJobs {
    /// Adds a new one, with a number above `taken` and above all of this daemon's, unless too many are running.
    pub(crate) fn begin(&self, view: ImportExportJobView, taken: u64) -> Result<TransferProgress, ApiError> {
        let mut jobs = self.0.lock();
        let view = ImportExportJobView { id: jobs.iter().map(|job| job.borrow().id).fold(taken, u64::max) + 1, ..view };
        track(&mut jobs, view, ImportExportJobView::ended).ok_or_else(|| {
            let message = format!("{RUNNING_MAX} imports and exports are already running on this node");
            ApiError::new(ErrorCode::LimitExceeded, message)
                .todo("wait until one of them has ended, or use another node")
                .busy()
        })
    }

    /// Adds one of an earlier daemon, which keeps its number.
    pub(crate) fn adopt(&self, view: ImportExportJobView) -> TransferProgress {
        let (sender, receiver) = watch::channel(view);
        self.0.lock().push(receiver);
        sender
    }

    pub(crate) fn find(&self, id: u64) -> Option<ImportExportJobView> {
        self.0.lock().iter().find(|job| job.borrow().id == id).map(|job| job.borrow().clone())
    }
}

/// Lock order: the list, then the watch channel of one verification.
#[derive(Debug, Default)]
pub(crate) struct ReplicaVerifyJobs(Mutex<JobList<VerificationView>>);

impl ReplicaVerifyJobs {
    /// Adds a verification, unless too many are running.
    pub(crate) fn register(&self, view: VerificationView) -> Result<watch::Sender<VerificationView>, ApiError> {
        let node = view.node.clone();
        track(&mut self.0.lock(), view, |view| view.ended.is_some()).ok_or_else(|| {
            let message = format!("{node} is already comparing the replicas of {RUNNING_MAX} volumes");
            ApiError::new(ErrorCode::LimitExceeded, message).node(node).todo("wait until one of them is done")
        })
    }

    pub(crate) fn find(&self, op: OpId) -> Option<VerificationView> {
        let id = op.to_string();
        self.0.lock().iter().rfind(|job| job.borrow().id == id).map(|job| job.borrow().clone())
    }
}
