//! Reads a backup, at any place and from several threads.
//!
//! It takes no lock, so it works on read-only storage. Pruning keeps the packs that it replaces for a day.

use std::ops::Range;

use bytes::Bytes;
use rustic_core::repofile::BlobType;

use crate::{
    blob_codec::chunk_id,
    blob_reader::BlobReader,
    catalog::Backup,
    chunk_map::{ChunkMap, ZEROS},
    error::RepositoryError,
    layout::{BackupContents, DEFINITION},
    repository::Repository,
};

/// An open backup.
pub struct BackupReader {
    blobs: BlobReader,
    contents: BackupContents,
}

/// A disk of a [`BackupReader`].
pub struct DiskReader<'a> {
    blobs: &'a BlobReader,
    name: &'a str,
    map: ChunkMap,
}

impl Repository {
    /// Opens a backup from the [catalog](Self::catalog).
    ///
    /// # Errors
    /// [Damage](RepositoryError::is_damage), or a failure of the storage.
    pub fn open_backup(&self, backup: &Backup) -> Result<BackupReader, RepositoryError> {
        let blobs = BlobReader::load(self)?;
        Ok(BackupReader { contents: BackupContents::load(&blobs, *backup.snapshot.tree)?, blobs })
    }
}

impl BackupReader {
    /// The VM's definition.
    ///
    /// # Errors
    /// As for [`Repository::open_backup`].
    pub fn definition(&self) -> Result<Bytes, RepositoryError> {
        self.file(DEFINITION)?.ok_or(RepositoryError::UnknownLayout("it has no VM definition"))
    }

    /// A file from [`crate::BackupWriter::add_file`].
    ///
    /// # Errors
    /// As for [`Repository::open_backup`].
    pub fn file(&self, name: &str) -> Result<Option<Bytes>, RepositoryError> {
        self.contents.files.get(name).map(|(id, _)| self.blobs.read_one(BlobType::Data, *id)).transpose()
    }

    /// The name of each disk, and its size in bytes.
    pub fn disks(&self) -> impl Iterator<Item = (&str, u64)> {
        self.contents.disks.iter().map(|(name, disk)| (name.as_str(), disk.size))
    }

    /// Opens a disk.
    ///
    /// # Errors
    /// [`RepositoryError::NoSuchDisk`], or as for [`Repository::open_backup`].
    pub fn disk(&self, name: &str) -> Result<DiskReader<'_>, RepositoryError> {
        let entry = self.contents.disks.get_key_value(name);
        let (name, disk) = entry.ok_or_else(|| RepositoryError::NoSuchDisk(name.into()))?;
        Ok(DiskReader { blobs: &self.blobs, name, map: disk.load(&self.blobs)? })
    }
}

impl DiskReader<'_> {
    /// The ranges outside of which the disk has only zeros.
    #[must_use]
    pub fn data_ranges(&self) -> Vec<Range<u64>> {
        let zeros = chunk_id(&ZEROS);
        self.map.ranges_where(|id| id != zeros)
    }

    /// The ranges whose chunks the repository has lost, as far as its index knows.
    #[must_use]
    pub fn lost_ranges(&self) -> Vec<Range<u64>> {
        self.map.ranges_where(|id| self.blobs.find(BlobType::Data, id).is_none())
    }

    /// Returns the chunks of a range, each verified by its hash. A larger range needs fewer requests per byte.
    ///
    /// # Errors
    /// A range that does not consist of whole chunks, [damage](RepositoryError::is_damage), or a failure of the
    /// storage.
    pub fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, RepositoryError> {
        if !self.map.is_aligned(&range) {
            return Err(RepositoryError::unaligned(self.name));
        }
        let blobs = self.blobs.read(BlobType::Data, self.map.chunks(range.clone()).map(|(_, id)| id))?;
        let chunk = |(range, id): (Range<u64>, _)| {
            blobs.get(&id).filter(|it| it.len() as u64 == range.end - range.start).cloned()
        };
        let chunks: Option<_> = self.map.chunks(range).map(chunk).collect();
        chunks.ok_or(RepositoryError::UnknownLayout("a chunk has the wrong size"))
    }
}
