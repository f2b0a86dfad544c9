//! Backup repositories.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The default time after which a repository's unresponsive storage counts as failed, in milliseconds.
pub const REPOSITORY_TIMEOUT_MS_DEFAULT: u64 = 60_000;

/// A text that must not appear in logs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SecretText").finish_non_exhaustive()
    }
}

/// Add a repository: a new one, or with a recovery key one that exists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddRepository {
    pub name: String,
    /// Its settings. `location` is required.
    pub settings: SetRepository,
    /// Read a versioned bucket as it was at this time. The repository is then read-only.
    #[serde(default)]
    pub as_of: Option<u64>,
}

/// Settings of a repository. Omitted ones stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SetRepository {
    /// A directory that every host has mounted, or `s3://HOST/BUCKET[/PREFIX]`.
    pub location: Option<String>,
    /// The content of a file with the S3 access key.
    pub credentials: Option<SecretText>,
    /// The bucket's region; empty: the default. Without it, a region in `credentials` counts, or else the present one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Certificates of a private CA for the S3 server, in PEM format.
    pub ca_certificates: Option<String>,
    /// The recovery key.
    pub key: Option<SecretText>,
    /// This cluster only restores from it.
    pub read_only: Option<bool>,
    /// The time for which S3 Object Lock protects each backup, in milliseconds; 0: none.
    pub lock_ms: Option<u64>,
    /// The time after which unresponsive storage counts as failed, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// Accept a directory that is in memory, or on the file system of a pool. It holds until the location changes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_unsafe_storage: bool,
}

/// Remove a repository from the cluster. Its backups stay.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RemoveRepository {
    /// Do it although nobody has confirmed a copy of its recovery key, and without checking that the key opens it.
    pub force: bool,
}

/// Show that a copy of a repository's recovery key exists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmRepositoryKey {
    pub key: SecretText,
}

/// Look for damage in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct VerifyRepository {
    /// The share of the data to read, 0 to 100.
    pub percent: u8,
}

/// A repository, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RepositoryView {
    pub name: String,
    /// Its location, in restic's syntax.
    pub location: String,
    /// This cluster only restores from it.
    pub read_only: bool,
    /// Somebody has shown a copy of its recovery key.
    pub key_confirmed: bool,
    /// The time for which S3 Object Lock protects each backup, in milliseconds.
    pub lock_ms: Option<u64>,
    /// The time until which its objects are known to be locked.
    pub locked_until: Option<u64>,
    /// The earlier time as of which it is read.
    pub as_of: Option<u64>,
    /// The time after which unresponsive storage counts as failed, in milliseconds.
    pub timeout_ms: u64,
    /// The data that its backups needed at the last prune, in bytes.
    pub used_bytes: Option<u64>,
    /// The time at which it was added.
    pub added: u64,
}

/// A repository that every host has tried to open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RepositoryCheckView {
    pub repository: RepositoryView,
    pub hosts: Vec<RepositoryHostCheck>,
    /// The recovery key, if the request has created the repository.
    pub recovery_key: Option<SecretText>,
    /// Risks of its location, and damage that the check has repaired.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The backups that a repository's list lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RepositoryLossView {
    /// The backups that the cluster has made or seen there, and has not deleted; oldest first.
    pub missing: Vec<MissingBackupView>,
    /// The snapshot files that cannot be read. Each was a backup, of any VM and time.
    pub damaged_files: Vec<String>,
}

/// A backup that has vanished from its repository, or whose snapshot file is damaged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct MissingBackupView {
    /// Its ID: 16 hexadecimal digits.
    pub id: String,
    /// The VM's name at that time.
    pub vm: String,
    /// As in a backup; empty: it is unknown.
    #[serde(default)]
    pub vm_identity: String,
    /// The moment that its disks showed.
    pub time: u64,
}

/// One host's attempt to open a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RepositoryHostCheck {
    /// The host.
    pub node: String,
    /// The reason why it failed.
    pub error: Option<String>,
}

/// All that is needed to restore from a repository, besides access to its storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct RecoverySheetView {
    pub repository: String,
    /// Its location, in restic's syntax.
    pub location: String,
    /// Its recovery key, which is also restic's password.
    pub key: SecretText,
}
