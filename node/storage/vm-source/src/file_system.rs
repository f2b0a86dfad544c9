//! The places where a source VM's files can be: this host, another one, or an archive.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Seek as _, SeekFrom},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Component, Path, PathBuf},
};

use nix::{
    fcntl::{FcntlArg, fcntl},
    libc,
};
use pollux_image::{ArchiveEntry, ArchivedFiles, FileSlice};

/// Maximum number of names that are read from a directory.
pub(crate) const NAMES_MAX: usize = 10_000;
/// The byte that QEMU locks in an image that it may write to (`block/file-posix.c`).
const QEMU_WRITE_LOCK_OFFSET: i64 = 101;

/// The properties of a file that reveal a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileStatus {
    pub(crate) kind: FileKind,
    pub(crate) bytes: u64,
    /// In nanoseconds, or in seconds.
    pub(crate) modified: i128,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    Regular,
    BlockDevice,
    Other,
}

/// A read-only file system. All methods block.
pub(crate) trait FileSystem: Send + Sync {
    /// The absolute path, without symbolic links.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf>;
    fn status(&self, path: &Path) -> io::Result<FileStatus>;
    /// Up to [`NAMES_MAX`] names in a directory.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;
    /// Opens a regular file or a block device.
    fn open(&self, path: &Path) -> io::Result<FileSlice>;
    /// True if a QEMU is known to have the file open for writing.
    fn is_locked_by_qemu(&self, _path: &Path) -> bool {
        false
    }
}

/// The files of this host.
pub(crate) struct LocalFiles;

impl FileSystem for LocalFiles {
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        path.canonicalize()
    }

    fn status(&self, path: &Path) -> io::Result<FileStatus> {
        let meta = fs::metadata(path)?;
        let kind = match meta.file_type() {
            kind if kind.is_file() => FileKind::Regular,
            kind if kind.is_block_device() => FileKind::BlockDevice,
            _ => FileKind::Other,
        };
        let modified = i128::from(meta.mtime()) * 1_000_000_000 + i128::from(meta.mtime_nsec());
        Ok(FileStatus { kind, bytes: meta.len(), modified })
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(directory)?.take(NAMES_MAX);
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn open(&self, path: &Path) -> io::Result<FileSlice> {
        let mut file = File::open(path)?;
        let bytes = file.seek(SeekFrom::End(0))?;
        Ok(FileSlice::new(file, bytes))
    }

    fn is_locked_by_qemu(&self, path: &Path) -> bool {
        let Ok(file) = File::open(path) else { return false };
        #[expect(clippy::cast_possible_truncation, reason = "the constants are below 3")]
        let mut lock = libc::flock {
            l_type: libc::F_WRLCK as i16,
            l_whence: libc::SEEK_SET as i16,
            l_start: QEMU_WRITE_LOCK_OFFSET,
            l_len: 1,
            l_pid: 0,
        };
        // This takes no lock: the kernel only reports one that would conflict, or `F_UNLCK`.
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && i32::from(lock.l_type) != libc::F_UNLCK
    }
}

fn name_in(archive: &ArchivedFiles, path: &Path) -> io::Result<PathBuf> {
    let parts = path.strip_prefix(archive.path()).map_err(|_| io::ErrorKind::NotFound)?.components();
    Ok(parts.filter(|part| *part != Component::CurDir).collect())
}

fn entry_at<'a>(archive: &'a ArchivedFiles, path: &Path) -> io::Result<&'a ArchiveEntry> {
    let name = name_in(archive, path)?;
    archive.entries().iter().find(|entry| Path::new(&entry.name) == name).ok_or_else(|| io::ErrorKind::NotFound.into())
}

impl FileSystem for ArchivedFiles {
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self.path().join(&entry_at(self, path)?.name))
    }

    fn status(&self, path: &Path) -> io::Result<FileStatus> {
        Ok(FileStatus { kind: FileKind::Regular, bytes: entry_at(self, path)?.data.bytes(), modified: 0 })
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let directory = name_in(self, directory)?;
        let below = self.entries().iter().filter_map(|entry| Path::new(&entry.name).strip_prefix(&directory).ok());
        let names: BTreeSet<_> = below.filter_map(|path| path.iter().next()).collect();
        Ok(names.into_iter().map(|name| name.to_string_lossy().into_owned()).collect())
    }

    fn open(&self, path: &Path) -> io::Result<FileSlice> {
        Ok(entry_at(self, path)?.data.clone())
    }
}
