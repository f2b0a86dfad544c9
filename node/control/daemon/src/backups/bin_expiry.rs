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
    id::{VmId, VolumeId},
    limits::UNDELETE_MS,
    recycle_bin::{Deleted, RecycleBin},
};

/// Deleted objects of each kind that one entry purges.
const PURGED_MAX: usize = 256;

pub(super) struct BinExpiry {
    bin: RecycleBin,
    /// The objects that this daemon saw deleted too recently for a purge.
    recent_vms: BTreeMap<VmId, Instant>,
    recent_volumes: BTreeMap<VolumeId, Instant>,
}

impl BinExpiry {
    pub(super) fn new(bin: &RecycleBin) -> Self {
        Self { bin: bin.clone(), recent_vms: BTreeMap::new(), recent_volumes: BTreeMap::new() }
    }

    pub(super) fn observe(&mut self, bin: &RecycleBin, now: Instant) {
        let vms = bin.vms.changed_since(&self.bin.vms);
        self.recent_vms.extend(vms.filter_map(|(_, versions)| Some((newly_deleted(versions)?.id, now))));
        let volumes = bin.volumes.changed_since(&self.bin.volumes);
        self.recent_volumes.extend(volumes.filter_map(|(_, versions)| Some((newly_deleted(versions)?.id, now))));
        self.bin = bin.clone();

        let is_recent = |seen: Instant| now - seen < Duration::from_millis(UNDELETE_MS);
        self.recent_vms.retain(|id, seen| bin.vms.contains_key(id) && is_recent(*seen));
        self.recent_volumes.retain(|id, seen| bin.volumes.contains_key(id) && is_recent(*seen));
    }

    /// The entry that finally deletes the objects whose time is over. It names a limited number, and later entries take
    /// the rest.
    pub(super) fn purge(&self, now: UnixMs) -> Option<RecycleBinCommand> {
        let is_old = |at: UnixMs| now.saturating_sub(at) >= UNDELETE_MS;
        let vms = self.bin.vms.values().filter(|vm| is_old(vm.at)).map(|vm| vm.object.id);
        let vms = Vec::from_iter(vms.filter(|id| !self.recent_vms.contains_key(id)).take(PURGED_MAX));
        let volumes = self.bin.volumes.values().filter(|volume| is_old(volume.at)).map(|volume| volume.object.id);
        let volumes = Vec::from_iter(volumes.filter(|id| !self.recent_volumes.contains_key(id)).take(PURGED_MAX));
        (!vms.is_empty() || !volumes.is_empty()).then_some(RecycleBinCommand::Purge { vms, volumes })
    }
}

/// The object, if it was deleted between these two versions of its entry.
fn newly_deleted<T>([before, after]: [Option<&Deleted<T>>; 2]) -> Option<&T> {
    after.filter(|after| before.is_none_or(|before| before.at != after.at)).map(|after| &after.object)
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
