//! Finds the disk in a tar archive, such as an OVA. It is read in place: nothing is unpacked.
//!
//! An OVA holds an OVF descriptor, a manifest with checksums, and the files that the descriptor references (DMTF
//! DSP0243). The descriptor says which of them are disks. Without one, content and names decide. An archive with more
//! than one disk is refused, so that none is dropped unnoticed.

pub(crate) mod ova_manifest;
pub(crate) mod tar_entries;

use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;

use self::{
    ova_manifest::{OvaFileChecksum, OvaManifest},
    tar_entries::{ArchiveEntries, ArchiveEntry, FILES_MAX},
};
use crate::{
    detect::{self, DetectedImage, is_tar},
    file_slice::{FileSlice, ImageReadError},
    foreign_text::base_name,
    header::{HEAD_BYTES, ImageRefusal},
    import_source::ImportSourceError,
    layered::{NamedFile, ReferencedFiles},
    ovf,
    references::{Reference, references},
};

/// Extensions of files that are never disks.
const NON_DISK_EXTENSIONS: [&str; 5] = ["ovf", "mf", "cert", "nvram", "iso"];
/// Extensions that mark a file as a disk even if it cannot be imported.
const DISK_EXTENSIONS: [&str; 8] = ["vmdk", "qcow2", "raw", "img", "vhd", "vhdx", "vdi", "qed"];

/// The only disk of an archive.
#[derive(Debug, Clone)]
pub(crate) struct ArchivedDisk {
    /// Its first file, with its chunks joined.
    pub(crate) file: ArchiveEntry,
    /// The checksums that remain to be verified.
    pub(crate) checksums: Vec<OvaFileChecksum>,
    manifest: Option<OvaManifest>,
    entries: ArchiveEntries,
}

/// The files of an archive, as if its path were a directory. No name leads out of it.
#[derive(Debug)]
pub struct ArchivedFiles {
    path: PathBuf,
    entries: ArchiveEntries,
}

/// The first file of a disk.
struct DiskCandidate {
    whole: ArchiveEntry,
    /// The files that a manifest has to list: the whole file, or the chunks into which it is split.
    stored: Vec<ArchiveEntry>,
}

impl ArchivedDisk {
    /// The files that the disk may refer to. `path` is the archive.
    pub(crate) fn siblings(&self, path: &Path) -> ArchivedFiles {
        ArchivedFiles { path: path.to_owned(), entries: self.entries.clone() }
    }

    /// The checksum of one of its [siblings](Self::siblings), if the manifest lists that `file`.
    pub(crate) fn checksum_of(&self, archive: &Path, file: &Path) -> Option<OvaFileChecksum> {
        let entry = self.entries.iter().find(|entry| archive.join(&entry.name) == file)?;
        self.manifest.as_ref()?.checksum(entry)
    }
}

impl ArchivedFiles {
    /// Lists a tar archive; `None` if `file` is not one. Blocks.
    ///
    /// # Errors
    /// The archive is damaged, or over a limit.
    pub fn read(file: &NamedFile) -> Result<Option<Self>, ImportSourceError> {
        let list = || -> Result<_, ImageReadError> {
            if !is_tar(&file.data.head(512)?) {
                return Ok(None);
            }
            Ok(Some(Self { path: file.path.clone(), entries: ArchiveEntries::list(&file.data)? }))
        };
        list().map_err(|error| ImportSourceError::at(&file.path, error))
    }

    /// The path of the archive.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its regular files.
    #[must_use]
    pub fn entries(&self) -> &[ArchiveEntry] {
        &self.entries.files
    }

    /// The first file of the only disk in an archive without an OVF descriptor; `None` unless it has exactly one.
    /// Blocks.
    #[must_use]
    pub fn only_disk(&self) -> Option<ArchiveEntry> {
        only_disk(&self.entries, None).ok().map(|disk| disk.whole)
    }
}

impl ReferencedFiles for ArchivedFiles {
    fn open(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError> {
        let referrer = from.strip_prefix(&self.path).unwrap_or(from).to_string_lossy();
        match self.entries.find(&referrer, name) {
            Some(entry) if entry.name != referrer => {
                Ok(NamedFile { path: self.path.join(&entry.name), data: entry.data.clone() })
            }
            Some(_) | None => {
                Err(ImportSourceError::at(from, ImageRefusal::NotInArchive { name: tar_entries::normalise(name) }))
            }
        }
    }

    fn open_or_copy(&self, from: &Path, name: &str) -> Result<NamedFile, ImportSourceError> {
        self.open(from, name).or_else(|_| self.open(from, base_name(name)))
    }
}

impl DiskCandidate {
    fn unsplit(file: &ArchiveEntry) -> Self {
        Self { whole: file.clone(), stored: vec![file.clone()] }
    }
}

/// Reads a file of an OVF package, and compares it with the `manifest`. Blocks.
///
/// # Errors
/// The manifest is invalid, does not list the file, or contradicts it. `path` is the package.
pub fn verify_with_manifest(
    path: &Path,
    manifest: &ArchiveEntry,
    file: &ArchiveEntry,
) -> Result<(), ImportSourceError> {
    let verify = || -> Result<(), ImageReadError> {
        let entries = ArchiveEntries { files: vec![file.clone()] };
        let checksum = OvaManifest::read(&entries, manifest)?.checksum(file);
        let unlisted = || ImageRefusal::NotInManifest { manifest: manifest.name.clone(), name: file.name.clone() };
        checksum.ok_or_else(unlisted)?.verify(&tokio_util::sync::CancellationToken::new())
    };
    verify().map_err(|error| ImportSourceError::at(path, error))
}

/// Finds the only disk in an archive, and its checksums.
pub(crate) fn find_disk(archive: &FileSlice) -> Result<ArchivedDisk, ImageReadError> {
    let entries = ArchiveEntries::list(archive)?;
    let descriptor = entries.find_unique("ovf")?;
    let disk = only_disk(&entries, descriptor)?;

    // A manifest must cover the disk, but may leave out the descriptor.
    let mut checksums = Vec::new();
    let mut found_manifest = None;
    if let Some(file) = entries.find_unique("mf")? {
        let manifest = OvaManifest::read(&entries, file)?;
        checksums.extend(descriptor.and_then(|descriptor| manifest.checksum(descriptor)));
        for stored in &disk.stored {
            let unlisted = || ImageRefusal::NotInManifest { manifest: file.name.clone(), name: stored.name.clone() };
            checksums.push(manifest.checksum(stored).ok_or_else(unlisted)?);
        }
        found_manifest = Some(manifest);
    }
    Ok(ArchivedDisk { file: disk.whole, checksums, manifest: found_manifest, entries })
}

/// Picks the disk: the one that the descriptor declares, or else the one that looks like a disk, or else an ISO image.
fn only_disk(entries: &ArchiveEntries, descriptor: Option<&ArchiveEntry>) -> Result<DiskCandidate, ImageReadError> {
    let mut disks = match descriptor {
        Some(descriptor) => declared_disks(entries, descriptor)?,
        None => Vec::new(),
    };
    if disks.is_empty() {
        disks = guess_disks(entries)?;
    }
    if disks.is_empty() && descriptor.is_none() {
        disks.extend(entries.find_unique("iso")?.map(DiskCandidate::unsplit));
    }

    // An extent or a backing file is a part of the disk that names it.
    let parts = referenced_names(entries, &disks)?;
    disks.retain(|disk| !parts.contains(&disk.whole.name));
    if disks.len() > 1 {
        let files: Vec<_> = disks.iter().map(|disk| &disk.whole).collect();
        return Err(ImageRefusal::MultipleDisks { names: tar_entries::names(&files) }.into());
    }
    disks.pop().ok_or_else(|| ImageRefusal::NoDisk.into())
}

/// The files that the OVF descriptor declares as disks. Some exporters list ISO images among them.
fn declared_disks(entries: &ArchiveEntries, descriptor: &ArchiveEntry) -> Result<Vec<DiskCandidate>, ImageReadError> {
    let invalid = |reason| ImageRefusal::Ovf { name: descriptor.name.clone(), reason };
    let mut disks: Vec<DiskCandidate> = Vec::new();
    for href in ovf::disk_files(&descriptor.text()?).map_err(invalid)? {
        if tar_entries::has_extension(&href, "iso") {
            continue;
        }
        let disk = declared_file(entries, descriptor, &href)?;
        // Two spellings may lead to one file.
        if !disks.iter().any(|earlier| earlier.whole.name == disk.whole.name) {
            disks.push(disk);
        }
    }
    Ok(disks)
}

/// Finds the file that the descriptor calls `href`, or else its chunks.
fn declared_file(
    entries: &ArchiveEntries,
    descriptor: &ArchiveEntry,
    href: &str,
) -> Result<DiskCandidate, ImageRefusal> {
    // It should be a URL, but not every exporter escapes it.
    let unescaped = percent_decode_str(href).decode_utf8_lossy();
    let names = [href, &unescaped];
    let find = |suffix: &str| names.iter().find_map(|name| entries.find(&descriptor.name, &format!("{name}{suffix}")));
    let missing = |suffix: &str| ImageRefusal::MissingDisk { name: tar_entries::normalise(&unescaped) + suffix };
    if let Some(file) = find("") {
        return Ok(DiskCandidate::unsplit(file));
    }

    let chunk_suffix = |number: usize| format!(".{number:09}");
    let chunks: Vec<_> = (0..FILES_MAX).map_while(|number| find(&chunk_suffix(number))).cloned().collect();
    let Some(first) = chunks.first() else { return Err(missing("")) };
    // If the next chunk exists, this is a gap and not the end of the file.
    if find(&chunk_suffix(chunks.len() + 1)).is_some() {
        return Err(missing(&chunk_suffix(chunks.len())));
    }

    let name = first.name.trim_end_matches(&chunk_suffix(0)).to_owned();
    let data = FileSlice::joined(chunks.iter().map(|chunk| chunk.data.clone()).collect());
    Ok(DiskCandidate { whole: ArchiveEntry { name, data }, stored: chunks })
}

/// The files that are disks by their content or by their name, as in `system.vmdk.gz`.
fn guess_disks(entries: &ArchiveEntries) -> Result<Vec<DiskCandidate>, ImageReadError> {
    let mut disks = Vec::new();
    for entry in entries.iter() {
        let ends_in_any =
            |name, extensions: &[&str]| extensions.iter().any(|extension| tar_entries::has_extension(name, extension));
        if ends_in_any(&entry.name, &NON_DISK_EXTENSIONS) {
            continue;
        }
        let stem = entry.name.rsplit_once('.').map_or("", |(stem, _)| stem);
        let is_named_as_disk = ends_in_any(&entry.name, &DISK_EXTENSIONS);
        let is_named_as_packed_disk = is_named_as_disk || ends_in_any(stem, &DISK_EXTENSIONS);
        let is_disk = match detect::recognise(&entry.data, &entry.data.head(HEAD_BYTES)?) {
            Ok(DetectedImage::Parsed(..) | DetectedImage::Other)
            | Err(ImageReadError::Refused(ImageRefusal::TruncatedDisk { .. } | ImageRefusal::AmbiguousFormat)) => true,
            Ok(DetectedImage::Compressed) => is_named_as_packed_disk || entries.files.len() == 1,
            Err(ImageReadError::Refused(ImageRefusal::Unsupported { .. })) => is_named_as_packed_disk,
            Err(ImageReadError::Refused(_)) => is_named_as_disk,
            Err(error) => return Err(error),
        };
        if is_disk {
            disks.push(DiskCandidate::unsplit(entry));
        }
    }
    Ok(disks)
}

/// The names of the archive's files that one of `disks` refers to.
fn referenced_names(entries: &ArchiveEntries, disks: &[DiskCandidate]) -> Result<Vec<String>, ImageReadError> {
    let mut names = Vec::new();
    for DiskCandidate { whole, .. } in disks {
        // A descriptor can list thousands of files, but the archive does not have them.
        for reference in references(&whole.data.head(HEAD_BYTES)?).into_iter().take(FILES_MAX) {
            let (Reference::Parent(name) | Reference::Extent(name)) = &reference;
            let found = entries.find(&whole.name, name).or_else(|| entries.find(&whole.name, base_name(name)));
            if let Some(file) = found
                && file.name != whole.name
            {
                names.push(file.name.clone());
            }
        }
    }
    Ok(names)
}
