//! Backup jobs.

use serde::{Deserialize, Serialize};

use crate::ProveBackup;

/// The default retention policy.
pub const KEEP_DEFAULT: &str = "7d,4w,12m";
/// The default time after which an unfinished backup is reported, in milliseconds.
pub const OVERDUE_AFTER_MS_DEFAULT: u64 = 6 * 3_600_000;

/// Request to back up a set of VMs on a schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateBackupJob {
    pub name: String,
    /// Its settings. `vms` and `schedule` are required.
    pub settings: SetBackupJob,
}

/// Settings of a backup job. Omitted ones stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SetBackupJob {
    /// The destination; by default the only writable repository.
    pub repository: Option<String>,
    pub vms: Option<BackupJobVms>,
    /// The times of its runs, such as `02:00`, `mon-fri 12:00,22:30` or `every 4h`.
    pub schedule: Option<String>,
    /// The time zone of the schedule and of the retention policy, such as `Europe/Berlin`; by default `UTC`.
    pub zone: Option<String>,
    /// The numbers of last, hourly, daily, weekly, monthly and yearly backups to keep; by default `7d,4w,12m`.
    pub keep: Option<String>,
    /// Test the restore of each backup.
    pub prove: Option<bool>,
    /// The command of that test; empty: none.
    pub check: Option<String>,
    /// The time limit of that test, in milliseconds.
    pub prove_timeout_ms: Option<u64>,
    /// Begin no runs by the schedule.
    pub paused: Option<bool>,
    /// The time after which an unfinished backup is reported, in milliseconds; by default six hours.
    pub overdue_after_ms: Option<u64>,
    /// Only admins without limits may delete its backups; by default `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protect_backups: Option<bool>,
    /// The site whose files define it.
    pub managed_by: Option<String>,
}

/// The VMs of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct BackupJobVms {
    /// All present and future VMs, except for those in `names`.
    pub all: bool,
    /// The VMs that are included or, with `all`, excluded.
    pub names: Vec<String>,
}

/// A schedule on which a set of VMs is backed up to one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackupJobView {
    pub name: String,
    pub repository: String,
    pub vms: BackupJobVms,
    /// The times of its runs.
    pub schedule: String,
    /// Its time zone.
    pub zone: String,
    /// Its retention policy.
    pub keep: String,
    /// The restore test that follows each backup.
    pub prove: Option<ProveBackup>,
    /// It begins no runs by the schedule.
    pub paused: bool,
    /// The time after which an unfinished backup is reported, in milliseconds.
    pub overdue_after_ms: u64,
    /// Only admins without limits may delete its backups.
    #[serde(default)]
    pub protect_backups: bool,
    /// The site whose files define it; empty: none.
    #[serde(default)]
    pub managed_by: String,
    /// The time of its next run.
    pub next_run: Option<u64>,
    /// The time of its newest backup.
    pub last_success: Option<u64>,
    /// The number of its tasks that have not ended.
    pub pending: u64,
    /// The VMs whose last backup or restore test has failed.
    pub failed: Vec<String>,
    /// The VMs whose backup is overdue.
    pub overdue: Vec<String>,
    /// The VMs that it names, but that were deleted and not replaced.
    #[serde(default)]
    pub deleted_vms: Vec<String>,
}
