//! Incremental resync: finds the pages missing on a node with retained memory, at the start of its initial copy (safety
//! rule 26).
//!
//! ```text
//!   both have a trace of that pair:      dirty here + dirty there | digest sample | the rest is verified during epochs
//!   otherwise, or on an untracked page:  digests of all pages
//! ```
//! The guest keeps running. The reader, which started earlier, catches pages written after their digest was taken.

use std::time::Duration;

use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_memory::PageSet;
use pollux_state::id::OpId;
use pollux_vm::migration_messages::MessageToTarget;
use tokio::{sync::watch, time::Instant};

use super::PrimarySession;
use crate::{
    ReplicationError, Result,
    dirty_page_readers::DirtyPageReader,
    memory_verification::{MemoryVerifyProgress, SLICE_PAGES, digest, page_checksums},
};

/// Time spent spot-checking retained memory whose differences are known.
const SPOT_CHECK_TIME: Duration = Duration::from_millis(150);
/// Slices that are compared however long it takes, 256 MiB: a busy host can spend all of [`SPOT_CHECK_TIME`] waiting
/// for a CPU.
const SAMPLE_SLICES_MIN: usize = 64;
/// Slices in flight at a time, to keep both nodes busy.
const IN_FLIGHT_MAX: u64 = 4;

/// The secondary's report of its retained memory, if it has any.
pub(super) type RetainedOfferWatch = watch::Sender<Option<RetainedMemoryOffer>>;

/// The secondary's reports on its retained memory so far.
pub(super) struct RetainedMemoryOffer {
    pair: Option<OpId>,
    /// Pages that were written there.
    written: PageSet,
    /// Pages whose digests differ.
    mismatched: PageSet,
    /// Number of slices that it has compared.
    compared_slices: u64,
}

/// When retained pages outside any trace are verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetainedPageCheckTiming {
    /// Before the copy counts: the VM has a secondary meanwhile.
    Upfront,
    /// Mostly during epochs, because the VM is unprotected until they start.
    Background,
}

/// The pages that a first copy begins with.
pub(super) struct ResyncMissingPages {
    pub(super) pages: PageSet,
    /// The secondary has other pages that were not compared.
    pub(super) is_unverified: bool,
}

/// The first page of every slice, ordered so that any prefix is spread across all memory.
fn spread_slices(pages: u64) -> impl Iterator<Item = u64> {
    let slices = pages.div_ceil(SLICE_PAGES).next_power_of_two();
    // Counting with reversed bits visits the start, the middle, the quarters and so on.
    let reversed = move |number: u64| number.reverse_bits().checked_shr(u64::BITS - slices.ilog2()).unwrap_or(0);
    (0..slices).map(move |number| reversed(number) * SLICE_PAGES).filter(move |first| *first < pages)
}

/// Takes slices until the deadline, and at least [`SAMPLE_SLICES_MIN`]. A slice is a range of pages to compare. The
/// minimum keeps the spot check useful on a busy host, which can spend all the time waiting for a CPU.
fn sample(slices: &mut impl Iterator<Item = u64>, deadline: Instant) -> impl Iterator<Item = u64> {
    let mut taken = 0;
    // The time is checked before a slice is taken, so that none is lost to the full comparison.
    std::iter::from_fn(move || {
        if taken >= SAMPLE_SLICES_MIN && Instant::now() >= deadline {
            return None;
        }
        taken += 1;
        slices.next()
    })
}

impl PrimarySession {
    /// Records that the secondary has retained memory from `pair`, and has changed the page ranges in `runs` since.
    /// Fails if a range is outside guest memory.
    pub(super) fn on_retained_offer(&self, pair: Option<OpId>, runs: Vec<std::ops::Range<u64>>) -> Result<()> {
        let no_pages = || PageSet::empty(self.header.pages);
        let mut are_in_range = false;
        self.retained_offer.send_modify(|offer| {
            // A long list of ranges arrives in several messages, which add up to one offer.
            let offer = offer.get_or_insert_with(|| RetainedMemoryOffer {
                pair,
                written: no_pages(),
                mismatched: no_pages(),
                compared_slices: 0,
            });
            are_in_range = offer.written.insert_runs(runs);
        });
        if are_in_range { Ok(()) } else { Err(ReplicationError::ResyncOutOfRange) }
    }

    /// Records the secondary's reply to one batch of digests: these `pages` of its retained memory differ from the
    /// guest's.
    pub(super) fn on_digest_reply(&self, pages: Vec<u64>) {
        self.retained_offer.send_modify(|offer| {
            // Digests are sent only after an offer, so without one this reply answers nothing.
            let Some(offer) = offer else { return };
            for page in pages {
                // The numbers come from another node, and must fit the page set.
                if page < self.header.pages {
                    offer.mismatched.insert(page);
                }
            }
            // `compare_digests` waits on this count, so a reply without differences counts, too.
            offer.compared_slices += 1;
        });
    }

    /// The pages that a ready secondary lacks, besides those that `reader` will find.
    pub(super) async fn missing_pages(
        &self,
        reader: &DirtyPageReader,
        verify: RetainedPageCheckTiming,
    ) -> Result<ResyncMissingPages> {
        let offer = self.retained_offer.borrow().as_ref().map(|offer| (offer.pair, offer.written.clone()));
        let Some((offered_pair, mut pages)) = offer else {
            // Without retained memory the standby is all zeros, and lacks every page that the guest has ever written.
            return Ok(ResyncMissingPages { pages: self.guest.populated().await?, is_unverified: false });
        };

        // `pages` starts with those that the secondary has changed. If this node has a trace of the same pair, that
        // supplies the ones changed here, and a spot check can replace the full comparison.
        let traces = self.guest.traces();
        let trace = traces.iter().find(|(pair, _)| Some(*pair) == offered_pair).map(|(_, trace)| trace);
        let mut slices = spread_slices(self.header.pages).peekable();
        let is_traced = match trace {
            Some(trace) => self.add_traced_pages(trace, reader, &mut slices, &mut pages).await?,
            None => false,
        };
        // Without a trustworthy trace, only digests can tell what differs. A successor is always compared in full,
        // since the VM is protected meanwhile (safety rule 26).
        if !is_traced || verify == RetainedPageCheckTiming::Upfront {
            pages.union_with(&self.compare_digests(&mut slices).await?);
        }

        // The page ranges that are left were not compared. They are verified during the first epochs.
        let is_unproven = slices.peek().is_some();
        tracing::info!(lacks = pages.len(), is_traced, is_unproven, "the secondary resyncs from its retained memory");
        Ok(ResyncMissingPages { pages, is_unverified: is_unproven })
    }

    /// Adds the pages of `trace` to `pages`, and spot-checks the first of `slices`. Returns `false` if a page differs
    /// that neither node knows to be written: the trace is then incomplete.
    async fn add_traced_pages(
        &self,
        trace: &DirtyPageReader,
        reader: &DirtyPageReader,
        slices: &mut impl Iterator<Item = u64>,
        pages: &mut PageSet,
    ) -> Result<bool> {
        let mut deadline = Instant::now();
        if failpoints::is_armed(Failpoint::ForgetTrace) {
            // This copy may have begun while the secondary was still down. Its reader then knows what the trace does.
            let mut forgotten = PageSet::empty(self.header.pages);
            self.guest.scan(reader, &mut forgotten).await.map_err(ReplicationError::Tracking)?;
        } else {
            trace.add_unconfirmed_to(pages);
            deadline += SPOT_CHECK_TIME;
        }
        let differ = self.compare_digests(sample(slices, deadline)).await?;

        // The guest has kept running, and the pages that it wrote meanwhile differ for a good reason.
        self.guest.scan(reader, pages).await.map_err(ReplicationError::Tracking)?;
        let untracked = differ.iter().filter(|page| !pages.contains(*page)).count() as u64;
        if untracked == 0 {
            return Ok(true);
        }

        // The trace is never used again. This copy may fail after repairing exactly the pages that the next one would
        // sample, and that one would then trust the trace.
        trace.invalidate();
        // Shows the user the number of wrong pages, without any progress of a verification.
        self.guest.record_verify(MemoryVerifyProgress { pages: 0, total: 0, mismatched_pages: untracked });
        tracing::error!(
            pages = untracked,
            "retained memory differs in pages with no tracked write; comparing all of it"
        );
        Ok(false)
    }

    /// Sends the secondary a hash of each page, to compare with its retained memory. `slices` yields the first page of
    /// each range of `SLICE_PAGES` pages. Returns all pages that have differed so far, also in earlier calls.
    async fn compare_digests(&self, slices: impl Iterator<Item = u64>) -> Result<PageSet> {
        let mut offers = self.retained_offer.subscribe();
        let replies = |offer: &Option<RetainedMemoryOffer>| offer.as_ref().map_or(0, |offer| offer.compared_slices);
        // Replies are counted across calls, and every earlier request has been answered.
        let mut sent = replies(&offers.borrow());
        for first in slices {
            let pages = SLICE_PAGES.min(self.header.pages - first);
            let digests = page_checksums(&*self.guest.memory(), first, pages, digest(self.header.op));
            // Hashing does not await, so other tasks get their turn here.
            tokio::task::yield_now().await;
            // A few requests stay unanswered at a time, so that both nodes hash in parallel. The wait cannot fail: the
            // session owns the channel's sender.
            let _ = offers.wait_for(|offer| replies(offer) + IN_FLIGHT_MAX > sent).await;
            self.send_control(&MessageToTarget::Digests { first, digests }).await?;
            sent += 1;
        }

        let offer = offers.wait_for(|offer| replies(offer) >= sent).await?;
        offer.as_ref().map(|offer| offer.mismatched.clone()).ok_or(ReplicationError::NoRetainedMemory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_order_is_complete_and_spread_out() {
        for pages in [1, SLICE_PAGES, SLICE_PAGES + 1, 37 * SLICE_PAGES - 5, 64 * SLICE_PAGES] {
            let mut all: Vec<u64> = spread_slices(pages).collect();
            all.sort_unstable();
            assert!(all.into_iter().eq((0..pages).filter(|page| page % SLICE_PAGES == 0)), "{pages}");
        }
        assert!(spread_slices(64 * SLICE_PAGES).take(4).map(|first| first / SLICE_PAGES).eq([0, 32, 16, 48]));
    }

    #[test]
    fn a_sample_that_is_out_of_time_still_has_its_minimum_size() {
        let mut slices = 0..100;
        assert!(sample(&mut slices, Instant::now()).eq(0..64));
        assert!(slices.eq(64..100), "the rest is left for the full comparison");
        assert!(sample(&mut (0..100), Instant::now() + Duration::from_secs(3600)).eq(0..100));
    }
}
