//! Finds the file of each disk of a description, and keeps two disks from getting the same by mistake. All methods
//! block.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use pollux_image::{NamedFile, base_name, is_same_file_name};

use crate::{
    error::SourceError,
    file_access::{FileAccess, LocateError, Located},
};

/// Maximum number of chunks of a file in an OVF package.
const CHUNKS_MAX: usize = 512;

/// A disk, as messages name it.
#[derive(Debug, Clone)]
pub(crate) struct DiskLabel {
    /// From 1.
    pub(crate) number: usize,
    pub(crate) slot: String,
}

impl DiskLabel {
    pub(crate) fn unavailable(&self, reason: impl Into<String>) -> SourceError {
        SourceError::DiskUnavailable { number: self.number, slot: self.slot.clone(), reason: reason.into() }
    }
}

/// The open file of a disk.
pub(crate) struct DiskFile {
    /// The file, or the chunks into which an OVF package has split it.
    pub(crate) chunks: Vec<NamedFile>,
    /// Its name in the description, if it was not found by exactly that.
    pub(crate) stands_for: Option<String>,
}

/// A disk reads a file.
struct Claim {
    path: PathBuf,
    disk: DiskLabel,
    stands_for: Option<String>,
}

/// The files of a VM's disks.
pub(crate) struct DiskFiles {
    /// The names of all of them in the description.
    names: Vec<String>,
    claims: Mutex<Vec<Claim>>,
}

impl DiskFiles {
    pub(crate) fn new(names: Vec<String>) -> Self {
        Self { names, claims: Mutex::default() }
    }

    /// Opens the file that the `description` calls `name`.
    pub(crate) fn open(
        &self,
        access: &FileAccess,
        description: &Path,
        disk: &DiskLabel,
        name: &str,
    ) -> Result<DiskFile, SourceError> {
        let mut found = locate_chunks(name, |name| access.locate(description, name));
        if matches!(found, Err(LocateError::Missing)) {
            found = locate_chunks(name, |name| access.locate_copy(description, name));
            // The copy is found by its base name alone, which may be that of another disk's file as well.
            let has_same_name =
                |other: &&String| *other != name && is_same_file_name(base_name(other), base_name(name));
            if found.is_ok()
                && let Some(other) = self.names.iter().find(has_same_name)
            {
                let reason = format!("{name} does not exist, and the file of that name here may be {other}");
                return Err(disk.unavailable(reason));
            }
        }
        let advice = format!("name the disk's file with `--disk {}=FILE`", disk.number);
        let found = found.map_err(|error| error.into_open_error(description, name, &advice))?;

        let is_exact = found.iter().all(|chunk| chunk.is_exact);
        let stands_for = if is_exact { None } else { Some(name.to_owned()) };
        let chunks = found.into_iter().map(|chunk| access.open_located(chunk)).collect::<Result<_, _>>()?;
        Ok(DiskFile { chunks, stands_for })
    }

    /// Records that `disk` reads a file. Two disks may share one, as linked clones do, unless it is only a guess for
    /// one.
    pub(crate) fn claim(&self, disk: &DiskLabel, path: &Path, stands_for: Option<&str>) -> Result<(), SourceError> {
        let new = Claim { path: path.to_owned(), disk: disk.clone(), stands_for: stands_for.map(str::to_owned) };
        let mut claims = self.claims.lock();
        let others = claims.iter().filter(|old| old.path == new.path && old.disk.number != disk.number);
        for old in others.filter(|old| old.stands_for != new.stands_for) {
            let (guess, owner) = if new.stands_for.is_some() { (&new, old) } else { (old, &new) };
            if let Some(name) = &guess.stands_for {
                let reason =
                    format!("{name} does not exist, and {} belongs to disk {}", path.display(), owner.disk.number);
                return Err(guess.disk.unavailable(reason));
            }
        }
        claims.push(new);
        Ok(())
    }
}

/// Finds a file, or else its chunks.
fn locate_chunks(
    name: &str,
    locate: impl Fn(&str) -> Result<Located, LocateError>,
) -> Result<Vec<Located>, LocateError> {
    match locate(name) {
        Err(LocateError::Missing) => {}
        whole => return whole.map(|file| vec![file]),
    }
    let chunk_name = |number: usize| format!("{name}.{number:09}");
    let mut chunks = Vec::new();
    for number in 0..CHUNKS_MAX {
        match locate(&chunk_name(number)) {
            // If the next chunk exists, this is a gap and not the end of the file.
            Err(LocateError::Missing) if locate(&chunk_name(number + 1)).is_ok() => {
                return Err(LocateError::MissingChunk(base_name(&chunk_name(number)).to_owned()));
            }
            Err(LocateError::Missing) if number > 0 => break,
            chunk => chunks.push(chunk?),
        }
    }
    Ok(chunks)
}
