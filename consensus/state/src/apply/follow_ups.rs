//! The consequences that any accepted entry may have, such as a queued migration that can start now.
//!
//! The result is as if every VM were examined, which older versions do. Only those that have changed since the last
//! time need to be.

use core::fmt;

use super::LogEntryApplier;
use crate::apply::changes::Baseline;

/// The state when the follow-ups last began. It is a cache: not stored, and not compared.
#[derive(Clone, Default)]
pub struct LastFollowUps {
    baseline: Baseline,
}

impl PartialEq for LastFollowUps {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for LastFollowUps {}

impl fmt::Debug for LastFollowUps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl LogEntryApplier<'_> {
    /// Handles the consequences of an accepted entry: ends what has become impossible or is finished, and starts what
    /// can run now. Doing that here spares each command from knowing what depends on it.
    pub(super) fn run_follow_ups(&mut self) {
        // Changes count from the beginning of the last follow-ups, not their end: one step may have changed a VM that
        // an earlier step had examined.
        let now = LastFollowUps { baseline: self.state.baseline() };
        let last = core::mem::replace(&mut self.state.last_follow_ups, now).baseline;

        // The order matters: a pair that ends takes its successor along, and the next step then fails that migration.
        self.end_pairs_without_disks(&self.state.vms_changed_since(&last));
        self.end_impossible_successions();
        self.end_obsolete_rebuilds();
        self.end_finished_drains();
        // Any entry may have freed a slot, or made a queued migration obsolete.
        self.advance_migration_queue();
        // After the queue, since a migration that starts may add replicas.
        self.assign_gateways(&last);

        let changed = self.state.vms_changed_since(&last);
        // Statistics: failovers that can no longer complete, and the time that VMs spend unprotected.
        self.prune_outages(&changed);
        self.update_unprotected_time(&changed);
        self.limit_recycle_bin();

        // A table indexes its last changed row late. Catching up only makes queries faster.
        self.state.backups.tasks.update_index();
        self.state.recycle_bin.volumes.update_index();
        self.state.vms.update_index();
        self.state.volumes.update_index();
        self.state.operations.update_index();
    }
}
