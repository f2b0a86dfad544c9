//! Claims the backup tasks that are for this host, runs them, and reports their results.
//!
//! It is level-triggered. An interrupted task stays in the log, and whichever host it is then for claims it again.

use std::{collections::BTreeMap, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_state::{
    BackupCommand, ClusterState,
    backup::{BackupTask, BackupTaskId, BackupTaskResult, BackupTaskTerm, BackupWork},
    id::Owner,
    limits::BACKUP_ATTEMPTS_MAX,
    vm::{DesiredVmState, Vm, VmOwnershipPhase},
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{
    backup_task, maintenance, restore_test, rollback,
    task_error::{TaskError, unless_cancelled},
    workers::repository_by_id,
};
use crate::{
    cluster_handle::ClusterHandle, job_boundary::contain_job, local_runtime::LocalRuntime, services::BackupService,
};

/// Backups that one host makes at the same time. It also runs one restore test, and one other task.
/// Rollbacks have as many slots of their own.
const BACKUPS_MAX: usize = 2;
/// The time between two looks at the queue: at least, and at most.
const REVIEW_INTERVAL_MIN: Duration = Duration::from_millis(50);
const REVIEW_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The pause after an interruption, which doubles with each attempt.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Slot {
    Backup,
    RestoreTest,
    Rollback,
    Maintenance,
}

impl Slot {
    /// The tasks of this kind that one host runs at the same time.
    fn capacity(self) -> usize {
        match self {
            Self::Backup | Self::Rollback => BACKUPS_MAX,
            Self::RestoreTest | Self::Maintenance => 1,
        }
    }

    fn of(task: &BackupTask) -> Self {
        match task.work {
            BackupWork::Backup { .. } => Self::Backup,
            BackupWork::RestoreTest { .. } => Self::RestoreTest,
            BackupWork::Rollback { .. } => Self::Rollback,
            BackupWork::Prune | BackupWork::PruneNow | BackupWork::Verify { .. } => Self::Maintenance,
        }
    }
}

/// An attempt at a task on this host.
struct RunningTask {
    slot: Slot,
    cancel: CancellationToken,
    /// The period of the repository's object lock when it began, in milliseconds.
    object_lock_ms: Option<u64>,
}

fn object_lock_ms(state: &ClusterState, task: &BackupTask) -> Option<u64> {
    state.backups.repositories.get(&task.repository)?.settings.object_lock_ms
}

/// Starts an attempt at each backup task in the log that is for this host, and cancels those that no longer are.
/// Never returns.
pub(super) async fn run(service: &BackupService) {
    // The daemon has started its volumes before it calls this. `me` is this node with its incarnation.
    let Some(me) = service.local.volumes().map(pollux_pools::NodeStorage::owner) else { return };
    let mut applied = service.cluster.consensus.watch();
    let mut attempts = JoinSet::new();
    let mut running = BTreeMap::<BackupTaskId, RunningTask>::new();
    loop {
        let state = applied.borrow_and_update().state.clone();
        cancel_outdated(&state, me, &running);

        for task in state.backups.tasks.find(BackupTaskTerm::Active) {
            if !is_for(&state, task, me) || running.contains_key(&task.id) {
                continue;
            }
            // Backups, restore tests and repository maintenance each have their own limit per host.
            let slot = Slot::of(task);
            let has_room = running.values().filter(|attempt| attempt.slot == slot).count() < slot.capacity();
            if !has_room || !is_ready(&service.local, &state, task) {
                continue;
            }

            let service = service.clone();
            let id = task.id;
            let cancel = CancellationToken::new();
            let object_lock_ms = object_lock_ms(&state, task);
            running.insert(id, RunningTask { slot, cancel: cancel.clone(), object_lock_ms });
            attempts.spawn(Box::pin(async move {
                attempt(&service, me, id, &cancel).await;
                service.node_backups.progress.lock().remove(&id);
                id
            }));
        }

        let is_idle = state.backups.tasks.find(BackupTaskTerm::Active).next().is_none();
        drop(state);
        // This limits how often a busy log makes the loop go through the tasks.
        tokio::time::sleep(REVIEW_INTERVAL_MIN).await;
        tokio::select! {
            Some(Ok(id)) = attempts.join_next() => drop(running.remove(&id)),
            Ok(()) = applied.changed() => {}
            // A guest becomes ready without an entry in the log.
            () = tokio::time::sleep(REVIEW_INTERVAL_MAX), if !is_idle => {}
            else => return,
        }
    }
}

/// True if the task has not ended, and this host should run it.
fn is_for(state: &ClusterState, task: &BackupTask, me: Owner) -> bool {
    task.ended.is_none() && state.backup_task_host(task) == Some(me.node)
}

/// Cancels the attempts whose task has ended, is for another host, or has a different object lock.
fn cancel_outdated(state: &ClusterState, me: Owner, running: &BTreeMap<BackupTaskId, RunningTask>) {
    for (id, attempt) in running {
        // Under the old period, it would write objects with short locks that later backups take for long ones.
        let may_continue = state
            .backups
            .tasks
            .get(id)
            .is_some_and(|task| is_for(state, task, me) && object_lock_ms(state, task) == attempt.object_lock_ms);
        if !may_continue {
            attempt.cancel.cancel();
        }
    }
}

/// True if the task can begin now. A backup also waits while its VM is starting or cannot be paused.
fn is_ready(local: &LocalRuntime, state: &ClusterState, task: &BackupTask) -> bool {
    if task.is_backup()
        && let Some(vm) = task.vm.and_then(|vm| state.vms.get(&vm))
        && !is_steady(local, vm)
    {
        return false;
    }
    state.backup_task_blocker(task).is_none()
}

/// True if the VM stays stopped, or its guest runs here and can be paused. A starting VM would interrupt its backup.
fn is_steady(local: &LocalRuntime, vm: &Vm) -> bool {
    match vm.phase {
        VmOwnershipPhase::Stopped { .. } => vm.desired != DesiredVmState::Running,
        VmOwnershipPhase::Running { .. }
        | VmOwnershipPhase::Migrating { .. }
        | VmOwnershipPhase::SwitchedOver { .. } => {
            // The gate is open only while this node may release the guest's output, so the guest runs here.
            local.vms().and_then(|vms| vms.status(vm.id)).is_some_and(|status| status.gate_open_for.is_some())
        }
    }
}

/// Claims a task in the log, runs it, and reports its result. An attempt that reports nothing leaves the task in the
/// log, where it is claimed again.
async fn attempt(service: &BackupService, me: Owner, id: BackupTaskId, cancel: &CancellationToken) {
    if !commit(&service.cluster, BackupCommand::ClaimBackupTask { task: id, incarnation: me.incarnation }).await {
        // The attempt keeps its slot meanwhile, which spaces out the claims.
        tokio::time::sleep(RETRY_DELAY).await;
        return;
    }
    // A user may have cancelled the task since the claim.
    let Some(task) = service.cluster.applied().backups.tasks.get(&id).filter(|task| task.ended.is_none()).cloned()
    else {
        return;
    };

    service.node_backups.set_phase(id, "opening the repository", 0);
    let error = match contain_job(execute(service, &task, cancel)).await {
        Ok(result) => return report(&service.cluster, me, id, result).await,
        // The task has ended, is for another host, or must start over, so the error is not its result.
        Err(_) if cancel.is_cancelled() => return,
        Err(TaskError::Interrupted(reason)) if task.attempts < BACKUP_ATTEMPTS_MAX => {
            tracing::info!(task = id.0, reason, "a backup task was interrupted, and will be repeated");
            service.node_backups.set_phase(id, &format!("waiting to try again: {reason}"), 0);
            // The delay doubles with each attempt.
            let delay = RETRY_DELAY * (1 << task.attempts.saturating_sub(1));
            cancel.run_until_cancelled(tokio::time::sleep(delay)).await;
            return;
        }
        Err(TaskError::Interrupted(reason)) => ApiError::new(
            ErrorCode::OperationFailed,
            format!("it was interrupted {BACKUP_ATTEMPTS_MAX} times, last because {reason}"),
        ),
        Err(TaskError::Failed(error)) => error,
    };

    // The log stores the error code under its name in the API.
    let code = serde_json::json!(error.code).as_str().unwrap_or_default().to_owned();
    let reason = if error.todo.is_empty() { error.message } else { format!("{}; {}", error.message, error.todo) };
    report(&service.cluster, me, id, BackupTaskResult::Failed { code, reason }).await;
}

async fn report(cluster: &ClusterHandle, me: Owner, task: BackupTaskId, result: BackupTaskResult) {
    commit(cluster, BackupCommand::EndBackupTask { task, incarnation: me.incarnation, result }).await;
}

/// Proposes until the log has decided. False if it refuses.
async fn commit(cluster: &ClusterHandle, command: BackupCommand) -> bool {
    let entry = cluster.consensus.propose_until_applied(cluster.proposal(command.into())).await;
    entry.outcome.into_result().is_ok()
}

async fn execute(
    service: &BackupService,
    task: &BackupTask,
    cancel: &CancellationToken,
) -> Result<BackupTaskResult, TaskError> {
    let repository = repository_by_id(&service.cluster, task.repository)?;
    match &task.work {
        BackupWork::Backup { full, .. } => {
            backup_task::run(service, task, &repository, *full, cancel).await.map(BackupTaskResult::BackedUp)
        }
        BackupWork::RestoreTest { backup, settings } => {
            restore_test::run(service, task, &repository, *backup, settings, cancel)
                .await
                .map(|()| BackupTaskResult::Passed)
        }
        BackupWork::Rollback { .. } => {
            // Its swap has ended the task, so the log ignores this result.
            Box::pin(rollback::run(service, task, &repository, cancel)).await?;
            Ok(BackupTaskResult::Passed)
        }
        BackupWork::Prune | BackupWork::PruneNow => {
            unless_cancelled(cancel, async { Ok(maintenance::prune(service, task, &repository).await?) }).await
        }
        BackupWork::Verify { percent } => {
            unless_cancelled(cancel, async { Ok(maintenance::verify(service, task, &repository, *percent).await?) })
                .await
        }
    }
}
