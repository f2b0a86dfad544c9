//! Marks extents active ahead of a sequential writer, so that it does not wait for each mark (safety rule 14).
//!
//! A surplus mark only costs resync after a crash. The mirror does not know these marks and would never settle them, so
//! the replica clears the unused ones whenever any extents settle. Only those ahead of the last sequential writer stay,
//! until its own extent settles.

use core::ops::Range;

use crate::{
    bitmap::{EXTENT_BYTES, ExtentSet},
    dirty_map::{DirtyMapRecord, ReplicaDirtyBitmaps},
};

/// A writer is sequential if it enters a new extent after this many written ones.
const SEQUENTIAL_EXTENTS: u32 = 2;
/// Number of extents that are marked in front of it: 64 MiB. The next ones are marked when half of them are left.
const PREMARK_EXTENTS: u32 = 16;
/// Maximum number of marks that nobody has used yet, for all writers together.
const UNUSED_MARKS_MAX: u64 = 2 * PREMARK_EXTENTS as u64;

/// Tracks the extents of one replica that are marked but not yet written.
#[derive(Debug, Default)]
pub struct ExtentPremarker {
    unused_marks: ExtentSet,
    /// The extent that a sequential writer reached last.
    last_sequential_extent: Option<u32>,
}

impl ExtentPremarker {
    /// A change of `range` is about to begin in a replica of `size` bytes. Call this before its own extents are marked.
    /// Returns further extents to mark, for which the change need not wait. A replica marks each extent (a 4 MiB
    /// region) as dirty on stable storage before writing to it. Marking ahead of a sequential writer saves it that
    /// wait.
    pub fn before_write(&mut self, range: &Range<u64>, marks: &ReplicaDirtyBitmaps, size: u64) -> Option<ExtentSet> {
        // Only a write that enters a new extent can move a writer's front.
        if ExtentSet::indices(range).all(|extent| self.is_written(extent, marks)) {
            return None;
        }
        let own = ExtentSet::covering(range);
        // `unused_marks` has the marks made in advance, which the replica may clear on its own. This write needs its
        // marks.
        self.unused_marks.subtract(&own);

        // A writer counts as sequential if the extents just before its last one have all been written.
        let last = own.iter().last()?;
        let mut behind = last.checked_sub(SEQUENTIAL_EXTENTS)?..last;
        let is_sequential = behind.all(|extent| own.contains(extent) || self.is_written(extent, marks));
        if !is_sequential {
            return None;
        }
        self.last_sequential_extent = Some(last);

        // Marks are made in batches, once the writer is within half a batch of an unmarked extent.
        let end = u32::try_from(size.div_ceil(EXTENT_BYTES)).unwrap_or(u32::MAX);
        let unmarked_within =
            |distance: u32| (last + 1..end).take(distance as usize).filter(|extent| !marks.active().contains(*extent));
        if unmarked_within(PREMARK_EXTENTS / 2).count() == 0 {
            return None;
        }

        let mut ahead = ExtentSet::default();
        for extent in unmarked_within(PREMARK_EXTENTS) {
            // Every mark costs a copy after a crash, so the unused ones are limited.
            if self.unused_marks.len() < UNUSED_MARKS_MAX {
                self.unused_marks.insert(extent);
                ahead.insert(extent);
            }
        }
        (!ahead.is_empty()).then_some(ahead)
    }

    /// True if the extent is active because of a write, not only marked in advance.
    fn is_written(&self, extent: u32, marks: &ReplicaDirtyBitmaps) -> bool {
        marks.active().contains(extent) && !self.unused_marks.contains(extent)
    }

    /// The record for settled extents. It also clears unused marks. An extent (a 4 MiB region) settles when the mirror
    /// says that its dirty mark can go. The mirror does not know the marks made ahead of a sequential writer, so the
    /// replica has to clear those itself.
    pub fn settle(&mut self, extents: &ExtentSet, marks: &ReplicaDirtyBitmaps) -> DirtyMapRecord {
        // `last_sequential_extent` is the extent that the writer reached last. If that has settled, the writer counts
        // as stopped.
        if self.last_sequential_extent.is_some_and(|front| extents.contains(front)) {
            self.last_sequential_extent = None;
        }

        // Only the unused marks ahead of the last sequential writer stay.
        let mut cleared = core::mem::take(&mut self.unused_marks);
        if let Some(front) = self.last_sequential_extent {
            let ahead = front + 1..=front + PREMARK_EXTENTS;
            self.unused_marks =
                ahead.filter(|extent| cleared.contains(*extent) && !extents.contains(*extent)).collect();
        }
        cleared.subtract(&self.unused_marks);

        cleared.union(extents);
        marks.settle(&cleared)
    }

    /// The record for a replica that joins the set, where only `hot` may differ. All these marks count as used.
    pub fn on_join(&mut self, hot: ExtentSet) -> DirtyMapRecord {
        *self = Self::default();
        DirtyMapRecord::Joined(hot)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    /// The marks of a replica with 100 extents.
    #[derive(Default)]
    struct Store {
        marks: ReplicaDirtyBitmaps,
        ahead: ExtentPremarker,
    }

    fn extent_range(extent: u64) -> Range<u64> {
        extent * EXTENT_BYTES..extent * EXTENT_BYTES + 512
    }

    impl Store {
        /// Writes to these extents. Returns those for whose marks it had to wait.
        fn write(&mut self, extents: impl IntoIterator<Item = u64>) -> Vec<u64> {
            let waits = |extent: &u64| {
                let ahead = self.ahead.before_write(&extent_range(*extent), &self.marks, 100 * EXTENT_BYTES);
                let own = self.marks.before_write(&extent_range(*extent));
                own.iter().chain(&ahead.map(DirtyMapRecord::Active)).for_each(|record| self.marks.apply(record));
                own.is_some()
            };
            extents.into_iter().filter(waits).collect()
        }

        fn active(&self) -> Vec<u32> {
            self.marks.active().iter().collect()
        }
    }

    #[test]
    fn sequential_writer_waits_only_at_first() {
        let mut store = Store::default();
        assert_eq!(store.write(0..100), [0, 1, 2]);
        assert_eq!(store.active().len(), 100, "nothing is marked past the end");
    }

    #[test]
    fn random_writes_are_not_premarked() {
        let mut store = Store::default();
        store.write([50, 7, 8, 30, 49, 90, 7, 8]);
        assert_eq!(store.active(), [7, 8, 30, 49, 50, 90]);
    }

    #[test]
    fn unused_marks_are_bounded_and_cleared_on_settle() {
        let mut store = Store::default();
        let written = [0, 1, 2, 3, 25, 26, 27, 50, 51, 52, 75, 76, 77];
        store.write(written);
        assert_eq!(store.active().len() as u64, written.len() as u64 + UNUSED_MARKS_MAX);

        let record = store.ahead.settle(&ExtentSet::covering(&extent_range(77)), &store.marks);
        store.marks.apply(&record);
        assert_eq!(store.active(), [0, 1, 2, 3, 25, 26, 27, 50, 51, 52, 75, 76]);
    }

    #[test]
    fn a_writer_keeps_its_marks_while_extents_settle_behind_it() {
        let mut store = Store::default();
        store.write(0..5);
        store.marks.apply(&store.ahead.settle(&ExtentSet::covering(&(0..3 * EXTENT_BYTES)), &store.marks));
        assert!(store.write(5..30).is_empty());

        store.marks.apply(&store.ahead.settle(&ExtentSet::covering(&(0..30 * EXTENT_BYTES)), &store.marks));
        assert!(store.active().is_empty(), "the next start has nothing to copy");
    }

    #[test]
    fn marks_the_mirror_needs_are_not_cleared() {
        let mut store = Store::default();
        store.write(0..3);
        store.marks.apply(&store.ahead.on_join(ExtentSet::covering(&extent_range(5))));
        store.marks.apply(&store.ahead.settle(&ExtentSet::default(), &store.marks));
        assert_eq!(store.active(), [5]);
    }
}
