//! Decides when the time of a deleted VM or volume is over.
//!
//! The time of a deletion comes from one node's clock, which may have been behind. So a daemon also counts the time
//! since it saw the deletion, on a clock that nobody can set. Deletions from before its start have only their recorded
//! time.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pollux_state::{
    RecycleBinCommand, UnixMs,
    collections::Table,
    id::{VmId, VolumeId},
    limits::UNDELETE_MS,
    recycle_bin::{Deleted, RecycleBin},
    vm::Vm,
    volume::Volume,
};

/// Deleted objects of each kind that one entry purges.
const PURGED_MAX: usize = 256;

pub(super) struct BinExpiry {
    vms: Deletions<VmId, Vm>,
    volumes: Deletions<VolumeId, Volume>,
}

impl BinExpiry {
    pub(super) fn new(bin: &RecycleBin) -> Self {
        Self { vms: Deletions::new(&bin.vms), volumes: Deletions::new(&bin.volumes) }
    }

    pub(super) fn observe(&mut self, bin: &RecycleBin, now: Instant) {
        self.vms.observe(&bin.vms, now);
        self.volumes.observe(&bin.volumes, now);
    }

    /// The entry that finally deletes the objects whose time is over. It names a limited number, and later entries take
    /// the rest.
    pub(super) fn purge(&self, now: UnixMs) -> Option<RecycleBinCommand> {
        let (vms, volumes) = (self.vms.expired(now), self.volumes.expired(now));
        (!vms.is_empty() || !volumes.is_empty()).then_some(RecycleBinCommand::Purge { vms, volumes })
    }
}

/// The deleted objects of one kind.
struct Deletions<Id, T> {
    all: Table<Id, Deleted<T>>,
    /// Those that this daemon saw deleted too recently for a purge.
    recent: BTreeMap<Id, Instant>,
}

impl<Id: Ord + Copy, T: Clone> Deletions<Id, T> {
    fn new(all: &Table<Id, Deleted<T>>) -> Self {
        Self { all: all.clone(), recent: BTreeMap::new() }
    }

    fn observe(&mut self, all: &Table<Id, Deleted<T>>, now: Instant) {
        for (id, [before, after]) in all.changed_since(&self.all) {
            if after.is_some_and(|after| before.is_none_or(|before| before.at != after.at)) {
                self.recent.insert(id, now);
            }
        }
        self.all = all.clone();
        self.recent.retain(|id, seen| all.contains_key(id) && now - *seen < Duration::from_millis(UNDELETE_MS));
    }

    fn expired(&self, now: UnixMs) -> Vec<Id> {
        let old = self.all.iter().filter(|(_, deleted)| now.saturating_sub(deleted.at) >= UNDELETE_MS);
        old.map(|(id, _)| *id).filter(|id| !self.recent.contains_key(id)).take(PURGED_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::state::volume;

    use super::*;

    /// A bin with one volume that was deleted at time 0, and the entry that purges it.
    fn full_bin() -> (RecycleBin, RecycleBinCommand) {
        let object = volume(&[1], &[1]);
        let purge = RecycleBinCommand::Purge { vms: Vec::new(), volumes: vec![object.id] };
        let mut bin = RecycleBin::default();
        bin.volumes.insert(object.id, Deleted { at: 0, object });
        (bin, purge)
    }

    #[test]
    fn deletion_before_the_daemon_started_counts_from_its_recorded_time() {
        let (bin, purge) = full_bin();
        let mut expiry = BinExpiry::new(&bin);
        expiry.observe(&bin, Instant::now());

        assert_eq!(expiry.purge(UNDELETE_MS - 1), None);
        assert_eq!(expiry.purge(UNDELETE_MS), Some(purge));
    }

    #[test]
    fn deletion_by_a_clock_that_is_behind_is_kept_for_the_whole_time() {
        let (bin, purge) = full_bin();
        let seen = Instant::now();
        let mut expiry = BinExpiry::new(&RecycleBin::default());
        expiry.observe(&bin, seen);
        assert_eq!(expiry.purge(7 * UNDELETE_MS), None);

        expiry.observe(&bin, seen + Duration::from_millis(UNDELETE_MS));
        assert_eq!(expiry.purge(8 * UNDELETE_MS), Some(purge));
    }
}
