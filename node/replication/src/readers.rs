//! Shares a guest's written pages among all that want to know them.
//!
//! A scan clears the kernel's marks, so whoever scans adds what it found to the set of every other reader. The epochs of lockstep, a copy to
//! another node and a forecast can then run beside each other.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use pollux_memory::PageSet;

/// Pages that others have found since this reader's last scan; `None`: there are none.
type Unseen = Mutex<Option<PageSet>>;

/// The readers of one guest.
#[derive(Debug, Default)]
pub struct Readers(Vec<Weak<Unseen>>);

/// Learns of every page that is written from its beginning on, until it is dropped.
#[derive(Debug, Clone)]
pub struct Reader(Arc<Unseen>);

fn locked(unseen: &Unseen) -> MutexGuard<'_, Option<PageSet>> {
    unseen.lock().unwrap_or_else(PoisonError::into_inner)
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
            locked(reader).get_or_insert_with(|| PageSet::empty(found.pages())).union_with(&found);
        }
        // One reader is the rule, and needs no copy.
        match &mut *locked(last) {
            Some(unseen) => unseen.union_with(&found),
            none => *none = Some(found),
        }
    }
}

impl Reader {
    /// Moves the pages that were shared since the last call into `dirty`.
    pub fn take(&self, dirty: &mut PageSet) {
        if let Some(unseen) = locked(&self.0).take() {
            dirty.union_with(&unseen);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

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

    #[test]
    fn a_reader_that_misses_a_scan_misses_pages() {
        let steps = [(vec![7], 0, false), (vec![], 1, false)];
        assert!(all_see_all(&steps, false));
        assert!(!all_see_all(&steps, true));
    }
}
