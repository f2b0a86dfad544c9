//! Finds the disk in a tar archive, such as an OVA. It is read in place: nothing is unpacked.
//!
//! An OVA holds an OVF descriptor, a manifest with checksums, and the files that the descriptor references (DMTF
//! DSP0243). The descriptor says which of them are disks. Without one, content and names decide. An archive with more
//! than one disk is refused, so that none is dropped unnoticed.

pub(crate) mod ova_manifest;
pub(crate) mod tar_entries;

use std::path::Path;

use percent_encoding::percent_decode_str;

use self::{
    ova_manifest::OvaManifest,
    tar_entries::{ArchiveEntries, ArchiveEntry},
};
use crate::{
    detect::{self, DetectedImage},
    file_slice::{FileSlice, ImageReadError},
    header::{HEAD_BYTES, ImageRefusal},
    import_source::ImportSourceError,
    ovf,
};

/// Extensions of files that are never disks.
const NON_DISK_EXTENSIONS: [&str; 5] = ["ovf", "mf", "cert", "nvram", "iso"];
/// Extensions that mark a file as a disk even if it cannot be imported.
const DISK_EXTENSIONS: [&str; 8] = ["vmdk", "qcow2", "raw", "img", "vhd", "vhdx", "vdi", "qed"];

/// Tells whether a file that begins with `head` is a tar archive.
pub(crate) fn is_tar(head: &[u8]) -> bool {
    head.get(257..).is_some_and(|rest| rest.starts_with(b"ustar"))
}

/// The files in a tar archive; `None` if `file` is not one. Blocks.
///
/// # Errors
/// The archive is damaged, or over a limit.
pub fn archive_entries(path: &Path, file: &FileSlice) -> Result<Option<Vec<ArchiveEntry>>, ImportSourceError> {
    let list = || -> Result<_, ImageReadError> {
        if !is_tar(&file.head(512)?) {
            return Ok(None);
        }
        Ok(Some(ArchiveEntries::list(file)?.iter().cloned().collect()))
    };
    list().map_err(|error| ImportSourceError::at(path, error))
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

/// The only disk in an archive, with the checksums that remain to be verified.
pub(crate) fn find_disk(archive: &FileSlice) -> Result<DetectedImage, ImageReadError> {
    let entries = ArchiveEntries::list(archive)?;
    let descriptor = entries.find_unique("ovf")?;
    let disk = only_disk(&entries, descriptor)?;

    let head = disk.data.head(HEAD_BYTES)?;
    let (format, image) = detect::disk_format(disk.data.clone(), &head).map_err(|error| match error {
        ImageReadError::Refused(reason) => {
            ImageRefusal::ArchivedDisk { name: disk.name.clone(), reason: Box::new(reason) }.into()
        }
        ImageReadError::Read(_) => error,
    })?;

    // A manifest must cover the disk, but may leave out the descriptor.
    let mut checksums = Vec::new();
    if let Some(file) = entries.find_unique("mf")? {
        let manifest = OvaManifest::read(&entries, file)?;
        let unlisted = || ImageRefusal::NotInManifest { manifest: file.name.clone(), name: disk.name.clone() };
        checksums.extend(descriptor.and_then(|descriptor| manifest.checksum(descriptor)));
        checksums.push(manifest.checksum(disk).ok_or_else(unlisted)?);
    }
    Ok(DetectedImage { format, image, checksums })
}

/// Picks the disk: the one that the descriptor declares, or else the one that looks like a disk, or else an ISO image.
fn only_disk<'a>(
    entries: &'a ArchiveEntries,
    descriptor: Option<&ArchiveEntry>,
) -> Result<&'a ArchiveEntry, ImageReadError> {
    let mut disks = match descriptor {
        Some(descriptor) => declared_disks(entries, descriptor)?,
        None => Vec::new(),
    };
    if disks.is_empty() {
        disks = guess_disks(entries)?;
    }
    if disks.is_empty() && descriptor.is_none() {
        disks.extend(entries.find_unique("iso")?);
    }
    match disks[..] {
        [disk] => Ok(disk),
        [] => Err(ImageRefusal::NoDisk.into()),
        _ => Err(ImageRefusal::MultipleDisks { names: tar_entries::names(&disks) }.into()),
    }
}

/// The files that the OVF descriptor declares as disks. Some exporters list ISO images among them.
fn declared_disks<'a>(
    entries: &'a ArchiveEntries,
    descriptor: &ArchiveEntry,
) -> Result<Vec<&'a ArchiveEntry>, ImageReadError> {
    let invalid = |reason| ImageRefusal::Ovf { name: descriptor.name.clone(), reason };
    let mut disks = Vec::new();
    for href in ovf::disk_files(&descriptor.text()?).map_err(invalid)? {
        if tar_entries::has_extension(&href, "iso") {
            continue;
        }
        // It should be a URL, but not every exporter escapes it.
        let unescaped = percent_decode_str(&href).decode_utf8_lossy();
        let names = [href.as_str(), &unescaped];
        let find = |suffix| names.iter().find_map(|name| entries.find(descriptor, &format!("{name}{suffix}")));
        let Some(disk) = find("") else {
            let name = tar_entries::normalise(&unescaped);
            let is_chunked = find(".000000000").is_some();
            let refusal = if is_chunked { ImageRefusal::Chunked { name } } else { ImageRefusal::MissingDisk { name } };
            return Err(refusal.into());
        };
        disks.push(disk);
    }
    Ok(disks)
}

/// The files that are disks by their content or by their name, as in `system.vmdk.gz`.
fn guess_disks(entries: &ArchiveEntries) -> Result<Vec<&ArchiveEntry>, ImageReadError> {
    let mut disks = Vec::new();
    for entry in entries.iter() {
        let ends_in_any =
            |name, extensions: &[&str]| extensions.iter().any(|extension| tar_entries::has_extension(name, extension));
        if ends_in_any(&entry.name, &NON_DISK_EXTENSIONS) {
            continue;
        }
        let stem = entry.name.rsplit_once('.').map_or("", |(stem, _)| stem);
        let is_disk = match detect::disk_format(entry.data.clone(), &entry.data.head(HEAD_BYTES)?) {
            Ok(_) | Err(ImageReadError::Refused(ImageRefusal::TruncatedDisk { .. })) => true,
            Err(ImageReadError::Refused(ImageRefusal::Unsupported { .. })) if ends_in_any(stem, &DISK_EXTENSIONS) => {
                true
            }
            Err(ImageReadError::Refused(_)) => ends_in_any(&entry.name, &DISK_EXTENSIONS),
            Err(error) => return Err(error),
        };
        if is_disk {
            disks.push(entry);
        }
    }
    Ok(disks)
}
