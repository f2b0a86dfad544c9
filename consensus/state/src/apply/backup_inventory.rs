//! Records the backups that each repository must have, and its damage (ADR 0064).

use alloc::format;

use super::{ApplyResult, LogEntryApplier};
use crate::{
    backup::{BackupInventory, BackupTask, RecordedBackup, RepositoryDamage, RepositoryId},
    command::{ApplyOutcome, Refusal},
    feature_level::{BACKUP_IDENTITIES_SINCE, BACKUP_INVENTORY_SINCE},
    limits::{DAMAGED_BACKUPS_MAX, INVENTORY_BACKUPS_MAX, NAME_MAX},
    text_sanitizing::{clip, sanitize},
};

impl LogEntryApplier<'_> {
    /// Records the backup that a task has made, if any. The inventory lists the backups that a repository must have, so
    /// that the cluster notices one that vanishes.
    pub(super) fn record_backup(&mut self, task: &BackupTask) -> Result<(), Refusal> {
        // Only a successful backup has both a VM and a report.
        let Some(vm) = task.vm.and_then(|vm| self.state.vms.get(&vm)) else { return Ok(()) };
        let Some(report) = task.report() else { return Ok(()) };
        // Older daemons keep no inventory, and every node must compute the same state.
        if self.state.level < BACKUP_INVENTORY_SINCE {
            return Ok(());
        }

        let identity = (self.state.level >= BACKUP_IDENTITIES_SINCE).then(|| vm.backup_identity());
        let recorded = RecordedBackup { vm: vm.spec.name.clone(), time: report.time, identity };
        let is_full = self.state.backups.recorded_backups() >= INVENTORY_BACKUPS_MAX;
        let backups = &mut self.inventory_mut(task.repository)?.backups;
        backups.insert(report.backup, recorded);
        // The limit covers all repositories, but the new backup displaces the oldest of its own.
        if is_full && let Some((&oldest, _)) = backups.iter().min_by_key(|(_, backup)| backup.time) {
            backups.remove(&oldest);
        }
        Ok(())
    }

    /// Adds backups that a node has found in a repository to the list of those that it must have. `expect` is the
    /// version of that list from before the node looked.
    pub(super) fn adopt_backups(
        &mut self,
        id: RepositoryId,
        expect: u64,
        found: &[(u64, RecordedBackup)],
    ) -> ApplyResult {
        // Otherwise a backup that was deleted since the listing would count as vanished.
        if self.writable_repository(id)?.inventory.version != expect {
            return Err(Refusal::wrong_backup_state("backups were deleted since the repository was listed"));
        }
        // A backup that is recorded again, now with its identity, needs no room.
        let known = &self.repository(id)?.inventory.backups;
        let is_new = |(id, backup): &&(u64, RecordedBackup)| backup.identity.is_none() || !known.contains_key(id);
        if self.state.backups.recorded_backups() + found.iter().filter(is_new).count() > INVENTORY_BACKUPS_MAX {
            return Err(Refusal::limit_reached("recorded backups", INVENTORY_BACKUPS_MAX));
        }

        let inventory = self.inventory_mut(id)?;
        for (id, backup) in found {
            // Another program may have written the name.
            inventory.backups.insert(*id, RecordedBackup { vm: clip(&sanitize(&backup.vm), NAME_MAX), ..*backup });
        }
        Ok(ApplyOutcome::Done)
    }

    /// Takes backups off the inventory, so that their absence does not count as damage.
    pub(super) fn forget_backups(&mut self, id: RepositoryId, backups: &[u64]) -> ApplyResult {
        let inventory = self.inventory_mut(id)?;
        for backup in backups {
            inventory.backups.remove(backup);
        }
        // An earlier listing may still show these backups. The new version keeps it from adding them again.
        inventory.version += 1;
        Ok(ApplyOutcome::Done)
    }

    /// Records the damage that a node has found in a repository. `None` clears it, without an event.
    pub(super) fn record_repository_damage(
        &mut self,
        id: RepositoryId,
        damage: Option<&RepositoryDamage>,
    ) -> ApplyResult {
        if damage.is_some_and(|damage| damage.backups.len() > DAMAGED_BACKUPS_MAX) {
            return Err(Refusal::limit_reached("damaged backups", DAMAGED_BACKUPS_MAX));
        }
        let repository = self.state.backups.repositories.get_mut(&id).ok_or(Refusal::NoSuchRepository)?;
        repository.damage = damage.map(|damage| RepositoryDamage { what: sanitize(&damage.what), ..damage.clone() });

        let Some(damage) = &repository.damage else { return Ok(ApplyOutcome::Done) };
        let text = format!("repository {} was found damaged: {}", repository.name, damage.what);
        self.done_with_event(text)
    }

    fn inventory_mut(&mut self, id: RepositoryId) -> Result<&mut BackupInventory, Refusal> {
        let repository = self.state.backups.repositories.get_mut(&id).ok_or(Refusal::NoSuchRepository)?;
        Ok(&mut repository.inventory)
    }
}
