//! A repository in a directory.
//!
//! An unmounted share looks like an empty directory. Writing there would fill the host's own disk, and an empty list
//! would make pruning take all data for unused. So once the `config` file has been seen, its absence is an error.

use std::{
    fs::{self, DirBuilder, DirEntry, File},
    io::{self, ErrorKind, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rand::Rng as _;
use rustix::{
    fs::{Advice, Mode, OFlags, fadvise, statvfs},
    io::Errno,
};

use super::{CONFIG, FILE_BYTES_MAX, LOCKS, Space, Store, StoreError, pending_operations::PendingOperation};

/// The directory for files that are being written, and the age at which one counts as abandoned.
const TEMPORARY: &str = "tmp";
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// The start of their names. A share may have had a `tmp` with other files before it became a repository.
const TEMPORARY_PREFIX: &str = ".pollux-";
/// The file that holds space for pruning, and the steps in which it grows, in bytes.
const RESERVE: &str = "pollux-reserve";
const RESERVE_STEP_BYTES: usize = 256 << 10;

pub(super) struct DirectoryStore {
    root: PathBuf,
    had_config: AtomicBool,
}

impl DirectoryStore {
    pub(super) fn open(root: &Path) -> Result<Self, StoreError> {
        let _pending = PendingOperation::begin();
        match fs::read_dir(root) {
            Ok(_) => Ok(Self { root: root.into(), had_config: AtomicBool::new(false) }),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(StoreError::NoDirectory(root.into())),
            Err(error) => Err(io_error(root, error)),
        }
    }

    fn check_mounted(&self) -> Result<(), StoreError> {
        let config = self.root.join(CONFIG);
        let exists = config.try_exists().map_err(|error| io_error(&config, error))?;
        let has_existed = self.had_config.fetch_or(exists, Ordering::Relaxed);
        if has_existed && !exists {
            return Err(StoreError::Unmounted(self.root.clone()));
        }
        Ok(())
    }

    /// Creates the directory if necessary, durably.
    fn ensure_directory(&self, directory: &Path) -> io::Result<()> {
        if directory == self.root || directory.is_dir() {
            return Ok(());
        }
        let Some(parent) = directory.parent() else { return Ok(()) };
        self.ensure_directory(parent)?;
        match DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => sync_directory(parent),
        }
    }

    fn write_file(&self, path: &Path, data: &[u8]) -> io::Result<()> {
        let temporary = self.root.join(TEMPORARY);
        let parent = path.parent().unwrap_or(&self.root);
        self.ensure_directory(&temporary)?;
        self.ensure_directory(parent)?;

        // The file gets its name only when it is complete and synced, so a crash leaves no torn file under that name.
        let mut file = tempfile::NamedTempFile::with_prefix_in(TEMPORARY_PREFIX, temporary)?;
        file.as_file_mut().write_all(data)?;
        file.as_file().sync_all()?;
        // Only advice: backups should not displace the host's page cache.
        let _ = fadvise(file.as_file(), 0, None, Advice::DontNeed);
        file.persist(path)?;
        sync_directory(parent)
    }
}

impl Store for DirectoryStore {
    fn prepare(&self) -> Result<(), StoreError> {
        let _pending = PendingOperation::begin();
        for name in ["data", "index", "keys", LOCKS, "snapshots"] {
            let directory = self.root.join(name);
            self.ensure_directory(&directory).map_err(|error| io_error(&directory, error))?;
        }
        Ok(())
    }

    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, StoreError> {
        let directory = self.root.join(directory);
        let pending = PendingOperation::begin();
        let files = files_below(&directory, 1, &pending).map_err(|error| io_error(&directory, error))?;
        // After the listing, so that a share that has gone meanwhile does not pass for an empty directory.
        self.check_mounted()?;

        let mut listed = Vec::new();
        for (entry, meta) in files {
            if let Ok(name) = entry.file_name().into_string() {
                listed.push((name, meta.len()));
            }
        }
        Ok(listed)
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, StoreError> {
        let _pending = PendingOperation::begin();
        let file = self.root.join(path);
        let path = path.to_owned();
        let data = read_file(&file, range);
        // Before the read's own error, so that an unmounted share does not pass for a lost file.
        self.check_mounted()?;
        data.map_err(|error| {
            if error.kind() == ErrorKind::NotFound {
                StoreError::NotFound { path }
            } else if error.kind() == ErrorKind::UnexpectedEof || Errno::from_io_error(&error) == Some(Errno::IO) {
                // EIO is a bad sector or a failed checksum, as the file system itself has just answered.
                StoreError::Damaged { path }
            } else {
                io_error(&file, error)
            }
        })
    }

    fn write(&self, path: &str, data: &[u8]) -> Result<(), StoreError> {
        let _pending = PendingOperation::begin();
        self.check_mounted()?;
        let path = self.root.join(path);
        self.write_file(&path, data).map_err(|error| io_error(&path, error))
    }

    fn delete(&self, path: &str) -> Result<(), StoreError> {
        let _pending = PendingOperation::begin();
        self.check_mounted()?;
        let path = self.root.join(path);
        // Synced, so that a deleted backup cannot reappear after its data was pruned.
        let deleted = fs::remove_file(&path).and_then(|()| sync_directory(path.parent().unwrap_or(&self.root)));
        unless_gone(deleted).map(drop).map_err(|error| io_error(&path, error))
    }

    fn space(&self) -> Result<Option<Space>, StoreError> {
        let _pending = PendingOperation::begin();
        let space = statvfs(&self.root).map_err(|error| io_error(&self.root, error.into()))?;
        let total = space.f_blocks.saturating_mul(space.f_frsize);
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        // Some FUSE file systems report no size.
        if total == 0 {
            return Ok(None);
        }
        Ok(Some(Space { total, free }))
    }

    fn keep_reserve(&self, bytes: u64) -> Result<(), StoreError> {
        let pending = PendingOperation::begin();
        self.check_mounted()?;
        let path = self.root.join(RESERVE);
        grow_reserve(&path, bytes, &pending).map_err(|error| io_error(&path, error))
    }

    fn release_reserve(&self) -> Result<(), StoreError> {
        self.delete(RESERVE)
    }

    fn collect_garbage(&self) -> Result<(), StoreError> {
        let directory = self.root.join(TEMPORARY);
        let pending = PendingOperation::begin();
        for (file, meta) in files_below(&directory, 0, &pending).map_err(|error| io_error(&directory, error))? {
            let is_ours = file.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX);
            let is_abandoned = meta.modified().is_ok_and(|at| at.elapsed().is_ok_and(|age| age > ABANDONED_AFTER));
            if is_ours && is_abandoned {
                unless_gone(fs::remove_file(file.path())).map_err(|error| io_error(&file.path(), error))?;
            }
        }
        Ok(())
    }
}

/// Writes in place, so that a full file system leaves as much of the reserve as fits.
fn grow_reserve(path: &Path, bytes: u64, pending: &PendingOperation) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?);
    let mut step = vec![0; RESERVE_STEP_BYTES];
    for offset in (file.metadata()?.len()..bytes).step_by(RESERVE_STEP_BYTES) {
        // Zeros would take no space on a file system that compresses.
        rand::rng().fill_bytes(&mut step);
        file.write_all_at(&step, offset)?;
        file.sync_data()?;
        pending.note_progress();
    }
    Ok(())
}

fn read_file(path: &Path, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let range = match range {
        Some(range) => range,
        None => 0..file.metadata()?.len(),
    };
    let bytes = range.end - range.start;
    if bytes > FILE_BYTES_MAX {
        return Err(ErrorKind::FileTooLarge.into());
    }

    let length = usize::try_from(bytes).map_err(|_| ErrorKind::FileTooLarge)?;
    let mut data = vec![0; length];
    file.read_exact_at(&mut data, range.start)?;
    Ok(data)
}

/// The files in a directory, and in `depth` levels of subdirectories. Others may delete files meanwhile.
fn files_below(directory: &Path, depth: u8, pending: &PendingOperation) -> io::Result<Vec<(DirEntry, fs::Metadata)>> {
    let mut files = Vec::new();
    let Some(entries) = unless_gone(fs::read_dir(directory))? else { return Ok(files) };
    for entry in entries {
        let entry = entry?;
        pending.note_progress();
        match unless_gone(fs::metadata(entry.path()))? {
            Some(meta) if meta.is_file() => files.push((entry, meta)),
            Some(meta) if meta.is_dir() && depth > 0 => files.extend(files_below(&entry.path(), depth - 1, pending)?),
            _ => {}
        }
    }
    Ok(files)
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        // SMB and some FUSE file systems cannot sync directories.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn io_error(path: &Path, error: io::Error) -> StoreError {
    if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
        return StoreError::Full;
    }
    StoreError::Io { path: path.into(), source: Arc::new(error) }
}
