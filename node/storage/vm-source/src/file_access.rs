//! Decides which files a description or an image may refer to, and notices if one of them changes. All methods block.

use std::{
    collections::BTreeMap,
    io,
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use pollux_image::{ImportSourceError, NamedFile, ReferencedFiles, base_name, is_same_file_name};

use crate::file_system::{FileKind, FileStatus, FileSystem};

/// The directories in which hypervisors keep their own descriptions, each with the directory in which the disks may
/// then be. Only the host's administrators can write these descriptions.
const HYPERVISOR_DIRECTORIES: [(&str, &str); 3] =
    [("/etc/libvirt", "/"), ("/etc/pve", "/"), ("/vmfs/volumes", "/vmfs/volumes")];
/// The advice for a file that an image names elsewhere.
const IMAGE_ADVICE: &str = "merge the files with `qemu-img convert`, or put them in one directory and correct the name \
                            with `qemu-img rebase -u`";

/// Access to the files below one directory.
pub(crate) struct FileAccess {
    pub(crate) files: Arc<dyn FileSystem>,
    root: PathBuf,
    is_trusted: bool,
    /// The regular files that were opened, as they were then.
    opened: Mutex<Vec<(PathBuf, FileStatus)>>,
    /// For each open file, the directory of the path by which it was found. That differs from its own behind a link.
    found_in: Mutex<BTreeMap<PathBuf, PathBuf>>,
}

/// The file that a name stands for.
pub(crate) struct Located {
    /// Without symbolic links.
    pub(crate) path: PathBuf,
    directory: PathBuf,
    /// False if the name differs in letter case or Unicode form, or is that of another directory.
    pub(crate) is_exact: bool,
}

/// A name stands for no file that may be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocateError {
    #[error("it does not exist")]
    Missing,
    #[error("its chunk {0} does not exist")]
    MissingChunk(String),
    #[error("it is outside of {}", root.display())]
    Outside { path: PathBuf, root: PathBuf },
    #[error("it could be {0} or {1}, which differ only in letter case or Unicode form")]
    Ambiguous(String, String),
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for LocateError {
    fn from(error: io::Error) -> Self {
        let is_missing = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
        if is_missing { Self::Missing } else { Self::Io(error) }
    }
}

impl FileAccess {
    /// Opens a file that the user named, and gives access to the files that belong to it.
    pub(crate) fn open_named(files: Arc<dyn FileSystem>, path: &Path) -> Result<(Self, NamedFile), ImportSourceError> {
        let real = files.resolve(path).map_err(|source| ImportSourceError::Open { path: path.to_owned(), source })?;
        let hypervisor = HYPERVISOR_DIRECTORIES.into_iter().find(|(directory, _)| real.starts_with(directory));
        let root = match hypervisor {
            Some((_, disks)) => PathBuf::from(disks),
            None => directory_of(&real).to_owned(),
        };
        let is_trusted = hypervisor.is_some_and(|(_, disks)| disks == "/");
        let access = Self { files, root, is_trusted, opened: Mutex::default(), found_in: Mutex::default() };

        // The user has named this file, so it may be a block device.
        let located = Located { path: real, directory: directory_of(path).to_owned(), is_exact: true };
        let file = access.open_checked(located, true)?;
        Ok((access, file))
    }

    /// Access to the same files, for those whose changes do not matter.
    pub(crate) fn unwatched(&self) -> Self {
        Self {
            files: self.files.clone(),
            root: self.root.clone(),
            is_trusted: self.is_trusted,
            opened: Mutex::default(),
            found_in: Mutex::new(self.found_in.lock().clone()),
        }
    }

    /// True if the description is the hypervisor's own.
    pub(crate) fn is_trusted(&self) -> bool {
        self.is_trusted
    }

    /// Finds the file that the one at `from` calls `name`.
    pub(crate) fn locate(&self, from: &Path, name: &str) -> Result<Located, LocateError> {
        let name = name.replace('\\', "/");
        // An OVF should have URLs, but not every exporter escapes them.
        let decoded = percent_decode_str(&name).decode_utf8_lossy();
        // Like QEMU, look beside the link to a file first: the volumes of LVM are links.
        let found_in = self.found_in.lock().get(from).cloned();
        let mut directories: Vec<_> = found_in.as_deref().into_iter().chain([directory_of(from)]).collect();
        directories.dedup();
        let mut names = vec![name.as_str(), &decoded];
        names.dedup();

        // Another spelling counts only if no directory has the exact name.
        for is_exact in [true, false] {
            for directory in &directories {
                for name in &names {
                    let path = if is_exact { Ok(directory.join(name)) } else { self.respell(directory, name) };
                    match path.and_then(|path| self.resolve(&path, is_exact)) {
                        // A snapshot and its parent in another directory may have the same name.
                        Ok(located) if located.path == from => {}
                        Err(LocateError::Missing) => {}
                        result => return result,
                    }
                }
            }
        }
        Err(LocateError::Missing)
    }

    /// Finds a file of the same name beside `from`: a VM that was copied still has the paths of its old host. This is a
    /// guess, which the caller has to check.
    pub(crate) fn locate_copy(&self, from: &Path, name: &str) -> Result<Located, LocateError> {
        // The hypervisor's own description is no copy, so its paths are right.
        if self.is_trusted() {
            return Err(LocateError::Missing);
        }
        Ok(Located { is_exact: false, ..self.locate(from, base_name(name))? })
    }

    fn resolve(&self, path: &Path, is_exact: bool) -> Result<Located, LocateError> {
        let real = self.files.resolve(path)?;
        // The resolved path is checked, so that neither `..` nor a symbolic link leads out of the root.
        if !real.starts_with(&self.root) {
            return Err(LocateError::Outside { path: real, root: self.root.clone() });
        }
        Ok(Located { path: real, directory: directory_of(path).to_owned(), is_exact })
    }

    /// The path below `directory` that Windows or macOS would open for `name`.
    fn respell(&self, directory: &Path, name: &str) -> Result<PathBuf, LocateError> {
        let mut path = directory.to_owned();
        for part in Path::new(name).components().filter(|part| *part != Component::CurDir) {
            let Component::Normal(part) = part else { return Err(LocateError::Missing) };
            // A directory that cannot be listed has no file for us, as the exact name has shown.
            let mut names = self.files.list(&path).unwrap_or_default();
            names.retain(|name| is_same_file_name(name, &part.to_string_lossy()));
            names.sort();
            match &names[..] {
                [] => return Err(LocateError::Missing),
                [name] => path.push(name),
                [one, other, ..] => return Err(LocateError::Ambiguous(one.clone(), other.clone())),
            }
        }
        Ok(path)
    }

    pub(crate) fn open_located(&self, located: Located) -> Result<NamedFile, ImportSourceError> {
        self.open_checked(located, self.is_trusted())
    }

    fn open_checked(&self, located: Located, may_be_device: bool) -> Result<NamedFile, ImportSourceError> {
        let Located { path, directory, .. } = located;
        let failed = |source| ImportSourceError::Open { path: path.clone(), source };
        let status = self.files.status(&path).map_err(failed)?;
        match status.kind {
            FileKind::Regular => self.opened.lock().push((path.clone(), status)),
            FileKind::BlockDevice if may_be_device => {}
            FileKind::BlockDevice => return Err(ImportSourceError::Special { path, kind: "a block device" }),
            FileKind::Other => return Err(ImportSourceError::Special { path, kind: "a directory or a special file" }),
        }
        self.found_in.lock().insert(path.clone(), directory);
        let data = self.files.open(&path).map_err(failed)?;
        Ok(NamedFile { path, data })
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

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl LocateError {
    /// The error for the file that the one at `from` calls `name`.
    pub(crate) fn into_open_error(self, from: &Path, name: &str, advice: &str) -> ImportSourceError {
        let path = match &self {
            // It may lie beside a link to `from`.
            Self::Outside { path, .. } => path.clone(),
            Self::Missing | Self::MissingChunk(_) | Self::Ambiguous(..) | Self::Io(_) => {
                directory_of(from).join(name.replace('\\', "/"))
            }
        };
        let kind = match self {
            Self::Io(source) => return ImportSourceError::Open { path, source },
            Self::Missing | Self::MissingChunk(_) => io::ErrorKind::NotFound,
            Self::Outside { .. } | Self::Ambiguous(..) => io::ErrorKind::PermissionDenied,
        };
        let reason = format!("{} refers to it, but {self}; {advice}", from.display());
        ImportSourceError::Open { path, source: io::Error::new(kind, reason) }
    }
}

impl ReferencedFiles for FileAccess {
    fn open(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError> {
        let located = self.locate(from, name).map_err(|error| {
            let is_elsewhere = matches!(error, LocateError::Outside { .. }) || base_name(name) != name;
            let advice = if is_elsewhere { IMAGE_ADVICE } else { "copy all files of the disk" };
            error.into_open_error(from, name, advice)
        })?;
        self.open_located(located)
    }

    fn open_or_copy(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError> {
        let located = match self.locate(from, name) {
            Ok(located) => located,
            // Without a copy either, the error is about the name as the image has it.
            Err(error) => {
                let not_found = |_| error.into_open_error(from, name, "copy it beside that file");
                self.locate_copy(from, name).map_err(not_found)?
            }
        };
        self.open_located(located)
    }
}
