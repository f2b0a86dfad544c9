//! Errors of operations on a repository.

use std::error::Error;

use jiff::Timestamp;
use rustic_core::RusticError;

use crate::store::StoreError;

/// The reason why an operation on a repository failed. The caller adds the repository's name.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("there is no repository at this location; check the path or the bucket, and that a share is mounted")]
    NoRepository,
    #[error("a repository exists at this location already; open it with its recovery key")]
    AlreadyExists,
    #[error("this location holds backup data, but its `config` file is missing; restore that, or use another location")]
    ConfigMissing,
    #[error("its `config` file is damaged or missing; a verification by the cluster that writes to it rewrites that")]
    ConfigDamaged,
    #[error("the key does not open this repository; check the location and the key")]
    WrongKey,
    #[error("the repository has format version {0}; upgrade it with `restic migrate upgrade_repo_v2`")]
    UnsupportedVersion(u32),
    #[error(
        "the repository is locked by {username} on {hostname} (PID {pid}, last seen {seen:.0}); try again later. If \
         that program has ended, its lock expires at {expires:.0}"
    )]
    Locked { hostname: String, username: String, pid: u32, seen: Timestamp, expires: Timestamp },
    #[error("the repository's lock could not be refreshed in time, so the operation was stopped; try again")]
    LockExpired,
    #[error("{0} is missing from the repository's index; use another backup")]
    MissingBlob(String),
    #[error("the backup is damaged, or a later version of Pollux has made it: {0}")]
    UnknownLayout(&'static str),
    #[error("the backup has no disk {0:?}")]
    NoSuchDisk(String),
    #[error("disk {disk:?}: {why}")]
    InvalidDisk { disk: String, why: &'static str },
    #[error("the VM's definition has {bytes} bytes, more than the limit of {max}")]
    DefinitionTooLarge { bytes: usize, max: usize },
    #[error("the data of disk {disk} at byte {offset} is not in the repository, so no backup was saved; try again")]
    Incomplete { disk: String, offset: u64 },
    #[error("cannot encode data for the repository")]
    Encoding(#[source] Box<dyn Error + Send + Sync>),
    #[error("the repository is inconsistent; verify it: {}", .0.display_log())]
    Inconsistent(Box<RusticError>),
}

impl RepositoryError {
    /// True if stored data is lost or wrong, as opposed to unreachable.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::MissingBlob(_)) || matches!(self, Self::Store(error) if error.is_damage())
    }

    pub(crate) fn unaligned(disk: &str) -> Self {
        Self::InvalidDisk { disk: disk.into(), why: "the range does not consist of whole chunks" }
    }

    pub(crate) fn encoding(source: impl Error + Send + Sync + 'static) -> Self {
        Self::Encoding(Box::new(source))
    }
}

/// Recovers our own errors, which `rustic_core` wraps on their way through it.
impl From<Box<RusticError>> for RepositoryError {
    fn from(error: Box<RusticError>) -> Self {
        for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
            if let Some(store_error) = cause.downcast_ref::<StoreError>() {
                return Self::Store(store_error.clone());
            }
            if let Some(Self::LockExpired) = cause.downcast_ref::<Self>() {
                return Self::LockExpired;
            }
        }
        if error.is_incorrect_password() { Self::WrongKey } else { Self::Inconsistent(error) }
    }
}
