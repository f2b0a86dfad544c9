//! Reserves file system space for the log.
//!
//! After one failed write the database rejects everything, and its node drops out of consensus. So
//! [`PreallocatedRaftLogFile`] preallocates blocks before it grows, and a [`RaftLogSpaceReserve`] is released when the
//! log needs blocks on a full file system. Both work on file systems that write in place (ext4, XFS); on copy-on-write
//! ones like btrfs, only the reserve helps.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Bound,
    path::{Path, PathBuf},
    sync::Arc,
};

use redb::{BackendError, StorageBackend, backends::FileBackend};
use rustix::fs::{FallocateFlags, fallocate, statfs, statvfs};

use super::database::RaftStoreError;

/// Maximum size of the reserve, in bytes: several snapshots of a cluster at its limits, with names of ordinary length.
const RESERVE_BYTES_MAX: u64 = 128 << 20;
/// The reserve takes at most one part in this many of the file system.
const RESERVE_DIVISOR: u64 = 8;
/// `TMPFS_MAGIC` of `linux/magic.h`: on tmpfs a reserve would take memory.
const TMPFS: i64 = 0x0102_1994;
/// Warning threshold for free space, in bytes. Nothing fails yet, since the reserve is intact.
const LOW_BYTES_MAX: u64 = 512 << 20;
/// On a small file system the threshold is one part in this many.
const LOW_DIVISOR: u64 = 10;

/// The space on the log's file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogFilesystemSpace {
    /// Free bytes, without the reserve.
    pub(crate) free_bytes: u64,
    /// Total bytes.
    total_bytes: u64,
}

impl LogFilesystemSpace {
    fn query(directory: &Path) -> io::Result<Self> {
        let system = statvfs(directory)?;
        let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
        Ok(Self { free_bytes: bytes(system.f_bavail), total_bytes: bytes(system.f_blocks) })
    }

    /// True if somebody should free some space.
    pub(crate) fn is_low(self) -> bool {
        self.free_bytes < LOW_BYTES_MAX.min(self.total_bytes / LOW_DIVISOR)
    }

    fn reserve_bytes(self) -> u64 {
        RESERVE_BYTES_MAX.min(self.total_bytes / RESERVE_DIVISOR)
    }
}

/// A file that only holds blocks.
#[derive(Debug, Clone)]
pub(crate) struct RaftLogSpaceReserve {
    path: PathBuf,
}

impl RaftLogSpaceReserve {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { path: directory.join("reserve") }
    }

    /// Determines the free space, and creates the reserve if it is missing and takes at most half of that.
    pub(crate) fn refresh(&self) -> io::Result<LogFilesystemSpace> {
        let directory = self.path.parent().unwrap_or(Path::new("."));
        let space = LogFilesystemSpace::query(directory)?;
        let bytes = space.reserve_bytes();
        if self.path.exists() || space.free_bytes / 2 < bytes || statfs(directory)?.f_type == TMPFS {
            return Ok(space);
        }

        if let Err(error) = self.create(bytes) {
            // Others used the space meanwhile, or the file system does not reserve blocks for a file.
            tracing::debug!(%error, "no reserve for the log");
            // A leftover file would pass for a complete reserve at the next check.
            let _ = std::fs::remove_file(&self.path);
        }
        LogFilesystemSpace::query(directory)
    }

    fn create(&self, bytes: u64) -> io::Result<()> {
        let file = File::create_new(&self.path)?;
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        Ok(())
    }

    /// Releases the blocks; false if there were none.
    fn release(&self) -> bool {
        let released = std::fs::remove_file(&self.path).is_ok();
        if released {
            tracing::warn!(
                reserve = %self.path.display(),
                "the file system is full: the log continues with its reserve"
            );
        }
        released
    }
}

/// The database's file, which allocates its blocks before they are written.
#[derive(Debug)]
pub(super) struct PreallocatedRaftLogFile {
    file: File,
    /// redb's own access to the same file, for reads, writes and locks.
    backend: FileBackend,
    reserve: Arc<RaftLogSpaceReserve>,
}

impl PreallocatedRaftLogFile {
    pub(super) fn open(path: &Path, reserve: Arc<RaftLogSpaceReserve>) -> Result<Self, RaftStoreError> {
        let name = path.display().to_string();
        let failed = |reason: String| RaftStoreError::Open { name: name.clone(), reason };
        let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
        let file = opened.map_err(|error| failed(error.to_string()))?;
        let duplicate = file.try_clone().map_err(|error| failed(error.to_string()))?;
        let backend = FileBackend::new(duplicate);
        let log = Self { file, backend, reserve };

        let length = log.file.metadata().map_err(|error| failed(error.to_string()))?.len();
        // A file that was created without blocks of its own gets them now, or continues without.
        let _ = log.allocate(0, length);
        Ok(log)
    }

    /// Allocates blocks for the file from `from` up to `to`.
    fn allocate(&self, from: u64, to: u64) -> io::Result<()> {
        if to <= from {
            return Ok(());
        }
        match fallocate(&self.file, FallocateFlags::empty(), from, to - from) {
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => self.file.set_len(to),
            allocated => Ok(allocated?),
        }
    }

    /// Runs an action that needs space; if there is none, repeats it once with the reserve's blocks.
    fn retry_with_reserve<T>(&self, act: impl Fn() -> Result<T, BackendError>) -> Result<T, BackendError> {
        match act() {
            Err(BackendError::Io(error)) if is_full(&error) && self.reserve.release() => act(),
            done => done,
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl StorageBackend for PreallocatedRaftLogFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let current_len = self.backend.len()?;
        if len <= current_len {
            return self.backend.set_len(len);
        }
        self.retry_with_reserve(|| Ok(self.allocate(current_len, len)?))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        // Never repeated: Linux reports a failed write only once, and then treats the page as clean.
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.retry_with_reserve(|| self.backend.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.query_lock_range(start, end)
    }
}
