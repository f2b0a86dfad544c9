//! Converts the backup state to the API's views.

use pollux_api::{
    ApiError, BackupReportView, BackupTaskKind, BackupTaskState, BackupTaskView, BackupView, ErrorCode, RepositoryView,
};
use pollux_backup::{BackupInfo, PruneResult};
use pollux_state::{
    ClusterState,
    backup::{BackupReport, BackupRepository, BackupTask, BackupTaskResult, BackupWork, RepositorySettings},
};

use crate::vms::spec_conversions::vm_name;

pub(super) fn backup_id(id: u64) -> String {
    format!("{id:016x}")
}

pub(super) fn repository(state: &ClusterState, repository: &BackupRepository) -> RepositoryView {
    let RepositorySettings { location, key_confirmed, read_only, object_lock_ms: lock_ms, as_of, timeout_ms, .. } =
        repository.settings.clone();
    // Tasks without a VM include the prunes, and only a prune measures the repository's size.
    let mut maintenance = state.backups.tasks_without_vm().filter(|task| task.repository == repository.id);
    let used_bytes = maintenance.find_map(|task| Some(pruned(task)?.used_bytes));
    let BackupRepository { locked_until, added_at: added, .. } = *repository;
    RepositoryView {
        name: repository.name.clone(),
        location,
        read_only,
        key_confirmed,
        lock_ms,
        locked_until,
        as_of,
        timeout_ms,
        used_bytes,
        added,
    }
}

fn pruned(task: &BackupTask) -> Option<PruneResult> {
    let Some((_, BackupTaskResult::Pruned { used_bytes, deleted_bytes, pending_bytes })) = task.ended else {
        return None;
    };
    Some(PruneResult { used_bytes, deleted_bytes, pending_bytes: pending_bytes.unwrap_or_default() })
}

pub(super) fn backup(state: &ClusterState, repository: &BackupRepository, info: BackupInfo) -> BackupView {
    let BackupInfo { id, vm, job, time, quiesced, proven, disk_bytes, added_bytes, vm_identity } = info;
    BackupView {
        id: backup_id(id),
        repository: repository.name.clone(),
        vm,
        current_vm: super::backup_task::vm_with_identity(state, &vm_identity).map(|vm| vm.spec.name.clone()),
        vm_identity,
        time,
        job,
        quiesced,
        proven,
        damaged: repository.damage.as_ref().is_some_and(|damage| damage.backups.contains(&id)),
        disk_bytes,
        added_bytes,
    }
}

pub(super) fn task(state: &ClusterState, task: &BackupTask) -> BackupTaskView {
    let (kind, backup) = match task.work {
        BackupWork::Backup { .. } => (BackupTaskKind::Backup, task.report().map(|report| report.backup)),
        BackupWork::RestoreTest { backup, .. } => (BackupTaskKind::Prove, Some(backup)),
        BackupWork::Rollback { backup, .. } => (BackupTaskKind::Rollback, Some(backup)),
        BackupWork::Prune | BackupWork::PruneNow => (BackupTaskKind::Prune, None),
        BackupWork::Verify { .. } => (BackupTaskKind::Verify, None),
    };
    let what = state.describe_backup_task(task);
    let vm = task.vm.map(|vm| vm_name(state, vm));
    let (status, error) = task_status(state, task, &what);
    let error = match (error, &vm) {
        (Some(error), Some(vm)) => Some(error.vm(vm)),
        (error, _) => error,
    };
    let waits_for = if status == BackupTaskState::Queued { state.backup_task_blocker(task) } else { None };
    let report = |report: &BackupReport| {
        let BackupReport { time, quiesced, read_bytes, added_bytes, untracked_bytes, .. } = *report;
        BackupReportView { time, quiesced, read_bytes, added_bytes, untracked_bytes }
    };

    BackupTaskView {
        id: task.id.0,
        kind,
        state: status,
        repository: state.backups.repository_name(task.repository).into(),
        job: task.job.and_then(|job| Some(state.backups.jobs.get(&job)?.name.clone())),
        node: task.runner.map(|runner| state.node_name(runner.node)),
        queued: task.queued_at,
        ended: task.ended.as_ref().map(|(at, _)| *at),
        waits_for: waits_for.map(Into::into),
        progress: None,
        backup: backup.map(backup_id),
        report: task.report().map(report),
        deleted_bytes: pruned(task).map(|result| result.deleted_bytes),
        pending_bytes: pruned(task).map(|result| result.pending_bytes),
        error,
        what,
        vm,
    }
}

/// The state of a task, and its error if it was cancelled or has failed. `what` describes the task.
fn task_status(state: &ClusterState, task: &BackupTask, what: &str) -> (BackupTaskState, Option<ApiError>) {
    match task.ended.as_ref().map(|(_, result)| result) {
        None if state.is_backup_task_running(task) => (BackupTaskState::Running, None),
        None => (BackupTaskState::Queued, None),
        Some(BackupTaskResult::Cancelled) => {
            (BackupTaskState::Cancelled, Some(ApiError::new(ErrorCode::Cancelled, format!("{what} was cancelled"))))
        }
        Some(BackupTaskResult::Failed { code, reason }) => {
            // The log stores the code under its name in the API. One that this version lacks becomes the default.
            let code = serde_json::from_value(code.as_str().into()).unwrap_or_default();
            (BackupTaskState::Failed, Some(ApiError::new(code, format!("{what} has failed: {reason}"))))
        }
        Some(BackupTaskResult::BackedUp(_) | BackupTaskResult::Passed | BackupTaskResult::Pruned { .. }) => {
            (BackupTaskState::Succeeded, None)
        }
    }
}
