//! Backups and restores (ADR 0054, ADR 0055).
//!
//! ```text
//!   API, or the leader's scheduler --> tasks in the log --> each host's runner --> a worker process --> repository
//!   API --> volumes with a source in the log --> the volume's writer --> readers --> a worker process <--'
//! ```

mod api;
mod backup_task;
mod bin_expiry;
mod definition;
mod inventory;
mod jobs;
mod maintenance;
mod problems;
mod reading;
mod repositories;
mod repository_check;
mod restore;
mod restore_test;
mod rollback;
mod runner;
mod scheduler;
mod secrets;
mod task_error;
mod unsafe_storage;
mod views;
mod workers;

pub(crate) use self::{
    api::serve_disk,
    problems::{JobStatus, problems},
    reading::DaemonRestoreSource,
    repository_check::{check_repository, inspect_repository},
    restore_test::probe_local_guest,
    scheduler::lead,
    secrets::local_secrets,
    unsafe_storage::local_hazards,
};
use crate::services::BackupService;

/// Does this host's backup work, for as long as the daemon manages VMs.
pub(crate) async fn run(service: &BackupService) {
    if !service.cluster.is_witness() {
        tokio::join!(
            Box::pin(runner::run(service)),
            pollux_panics::supervise(|| secrets::synchronize(service)),
            service.node_backups.readers.close_idle()
        );
    }
}
