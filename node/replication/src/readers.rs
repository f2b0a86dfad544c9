//! Shares a guest's written pages among all that want to know them.
//!
//! A scan clears the kernel's marks, so whoever scans adds what it found to the set of every other reader. The epochs of lockstep, a copy to
//! another node and a forecast can then run beside each other.
//!
//! The reader of a pair outlives that as its [trace](Traces): it knows the pages that the other node may lack, should that return with its
//! remnant (safety rule 26).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use pollux_memory::PageSet;
use pollux_state::id::OpId;

/// Number of pairs whose traces are kept: the last one that had a whole copy, and the attempts since.
const TRACES_MAX: usize = 3;

/// The pages of one reader; `None`: there are none.
#[derive(Debug, Default)]
struct Marks {
    /// Those that others have found since its last scan.
    unseen: Option<PageSet>,
    /// Those that it has taken, and not confirmed.
    lent: Option<PageSet>,
    /// A page has differed that is in neither.
    is_doubted: bool,
}

/// The readers of one guest.
#[derive(Debug, Default)]
pub struct Readers(Vec<Weak<Mutex<Marks>>>);

/// Learns of every page that is written from its beginning on, until it is dropped.
#[derive(Debug, Clone)]
pub struct Reader(Arc<Mutex<Marks>>);

/// For each of a machine's last pairs, the reader with the pages in which its memory may differ from the other node's.
#[derive(Debug, Clone, Default)]
pub struct Traces(Vec<(OpId, Reader)>);

fn locked(marks: &Mutex<Marks>) -> MutexGuard<'_, Marks> {
    marks.lock().unwrap_or_else(PoisonError::into_inner)
}

fn add(set: &mut Option<PageSet>, pages: PageSet) {
    match set {
        Some(set) => set.union_with(&pages),
        None => *set = Some(pages),
    }
}

impl Readers {
    /// A new reader. Share the pages that were written until now before, or it gets those, too.
    pub fn begin(&mut self) -> Reader {
        let reader = Reader(Arc::default());
        self.0.push(Arc::downgrade(&reader.0));
        reader
    }

    /// A scan has `found` these pages: every reader gets them. Call this before the next scan, and also if nobody waits for this one.
    pub fn share(&mut self, found: PageSet) {
        self.0.retain(|reader| reader.strong_count() > 0);
        let living: Vec<_> = self.0.iter().filter_map(Weak::upgrade).collect();
        let Some((last, others)) = living.split_last() else { return };
        for reader in others {
            locked(reader).unseen.get_or_insert_with(|| PageSet::empty(found.pages())).union_with(&found);
        }
        // One reader is the rule, and needs no copy.
        add(&mut locked(last).unseen, found);
    }
}

impl Reader {
    /// Adds the pages that were shared since the last call to `dirty`.
    pub fn take(&self, dirty: &mut PageSet) {
        let mut marks = locked(&self.0);
        if let Some(unseen) = marks.unseen.take() {
            dirty.union_with(&unseen);
            add(&mut marks.lent, unseen);
        }
    }

    /// The other node has all pages that were taken.
    pub fn confirm(&self) {
        locked(&self.0).lent = None;
    }

    /// These pages count as written, too.
    pub fn mark(&self, pages: PageSet) {
        add(&mut locked(&self.0).unseen, pages);
    }

    /// It has missed a page, and is no trace any more.
    pub(crate) fn doubt(&self) {
        locked(&self.0).is_doubted = true;
    }

    /// Adds the pages that were shared and not confirmed to `unsure`.
    pub fn unconfirmed(&self, unsure: &mut PageSet) {
        let marks = locked(&self.0);
        marks.unseen.iter().chain(&marks.lent).for_each(|pages| unsure.union_with(pages));
    }
}

impl Traces {
    /// The machine's memory is that of the other node of `pair`, except for the pages of this reader.
    pub fn begin(&mut self, pair: OpId, reader: &Reader) {
        // What the next secondary confirms, the last one does not have.
        self.0.retain(|(_, other)| !Arc::ptr_eq(&other.0, &reader.0));
        self.0.push((pair, reader.clone()));
        self.0.drain(..self.0.len().saturating_sub(TRACES_MAX));
    }

    /// The last pair protects the guest: nobody is waited for any more.
    pub fn keep_last(&mut self) {
        self.0.drain(..self.0.len().saturating_sub(1));
    }

    /// The pairs and their readers, the last one last; without those that are doubted.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (OpId, &Reader)> {
        self.0.iter().filter(|(_, reader)| !locked(&reader.0).is_doubted).map(|(pair, reader)| (*pair, reader))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    const PAGES: u64 = 200;

    /// Each step writes pages, and then one of three readers scans, or is replaced by a new one. True if every scan returned exactly the
    /// pages written since that reader's last one. With `selfish`, a reader keeps what it finds to itself.
    fn all_see_all(steps: &[(Vec<u64>, usize, bool)], selfish: bool) -> bool {
        let mut readers = Readers::default();
        let mut all: Vec<_> = (0..3).map(|_| (readers.begin(), BTreeSet::new())).collect();
        steps.iter().all(|(written, who, is_new)| {
            let (mut found, mut dirty) = (PageSet::empty(PAGES), PageSet::empty(PAGES));
            written.iter().for_each(|page| found.insert(*page));
            all.iter_mut().for_each(|(_, due)| due.extend(written.iter().copied()));
            if selfish {
                dirty = found
            } else {
                readers.share(found)
            }
            if *is_new {
                all[*who] = (readers.begin(), BTreeSet::new());
                return true;
            }
            all[*who].0.take(&mut dirty);
            dirty.iter().eq(std::mem::take(&mut all[*who].1))
        })
    }

    proptest! {
        #[test]
        fn every_reader_sees_every_write_once(
            steps in prop::collection::vec((prop::collection::vec(0..PAGES, 0..6), 0..3_usize, prop::bool::weighted(0.1)), 0..40)
        ) {
            prop_assert!(all_see_all(&steps, false));
        }
    }

    /// The fate of an epoch.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Fate {
        Merged,
        /// This many of its pages were applied.
        Cut(usize),
        Acknowledged,
    }

    /// Each epoch writes pages. True if the trace has every page in which the two memories differ in the end.
    fn traces_all(epochs: &[(Vec<u64>, Fate)], confirms_when_sent: bool) -> bool {
        let (mut readers, mut dirty) = (Readers::default(), PageSet::empty(PAGES));
        let (reader, mut here, mut there) = (readers.begin(), BTreeMap::new(), BTreeMap::new());
        let mut is_lost = false;
        for (number, (written, fate)) in epochs.iter().enumerate() {
            let mut found = PageSet::empty(PAGES);
            for page in written {
                found.insert(*page);
                here.insert(*page, number);
            }
            readers.share(found);
            if is_lost {
                continue;
            }
            reader.take(&mut dirty);
            let applied = match fate {
                Fate::Merged => continue,
                Fate::Cut(pages) => *pages,
                Fate::Acknowledged => usize::MAX,
            };
            there.extend(dirty.iter().take(applied).map(|page| (page, here[&page])));
            dirty.clear();
            is_lost = *fate != Fate::Acknowledged;
            if !is_lost || confirms_when_sent {
                reader.confirm();
            }
        }
        let mut unsure = PageSet::empty(PAGES);
        reader.unconfirmed(&mut unsure);
        (0..PAGES).all(|page| here.get(&page) == there.get(&page) || unsure.contains(page))
    }

    fn fates() -> impl Strategy<Value = Fate> {
        prop_oneof![2 => Just(Fate::Merged), 1 => (0..6_usize).prop_map(Fate::Cut), 8 => Just(Fate::Acknowledged)]
    }

    proptest! {
        #[test]
        fn a_trace_has_every_page_that_the_other_node_lacks(
            epochs in prop::collection::vec((prop::collection::vec(0..PAGES, 0..6), fates()), 0..30)
        ) {
            prop_assert!(traces_all(&epochs, false));
        }
    }

    #[test]
    fn a_trace_that_forgets_pages_when_they_are_sent_misses_those_of_half_an_epoch() {
        let epochs = [(vec![7, 9], Fate::Cut(1))];
        assert!(traces_all(&epochs, false));
        assert!(!traces_all(&epochs, true));
    }

    #[test]
    fn a_reader_that_goes_on_with_the_next_pair_is_no_trace_of_the_last() {
        let (mut readers, mut traces) = (Readers::default(), Traces::default());
        let (first, kept) = (readers.begin(), readers.begin());
        [(1, &first), (2, &kept), (3, &kept)].into_iter().for_each(|(op, reader)| traces.begin(OpId([op; 16]), reader));
        let pairs = |traces: &Traces| traces.iter().map(|(pair, _)| pair.0[0]).collect::<Vec<_>>();
        assert_eq!(pairs(&traces), [1, 3]);
        traces.keep_last();
        assert_eq!(pairs(&traces), [3]);
    }

    #[test]
    fn a_trace_that_has_missed_a_page_is_not_used_again() {
        let (reader, mut traces) = (Readers::default().begin(), Traces::default());
        traces.begin(OpId([1; 16]), &reader);
        traces.clone().iter().for_each(|(_, trace)| trace.doubt());
        assert_eq!(traces.iter().count(), 0);
    }

    #[test]
    fn a_reader_that_misses_a_scan_misses_pages() {
        let steps = [(vec![7], 0, false), (vec![], 1, false)];
        assert!(all_see_all(&steps, false));
        assert!(!all_see_all(&steps, true));
    }
}
