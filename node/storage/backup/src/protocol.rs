//! The messages between the daemon and a worker. Both are the same program, so there are no versions.
//!
//! ```text
//!   | request ID: u64 | JSON length: u32 | data length: u32 | JSON | data |      little-endian
//! ```
//!
//! The JSON is a [`Request`], or a `Result` of its reply or a [`WorkerError`]. Replies come in any order. An error with
//! the ID [`FATAL`] fails all requests.

use std::{io, ops::Range, path::PathBuf};

use bytes::Buf as _;
use pollux_mirror::VolumeChunkSet;
use pollux_repository::{RepositoryKey, S3Credentials};
use pollux_state::{UnixMs, volume_restore::MissingUnits};
use serde::{Deserialize, Serialize};

pub(crate) const FATAL: u64 = 0;
pub(crate) const HEADER_BYTES: usize = 16;
/// The limit for each of a message's two parts, in bytes. The JSON for one backup in a list has about 200.
const PART_BYTES_MAX: usize = 64 << 20;
/// Requests that a worker executes at the same time.
pub(crate) const REQUESTS_MAX: usize = 16;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) id: u64,
    pub(crate) json_bytes: usize,
    pub(crate) data_bytes: usize,
}

impl FrameHeader {
    pub(crate) fn encode(&self) -> io::Result<Vec<u8>> {
        let length = |bytes| u32::try_from(check_length(bytes)?).map(u32::to_le_bytes).map_err(io::Error::other);
        Ok([&self.id.to_le_bytes()[..], &length(self.json_bytes)?, &length(self.data_bytes)?].concat())
    }

    pub(crate) fn decode(header: [u8; HEADER_BYTES]) -> io::Result<Self> {
        let mut rest = &header[..];
        let id = rest.get_u64_le();
        let json_bytes = check_length(rest.get_u32_le() as usize)?;
        let data_bytes = check_length(rest.get_u32_le() as usize)?;
        Ok(Self { id, json_bytes, data_bytes })
    }
}

fn check_length(bytes: usize) -> io::Result<usize> {
    if bytes > PART_BYTES_MAX {
        return Err(io::Error::other(format!("a message has {bytes} bytes, more than the limit of {PART_BYTES_MAX}")));
    }
    Ok(bytes)
}

/// The methods of [`crate::BackupWorker`] describe these.
#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Open(Box<RepositoryAccess>, OpenWith),
    RunInBackground {
        cgroup: String,
    },
    List,
    Begin {
        vm_identity: String,
        last: Option<u64>,
        disks: Vec<(String, u64)>,
    },
    /// Without data, the range has zeros.
    Write {
        disk: String,
        range: Range<u64>,
    },
    Commit(BackupInfo, BackupFiles),
    Expired {
        job: String,
        keep: String,
        zone: String,
        now: UnixMs,
        /// Only the backups of the same VM as this one expire, and it stays.
        new_backup: u64,
        spared: Vec<u64>,
    },
    ExtendLock {
        until: Option<UnixMs>,
    },
    Delete(Vec<u64>),
    DeleteDamagedSnapshots,
    Abort,
    MarkProven(u64),
    Prune {
        now: bool,
    },
    CheckRecoveryKey,
    LocationHazards {
        directory: PathBuf,
        pools: Vec<(String, PathBuf)>,
    },
    Verify {
        percent: u8,
    },
    OpenBackup(u64),
    /// The reply lists the length of each piece, and whether it is in the data or has zeros.
    Read {
        disk: String,
        range: Range<u64>,
    },
}

/// The way to reach a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryAccess {
    pub location: String,
    /// The access key, for S3.
    pub credentials: Option<S3Credentials>,
    /// Further trusted certificates, in PEM format.
    pub ca_certificates: Option<String>,
    /// The period of its object lock, in milliseconds.
    pub object_lock_ms: Option<u64>,
    /// The earlier time as of which it is read.
    pub as_of: Option<UnixMs>,
    /// The time after which unresponsive storage counts as failed, in milliseconds.
    pub timeout_ms: u64,
    /// A local directory for copies of its index and catalog.
    pub cache: Option<PathBuf>,
    /// Damaged files are rewritten where that is possible.
    pub repairs: bool,
}

/// The way to open a repository.
#[derive(Clone, Serialize, Deserialize)]
pub enum OpenWith {
    /// Create it, with a new recovery key.
    NewKey,
    /// A recovery key, as somebody typed it.
    RecoveryKey(String),
    /// The keys from an earlier time.
    Keys(Box<RepositoryKeys>),
}

/// Both keys of a repository.
#[derive(Clone, Serialize, Deserialize)]
pub struct RepositoryKeys {
    /// The key for people, and restic's password.
    pub recovery: String,
    /// The key for the data.
    pub master: RepositoryKey,
}

/// A backup in the catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// Its random ID.
    pub id: u64,
    /// The VM's name at that time.
    pub vm: String,
    /// A text that tells the VM from others of the same name.
    pub vm_identity: String,
    /// The job that made it.
    pub job: Option<String>,
    /// The moment that its disks show.
    pub time: UnixMs,
    /// The guest's file systems were frozen.
    pub quiesced: bool,
    /// It has passed a restore test.
    pub proven: bool,
    /// The total size of its disks, in bytes.
    pub disk_bytes: u64,
    /// The space that it added to the repository, in bytes.
    pub added_bytes: u64,
}

/// The catalog.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupList {
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// The paths of damaged snapshot files.
    pub damaged_files: Vec<String>,
}

/// The starting point of a new backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupPlan {
    /// The backup whose content the disks begin with.
    pub base: Option<BackupInfo>,
    /// For each disk, the chunks that must be written even if they have not changed.
    pub needed: Vec<VolumeChunkSet>,
    /// The damage that was found on the way. The new backup does not depend on it.
    pub findings: VerifyFindings,
}

/// The files of a backup besides its disks.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupFiles {
    /// `vm.toml`: the VM's definition.
    pub definition: String,
    /// `hardware.json`: the properties of its machine that the cluster chose.
    pub hardware: String,
}

/// An open backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupContents {
    /// Its entry in the catalog.
    pub info: BackupInfo,
    /// Its small files.
    pub files: BackupFiles,
    pub disks: Vec<DiskContents>,
}

/// A disk in a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskContents {
    pub name: String,
    /// Its size, in bytes.
    pub size: u64,
    /// The units that have data.
    pub data: MissingUnits,
    /// The size of the chunks that have data, in bytes.
    pub data_bytes: u64,
    /// The data that the repository is known to have lost, in bytes.
    pub lost_bytes: u64,
}

/// The result of a verification.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VerifyFindings {
    /// The paths of the files that were found damaged or missing, and were replaced.
    pub repaired_files: Vec<String>,
    /// The paths of the others.
    pub damaged_files: Vec<String>,
    /// The recovery key does not open the repository.
    pub is_key_file_lost: bool,
    /// The backups that cannot be restored whole.
    pub damaged_backups: Vec<BackupInfo>,
}

/// The result of a prune, in bytes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PruneResult {
    /// The data that backups need.
    pub used_bytes: u64,
    /// The data that was deleted.
    pub deleted_bytes: u64,
    /// The data that a later prune deletes.
    pub pending_bytes: u64,
}

/// A reason why a directory would not outlive a failure of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocationHazard {
    /// Its file system exists only in memory.
    InMemory,
    /// It is below the directory of the pool with this name.
    InsidePool(String),
    /// It is on the file system of the pool with this name.
    BesidePool(String),
}

/// The failure of a request to a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct WorkerError {
    pub kind: WorkerErrorKind,
    /// The cause and the remedy, without the repository's name.
    pub message: String,
}

/// The kinds of [`WorkerError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerErrorKind {
    /// A setting or a request is wrong.
    Invalid,
    /// The key does not open the repository.
    WrongKey,
    /// A repository exists where a new one was to be created.
    AlreadyExists,
    /// The backup does not exist.
    NoSuchBackup,
    /// The storage cannot be reached, refuses access, or hangs.
    Unavailable,
    /// The storage is full.
    Full,
    /// Another program has locked the repository.
    Locked,
    /// Stored data is lost or wrong.
    Damaged,
    /// The worker has crashed, or could not be started.
    Crashed,
}

impl WorkerError {
    pub(crate) fn new(kind: WorkerErrorKind, message: impl ToString) -> Self {
        Self { kind, message: message.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_message_is_refused_on_both_sides() {
        let header = FrameHeader { id: 7, json_bytes: 2, data_bytes: PART_BYTES_MAX };
        let mut bytes: [u8; HEADER_BYTES] = header.encode().unwrap().try_into().unwrap();
        assert_eq!(FrameHeader::decode(bytes).unwrap(), header);
        bytes[12] = 1;
        assert!(FrameHeader::decode(bytes).is_err());
        assert!(FrameHeader { json_bytes: PART_BYTES_MAX + 1, ..header }.encode().is_err());
    }
}
