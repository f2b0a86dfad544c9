//! Reads the manifest of an OVA, and verifies files against its checksums.

use std::io;

use aws_lc_rs::digest::{self, Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA384, SHA512};
use data_encoding::HEXLOWER_PERMISSIVE;
use tokio_util::sync::CancellationToken;

use super::tar_entries::{ArchiveEntries, ArchiveEntry};
use crate::{file_slice::ImageReadError, header::ImageRefusal};

/// Bytes per read.
const CHUNK_BYTES: usize = 1 << 20;
const ALGORITHMS: [(&str, &Algorithm); 4] =
    [("SHA1", &SHA1_FOR_LEGACY_USE_ONLY), ("SHA256", &SHA256), ("SHA384", &SHA384), ("SHA512", &SHA512)];

/// The checksum that a file must have.
#[derive(Debug, Clone)]
pub(crate) struct OvaFileChecksum {
    file: ArchiveEntry,
    algorithm: &'static Algorithm,
    value: Vec<u8>,
}

/// One checksum for each listed file that is in the archive.
#[derive(Debug, Clone)]
pub(super) struct OvaManifest {
    checksums: Vec<OvaFileChecksum>,
}

impl OvaManifest {
    pub(super) fn read(entries: &ArchiveEntries, manifest: &ArchiveEntry) -> Result<Self, ImageReadError> {
        let mut parsed = Self { checksums: Vec::new() };
        for (text, line) in manifest.text()?.lines().map(str::trim).zip(1..) {
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let invalid = || ImageRefusal::ManifestLine { manifest: manifest.name.clone(), line };
            let (name, algorithm, value) = parse_line(text).ok_or_else(invalid)?;
            // The first line about a file counts.
            if let Some(file) = entries.find(&manifest.name, name)
                && parsed.checksum(file).is_none()
            {
                parsed.checksums.push(OvaFileChecksum { file: file.clone(), algorithm, value });
            }
        }
        Ok(parsed)
    }

    pub(super) fn checksum(&self, file: &ArchiveEntry) -> Option<OvaFileChecksum> {
        self.checksums.iter().find(|checksum| checksum.file.name == file.name).cloned()
    }
}

/// Parses `SHA256(disk.vmdk)= 5891b5b5…`, or a line of `sha256sum`.
pub(crate) fn parse_line(line: &str) -> Option<(&str, &'static Algorithm, Vec<u8>)> {
    let hex = |digits: &str| HEXLOWER_PERMISSIVE.decode(digits.trim().as_bytes()).ok();
    let untagged = line.split_once(' ').and_then(|(digits, name)| Some((hex(digits)?, name)));
    let (tag, name, value) = if let Some((value, name)) = untagged {
        (None, name.trim_start_matches([' ', '*']), value)
    } else {
        let (left, digits) = line.rsplit_once('=')?;
        let (tag, name) = left.trim().strip_suffix(')')?.split_once('(')?;
        // OpenSSL 3 writes SHA2-256.
        let tag = tag.trim().to_ascii_uppercase().replace("SHA2-", "SHA").replace(['-', '_'], "");
        (Some(tag), name, hex(digits)?)
    };

    // A line of `sha256sum` names no algorithm, so the length decides. A tag only has to agree with it.
    let (expected, algorithm) = ALGORITHMS.into_iter().find(|(_, algorithm)| algorithm.output_len() == value.len())?;
    if tag.is_some_and(|tag| tag != expected) {
        return None;
    }
    Some((name, algorithm, value))
}

impl OvaFileChecksum {
    /// Reads the whole file and compares its checksum. Gives up at `stop`.
    pub(crate) fn verify(&self, stop: &CancellationToken) -> Result<(), ImageReadError> {
        let mut context = digest::Context::new(self.algorithm);
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut at = 0;
        while let bytes @ 1.. = self.file.data.read_at(&mut buffer, at)? {
            if stop.is_cancelled() {
                return Err(io::Error::from(io::ErrorKind::Interrupted).into());
            }
            context.update(&buffer[..bytes]);
            at += bytes as u64;
        }
        if context.finish().as_ref() != self.value {
            return Err(ImageRefusal::Checksum { name: self.file.name.clone() }.into());
        }
        Ok(())
    }
}
