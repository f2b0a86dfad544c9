//! Finds damaged files, and limits the harm.
//!
//! Deduplication would let every later backup rely on a damaged chunk, so damaged blobs leave the index. The next
//! backup then sends the lost chunks that its disks still have, which also repairs the older backups that share them.

use std::collections::{BTreeSet, HashMap};

use rand::seq::IteratorRandom;
use rayon::prelude::*;
use rustic_core::{FileType, Id, repofile::BlobType};

use crate::{
    blob_reader::BlobReader,
    catalog::{Backup, BackupId, Catalog},
    chunk_map::{SEGMENT_BYTES, chunk_count},
    error::RepositoryError,
    file_cache::FileCache,
    layout,
    lock::LockMode,
    repository::Repository,
    rustic_backend::{file_path, read_file},
    store::StoreError,
};

/// Stands for an index file that is missing. Nothing records its name.
const INDEX_DIRECTORY: &str = "index/";

/// The findings of [`Repository::verify`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The number of packs that were read.
    pub packs_read: usize,
    /// The paths of the files that were found damaged or missing.
    pub damaged_files: Vec<String>,
    /// Those of them that were replaced.
    pub repaired_files: Vec<String>,
    /// The backups that this version cannot restore whole, also from earlier damage.
    pub damaged_backups: Vec<BackupId>,
}

impl Repository {
    /// Checks the index, the size of every pack, the content of `percent` of them, and that every backup is complete.
    /// See also [`Self::check_key_files`]. Only the caller can know of a backup whose snapshot file is missing.
    ///
    /// # Errors
    /// [`RepositoryError::Locked`], or a failure of the storage. Damage is no error.
    pub fn verify(&self, percent: u8) -> Result<VerifyReport, RepositoryError> {
        let lock = self.lock(LockMode::Shared)?;
        let mut report = VerifyReport::default();

        // The index comes first, because the check of the packs reads it.
        let damaged_index_files = self.check_all(FileType::Index, &mut report)?;
        if !damaged_index_files.is_empty() {
            self.rebuild_index(&lock, &damaged_index_files)?;
            report.repaired_files.extend(paths(FileType::Index, &damaged_index_files));
        }

        let damaged_packs = self.check_packs(percent, &mut report)?;
        if !damaged_packs.is_empty() {
            self.salvage_packs(&lock, &damaged_packs)?;
        }

        let damaged_snapshots = self.check_all(FileType::Snapshot, &mut report)?;
        self.rewrite_snapshots_from_cache(&damaged_snapshots, &mut report)?;

        // In this order, so that the index covers every backup in the catalog.
        let catalog = self.check_catalog(&mut report)?;
        report.damaged_backups = damaged_backups(&BlobReader::load(self)?, &catalog)?;
        if !report.damaged_backups.is_empty() {
            // An index file may be missing, or a pack may be readable again.
            self.rebuild_index(&lock, &BTreeSet::new())?;
            let still_damaged = damaged_backups(&BlobReader::load(self)?, &catalog)?;
            if still_damaged != report.damaged_backups {
                report.damaged_files.push(INDEX_DIRECTORY.into());
                report.repaired_files.push(INDEX_DIRECTORY.into());
            }
            report.damaged_backups = still_damaged;
        }
        Ok(report)
    }

    /// Like [`Self::verify`], but takes no lock and repairs nothing. A backup that another cluster deletes meanwhile
    /// may be reported as damaged.
    ///
    /// # Errors
    /// A failure of the storage. Damage is no error.
    pub fn verify_read_only(&self, percent: u8) -> Result<VerifyReport, RepositoryError> {
        let mut report = VerifyReport::default();
        let damaged_index_files = self.check_all(FileType::Index, &mut report)?;
        let intact = self.without_index_files(damaged_index_files);
        let damaged_packs = intact.check_packs(percent, &mut report)?;
        // If no damaged index file or pack can explain a blob that the index lacks, an index file must be missing.
        let is_index_suspect = report.damaged_files.is_empty();
        self.check_all(FileType::Snapshot, &mut report)?;

        let catalog = self.check_catalog(&mut report)?;
        let mut blobs = BlobReader::load(&intact)?;
        blobs.damaged_packs = damaged_packs;
        report.damaged_backups = damaged_backups(&blobs, &catalog)?;
        if !report.damaged_backups.is_empty() {
            // A restore would do the same.
            blobs.recover(|_| true)?;
            let still_damaged = damaged_backups(&blobs, &catalog)?;
            if is_index_suspect && still_damaged != report.damaged_backups {
                report.damaged_files.push(INDEX_DIRECTORY.into());
            }
            report.damaged_backups = still_damaged;
        }
        Ok(report)
    }

    /// True if the index lists a pack that is missing, or has another size. This reads no pack.
    pub(crate) fn lacks_indexed_packs(&self) -> Result<bool, RepositoryError> {
        // In this order: a pack is stored before it is indexed.
        let indexed = self.indexed_packs(|pack| u64::from(pack.pack_size()))?;
        let stored = self.pack_sizes()?;
        Ok(indexed.iter().any(|(id, size)| stored.get(id) != Some(size)))
    }

    /// The files that are wrong twice in a row: once might be a fault in transit. Only a pack counts as damaged if it
    /// is missing; the others come from a listing, and may have been deleted since.
    pub(crate) fn damaged_among(&self, kind: FileType, ids: BTreeSet<Id>) -> Result<BTreeSet<Id>, StoreError> {
        let is_wrong = |id: &Id| match read_file(&*self.store, kind, id) {
            Ok(_) => Ok(false),
            Err(StoreError::NotFound { .. }) => Ok(kind == FileType::Pack),
            Err(error) if error.is_damage() => Ok(true),
            Err(error) => Err(error),
        };
        let id_if_damaged = |id: Id| {
            let is_wrong_twice = is_wrong(&id)? && is_wrong(&id)?;
            Ok(if is_wrong_twice { Some(id) } else { None })
        };
        ids.into_par_iter().map(id_if_damaged).filter_map(Result::transpose).collect()
    }

    /// Reads all files of a kind, and returns the damaged ones.
    fn check_all(&self, kind: FileType, report: &mut VerifyReport) -> Result<BTreeSet<Id>, StoreError> {
        let damaged = self.damaged_among(kind, self.file_ids(kind)?)?;
        report.damaged_files.extend(paths(kind, &damaged));
        Ok(damaged)
    }

    /// Reads a random sample of the indexed packs, and those that need reading anyway. Returns the damaged ones.
    fn check_packs(&self, percent: u8, report: &mut VerifyReport) -> Result<BTreeSet<Id>, RepositoryError> {
        let indexed = self.indexed_packs(|pack| (u64::from(pack.pack_size()), pack.blob_type()))?;
        let stored = self.pack_sizes()?;

        let sample_size = (indexed.len() * usize::from(percent)).div_ceil(100);
        let sample = indexed.keys().copied().sample(&mut rand::rng(), sample_size);
        let mut chosen = BTreeSet::from_iter(sample);
        for (id, (size, kind)) in &indexed {
            let is_missing_or_resized = stored.get(id) != Some(size);
            // Trees are small, and a backup is lost with any of them.
            if is_missing_or_resized || *kind == BlobType::Tree {
                chosen.insert(*id);
            }
        }

        report.packs_read = chosen.len();
        let damaged = self.damaged_among(FileType::Pack, chosen)?;
        report.damaged_files.extend(paths(FileType::Pack, &damaged));
        Ok(damaged)
    }

    /// The catalog. A snapshot file that matches its name may still be one that cannot be decoded.
    fn check_catalog(&self, report: &mut VerifyReport) -> Result<Catalog, RepositoryError> {
        let catalog = self.catalog()?;
        for path in &catalog.damaged_files {
            if !report.damaged_files.contains(path) {
                report.damaged_files.push(path.clone());
            }
        }
        Ok(catalog)
    }

    /// This host would go on listing such a backup from its own copy, which a new cluster does not have.
    fn rewrite_snapshots_from_cache(
        &self,
        damaged: &BTreeSet<Id>,
        report: &mut VerifyReport,
    ) -> Result<(), RepositoryError> {
        let Some(cache) = FileCache::of(self.cache.as_deref(), FileType::Snapshot) else { return Ok(()) };
        for copy in damaged.iter().filter_map(|id| cache.get(id)) {
            let id = self.write_file(FileType::Snapshot, &copy)?;
            report.repaired_files.push(file_path(FileType::Snapshot, &id));
        }
        Ok(())
    }
}

fn paths(kind: FileType, ids: &BTreeSet<Id>) -> impl Iterator<Item = String> {
    ids.iter().map(move |id| file_path(kind, id))
}

fn damaged_backups(blobs: &BlobReader, catalog: &Catalog) -> Result<Vec<BackupId>, RepositoryError> {
    // Backups share most of their segments, so each is checked only once.
    let mut complete_segments = HashMap::new();
    let mut damaged = Vec::new();
    for backup in &catalog.backups {
        match is_complete(blobs, backup, &mut complete_segments) {
            Ok(true) => {}
            Ok(false) | Err(RepositoryError::UnknownLayout(_)) => damaged.push(backup.metadata.id),
            Err(error) if error.is_damage() => damaged.push(backup.metadata.id),
            Err(error) => return Err(error),
        }
    }
    Ok(damaged)
}

/// True if the backup lists every chunk of its disks, and the repository has them all. `complete_segments` has the
/// number of chunks in each segment for which the latter is known.
fn is_complete(
    blobs: &BlobReader,
    backup: &Backup,
    complete_segments: &mut HashMap<Id, usize>,
) -> Result<bool, RepositoryError> {
    let is_stored = |id: &Id| blobs.find(BlobType::Data, *id).is_some();
    let contents = backup.contents(blobs)?;
    for disk in contents.disks.values() {
        let trees = disk.segment_trees(blobs)?;
        for batch in trees.chunks(layout::SEGMENTS_PER_READ) {
            let unknown: Vec<Id> = batch.iter().copied().filter(|tree| !complete_segments.contains_key(tree)).collect();
            for (tree, json) in blobs.read(BlobType::Tree, unknown)? {
                let segment = layout::parse_segment(&json)?;
                if !segment.iter().all(is_stored) {
                    return Ok(false);
                }
                complete_segments.insert(tree, segment.len());
            }
        }

        // `restic repair snapshots` drops lost chunks from their segment, which is then valid but too short.
        for (number, tree) in (0..).zip(&trees) {
            let bytes = SEGMENT_BYTES.min(disk.size - number * SEGMENT_BYTES);
            if complete_segments.get(tree) != Some(&chunk_count(bytes)) {
                return Ok(false);
            }
        }
    }
    Ok(contents.files.values().all(|(id, _)| is_stored(id)))
}
