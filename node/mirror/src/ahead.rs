//! Marks extents before a writer that goes forward reaches them, so that it does not wait for each (safety rule 14).
//!
//! A mark too many costs only copying after a crash. The mirror does not know of these marks, and so would never let them
//! settle: the replica takes back the unused ones whenever it is told of any extents that have. Only those in front
//! of the last such writer stay, until its own extent settles.

use core::ops::Range;

use crate::{
    grains::{EXTENT_BYTES, Extents},
    marks::{Marks, Record},
};

/// A writer goes forward if it comes to a new extent after this many that were written.
const BEHIND: u32 = 2;
/// Number of extents that are marked in front of it: 64 MiB. The next ones are marked when half of them are left.
const AHEAD: u32 = 16;
/// Maximum number of marks that nobody has used yet, for all writers together.
const UNUSED_MAX: u64 = 2 * AHEAD as u64;

/// The marks of one replica that are there for no write yet.
#[derive(Debug, Default)]
pub struct Ahead {
    unused: Extents,
    /// The extent that a writer reached last by going forward.
    front: Option<u32>,
}

impl Ahead {
    /// A change of `range` is about to begin in a replica of `size` bytes. Call this before its own extents are marked.
    /// Returns further extents to mark, for which the change need not wait.
    pub fn change(&mut self, range: &Range<u64>, marks: &Marks, size: u64) -> Option<Extents> {
        let is_written = |unused: &Extents, extent| marks.active().contains(extent) && !unused.contains(extent);
        if Extents::numbers(range).all(|extent| is_written(&self.unused, extent)) {
            return None;
        }
        let own = Extents::touching(range);
        self.unused.subtract(&own);
        let last = own.iter().last()?;
        let is_behind = |extent| own.contains(extent) || is_written(&self.unused, extent);
        let goes_forward = (last.checked_sub(BEHIND)?..last).all(is_behind);
        let end = u32::try_from(size.div_ceil(EXTENT_BYTES)).unwrap_or(u32::MAX);
        let cold = |most| (last + 1..end).take(most as usize).filter(|extent| !marks.active().contains(*extent));
        if goes_forward {
            self.front = Some(last);
        }
        if !goes_forward || cold(AHEAD / 2).next().is_none() {
            return None;
        }
        let mut ahead = Extents::default();
        for extent in cold(AHEAD) {
            if self.unused.len() < UNUSED_MAX {
                self.unused.insert(extent);
                ahead.insert(extent);
            }
        }
        (!ahead.is_empty()).then_some(ahead)
    }

    /// The record for extents that have settled. It takes unused marks back, too.
    pub fn settle(&mut self, extents: &Extents, marks: &Marks) -> Record {
        let mut all = core::mem::take(&mut self.unused);
        self.front = self.front.filter(|front| !extents.contains(*front));
        let in_front = self.front.into_iter().flat_map(|front| front + 1..=front + AHEAD);
        in_front
            .filter(|extent| all.contains(*extent) && !extents.contains(*extent))
            .for_each(|extent| self.unused.insert(extent));
        all.subtract(&self.unused);
        all.union(extents);
        marks.settle(&all)
    }

    /// The record for a replica that joins the set, in which only `hot` may differ. These marks are all of use.
    pub fn welcome(&mut self, hot: Extents) -> Record {
        *self = Self::default();
        Record::Welcome(hot)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    /// The marks of a replica with 100 extents.
    #[derive(Default)]
    struct Store {
        marks: Marks,
        ahead: Ahead,
    }

    fn place(extent: u64) -> Range<u64> {
        extent * EXTENT_BYTES..extent * EXTENT_BYTES + 512
    }

    impl Store {
        /// Writes to these extents. Returns those for whose marks it had to wait.
        fn write(&mut self, extents: impl IntoIterator<Item = u64>) -> Vec<u64> {
            let waits = |extent: &u64| {
                let ahead = self.ahead.change(&place(*extent), &self.marks, 100 * EXTENT_BYTES);
                let own = self.marks.before_change(&place(*extent));
                own.iter().chain(&ahead.map(Record::Active)).for_each(|record| self.marks.apply(record));
                own.is_some()
            };
            extents.into_iter().filter(waits).collect()
        }

        fn active(&self) -> Vec<u32> {
            self.marks.active().iter().collect()
        }
    }

    #[test]
    fn a_writer_that_goes_forward_waits_only_at_first() {
        let mut store = Store::default();
        assert_eq!(store.write(0..100), [0, 1, 2]);
        assert_eq!(store.active().len(), 100, "nothing is marked behind the end");
    }

    #[test]
    fn nothing_is_marked_ahead_of_one_that_jumps() {
        let mut store = Store::default();
        store.write([50, 7, 8, 30, 49, 90, 7, 8]);
        assert_eq!(store.active(), [7, 8, 30, 49, 50, 90]);
    }

    #[test]
    fn unused_marks_are_few_and_go_when_others_settle() {
        let mut store = Store::default();
        let written = [0, 1, 2, 3, 25, 26, 27, 50, 51, 52, 75, 76, 77];
        store.write(written);
        assert_eq!(store.active().len() as u64, written.len() as u64 + UNUSED_MAX);

        let record = store.ahead.settle(&Extents::touching(&place(77)), &store.marks);
        store.marks.apply(&record);
        assert!(
            store.active().into_iter().map(u64::from).eq(written.into_iter().filter(|it| *it != 77)),
            "{:?}",
            store.active()
        );
    }

    #[test]
    fn a_writer_keeps_its_marks_while_extents_settle_behind_it() {
        let mut store = Store::default();
        store.write(0..5);
        store.marks.apply(&store.ahead.settle(&Extents::touching(&(0..3 * EXTENT_BYTES)), &store.marks));
        assert!(store.write(5..30).is_empty());

        store.marks.apply(&store.ahead.settle(&Extents::touching(&(0..30 * EXTENT_BYTES)), &store.marks));
        assert!(store.active().is_empty(), "the next start has nothing to copy");
    }

    #[test]
    fn a_mark_that_the_mirror_counts_on_is_not_taken_back() {
        let mut store = Store::default();
        store.write(0..3);
        store.marks.apply(&store.ahead.welcome(Extents::touching(&place(5))));
        store.marks.apply(&store.ahead.settle(&Extents::default(), &store.marks));
        assert_eq!(store.active(), [5]);
    }
}
