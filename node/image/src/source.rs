//! Opens a file that a user names as an image.

use std::{
    fs::File,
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
    archive::manifest::Checksum,
    complete,
    header::{self, Format, HEAD_BYTES, Header, Refused},
    kind::{self, Recognised},
    part::{Part, Unusable},
};

/// A regular file that a user named.
#[derive(Debug, Clone)]
pub(crate) struct Opened {
    file: Arc<File>,
    path: PathBuf,
    /// Its length when it was opened, in bytes, and when it was changed last.
    seen: Seen,
}

/// A file that was opened and looked at.
#[derive(Debug, Clone)]
pub struct Source {
    /// The file, or the part of it that is the image.
    pub(crate) image: Part,
    opened: Opened,
    header: Header,
    checksums: Vec<Checksum>,
}

type Seen = (u64, i64, i64);

/// A file cannot be used as a disk.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// It cannot be opened.
    #[error("{} cannot be opened", .path.display())]
    Open {
        /// Its path.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// It is a symbolic link, or behind one.
    #[error("{} is a symbolic link, or lies behind one: give the path of the file itself", .path.display())]
    Link {
        /// Its path.
        path: PathBuf,
    },
    /// It is a device, a pipe, a directory.
    #[error("{} is {kind}, and no regular file", .path.display())]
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
        #[source]
        source: io::Error,
    },
    /// It was changed while it was being read.
    #[error("{} was changed while it was read; let nobody write to it, and repeat this", .path.display())]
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
        refused: Refused,
    },
}

impl Opened {
    /// Opens a file if it is a regular one, and no symbolic link is in its path.
    pub(crate) fn open(path: &Path) -> Result<Self, SourceError> {
        let at = || path.to_owned();
        // Not blocking: a pipe without a writer would hold us for ever.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let opened = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS);
        let file = File::from(opened.map_err(|errno| match errno {
            Errno::LOOP => SourceError::Link { path: at() },
            errno => SourceError::Open { path: at(), source: errno.into() },
        })?);
        let stat = rustix::fs::fstat(&file).map_err(|errno| SourceError::Read { path: at(), source: errno.into() })?;
        if let Some(kind) = special(FileType::from_raw_mode(stat.st_mode)) {
            return Err(SourceError::Special { path: at(), kind });
        }
        let seen = look(&file).map_err(|source| SourceError::Read { path: at(), source })?;
        Ok(Self { file: Arc::new(file), path: at(), seen })
    }

    pub(crate) fn whole(&self) -> Part {
        Part { file: Arc::clone(&self.file), start: 0, bytes: self.seen.0 }
    }

    /// Checks that nobody has written to it since it was opened, according to the kernel.
    pub(crate) fn unchanged(&self) -> Result<(), SourceError> {
        let now = look(&self.file).map_err(|source| SourceError::Read { path: self.path.clone(), source })?;
        if now == self.seen { Ok(()) } else { Err(SourceError::Changed { path: self.path.clone() }) }
    }

    pub(crate) fn unusable(&self, why: Unusable) -> SourceError {
        let path = self.path.clone();
        match why {
            Unusable::Read(source) => SourceError::Read { path, source },
            Unusable::Refused(refused) => SourceError::Refused { path, refused },
        }
    }
}

impl Source {
    /// Opens a file and reads its header. Without a `format` the content decides. Blocks.
    ///
    /// # Errors
    /// See [`SourceError`].
    pub fn open(path: &Path, format: Option<Format>) -> Result<Self, SourceError> {
        Self::open_as(path, |file| match format {
            Some(format) => Ok(Recognised { format, image: file, checksums: Vec::new() }),
            None => kind::recognise(file),
        })
    }

    /// The same for an ISO image. It may be behind a symbolic link, like `virtio-win.iso`: its content is always checked, so a
    /// link cannot expose other kinds of files.
    ///
    /// # Errors
    /// See [`SourceError`].
    pub fn open_disc(path: &Path) -> Result<Self, SourceError> {
        let target = path.canonicalize().map_err(|source| SourceError::Open { path: path.to_owned(), source })?;
        Self::open_as(&target, kind::disc)
    }

    fn open_as(path: &Path, recognise: impl FnOnce(Part) -> Result<Recognised, Unusable>) -> Result<Self, SourceError> {
        let opened = Opened::open(path)?;
        let Recognised { format, image, checksums } =
            recognise(opened.whole()).map_err(|error| opened.unusable(error))?;
        let head = image.head(HEAD_BYTES).map_err(|error| opened.unusable(error.into()))?;
        let header = header::read(format, &head, image.bytes).map_err(|refused| opened.unusable(refused.into()))?;
        Ok(Self { image, opened, header, checksums })
    }

    /// The format and size according to its header.
    #[must_use]
    pub fn header(&self) -> Header {
        self.header
    }

    /// The image's length, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.image.bytes
    }

    /// Checks that nobody has written to it since it was opened, according to the kernel.
    pub(crate) fn unchanged(&self) -> Result<(), SourceError> {
        self.opened.unchanged()
    }

    /// Makes sure that all of the disk in it is there. Reads the image's tables until `stop`, and all of an image that came with a digest;
    /// waits for the storage.
    pub(crate) fn complete(&self, stop: &CancellationToken) -> Result<(), SourceError> {
        let looked = complete::check(&self.image, self.header, stop);
        let compared = || self.checksums.iter().try_for_each(|checksum| checksum.verify(stop));
        looked.and_then(|()| compared()).map_err(|unusable| self.opened.unusable(unusable))
    }

    pub(crate) fn refuse(&self, refused: Refused) -> SourceError {
        self.opened.unusable(refused.into())
    }
}

fn look(file: &File) -> io::Result<Seen> {
    let meta = file.metadata()?;
    Ok((meta.len(), meta.mtime(), meta.mtime_nsec()))
}

fn special(kind: FileType) -> Option<&'static str> {
    Some(match kind {
        FileType::RegularFile => return None,
        FileType::Directory => "a directory",
        FileType::Fifo => "a pipe",
        FileType::Socket => "a socket",
        FileType::CharacterDevice => "a character device",
        FileType::BlockDevice => "a block device",
        FileType::Symlink => "a symbolic link",
        FileType::Unknown => "something unknown",
    })
}
