//! Compares a repository with the log's inventory of its backups, and deletes backups from both (ADR 0064).

use std::collections::BTreeSet;

use pollux_api::{ApiError, MissingBackupView, RepositoryLossView};
use pollux_backup::{BackupList, BackupWorker, WorkerError};
use pollux_http::blocking;
use pollux_state::{
    BackupCommand,
    backup::{BackupIdentity, BackupInventory, BackupRepository, RecordedBackup},
    feature_level::{BACKUP_IDENTITIES_SINCE, BACKUP_INVENTORY_SINCE},
    limits::INVENTORY_BACKUPS_MAX,
};

use super::{
    views::backup_id,
    workers::{repository_by_id, worker_error},
};
use crate::services::BackupService;

/// Backups that one entry of the log names.
const BACKUPS_PER_ENTRY: usize = 1024;

/// A repository with a worker that has opened it.
pub(super) struct Inventory<'a> {
    pub(super) service: &'a BackupService,
    pub(super) repository: &'a BackupRepository,
    pub(super) worker: &'a BackupWorker,
}

/// The differences between a repository and its inventory.
pub(super) struct Differences {
    /// The backups that only the inventory has, oldest first.
    pub(super) missing: Vec<(u64, RecordedBackup)>,
    /// The snapshot files that cannot be read.
    pub(super) damaged_files: Vec<String>,
    /// The backups that only the repository has, oldest first.
    unrecorded: Vec<(u64, RecordedBackup)>,
    /// The backups that the inventory has without their VM's identity, each with it.
    unidentified: Vec<(u64, RecordedBackup)>,
    /// The inventory's version before the repository was listed.
    version: u64,
}

impl Inventory<'_> {
    /// Compares the backups in the repository with the log's list of them, the inventory. A backup counts as missing
    /// only if two listings lack it.
    pub(super) async fn compare(&self) -> Result<Differences, ApiError> {
        let first = self.compare_once().await?;
        if first.missing.is_empty() {
            return Ok(first);
        }

        // A listing may miss a snapshot that is being rewritten, and this node may not have heard of a deletion yet.
        self.service.cluster.current_state().await;
        let mut second = self.compare_once().await?;
        blocking(move || {
            let suspects: BTreeSet<u64> = first.missing.iter().map(|(id, _)| *id).collect();
            second.missing.retain(|(id, _)| suspects.contains(id));
            second
        })
        .await
    }

    async fn compare_once(&self) -> Result<Differences, ApiError> {
        // The inventory first, so that the listing covers every backup in it.
        let inventory = repository_by_id(&self.service.cluster, self.repository.id)?.inventory;
        let list = self.worker.list().await.map_err(|error| self.failed(&error))?;
        let with_identities = self.service.cluster.applied().level >= BACKUP_IDENTITIES_SINCE;
        blocking(move || Differences::between(&inventory, list, with_identities)).await
    }

    /// Records the backups that an older version or an earlier cluster has made. What fails is left for the next time.
    pub(super) async fn adopt_unrecorded(&self, differences: &Differences) {
        // Nothing is recorded until all nodes support the inventory, and only for repositories that this cluster writes
        // to.
        if !self.is_supported() || self.repository.settings.read_only {
            return;
        }

        // The log's inventory has a size limit. If not all backups fit, the oldest are skipped.
        let room = INVENTORY_BACKUPS_MAX.saturating_sub(self.service.cluster.applied().backups.recorded_backups());
        let skipped = differences.unrecorded.len().saturating_sub(room);
        let newest = &differences.unrecorded[skipped..];
        for backups in newest.chunks(BACKUPS_PER_ENTRY).chain(differences.unidentified.chunks(BACKUPS_PER_ENTRY)) {
            let repository = self.repository.id;
            // The log refuses this if a backup has left the inventory since the listing. Otherwise a deleted backup
            // could be recorded again.
            let adopt = BackupCommand::AdoptBackups {
                repository,
                expected_version: differences.version,
                backups: backups.into(),
            };
            if let Err(error) = self.service.cluster.propose(adopt.into()).await {
                tracing::info!(repository = self.repository.name, %error, "cannot record the repository's backups yet");
                return;
            }
        }
    }

    /// Deletes backups, so that nobody takes them for vanished.
    pub(super) async fn delete(&self, backups: &[u64]) -> Result<(), ApiError> {
        if backups.is_empty() {
            return Ok(());
        }

        // They leave the log's inventory first. A backup that is recorded there, but has no file, counts as lost.
        self.forget(backups).await?;
        self.worker.delete(backups.into()).await.map_err(|error| self.failed(&error))?;
        // A verification may have found and adopted them in between.
        self.forget(backups).await
    }

    /// Removes backups from the log's inventory, if all nodes support one. Their files stay in the repository.
    pub(super) async fn forget(&self, backups: &[u64]) -> Result<(), ApiError> {
        if self.is_supported() {
            for backups in backups.chunks(BACKUPS_PER_ENTRY) {
                let forget = BackupCommand::ForgetBackups { repository: self.repository.id, backups: backups.into() };
                self.service.cluster.propose(forget.into()).await?;
            }
        }
        Ok(())
    }

    fn failed(&self, error: &WorkerError) -> ApiError {
        worker_error(&self.service.cluster, &self.repository.name, error)
    }

    /// False until all nodes support the inventory.
    fn is_supported(&self) -> bool {
        self.service.cluster.applied().level >= BACKUP_INVENTORY_SINCE
    }
}

impl Differences {
    /// Finds the backups that the log has recorded but the repository lacks (`missing`), and the reverse
    /// (`unrecorded`).
    fn between(inventory: &BackupInventory, list: BackupList, with_identities: bool) -> Self {
        let listed: BTreeSet<u64> = list.backups.iter().map(|backup| backup.id).collect();
        let missing = inventory.backups.iter().filter(|(id, _)| !listed.contains(id));
        let mut missing: Vec<_> = missing.map(|(id, backup)| (*id, backup.clone())).collect();
        missing.sort_by_key(|(_, backup)| backup.time);

        let mut unrecorded = Vec::new();
        let mut unidentified = Vec::new();
        for backup in list.backups {
            let identity = BackupIdentity::parse(&backup.vm_identity).filter(|_| with_identities);
            let found = (backup.id, RecordedBackup { vm: backup.vm, time: backup.time, identity });
            match inventory.backups.get(&backup.id) {
                None => unrecorded.push(found),
                Some(recorded) if recorded.identity.is_none() && identity.is_some() => unidentified.push(found),
                Some(_) => {}
            }
        }
        Self { missing, damaged_files: list.damaged_files, unrecorded, unidentified, version: inventory.version }
    }

    pub(super) fn into_view(self) -> RepositoryLossView {
        let view = |(id, RecordedBackup { vm, time, identity })| {
            let vm_identity = identity.as_ref().map(BackupIdentity::to_string).unwrap_or_default();
            MissingBackupView { id: backup_id(id), vm, vm_identity, time }
        };
        RepositoryLossView { missing: self.missing.into_iter().map(view).collect(), damaged_files: self.damaged_files }
    }
}
