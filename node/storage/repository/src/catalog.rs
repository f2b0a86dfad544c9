//! The list of backups. Each is a restic snapshot whose host is the VM.
//!
//! Our other fields are tags, because restic drops unknown fields when it rewrites a snapshot. Rewriting also changes
//! the snapshot's ID, so a backup has an ID of its own.

use std::{collections::BTreeMap, fmt, num::ParseIntError, str::FromStr};

use jiff::Timestamp;
use rayon::prelude::*;
use rustic_core::{
    FileType, Id, jiff as rustic_jiff,
    repofile::{SnapshotFile, SnapshotId, SnapshotSummary},
};

use crate::{
    blob_reader::BlobReader,
    error::RepositoryError,
    layout::BackupContents,
    lock::{LockMode, USERNAME},
    repository::{Repository, Rustic},
    rustic_backend::file_path,
    store::StoreError,
};

/// Tags. Those with an equals sign are followed by a value.
const ID: &str = "pollux=";
const VM_UUID: &str = "vm=";
const JOB: &str = "job=";
const DISKS: &str = "disks=";
const QUIESCED: &str = "quiesced";
const PROVEN: &str = "proven";

/// Identifies a backup in any repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackupId(pub u64);

/// The description of a backup that its maker gives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupMetadata {
    /// A random ID.
    pub id: BackupId,
    /// The VM's name at that time.
    pub vm: String,
    /// The VM's UUID, which tells it from an earlier VM of the same name.
    pub vm_uuid: String,
    /// The job that made it; `None`: it was made by hand.
    pub job: Option<String>,
    /// The moment that the disks show.
    pub time: Timestamp,
    /// The guest's file systems were frozen at that moment.
    pub quiesced: bool,
}

/// A complete backup of a VM.
#[derive(Debug, Clone)]
pub struct Backup {
    /// Its description.
    pub metadata: BackupMetadata,
    /// A test restore of it has succeeded.
    pub proven: bool,
    /// The total size of its disks, in bytes.
    pub disk_bytes: u64,
    /// The space that it added to the repository, in bytes.
    pub added_bytes: u64,
    pub(crate) snapshot: SnapshotFile,
}

/// The backups in a repository. Snapshots of other programs are left out.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The backups, oldest first.
    pub backups: Vec<Backup>,
    /// The paths of snapshot files that are damaged.
    pub damaged_files: Vec<String>,
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for BackupId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

impl Backup {
    pub(crate) fn new(
        metadata: BackupMetadata,
        tree: Id,
        disk_count: usize,
        disk_bytes: u64,
        added_bytes: u64,
    ) -> Self {
        let mut summary = SnapshotSummary::default();
        summary.total_bytes_processed = disk_bytes;
        summary.data_added_packed = added_bytes;
        // rustic has an older version of jiff.
        let time =
            rustic_jiff::Timestamp::from_nanosecond(metadata.time.as_nanosecond()).expect("both have the same range");
        let mut snapshot = SnapshotFile {
            time: time.to_zoned(rustic_jiff::tz::TimeZone::UTC),
            program_version: concat!("pollux ", env!("CARGO_PKG_VERSION")).into(),
            tree: tree.into(),
            hostname: metadata.vm.clone(),
            username: USERNAME.into(),
            summary: Some(summary),
            ..SnapshotFile::default()
        };
        snapshot.paths.add("/".into());

        snapshot.tags.add(format!("{ID}{}", metadata.id));
        snapshot.tags.add(format!("{VM_UUID}{}", metadata.vm_uuid));
        if let Some(job) = &metadata.job {
            snapshot.tags.add(format!("{JOB}{job}"));
        }
        if metadata.quiesced {
            snapshot.tags.add(QUIESCED.into());
        }
        snapshot.tags.add(format!("{DISKS}{disk_count}"));

        Self { metadata, proven: false, disk_bytes, added_bytes, snapshot }
    }

    /// Loads the top levels of its tree, and checks that they have all of its disks. `restic repair snapshots` and
    /// `restic rewrite` cut parts out of a tree, and leave a snapshot that is consistent in itself.
    pub(crate) fn contents(&self, blobs: &BlobReader) -> Result<BackupContents, RepositoryError> {
        let contents = BackupContents::load(blobs, *self.snapshot.tree)?;
        let count = self.snapshot.tags.iter().find_map(|tag| tag.strip_prefix(DISKS)?.parse::<usize>().ok());
        let has_all = match count {
            Some(count) => contents.disks.len() == count,
            // Version 0.4.0 recorded only the size, which older versions of restic drop.
            None => contents.disks.values().map(|disk| disk.size).sum::<u64>() >= self.disk_bytes,
        };
        if has_all { Ok(contents) } else { Err(RepositoryError::UnknownLayout("it lacks a disk")) }
    }

    /// `None`: the snapshot lacks our tags, so another program has made it.
    fn from_snapshot(snapshot: SnapshotFile) -> Option<Self> {
        let value = |name: &str| snapshot.tags.iter().find_map(|tag| tag.strip_prefix(name));
        let metadata = BackupMetadata {
            id: value(ID)?.parse().ok()?,
            vm: snapshot.hostname.clone(),
            vm_uuid: value(VM_UUID)?.into(),
            job: value(JOB).map(Into::into),
            time: Timestamp::from_nanosecond(snapshot.time.timestamp().as_nanosecond()).ok()?,
            quiesced: snapshot.tags.contains(QUIESCED),
        };
        // Older versions of restic drop the summary when they rewrite a snapshot.
        let summary = snapshot.summary.as_ref();
        let disk_bytes = summary.map_or(0, |summary| summary.total_bytes_processed);
        let added_bytes = summary.map_or(0, |summary| summary.data_added_packed);
        Some(Self { metadata, proven: snapshot.tags.contains(PROVEN), disk_bytes, added_bytes, snapshot })
    }
}

impl Repository {
    /// Lists the backups, without reading the index.
    ///
    /// # Errors
    /// A failure of the storage.
    pub fn catalog(&self) -> Result<Catalog, RepositoryError> {
        let mut catalog = snapshots(&self.rustic(None)?)?;

        // An interrupted `mark_proven` leaves two snapshots of a backup. The proven one sorts last, and so replaces the
        // other in the map.
        catalog.backups.sort_by_key(|backup| backup.proven);
        let mut unique = BTreeMap::new();
        for backup in catalog.backups {
            unique.insert((backup.metadata.time, backup.metadata.id), backup);
        }
        catalog.backups = unique.into_values().collect();
        Ok(catalog)
    }

    /// Records that a test restore has succeeded, unless the backup has been deleted.
    ///
    /// # Errors
    /// [`RepositoryError::Locked`], or a failure of the storage.
    pub fn mark_proven(&self, id: BackupId) -> Result<(), RepositoryError> {
        // Without a lock, a prune might see neither the old snapshot nor the new one.
        let lock = self.lock(LockMode::Shared)?;
        let rustic = self.rustic(Some(&lock))?;
        for backup in snapshots(&rustic)?.backups {
            if backup.metadata.id != id || backup.proven {
                continue;
            }

            // A snapshot cannot be changed, only replaced. The new one comes first, so that a crash loses no backup.
            let old = backup.snapshot.id;
            let mut snapshot = backup.snapshot;
            snapshot.tags.add(PROVEN.into());
            snapshot.original.get_or_insert(old);
            rustic.save_snapshots(vec![snapshot])?;
            rustic.delete_snapshots(&[old])?;
        }
        Ok(())
    }

    /// Deletes backups. Their space is freed by [`Self::prune`].
    ///
    /// # Errors
    /// A failure of the storage. Some may have been deleted.
    pub fn delete_backups(&self, ids: &[BackupId]) -> Result<(), RepositoryError> {
        let rustic = self.rustic(None)?;
        let mut backups = snapshots(&rustic)?.backups;
        backups.retain(|backup| ids.contains(&backup.metadata.id));
        let snapshot_ids: Vec<_> = backups.into_iter().map(|backup| backup.snapshot.id).collect();
        Ok(rustic.delete_snapshots(&snapshot_ids)?)
    }

    /// Deletes the snapshot files that cannot be read, which stop pruning, and returns their paths.
    ///
    /// # Errors
    /// A failure of the storage. Some may have been deleted.
    pub fn delete_damaged_snapshots(&self) -> Result<Vec<String>, RepositoryError> {
        // One failed read might be a fault in transit.
        let suspects = self.catalog()?.damaged_files;
        let mut damaged = self.catalog()?.damaged_files;
        damaged.retain(|path| suspects.contains(path));

        for path in &damaged {
            self.store.delete(path)?;
        }
        Ok(damaged)
    }
}

/// All of our snapshots. They are read one by one, so that a damaged one does not hide the others.
fn snapshots(rustic: &Rustic) -> Result<Catalog, RepositoryError> {
    let ids: Vec<SnapshotId> = rustic.list()?.collect();
    let files: Vec<_> = ids.into_par_iter().map(|id| (*id, rustic.get_file::<SnapshotFile>(&id))).collect();

    let mut catalog = Catalog::default();
    for (id, file) in files {
        match file.map_err(RepositoryError::from) {
            Ok(snapshot) => catalog.backups.extend(Backup::from_snapshot(SnapshotFile { id: id.into(), ..snapshot })),
            // It was deleted after the listing.
            Err(RepositoryError::Store(StoreError::NotFound { .. })) => {}
            Err(RepositoryError::Store(StoreError::Damaged { .. }) | RepositoryError::Inconsistent(_)) => {
                catalog.damaged_files.push(file_path(FileType::Snapshot, &id));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(catalog)
}
