//! Adds, changes and removes repositories and backup jobs.

use alloc::{collections::BTreeMap, format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    annotations::Annotations,
    backup::{
        BackupInventory, BackupJob, BackupJobId, BackupJobSettings, BackupRepository, RepositoryId, RepositorySettings,
        RestoreTestSettings, VmSelection,
    },
    command::{ApplyOutcome, BackupCommand, Refusal},
    feature_level::BACKUP_INVENTORY_SINCE,
    limits::{
        BACKUP_JOB_VMS_MAX, BACKUP_JOBS_MAX, BACKUP_OVERDUE_MS, BACKUP_SETTING_MAX, OBJECT_LOCK_MS, POOL_PATH_MAX,
        REPOSITORIES_MAX, REPOSITORY_TIMEOUT_MS, RESTORE_TEST_TIMEOUT_MS,
    },
    text_sanitizing::{duration, list},
    validation::check_name,
};

impl LogEntryApplier<'_> {
    pub(super) fn apply_backup_command(&mut self, command: &BackupCommand) -> ApplyResult {
        match command {
            BackupCommand::AddRepository { name, settings } => self.add_repository(name, settings),
            BackupCommand::ChangeRepository { repository, expected_settings, settings } => {
                self.change_repository(*repository, expected_settings, settings)
            }
            BackupCommand::RemoveRepository { repository } => self.remove_repository(*repository),
            BackupCommand::CreateBackupJob { name, settings } => self.create_backup_job(name, settings),
            BackupCommand::ChangeBackupJob { job, settings } => self.change_backup_job(*job, settings),
            BackupCommand::DeleteBackupJob { job } => self.delete_backup_job(*job),
            BackupCommand::BeginBackupRun { job, due } => self.begin_backup_run(*job, *due),
            BackupCommand::QueueBackupTask { repository, vm, work } => self.queue_backup_task(*repository, *vm, work),
            BackupCommand::RetryBackupTask { task } => self.retry_backup_task(*task),
            BackupCommand::ClaimBackupTask { task, incarnation } => self.claim_backup_task(*task, *incarnation),
            BackupCommand::EndBackupTask { task, incarnation, result } => {
                self.report_backup_task(*task, *incarnation, result)
            }
            BackupCommand::CancelBackupTask { task } => self.cancel_backup_task(*task),
            BackupCommand::RestoreVolume { name, size, pools, restore } => {
                self.restore_volume(name, *size, pools, restore)
            }
            BackupCommand::RecordRestored { volume, generation, units, failure } => {
                self.record_restored(*volume, *generation, units, failure.as_deref())
            }
            BackupCommand::RestoreVm { spec, home, desired, original, origin } => {
                self.restore_vm(spec, *home, *desired, *original, *origin)
            }
            BackupCommand::RollBackVm { vm, expected_generation, spec, volume_names, task } => {
                self.roll_back_vm(*vm, *expected_generation, spec, volume_names, *task)
            }
            BackupCommand::AdoptBackups { repository, expected_version, backups } => {
                self.adopt_backups(*repository, *expected_version, backups)
            }
            BackupCommand::ForgetBackups { repository, backups } => self.forget_backups(*repository, backups),
            BackupCommand::RecordRepositoryDamage { repository, damage } => {
                self.record_repository_damage(*repository, damage.as_ref())
            }
            BackupCommand::RewindBackupJob { job, expected_due_at } => self.rewind_backup_job(*job, *expected_due_at),
        }
    }

    pub(super) fn repository(&self, id: RepositoryId) -> Result<&BackupRepository, Refusal> {
        self.state.backups.repositories.get(&id).ok_or(Refusal::NoSuchRepository)
    }

    pub(super) fn writable_repository(&self, id: RepositoryId) -> Result<&BackupRepository, Refusal> {
        let repository = self.repository(id)?;
        if repository.settings.read_only {
            let name = &repository.name;
            let why =
                format!("repository {name} is read-only; use another, or `pollux repo set {name} --read-only=no`");
            return Err(Refusal::wrong_backup_state(why));
        }
        Ok(repository)
    }

    pub(super) fn backup_job(&self, id: BackupJobId) -> Result<&BackupJob, Refusal> {
        self.state.backups.jobs.get(&id).ok_or(Refusal::NoSuchBackupJob)
    }

    fn add_repository(&mut self, name: &str, settings: &RepositorySettings) -> ApplyResult {
        check_name("repository", name)?;
        self.check_repository(None, settings)?;
        let backups = &mut self.state.backups;
        if backups.repository_named(name).is_some() {
            return Err(Refusal::NameTaken(name.into()));
        }
        if backups.repositories.len() >= REPOSITORIES_MAX {
            return Err(Refusal::limit_reached("repositories", REPOSITORIES_MAX));
        }

        backups.last_id += 1;
        let id = RepositoryId(backups.last_id);
        let text = format!("repository {name} was added: {}", settings.location);
        let repository = BackupRepository {
            id,
            name: name.into(),
            settings: settings.clone(),
            added_at: self.proposal.at,
            locked_until: None,
            inventory: BackupInventory::default(),
            damage: None,
        };
        backups.repositories.insert(id, repository);
        self.done_with_event(text)
    }

    fn change_repository(
        &mut self,
        id: RepositoryId,
        expect: &RepositorySettings,
        settings: &RepositorySettings,
    ) -> ApplyResult {
        let old = self.repository(id)?;
        if old.settings != *expect {
            return Err(Refusal::wrong_backup_state(format!(
                "repository {} was changed in the meantime; try again",
                old.name
            )));
        }
        self.check_repository(Some(id), settings)?;
        // Nothing may write to it from now on. Jobs block the change, and only successful tasks are kept.
        if settings.read_only {
            self.check_no_jobs(old)?;
            self.remove_backup_tasks(|task| task.repository == id && task.succeeded_at().is_none());
        }

        let old = self.repository(id)?;
        let mut new = BackupRepository { settings: settings.clone(), ..old.clone() };

        // Objects that were written under another period, or by another cluster, may have shorter locks.
        let may_have_shorter_locks = self.state.level >= BACKUP_INVENTORY_SINCE
            && (old.settings.object_lock_ms != settings.object_lock_ms || old.settings.read_only != settings.read_only);
        // The cluster then no longer knows until when the objects are locked.
        if may_have_shorter_locks || old.settings.location != settings.location {
            new.locked_until = None;
        }

        let text = format!("repository {} was changed", new.name);
        self.state.backups.repositories.insert(id, new);
        self.done_with_event(text)
    }

    /// Checks the settings of the repository `id`, or of a new one if that is `None`.
    fn check_repository(&self, id: Option<RepositoryId>, settings: &RepositorySettings) -> Result<(), Refusal> {
        check_text("location", &settings.location, POOL_PATH_MAX)?;
        check_duration("timeout", settings.timeout_ms, &REPOSITORY_TIMEOUT_MS)?;
        if let Some(lock_ms) = settings.object_lock_ms {
            check_duration("lock", lock_ms, &OBJECT_LOCK_MS)?;
        }
        if settings.as_of.is_some() && !settings.read_only {
            return Err(Refusal::invalid("as-of", "a view of an earlier time is always read-only"));
        }

        // Two writable repositories must not share a location: each would be pruned without regard to the other's
        // backups.
        let is_twin = |other: &&BackupRepository| {
            let both_write = !settings.read_only && !other.settings.read_only;
            Some(other.id) != id && other.settings.location == settings.location && both_write
        };
        let Some(twin) = self.state.backups.repositories.values().find(is_twin) else { return Ok(()) };
        Err(Refusal::invalid("location", format!("it is repository {} already", twin.name)))
    }

    /// A repository that a job writes to can neither be removed nor become read-only.
    fn check_no_jobs(&self, repository: &BackupRepository) -> Result<(), Refusal> {
        let jobs = self.state.backups.jobs.values().filter(|job| job.settings.repository == repository.id);
        let names = list(jobs.map(|job| job.name.as_str()));
        if names.is_empty() {
            return Ok(());
        }
        Err(Refusal::wrong_backup_state(format!(
            "repository {} is the destination of backup job {names}; change or delete the job first",
            repository.name
        )))
    }

    fn remove_repository(&mut self, id: RepositoryId) -> ApplyResult {
        let repository = self.repository(id)?;
        self.check_no_jobs(repository)?;
        let name = repository.name.clone();
        if let Some((volume, _)) = self.state.restoring_volumes().find(|(_, restore)| restore.repository == id) {
            let why = format!("it is being restored from repository {name}; wait for that, or delete the volume");
            return Err(Refusal::wrong_volume_state(volume, why));
        }

        self.state.backups.repositories.remove(&id);
        self.remove_backup_tasks(|task| task.repository == id);
        self.done_with_event(format!("repository {name} was removed; its backups stay"))
    }

    fn create_backup_job(&mut self, name: &str, settings: &BackupJobSettings) -> ApplyResult {
        check_name("job", name)?;
        self.check_backup_job(settings)?;
        let backups = &mut self.state.backups;
        if backups.job_named(name).is_some() {
            return Err(Refusal::NameTaken(name.into()));
        }
        if backups.jobs.len() >= BACKUP_JOBS_MAX {
            return Err(Refusal::limit_reached("backup jobs", BACKUP_JOBS_MAX));
        }

        backups.last_id += 1;
        let id = BackupJobId(backups.last_id);
        let job = BackupJob {
            id,
            name: name.into(),
            settings: settings.clone(),
            // Only later due times are accepted, so a new job has missed no run.
            last_due_at: self.proposal.at,
            earlier_due_times: Vec::new(),
            deleted_vms: BTreeMap::new(),
        };
        backups.jobs.insert(id, job);
        self.done_with_event(format!("backup job {name} was created"))
    }

    fn change_backup_job(&mut self, id: BackupJobId, settings: &BackupJobSettings) -> ApplyResult {
        let old = self.backup_job(id)?;
        self.check_backup_job(settings)?;
        let mut new = BackupJob { settings: settings.clone(), ..old.clone() };

        // A new schedule has missed no run.
        let keeps_schedule = old.settings.schedule == settings.schedule
            && old.settings.time_zone == settings.time_zone
            && old.settings.paused == settings.paused;
        if !keeps_schedule {
            new.last_due_at = self.proposal.at;
            new.earlier_due_times.clear();
        }
        // The job stops waiting for replacements of deleted VMs that it no longer names.
        new.deleted_vms.retain(|vm, _| matches!(&settings.vms, VmSelection::Only(vms) if vms.contains(vm)));

        let text = format!("backup job {} was changed", new.name);
        self.state.backups.jobs.insert(id, new);
        // Drop the job's tasks for a repository or VM that it no longer has, and its restore tests if those
        // are now off.
        self.remove_backup_tasks(|task| {
            let is_still_covered =
                task.repository == settings.repository && task.vm.is_some_and(|vm| settings.vms.contains(vm));
            let is_still_wanted = task.is_backup() || settings.restore_test.is_some();
            task.job == Some(id) && !(is_still_covered && is_still_wanted)
        });
        self.done_with_event(text)
    }

    fn check_backup_job(&self, settings: &BackupJobSettings) -> Result<(), Refusal> {
        self.writable_repository(settings.repository)?;
        // `managed_by` follows the same rules as that of a VM.
        Annotations { managed_by: settings.managed_by.clone(), ..Annotations::default() }.validate()?;
        let (VmSelection::AllExcept(vms) | VmSelection::Only(vms)) = &settings.vms;
        if vms.len() > BACKUP_JOB_VMS_MAX {
            return Err(Refusal::invalid("vms", format!("a job names at most {BACKUP_JOB_VMS_MAX}; use `all`")));
        }
        for (what, text) in
            [("schedule", &settings.schedule), ("zone", &settings.time_zone), ("keep", &settings.retention)]
        {
            check_text(what, text, BACKUP_SETTING_MAX)?;
        }
        check_duration("overdue-after", settings.overdue_after_ms, &BACKUP_OVERDUE_MS)?;
        if let Some(proof) = &settings.restore_test {
            check_restore_test(proof)?;
        }
        Ok(())
    }

    /// Older versions left a job's backups unprotected unless told otherwise, so that setting shows no intent.
    pub(crate) fn protect_backups_of_all_jobs(&mut self) {
        let jobs: Vec<_> = self.state.backups.jobs.keys().copied().collect();
        for id in jobs {
            if let Some(job) = self.state.backups.jobs.get_mut(&id) {
                job.settings.protects_backups = true;
            }
        }
    }

    fn delete_backup_job(&mut self, id: BackupJobId) -> ApplyResult {
        let text = format!("backup job {} was deleted; its backups stay", self.backup_job(id)?.name);
        self.state.backups.jobs.remove(&id);
        self.remove_backup_tasks(|task| task.job == Some(id));
        self.done_with_event(text)
    }

    pub(super) fn done_with_event(&mut self, text: String) -> ApplyResult {
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }
}

pub(super) fn check_restore_test(proof: &RestoreTestSettings) -> Result<(), Refusal> {
    check_duration("prove-timeout", proof.timeout_ms, &RESTORE_TEST_TIMEOUT_MS)?;
    if let Some(check) = &proof.check {
        check_text("check", check, BACKUP_SETTING_MAX)?;
    }
    Ok(())
}

fn check_text(what: &str, text: &str, max: usize) -> Result<(), Refusal> {
    if text.is_empty() || text.len() > max || text.chars().any(char::is_control) {
        return Err(Refusal::invalid(what, format!("give one line of 1 to {max} bytes")));
    }
    Ok(())
}

fn check_duration(what: &str, ms: u64, allowed: &core::ops::RangeInclusive<u64>) -> Result<(), Refusal> {
    if allowed.contains(&ms) {
        return Ok(());
    }
    let given = duration(ms);
    let min = duration(*allowed.start());
    let max = duration(*allowed.end());
    Err(Refusal::invalid(what, format!("{given}; give {min} to {max}")))
}
