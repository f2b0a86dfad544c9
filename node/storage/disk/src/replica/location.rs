//! Locates, validates and locks a replica's directory in its pool.

use std::{fmt, fs::File, io, os::fd::OwnedFd, path::PathBuf, sync::Arc};

use rustix::{
    fs::{FileType, FlockOperation, Mode, OFlags, Stat, fdatasync, flock, fstat, fsync, openat},
    io::Errno,
};

use super::{
    errors::ReplicaOpenError,
    pool::{NAME_BYTES_MAX, Pool, VOLUME_BYTES_MAX},
};
use crate::{block_backend::BLOCK_BYTES, engine::ReplicaDataFile};

/// Name of the file with its data.
pub(super) const DATA: &str = "data";
/// Name of the file that marks it as failed.
pub(super) const FAILED: &str = "failed";
/// Maximum length of the reason in that file, in bytes.
const REASON_BYTES_MAX: usize = 4096;

/// A replica's pool and name.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaLocation {
    pub(super) pool: Pool,
    pub(super) name: Arc<str>,
}

impl ReplicaLocation {
    /// Its pool and name, for errors.
    pub(super) fn names(&self) -> (PathBuf, String) {
        (self.pool.path().to_path_buf(), self.name.to_string())
    }

    pub(super) fn io_error(&self, what: &'static str) -> impl Fn(io::Error) -> ReplicaOpenError + use<'_> {
        move |source| {
            let (pool, name) = self.names();
            ReplicaOpenError::Io { pool, name, what, source }
        }
    }

    fn not_a_replica(&self, what: &'static str) -> ReplicaOpenError {
        let (pool, name) = self.names();
        ReplicaOpenError::NotAReplica { pool, name, what }
    }

    pub(super) fn open_directory(&self) -> Result<OwnedFd, ReplicaOpenError> {
        let (pool, name) = self.names();
        // This keeps the name from leading out of the pool, or to a replica that is being created or removed.
        if !is_valid_name(&self.name) {
            return Err(ReplicaOpenError::NotFound { pool, name });
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        openat(&*self.pool.directory, &*self.name, flags, Mode::empty()).map_err(|errno| match errno {
            Errno::NOENT => ReplicaOpenError::NotFound { pool, name },
            Errno::NOTDIR | Errno::LOOP => self.not_a_replica("it is not a directory"),
            errno => self.io_error("opening its directory")(errno.into()),
        })
    }

    /// Opens its data file, with its metadata.
    pub(super) fn open_data(&self, directory: &OwnedFd) -> Result<(OwnedFd, Stat), ReplicaOpenError> {
        // Without blocking: it may be a pipe, which is refused below.
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let data = openat(directory, DATA, flags, Mode::empty()).map_err(|errno| match errno {
            Errno::NOENT => self.not_a_replica("it has no data"),
            Errno::LOOP => self.not_a_replica("its data is a symbolic link"),
            Errno::ISDIR | Errno::NXIO => self.not_a_replica("its data is not a regular file"),
            errno => self.io_error("opening its data")(errno.into()),
        })?;
        let stat = fstat(&data).map_err(|errno| self.io_error("inspecting its data file")(errno.into()))?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Err(self.not_a_replica("its data is not a regular file"));
        }
        // The lock is on the directory, so it would not cover another name of the same file.
        if stat.st_nlink != 1 {
            return Err(self.not_a_replica("its data file has multiple hard links"));
        }
        Ok((data, stat))
    }

    /// Opens and locks its directory.
    pub(super) fn lock(&self) -> Result<OwnedFd, ReplicaOpenError> {
        let directory = self.open_directory()?;
        flock(&directory, FlockOperation::NonBlockingLockExclusive).map_err(|errno| match errno {
            Errno::WOULDBLOCK => {
                let (pool, name) = self.names();
                ReplicaOpenError::Busy { pool, name }
            }
            errno => self.io_error("locking it")(errno.into()),
        })?;
        Ok(directory)
    }

    /// Opens and locks its data. Returns its size, too.
    pub(super) fn open_file(&self) -> Result<(ReplicaDataFile, u64), ReplicaOpenError> {
        let lock = self.lock()?;
        if let Some(reason) = failure_reason(&lock) {
            let (pool, name) = self.names();
            return Err(ReplicaOpenError::Failed { pool, name, reason });
        }
        let (data, stat) = self.open_data(&lock)?;
        let size = u64::try_from(stat.st_size).map_err(|_| self.not_a_replica("its data has no size"))?;
        if !is_valid_size(size) {
            return Err(self.not_a_replica("its data file has an invalid size for a volume"));
        }
        Ok((ReplicaDataFile { data: File::from(data), lock }, size))
    }

    /// Marks the replica as failed.
    pub(crate) fn mark_failed(&self, file: &ReplicaDataFile, reason: &str) -> Result<(), Errno> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let marker = openat(&file.lock, FAILED, flags, Mode::RUSR | Mode::WUSR)?;
        // The existence of the file is enough; its content may be lost.
        let _ = rustix::io::write(&marker, reason.as_bytes());
        let _ = fdatasync(&marker);
        fsync(&file.lock)
    }
}

impl fmt::Display for ReplicaLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool.path().display(), self.name)
    }
}

/// The reason why a replica is marked as failed, if it is.
pub(super) fn failure_reason(directory: &OwnedFd) -> Option<String> {
    let marker = match openat(directory, FAILED, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Ok(marker) => marker,
        Err(Errno::NOENT) => return None,
        Err(errno) => return Some(format!("its failure marker cannot be read: {errno}")),
    };
    let mut reason = vec![0; REASON_BYTES_MAX];
    let read = rustix::io::read(&marker, &mut reason[..]).unwrap_or(0);
    Some(String::from_utf8_lossy(&reason[..read]).into_owned())
}

/// True if this is a valid name for a replica.
pub(super) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with('.')
}

/// True if this is a valid size for a volume.
pub(super) fn is_valid_size(size: u64) -> bool {
    (1..=VOLUME_BYTES_MAX).contains(&size) && size.is_multiple_of(u64::from(BLOCK_BYTES))
}
