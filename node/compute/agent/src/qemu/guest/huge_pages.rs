//! Keeps a running guest's memory in huge pages whenever its writes are not tracked (ADR 0048).
//!
//! One task per guest stops the tracking once it has no reader, and collapses the memory that the guest has touched
//! since the last pass. Each step holds the tracker's lock, so tracking never starts during one.
//!
//! A standby allocates huge pages as its memory arrives (ADR 0074).

use std::{
    io,
    ops::Range,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use pollux_memory::{HugePageCollapser, HugePageProgress, PageSet, huge_pages_enabled};
use pollux_replication::{GuestResult, dirty_page_readers::FormerPairDirtyPages};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep},
};

use super::{
    super::{blocking, dirty_tracking::SharedDirtyTracker, error_context, retained_memory::RETENTION},
    QemuGuest,
};

/// Interval between two checks. A check of an unchanged guest costs one `fstat`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a pass that left small pages. It doubles each time, because a failing pass makes the kernel compact
/// memory.
const RETRY_DELAY_MAX: Duration = Duration::from_mins(5);

/// The huge pages that a standby has allocated. Clearing them is the largest part of receiving a guest, so its page
/// streams do that in parallel.
#[derive(Default)]
pub(super) struct StandbyHugePages {
    allocation: Allocation,
    /// The tracker's lock, while any stream is allocating.
    tracker: Weak<OwnedMutexGuard<SharedDirtyTracker>>,
}

#[derive(Default)]
enum Allocation {
    #[default]
    NotBegun,
    Begun {
        collapser: Arc<HugePageCollapser>,
        /// The huge pages that a stream has allocated, or is allocating.
        claimed: PageSet,
    },
    /// The rest arrives in small pages. Each further attempt could make the kernel compact memory in vain.
    Unavailable,
}

impl QemuGuest {
    /// Gives a standby huge pages for these small ones, if the host has some.
    pub(super) async fn allocate_huge_pages(&self, pages: Range<u64>) {
        if let Err(error) = self.try_allocate_huge_pages(pages).await {
            tracing::debug!(vm = self.name(), %error, "the rest of the guest's memory arrives in small pages");
            self.standby_huge_pages.lock().await.allocation = Allocation::Unavailable;
        }
    }

    async fn try_allocate_huge_pages(&self, pages: Range<u64>) -> GuestResult<()> {
        let mut standby = self.standby_huge_pages.lock().await;
        if matches!(standby.allocation, Allocation::NotBegun) {
            standby.allocation = self.begin_allocation().await?;
        }
        let Allocation::Begun { collapser, claimed } = &mut standby.allocation else { return Ok(()) };
        let huge_pages = collapser.covering(pages.clone());
        if huge_pages.clone().all(|page| claimed.contains(page)) {
            return Ok(());
        }
        claimed.insert_range(huge_pages);
        let collapser = collapser.clone();

        let tracker = match standby.tracker.upgrade() {
            Some(tracker) => tracker,
            None => Arc::new(self.tracker.clone().lock_owned().await),
        };
        standby.tracker = Arc::downgrade(&tracker);
        drop(standby);
        if tracker.is_tracking() || !self.is_standby.load(Ordering::Acquire) {
            return Ok(());
        }

        let memory = self.memory.clone();
        blocking(move || {
            let _tracker = tracker;
            collapser.allocate(&memory, pages).map_err(error_context("huge pages"))
        })
        .await
    }

    async fn begin_allocation(&self) -> GuestResult<Allocation> {
        let pid = self.machine.child().pid();
        let memory = self.memory.clone();
        blocking(move || {
            if !huge_pages_enabled() {
                return Ok(Allocation::Unavailable);
            }
            let collapser = HugePageCollapser::new(pid, &memory).map_err(error_context("huge pages"))?;
            let claimed = PageSet::empty(collapser.covering(0..memory.pages()).end);
            Ok(Allocation::Begun { collapser: Arc::new(collapser), claimed })
        })
        .await
    }

    /// Runs until the machine ends.
    pub(in super::super) async fn maintain_huge_pages(self: Arc<Self>) {
        if let Err(error) = self.collapse_forever().await
            && !self.stopped.is_cancelled()
        {
            tracing::debug!(vm = self.name(), %error, "the guest's memory is no longer put into huge pages");
        }
    }

    async fn collapse_forever(&self) -> GuestResult<()> {
        let mut collapser: Option<HugePageCollapser> = None;
        let mut collapsed_bytes = None;
        let mut delay = POLL_INTERVAL;
        let mut retry_at = Instant::now();
        let mut last_paired = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            // A standby is tracked before it has a reader, so that a takeover need not wait.
            if self.is_standby.load(Ordering::Acquire) || !self.run.may_run() {
                last_paired = Instant::now();
                continue;
            }
            self.expire_traces(&mut last_paired);

            let mut tracker = self.tracker.clone().lock_owned().await;
            if tracker.has_readers() {
                continue;
            }
            if tracker.is_tracking() {
                blocking(move || tracker.stop_if_unread()).await?;
                // Tracking has mapped the memory in small pages, so the work starts afresh.
                if let Some(collapser) = &mut collapser {
                    collapser.reset();
                }
                collapsed_bytes = None;
                delay = POLL_INTERVAL;
                retry_at = Instant::now();
            } else {
                drop(tracker);
            }

            // Swapping does not change this figure, so swapping alone triggers no pass.
            let allocated = Some(self.memory.allocated_bytes().map_err(error_context("its memory"))?);
            if allocated == collapsed_bytes || Instant::now() < retry_at || !huge_pages_enabled() {
                continue;
            }

            let progress = self.collapse(&mut collapser).await.unwrap_or_else(|error| {
                tracing::debug!(vm = self.name(), %error, "cannot put the guest's memory into huge pages");
                HugePageProgress::Incomplete
            });
            match progress {
                HugePageProgress::Complete => {
                    collapsed_bytes = allocated;
                    delay = POLL_INTERVAL;
                }
                HugePageProgress::Incomplete => {
                    delay = RETRY_DELAY_MAX.min(delay * 2);
                    retry_at = Instant::now() + delay;
                }
                HugePageProgress::Unfinished => {}
            }
        }
    }

    /// Drops the traces of former pairs, which keep the tracking on, once the other node no longer retains its memory.
    /// If it returns later, all pages are compared (safety rule 26).
    fn expire_traces(&self, last_paired: &mut Instant) {
        let mut lockstep = self.lockstep();
        let is_paired = lockstep.secondaries > lockstep.last_released;
        if is_paired {
            *last_paired = Instant::now();
        } else if last_paired.elapsed() >= RETENTION {
            lockstep.traces = FormerPairDirtyPages::default();
        }
    }

    /// Makes one pass over the memory, unless tracking starts meanwhile.
    async fn collapse(&self, collapser: &mut Option<HugePageCollapser>) -> GuestResult<HugePageProgress> {
        loop {
            let _turn = self.factory.collapsing.lock().await;
            let tracker = self.tracker.clone().lock_owned().await;
            if tracker.is_tracking() || !self.run.may_run() {
                return Ok(HugePageProgress::Unfinished);
            }

            let existing = collapser.take();
            let pid = self.machine.child().pid();
            let memory = self.memory.clone();
            let step = move || {
                // The lock moves into the step, which outlasts this future if that is dropped.
                let _tracker = tracker;
                let mut collapser = match existing {
                    Some(collapser) => collapser,
                    None => HugePageCollapser::new(pid, &memory)?,
                };
                let progress = collapser.step(&memory)?;
                Ok::<_, io::Error>((progress, collapser))
            };
            let (progress, used) = blocking(move || step().map_err(error_context("huge pages"))).await?;
            *collapser = Some(used);
            if progress != HugePageProgress::Unfinished {
                return Ok(progress);
            }
        }
    }
}
