//! Invariants of backups, restores and the recycle bin (safety rule 33).

use alloc::{format, string::ToString};

use super::{CheckResult, ClusterStateTransition, require};
use crate::{
    ClusterState,
    apply::lookup::VmTerm,
    backup::BackupTask,
    command::{BackupCommand, Command},
};

impl ClusterState {
    /// Checks that backup tasks, backup jobs and restores refer only to objects that exist and suit them.
    pub(super) fn check_backup_state(&self) -> CheckResult {
        let has_repository = |id| self.backups.repositories.contains_key(id);
        for task in self.backups.tasks.values() {
            let is_whole = has_repository(&task.repository)
                && task.vm.is_none_or(|vm| self.vms.contains_key(&vm))
                && task.job.is_none_or(|job| self.backups.jobs.contains_key(&job));
            require(is_whole, "a backup task's repository, VM and job exist", || format!("{task:?}"))?;
        }

        for vm in self.vms.values().filter(|vm| vm.assigned_backup_identity.is_some()) {
            let is_unique = self.vms.find(VmTerm::Backups(vm.backup_identity())).count() == 1;
            require(is_unique, "no two VMs share their backups", || vm.spec.name.clone())?;
        }

        for job in self.backups.jobs.values() {
            let repository = self.backups.repositories.get(&job.settings.repository);
            let is_writable = repository.is_some_and(|repository| !repository.settings.read_only);
            require(is_writable, "a backup job has a writable repository", || job.name.clone())?;
            // `last_due_at` is when the job's last run was due. The job returns to one of `earlier_due_times` if a
            // wrong clock has set it, so they must be in order.
            let is_ordered = job.earlier_due_times.iter().chain([&job.last_due_at]).is_sorted();
            require(is_ordered, "a backup job's due times rise", || job.name.clone())?;
        }

        for (volume, restore) in self.restoring_volumes() {
            let name = || volume.name.clone();
            require(has_repository(&restore.repository), "a restore's repository exists", name)?;
            // The replicas still lack data, so a secondary or a snapshot would get an incomplete disk.
            let is_paired = volume.attached_vm.and_then(|vm| self.vms.get(&vm)).is_some_and(|vm| vm.pair.is_some());
            let is_copied = self.snapshots_of(volume.id).next().is_some();
            require(!is_paired && !is_copied, "a volume that is being restored has no secondary or snapshot", name)?;
        }
        Ok(())
    }

    /// Checks the deleted VMs and volumes that users can still undelete.
    pub(super) fn check_recycle_bin(&self) -> CheckResult {
        for id in self.recycle_bin.vms.keys() {
            require(!self.vms.contains_key(id), "a deleted VM does not exist", || id.to_string())?;
        }
        for volume in self.recycle_bin.volumes.values().map(|deleted| &deleted.object) {
            // It has no VM (`attached_vm`), and no node works on it (`hold`).
            let is_unused =
                !self.volumes.contains_key(&volume.id) && volume.attached_vm.is_none() && volume.hold.is_none();
            // Undeleting it needs an in-sync replica, and the pools of all replicas.
            let is_stored = !volume.in_sync.is_empty()
                && volume.replicas.values().all(|replica| self.pools.contains_key(&replica.pool));
            require(is_unused && is_stored, "a deleted volume is unused, and its pools exist", || volume.name.clone())?;
        }
        Ok(())
    }
}

/// Checks how one log entry has changed restores, scheduled backups and running backup tasks.
pub(super) fn check_backups(
    ClusterStateTransition { before, after, proposal }: ClusterStateTransition<'_>,
) -> CheckResult {
    for (old, restore) in before.restoring_volumes() {
        let Some(new) = after.volumes.get(&old.id).filter(|new| new.restore != old.restore) else { continue };
        let is_from_writer = proposal.command.expected_volume_generation() == Some((old.id, old.generation))
            && before
                .writer(old)
                .is_some_and(|writer| writer.node == proposal.proposer && before.is_current_incarnation(writer));
        // The guest may write to a part once it is no longer `missing`. If that part were listed again, the restore
        // would overwrite the guest's data (safety rule 33).
        let has_shrunk = new.restore.as_ref().is_none_or(|new| new.missing.is_subset(&restore.missing));
        let rule = "only a volume's writer records restored data, and none becomes missing again";
        require(is_from_writer && has_shrunk, rule, || old.name.clone())?;
    }

    // Only a scheduled run has a due time. Proposing the same one again must not start a second run.
    if let Command::Backup(BackupCommand::BeginBackupRun { job, due: Some(due) }) = &proposal.command {
        let is_new = before.backups.jobs.get(job).is_some_and(|job| job.last_due_at < *due);
        require(is_new, "a backup job runs once for each due time", || due.to_string())?;
    }

    // A node claims a task to begin it. A prune frees the data that no listed backup uses, so it must have the
    // repository to itself.
    if let Command::Backup(BackupCommand::ClaimBackupTask { task, .. }) = &proposal.command {
        let is_running = |task: &&BackupTask| after.is_backup_task_running(task);
        // A task that is not running after its claim conflicts with nothing.
        let Some(task) = after.backups.tasks.get(task).filter(is_running) else { return Ok(()) };
        let conflicts = |other: &BackupTask| {
            let is_prune = other.work.is_prune() || task.work.is_prune();
            let are_backups_of_one_vm = other.vm == task.vm && other.is_backup() && task.is_backup();
            (other.repository == task.repository && is_prune) || are_backups_of_one_vm
        };
        let mut others = after.backups.tasks.values().filter(is_running).filter(|other| other.id != task.id);
        let is_alone = !others.any(conflicts);
        require(is_alone, "a prune, and a backup of one VM, begin alone", || format!("{task:?}"))?;
    }
    Ok(())
}
