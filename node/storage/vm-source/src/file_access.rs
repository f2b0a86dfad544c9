//! Decides which files a description or an image may refer to, and notices if one of them changes. All methods block.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use pollux_image::{ImportSourceError, NamedFile, ReferencedFiles};

use crate::file_system::{FileKind, FileStatus, FileSystem};

/// The directories in which hypervisors keep their own descriptions, each with the directory in which the disks may then
/// be. Only the host's administrators can write these descriptions.
const HYPERVISOR_DIRECTORIES: [(&str, &str); 3] =
    [("/etc/libvirt", "/"), ("/etc/pve", "/"), ("/vmfs/volumes", "/vmfs/volumes")];

/// Access to the files below one directory.
pub(crate) struct FileAccess {
    pub(crate) files: Arc<dyn FileSystem>,
    root: PathBuf,
    /// The regular files that were opened, as they were then.
    opened: Mutex<Vec<(PathBuf, FileStatus)>>,
}

impl FileAccess {
    /// Access to the files that belong to the one at `path`, which is resolved.
    pub(crate) fn beside(files: Arc<dyn FileSystem>, path: &Path) -> Self {
        let own = HYPERVISOR_DIRECTORIES.into_iter().find(|(directory, _)| path.starts_with(directory));
        let root = own.map_or_else(|| path.parent().unwrap_or(path), |(_, disks)| Path::new(disks));
        Self { files, root: root.to_owned(), opened: Mutex::default() }
    }

    /// Opens a file that the user named.
    pub(crate) fn open_named(files: Arc<dyn FileSystem>, path: &Path) -> Result<(Self, NamedFile), ImportSourceError> {
        let real = files.resolve(path).map_err(|source| ImportSourceError::Open { path: path.to_owned(), source })?;
        let access = Self::beside(files, &real);
        let file = access.open_resolved(real, true)?;
        Ok((access, file))
    }

    /// True if the description is the hypervisor's own.
    pub(crate) fn is_trusted(&self) -> bool {
        self.root == Path::new("/")
    }

    fn open_resolved(&self, path: PathBuf, may_be_device: bool) -> Result<NamedFile, ImportSourceError> {
        let failed = |source| ImportSourceError::Open { path: path.clone(), source };
        let status = self.files.status(&path).map_err(failed)?;
        match status.kind {
            FileKind::Regular => self.opened.lock().push((path.clone(), status)),
            FileKind::BlockDevice if may_be_device => {}
            FileKind::BlockDevice => return Err(ImportSourceError::Special { path, kind: "a block device" }),
            FileKind::Other => return Err(ImportSourceError::Special { path, kind: "a directory or a special file" }),
        }
        Ok(NamedFile { data: self.files.open(&path).map_err(failed)?, path })
    }

    /// The regular files that have been opened.
    pub(crate) fn opened_paths(&self) -> Vec<PathBuf> {
        self.opened.lock().iter().map(|(path, _)| path.clone()).collect()
    }

    /// Checks that no file has changed since it was opened.
    pub(crate) fn check_unchanged(&self) -> Result<(), ImportSourceError> {
        let opened = self.opened.lock().clone();
        for (path, then) in opened {
            match self.files.status(&path) {
                Ok(now) if now == then => {}
                Ok(_) => return Err(ImportSourceError::Changed { path }),
                Err(source) => return Err(ImportSourceError::Read { path, source }),
            }
        }
        Ok(())
    }
}

impl ReferencedFiles for FileAccess {
    /// A VM that was copied still has the paths of its old host, so the file is also looked for beside `from`.
    fn open(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError> {
        let (directory, name) = (from.parent().unwrap_or(from), name.replace('\\', "/"));
        // An OVF should have URLs, but not every exporter escapes them.
        let decoded = percent_decode_str(&name).decode_utf8_lossy();
        let base_name = decoded.rsplit('/').next().filter(|_| !self.is_trusted());
        let mut error = io::Error::from(io::ErrorKind::NotFound);
        for candidate in [name.as_str(), &decoded].into_iter().chain(base_name) {
            match self.files.resolve(&directory.join(candidate)) {
                // A snapshot and its parent in another directory may have the same name.
                Ok(real) if real == from => {}
                Ok(real) if real.starts_with(&self.root) => return self.open_resolved(real, self.is_trusted()),
                Ok(_) => {
                    let (from, root) = (from.display(), self.root.display());
                    let reason = format!(
                        "{from} refers to it, but it is outside of {root}; copy it there, or name it with --disk"
                    );
                    error = io::Error::new(io::ErrorKind::PermissionDenied, reason);
                }
                Err(other) if other.kind() != io::ErrorKind::NotFound => error = other,
                Err(_) => {}
            }
        }
        Err(ImportSourceError::Open { path: directory.join(name), source: error })
    }
}
