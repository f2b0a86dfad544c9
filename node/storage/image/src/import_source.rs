//! Opens a file that a user names as an image.

use std::{
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustix::{
    fs::{CWD, FileType, Mode, OFlags, ResolveFlags, openat2},
    io::Errno,
};

use crate::{
    file_slice::{FileSlice, ImageReadError},
    header::ImageRefusal,
};

/// A regular file that a user named.
#[derive(Debug, Clone)]
pub(crate) struct ImportSourceFile {
    file: Arc<File>,
    path: PathBuf,
    /// Taken when the file was opened.
    stamp: FileStamp,
}

/// The length and the modification time of a file, which show whether it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    bytes: u64,
    modified_s: i64,
    modified_ns: i64,
}

/// A file cannot be used as a disk.
#[derive(Debug, thiserror::Error)]
pub enum ImportSourceError {
    /// It cannot be opened.
    #[error("{} cannot be opened", .path.display())]
    Open { path: PathBuf, source: io::Error },
    /// It is a symbolic link, or behind one.
    #[error("{} is a symbolic link, or its path contains one: use the file's real path", .path.display())]
    Link { path: PathBuf },
    /// It is a device, a pipe, a directory.
    #[error("{} is {kind}, not a regular file", .path.display())]
    Special { path: PathBuf, kind: &'static str },
    /// It cannot be read.
    #[error("{} cannot be read", .path.display())]
    Read { path: PathBuf, source: io::Error },
    /// It was changed while it was being read.
    #[error(
        "{} was modified while it was being read; make sure that nothing writes to it, and try again",
        .path.display()
    )]
    Changed { path: PathBuf },
    /// Its content.
    #[error("{} cannot be used as a disk: {refused}", .path.display())]
    Refused {
        path: PathBuf,
        #[source]
        refused: ImageRefusal,
    },
}

impl ImportSourceFile {
    /// Opens a file if it is a regular one, and no symbolic link is in its path.
    pub(crate) fn open(path: &Path) -> Result<Self, ImportSourceError> {
        // Not blocking: a pipe without a writer would hold us for ever.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let opened = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS);
        let file = match opened {
            Ok(descriptor) => File::from(descriptor),
            Err(Errno::LOOP) => return Err(ImportSourceError::Link { path: path.to_owned() }),
            Err(errno) => return Err(ImportSourceError::Open { path: path.to_owned(), source: errno.into() }),
        };

        let meta = file.metadata().map_err(|source| ImportSourceError::Read { path: path.to_owned(), source })?;
        if let Some(kind) = special_kind(FileType::from_raw_mode(meta.mode())) {
            return Err(ImportSourceError::Special { path: path.to_owned(), kind });
        }
        Ok(Self { file: Arc::new(file), path: path.to_owned(), stamp: file_stamp(&meta) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn full_slice(&self) -> FileSlice {
        FileSlice { file: self.file.clone(), start: 0, bytes: self.stamp.bytes }
    }

    /// Checks that nobody has written to it since it was opened, according to the kernel.
    pub(crate) fn check_unchanged(&self) -> Result<(), ImportSourceError> {
        let meta = self.file.metadata().map_err(|error| self.source_error(error.into()))?;
        if file_stamp(&meta) == self.stamp {
            Ok(())
        } else {
            Err(ImportSourceError::Changed { path: self.path.clone() })
        }
    }

    pub(crate) fn source_error(&self, error: ImageReadError) -> ImportSourceError {
        ImportSourceError::at(&self.path, error)
    }
}

impl ImportSourceError {
    pub(crate) fn at(path: &Path, error: impl Into<ImageReadError>) -> Self {
        let path = path.to_owned();
        match error.into() {
            ImageReadError::Read(source) => Self::Read { path, source },
            ImageReadError::Refused(refused) => Self::Refused { path, refused },
        }
    }
}

fn file_stamp(meta: &Metadata) -> FileStamp {
    FileStamp { bytes: meta.len(), modified_s: meta.mtime(), modified_ns: meta.mtime_nsec() }
}

fn special_kind(kind: FileType) -> Option<&'static str> {
    Some(match kind {
        FileType::RegularFile => return None,
        FileType::Directory => "a directory",
        FileType::Fifo => "a pipe",
        FileType::Socket => "a socket",
        FileType::CharacterDevice => "a character device",
        FileType::BlockDevice => "a block device",
        FileType::Symlink => "a symbolic link",
        FileType::Unknown => "of an unknown type",
    })
}
