//! Backup repositories, jobs and tasks (ADR 0054).
//!
//! The repository is the catalog of backups. The log has the tasks that are under way, the latest results, and an
//! inventory by which the cluster notices a backup that has vanished (ADR 0064).
//!
//! ```text
//!   QueueBackupTask, BeginBackupRun          ClaimBackupTask           EndBackupTask
//!   -------------------------------> queued ----------------> running --------------> ended
//!                                                              |   ^
//!                                                              '---' ClaimBackupTask, after an interruption
//! ```

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::mem::{Discriminant, discriminant};

use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    collections::{Indexed, IndexedTable, Table},
    id::{Generation, NodeId, Owner, PoolId, VmId},
    limits::BACKUP_CLOCK_SKEW_MS_MAX,
    vm::Vm,
};

pub use crate::backup_ids::{BackupIdentity, BackupJobId, BackupTaskId, RepositoryId, SecretsId};

/// The cluster's backup repositories, jobs and tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backups {
    pub repositories: Table<RepositoryId, BackupRepository>,
    pub jobs: Table<BackupJobId, BackupJob>,
    /// The tasks that have not ended. Of each series, also the last one that has, and the last success.
    pub tasks: IndexedTable<BackupTaskId, BackupTask>,
    /// The highest ID of any repository or job so far.
    pub last_id: u64,
    /// The highest task ID so far.
    pub last_task: u64,
}

/// A place where backups are stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRepository {
    pub id: RepositoryId,
    /// Unique in the cluster.
    pub name: String,
    pub settings: RepositorySettings,
    /// The time at which it was added.
    #[serde(rename = "added")]
    pub added_at: UnixMs,
    /// The time until which its objects are known to be locked.
    pub locked_until: Option<UnixMs>,
    /// The backups that it must have. None are added while it is read-only.
    #[serde(default, skip_serializing_if = "BackupInventory::is_unused")]
    pub inventory: BackupInventory,
    /// The damage that was last found in it, until a verification passes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<RepositoryDamage>,
}

/// Damage in a repository. It counts even if it was repaired, because the storage has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryDamage {
    /// The worst finding.
    pub what: String,
    /// The IDs of the backups that cannot be restored whole.
    pub backups: BTreeSet<u64>,
}

/// The backups that the cluster has made or found in a repository, and has not deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInventory {
    /// The backups, by their IDs.
    pub backups: IndexedTable<u64, RecordedBackup>,
    /// Rises whenever backups are forgotten. A listing from before that may have some that are deleted by now.
    pub version: u64,
}

/// The facts by which a user recognizes a backup that is gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedBackup {
    /// The VM's name at that time.
    pub vm: String,
    /// The moment that its disks show.
    pub time: UnixMs,
    /// Its VM. `None`: an older version recorded it, and no prune or verification has looked at it since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<BackupIdentity>,
}

/// The properties by which recorded backups are indexed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordedBackupTerm {
    /// Its VM.
    Of(BackupIdentity),
    /// Its time, if its VM is not recorded.
    Unidentified(UnixMs),
}

impl Indexed for RecordedBackup {
    type Term = RecordedBackupTerm;

    fn terms(&self) -> Vec<RecordedBackupTerm> {
        Vec::from([self.identity.map_or(RecordedBackupTerm::Unidentified(self.time), RecordedBackupTerm::Of)])
    }
}

/// The backup from which a VM is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOrigin {
    /// The VM that was backed up.
    pub identity: BackupIdentity,
    pub repository: RepositoryId,
    /// The moment that its disks show.
    pub time: UnixMs,
}

/// The settings of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySettings {
    /// A directory or an S3 address, in restic's syntax.
    pub location: String,
    /// Its key and credentials.
    pub secrets: SecretsId,
    /// Somebody has shown that they have a copy of the recovery key.
    pub key_confirmed: bool,
    /// This cluster changes nothing in it.
    pub read_only: bool,
    /// The time for which S3 Object Lock protects each backup, in milliseconds.
    pub object_lock_ms: Option<u64>,
    /// The earlier time as of which a versioned bucket is read.
    pub as_of: Option<UnixMs>,
    /// The time after which unresponsive storage counts as failed, in milliseconds.
    pub timeout_ms: u64,
    /// An admin has accepted that its directory is in memory, or on the file system of a pool.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub allows_unsafe_storage: bool,
}

/// Backups on a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupJob {
    pub id: BackupJobId,
    /// Unique in the cluster.
    pub name: String,
    pub settings: BackupJobSettings,
    /// The due time of its last run, or a later change of its schedule. Only a later run is accepted.
    #[serde(rename = "last_due")]
    pub last_due_at: UnixMs,
    /// The latest values that `last_due_at` had before, oldest first. It returns to one if a wrong clock has set it.
    #[serde(rename = "earlier_dues", default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_due_times: Vec<UnixMs>,
    /// The VMs that it names and that were deleted, with their last names. A VM that takes such a name joins the job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deleted_vms: BTreeMap<VmId, String>,
}

/// The settings of a job. The daemon, which has the parsers, checks the texts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupJobSettings {
    pub repository: RepositoryId,
    /// The VMs to back up.
    pub vms: VmSelection,
    /// The times of its runs.
    pub schedule: String,
    /// The time zone of the schedule and of the retention policy.
    #[serde(rename = "zone")]
    pub time_zone: String,
    #[serde(rename = "keep")]
    pub retention: String,
    /// The restore test that follows each backup.
    #[serde(rename = "proof")]
    pub restore_test: Option<RestoreTestSettings>,
    /// It begins no runs by itself.
    pub paused: bool,
    /// The time after which an unfinished backup is reported, in milliseconds.
    pub overdue_after_ms: u64,
    /// Only admins without limits may delete its backups.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub protects_backups: bool,
    /// As [`crate::annotations::Annotations::managed_by`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub managed_by: String,
}

/// The VMs of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmSelection {
    /// All present and future VMs but these.
    AllExcept(BTreeSet<VmId>),
    /// These VMs.
    Only(BTreeSet<VmId>),
}

/// The conditions under which a restore test passes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTestSettings {
    /// A command that must succeed in the guest. Without one, its guest agent must respond.
    pub check: Option<String>,
    /// The time that the guest has for that, in milliseconds.
    pub timeout_ms: u64,
}

/// Work on a repository, which outlives the daemon that runs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTask {
    pub id: BackupTaskId,
    pub repository: RepositoryId,
    /// The VM, for a backup, its restore test or a rollback.
    pub vm: Option<VmId>,
    /// The job that it belongs to.
    pub job: Option<BackupJobId>,
    /// The work to do.
    pub work: BackupWork,
    /// The time at which it was queued.
    #[serde(rename = "queued")]
    pub queued_at: UnixMs,
    /// The node that queued it, or last claimed it.
    pub node: NodeId,
    /// The daemon that last claimed it.
    pub runner: Option<Owner>,
    /// The number of claims.
    pub attempts: u8,
    /// The number of failed tasks that it repeats.
    pub retries: u8,
    /// The time of its end, and the result.
    pub ended: Option<(UnixMs, BackupTaskResult)>,
}

/// The kinds of tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupWork {
    /// Back up the VM.
    Backup {
        /// Read the unchanged blocks, too.
        full: bool,
        /// The restore test that follows a success.
        #[serde(rename = "proof")]
        restore_test: Option<RestoreTestSettings>,
    },
    /// Boot a backup as a temporary VM.
    #[serde(rename = "Prove")]
    RestoreTest {
        /// The backup's ID.
        backup: u64,
        /// The conditions.
        #[serde(rename = "proof")]
        settings: RestoreTestSettings,
    },
    /// Restore a backup into new volumes, and then give those to the VM in place of its own.
    Rollback {
        /// The backup's ID.
        backup: u64,
        /// The VM's generation at the time of the request. Another one means that its guest has run since.
        generation: Generation,
        /// The pools of the new volumes; empty: the runner chooses.
        pools: Vec<PoolId>,
    },
    /// Free the space of deleted backups.
    Prune,
    /// The same, without the delay that protects running restores.
    PruneNow,
    /// Look for damage.
    Verify {
        /// The share of the data that is read.
        percent: u8,
    },
}

/// The end of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupTaskResult {
    /// The backup is complete.
    BackedUp(BackupReport),
    /// The restore test has passed, the rollback is done, or the verification has found every backup complete.
    Passed,
    /// The repository is pruned.
    Pruned {
        /// The data that backups need, in bytes.
        used_bytes: u64,
        /// The data that was deleted, in bytes.
        deleted_bytes: u64,
        /// The data that a later prune deletes, in bytes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pending_bytes: Option<u64>,
    },
    /// It has failed.
    Failed {
        /// The API's error code.
        code: String,
        /// The cause, and the remedy.
        reason: String,
    },
    /// A user has cancelled it.
    Cancelled,
}

/// The figures of a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// Its ID in the repository.
    pub backup: u64,
    /// The moment that its disks show.
    pub time: UnixMs,
    /// The guest's file systems were frozen.
    pub quiesced: bool,
    /// The data that was read from the volumes, in bytes.
    pub read_bytes: u64,
    /// The space that it added to the repository, in bytes.
    pub added_bytes: u64,
    /// The data that had changed without being tracked, in bytes. The backup has it.
    pub untracked_bytes: u64,
    /// The new end of the repository's object locks.
    pub locked_until: Option<UnixMs>,
}

/// The properties by which tasks are indexed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupTaskTerm {
    /// It has not ended.
    Active,
    /// It has not ended, and was claimed.
    Claimed,
    /// It has failed.
    Failed,
    /// Its VM; `None` for the maintenance of repositories.
    Vm(Option<VmId>),
}

impl Indexed for BackupTask {
    type Term = BackupTaskTerm;

    fn terms(&self) -> Vec<BackupTaskTerm> {
        let mut terms = Vec::from([BackupTaskTerm::Vm(self.vm)]);
        if self.ended.is_none() {
            terms.push(BackupTaskTerm::Active);
            // A task gets its runner when a node claims it.
            if self.runner.is_some() {
                terms.push(BackupTaskTerm::Claimed);
            }
        }
        if self.failure().is_some() {
            terms.push(BackupTaskTerm::Failed);
        }
        terms
    }
}

impl VmSelection {
    /// True if it includes this VM.
    #[must_use]
    pub fn contains(&self, vm: VmId) -> bool {
        match self {
            Self::AllExcept(excluded) => !excluded.contains(&vm),
            Self::Only(included) => included.contains(&vm),
        }
    }
}

impl BackupInventory {
    /// True if it has never had a backup.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.backups.is_empty() && self.version == 0
    }
}

impl BackupRepository {
    /// The time of the newest backup of a VM that the inventory has, and that is not known to be damaged.
    fn newest_recorded(&self, vm: BackupIdentity) -> Option<UnixMs> {
        let backups = &self.inventory.backups;
        let is_intact = |id: &u64| self.damage.as_ref().is_none_or(|damage| !damage.backups.contains(id));
        let intact = backups.find_keys(RecordedBackupTerm::Of(vm)).into_iter().filter(is_intact);
        intact.filter_map(|id| Some(backups.get(&id)?.time)).max()
    }

    /// True if it may have a backup of this time that [`Self::newest_recorded`] cannot find.
    fn may_have_unidentified(&self, vm: BackupIdentity, time: UnixMs) -> bool {
        let BackupInventory { backups, version } = &self.inventory;
        if backups.find(RecordedBackupTerm::Unidentified(time)).next().is_some() {
            return true;
        }
        // The inventory lacks the backups of older versions and of other clusters until it adopts them. Their absence
        // says nothing, unless backups have been deleted.
        *version == 0 && !backups.find(RecordedBackupTerm::Of(vm)).any(|backup| backup.time == time)
    }
}

impl BackupJob {
    /// True if its last run is so far after `now` that one of the two comes from a wrong clock.
    #[must_use]
    pub const fn is_ahead_of(&self, now: UnixMs) -> bool {
        self.last_due_at > now.saturating_add(BACKUP_CLOCK_SKEW_MS_MAX)
    }
}

impl BackupWork {
    /// True if it needs the repository for itself.
    #[must_use]
    pub const fn is_prune(&self) -> bool {
        matches!(self, Self::Prune | Self::PruneNow)
    }

    /// The backup that it reads.
    #[must_use]
    pub const fn source(&self) -> Option<u64> {
        match self {
            Self::RestoreTest { backup, .. } | Self::Rollback { backup, .. } => Some(*backup),
            Self::Backup { .. } | Self::Prune | Self::PruneNow | Self::Verify { .. } => None,
        }
    }

    /// Its kind, in which the two ways to prune do not differ.
    #[must_use]
    pub fn kind(&self) -> Discriminant<Self> {
        if self.is_prune() { discriminant(&Self::Prune) } else { discriminant(self) }
    }
}

impl BackupTask {
    /// True if both do the same kind of work for the same VM, repository and job.
    #[must_use]
    pub fn is_same_series(&self, other: &Self) -> bool {
        let series = |task: &Self| (task.repository, task.vm, task.job, task.work.kind());
        series(self) == series(other)
    }

    /// True if it makes a backup.
    #[must_use]
    pub const fn is_backup(&self) -> bool {
        matches!(self.work, BackupWork::Backup { .. })
    }

    /// The time of its end, if it has succeeded.
    #[must_use]
    pub fn succeeded_at(&self) -> Option<UnixMs> {
        let (at, result) = self.ended.as_ref()?;
        match result {
            BackupTaskResult::BackedUp(_) | BackupTaskResult::Passed | BackupTaskResult::Pruned { .. } => Some(*at),
            BackupTaskResult::Failed { .. } | BackupTaskResult::Cancelled => None,
        }
    }

    /// The time and the reason of its failure.
    #[must_use]
    pub fn failure(&self) -> Option<(UnixMs, &str)> {
        if let Some((at, BackupTaskResult::Failed { reason, .. })) = &self.ended { Some((*at, reason)) } else { None }
    }

    /// The backup that it has made.
    #[must_use]
    pub fn report(&self) -> Option<&BackupReport> {
        if let Some((_, BackupTaskResult::BackedUp(report))) = &self.ended { Some(report) } else { None }
    }
}

impl Backups {
    /// True if there has never been a repository.
    #[must_use]
    pub const fn is_unused(&self) -> bool {
        self.last_id == 0
    }

    /// The repository with this name.
    #[must_use]
    pub fn repository_named(&self, name: &str) -> Option<&BackupRepository> {
        self.repositories.values().find(|repository| repository.name == name)
    }

    /// The name of a repository, for messages.
    #[must_use]
    pub fn repository_name(&self, id: RepositoryId) -> &str {
        self.repositories.get(&id).map_or("a removed repository", |repository| &repository.name)
    }

    /// The number of backups in all inventories.
    #[must_use]
    pub fn recorded_backups(&self) -> usize {
        self.repositories.values().map(|repository| repository.inventory.backups.len()).sum()
    }

    /// The job with this name.
    #[must_use]
    pub fn job_named(&self, name: &str) -> Option<&BackupJob> {
        self.jobs.values().find(|job| job.name == name)
    }

    /// The tasks of a VM, or those without one; oldest first.
    pub fn tasks_of(&self, vm: Option<VmId>) -> impl Iterator<Item = &BackupTask> {
        self.tasks.find(BackupTaskTerm::Vm(vm))
    }

    /// The tasks that concern no VM, such as the prunes and verifications of repositories; oldest first.
    pub fn tasks_without_vm(&self) -> impl Iterator<Item = &BackupTask> {
        self.tasks_of(None)
    }

    /// The last backup of a VM in a repository, by any job or by hand.
    #[must_use]
    pub fn last_backup(&self, vm: VmId, repository: RepositoryId) -> Option<&BackupReport> {
        let tasks = self.tasks_of(Some(vm)).filter(|task| task.repository == repository);
        tasks.filter_map(BackupTask::report).max_by_key(|report| report.time)
    }

    /// True if a rollback of the VM is queued or running.
    #[must_use]
    pub fn is_rolling_back(&self, vm: VmId) -> bool {
        self.tasks_of(Some(vm)).any(|task| task.ended.is_none() && matches!(task.work, BackupWork::Rollback { .. }))
    }

    /// The moment that a VM's newest backup shows. Deleted and damaged ones do not count.
    #[must_use]
    pub fn newest_backup(&self, vm: &Vm) -> Option<UnixMs> {
        let identity = vm.backup_identity();
        let recorded = self.repositories.values().filter_map(|repository| repository.newest_recorded(identity));
        let may_exist = |(repository, time): &(RepositoryId, UnixMs)| {
            self.repositories.get(repository).is_some_and(|found| found.may_have_unidentified(identity, *time))
        };
        let remembered = self.remembered_backups(vm).filter(may_exist).map(|(_, time)| time);
        recorded.chain(remembered).max()
    }

    /// The repository and the time of each backup that a VM or its tasks remember. They may have been deleted since.
    pub(crate) fn remembered_backups(&self, vm: &Vm) -> impl Iterator<Item = (RepositoryId, UnixMs)> {
        let reported = self.tasks_of(Some(vm.id)).filter_map(|task| Some((task.repository, task.report()?.time)));
        let earlier = vm.earlier_backup.filter(|(repository, _)| self.repositories.contains_key(repository));
        reported.chain(earlier)
    }
}
