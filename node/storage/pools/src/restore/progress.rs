//! Decides which part of a backup to fetch next, and which units to record. Pure.

use std::ops::Range;

use pollux_mirror::VolumeChunkSet;
use pollux_state::volume_restore::{MissingUnits, RESTORE_CHUNK_BYTES};

/// The length of one fetch, at most, in bytes.
const FETCH_BYTES_MAX: u64 = 4 << 20;

/// The progress of one writer. Its chunks go from unrequested, through fetching, to written, and then to recorded.
#[derive(Debug)]
pub(super) struct RestoreProgress {
    unit_bytes: u64,
    unrequested: VolumeChunkSet,
    /// Unrequested, being fetched, or failed.
    unwritten: VolumeChunkSet,
    /// The chunks whose fetch has failed. They wait for [`Self::retry`].
    failed: VolumeChunkSet,
    /// The chunks that have failed at any time, and are still unwritten.
    troubled: VolumeChunkSet,
    /// The numbers of the units that are written, but not recorded.
    complete: Vec<u32>,
    /// The place at which the background fetches continue.
    cursor: u64,
}

impl RestoreProgress {
    pub(super) fn new(missing: &MissingUnits) -> Self {
        let chunks = missing.ranges().collect::<VolumeChunkSet>();
        Self {
            unit_bytes: missing.unit_bytes(),
            unrequested: chunks.clone(),
            unwritten: chunks,
            failed: VolumeChunkSet::default(),
            troubled: VolumeChunkSet::default(),
            complete: Vec::new(),
            cursor: 0,
        }
    }

    /// Takes the next range that a guest request waits for. A write needs its whole units.
    pub(super) fn next_for(&mut self, range: &Range<u64>, is_write: bool) -> Option<Range<u64>> {
        let unit = if is_write { self.unit_bytes } else { RESTORE_CHUNK_BYTES };
        let start = range.start - range.start % unit;
        let end = range.end.next_multiple_of(unit);
        let run = self.unrequested.next_run(start, FETCH_BYTES_MAX).filter(|run| run.start < end)?;
        let run = run.start..run.end.min(end);
        self.unrequested.remove(&run);
        Some(run)
    }

    /// True if [`Self::next_in_background`] has a range.
    pub(super) fn has_unrequested(&self) -> bool {
        !self.unrequested.is_empty()
    }

    /// Takes the next range that nobody waits for.
    pub(super) fn next_in_background(&mut self) -> Option<Range<u64>> {
        let next = |from| self.unrequested.next_run(from, FETCH_BYTES_MAX);
        let run = next(self.cursor).or_else(|| next(0))?;
        self.unrequested.remove(&run);
        self.cursor = run.end;
        Some(run)
    }

    pub(super) fn on_written(&mut self, range: &Range<u64>) {
        self.unwritten.remove(range);
        self.troubled.remove(range);
        for unit in self.units_of(range) {
            if !self.unwritten.overlaps(&self.range_of(unit))
                && let Ok(unit) = u32::try_from(unit)
            {
                self.complete.push(unit);
            }
        }
    }

    /// The numbers of the units that overlap a range of bytes.
    fn units_of(&self, range: &Range<u64>) -> Range<u64> {
        range.start / self.unit_bytes..range.end.div_ceil(self.unit_bytes)
    }

    /// The bytes of a unit.
    fn range_of(&self, unit: u64) -> Range<u64> {
        unit * self.unit_bytes..(unit + 1) * self.unit_bytes
    }

    pub(super) fn on_failed(&mut self, range: &Range<u64>) {
        self.failed.insert(range);
        self.troubled.insert(range);
    }

    /// Lets the failed ranges be requested again.
    pub(super) fn retry(&mut self) {
        self.unrequested.union(&std::mem::take(&mut self.failed));
    }

    /// True if a range has failed, and has not been written since.
    pub(super) fn is_troubled(&self) -> bool {
        !self.troubled.is_empty()
    }

    /// True if nothing is left to fetch.
    pub(super) fn is_written(&self) -> bool {
        self.unwritten.is_empty()
    }

    /// The size of the units that can be recorded, in bytes.
    pub(super) fn complete_bytes(&self) -> u64 {
        self.complete.len() as u64 * self.unit_bytes
    }

    /// True if one of those units overlaps this range.
    pub(super) fn has_complete_unit_in(&self, range: &Range<u64>) -> bool {
        let units = self.units_of(range);
        self.complete.iter().any(|unit| units.contains(&u64::from(*unit)))
    }

    /// Takes the units that can be recorded, with their chunks.
    pub(super) fn take_complete(&mut self) -> (Vec<u32>, VolumeChunkSet) {
        let units = std::mem::take(&mut self.complete);
        let chunks = units.iter().map(|unit| self.range_of(u64::from(*unit))).collect();
        (units, chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A volume of 1 TiB, whose units have 16 MiB. The second and third are missing.
    fn two_units() -> RestoreProgress {
        RestoreProgress::new(&MissingUnits::covering(1 << 40, std::iter::once(16 * MIB..48 * MIB)))
    }

    #[test]
    fn read_needs_its_chunk_and_write_its_unit() {
        let mut progress = two_units();
        let request = 17 * MIB..17 * MIB + 4096;
        let chunk = progress.next_for(&request, false).unwrap();
        assert_eq!(
            (chunk.clone(), progress.next_for(&request, false)),
            (17 * MIB..17 * MIB + RESTORE_CHUNK_BYTES, None)
        );

        let rest: Vec<_> = std::iter::from_fn(|| progress.next_for(&request, true)).collect();
        rest.iter().for_each(|range| progress.on_written(range));
        assert!(!progress.has_complete_unit_in(&request), "the chunk of the read is still on its way");
        progress.on_written(&chunk);
        assert_eq!(progress.take_complete(), (vec![1], VolumeChunkSet::covering(&(16 * MIB..32 * MIB))));
    }

    #[test]
    fn failed_range_holds_up_only_its_own_unit() {
        let mut progress = two_units();
        let damaged = progress.next_in_background().unwrap();
        progress.on_failed(&damaged);
        while let Some(range) = progress.next_in_background() {
            progress.on_written(&range);
        }
        assert_eq!((progress.take_complete().0, progress.is_troubled()), (vec![2], true));

        progress.retry();
        assert_eq!(progress.next_in_background(), Some(damaged.clone()));
        progress.on_written(&damaged);
        assert_eq!((progress.take_complete().0, progress.is_troubled(), progress.is_written()), (vec![1], false, true));
    }
}
