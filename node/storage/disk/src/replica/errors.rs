//! The errors of pools and replicas: one enum for each operation.

use std::{
    io,
    path::{Path, PathBuf},
};

use rustix::io::Errno;

use super::pool::{NAME_BYTES_MAX, VOLUME_BYTES_MAX};
use crate::block_backend::BLOCK_BYTES;

/// The directory cannot be a pool.
#[derive(Debug, thiserror::Error)]
pub enum PoolDirectoryError {
    /// It does not exist, is not a directory, or is a symbolic link.
    #[error("'{}' cannot be used as a pool: it must be a directory, and not a symbolic link", .path.display())]
    NoDirectory {
        path: PathBuf,
        /// The error from the kernel.
        source: Errno,
    },
    /// The file system does not support holes, so volumes could not stay sparse.
    #[error("the file system of '{}' does not support hole punching; use ext4, XFS or btrfs", .path.display())]
    NoHoles { path: PathBuf },
    /// The file system is mounted read-only, or has made itself so after an error.
    #[error("the file system of '{}' is read-only", .path.display())]
    ReadOnly { path: PathBuf },
    /// The file system has shut down after an error, or has lost its device or server.
    #[error("the file system of '{}' has failed ({errno})", .path.display())]
    FileSystemFailed {
        path: PathBuf,
        /// The error with which it refuses requests.
        errno: Errno,
    },
    /// The file system works, but its disk does not take data.
    #[error("a test write to '{}' has failed ({errno})", .path.display())]
    WriteFailed {
        path: PathBuf,
        /// The error from the kernel.
        errno: Errno,
    },
    /// Any other error.
    #[error("{what} in the pool '{}' failed", .path.display())]
    Io {
        path: PathBuf,
        /// The step that failed.
        what: &'static str,
        /// The error from the kernel.
        source: Errno,
    },
}

/// The replica was not created; nothing relevant of it is left.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaCreateError {
    /// The name is not valid for a file.
    #[error(
        "invalid replica name '{name}': use 1 to {max} letters, digits, '-', '_' or '.', and no leading '.'",
        max = NAME_BYTES_MAX
    )]
    BadName { name: String },
    /// The size is not valid for a volume.
    #[error(
        "invalid volume size of {size} bytes: it must be a positive multiple of {block}, at most {max}",
        block = BLOCK_BYTES, max = VOLUME_BYTES_MAX
    )]
    BadSize { size: u64 },
    /// There already is one with that name.
    #[error("the pool '{}' already has a replica '{name}'", .pool.display())]
    Exists { pool: PathBuf, name: String },
    /// The file system does not support files of this size.
    #[error("{}", too_large(.pool, *.size, *.max))]
    TooLarge { pool: PathBuf, size: u64, max: u64 },
    /// The file system has no space for another file.
    #[error("a replica '{name}' of {size} bytes does not fit the pool '{}'", .pool.display())]
    NoSpace { pool: PathBuf, name: String, size: u64 },
    /// Any other error.
    #[error("{what} for the replica '{name}' in the pool '{}' failed", .pool.display())]
    Io {
        pool: PathBuf,
        name: String,
        /// The step that failed.
        what: &'static str,
        /// The error from the kernel.
        source: Errno,
    },
}

/// The replica was not opened, and is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaOpenError {
    /// It does not exist.
    #[error("the pool '{}' has no replica '{name}'", .pool.display())]
    NotFound { pool: PathBuf, name: String },
    /// It is open, or an old write is still in flight.
    #[error("the replica '{name}' in the pool '{}' is in use", .pool.display())]
    Busy { pool: PathBuf, name: String },
    /// The entry is not a replica.
    #[error("'{name}' in the pool '{}' is not a replica: {what}", .pool.display())]
    NotAReplica {
        pool: PathBuf,
        name: String,
        /// The reason.
        what: &'static str,
    },
    /// It has another size.
    #[error("the replica '{name}' in the pool '{}' has {found} bytes, but the volume has {size}", .pool.display())]
    WrongSize {
        pool: PathBuf,
        name: String,
        /// The volume's size, in bytes.
        size: u64,
        /// The replica's size, in bytes.
        found: u64,
    },
    /// It is marked as failed.
    #[error(
        "the replica '{name}' in the pool '{}' has failed ({reason}); delete it, and copy another replica",
        .pool.display()
    )]
    Failed { pool: PathBuf, name: String, reason: String },
    /// Any other error.
    #[error("{what} for the replica '{name}' in the pool '{}' failed", .pool.display())]
    Io {
        pool: PathBuf,
        name: String,
        /// The step that failed.
        what: &'static str,
        /// The error from the kernel.
        source: io::Error,
    },
}

/// The replica still has its old size.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaGrowError {
    /// It cannot be opened.
    #[error(transparent)]
    Open(#[from] ReplicaOpenError),
    /// The size is not valid for a volume, or smaller than the current one.
    #[error("cannot resize the replica '{name}' from {from} to {to} bytes: it can only grow, by multiples of {block}, \
        to at most {max}", block = BLOCK_BYTES, max = VOLUME_BYTES_MAX)]
    BadSize {
        name: String,
        /// Its size, in bytes.
        from: u64,
        /// The requested size, in bytes.
        to: u64,
    },
    /// The file system does not support files of this size.
    #[error("{}", too_large(.pool, *.size, *.max))]
    TooLarge {
        pool: PathBuf,
        /// The requested size, in bytes.
        size: u64,
        /// The maximum size, in bytes.
        max: u64,
    },
    /// The file system has no space for a longer file.
    #[error("the replica '{name}' cannot grow to {to} bytes: the pool is full")]
    NoSpace {
        name: String,
        /// The requested size, in bytes.
        to: u64,
    },
}

/// The replica still exists, unless it was removed and that is not on stable storage.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaDeleteError {
    /// It cannot be opened.
    #[error(transparent)]
    Open(#[from] ReplicaOpenError),
    /// Any other error.
    #[error("removing the replica '{name}' failed")]
    Io {
        name: String,
        /// The error from the kernel.
        source: io::Error,
    },
}

fn too_large(pool: &Path, size: u64, max: u64) -> String {
    let pool = pool.display();
    format!(
        "a volume of {size} bytes does not fit the pool '{pool}': its file system supports files of up to {max} bytes"
    )
}
