//! A model replica: its dirty bitmap, activity log and disk.

use std::ops::Range;

use pollux_mirror::{DirtyMapError, DirtyMapRecord, ExtentPremarker, ExtentSet, ReplicaDirtyBitmaps, VolumeChunkSet};
use pollux_wire::id::ReplicaId;

use super::{UNIT_BYTES, VolumeNegativeControl, oracle::WriteStamp};
use crate::SeededSimRng;

/// One replica's cached and durable state, and its current faults.
#[derive(Debug, Default)]
pub(super) struct SimReplicaStore {
    /// Counts its processes, so that a dead one's work is dropped.
    pub(super) incarnation: u64,
    pub(super) up: bool,
    /// Counts how often its host was started.
    pub(super) boot: u64,
    pub(super) full: bool,
    pub(super) slow: bool,
    /// Its disk returns random errors.
    pub(super) broken: bool,
    /// It was removed.
    pub(super) removed: bool,
    /// The highest generation seen; immediately durable.
    pub(super) generation: u64,
    pub(super) session: u64,
    /// It has lost what it had not synced, and was not made equal since.
    pub(super) lossy: bool,
    cache: SimDiskContent,
    stable: SimDiskContent,
    marks: ReplicaDirtyBitmaps,
    ahead: ExtentPremarker,
    log: Vec<DirtyMapRecord>,
    synced: usize,
}

/// The stamp of each unit that was ever written. Not a map: the checks read every unit again and again.
#[derive(Debug, Clone, Default)]
struct SimDiskContent(Vec<Option<WriteStamp>>);

impl SimDiskContent {
    fn get(&self, unit: u64) -> Option<WriteStamp> {
        *self.0.get(usize::try_from(unit).ok()?)?
    }

    fn insert(&mut self, unit: u64, stamp: WriteStamp) {
        let index = usize::try_from(unit).expect("volumes are small");
        self.0.resize(self.0.len().max(index + 1), None);
        self.0[index] = Some(stamp);
    }
}

/// The units of a range.
pub(super) fn units(range: &Range<u64>) -> Range<u64> {
    range.start / UNIT_BYTES..range.end.div_ceil(UNIT_BYTES)
}

impl SimReplicaStore {
    pub(super) fn marks(&self) -> &ReplicaDirtyBitmaps {
        &self.marks
    }

    pub(super) fn get(&self, unit: u64) -> WriteStamp {
        self.cache.get(unit).unwrap_or(0)
    }

    /// The value that is there after a power failure, if nothing more is synced.
    pub(super) fn get_stable(&self, unit: u64) -> WriteStamp {
        self.stable.get(unit).unwrap_or(0)
    }

    /// The marks that the log has then.
    pub(super) fn durable_marks(&self) -> ReplicaDirtyBitmaps {
        ReplicaDirtyBitmaps::replay(&self.log[..self.synced])
    }

    pub(super) fn put(&mut self, unit: u64, stamp: WriteStamp) {
        self.cache.insert(unit, stamp);
    }

    /// Silently corrupts a unit.
    pub(super) fn corrupt(&mut self, unit: u64, stamp: WriteStamp) {
        self.cache.insert(unit, stamp);
        self.stable.insert(unit, stamp);
    }

    /// The record that has to be in the log before the range is changed.
    pub(super) fn before_change(&self, range: &Range<u64>) -> Option<DirtyMapRecord> {
        self.marks.before_write(range)
    }

    /// One that has never held anything.
    pub(super) fn new() -> Self {
        Self { up: true, ..Self::default() }
    }

    /// Appends to the log. It is known from now on; on stable storage with [`SimReplicaStore::sync_log`].
    pub(super) fn record(&mut self, record: DirtyMapRecord, control: Option<VolumeNegativeControl>) {
        if control != Some(VolumeNegativeControl::UnloggedChanges) {
            self.log.extend(self.marks.changes_before(&record));
        }
        self.marks.apply(&record);
        if !(matches!(record, DirtyMapRecord::Active(_)) && control == Some(VolumeNegativeControl::NoActivityLog)) {
            self.log.push(record);
        }
    }

    pub(super) fn sync_log(&mut self) {
        self.synced = self.log.len();
    }

    /// A change begins.
    pub(super) fn begin_change(&mut self, range: &Range<u64>, control: Option<VolumeNegativeControl>) {
        self.marks.begin_write(range);
        if control == Some(VolumeNegativeControl::ForgetOneGrain) {
            // It forgets by claiming that nobody lacks it.
            let missing: Vec<ReplicaId> = self.marks.missing().keys().copied().collect();
            for replica in missing {
                self.marks.apply(&DirtyMapRecord::Resynced(replica, range.clone()));
            }
        }
    }

    pub(super) fn settle(&mut self, extents: &ExtentSet, control: Option<VolumeNegativeControl>) {
        let record = self.ahead.settle(extents, &self.marks);
        self.record(record, control);
    }

    pub(super) fn join(&mut self, hot: ExtentSet) {
        let record = self.ahead.on_join(hot);
        self.record(record, None);
    }

    /// Marks extents in front of a change that is about to be marked itself.
    pub(super) fn mark_ahead(&mut self, range: &Range<u64>, size: u64, control: Option<VolumeNegativeControl>) {
        if let Some(ahead) = self.ahead.before_write(range, &self.marks, size) {
            self.record(DirtyMapRecord::Active(ahead), control);
            self.sync_log();
        }
    }

    pub(super) fn record_leave(&mut self, replica: ReplicaId) -> Result<(), DirtyMapError> {
        let record = self.marks.record_leave(replica)?;
        self.record(record, None);
        self.sync_log();
        Ok(())
    }

    pub(super) fn record_missing(
        &mut self,
        replica: ReplicaId,
        lacks: &VolumeChunkSet,
        control: Option<VolumeNegativeControl>,
    ) -> Result<(), DirtyMapError> {
        let nothing = VolumeChunkSet::default();
        let lacks = if control == Some(VolumeNegativeControl::NoteTooLittle) { &nothing } else { lacks };
        let record = self.marks.record_missing(replica, lacks)?;
        self.record(record, None);
        self.sync_log();
        Ok(())
    }

    pub(super) fn flush(&mut self) {
        self.stable = self.cache.clone();
        self.sync_log();
    }

    /// Only these units: a durable write, whose neighbours may wait.
    pub(super) fn sync_units(&mut self, range: Range<u64>) {
        for unit in range {
            self.stable.insert(unit, self.get(unit));
        }
    }

    /// Its process ends; the page cache stays.
    pub(super) fn crash(&mut self) {
        self.up = false;
        self.incarnation += 1;
        self.session = 0;
    }

    /// Simulates a power loss. Each unsynced unit may or may not survive, as does a random prefix of the unsynced
    /// records.
    pub(super) fn lose_power(&mut self, rng: &mut SeededSimRng) {
        self.crash();
        self.boot += 1;
        let changed: Vec<u64> =
            (0..self.cache.0.len() as u64).filter(|unit| self.cache.get(*unit) != self.stable.get(*unit)).collect();
        for unit in changed {
            if rng.chance(500) {
                let old = self.stable.get(unit).unwrap_or(0);
                self.cache.insert(unit, old);
                self.lossy = true;
            }
        }
        self.stable = self.cache.clone();
        let kept = self.synced + rng.index(self.log.len() - self.synced + 1);
        self.log.truncate(kept);
        self.synced = kept;
    }

    /// Its process starts, and reads its log.
    pub(super) fn start(&mut self) {
        self.up = true;
        self.incarnation += 1;
        self.marks = ReplicaDirtyBitmaps::replay(&self.log);
        self.ahead = ExtentPremarker::default();
        self.log = self.marks.snapshot();
        self.sync_log();
    }
}
