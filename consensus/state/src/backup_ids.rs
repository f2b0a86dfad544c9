//! The IDs of backup repositories, jobs and tasks, and of secrets.

use serde::{Deserialize, Serialize};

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
