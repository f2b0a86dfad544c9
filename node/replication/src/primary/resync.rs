//! The beginning of a first copy to a node that has a remnant of the guest: finds the pages that it lacks (safety rule 26).
//!
//! ```text
//!   both know the pair of the remnant:  written here + written there | digests, for a moment | the rest is compared beside the epochs
//!   otherwise, or after a surprise:     digests of all pages
//! ```
//! The guest runs meanwhile. A page that it writes after its digest was taken is found by the reader, which began before.

use std::{sync::Arc, time::Duration};

use pollux_hooks::fault_points::{self, Place};
use pollux_memory::PageSet;
use pollux_state::id::OpId;
use pollux_vm::message::ToTarget;
use tokio::{sync::watch, time::Instant};

use super::Session;
use crate::{
    ReplicationError, Result,
    comparing::{self, Compared, SLICE_PAGES},
    readers::Reader,
};

/// Time for which a remnant whose differences are known is compared all the same.
const SAMPLE: Duration = Duration::from_millis(150);
/// Slices that are compared however long it takes, 256 MiB: a busy host can spend all of [`SAMPLE`] waiting for a CPU.
const SAMPLE_SLICES_MIN: usize = 64;
/// Slices that are on their way at once, so that both nodes work.
const UNANSWERED_MAX: u64 = 4;

/// The secondary's words about its remnant. `None`: it has none.
pub(super) type Told = watch::Sender<Option<Offer>>;

/// See [`Told`].
pub(super) struct Offer {
    of: Option<OpId>,
    /// Pages that were written there.
    written: PageSet,
    /// Pages whose digests differ.
    differ: PageSet,
    /// Number of slices that it has compared.
    answers: u64,
}

/// The time at which the pages of a remnant are compared that no trace names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    /// Before the copy counts: the VM has a secondary meanwhile.
    Before,
    /// Most of them beside the epochs: the VM is alone until then.
    Beside,
}

/// The pages that a first copy begins with.
pub(super) struct Lacking {
    pub(super) pages: PageSet,
    /// The secondary has other pages that were not compared.
    pub(super) is_unproven: bool,
}

/// The first pages of all slices of a memory, in an order whose every beginning is spread over all of it.
fn spread(pages: u64) -> impl Iterator<Item = u64> {
    let slices = pages.div_ceil(SLICE_PAGES).next_power_of_two();
    let reversed = move |number: u64| number.reverse_bits().checked_shr(u64::BITS - slices.ilog2()).unwrap_or(0);
    (0..slices).map(move |number| reversed(number) * SLICE_PAGES).filter(move |first| *first < pages)
}

/// Takes slices until the deadline, and at least [`SAMPLE_SLICES_MIN`].
fn sample(slices: &mut impl Iterator<Item = u64>, deadline: Instant) -> impl Iterator<Item = u64> {
    (0..).take_while(move |taken| *taken < SAMPLE_SLICES_MIN || Instant::now() < deadline).map_while(|_| slices.next())
}

impl Session {
    /// The secondary has a remnant, and has written these pages.
    pub(super) fn hears_of_remnant(&self, of: Option<OpId>, runs: Vec<std::ops::Range<u64>>) -> Result<()> {
        let (none, mut fit) = (|| PageSet::empty(self.greeting.pages), false);
        self.remnant.send_modify(|offer| {
            let offer = offer.get_or_insert_with(|| Offer { of, written: none(), differ: none(), answers: 0 });
            fit = offer.written.insert_runs(runs);
        });
        if fit { Ok(()) } else { Err(ReplicationError::ResyncOutOfRange) }
    }

    /// The secondary has compared a slice of its remnant.
    pub(super) fn hears_of_digests(&self, pages: Vec<u64>) {
        self.remnant.send_modify(|offer| {
            let Some(offer) = offer else { return };
            pages.into_iter().filter(|page| *page < self.greeting.pages).for_each(|page| offer.differ.insert(page));
            offer.answers += 1;
        });
    }

    /// The pages that a secondary lacks which is ready, besides those that `reader` will find.
    pub(super) async fn lacking(self: &Arc<Self>, reader: &Reader, proof: Proof) -> Result<Lacking> {
        let offer = self.remnant.borrow().as_ref().map(|offer| (offer.of, offer.written.clone()));
        let Some((of, mut pages)) = offer else {
            return Ok(Lacking { pages: self.guest.populated().await?, is_unproven: false });
        };
        let traces = self.guest.traces();
        let trace = traces.iter().find(|(pair, _)| Some(*pair) == of).map(|(_, trace)| trace);
        let mut slices = spread(self.greeting.pages).peekable();
        let mut is_traced = false;
        if let Some(trace) = trace {
            let mut deadline = Instant::now();
            if !fault_points::once(Place::ForgetTrace) {
                trace.unconfirmed(&mut pages);
                deadline += SAMPLE;
            }
            let differ = self.compare_digests(sample(&mut slices, deadline)).await?;
            self.guest.scan(reader, &mut pages).await.map_err(ReplicationError::Tracking)?;
            let surprises = differ.iter().filter(|page| !pages.contains(*page)).count() as u64;
            is_traced = surprises == 0;
            if !is_traced {
                // This copy may fail after it has mended just the pages that the next one would look at.
                trace.doubt();
                self.guest.compared(Compared { pages: 0, of: 0, differed: surprises });
                tracing::error!(
                    pages = surprises,
                    "pages of a remnant differ that nobody has written; comparing all of it"
                );
            }
        }
        if !is_traced || proof == Proof::Before {
            pages.union_with(&self.compare_digests(&mut slices).await?);
        }
        let is_unproven = slices.peek().is_some();
        tracing::info!(lacks = pages.len(), is_traced, is_unproven, "the second node goes on from its remnant");
        Ok(Lacking { pages, is_unproven })
    }

    /// Has the slices with these first pages compared. Returns all pages that have differed so far.
    async fn compare_digests(self: &Arc<Self>, slices: impl Iterator<Item = u64>) -> Result<PageSet> {
        let mut told = self.remnant.subscribe();
        let answers = |offer: &Option<Offer>| offer.as_ref().map_or(0, |offer| offer.answers);
        let mut asked = answers(&told.borrow());
        for first in slices {
            let pages = SLICE_PAGES.min(self.greeting.pages - first);
            let digests = comparing::sums(&*self.guest.memory(), first, pages, comparing::digest(self.greeting.op));
            tokio::task::yield_now().await;
            // The sender lives as long as this.
            let _ = told.wait_for(|offer| answers(offer) + UNANSWERED_MAX > asked).await;
            self.say(&ToTarget::Digests { first, digests }).await?;
            asked += 1;
        }
        let all = told.wait_for(|offer| answers(offer) >= asked).await?;
        all.as_ref().map(|offer| offer.differ.clone()).ok_or(ReplicationError::NoRetainedMemory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slice_is_compared_once_and_the_first_ones_lie_far_apart() {
        for pages in [1, SLICE_PAGES, SLICE_PAGES + 1, 37 * SLICE_PAGES - 5, 64 * SLICE_PAGES] {
            let mut all: Vec<u64> = spread(pages).collect();
            all.sort_unstable();
            assert!(all.into_iter().eq((0..pages).filter(|page| page % SLICE_PAGES == 0)), "{pages}");
        }
        assert!(spread(64 * SLICE_PAGES).take(4).map(|first| first / SLICE_PAGES).eq([0, 32, 16, 48]));
    }

    #[test]
    fn a_sample_that_is_out_of_time_still_has_its_minimum_size() {
        let mut slices = 0..100;
        assert!(sample(&mut slices, Instant::now()).eq(0..64));
        assert!(slices.eq(64..100), "the rest is left for the full comparison");
        assert!(sample(&mut (0..100), Instant::now() + Duration::from_secs(3600)).eq(0..100));
    }
}
