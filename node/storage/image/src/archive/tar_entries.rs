//! Lists the files of a tar archive, in bounded time and memory.

use std::io::{self, Read, Seek, SeekFrom};

use tar::{Archive, EntryType};

use crate::foreign_text::decode;
use crate::{
    file_slice::{FileSlice, ImageReadError},
    foreign_text::is_same_file_name,
    header::ImageRefusal,
};

/// Maximum number of files in an archive.
pub(super) const FILES_MAX: usize = 64;
/// Limit on all headers together. The `tar` crate reads long names, PAX records and sparse maps into memory, whatever
/// their size.
const HEADER_BYTES_MAX: usize = 1 << 20;
/// Largest OVF descriptor or manifest. Descriptors with licence texts in many languages reach a megabyte.
const TEXT_BYTES_MAX: usize = 4 << 20;
/// Longest path. Paths appear in error messages.
const NAME_CHARS_MAX: usize = 1024;

/// A regular file in an archive.
#[derive(Debug, Clone)]
pub struct ArchiveEntry {
    /// Its path, without `./` and backslashes.
    pub name: String,
    pub data: FileSlice,
}

impl ArchiveEntry {
    /// Its content as text.
    pub(super) fn text(&self) -> Result<String, ImageReadError> {
        match usize::try_from(self.data.bytes) {
            Ok(bytes @ ..=TEXT_BYTES_MAX) => Ok(decode(&self.data.head(bytes)?)),
            _ => Err(ImageRefusal::Archive { reason: "its OVF descriptor or manifest is larger than 4 MiB" }.into()),
        }
    }
}

/// The regular files of an archive. No two have the same name.
#[derive(Debug, Clone)]
pub(super) struct ArchiveEntries {
    pub(super) files: Vec<ArchiveEntry>,
}

impl ArchiveEntries {
    pub(super) fn list(archive: &FileSlice) -> Result<Self, ImageReadError> {
        let truncated = || ImageRefusal::Truncated { bytes: archive.bytes };
        // Only an error of the OS is a failure of the storage. The others are about the archive's content.
        let map_error = |error: io::Error| match (error.raw_os_error(), error.kind()) {
            (Some(_), _) => ImageReadError::Read(error),
            (None, io::ErrorKind::UnexpectedEof) => truncated().into(),
            (None, OVER_BUDGET) => ImageRefusal::Archive { reason: "its headers are larger than 1 MiB" }.into(),
            _ => ImageRefusal::Archive { reason: "its headers are invalid" }.into(),
        };

        let mut files: Vec<ArchiveEntry> = Vec::new();
        let mut reader = Archive::new(TarHeaderReader { slice: archive.clone(), at: 0, budget: HEADER_BYTES_MAX });
        for entry in reader.entries_with_seek().map_err(map_error)? {
            let mut entry = entry.map_err(map_error)?;
            let kind = entry.header().entry_type();
            // Files are read in place, so each must be one contiguous range of the archive.
            if kind == EntryType::GNUSparse || is_pax_sparse(&mut entry).map_err(map_error)? {
                return Err(ImageRefusal::Archive { reason: "it contains sparse files" }.into());
            }
            let name = normalise(&decode(&entry.path_bytes()));
            // `normalise` cuts a longer name to this length.
            if name.chars().count() == NAME_CHARS_MAX {
                return Err(ImageRefusal::Archive { reason: "a path in it is longer than 1,023 characters" }.into());
            }

            // The tar of macOS stores each file's attributes as `._NAME`.
            let is_metadata = name.rsplit('/').next().is_some_and(|name| name.starts_with("._"));
            if is_metadata || !(kind.is_file() || kind.is_contiguous()) {
                continue;
            }
            // As when unpacking, a file that was appended replaces its earlier version.
            files.retain(|file| file.name != name);
            if files.len() == FILES_MAX {
                return Err(ImageRefusal::Archive { reason: "it contains more than 64 files" }.into());
            }
            let data = archive.slice(entry.raw_file_position(), entry.size()).ok_or_else(truncated)?;
            files.push(ArchiveEntry { name, data });
        }
        Ok(Self { files })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ArchiveEntry> {
        self.files.iter()
    }

    /// The file with this extension, of which there may be at most one.
    pub(super) fn find_unique(&self, extension: &'static str) -> Result<Option<&ArchiveEntry>, ImageRefusal> {
        let found: Vec<_> = self.iter().filter(|entry| has_extension(&entry.name, extension)).collect();
        if found.len() > 1 {
            return Err(ImageRefusal::Ambiguous { extension, names: names(&found) });
        }
        Ok(found.first().copied())
    }

    /// The file that the one at `from` calls `name`: relative to its folder, or else to the root of the archive.
    pub(super) fn find(&self, from: &str, name: &str) -> Option<&ArchiveEntry> {
        let folder = from.rsplit_once('/').map_or("", |(folder, _)| folder);
        let paths = [normalise(&format!("{folder}/{name}")), normalise(name)];
        let exact = paths.iter().find_map(|path| self.iter().find(|entry| entry.name == *path));
        // Of two files that differ only in their spelling, neither is known to be the right one.
        let only_similar = |path: &String| {
            let mut similar = self.iter().filter(|entry| is_same_file_name(&entry.name, path));
            let first = similar.next()?;
            if similar.next().is_some() { None } else { Some(first) }
        };
        exact.or_else(|| paths.iter().find_map(only_similar))
    }
}

pub(super) fn names(entries: &[&ArchiveEntry]) -> String {
    entries.iter().map(|entry| entry.name.as_str()).collect::<Vec<_>>().join(", ")
}

pub(super) fn has_extension(name: &str, extension: &str) -> bool {
    name.rsplit_once('.').is_some_and(|(_, last)| last.eq_ignore_ascii_case(extension))
}

/// A path in one spelling that is safe to print: without `./`, backslashes or control characters.
pub(super) fn normalise(path: &str) -> String {
    let parts = path.split(['/', '\\']).filter(|part| !matches!(*part, "" | "."));
    let joined = parts.flat_map(|part| "/".chars().chain(part.chars())).skip(1);
    joined.filter(|letter| !letter.is_control()).take(NAME_CHARS_MAX).collect()
}

/// In a PAX archive a sparse file looks like a regular one, with a map of its holes in the extended header.
fn is_pax_sparse(entry: &mut tar::Entry<'_, impl Read>) -> io::Result<bool> {
    let Some(mut extensions) = entry.pax_extensions()? else { return Ok(false) };
    Ok(extensions.any(|extension| extension.is_ok_and(|record| record.key_bytes().starts_with(b"GNU.sparse."))))
}

const OVER_BUDGET: io::ErrorKind = io::ErrorKind::QuotaExceeded;

/// Reads at most `budget` bytes of an archive. File data is skipped by seeking, and does not count.
struct TarHeaderReader {
    slice: FileSlice,
    at: u64,
    budget: usize,
}

impl Read for TarHeaderReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.slice.read_at(buffer, self.at)?;
        self.budget = self.budget.checked_sub(bytes).ok_or(OVER_BUDGET)?;
        self.at += bytes as u64;
        Ok(bytes)
    }
}

impl Seek for TarHeaderReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
            SeekFrom::End(by) => self.slice.bytes.checked_add_signed(by),
        };
        self.at = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}
