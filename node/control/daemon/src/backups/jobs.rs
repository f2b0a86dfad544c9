//! API handlers for backup jobs.

use std::collections::BTreeSet;

use pollux_api::{
    ApiError, BackupJobView, BackupJobVms, CreateBackupJob, ErrorCode, KEEP_DEFAULT, OVERDUE_AFTER_MS_DEFAULT,
    ProveBackup, SetBackupJob,
};
use pollux_backup::{RetentionPolicy, Schedule, time_zone};
use pollux_http::{BackupJobs, blocking};
use pollux_state::{
    BackupCommand, ClusterState, UnixMs,
    backup::{BackupJob, BackupJobSettings, BackupTask, VmSelection},
    feature_level::QUOTAS_SINCE,
};

use super::{api::proof, problems::JobStatus, workers::destination};
use crate::{
    name_lookup::{find_vm, not_found},
    services::BackupService,
    vms::spec_conversions::vm_name,
};

impl BackupJobs for BackupService {
    async fn backup_jobs(&self) -> Result<Vec<BackupJobView>, ApiError> {
        let state = self.cluster.applied();
        let now = self.cluster.wall.now();
        let mut jobs: Vec<_> =
            blocking(move || JobStatus::of_all(&state, now).map(|status| view(&state, &status, now)).collect()).await?;
        jobs.sort_by(|left: &BackupJobView, right| left.name.cmp(&right.name));
        Ok(jobs)
    }

    async fn create_backup_job(&self, request: CreateBackupJob) -> Result<BackupJobView, ApiError> {
        let state = self.cluster.current_state().await;
        let CreateBackupJob { name, settings: given } = request;
        if given.vms.is_none() || given.schedule.is_none() {
            return Err(
                ApiError::invalid("a backup job needs VMs and a schedule").hint("give --vms, and --at or --every")
            );
        }
        let settings = blocking(move || new_settings(&state, given)).await??;
        self.cluster.propose(BackupCommand::CreateBackupJob { name: name.clone(), settings }.into()).await?;
        self.job_view(&name).await
    }

    async fn plan_backup_job(&self, request: CreateBackupJob) -> Result<BackupJobView, ApiError> {
        let state = self.cluster.current_state().await;
        let now = self.cluster.wall.now();
        blocking(move || {
            let settings = new_settings(&state, request.settings)?;
            Ok(settings_view(&state, request.name, settings, now))
        })
        .await?
    }

    async fn set_backup_job(&self, name: &str, request: SetBackupJob) -> Result<BackupJobView, ApiError> {
        let state = self.cluster.current_state().await;
        let BackupJob { id: job, settings, .. } = find_job(&state, name)?.clone();
        let settings = blocking(move || changed(&state, settings, request)).await??;
        self.cluster.propose(BackupCommand::ChangeBackupJob { job, settings }.into()).await?;
        self.job_view(name).await
    }

    async fn run_backup_job(&self, name: &str) -> Result<BackupJobView, ApiError> {
        let job = find_job(&*self.cluster.current_state().await, name)?.id;
        self.cluster.propose(BackupCommand::BeginBackupRun { job, due: None }.into()).await?;
        self.job_view(name).await
    }

    async fn delete_backup_job(&self, name: &str) -> Result<BackupJobView, ApiError> {
        let job = find_job(&*self.cluster.current_state().await, name)?.id;
        let view = self.job_view(name).await?;
        self.cluster.propose(BackupCommand::DeleteBackupJob { job }.into()).await?;
        Ok(view)
    }
}

impl BackupService {
    async fn job_view(&self, name: &str) -> Result<BackupJobView, ApiError> {
        let missing = || {
            ApiError::unknown(format!("backup job {name} is not known on this node"))
                .hint("see `pollux backup job list`")
        };
        self.backup_jobs().await?.into_iter().find(|job| job.name == name).ok_or_else(missing)
    }
}

fn find_job<'a>(state: &'a ClusterState, name: &str) -> Result<&'a BackupJob, ApiError> {
    let names = state.backups.jobs.values().map(|job| job.name.as_str());
    let missing = || not_found(ErrorCode::BackupJobNotFound, "backup job", name, names, "pollux backup job list");
    state.backups.job_named(name).ok_or_else(missing)
}

fn new_settings(state: &ClusterState, given: SetBackupJob) -> Result<BackupJobSettings, ApiError> {
    let defaults = BackupJobSettings {
        repository: destination(state, given.repository.as_deref())?,
        vms: VmSelection::Only(BTreeSet::new()),
        schedule: String::new(),
        time_zone: "UTC".into(),
        retention: KEEP_DEFAULT.into(),
        restore_test: None,
        paused: false,
        overdue_after_ms: OVERDUE_AFTER_MS_DEFAULT,
        protects_backups: state.level >= QUOTAS_SINCE,
        managed_by: String::new(),
    };
    changed(state, defaults, given)
}

/// The settings after a change, in their normal forms. It reads the host's time zone database.
fn changed(state: &ClusterState, old: BackupJobSettings, change: SetBackupJob) -> Result<BackupJobSettings, ApiError> {
    let invalid =
        |what: &str, error: &dyn std::fmt::Display| ApiError::invalid(format!("the job's {what} is invalid: {error}"));
    let schedule: Schedule =
        change.schedule.unwrap_or(old.schedule).parse().map_err(|error| invalid("schedule", &error))?;
    let zone = time_zone(&change.zone.unwrap_or(old.time_zone)).map_err(|error| invalid("time zone", &error))?;
    let keep: RetentionPolicy =
        change.keep.unwrap_or(old.retention).parse().map_err(|error| invalid("retention policy", &error))?;
    let repository = match change.repository {
        Some(name) => destination(state, Some(&name))?,
        None => old.repository,
    };
    let vms = match change.vms {
        Some(vms) => selection(state, &vms)?,
        None => old.vms,
    };

    // A check or a timeout turns restore tests on, unless the request says otherwise.
    let has_details = change.check.as_ref().is_some_and(|check| !check.is_empty()) || change.prove_timeout_ms.is_some();
    let restore_test = if change.prove.unwrap_or(old.restore_test.is_some() || has_details) {
        let timeout_ms = change.prove_timeout_ms.or(old.restore_test.as_ref().map(|proof| proof.timeout_ms));
        let check = change.check.or(old.restore_test.and_then(|proof| proof.check));
        Some(proof(ProveBackup { check, timeout_ms }))
    } else {
        None
    };

    Ok(BackupJobSettings {
        repository,
        vms,
        schedule: schedule.to_string(),
        time_zone: zone.iana_name().unwrap_or("UTC").into(),
        retention: keep.to_string(),
        restore_test,
        paused: change.paused.unwrap_or(old.paused),
        overdue_after_ms: change.overdue_after_ms.unwrap_or(old.overdue_after_ms),
        protects_backups: change.protect_backups.unwrap_or(old.protects_backups),
        managed_by: change.managed_by.unwrap_or(old.managed_by),
    })
}

fn selection(state: &ClusterState, vms: &BackupJobVms) -> Result<VmSelection, ApiError> {
    let ids = vms.names.iter().map(|name| Ok(find_vm(state, name)?.id)).collect::<Result<BTreeSet<_>, ApiError>>()?;
    match (vms.all, ids.is_empty()) {
        (true, _) => Ok(VmSelection::AllExcept(ids)),
        (false, false) => Ok(VmSelection::Only(ids)),
        (false, true) => Err(ApiError::invalid("the job has no VMs").hint("name them, or give `all`")),
    }
}

fn view(state: &ClusterState, status: &JobStatus<'_>, now: UnixMs) -> BackupJobView {
    let vms_of = |tasks: &[&BackupTask]| -> Vec<String> {
        let names: BTreeSet<String> = tasks.iter().filter_map(|task| Some(vm_name(state, task.vm?))).collect();
        names.into_iter().collect()
    };

    // The job as its next run will see it.
    let mut job = status.job.clone();
    state.add_replacements(&mut job);
    BackupJobView {
        deleted_vms: job.deleted_vms.into_values().collect(),
        last_success: status.last_success,
        pending: status.pending,
        failed: vms_of(&status.failed),
        overdue: vms_of(&status.overdue),
        // The log accepts only runs after the last one, even if this node's clock is behind that.
        ..settings_view(state, job.name, job.settings, now.max(job.last_due_at))
    }
}

/// A job that has never run, and is next due `after` this time.
fn settings_view(state: &ClusterState, name: String, settings: BackupJobSettings, after: UnixMs) -> BackupJobView {
    let BackupJobSettings {
        repository,
        vms,
        schedule,
        time_zone: zone,
        retention: keep,
        restore_test,
        paused,
        overdue_after_ms,
        protects_backups,
        managed_by,
    } = settings;
    let (VmSelection::AllExcept(ids) | VmSelection::Only(ids)) = &vms;
    let names = ids.iter().filter_map(|id| Some(state.vms.get(id)?.spec.name.clone())).collect();
    let next_run = if paused { None } else { next_run(&schedule, &zone, after) };
    BackupJobView {
        name,
        repository: state.backups.repository_name(repository).into(),
        vms: BackupJobVms { all: matches!(vms, VmSelection::AllExcept(_)), names },
        next_run,
        schedule,
        zone,
        keep,
        prove: restore_test
            .map(|restore_test| ProveBackup { check: restore_test.check, timeout_ms: Some(restore_test.timeout_ms) }),
        paused,
        overdue_after_ms,
        protect_backups: protects_backups,
        managed_by,
        last_success: None,
        pending: 0,
        failed: Vec::new(),
        overdue: Vec::new(),
        deleted_vms: Vec::new(),
    }
}

/// `None` also if this host cannot read the schedule or does not know the time zone.
fn next_run(schedule: &str, zone: &str, after: UnixMs) -> Option<UnixMs> {
    let schedule: Schedule = schedule.parse().ok()?;
    schedule.next_due(after, &time_zone(zone).ok()?)
}
