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

use tokio_util::sync::CancellationToken;

use crate::{
    archive::ova_manifest::OvaFileChecksum,
    detect::{self, DetectedImage},
    file_slice::{FileSlice, ImageReadError},
    header::{self, DiskImageFormat, HEAD_BYTES, ImageHeader, ImageRefusal},
    truncation,
};

/// A regular file that a user named.
#[derive(Debug, Clone)]
pub(crate) struct ImportSourceFile {
    file: Arc<File>,
    path: PathBuf,
    /// Its length in bytes and its modification time when it was opened.
    stamp: FileStamp,
}

/// An open image file with a validated header.
#[derive(Debug, Clone)]
pub struct SourceImage {
    /// The file, or the part of it that is the image.
    pub(crate) image: FileSlice,
    opened: ImportSourceFile,
    header: ImageHeader,
    checksums: Vec<OvaFileChecksum>,
}

type FileStamp = (u64, i64, i64);

/// A file cannot be used as a disk.
#[derive(Debug, thiserror::Error)]
pub enum ImportSourceError {
    /// It cannot be opened.
    #[error("{} cannot be opened", .path.display())]
    Open {
        /// Its path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// It is a symbolic link, or behind one.
    #[error("{} is a symbolic link, or its path contains one: use the file's real path", .path.display())]
    Link {
        /// Its path.
        path: PathBuf,
    },
    /// It is a device, a pipe, a directory.
    #[error("{} is {kind}, not a regular file", .path.display())]
    Special {
        /// Its path.
        path: PathBuf,
        /// The kind.
        kind: &'static str,
    },
    /// It cannot be read.
    #[error("{} cannot be read", .path.display())]
    Read {
        /// Its path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// It was changed while it was being read.
    #[error("{} was modified while it was being read; make sure that nothing writes to it, and try again", .path.display())]
    Changed {
        /// Its path.
        path: PathBuf,
    },
    /// Its content.
    #[error("{} cannot be used as a disk: {refused}", .path.display())]
    Refused {
        /// Its path.
        path: PathBuf,
        /// The refusal.
        #[source]
        refused: ImageRefusal,
    },
}

impl ImportSourceFile {
    /// Opens a file if it is a regular one, and no symbolic link is in its path.
    pub(crate) fn open(path: &Path) -> Result<Self, ImportSourceError> {
        let at = || path.to_owned();
        // Not blocking: a pipe without a writer would hold us for ever.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let opened = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS);
        let file = File::from(opened.map_err(|errno| match errno {
            Errno::LOOP => ImportSourceError::Link { path: at() },
            errno => ImportSourceError::Open { path: at(), source: errno.into() },
        })?);
        let meta = file.metadata().map_err(|source| ImportSourceError::Read { path: at(), source })?;
        if let Some(kind) = special_kind(FileType::from_raw_mode(meta.mode())) {
            return Err(ImportSourceError::Special { path: at(), kind });
        }
        Ok(Self { file: Arc::new(file), path: at(), stamp: file_stamp(&meta) })
    }

    pub(crate) fn full_slice(&self) -> FileSlice {
        FileSlice { file: self.file.clone(), start: 0, bytes: self.stamp.0 }
    }

    /// Checks that nobody has written to it since it was opened, according to the kernel.
    pub(crate) fn check_unchanged(&self) -> Result<(), ImportSourceError> {
        let now = file_stamp(&self.file.metadata().map_err(|error| self.source_error(error.into()))?);
        if now == self.stamp { Ok(()) } else { Err(ImportSourceError::Changed { path: self.path.clone() }) }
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

impl SourceImage {
    /// Opens a file and reads its header. Without a `format` the content decides. Blocks.
    ///
    /// # Errors
    /// See [`ImportSourceError`].
    pub fn open(path: &Path, format: Option<DiskImageFormat>) -> Result<Self, ImportSourceError> {
        Self::open_as(path, |file| match format {
            Some(format) => Ok(DetectedImage { format, image: file, checksums: Vec::new() }),
            None => detect::recognise(file),
        })
    }

    /// The same for an ISO image. It may be behind a symbolic link, like `virtio-win.iso`: its content is always checked, so a
    /// link cannot expose other kinds of files.
    ///
    /// # Errors
    /// See [`ImportSourceError`].
    pub fn open_iso(path: &Path) -> Result<Self, ImportSourceError> {
        let target = path.canonicalize().map_err(|source| ImportSourceError::Open { path: path.to_owned(), source })?;
        Self::open_as(&target, detect::check_iso)
    }

    fn open_as(
        path: &Path,
        recognise: impl FnOnce(FileSlice) -> Result<DetectedImage, ImageReadError>,
    ) -> Result<Self, ImportSourceError> {
        let opened = ImportSourceFile::open(path)?;
        let DetectedImage { format, image, checksums } =
            recognise(opened.full_slice()).map_err(|error| opened.source_error(error))?;
        let head = image.head(HEAD_BYTES).map_err(|error| opened.source_error(error.into()))?;
        let header = header::read(format, &head, image.bytes).map_err(|refused| opened.source_error(refused.into()))?;
        Ok(Self { image, opened, header, checksums })
    }

    /// The format and size according to its header.
    #[must_use]
    pub fn header(&self) -> ImageHeader {
        self.header
    }

    /// The image's length, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.image.bytes
    }

    /// Checks that nobody has written to it since it was opened, according to the kernel.
    pub(crate) fn check_unchanged(&self) -> Result<(), ImportSourceError> {
        self.opened.check_unchanged()
    }

    /// Checks that the image is not truncated. Reads its tables until `stop`, and the whole image if it came with a
    /// checksum. Blocks on storage.
    pub(crate) fn check_complete(&self, stop: &CancellationToken) -> Result<(), ImportSourceError> {
        let checked = truncation::check(&self.image, self.header, stop);
        let compared = || self.checksums.iter().try_for_each(|checksum| checksum.verify(stop));
        checked.and_then(|()| compared()).map_err(|unusable| self.opened.source_error(unusable))
    }

    pub(crate) fn refuse(&self, refused: ImageRefusal) -> ImportSourceError {
        self.opened.source_error(refused.into())
    }
}

fn file_stamp(meta: &Metadata) -> FileStamp {
    (meta.len(), meta.mtime(), meta.mtime_nsec())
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
