//! The IDs of backup repositories, jobs and tasks, of secrets, and of the VMs in backups.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::{UnixMs, id::VmId};

/// Identifies a repository in this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RepositoryId(pub u64);

/// Identifies a backup job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupJobId(pub u64);

/// Identifies a task. Later tasks have higher numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupTaskId(pub u64);

/// The random name of secrets, such as a repository's key, which only the hosts' state directories hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretsId(pub u64);

/// Tells the backups of one VM from those of all others in any cluster, whatever their names (ADR 0084). It consists of
/// the ID and the creation time of the first VM that had it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupIdentity(pub VmId, pub UnixMs);

impl BackupIdentity {
    /// Reads the text in a backup. `None`: another program wrote it.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (vm, created_at) = text.split_once('-')?;
        Some(Self(VmId(vm.parse().ok()?), created_at.parse().ok()?))
    }
}

impl fmt::Display for BackupIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(VmId(vm), created_at) = self;
        write!(f, "{vm}-{created_at}")
    }
}
