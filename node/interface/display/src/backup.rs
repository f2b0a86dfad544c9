//! Backup jobs in words.

use pollux_api::BackupJobView;

/// VMs that are named; more are counted.
const NAMED_MAX: usize = 3;

fn names(vms: &[String]) -> String {
    if vms.len() > NAMED_MAX { format!("{} VMs", vms.len()) } else { vms.join(", ") }
}

/// Its VMs, such as `all but scratch`.
#[must_use]
pub fn job_vms(job: &BackupJobView) -> String {
    match (job.vms.all, &job.vms.names[..]) {
        (true, []) => "all".to_owned(),
        (false, []) => "none".to_owned(),
        (true, excluded) => format!("all but {}", names(excluded)),
        (false, included) => names(included),
    }
}

/// Its schedule with its time zone, and whether it tests its backups.
#[must_use]
pub fn job_schedule(job: &BackupJobView) -> String {
    format!("{} {}{}", job.schedule, job.zone, if job.prove.is_some() { ", with restore test" } else { "" })
}

/// Its state, such as `failed: web`.
#[must_use]
pub fn job_state(job: &BackupJobView) -> String {
    let states = [
        job.paused.then(|| "paused".to_owned()),
        (!job.failed.is_empty()).then(|| format!("failed: {}", names(&job.failed))),
        (!job.overdue.is_empty()).then(|| format!("overdue: {}", names(&job.overdue))),
        (!job.deleted_vms.is_empty()).then(|| format!("deleted: {}", names(&job.deleted_vms))),
        (job.pending > 0).then(|| format!("{} pending", job.pending)),
    ];
    states.into_iter().flatten().reduce(|all, one| format!("{all}; {one}")).unwrap_or_else(|| "ok".to_owned())
}
