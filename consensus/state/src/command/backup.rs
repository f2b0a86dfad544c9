//! Proposed changes of repositories, backup jobs and tasks, and restores.

use alloc::{boxed::Box, string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    UnixMs,
    backup::{
        BackupJobId, BackupJobSettings, BackupTaskId, BackupTaskResult, BackupWork, RecordedBackup, RepositoryDamage,
        RepositoryId, RepositorySettings, RestoreOrigin,
    },
    feature_level::{BACKUP_INVENTORY_SINCE, BACKUPS_SINCE},
    id::{Generation, Incarnation, NodeId, PoolId, VmId, VolumeId},
    vm::{DesiredVmState, VmSpec},
    volume_restore::VolumeRestore,
};

/// A change of the backup state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum BackupCommand {
    /// Add a repository that `proposer` has opened.
    AddRepository {
        name: String,
        settings: RepositorySettings,
    },
    /// Replace the settings of a repository.
    ChangeRepository {
        repository: RepositoryId,
        /// The settings that the proposer saw.
        #[serde(rename = "expect")]
        expected_settings: Box<RepositorySettings>,
        settings: RepositorySettings,
    },
    /// Forget a repository and its tasks. Its backups stay.
    RemoveRepository {
        repository: RepositoryId,
    },
    CreateBackupJob {
        name: String,
        settings: BackupJobSettings,
    },
    /// Replace the settings of a job.
    ChangeBackupJob {
        job: BackupJobId,
        settings: BackupJobSettings,
    },
    /// Delete a job and its tasks. Its backups stay.
    DeleteBackupJob {
        job: BackupJobId,
    },
    /// Queue a backup of each VM of a job, unless an earlier one has not ended.
    BeginBackupRun {
        job: BackupJobId,
        /// The scheduled time, which is accepted once. `None`: a user asks for a run.
        due: Option<UnixMs>,
    },
    /// Queue a task without a job. Outcome: [`crate::ApplyOutcome::TaskQueued`].
    QueueBackupTask {
        repository: RepositoryId,
        /// The VM. A backup needs one.
        vm: Option<VmId>,
        work: BackupWork,
    },
    /// Queue a failed task again, unless a later one of its series exists.
    RetryBackupTask {
        task: BackupTaskId,
    },
    /// `proposer` begins an attempt at a task.
    ClaimBackupTask {
        task: BackupTaskId,
        /// The daemon that runs it.
        incarnation: Incarnation,
    },
    /// The runner of a task reports its result.
    EndBackupTask {
        task: BackupTaskId,
        /// The daemon that ran it.
        incarnation: Incarnation,
        result: BackupTaskResult,
    },
    /// A user cancels a task.
    CancelBackupTask {
        task: BackupTaskId,
    },
    /// Like [`crate::Command::CreateVolume`], for a volume whose data comes from a backup.
    RestoreVolume {
        name: String,
        /// In bytes.
        size: u64,
        /// The pools of its replicas.
        pools: Vec<PoolId>,
        restore: VolumeRestore,
    },
    /// The writer of a volume has put these units on stable storage.
    RecordRestored {
        volume: VolumeId,
        /// The generation under which it writes.
        generation: Generation,
        /// The numbers of the units.
        units: Vec<u32>,
        /// The reason why it cannot restore others.
        failure: Option<String>,
    },
    /// Like [`crate::Command::CreateVm`], but the VM keeps the UUID in its specification.
    RestoreVm {
        spec: Box<VmSpec>,
        home: NodeId,
        desired: DesiredVmState,
        /// The VM that was backed up. If that is deleted, the jobs that name it get the new one, too.
        original: Option<VmId>,
        /// The backup. The new VM continues the backups of its original, unless another VM does.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        origin: Option<RestoreOrigin>,
    },
    /// Give a stopped VM the hardware and the restored volumes of a backup. Its volumes go to the recycle bin, with a
    /// VM that has its former settings.
    RollBackVm {
        vm: VmId,
        /// Its generation when the rollback was requested.
        #[serde(rename = "expect")]
        expected_generation: Generation,
        /// The VM in the backup, with the new volumes.
        spec: Box<VmSpec>,
        /// The names that the new volumes get.
        volume_names: Vec<(VolumeId, String)>,
        /// The task that ends with this entry. `None` in a dry run, which comes before the task and the data.
        task: Option<BackupTaskId>,
    },
    /// Add backups that `proposer` has found in a repository to its inventory.
    AdoptBackups {
        repository: RepositoryId,
        /// The version that the inventory had before the repository was listed.
        #[serde(rename = "expect")]
        expected_version: u64,
        /// The backups, with their IDs.
        backups: Vec<(u64, RecordedBackup)>,
    },
    /// Remove backups from a repository's inventory, because they are being deleted or are given up.
    ForgetBackups {
        repository: RepositoryId,
        /// The IDs of the backups.
        backups: Vec<u64>,
    },
    /// Record the damage that `proposer` has found in a repository.
    RecordRepositoryDamage {
        repository: RepositoryId,
        /// `None`: a verification has passed.
        damage: Option<RepositoryDamage>,
    },
    /// Set back the schedule of a job whose last run is in the future by the clock of `proposer`.
    RewindBackupJob {
        job: BackupJobId,
        /// The due time of that run.
        #[serde(rename = "expect")]
        expected_due_at: UnixMs,
    },
}

impl BackupCommand {
    /// True if it uses anything that came with [`crate::feature_level::BACKUP_IDENTITIES_SINCE`].
    pub(crate) fn needs_backup_identities(&self) -> bool {
        if let Self::AdoptBackups { backups, .. } = self {
            return backups.iter().any(|(_, backup)| backup.identity.is_some());
        }
        if let Self::AddRepository { settings, .. } | Self::ChangeRepository { settings, .. } = self {
            return settings.allows_unsafe_storage;
        }
        matches!(
            self,
            Self::RestoreVm { origin: Some(_), .. }
                | Self::RollBackVm { .. }
                | Self::QueueBackupTask { work: BackupWork::Rollback { .. }, .. }
        )
    }

    /// The cluster level that this entry needs.
    #[must_use]
    pub const fn level(&self) -> u32 {
        // These came with a later level, at which the log began to list each repository's backups. Older daemons do not
        // understand them.
        let came_with_inventories = matches!(
            self,
            Self::AdoptBackups { .. }
                | Self::ForgetBackups { .. }
                | Self::RecordRepositoryDamage { .. }
                | Self::RewindBackupJob { .. }
                | Self::QueueBackupTask { work: BackupWork::PruneNow, .. }
                | Self::EndBackupTask { result: BackupTaskResult::Pruned { pending_bytes: Some(_), .. }, .. }
        );
        if came_with_inventories { BACKUP_INVENTORY_SINCE } else { BACKUPS_SINCE }
    }
}
