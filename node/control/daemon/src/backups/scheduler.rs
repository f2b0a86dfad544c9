//! The leader's timed work: due jobs, retries, the maintenance of repositories, and the end of deleted objects.
//!
//! It is level-triggered, and the log accepts each run and each retry once, so a change of leader repeats nothing.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pollux_backup::{Schedule, time_zone};
use pollux_http::blocking;
use pollux_state::{
    BackupCommand, ClusterState, Command, UnixMs,
    backup::{BackupJob, BackupRepository, BackupTask, BackupTaskTerm, BackupWork},
    feature_level::BACKUP_INVENTORY_SINCE,
};

use super::{
    bin_expiry::BinExpiry,
    restore_test::{CleanupStep, cleanup_step},
};
use crate::{nodes::clock_skew, peers::rpc_client::PeerClient};

const INTERVAL: Duration = Duration::from_secs(1);
/// The delays before a failed task is repeated, in milliseconds. Together they outlast a stale lock.
const RETRY_DELAYS_MS: [u64; 3] = [60_000, 5 * 60_000, 20 * 60_000];
const MAINTENANCE_INTERVAL_MS: u64 = 86_400_000;
/// The share of a repository that its daily verification reads.
const VERIFY_PERCENT: u8 = 3;

/// While this node leads, it proposes the backup work that is due, and purges the recycle bin.
/// Never returns.
pub(crate) async fn lead(peers: &PeerClient) {
    let cluster = &peers.cluster;
    let expiry = Arc::new(Mutex::new(BinExpiry::new(&cluster.current_state().await.recycle_bin)));
    loop {
        tokio::time::sleep(INTERVAL).await;
        let state = cluster.applied();
        let now = cluster.wall.now();
        let leader = *cluster.consensus.leader().borrow();
        let is_leader = leader == Some(cluster.identity.node());
        if state.backups.is_unused() && state.recycle_bin.is_empty() {
            continue;
        }

        let expiry = expiry.clone();
        let due = blocking(move || {
            // Followers watch the deletions too, since they may lead when the time of one is over.
            let mut expiry = expiry.lock();
            expiry.observe(&state.recycle_bin, Instant::now());
            if !is_leader {
                return Vec::new();
            }
            due_commands(&state, now).into_iter().chain(expiry.purge(now).map(Command::from)).collect()
        });
        for command in due.await.unwrap_or_default() {
            if matches!(command, Command::RecycleBin(_)) && !clock_skew::dates_agree(peers).await {
                continue;
            }
            // The next pass derives the work from the state again, so a failure needs no retry here.
            if let Err(error) = cluster.propose(command).await {
                tracing::debug!(%error, "scheduled backup work was not committed");
            }
        }
    }
}

/// The entries that are due at `now`: job runs, retries, repository maintenance, and the cleanup of restore tests.
fn due_commands(state: &ClusterState, now: UnixMs) -> Vec<Command> {
    let runs = state.backups.jobs.values().filter_map(|job| job_step(state, job, now));
    let failed = state.backups.tasks.find(BackupTaskTerm::Failed).filter(|task| needs_retry(state, task, now));
    let retries = failed.map(|task| BackupCommand::RetryBackupTask { task: task.id });
    let maintenance = state.backups.repositories.values().flat_map(|repository| maintenance(state, repository, now));

    let mut commands: Vec<Command> = runs.chain(retries).chain(maintenance).map(Command::from).collect();
    commands.extend(test_cleanups(state));
    commands
}

/// The next step in removing the VM and volumes of each restore test that no longer runs.
fn test_cleanups(state: &ClusterState) -> Vec<Command> {
    let is_over = |task: &_| !state.backups.tasks.get(task).is_some_and(|task| state.is_backup_task_running(task));
    let tests: BTreeSet<_> =
        state.restoring_volumes().filter_map(|(_, restore)| restore.restore_test).filter(is_over).collect();

    let mut commands = Vec::new();
    for task in tests {
        if let Some(CleanupStep::Propose(command)) = cleanup_step(state, task) {
            commands.push(*command);
        }
    }
    commands
}

/// Begins a run that is due, or sets back a schedule that a wrong clock has advanced.
fn job_step(state: &ClusterState, job: &BackupJob, now: UnixMs) -> Option<BackupCommand> {
    // Nodes below this level do not know the entry that sets a schedule back.
    if job.is_ahead_of(now) && state.level >= BACKUP_INVENTORY_SINCE {
        return Some(BackupCommand::RewindBackupJob { job: job.id, expected_due_at: job.last_due_at });
    }
    Some(BackupCommand::BeginBackupRun { job: job.id, due: Some(due(job, now)?) })
}

/// The time of a run that is due. Missed runs become one.
fn due(job: &BackupJob, now: UnixMs) -> Option<UnixMs> {
    // A leader that lacks the zone runs the job at the wrong hour rather than never.
    let zone = time_zone(&job.settings.time_zone).or_else(|_| time_zone("UTC")).ok()?;
    let due = job.settings.schedule.parse::<Schedule>().ok()?.last_due(now, &zone)?;
    (due > job.last_due_at && !job.settings.paused).then_some(due)
}

/// True if a failed task is due for another try. Only the backups of unpaused jobs and ordinary prunes are retried.
fn needs_retry(state: &ClusterState, task: &BackupTask, now: UnixMs) -> bool {
    let is_running_job = task.job.and_then(|job| state.backups.jobs.get(&job)).is_some_and(|job| !job.settings.paused);
    let is_writable =
        state.backups.repositories.get(&task.repository).is_some_and(|repository| !repository.settings.read_only);
    let is_wanted = (task.is_backup() && is_running_job) || (task.work == BackupWork::Prune && is_writable);
    if !is_wanted {
        return false;
    }

    let Some((failed_at, _)) = task.failure() else { return false };
    // Each retry has its own delay. After the last one, the task stays failed.
    let Some(delay) = RETRY_DELAYS_MS.get(usize::from(task.retries)) else { return false };
    // A failure in the future comes from a wrong clock.
    if now.abs_diff(failed_at) < *delay {
        return false;
    }

    // A newer task for the same work makes the retry pointless.
    let is_superseded = state.backups.tasks_of(task.vm).any(|other| other.id > task.id && other.is_same_series(task));
    !is_superseded
}

/// Queues a prune and a partial verification of a writable repository, each a day after the last one, or after the
/// repository was added.
fn maintenance(state: &ClusterState, repository: &BackupRepository, now: UnixMs) -> Vec<BackupCommand> {
    if repository.settings.read_only {
        return Vec::new();
    }

    let is_due = |work: &BackupWork| {
        let is_same = |task: &&BackupTask| task.repository == repository.id && task.work.kind() == work.kind();
        // A task that has not ended counts as ending now.
        let ends =
            state.backups.tasks_without_vm().filter(is_same).map(|task| task.ended.as_ref().map_or(now, |(at, _)| *at));
        // A time in the future comes from a wrong clock.
        ends.chain([repository.added_at]).all(|at| now.abs_diff(at) >= MAINTENANCE_INTERVAL_MS)
    };
    let all = [BackupWork::Prune, BackupWork::Verify { percent: VERIFY_PERCENT }].into_iter();
    let due = all.filter(is_due);
    due.map(|work| BackupCommand::QueueBackupTask { repository: repository.id, vm: None, work }).collect()
}
