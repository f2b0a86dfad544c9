//! A pool: a directory with one subdirectory per replica.
//!
//! ```text
//!   POOL/web-0/data       the volume's bytes: a sparse file, locked through its directory while open
//!   POOL/web-0/...        sidecar files: an activity log, a bitmap
//!   POOL/web-0/failed     present if the replica has failed; holds the reason
//!   POOL/.new.web-0/      a replica being created; POOL/.gone.web-0/ one being removed
//! ```
//!
//! A replica exists from the rename that gives it its name until the rename that removes it. Before and after, its name
//! begins with a dot; crash leftovers are removed by the next [`Pool::sweep`], or when the name is reused. Symbolic
//! links are never followed. Everything here except `async` functions blocks on storage: do not call it on runtime
//! threads.

use std::{
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    path::Path,
    sync::Arc,
};

use rustix::{
    fs::{
        AtFlags, FallocateFlags, FlockOperation, Mode, OFlags, RenameFlags, StatVfs, fallocate, flock, fstatfs,
        fstatvfs, fsync, ftruncate, ioctl_ficlone, linkat, mkdirat, open, openat, renameat_with, unlinkat,
    },
    io::Errno,
};
use tokio::sync::Semaphore;

use super::{
    PointInTimeClone, Replica,
    allocation_scan::scan,
    errors::{PoolDirectoryError, ReplicaCreateError, ReplicaDeleteError, ReplicaGrowError, ReplicaOpenError},
    location::{DATA, ReplicaLocation, failure_reason, is_valid_name, is_valid_size},
    sidecar::write_new,
};
use crate::{block_backend::BLOCK_BYTES, engine::IoEngineKind, faults::PoolFaultInjector};

/// Size of the largest volume, in bytes. A file system may have a smaller limit for one file: for ext4 it is one block
/// less, see [`PoolSpace::file_max`].
pub const VOLUME_BYTES_MAX: u64 = 16 << 40;
/// The kernel's magic numbers of file systems in memory: tmpfs and ramfs.
pub const MEMORY_FS_TYPES: [i64; 2] = [0x0102_1994, 0x8584_58F6];
/// Maximum length of a replica's name, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 100;
/// Prefix of a replica's name while it is being created,
const CREATING_PREFIX: &str = ".new.";
/// and while it is being removed.
const DELETING_PREFIX: &str = ".gone.";

/// Replicas of one pool that are opened at the same time. On a disk that hangs each attempt keeps its thread, even
/// after the caller has given up, and retries would use up the threads that all pools share.
const OPENS_MAX: usize = 16;

/// A pool's directory. Clones share it.
#[derive(Debug, Clone)]
pub struct Pool {
    path: Arc<Path>,
    pub(super) directory: Arc<OwnedFd>,
    file_max: u64,
    reflinks: bool,
    faults: Arc<PoolFaultInjector>,
    open_permits: Arc<Semaphore>,
    failure_count: u64,
}

/// Space of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolSpace {
    /// Size of the file system, in bytes.
    pub capacity: u64,
    /// Free space, in bytes.
    pub free: u64,
    /// Size of the largest volume that can have a replica here, in bytes, holes included.
    pub file_max: u64,
    /// True if the pool, with everything in it, is only in the host's memory.
    pub in_memory: bool,
    /// True if the file system supports reflinks, like XFS and btrfs: see [`Pool::create_from`].
    pub reflinks: bool,
}

/// Free space of a full pool, in bytes: less than this, and less than a hundredth of its size. File systems refuse
/// writes before everything is used.
const FULL_BYTES: u64 = 64 << 20;

impl PoolSpace {
    /// True if the pool has no space for new data.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        is_full(self.capacity, self.free)
    }
}

/// True if a pool with this capacity and free space, in bytes, counts as full.
#[must_use]
pub const fn is_full(capacity: u64, free: u64) -> bool {
    // A file system in memory may have no limit, and reports 0.
    capacity > 0 && free < FULL_BYTES && free <= capacity / 100
}

/// In bytes. Blocks that the file system reserves count neither as used nor as free, as in the percentage of `df`.
fn capacity_and_free(stats: &StatVfs) -> (u64, u64) {
    let used = stats.f_blocks.saturating_sub(stats.f_bfree);
    let capacity = (used + stats.f_bavail) * stats.f_frsize;
    let free = stats.f_bavail * stats.f_frsize;
    (capacity, free)
}

/// An existing replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaFileInfo {
    pub name: String,
    /// The volume's size, in bytes.
    pub size: u64,
    /// The space that it takes in the pool, in bytes.
    pub allocated: u64,
    /// The reason why it is marked as failed, if it is.
    pub failed: Option<String>,
}

/// A step in creating a replica, after which a crash may happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaCreateStep {
    Directory,
    File,
    Sized,
    FileSynced,
    Sidecars,
    DirectorySynced,
    Named,
}

impl Pool {
    /// A pool at `path`, which must be a directory.
    ///
    /// # Errors
    /// See [`PoolDirectoryError`].
    pub fn open(path: &Path) -> Result<Self, PoolDirectoryError> {
        let directory = open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
            .map_err(|source| PoolDirectoryError::NoDirectory { path: path.to_owned(), source })?;
        let mut pool = Self {
            path: path.into(),
            directory: Arc::new(directory),
            file_max: VOLUME_BYTES_MAX,
            reflinks: false,
            faults: Arc::default(),
            open_permits: Arc::new(Semaphore::new(OPENS_MAX)),
            failure_count: 0,
        };
        if let Some(probe) = pool.probe()? {
            pool.check_holes(&probe)?;
            pool.file_max = file_max(&probe);
            pool.reflinks = pool.probe()?.is_some_and(|other| ioctl_ficlone(&other, &probe).is_ok());
        }
        Ok(pool)
    }

    /// The directory that holds the pool's replicas.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets [`Self::failure_count`].
    #[must_use]
    pub fn with_failure_count(self, failure_count: u64) -> Self {
        Self { failure_count, ..self }
    }

    /// The number of times that its file system has failed before. Like a reboot, each failure loses the writes that
    /// were not on stable storage.
    #[must_use]
    pub fn failure_count(&self) -> u64 {
        self.failure_count
    }

    /// The fault injector for its open replicas.
    #[must_use]
    pub fn faults(&self) -> &Arc<PoolFaultInjector> {
        &self.faults
    }

    /// Its size and its free space.
    ///
    /// # Errors
    /// If the kernel does not report them.
    pub fn usage(&self) -> Result<PoolSpace, PoolDirectoryError> {
        let stats = fstatvfs(&*self.directory).map_err(self.io_error("querying free space"))?;
        let (capacity, free) = capacity_and_free(&stats);
        let kind = fstatfs(&*self.directory).map_err(self.io_error("querying the file system type"))?.f_type;
        let in_memory = MEMORY_FS_TYPES.contains(&kind);
        Ok(PoolSpace { capacity, free, file_max: self.file_max, in_memory, reflinks: self.reflinks })
    }

    /// The existing replicas, by name.
    ///
    /// # Errors
    /// If the directory cannot be read. Entries that are not replicas are omitted.
    pub fn list(&self) -> Result<Vec<ReplicaFileInfo>, PoolDirectoryError> {
        let mut found: Vec<ReplicaFileInfo> = self.names()?.iter().filter_map(|name| self.find(name)).collect();
        found.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(found)
    }

    /// The replica of this name, if it exists and can be inspected.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<ReplicaFileInfo> {
        let location = ReplicaLocation { pool: self.clone(), name: name.into() };
        let directory = location.open_directory().ok()?;
        let (_, stat) = location.open_data(&directory).ok()?;
        Some(ReplicaFileInfo {
            name: name.to_owned(),
            size: u64::try_from(stat.st_size).ok()?,
            // `st_blocks` is in units of 512 bytes on every file system.
            allocated: u64::try_from(stat.st_blocks).ok()? * 512,
            failed: failure_reason(&directory),
        })
    }

    /// Removes leftovers of replicas that were being created or removed during a crash. Returns their number. Must not
    /// run while replicas are being created or removed here.
    ///
    /// # Errors
    /// If something cannot be removed.
    pub fn sweep(&self) -> Result<usize, PoolDirectoryError> {
        let _guard = self.lock_exclusive().map_err(self.io_error("locking"))?;
        let mut leftovers = self.names()?;
        leftovers.retain(|name| name.starts_with(CREATING_PREFIX) || name.starts_with(DELETING_PREFIX));
        for name in &leftovers {
            remove(&self.directory, name).map_err(self.io_error("removing crash leftovers"))?;
        }
        fsync(&*self.directory).map_err(self.io_error("syncing"))?;
        Ok(leftovers.len())
    }

    /// Creates the replica `name` of a volume of `size` bytes, without data. It is durable when this returns.
    ///
    /// # Errors
    /// See [`ReplicaCreateError`].
    pub fn create(&self, name: &str, size: u64) -> Result<(), ReplicaCreateError> {
        self.create_with(name, size, &[])
    }

    /// Like [`Self::create`], with these files beside its data, each by its name and content. They exist whenever the
    /// replica does.
    ///
    /// # Errors
    /// See [`ReplicaCreateError`].
    pub fn create_with(&self, name: &str, size: u64, sidecars: &[(&str, &[u8])]) -> Result<(), ReplicaCreateError> {
        self.create_by_steps(name, (None, size), sidecars, |_| {})
    }

    /// Preserves the current content of the replica `origin`, in constant time. It may be open in this process, without
    /// writes in flight.
    ///
    /// # Errors
    /// See [`ReplicaCreateError`].
    pub fn point_in_time(&self, origin: &str) -> Result<Arc<PointInTimeClone>, ReplicaCreateError> {
        let begin = || {
            let flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let directory = openat(&*self.directory, origin, flags | OFlags::DIRECTORY, Mode::empty())?;
            let source = openat(&directory, DATA, flags, Mode::empty())?;
            // The clone has no name until it is complete, so a crash leaves nothing behind.
            let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
            let target = openat(&*self.directory, ".", flags, Mode::RUSR | Mode::WUSR)?;
            let size = rustix::fs::fstat(&source)?.st_size.cast_unsigned();
            ftruncate(&target, size)?;
            PointInTimeClone::begin(source.into(), target.into(), size)
        };
        begin().map_err(self.create_error(origin, 0, "starting a clone"))
    }

    /// Like [`Self::create_with`], with the data of `point`. It takes time for each extent, and space only for later
    /// differences. It needs [`PoolSpace::reflinks`], and gives up once `is_wanted` is false.
    ///
    /// # Errors
    /// See [`ReplicaCreateError`].
    pub fn create_from(
        &self,
        name: &str,
        (point, size): (&PointInTimeClone, u64),
        sidecars: &[(&str, &[u8])],
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<(), ReplicaCreateError> {
        let failed = self.create_error(name, size, "cloning its source, which needs XFS or btrfs,");
        point.complete(is_wanted).map_err(failed)?;
        self.create_by_steps(name, (Some(point), size), sidecars, |_| {})
    }

    fn create_error(
        &self,
        name: &str,
        size: u64,
        what: &'static str,
    ) -> impl FnOnce(Errno) -> ReplicaCreateError + use<> {
        let pool = self.path.to_path_buf();
        let name = name.to_owned();
        move |errno| match errno {
            Errno::NOSPC | Errno::DQUOT => ReplicaCreateError::NoSpace { pool, name, size },
            Errno::EXIST => ReplicaCreateError::Exists { pool, name },
            source => ReplicaCreateError::Io { pool, name, what, source },
        }
    }

    /// Builds the replica under a temporary name, and renames it once all of it is durable. Tests crash in `on_step`.
    pub(crate) fn create_by_steps(
        &self,
        name: &str,
        (origin, size): (Option<&PointInTimeClone>, u64),
        sidecars: &[(&str, &[u8])],
        mut on_step: impl FnMut(ReplicaCreateStep),
    ) -> Result<(), ReplicaCreateError> {
        if !is_valid_name(name) {
            return Err(ReplicaCreateError::BadName { name: name.to_owned() });
        }
        if !is_valid_size(size) {
            return Err(ReplicaCreateError::BadSize { size });
        }
        if size > self.file_max {
            return Err(ReplicaCreateError::TooLarge { pool: self.path.to_path_buf(), size, max: self.file_max });
        }

        let failed = |what| self.create_error(name, size, what);
        let _guard = self.lock_exclusive().map_err(failed("locking the pool"))?;
        let new = format!("{CREATING_PREFIX}{name}");
        remove(&self.directory, &new).map_err(failed("removing crash leftovers"))?;
        mkdirat(&*self.directory, &new, Mode::RWXU).map_err(failed("creating the directory"))?;
        on_step(ReplicaCreateStep::Directory);

        let created = self.fill_new(&new, (origin, size), sidecars, &mut on_step).and_then(|()| {
            renameat_with(&*self.directory, &new, &*self.directory, name, RenameFlags::NOREPLACE)
                .map_err(|errno| ("renaming the directory", errno))
        });
        if let Err((what, errno)) = created {
            // If this fails too, the leftover does no harm: it has no valid name, and the next attempt removes it.
            let _ = remove(&self.directory, &new);
            return Err(failed(what)(errno));
        }
        on_step(ReplicaCreateStep::Named);
        fsync(&*self.directory).map_err(failed("syncing the pool"))
    }

    /// Creates the files in the directory `new`, and syncs them. An error names the step that failed.
    fn fill_new(
        &self,
        new: &str,
        (origin, size): (Option<&PointInTimeClone>, u64),
        sidecars: &[(&str, &[u8])],
        on_step: &mut impl FnMut(ReplicaCreateStep),
    ) -> Result<(), (&'static str, Errno)> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory =
            openat(&*self.directory, new, flags, Mode::empty()).map_err(|errno| ("opening the directory", errno))?;
        if let Some(point) = origin {
            let unnamed = format!("/proc/self/fd/{}", point.target.as_raw_fd());
            linkat(rustix::fs::CWD, unnamed, &directory, DATA, AtFlags::SYMLINK_FOLLOW)
                .map_err(|errno| ("linking the clone", errno))?;
        }

        // This opens the clone if there is one, and otherwise creates an empty file.
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let data =
            openat(&directory, DATA, flags, Mode::RUSR | Mode::WUSR).map_err(|errno| ("creating the file", errno))?;
        on_step(ReplicaCreateStep::File);
        ftruncate(&data, size).map_err(|errno| ("sizing the file", errno))?;
        on_step(ReplicaCreateStep::Sized);
        fsync(&data).map_err(|errno| ("syncing the file", errno))?;
        on_step(ReplicaCreateStep::FileSynced);

        for (name, bytes) in sidecars {
            let errno = |error| Errno::from_io_error(&error).unwrap_or(Errno::IO);
            write_new(&directory, name, bytes).map_err(|error| ("writing metadata files", errno(error)))?;
        }
        on_step(ReplicaCreateStep::Sidecars);
        fsync(&directory).map_err(|errno| ("syncing the directory", errno))?;
        on_step(ReplicaCreateStep::DirectorySynced);
        Ok(())
    }

    /// Opens the replica `name` of a volume of `size` bytes, and locks it until it is dropped. First finds its holes,
    /// which takes time in proportion to the number of its file's extents. Requires a tokio runtime.
    ///
    /// # Errors
    /// See [`ReplicaOpenError`].
    pub async fn open_replica(&self, name: &str, size: u64, kind: IoEngineKind) -> Result<Replica, ReplicaOpenError> {
        let location = ReplicaLocation { pool: self.clone(), name: name.into() };
        let opening = location.clone();
        // The semaphore is never closed.
        let permit = Arc::clone(&self.open_permits).acquire_owned().await;
        let opened = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let (file, found) = opening.open_file()?;
            if found != size {
                let (pool, name) = opening.names();
                return Err(ReplicaOpenError::WrongSize { pool, name, size, found });
            }
            let map = scan(&file.data, size).map_err(opening.io_error("scanning holes"))?;
            Ok((file, map))
        });
        let (file, map) = opened.await.map_err(|error| location.io_error("opening")(io::Error::other(error)))??;
        Replica::start(location.clone(), file, size, map, kind).map_err(location.io_error("starting the I/O engine"))
    }

    /// Extends the replica `name` to `size` bytes; the new part is a hole. If it is open, its user finds the new size
    /// with [`BlockBackend::refresh_size`](crate::BlockBackend::refresh_size). A replica that has this size already is
    /// left unchanged.
    ///
    /// # Errors
    /// See [`ReplicaGrowError`].
    pub fn grow(&self, name: &str, size: u64) -> Result<(), ReplicaGrowError> {
        let location = ReplicaLocation { pool: self.clone(), name: name.into() };
        let directory = location.open_directory()?;
        if let Some(reason) = failure_reason(&directory) {
            let (pool, name) = location.names();
            return Err(ReplicaOpenError::Failed { pool, name, reason }.into());
        }

        let (data, stat) = location.open_data(&directory)?;
        let from = u64::try_from(stat.st_size).unwrap_or_default();
        if size < from || !is_valid_size(size) {
            return Err(ReplicaGrowError::BadSize { name: name.to_owned(), from, to: size });
        }
        if size > self.file_max {
            return Err(ReplicaGrowError::TooLarge { pool: self.path.to_path_buf(), size, max: self.file_max });
        }
        if size == from {
            return Ok(());
        }

        ftruncate(&data, size).map_err(|errno| match errno {
            Errno::NOSPC | Errno::DQUOT => ReplicaGrowError::NoSpace { name: name.to_owned(), to: size },
            errno => location.io_error("growing")(errno.into()).into(),
        })?;
        fsync(&data).map_err(|errno| location.io_error("syncing")(errno.into()).into())
    }

    /// Removes the replica `name`, which may have failed but must not be open. The removal is durable when this
    /// returns.
    ///
    /// # Errors
    /// See [`ReplicaDeleteError`].
    pub fn delete(&self, name: &str) -> Result<(), ReplicaDeleteError> {
        let location = ReplicaLocation { pool: self.clone(), name: name.into() };
        // This fails while the replica is open, and keeps it from being opened meanwhile.
        let _replica_lock = location.lock()?;
        let failed = |errno: Errno| ReplicaDeleteError::Io { name: name.to_owned(), source: errno.into() };
        let _guard = self.lock_exclusive().map_err(failed)?;

        // The rename removes the replica in one step, so a crash cannot leave one that lacks some of its files.
        let gone = format!("{DELETING_PREFIX}{name}");
        remove(&self.directory, &gone).map_err(failed)?;
        renameat_with(&*self.directory, name, &*self.directory, &gone, RenameFlags::NOREPLACE).map_err(failed)?;
        fsync(&*self.directory).map_err(failed)?;
        remove(&self.directory, &gone).map_err(failed)
    }

    /// Prevents others from creating or removing replicas here until this is dropped.
    fn lock_exclusive(&self) -> Result<OwnedFd, Errno> {
        // It needs an open file description of its own: locks belong to descriptions, and all clones share the other
        // one.
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let lock = openat(&*self.directory, ".", flags, Mode::empty())?;
        flock(&lock, FlockOperation::LockExclusive)?;
        Ok(lock)
    }

    fn names(&self) -> Result<Vec<String>, PoolDirectoryError> {
        let entries = rustix::fs::Dir::read_from(&*self.directory).map_err(self.io_error("reading the directory"))?;
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(self.io_error("reading the directory"))?;
            // Our names are all ASCII; "." and ".." are neither valid nor ours.
            if let Ok(name) = entry.file_name().to_str() {
                names.push(name.to_owned());
            }
        }
        Ok(names)
    }

    /// An anonymous file for probing the file system; `None` if there is no space for one.
    pub(super) fn probe(&self) -> Result<Option<OwnedFd>, PoolDirectoryError> {
        match openat(&*self.directory, ".", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR) {
            Ok(probe) => Ok(Some(probe)),
            // A full pool is valid all the same; without support for holes there could be no replicas in it.
            Err(Errno::NOSPC | Errno::DQUOT) => Ok(None),
            Err(Errno::OPNOTSUPP | Errno::ISDIR) => Err(PoolDirectoryError::NoHoles { path: self.path.to_path_buf() }),
            Err(Errno::ROFS) => Err(PoolDirectoryError::ReadOnly { path: self.path.to_path_buf() }),
            Err(errno @ (Errno::IO | Errno::UCLEAN | Errno::STALE | Errno::NOTCONN | Errno::NODEV)) => {
                Err(PoolDirectoryError::FileSystemFailed { path: self.path.to_path_buf(), errno })
            }
            Err(errno) => Err(self.io_error("creating a file")(errno)),
        }
    }

    /// Checks that holes can be made, by making one in `probe`.
    fn check_holes(&self, probe: &OwnedFd) -> Result<(), PoolDirectoryError> {
        let punched = ftruncate(probe, u64::from(BLOCK_BYTES)).and_then(|()| {
            fallocate(probe, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, u64::from(BLOCK_BYTES))
        });
        match punched {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(PoolDirectoryError::NoHoles { path: self.path.to_path_buf() }),
            other => other.map_err(self.io_error("punching a hole")),
        }
    }

    fn io_error(&self, what: &'static str) -> impl Fn(Errno) -> PoolDirectoryError + use<'_> {
        move |source| PoolDirectoryError::Io { path: self.path.to_path_buf(), what, source }
    }
}

/// Size of the largest volume, in bytes, that the file system of `probe` accepts as one file. The kernel does not
/// report this limit, so it is found by bisection.
fn file_max(probe: &OwnedFd) -> u64 {
    let block = u64::from(BLOCK_BYTES);
    let accepts = |blocks: u64| ftruncate(probe, blocks * block) != Err(Errno::FBIG);
    let mut accepted = 0;
    let mut refused = VOLUME_BYTES_MAX / block + 1;
    let mut tried = refused - 1;
    while accepted + 1 < refused {
        if accepts(tried) {
            accepted = tried;
        } else {
            refused = tried;
        }
        tried = accepted.midpoint(refused);
    }
    accepted * block
}

/// Removes the replica's directory `name`, with the files in it, if it exists.
fn remove(pool: &OwnedFd, name: &str) -> Result<(), Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = match openat(pool, name, flags, Mode::empty()) {
        Ok(directory) => directory,
        Err(Errno::NOENT) => return Ok(()),
        Err(errno) => return Err(errno),
    };
    for entry in rustix::fs::Dir::read_from(&directory)? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            unlinkat(&directory, entry.file_name(), AtFlags::empty())?;
        }
    }
    unlinkat(pool, name, AtFlags::REMOVEDIR)
}

#[cfg(test)]
#[path = "pool_tests.rs"]
mod tests;
