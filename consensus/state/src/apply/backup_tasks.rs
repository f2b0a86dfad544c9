//! Queues backup tasks, gives each its turn, and records the results.

use alloc::{format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier, backup_settings::check_restore_test};
use crate::{
    ClusterState, UnixMs,
    backup::{BackupJobId, BackupTask, BackupTaskId, BackupTaskResult, BackupTaskTerm, BackupWork, RepositoryId},
    command::{ApplyOutcome, Refusal},
    feature_level::BACKUP_INVENTORY_SINCE,
    id::{Incarnation, NodeId, Owner, VmId},
    limits::{BACKUP_ATTEMPTS_MAX, BACKUP_TASKS_MAX, NAME_MAX, REPOSITORY_TASKS_MAX},
    node::Node,
    text_sanitizing::{clip, sanitize},
    vm::Vm,
};

impl ClusterState {
    /// The host that is to run a task: the VM's for a backup. Other work stays on `task.node`, which queued or last
    /// claimed it, if that is a host that is up; otherwise any such host takes it.
    #[must_use]
    pub fn backup_task_host(&self, task: &BackupTask) -> Option<NodeId> {
        if task.is_backup() {
            return self.vms.get(&task.vm?).map(Vm::location);
        }

        let is_up = |node: &Node| {
            !node.witness
                && node.incarnation != Incarnation::default()
                && !self.recorded_availability.down.contains(&node.id)
        };
        if let Some(node) = self.nodes.get(&task.node)
            && is_up(node)
        {
            return Some(node.id);
        }
        self.nodes.values().find(|node| is_up(node)).map(|node| node.id)
    }

    /// True if a daemon has claimed the task and, as far as the log knows, still works on it.
    #[must_use]
    pub fn is_backup_task_running(&self, task: &BackupTask) -> bool {
        let Some(runner) = task.runner else { return false };
        if task.ended.is_some() {
            return false;
        }
        let is_alive = self.is_current_incarnation(runner) && !self.recorded_availability.down.contains(&runner.node);
        // A backup belongs on the VM's host, so a claim lapses when the VM moves to another.
        is_alive && self.backup_task_host(task) == Some(runner.node)
    }

    /// The reason why a task cannot begin now.
    #[must_use]
    pub fn backup_task_blocker(&self, task: &BackupTask) -> Option<&'static str> {
        if task.is_backup()
            && let Some(vm) = task.vm.and_then(|vm| self.vms.get(&vm))
        {
            if self.recorded_availability.down.contains(&vm.location()) {
                return Some("the VM's host is down");
            }
            if vm.display_phase().migration().is_some() {
                return Some("the VM is migrating");
            }
            if self.restoring_volume_of(&vm.spec).is_some() || self.backups.is_rolling_back(vm.id) {
                return Some("the VM is being restored");
            }
        }

        let claimed = self.backups.tasks.find(BackupTaskTerm::Claimed);
        let mut in_repository = 0;
        for other in claimed.filter(|other| other.id != task.id && self.is_backup_task_running(other)) {
            if other.vm == task.vm && other.is_backup() && task.is_backup() {
                return Some("another backup of the VM is running");
            }
            if other.repository == task.repository {
                in_repository += 1;
                if other.work.is_prune() {
                    return Some("the repository is being pruned");
                }
            }
        }

        // A prune has no priority: behind one long backup it would hold up all the others. It needs the repository to
        // itself, so it waits until no other task runs there.
        let limit = if task.work.is_prune() { 1 } else { REPOSITORY_TASKS_MAX };
        if in_repository >= limit { Some("the repository is busy") } else { None }
    }

    /// A task in words: `the backup of VM web to vault`.
    #[must_use]
    pub fn describe_backup_task(&self, task: &BackupTask) -> String {
        let repository = self.backups.repository_name(task.repository);
        let vm = match task.vm.and_then(|vm| self.vms.get(&vm)) {
            Some(vm) => format!(" of VM {}", vm.spec.name),
            None => String::new(),
        };
        match task.work {
            BackupWork::Backup { .. } => format!("the backup{vm} to {repository}"),
            BackupWork::RestoreTest { backup, .. } => format!("the restore test of backup {:08x}{vm}", backup >> 32),
            BackupWork::Rollback { backup, .. } => format!("the rollback{vm} to backup {:08x}", backup >> 32),
            BackupWork::Prune | BackupWork::PruneNow => format!("the pruning of repository {repository}"),
            BackupWork::Verify { .. } => format!("the verification of repository {repository}"),
        }
    }
}

impl LogEntryApplier<'_> {
    /// Queues a backup of each of the job's VMs that has none pending. `due` is `None` for a run outside the schedule.
    pub(super) fn begin_backup_run(&mut self, id: BackupJobId, due: Option<UnixMs>) -> ApplyResult {
        let mut job = self.backup_job(id)?.clone();
        // Two leaders may both find the job due, and only one run may begin.
        if due.is_some_and(|due| {
            job.settings.paused || (self.safety_checks.one_run_per_due_time && due <= job.last_due_at)
        }) {
            return Err(Refusal::wrong_backup_state(format!(
                "this run of backup job {} has begun, or the job is paused",
                job.name
            )));
        }

        // A VM that has taken the name of one of the job's deleted VMs joins the job.
        self.state.add_replacements(&mut job);
        let is_pending = |vm: &Vm| {
            let mut tasks = self.state.backups.tasks_of(Some(vm.id));
            tasks.any(|task| task.job == Some(id) && task.is_backup() && task.ended.is_none())
        };
        let wanted = |vm: &&Vm| job.settings.vms.contains(vm.id) && !self.state.is_test_vm(vm) && !is_pending(vm);
        let vms: Vec<VmId> = self.state.vms.values().filter(wanted).map(|vm| vm.id).collect();
        self.reserve_backup_tasks(vms.len())?;

        let work = BackupWork::Backup { full: false, restore_test: job.settings.restore_test.clone() };
        for vm in &vms {
            self.insert_backup_task(job.settings.repository, Some(*vm), Some(id), work.clone());
        }
        if let Some(due) = due {
            self.advance_schedule(&mut job, due);
        }

        let count = if vms.len() == 1 { "1 VM".into() } else { format!("{} VMs", vms.len()) };
        self.record_event(EventSubject::default(), format!("backup job {} has begun, for {count}", job.name));
        self.state.backups.jobs.insert(id, job);
        Ok(ApplyOutcome::Done)
    }

    /// Queues a task outside any job. A request for the same work as a task that has not begun gets that task.
    pub(super) fn queue_backup_task(
        &mut self,
        repository: RepositoryId,
        vm: Option<VmId>,
        work: &BackupWork,
    ) -> ApplyResult {
        if let Some(vm) = vm {
            self.vm(vm)?;
        }
        match work {
            BackupWork::Backup { .. } if vm.is_none() => return Err(Refusal::invalid("vm", "a backup needs one")),
            BackupWork::Rollback { generation, pools, .. } => self.check_new_rollback(vm, *generation, pools)?,
            BackupWork::Verify { percent: 101.. } => return Err(Refusal::invalid("percent", "give 0 to 100")),
            BackupWork::Backup { restore_test: Some(settings), .. } | BackupWork::RestoreTest { settings, .. } => {
                check_restore_test(settings)?
            }
            BackupWork::Backup { restore_test: None, .. }
            | BackupWork::Prune
            | BackupWork::PruneNow
            | BackupWork::Verify { .. } => {}
        }

        let only_reads = match work {
            BackupWork::RestoreTest { .. } | BackupWork::Rollback { .. } => true,
            // Older daemons refuse to verify a read-only repository, and every node must reach the same outcome.
            BackupWork::Verify { .. } => self.state.level >= BACKUP_INVENTORY_SINCE,
            BackupWork::Backup { .. } | BackupWork::Prune | BackupWork::PruneNow => false,
        };
        if only_reads {
            self.repository(repository)?;
        } else {
            self.writable_repository(repository)?;
        }

        let is_same = |task: &BackupTask| task.repository == repository && task.job.is_none() && task.work == *work;
        if let Some(queued) = self.state.backups.tasks_of(vm).find(|task| is_same(task) && is_unclaimed(task)) {
            return Ok(ApplyOutcome::TaskQueued(queued.id));
        }
        self.reserve_backup_tasks(1)?;
        let id = self.insert_backup_task(repository, vm, None, work.clone());
        Ok(ApplyOutcome::TaskQueued(id))
    }

    pub(super) fn retry_backup_task(&mut self, id: BackupTaskId) -> ApplyResult {
        let failed = self.backup_task(id)?.clone();
        // A series is the same kind of work for the same VM, repository and job. A later task in it is the retry.
        let was_repeated =
            self.state.backups.tasks_of(failed.vm).any(|later| later.id > id && later.is_same_series(&failed));
        if failed.failure().is_none() || was_repeated {
            return Err(Refusal::wrong_backup_state(format!("task {} has not failed, or was repeated already", id.0)));
        }

        self.writable_repository(failed.repository)?;
        self.reserve_backup_tasks(1)?;
        let retry = self.insert_backup_task(failed.repository, failed.vm, failed.job, failed.work);
        if let Some(task) = self.state.backups.tasks.get_mut(&retry) {
            task.retries = failed.retries.saturating_add(1);
        }
        Ok(ApplyOutcome::TaskQueued(retry))
    }

    /// A daemon takes a task on. A task that was interrupted too often fails instead.
    pub(super) fn claim_backup_task(&mut self, id: BackupTaskId, incarnation: Incarnation) -> ApplyResult {
        let task = self.active_backup_task(id)?;
        let runner = Owner { node: self.proposal.proposer, incarnation };
        if !self.state.is_current_incarnation(runner) || self.state.backup_task_host(task) != Some(runner.node) {
            return Err(Refusal::wrong_backup_state(format!("task {} is not for {runner}", id.0)));
        }
        if let Some(blocker) = self.state.backup_task_blocker(task) {
            return Err(Refusal::wrong_backup_state(blocker));
        }

        // Each claim counts as an attempt, and a task is claimed again only after an interruption.
        if task.attempts >= BACKUP_ATTEMPTS_MAX {
            let reason = format!("it was interrupted {BACKUP_ATTEMPTS_MAX} times; see `pollux events`");
            self.end_backup_task(id, BackupTaskResult::Failed { code: "operation_failed".into(), reason })?;
        } else if let Some(task) = self.state.backups.tasks.get_mut(&id) {
            task.node = runner.node;
            task.runner = Some(runner);
            task.attempts += 1;
        }
        Ok(ApplyOutcome::Done)
    }

    pub(super) fn report_backup_task(
        &mut self,
        id: BackupTaskId,
        incarnation: Incarnation,
        result: &BackupTaskResult,
    ) -> ApplyResult {
        let runner = Owner { node: self.proposal.proposer, incarnation };
        // Another daemon may have claimed the task since. Only the latest claim may report a result.
        if self.active_backup_task(id)?.runner != Some(runner) {
            return Err(Refusal::wrong_backup_state(format!("task {} is not claimed by {runner}", id.0)));
        }

        let mut result = result.clone();
        if let BackupTaskResult::Failed { code, reason } = &mut result {
            *code = clip(code, NAME_MAX);
            *reason = sanitize(reason);
        }
        self.end_backup_task(id, result)
    }

    pub(super) fn cancel_backup_task(&mut self, id: BackupTaskId) -> ApplyResult {
        self.end_backup_task(id, BackupTaskResult::Cancelled)
    }

    pub(super) fn end_backup_task(&mut self, id: BackupTaskId, result: BackupTaskResult) -> ApplyResult {
        let task = BackupTask { ended: Some((self.proposal.at, result)), ..self.active_backup_task(id)?.clone() };
        self.forget_outdated_results(&task);
        self.state.backups.tasks.insert(id, task.clone());

        let how = match (task.succeeded_at(), task.failure()) {
            (Some(_), _) => "has succeeded".into(),
            (None, Some((_, reason))) => format!("has failed: {reason}"),
            (None, None) => "was cancelled".into(),
        };
        let subject = EventSubject { node: Some(task.node), vm: task.vm, ..EventSubject::default() };
        self.record_event(subject, format!("{} {how}", self.state.describe_backup_task(&task)));

        // Only a successful backup has a report. It may have extended the repository's S3 object locks.
        if let Some(report) = task.report() {
            if self.repository(task.repository).is_ok_and(|repository| repository.locked_until < report.locked_until)
                && let Some(repository) = self.state.backups.repositories.get_mut(&task.repository)
            {
                repository.locked_until = report.locked_until;
            }
            self.record_backup(&task)?;
            self.queue_restore_test(&task, report.backup);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Of each series of tasks, only the latest result and the latest success are kept. A series is the same kind of
    /// work for the same VM, repository and job.
    fn forget_outdated_results(&mut self, latest: &BackupTask) {
        let is_outdated = |old: &&BackupTask| {
            let is_last_success = old.succeeded_at().is_some() && latest.succeeded_at().is_none();
            old.ended.is_some() && old.is_same_series(latest) && !is_last_success
        };
        let outdated: Vec<_> = self.state.backups.tasks_of(latest.vm).filter(is_outdated).map(|old| old.id).collect();
        self.remove_tasks_by_id(&outdated);
    }

    /// Queues the restore test of a new backup. It replaces the test of an older one that has not begun.
    fn queue_restore_test(&mut self, task: &BackupTask, backup: u64) {
        let BackupWork::Backup { restore_test: Some(proof), .. } = &task.work else { return };
        let has_disks = task.vm.and_then(|vm| self.state.vms.get(&vm)).is_some_and(|vm| !vm.spec.disks.is_empty());
        // The test of a backup without disks fails. A job skips it; a user who asked for it gets that failure.
        if !has_disks && task.job.is_some() {
            return;
        }

        let is_waiting_test_of_job = |other: &&BackupTask| {
            let is_proof = matches!(other.work, BackupWork::RestoreTest { .. });
            is_proof && other.job.is_some() && other.job == task.job && is_unclaimed(other)
        };
        let waiting = self.state.backups.tasks_of(task.vm).find(is_waiting_test_of_job).map(|other| other.id);
        if let Some(waiting) = waiting {
            self.state.backups.tasks.remove(&waiting);
        }

        // Without room the test is left out, since the result of the backup must still be recorded.
        if self.reserve_backup_tasks(1).is_ok() {
            let work = BackupWork::RestoreTest { backup, settings: proof.clone() };
            self.insert_backup_task(task.repository, task.vm, task.job, work);
        }
    }

    fn backup_task(&self, id: BackupTaskId) -> Result<&BackupTask, Refusal> {
        self.state.backups.tasks.get(&id).ok_or(Refusal::NoSuchBackupTask(id))
    }

    pub(super) fn active_backup_task(&self, id: BackupTaskId) -> Result<&BackupTask, Refusal> {
        let task = self.backup_task(id)?;
        if task.ended.is_some() {
            Err(Refusal::wrong_backup_state(format!("task {} has already ended", id.0)))
        } else {
            Ok(task)
        }
    }

    /// Makes room for more tasks, by forgetting the oldest results.
    fn reserve_backup_tasks(&mut self, count: usize) -> Result<(), Refusal> {
        let tasks = &self.state.backups.tasks;
        let excess = (tasks.len() + count).saturating_sub(BACKUP_TASKS_MAX);
        let ended = tasks.values().filter(|task| task.ended.is_some());
        let oldest: Vec<_> = ended.take(excess).map(|task| task.id).collect();
        if oldest.len() < excess {
            return Err(Refusal::limit_reached("backup tasks", BACKUP_TASKS_MAX));
        }
        self.remove_tasks_by_id(&oldest);
        Ok(())
    }

    fn insert_backup_task(
        &mut self,
        repository: RepositoryId,
        vm: Option<VmId>,
        job: Option<BackupJobId>,
        work: BackupWork,
    ) -> BackupTaskId {
        self.state.backups.last_task += 1;
        let id = BackupTaskId(self.state.backups.last_task);
        let task = BackupTask {
            id,
            repository,
            vm,
            job,
            work,
            queued_at: self.proposal.at,
            node: self.proposal.proposer,
            runner: None,
            attempts: 0,
            retries: 0,
            ended: None,
        };
        self.state.backups.tasks.insert(id, task);
        id
    }

    /// Removes the tasks that match. Their runners stop.
    pub(super) fn remove_backup_tasks(&mut self, matches: impl Fn(&BackupTask) -> bool) {
        let ids: Vec<_> = self.state.backups.tasks.values().filter(|task| matches(task)).map(|task| task.id).collect();
        self.remove_tasks_by_id(&ids);
    }

    pub(super) fn remove_backup_tasks_of(&mut self, vm: VmId) {
        let ids: Vec<_> = self.state.backups.tasks_of(Some(vm)).map(|task| task.id).collect();
        self.remove_tasks_by_id(&ids);
    }

    fn remove_tasks_by_id(&mut self, ids: &[BackupTaskId]) {
        for id in ids {
            self.state.backups.tasks.remove(id);
        }
    }
}

/// True if the task is queued, and no daemon has ever claimed it.
fn is_unclaimed(task: &BackupTask) -> bool {
    task.ended.is_none() && task.attempts == 0
}
