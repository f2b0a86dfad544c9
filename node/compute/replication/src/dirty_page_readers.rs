//! Distributes a guest's dirty pages to several readers.
//!
//! A scan clears the kernel's dirty bits, so its result is added to every reader's set. Lockstep epochs, a copy to
//! another node and a forecast can then run concurrently.
//!
//! A pair's reader outlives it as its [trace](FormerPairDirtyPages): the pages that the other node may lack if it
//! returns with retained memory (safety rule 26).

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use pollux_memory::PageSet;
use pollux_state::id::OpId;

/// Number of pairs whose traces are kept: the last with a complete copy, and the attempts since.
const TRACES_MAX: usize = 3;

/// The pages of one reader; `None`: there are none.
#[derive(Debug, Default)]
struct DirtyReaderBitmaps {
    /// Those that others have found since its last scan.
    unseen: Option<PageSet>,
    /// Those that it has taken, and not confirmed.
    unconfirmed: Option<PageSet>,
    /// A page in neither set was found to differ.
    is_invalid: bool,
}

/// The readers of one guest.
#[derive(Debug, Default)]
pub struct DirtyPageReaders {
    readers: Vec<Weak<Mutex<DirtyReaderBitmaps>>>,
}

/// Receives every page dirtied from its creation until it is dropped.
#[derive(Debug, Clone)]
pub struct DirtyPageReader {
    bitmaps: Arc<Mutex<DirtyReaderBitmaps>>,
}

/// For each of a machine's last pairs, the reader with the pages in which its memory may differ from the other node's.
#[derive(Debug, Clone, Default)]
pub struct FormerPairDirtyPages {
    /// Oldest first.
    traces: Vec<(OpId, DirtyPageReader)>,
}

fn add(set: &mut Option<PageSet>, pages: PageSet) {
    match set {
        Some(set) => set.union_with(&pages),
        None => *set = Some(pages),
    }
}

impl DirtyPageReaders {
    /// Adds a reader. Publish earlier dirty pages first, or it receives those too.
    pub fn subscribe(&mut self) -> DirtyPageReader {
        let reader = DirtyPageReader { bitmaps: Arc::default() };
        self.readers.push(Arc::downgrade(&reader.bitmaps));
        reader
    }

    /// True if every reader has been dropped.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.readers.iter().all(|reader| reader.strong_count() == 0)
    }

    /// A scan has `found` these pages: every reader gets them. Call this before the next scan, and also if nobody waits
    /// for this one. A scan clears the kernel's dirty bits, so a reader that missed its result would never learn of
    /// these writes.
    pub fn publish(&mut self, found: PageSet) {
        self.readers.retain(|reader| reader.strong_count() > 0);
        let live: Vec<_> = self.readers.iter().filter_map(Weak::upgrade).collect();
        let Some((last, others)) = live.split_last() else { return };
        for reader in others {
            reader.lock().unseen.get_or_insert_with(|| PageSet::empty(found.pages())).union_with(&found);
        }
        // The usual single reader needs no copy.
        add(&mut last.lock().unseen, found);
    }
}

impl DirtyPageReader {
    /// Adds the pages that scans have found since the last call to `dirty`. They also stay in the trace until
    /// `confirm`, because the other node may never receive them.
    pub fn take(&self, dirty: &mut PageSet) {
        let mut bitmaps = self.bitmaps.lock();
        if let Some(unseen) = bitmaps.unseen.take() {
            dirty.union_with(&unseen);
            add(&mut bitmaps.unconfirmed, unseen);
        }
    }

    /// The other node has all pages that were taken.
    pub fn confirm(&self) {
        self.bitmaps.lock().unconfirmed = None;
    }

    /// These pages count as written, too.
    pub fn mark_dirty(&self, pages: PageSet) {
        add(&mut self.bitmaps.lock().unseen, pages);
    }

    /// It missed a page, and can no longer serve as a trace.
    pub(crate) fn invalidate(&self) {
        self.bitmaps.lock().is_invalid = true;
    }

    /// Adds the pages that the other node may lack to `out`: all that scans have found, except those it has confirmed.
    pub fn add_unconfirmed_to(&self, out: &mut PageSet) {
        let bitmaps = self.bitmaps.lock();
        for pages in [&bitmaps.unseen, &bitmaps.unconfirmed].into_iter().flatten() {
            out.union_with(pages);
        }
    }
}

impl FormerPairDirtyPages {
    /// The machine's memory is that of the other node of `pair`, except for the pages of this reader.
    pub fn begin(&mut self, pair: OpId, reader: &DirtyPageReader) {
        // A reader that continues into a new pair forgets the pages that the new secondary confirms. The previous
        // secondary lacks those, so the reader is no longer a trace of its pair.
        self.traces.retain(|(_, other)| !Arc::ptr_eq(&other.bitmaps, &reader.bitmaps));
        self.traces.push((pair, reader.clone()));
        self.traces.drain(..self.traces.len().saturating_sub(TRACES_MAX));
    }

    /// The latest pair protects the guest: drops the older traces.
    pub fn keep_last(&mut self) {
        self.traces.drain(..self.traces.len().saturating_sub(1));
    }

    /// The pairs with valid readers, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (OpId, &DirtyPageReader)> {
        self.traces.iter().filter(|(_, reader)| !reader.bitmaps.lock().is_invalid).map(|(pair, reader)| (*pair, reader))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    const PAGES: u64 = 200;

    /// Each step writes pages, and then one of three readers scans, or is replaced by a new one. True if every scan
    /// returned exactly the pages written since that reader's last one. With `skip_publish`, a reader keeps what it
    /// finds to itself.
    fn readers_see_all_writes(steps: &[(Vec<u64>, usize, bool)], skip_publish: bool) -> bool {
        let mut readers = DirtyPageReaders::default();
        let mut all: Vec<_> = (0..3).map(|_| (readers.subscribe(), BTreeSet::new())).collect();
        steps.iter().all(|(written, who, is_new)| {
            let mut found = PageSet::empty(PAGES);
            let mut dirty = PageSet::empty(PAGES);
            written.iter().for_each(|page| found.insert(*page));
            all.iter_mut().for_each(|(_, due)| due.extend(written.iter().copied()));
            if skip_publish {
                dirty = found
            } else {
                readers.publish(found)
            }
            if *is_new {
                all[*who] = (readers.subscribe(), BTreeSet::new());
                return true;
            }
            all[*who].0.take(&mut dirty);
            dirty.iter().eq(std::mem::take(&mut all[*who].1))
        })
    }

    proptest! {
        #[test]
        fn every_reader_sees_every_write_once(
            steps in prop::collection::vec(
                (prop::collection::vec(0..PAGES, 0..6), 0..3_usize, prop::bool::weighted(0.1)),
                0..40,
            )
        ) {
            prop_assert!(readers_see_all_writes(&steps, false));
        }

        #[test]
        fn a_trace_has_every_page_that_the_other_node_lacks(
            epochs in prop::collection::vec((prop::collection::vec(0..PAGES, 0..6), epoch_results()), 0..30)
        ) {
            prop_assert!(trace_is_complete(&epochs, false));
        }
    }

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum EpochResult {
        Merged,
        /// This many of its pages were applied.
        Partial(usize),
        Acknowledged,
    }

    /// Each epoch writes pages. True if the trace has every page in which the two memories differ in the end.
    fn trace_is_complete(epochs: &[(Vec<u64>, EpochResult)], confirms_when_sent: bool) -> bool {
        let mut readers = DirtyPageReaders::default();
        let mut dirty = PageSet::empty(PAGES);
        let reader = readers.subscribe();
        let mut here = BTreeMap::new();
        let mut there = BTreeMap::new();
        let mut is_lost = false;
        for (number, (written, result)) in epochs.iter().enumerate() {
            let mut found = PageSet::empty(PAGES);
            for page in written {
                found.insert(*page);
                here.insert(*page, number);
            }
            readers.publish(found);
            if is_lost {
                continue;
            }
            reader.take(&mut dirty);
            let applied = match result {
                EpochResult::Merged => continue,
                EpochResult::Partial(pages) => *pages,
                EpochResult::Acknowledged => usize::MAX,
            };
            there.extend(dirty.iter().take(applied).map(|page| (page, here[&page])));
            dirty.clear();
            is_lost = *result != EpochResult::Acknowledged;
            if !is_lost || confirms_when_sent {
                reader.confirm();
            }
        }
        let mut out = PageSet::empty(PAGES);
        reader.add_unconfirmed_to(&mut out);
        (0..PAGES).all(|page| here.get(&page) == there.get(&page) || out.contains(page))
    }

    fn epoch_results() -> impl Strategy<Value = EpochResult> {
        prop_oneof![
            2 => Just(EpochResult::Merged),
            1 => (0..6_usize).prop_map(EpochResult::Partial),
            8 => Just(EpochResult::Acknowledged),
        ]
    }

    #[test]
    fn confirming_on_send_misses_pages_of_a_partial_epoch() {
        let epochs = [(vec![7, 9], EpochResult::Partial(1))];
        assert!(trace_is_complete(&epochs, false));
        assert!(!trace_is_complete(&epochs, true));
    }

    #[test]
    fn reused_reader_drops_its_previous_trace() {
        let mut readers = DirtyPageReaders::default();
        let mut traces = FormerPairDirtyPages::default();
        let first = readers.subscribe();
        let kept = readers.subscribe();
        [(1, &first), (2, &kept), (3, &kept)].into_iter().for_each(|(op, reader)| traces.begin(OpId([op; 16]), reader));
        let pairs = |traces: &FormerPairDirtyPages| traces.iter().map(|(pair, _)| pair.0[0]).collect::<Vec<_>>();
        assert_eq!(pairs(&traces), [1, 3]);
        traces.keep_last();
        assert_eq!(pairs(&traces), [3]);
    }

    #[test]
    fn a_trace_that_has_missed_a_page_is_not_used_again() {
        let reader = DirtyPageReaders::default().subscribe();
        let mut traces = FormerPairDirtyPages::default();
        traces.begin(OpId([1; 16]), &reader);
        traces.clone().iter().for_each(|(_, trace)| trace.invalidate());
        assert_eq!(traces.iter().count(), 0);
    }

    #[test]
    fn a_reader_that_misses_a_scan_misses_pages() {
        let steps = [(vec![7], 0, false), (vec![], 1, false)];
        assert!(readers_see_all_writes(&steps, false));
        assert!(!readers_see_all_writes(&steps, true));
    }
}
