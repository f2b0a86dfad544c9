//! Backups, restores, and the tasks that work on a repository.

use serde::{Deserialize, Serialize};

use crate::{ApiError, VmView};

/// The protocol to which a request for a backup's disk upgrades its connection.
pub const BACKUP_DISK_PROTOCOL: &str = "nbd";
/// The default time for a guest to pass a restore test, in milliseconds.
pub const PROOF_TIMEOUT_MS_DEFAULT: u64 = 600_000;

/// Back up a VM now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateBackup {
    pub vm: String,
    /// The repository; by default the only writable one.
    #[serde(default)]
    pub repository: Option<String>,
    /// Read the unchanged blocks, too.
    #[serde(default)]
    pub full: bool,
    /// A restore test that follows the backup.
    #[serde(default)]
    pub prove: Option<ProveBackup>,
}

/// A restore test: the backup boots as a temporary VM whose NICs are disconnected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ProveBackup {
    /// A shell command that must succeed in the guest; it is repeated until it does. Without one, the guest agent must
    /// respond.
    pub check: Option<String>,
    /// The time that the guest has for that, in milliseconds; by default ten minutes.
    pub timeout_ms: Option<u64>,
}

/// Create a VM from a backup. Its data arrives afterwards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RestoreBackup {
    /// The VM's name; by default the one in the backup.
    pub name: Option<String>,
    /// Name of the node that is to run the restored VM.
    pub node: Option<String>,
    /// The pools for its volumes, as `NODE:POOL`; by default their earlier ones, if those exist.
    pub pools: Vec<String>,
    /// Start it at once.
    pub start: bool,
    /// Give it new MAC addresses, a new UUID and a new cloud-init instance ID, so that it can exist beside its
    /// original.
    pub new_identity: bool,
}

/// Give a stopped VM the disks and the hardware that a backup has. The VM changes only after all data has arrived.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RollBackToBackup {
    pub vm: String,
    /// The pools for its new volumes, as `NODE:POOL`; by default those in the backup, if they exist.
    #[serde(default)]
    pub pools: Vec<String>,
}

/// A VM that was created from a backup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RestoredVmView {
    pub vm: VmView,
    /// Its volumes. Each has a `restore` until its data is complete.
    pub volumes: Vec<String>,
    /// The settings that could not be restored.
    pub warnings: Vec<String>,
}

/// A complete backup of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackupView {
    /// Its ID: 16 hexadecimal digits.
    pub id: String,
    pub repository: String,
    /// The VM's name at that time.
    pub vm: String,
    /// The same for all backups of one VM, whatever its name, and different for any other VM.
    #[serde(default)]
    pub vm_identity: String,
    /// That VM's name today; `null`: it was deleted, or is in another cluster.
    #[serde(default)]
    pub current_vm: Option<String>,
    /// The moment that its disks show.
    pub time: u64,
    /// The job that made it; `null`: it was made by hand.
    pub job: Option<String>,
    /// The guest's file systems were frozen. Otherwise the disks are as after a power cut, or the VM was stopped.
    pub quiesced: bool,
    /// It has passed a restore test.
    pub proven: bool,
    /// The last check of its repository found that it cannot be restored whole.
    #[serde(default)]
    pub damaged: bool,
    /// The total size of its disks, in bytes.
    pub disk_bytes: u64,
    /// The space that it added to the repository, in bytes.
    pub added_bytes: u64,
}

/// A backup with its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackupDetailView {
    pub backup: BackupView,
    /// The VM's definition, as a file for `pollux vm create --file`.
    pub definition: String,
    /// Its volumes.
    pub disks: Vec<BackupDiskView>,
}

/// A volume in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackupDiskView {
    pub name: String,
    /// Its size, in bytes.
    pub size_bytes: u64,
    /// The part that is not empty, in bytes.
    pub data_bytes: u64,
    /// The data that the repository is known to have lost, in bytes.
    pub lost_bytes: u64,
}

/// The kinds of [`BackupTaskView`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackupTaskKind {
    /// A backup of a VM.
    Backup,
    /// A restore test.
    Prove,
    /// A rollback of a VM to a backup.
    Rollback,
    /// Freeing the space of deleted backups.
    Prune,
    /// A search for damage.
    Verify,
    /// The daemon is newer than this program.
    #[serde(other)]
    Unknown,
}

/// The states of a [`BackupTaskView`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackupTaskState {
    /// It waits for its turn.
    Queued,
    /// A host works on it.
    Running,
    /// It has succeeded.
    Succeeded,
    /// It has failed.
    Failed,
    /// A user has cancelled it.
    Cancelled,
    /// The daemon is newer than this program.
    #[serde(other)]
    Unknown,
}

/// Work on a repository. The cluster keeps the last result and the last success for each VM and job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackupTaskView {
    /// Its number.
    pub id: u64,
    pub kind: BackupTaskKind,
    pub state: BackupTaskState,
    /// A description, such as `the backup of VM web to vault`.
    pub what: String,
    pub repository: String,
    pub vm: Option<String>,
    /// The job that it belongs to.
    pub job: Option<String>,
    /// The host that runs it, or did.
    pub node: Option<String>,
    /// The time at which it was queued.
    pub queued: u64,
    /// The time at which it ended.
    pub ended: Option<u64>,
    /// The reason why it cannot begin.
    pub waits_for: Option<String>,
    /// Its progress. Only a request for one task has it.
    pub progress: Option<BackupTaskProgress>,
    /// The ID of the backup that it has made or reads.
    pub backup: Option<String>,
    /// The figures of a backup that it has made.
    pub report: Option<BackupReportView>,
    /// The data that a prune has deleted, in bytes.
    pub deleted_bytes: Option<u64>,
    /// The unneeded data that a prune has left for a later one, in bytes.
    #[serde(default)]
    pub pending_bytes: Option<u64>,
    /// The reason why it failed.
    pub error: Option<ApiError>,
}

/// The progress of a running task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackupTaskProgress {
    /// Its present step, in words.
    pub phase: String,
    /// The amount that is done, in bytes.
    pub done_bytes: u64,
    /// The whole amount, in bytes; 0: it is unknown.
    pub total_bytes: u64,
}

/// The figures of a new backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct BackupReportView {
    /// The moment that its disks show.
    pub time: u64,
    /// The guest's file systems were frozen.
    pub quiesced: bool,
    /// The data that was read from the volumes, in bytes.
    pub read_bytes: u64,
    /// The space that it added to the repository, in bytes.
    pub added_bytes: u64,
    /// The data that had changed without being tracked, in bytes. This backup has it; earlier ones may not.
    pub untracked_bytes: u64,
}
