//! Verifies the lockstep secondary's memory against the primary's, one slice per epoch.
//!
//! A missed dirty page would go unnoticed until a failover. So on request, epochs carry checksums, and mismatched pages
//! are resent.

use parking_lot::Mutex;
use pollux_state::id::OpId;
use pollux_vm::migration_messages::PageChecksums;
use pollux_wire::limits::PAGE_BYTES;
use twox_hash::XxHash3_64;

use super::PagedMemory;

/// Pages compared with one epoch: 4 MiB, read in about a millisecond.
pub(crate) const SLICE_PAGES: u64 = 1024;

/// Progress of a comparison.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryVerifyProgress {
    /// Pages that were compared.
    pub pages: u64,
    /// Pages of the guest.
    pub total: u64,
    /// Pages that differed.
    pub mismatched_pages: u64,
}

/// The peer sent checksums of pages beyond the guest's memory.
#[derive(Debug, thiserror::Error)]
#[error("{pages} pages starting at {first} are outside guest memory")]
pub struct PagesOutOfRange {
    first: u64,
    pages: u64,
}

/// Verification state for one guest and its copy.
#[derive(Debug, Default)]
pub(crate) struct MemoryVerifier {
    state: Mutex<ReplicatedRamVerifyState>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct ReplicatedRamVerifyState {
    progress: MemoryVerifyProgress,
    /// A slice has been sent and not answered yet.
    awaiting_reply: bool,
}

impl ReplicatedRamVerifyState {
    fn is_running(&self) -> bool {
        self.progress.pages < self.progress.total
    }
}

impl MemoryVerifier {
    /// Begins a comparison, unless one is in progress. Returns the progress.
    pub(crate) fn begin(&self, pages: u64) -> MemoryVerifyProgress {
        let mut state = self.state.lock();
        if !state.is_running() {
            state.progress = MemoryVerifyProgress { total: pages, ..MemoryVerifyProgress::default() };
        }
        state.progress
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.lock().is_running()
    }

    /// Checksums of the next slice of a paused guest. One slice at a time, since the answer does not name it. A slice
    /// is a range of `SLICE_PAGES` pages; each epoch carries at most one, to keep its pause short. Returns `None` if no
    /// verification is running, or the secondary has yet to answer.
    pub(crate) fn next_slice(&self, memory: &dyn PagedMemory) -> Option<PageChecksums> {
        let mut state = self.state.lock();
        if state.awaiting_reply || !state.is_running() {
            return None;
        }
        state.awaiting_reply = true;
        // Pages are compared in order, so the number compared so far is also the next page.
        let MemoryVerifyProgress { pages: first, total, .. } = state.progress;
        drop(state);
        let sums = page_checksums(memory, first, SLICE_PAGES.min(total - first), crc32fast::hash);
        Some(PageChecksums { first, sums })
    }

    /// Records the result for a slice, and returns the progress. `None`: no slice was waiting for one. The secondary
    /// has compared `pages` pages against checksums, and `differed` of them were wrong. With zero pages the position
    /// stays, so the same range is sent again.
    pub(crate) fn record_result(&self, pages: u64, differed: u64) -> Option<MemoryVerifyProgress> {
        let mut state = self.state.lock();
        if !state.awaiting_reply {
            return None;
        }
        state.awaiting_reply = false;

        let progress = &mut state.progress;
        // The count comes from the secondary, and must not move the position past the end of memory.
        progress.pages = (progress.pages + pages).min(progress.total);
        progress.mismatched_pages += differed;
        Some(*progress)
    }
}

/// The `checksum` of each of `pages` pages from `first` on. Does not read holes, because that would fill them.
pub(crate) fn page_checksums<T: Copy>(
    memory: &dyn PagedMemory,
    first: u64,
    pages: u64,
    checksum: impl Fn(&[u8]) -> T,
) -> Vec<T> {
    // A hole is a page that was never written. It reads as zeros, and takes no RAM until it is touched.
    let mut page = [0; PAGE_BYTES];
    let checksum_of_hole = checksum(&page);
    let mut next_data = memory.next_data(first);
    let checksum_of = |number| {
        if number < next_data {
            return checksum_of_hole;
        }
        memory.read(number, &mut page);
        next_data = memory.next_data(number + 1);
        checksum(&page)
    };
    (first..first + pages).map(checksum_of).collect()
}

/// The page hash for `pair`. It alone decides that a page is skipped, so 32 bits would be too few; guests do not know
/// the seed.
pub(crate) fn digest(pair: OpId) -> impl Fn(&[u8]) -> u64 {
    let seed = XxHash3_64::oneshot(&pair.0);
    move |page| XxHash3_64::oneshot_with_seed(seed, page)
}

/// The pages from `first` on whose sums in `memory` are not `theirs`.
pub(crate) fn mismatched_pages<T: Copy + Eq>(
    memory: &dyn PagedMemory,
    first: u64,
    theirs: &[T],
    checksum: impl Fn(&[u8]) -> T,
) -> Result<Vec<u64>, PagesOutOfRange> {
    let pages = theirs.len() as u64;
    // The range comes from another node, so it may overflow or lie outside the memory.
    if first.checked_add(pages).is_none_or(|end| end > memory.pages()) {
        return Err(PagesOutOfRange { first, pages });
    }

    let ours = page_checksums(memory, first, pages, checksum);
    let mut mismatched = Vec::new();
    for (page, (ours, theirs)) in (first..).zip(ours.iter().zip(theirs)) {
        if ours != theirs {
            mismatched.push(page);
        }
    }
    Ok(mismatched)
}

/// The pages of the slice that differ in `memory`.
pub(crate) fn check_slice(slice: &PageChecksums, memory: &dyn PagedMemory) -> Result<Vec<u64>, PagesOutOfRange> {
    mismatched_pages(memory, slice.first, &slice.sums, crc32fast::hash)
}

#[cfg(test)]
mod tests {
    use pollux_memory::GuestMemory;

    use super::*;

    fn filled_memory() -> GuestMemory {
        let memory = GuestMemory::create("pollux-test", 2_500 * PAGE_BYTES as u64).unwrap();
        (0..2_500).for_each(|page| memory.write_page(page, &[u8::try_from(page % 251).unwrap(); PAGE_BYTES]));
        memory
    }

    #[test]
    fn verification_covers_each_page_once_and_finds_mismatches() {
        let ours = filled_memory();
        let theirs = filled_memory();
        theirs.apply_delta(2_100, &[1; PAGE_BYTES]).unwrap();
        let verifier = MemoryVerifier::default();
        assert!(verifier.next_slice(&ours).is_none(), "no verification was requested");
        verifier.begin(2_500);
        let mut found = Vec::new();
        while let Some(slice) = verifier.next_slice(&ours) {
            let differ = check_slice(&slice, &theirs).unwrap();
            verifier.record_result(slice.sums.len() as u64, differ.len() as u64);
            found.extend(differ);
        }
        assert_eq!(found, [2_100]);
        let all = MemoryVerifyProgress { pages: 2_500, total: 2_500, mismatched_pages: 1 };
        assert_eq!(*verifier.state.lock(), ReplicatedRamVerifyState { progress: all, awaiting_reply: false });
        assert_eq!(verifier.begin(2_500), MemoryVerifyProgress { total: 2_500, ..Default::default() }, "it restarts");
        assert!(verifier.next_slice(&ours).is_some());
        assert!(verifier.next_slice(&ours).is_none(), "the first has no answer yet");
        assert!(check_slice(&PageChecksums { first: u64::MAX, sums: vec![1, 2] }, &ours).is_err());
    }
}
