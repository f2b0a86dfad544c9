//! Compares the copy of a guest in lockstep with the guest itself, one slice of its memory per epoch.
//!
//! If the owner wrongly took a page for unchanged, nobody would notice until the guest continued on its secondary. On
//! request, checksums therefore travel with the epochs. Pages that differ are sent again.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pollux_state::id::OpId;
use pollux_vm::message::Slice;
use pollux_wire::limits::PAGE_BYTES;
use twox_hash::XxHash3_64;

use super::Memory;

/// Pages compared with one epoch: 4 MiB, read in about a millisecond.
pub(crate) const SLICE_PAGES: u64 = 1024;

/// Progress of a comparison.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Compared {
    /// Pages that were compared.
    pub pages: u64,
    /// Pages of the guest.
    pub of: u64,
    /// Pages that differed.
    pub differed: u64,
}

/// The peer sent checksums of pages beyond the guest's memory.
#[derive(Debug, thiserror::Error)]
#[error("{pages} pages from {first} on are not in the guest")]
pub struct PagesOutOfRange {
    first: u64,
    pages: u64,
}

/// The comparisons of one guest with one copy.
#[derive(Debug, Default)]
pub(crate) struct Comparing(Mutex<State>);

#[derive(Debug, Default, PartialEq, Eq)]
struct State {
    compared: Compared,
    /// A slice has been sent and not answered yet.
    asked: bool,
}

impl State {
    fn is_under_way(&self) -> bool {
        self.compared.pages < self.compared.of
    }
}

impl Comparing {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a comparison, unless one is in progress. Returns the progress.
    pub(crate) fn begin(&self, pages: u64) -> Compared {
        let mut state = self.state();
        if !state.is_under_way() {
            state.compared = Compared { of: pages, ..Compared::default() };
        }
        state.compared
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.state().is_under_way()
    }

    /// Checksums of the next slice of a paused guest. One slice at a time, since the answer does not name it.
    pub(crate) fn next(&self, memory: &dyn Memory) -> Option<Slice> {
        let mut state = self.state();
        if state.asked || !state.is_under_way() {
            return None;
        }
        state.asked = true;
        let Compared { pages: first, of, .. } = state.compared;
        drop(state);
        Some(Slice { first, sums: sums(memory, first, SLICE_PAGES.min(of - first), crc32fast::hash) })
    }

    /// Records the result for a slice.
    pub(crate) fn ended(&self, pages: u64, differed: u64) -> Option<Compared> {
        let mut state = self.state();
        if !std::mem::take(&mut state.asked) {
            return None;
        }
        let compared = &mut state.compared;
        compared.pages = (compared.pages + pages).min(compared.of);
        compared.differed += differed;
        Some(*compared)
    }
}

/// Does not read holes, because that would fill them.
pub(crate) fn sums<T: Copy>(memory: &dyn Memory, first: u64, pages: u64, of: impl Fn(&[u8]) -> T) -> Vec<T> {
    let mut page = [0; PAGE_BYTES];
    let zero = of(&page);
    let mut data = memory.next_data(first);
    let sum = |number| {
        if number < data {
            return zero;
        }
        memory.read(number, &mut page);
        data = memory.next_data(number + 1);
        of(&page)
    };
    (first..first + pages).map(sum).collect()
}

/// The digest of a page in `pair`. Where it alone decides that a page is not sent, 32 bits are too few; and no guest knows the seed.
pub(crate) fn digest(pair: OpId) -> impl Fn(&[u8]) -> u64 {
    let seed = XxHash3_64::oneshot(&pair.0);
    move |page| XxHash3_64::oneshot_with_seed(seed, page)
}

/// The pages from `first` on whose sums in `memory` are not `theirs`.
pub(crate) fn others<T: Copy + Eq>(
    memory: &dyn Memory,
    first: u64,
    theirs: &[T],
    of: impl Fn(&[u8]) -> T,
) -> Result<Vec<u64>, PagesOutOfRange> {
    let pages = theirs.len() as u64;
    if first.checked_add(pages).is_none_or(|end| end > memory.pages()) {
        return Err(PagesOutOfRange { first, pages });
    }
    let pairs = (first..).zip(theirs.iter().zip(sums(memory, first, pages, of)));
    Ok(pairs.filter(|(_, (theirs, ours))| *theirs != ours).map(|(page, _)| page).collect())
}

/// The pages of the slice that differ in `memory`.
pub(crate) fn differing(slice: &Slice, memory: &dyn Memory) -> Result<Vec<u64>, PagesOutOfRange> {
    others(memory, slice.first, &slice.sums, crc32fast::hash)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::GuestError;

    /// Each page is full of one byte.
    struct Bytes(Vec<u8>);

    impl Memory for Bytes {
        fn pages(&self) -> u64 {
            self.0.len() as u64
        }

        fn read(&self, page: u64, into: &mut [u8; PAGE_BYTES]) {
            into.fill(self.0[usize::try_from(page).unwrap()]);
        }

        fn write(&self, _: u64, _: &[u8]) -> Result<(), GuestError> {
            unreachable!("nothing is written")
        }

        fn zero(&self, _: Range<u64>) -> Result<(), GuestError> {
            unreachable!("nothing is written")
        }
    }

    #[test]
    fn every_page_is_compared_once_and_what_differs_is_found() {
        let ours = Bytes((0..2_500_u32).map(|page| u8::try_from(page % 251).unwrap()).collect());
        let mut theirs = Bytes(ours.0.clone());
        theirs.0[2_100] ^= 1;
        let comparing = Comparing::default();
        assert!(comparing.next(&ours).is_none(), "nobody wants to know");
        comparing.begin(2_500);
        let mut found = Vec::new();
        while let Some(slice) = comparing.next(&ours) {
            let differ = differing(&slice, &theirs).unwrap();
            comparing.ended(slice.sums.len() as u64, differ.len() as u64);
            found.extend(differ);
        }
        assert_eq!(found, [2_100]);
        let all = Compared { pages: 2_500, of: 2_500, differed: 1 };
        assert_eq!(*comparing.state(), State { compared: all, asked: false });
        assert_eq!(comparing.begin(2_500), Compared { of: 2_500, ..Compared::default() }, "from the beginning again");
        assert!(comparing.next(&ours).is_some() && comparing.next(&ours).is_none(), "the first has no answer yet");
        assert!(differing(&Slice { first: u64::MAX, sums: vec![1, 2] }, &ours).is_err());
    }
}
