//! Finds damaged files, and limits the harm.
//!
//! Deduplication would let every later backup rely on a damaged chunk, so damaged blobs leave the index. The next
//! backup then sends the lost chunks that its disks still have, which also repairs the older backups that share them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use rand::seq::IteratorRandom;
use rayon::prelude::*;
use rustic_core::{
    FileType, Id,
    repofile::{BlobType, IndexFile},
};

use crate::{
    blob_reader::BlobReader,
    catalog::{Backup, BackupId},
    error::RepositoryError,
    index_repair::unless_damaged,
    layout::{self, BackupContents},
    lock::LockMode,
    repository::Repository,
    rustic_backend::{file_path, list_files, read_file},
    store::StoreError,
};

/// The findings of [`Repository::verify`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The number of packs that were read.
    pub packs_read: usize,
    /// The paths of the files that were found damaged or missing.
    pub damaged_files: Vec<String>,
    /// The backups that cannot be restored whole, also from earlier damage.
    pub damaged_backups: Vec<BackupId>,
    /// The backups whose layout this version does not know.
    pub unchecked_backups: Vec<BackupId>,
}

impl Repository {
    /// Checks the index, the size of every pack, the content of `percent` of them, and that every backup is complete.
    ///
    /// # Errors
    /// [`RepositoryError::Locked`], or a failure of the storage. Damage is no error.
    pub fn verify(&self, percent: u8) -> Result<VerifyReport, RepositoryError> {
        let (lock, mut report) = (self.lock(LockMode::Shared)?, VerifyReport::default());
        let damaged = self.damaged_among(FileType::Index, self.file_ids(FileType::Index)?, &mut report)?;
        if !damaged.is_empty() {
            self.rebuild_index(&lock, &damaged)?;
        }
        let chosen = self.packs_to_read(percent)?;
        report.packs_read = chosen.len();
        let damaged = self.damaged_among(FileType::Pack, chosen, &mut report)?;
        if !damaged.is_empty() {
            self.salvage_packs(&lock, &damaged)?;
        }
        self.damaged_among(FileType::Snapshot, self.file_ids(FileType::Snapshot)?, &mut report)?;
        self.check_backups(&mut report)?;
        if !report.damaged_backups.is_empty() {
            // An index file may be missing, or a pack may be readable again.
            self.rebuild_index(&lock, &BTreeSet::new())?;
            self.check_backups(&mut report)?;
        }
        Ok(report)
    }

    /// The files that are wrong twice in a row: once might be a fault in transit. Only a pack counts as damaged if it
    /// is missing; the others come from a listing, and may have been deleted since.
    fn damaged_among(
        &self,
        kind: FileType,
        ids: BTreeSet<Id>,
        report: &mut VerifyReport,
    ) -> Result<BTreeSet<Id>, StoreError> {
        let is_wrong = |id: &Id| match read_file(&*self.store, kind, id) {
            Err(StoreError::NotFound { .. }) if kind != FileType::Pack => Ok(false),
            read => unless_damaged(read).map(|data| data.is_none()),
        };
        let check = |id: Id| Ok((is_wrong(&id)? && is_wrong(&id)?).then_some(id));
        let damaged: BTreeSet<Id> =
            ids.into_par_iter().map(check).filter_map(Result::transpose).collect::<Result<_, StoreError>>()?;
        report.damaged_files.extend(damaged.iter().map(|id| file_path(kind, id)));
        Ok(damaged)
    }

    fn check_backups(&self, report: &mut VerifyReport) -> Result<(), RepositoryError> {
        // In this order, so that the index covers every backup in the catalog.
        let catalog = self.catalog()?;
        let (blobs, mut complete) = (BlobReader::load(self)?, HashSet::new());
        (report.damaged_backups, report.unchecked_backups) = Default::default();
        for backup in &catalog.backups {
            match is_complete(&blobs, backup, &mut complete) {
                Ok(true) => {}
                Err(RepositoryError::UnknownLayout(_)) => report.unchecked_backups.push(backup.metadata.id),
                Err(error) if !error.is_damage() => return Err(error),
                Ok(false) | Err(_) => report.damaged_backups.push(backup.metadata.id),
            }
        }
        Ok(())
    }

    /// A random sample of the indexed packs, and those that need reading anyway.
    fn packs_to_read(&self, percent: u8) -> Result<BTreeSet<Id>, RepositoryError> {
        let mut indexed = BTreeMap::new();
        for file in self.rustic(None)?.stream_files::<IndexFile>()? {
            indexed
                .extend(file?.1.packs.iter().map(|pack| (*pack.id, (u64::from(pack.pack_size()), pack.blob_type()))));
        }
        let stored: HashMap<Id, u64> = list_files(&*self.store, FileType::Pack)?.into_iter().collect();
        let sample = (indexed.len() * usize::from(percent)).div_ceil(100);
        let mut chosen = BTreeSet::from_iter(indexed.keys().choose_multiple(&mut rand::thread_rng(), sample));
        // Trees are small, and a backup is lost with any of them.
        let is_suspect = |id: &Id, size: &u64, kind| stored.get(id) != Some(size) || kind == BlobType::Tree;
        chosen.extend(indexed.iter().filter(|(id, (size, kind))| is_suspect(id, size, *kind)).map(|(id, _)| id));
        Ok(chosen.into_iter().copied().collect())
    }
}

/// True if the index has all of the backup's blobs. `complete` has the segments for which that is known.
fn is_complete(blobs: &BlobReader, backup: &Backup, complete: &mut HashSet<Id>) -> Result<bool, RepositoryError> {
    let is_indexed = |id: &Id| blobs.find(BlobType::Data, *id).is_some();
    let contents = BackupContents::load(blobs, *backup.snapshot.tree)?;
    for disk in contents.disks.values() {
        for batch in disk.segment_trees(blobs)?.chunks(layout::SEGMENTS_PER_READ) {
            let unknown: Vec<Id> = batch.iter().copied().filter(|tree| !complete.contains(tree)).collect();
            for (tree, json) in blobs.read(BlobType::Tree, unknown)? {
                if !layout::parse_segment(&json)?.iter().all(is_indexed) {
                    return Ok(false);
                }
                complete.insert(tree);
            }
        }
    }
    Ok(contents.files.values().all(|(id, _)| is_indexed(id)))
}
