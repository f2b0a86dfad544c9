//! Keeps backup jobs working after a VM was replaced, or a clock was wrong.

use alloc::{format, string::String, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    ClusterState, UnixMs,
    backup::{BackupJob, BackupJobId, VmSelection},
    command::{ApplyOutcome, Refusal},
    feature_level::BACKUP_INVENTORY_SINCE,
    id::VmId,
    limits::{BACKUP_JOB_DELETED_VMS_MAX, BACKUP_JOB_EARLIER_DUES_MAX, BACKUP_JOB_VMS_MAX},
    text_sanitizing::duration,
};

impl ClusterState {
    /// The names of the VMs that a job cannot back up, because they were deleted and nothing has taken their place.
    pub fn unreplaced_vms<'a>(&'a self, job: &'a BackupJob) -> impl Iterator<Item = &'a str> {
        let unreplaced =
            job.deleted_vms.iter().filter(|(id, name)| self.replacement_of_deleted_vm(**id, name).is_none());
        unreplaced.map(|(_, name)| name.as_str())
    }

    /// The deleted VM itself if it was undeleted, or else the VM that has its name now. The VM of a restore test
    /// replaces none.
    fn replacement_of_deleted_vm(&self, deleted: VmId, name: &str) -> Option<VmId> {
        let vm = self.vms.get(&deleted).or_else(|| self.vm_named(name))?;
        if self.is_test_vm(vm) { None } else { Some(vm.id) }
    }

    /// Lets the replacements of a job's deleted VMs join it.
    pub fn add_replacements(&self, job: &mut BackupJob) {
        let VmSelection::Only(vms) = &mut job.settings.vms else { return };
        job.deleted_vms.retain(|deleted, name| {
            let Some(replacement) = self.replacement_of_deleted_vm(*deleted, name) else { return true };
            // If there is room the old ID stays, for a VM that is restored from that one's backups.
            if vms.len() >= BACKUP_JOB_VMS_MAX {
                vms.remove(deleted);
            }
            vms.insert(replacement);
            false
        });
    }
}

impl LogEntryApplier<'_> {
    /// Lets the jobs that name a deleted VM remember its name, where they have room. A VM that takes the name joins
    /// them.
    pub(super) fn note_deleted_vm_in_jobs(&mut self, vm: VmId, name: &str) {
        // Older daemons remember no names, and every node must compute the same state.
        if self.state.level < BACKUP_INVENTORY_SINCE {
            return;
        }

        let is_affected = |job: &&BackupJob| {
            let names_vm = matches!(&job.settings.vms, VmSelection::Only(vms) if vms.contains(&vm));
            names_vm && job.deleted_vms.len() < BACKUP_JOB_DELETED_VMS_MAX
        };
        let affected: Vec<BackupJobId> =
            self.state.backups.jobs.values().filter(is_affected).map(|job| job.id).collect();
        for id in affected {
            if let Some(job) = self.state.backups.jobs.get_mut(&id) {
                job.deleted_vms.insert(vm, String::from(name));
            }
        }
    }

    /// Records that a job has run for this due time.
    pub(super) fn advance_schedule(&self, job: &mut BackupJob, due: UnixMs) {
        // The schedule returns to one of the earlier due times if this one turns out to come from a wrong clock.
        if self.state.level >= BACKUP_INVENTORY_SINCE {
            if job.earlier_due_times.len() >= BACKUP_JOB_EARLIER_DUES_MAX {
                job.earlier_due_times.remove(0);
            }
            job.earlier_due_times.push(job.last_due_at);
        }
        job.last_due_at = due;
    }

    /// Forgets the runs in the future. A past due time that has had its run does not get another, and one that the jump
    /// has skipped does. This repairs a job after a clock has jumped ahead: only a run later than `last_due_at` is
    /// accepted, so the job would not run until that time.
    pub(super) fn rewind_backup_job(&mut self, id: BackupJobId, expect: UnixMs) -> ApplyResult {
        let now = self.proposal.at;
        let mut job = self.backup_job(id)?.clone();
        // `expect` is the due time that the proposer saw. `is_ahead_of` tolerates ordinary clock skew.
        if job.last_due_at != expect || !job.is_ahead_of(now) {
            return Err(Refusal::wrong_backup_state(format!(
                "the last run of backup job {} is not in the future",
                job.name
            )));
        }

        let text = format!(
            "the last run of backup job {} was {} in the future, so a clock has been wrong; its schedule follows the \
             clock of {}",
            job.name,
            duration(job.last_due_at - now),
            self.node_name(self.proposal.proposer)
        );
        job.earlier_due_times.retain(|due| *due <= now);
        job.last_due_at = job.earlier_due_times.pop().unwrap_or(now);
        self.state.backups.jobs.insert(id, job);
        self.record_event(EventSubject::default(), text);
        Ok(ApplyOutcome::Done)
    }
}
