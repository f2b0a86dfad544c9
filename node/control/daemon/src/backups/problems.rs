//! The health of backup jobs, repositories and restores.

use std::collections::BTreeMap;

use bytesize::ByteSize;
use pollux_api::{Problem, ProblemCode};
use pollux_state::{
    ClusterState, UnixMs,
    backup::{BackupJob, BackupRepository, BackupTask, BackupWork, VmSelection},
    feature_level::BACKUP_INVENTORY_SINCE,
    text_sanitizing::duration,
};

use crate::{name_list_format::format_names, vms::spec_conversions::vm_name};

/// The lead of a job's last run over the clock at which one of the two was wrong, in milliseconds.
const CLOCK_LEAD_MS_MAX: u64 = 3_600_000;

/// A job, with a summary of its tasks.
pub(crate) struct JobStatus<'a> {
    pub(crate) job: &'a BackupJob,
    pub(crate) last_success: Option<UnixMs>,
    pub(crate) pending: u64,
    /// Backups and restore tests that have failed, and have not succeeded since.
    pub(crate) failed: Vec<&'a BackupTask>,
    pub(crate) overdue: Vec<&'a BackupTask>,
}

impl<'a> JobStatus<'a> {
    /// Summarizes the tasks of each job. A backup is overdue if it has not ended within the job's limit after it was
    /// queued.
    pub(crate) fn of_all(state: &'a ClusterState, now: UnixMs) -> impl Iterator<Item = Self> {
        let new = |job| Self { job, last_success: None, pending: 0, failed: Vec::new(), overdue: Vec::new() };
        let mut all: BTreeMap<_, _> = state.backups.jobs.values().map(|job| (job.id, new(job))).collect();
        for task in state.backups.tasks.values() {
            let Some(status) = task.job.and_then(|job| all.get_mut(&job)) else { continue };
            let is_pending = task.ended.is_none();
            let is_late = now.saturating_sub(task.queued_at) > status.job.settings.overdue_after_ms;

            status.last_success = status.last_success.max(task.report().map(|report| report.time));
            if is_pending {
                status.pending += 1;
            }
            if task.failure().is_some() {
                status.failed.push(task);
            }
            if is_pending && is_late && task.is_backup() {
                status.overdue.push(task);
            }
        }
        all.into_values()
    }

    fn problems(&self, state: &ClusterState, now: UnixMs) -> Vec<Problem> {
        let (backups, tests): (Vec<_>, Vec<_>) = self.failed.iter().copied().partition(|task| task.is_backup());
        let problems = [
            self.failure_problem(state, ProblemCode::BackupFailed, "backup job", &backups),
            self.failure_problem(state, ProblemCode::RestoreTestFailed, "the restore test of job", &tests),
            self.overdue_problem(state),
            self.wrong_clock_problem(state, now),
            deleted_vms_problem(state, self.job),
        ];
        problems.into_iter().flatten().map(|problem| problem.named(&self.job.name)).collect()
    }

    /// One problem for all of the `failed` tasks, with the reason of the first.
    fn failure_problem(
        &self,
        state: &ClusterState,
        code: ProblemCode,
        subject: &str,
        failed: &[&BackupTask],
    ) -> Option<Problem> {
        let reason = failed.first()?.failure().map_or("", |(_, reason)| reason);
        let name = &self.job.name;
        let vms = vm_names(state, failed);
        let vm_list = format_names("VM", vms.iter().map(String::as_str));

        let what = format!("{subject} {name} has failed for {vm_list}: {reason}");
        let todo =
            format!("see `pollux backup tasks`, fix the cause, and run the job again: `pollux backup job run {name}`");
        Some(Problem::new(code, what, todo).vms(vms))
    }

    fn overdue_problem(&self, state: &ClusterState) -> Option<Problem> {
        let first = self.overdue.first()?;
        // A blocker says why a task cannot begin, so it explains nothing once the task runs.
        let why = match state.backup_task_blocker(first) {
            Some(blocker) if !state.is_backup_task_running(first) => format!(": {blocker}"),
            Some(_) | None => String::new(),
        };
        let name = &self.job.name;
        let limit = duration(self.job.settings.overdue_after_ms);
        let vms = vm_names(state, &self.overdue);
        let vm_list = format_names("VM", vms.iter().map(String::as_str));

        let what = format!("backup job {name} has not finished within {limit} for {vm_list}{why}");
        Some(Problem::new(ProblemCode::BackupOverdue, what, "see `pollux backup tasks`").vms(vms))
    }

    /// Reports a job whose last run lies far in the future. The log accepts only later runs, so the job is stuck.
    fn wrong_clock_problem(&self, state: &ClusterState, now: UnixMs) -> Option<Problem> {
        // From this level on, the leader sets such a schedule back by itself. A paused job is not meant to run.
        let leader_rewinds_schedules = state.level >= BACKUP_INVENTORY_SINCE;
        let is_in_future = self.job.last_due_at > now.saturating_add(CLOCK_LEAD_MS_MAX);
        if leader_rewinds_schedules || self.job.settings.paused || !is_in_future {
            return None;
        }

        let name = &self.job.name;
        let what =
            format!("backup job {name} does not run, because a wrong clock has put its last run into the future");
        let todo = format!("correct the clocks, then `pollux backup job pause {name}` and `resume` it");
        Some(Problem::new(ProblemCode::BackupOverdue, what, todo))
    }
}

fn vm_names(state: &ClusterState, tasks: &[&BackupTask]) -> Vec<String> {
    tasks.iter().filter_map(|task| Some(vm_name(state, task.vm?))).collect()
}

/// All problems that concern backups.
pub(crate) fn problems(state: &ClusterState, now: UnixMs) -> Vec<Problem> {
    let mut found: Vec<Problem> = JobStatus::of_all(state, now).flat_map(|job| job.problems(state, now)).collect();
    found.extend(state.backups.repositories.values().filter_map(unconfirmed_key_problem));
    found.extend(state.backups.repositories.values().filter_map(|repository| damage_problem(state, repository)));
    for task in state.backups.tasks.values() {
        found.extend(maintenance_problem(state, task));
        found.extend(untracked_problem(state, task));
    }

    // A restore test reports its own failure.
    for (volume, restore) in state.restoring_volumes().filter(|(_, restore)| restore.restore_test.is_none()) {
        let Some(reason) = &restore.failure else { continue };
        let todo = if restore.is_halted {
            "restore the backup again, and delete this volume"
        } else {
            "fix the cause, and it continues by itself; a guest that needs the missing data is paused until then"
        };
        let problem = Problem::new(
            ProblemCode::RestoreStalled,
            format!("the restore of volume {} is stalled: {reason}", volume.name),
            todo,
        );
        found.push(problem.volumes([&volume.name]).vms(volume.attached_vm.map(|vm| vm_name(state, vm))));
    }
    found
}

fn unconfirmed_key_problem(repository: &BackupRepository) -> Option<Problem> {
    if repository.settings.key_confirmed {
        return None;
    }

    let name = &repository.name;
    let what = format!(
        "the recovery key of repository {name} may exist only in this cluster, and no backup can be restored without it"
    );
    let todo =
        format!("keep a copy elsewhere (`pollux repo key {name}`), and confirm it: `pollux repo confirm {name}`");
    Some(Problem::new(ProblemCode::RecoveryKeyUnconfirmed, what, todo).named(name))
}

/// Reports an active job that lists its VMs one by one, if some were deleted and no other VM has taken their place.
fn deleted_vms_problem(state: &ClusterState, job: &BackupJob) -> Option<Problem> {
    let VmSelection::Only(vms) = &job.settings.vms else { return None };
    if job.settings.paused {
        return None;
    }

    let name = &job.name;
    let deleted: Vec<&str> = state.unreplaced_vms(job).collect();
    // The names are unknown if an older version has deleted the VMs.
    let has_none = job.deleted_vms.is_empty() && !vms.iter().any(|vm| state.vms.contains_key(vm));
    let what = if !deleted.is_empty() {
        format!("backup job {name} cannot back up the deleted {}", format_names("VM", deleted))
    } else if has_none {
        format!("backup job {name} backs up nothing, because all of its VMs were deleted")
    } else {
        return None;
    };
    let todo = format!("name the VMs that it is for now (`pollux backup job set {name} --vms ...`), or delete the job");
    Some(Problem::new(ProblemCode::BackupJobVmsDeleted, what, todo))
}

fn damage_problem(state: &ClusterState, repository: &BackupRepository) -> Option<Problem> {
    let damage = repository.damage.as_ref()?;
    // A failed verification has its own problem, which includes the remedy.
    let is_failed_verification = |task: &BackupTask| {
        task.repository == repository.id && matches!(task.work, BackupWork::Verify { .. }) && task.failure().is_some()
    };
    if state.backups.tasks_without_vm().any(is_failed_verification) {
        return None;
    }

    let name = &repository.name;
    let what = format!("repository {name} was found damaged: {}", damage.what);
    let todo = format!("check its storage, and run `pollux repo verify {name} --read 100`");
    Some(Problem::new(ProblemCode::RepositoryFailed, what, todo).named(name))
}

/// Reports a failed prune or verification. The failures of a job's backups and restore tests are reported with the job.
fn maintenance_problem(state: &ClusterState, task: &BackupTask) -> Option<Problem> {
    let verb = match task.work {
        BackupWork::Prune | BackupWork::PruneNow => "prune",
        BackupWork::Verify { .. } => "verify",
        BackupWork::Backup { .. } | BackupWork::RestoreTest { .. } | BackupWork::Rollback { .. } => return None,
    };
    let (_, reason) = task.failure()?;

    let repository = state.backups.repository_name(task.repository);
    let what = format!("{} has failed: {reason}", state.describe_backup_task(task));
    let todo = format!("fix the cause, and run `pollux repo {verb} {repository}`");
    Some(Problem::new(ProblemCode::RepositoryFailed, what, todo).named(repository))
}

/// Reports that a backup's spot check found changed data which changed block tracking had not recorded.
/// It lasts until the VM's next backup to that repository.
fn untracked_problem(state: &ClusterState, task: &BackupTask) -> Option<Problem> {
    let report = task.report().filter(|report| report.untracked_bytes > 0)?;
    let vm = task.vm?;
    if state.backups.last_backup(vm, task.repository)?.backup != report.backup {
        return None;
    }

    let bytes = ByteSize(report.untracked_bytes).display().iec();
    let vm = vm_name(state, vm);
    let what = format!(
        "up to {bytes} of VM {vm} had changed without being tracked; its last backup is complete, but earlier ones may \
         differ there"
    );
    let todo = "a disk may be corrupting data: run `pollux volume verify` on the VM's volumes, and report a bug if the \
                replicas agree";
    Some(Problem::new(ProblemCode::UntrackedChanges, what, todo).vms([vm]))
}
