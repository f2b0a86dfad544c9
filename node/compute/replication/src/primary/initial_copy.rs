//! The initial copy for lockstep: pre-copy rounds as in a migration, and a trial load.
//!
//! ```text
//!   rounds -> trial: pause, device state, remaining pages | guest runs; they are sent and loaded -> rounds -> epoch 1
//! ```
//! Output is not held yet. A guest that writes faster than the link carries is throttled in the last rounds, as it will
//! be in lockstep: otherwise the first epoch would be very large and delay its output.

use std::{mem, sync::Arc, time::Duration};

use bytes::Bytes;
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_memory::PageSet;
use pollux_state::limits::PAIR_FENCE_MS;
use pollux_vm::migration_messages::MessageToTarget;
use pollux_wire::{limits::PAGE_BYTES, rpc_error_codes::RemoteError};
use tokio::time::{Instant, timeout};

use super::{
    PrimarySession, TrialStatus,
    epoch::BUFFER_PAGES_MAX,
    initial_copy_throttle::InitialCopyGuestThrottle,
    page_buffer::DirtyPageCopyBuffer,
    resync::{ResyncMissingPages, RetainedPageCheckTiming},
};
use crate::{
    ReplicationError, Result, control_stream::send_message, dirty_page_readers::DirtyPageReader,
    lockstep_flow_control::LinkSpeedEstimate, page_stream::with_stall_timeout, source_streams::PageTraffic,
};

/// The copy has converged when this many pages are left, or fewer if the link cannot carry them in time.
const REMAINING_PAGES_MAX: u64 = 4096;
const REMAINING_PAGES_MIN: u64 = 256;
/// After this many rounds, the rest is sent with the first epoch.
const ROUNDS_MAX: u32 = 16;
/// Maximum time for the secondary's trial, in milliseconds.
const TRIAL_TIMEOUT_MS: u64 = 60_000;
/// Maximum round trip to the secondary, in milliseconds: an epoch has to be sent, taken in and acknowledged within the
/// time of the kernel's fence (safety rule 11).
pub const ROUND_TRIP_MS_MAX: u64 = PAIR_FENCE_MS * 3 / 4;
/// Number of round trips of which one has to be short enough.
const ROUND_TRIPS: u32 = 5;

/// The first copy, without the latest writes.
pub(super) struct LockstepInitialCopy {
    pub(super) reader: DirtyPageReader,
    pub(super) pending: PageSet,
    pub(super) link: LinkSpeedEstimate,
    /// Released when the first epoch begins.
    pub(super) throttle: Option<InitialCopyGuestThrottle>,
    /// See [`ResyncMissingPages::is_unverified`].
    pub(super) is_unverified: bool,
    /// The time of the last scan.
    scanned_at: Instant,
}

impl LockstepInitialCopy {
    pub(super) fn new(reader: DirtyPageReader, pending: PageSet) -> Self {
        let link = LinkSpeedEstimate::default();
        Self { reader, pending, link, throttle: None, is_unverified: false, scanned_at: Instant::now() }
    }
}

/// The changes of a paused guest, and its device state.
struct TrialLoadCheckpoint {
    set: PageSet,
    buffer: DirtyPageCopyBuffer,
    state: Bytes,
    /// Pages written since the previous scan.
    written: u64,
    paused_at: Instant,
}

impl PrimarySession {
    /// Copies the guest's memory. Returns the pages written since. The secondary has shown by a trial that it can run
    /// the guest.
    pub(super) async fn run_initial_copy(
        self: &Arc<Self>,
        verify: RetainedPageCheckTiming,
    ) -> Result<LockstepInitialCopy> {
        // Tracking starts before any page is read, so that no later write is missed.
        let reader = self.guest.track().await.map_err(ReplicationError::Tracking)?;
        self.connect(PageTraffic::Copy).await?;
        // A standby takes time to start; the core gives up on one that never does.
        let _ = self.standby_ready.subscribe().wait_for(|ready| *ready).await;
        // Output is released only by an acknowledgement within the fence's deadline, so a slow link is refused now.
        self.check_latency().await?;

        // Every page in use, or fewer if the secondary has retained memory.
        let ResyncMissingPages { pages, is_unverified } = self.missing_pages(&reader, verify).await?;
        let mut copied = LockstepInitialCopy { is_unverified, ..LockstepInitialCopy::new(reader, pages) };
        // The trial load needs a brief pause in which all unsent pages are buffered. So these rounds only have to make
        // the rest fit that buffer, and throttle the guest only for that.
        self.converge(&mut copied, false).await?;
        self.run_trial(&mut copied).await?;
        // The guest has kept writing during the trial. These rounds may throttle it freely, so that the first epoch is
        // small and does not delay its output.
        self.converge(&mut copied, true).await?;
        // Each round has waited for its delivery.
        self.streams()?.switch_to_epochs(&self.services, &self.to, &self.header).await?;
        Ok(copied)
    }

    /// Refuses a secondary whose acknowledgements would be too late to release any output.
    async fn check_latency(&self) -> Result<()> {
        // One fast round trip is enough: a slow one may be due to a busy host rather than the link.
        let mut shortest = Duration::MAX;
        for _ in 0..ROUND_TRIPS {
            let mut delivered = self.delivered_frames.subscribe();
            let sent_at = Instant::now();
            // Serves as a ping: with no pages to wait for, the secondary replies at once.
            self.send_control(&MessageToTarget::RoundEnd { frames: 0 }).await?;
            let _ = delivered.changed().await;
            shortest = shortest.min(sent_at.elapsed());
            if shortest <= Duration::from_millis(ROUND_TRIP_MS_MAX) {
                return Ok(());
            }
        }
        Err(ReplicationError::LatencyTooHigh { ms: shortest.as_millis(), ms_max: ROUND_TRIP_MS_MAX })
    }

    /// Sends pending and newly dirtied pages until few are left or more rounds do not help. With `may_throttle`, a
    /// guest that writes too fast is increasingly throttled. Without it, the guest is throttled only while too many
    /// pages are left for the trial load. After the last round, the rest stays in `copied.pending`.
    async fn converge(&self, copied: &mut LockstepInitialCopy, may_throttle: bool) -> Result<()> {
        for round in 1..=ROUNDS_MAX {
            let set = mem::replace(&mut copied.pending, PageSet::empty(self.header.pages));
            let began = Instant::now();
            let pages = set.len();
            self.send_counted(round.into(), set, self.guest.memory(), &self.background_limiter, self.next_round())
                .await?;
            self.wait_for_delivery().await?;
            copied.link.record_transfer(pages, began.elapsed());

            self.guest.scan(&copied.reader, &mut copied.pending).await.map_err(ReplicationError::Tracking)?;
            copied.scanned_at = Instant::now();
            let left = copied.pending.len();
            // The rest goes with a checkpoint, so it must be tiny, or small enough for this link to carry it in time.
            if left <= REMAINING_PAGES_MIN || (left <= REMAINING_PAGES_MAX && copied.link.carries_in_time(left)) {
                return Ok(());
            }

            // A round that does not halve the rest shows that the guest writes too fast for the link.
            let has_halved = left <= pages / 2;
            if !has_halved {
                // Before the trial load, the rest only has to fit the page buffer. Half of that is left for the guest's
                // writes until the pause.
                if !may_throttle && left <= BUFFER_PAGES_MAX / 2 {
                    return Ok(());
                }
                // Halves the time in which the guest may run. Fails if its user does not allow that much throttling.
                let percent = copied.throttle.as_ref().map_or(0, InitialCopyGuestThrottle::percent);
                copied.throttle = Some(self.throttle(InitialCopyGuestThrottle::next_step(percent))?);
            }
        }
        Ok(())
    }

    /// Pauses the guest for `percent` of the time until the result is dropped. Fails if that exceeds the user's limit.
    fn throttle(&self, percent: u8) -> Result<InitialCopyGuestThrottle> {
        let limit = self.policy.borrow().max_throttle_percent;
        if let Some(limit) = limit
            && percent > limit
        {
            return Err(ReplicationError::CopyThrottleLimit(limit));
        }
        tracing::info!(percent, "the guest writes faster than its memory can be copied; throttling it");
        Ok(InitialCopyGuestThrottle::start(&self.services, &self.guest, percent))
    }

    /// The secondary loads the guest's current state into a machine that is then discarded (safety rule 8).
    async fn run_trial(self: &Arc<Self>, copied: &mut LockstepInitialCopy) -> Result<()> {
        let pending = mem::replace(&mut copied.pending, PageSet::empty(self.header.pages));
        let session = self.clone();
        let reader = copied.reader.clone();
        // A separate task, so that dropping this future cannot leave the guest paused.
        let snapshot = self.services.tasks.spawn(async move { session.trial_snapshot(&reader, pending).await });
        let TrialLoadCheckpoint { set, buffer, mut state, written, paused_at } = snapshot.await??;

        // The guest keeps running during the trial. If its write rate since the last scan is too high for the link, it
        // is throttled now, so that its dirty pages do not pile up.
        let percent = copied.link.throttle_percent(paused_at - copied.scanned_at, written);
        if percent > 0 {
            copied.throttle = Some(self.throttle(percent)?);
        }

        // Sent from the buffer, so that the secondary's memory matches the device state. The 0 only labels the page
        // frames.
        self.send_counted(0, set, Arc::new(buffer), &self.background_limiter, self.next_round()).await?;
        failpoints::at(Failpoint::Trial).await;
        // Only in tests: a state that cannot be loaded must prevent the pair.
        if failpoints::once(Failpoint::SpoilTrial) {
            state.truncate(state.len() / 2);
        }
        self.send_trial(&state).await?;
        let verdict = self.wait_for_trial_verdict().await;

        // The guest ran meanwhile.
        self.guest.scan(&copied.reader, &mut copied.pending).await.map_err(ReplicationError::Tracking)?;
        verdict
    }

    /// Waits for the secondary to report whether it could load the guest into a throwaway machine. Fails if it could
    /// not, or does not report in time: such a secondary must not count as protection (safety rule 8).
    async fn wait_for_trial_verdict(&self) -> Result<()> {
        let mut trial = self.trial.subscribe();
        let decided = trial.wait_for(|status| *status != TrialStatus::Pending);
        let Ok(status) = timeout(Duration::from_millis(TRIAL_TIMEOUT_MS), decided).await else {
            return Err(ReplicationError::TrialTimeout { ms: TRIAL_TIMEOUT_MS });
        };
        // The sender lives as long as this, so the wait itself cannot fail.
        if let Ok(TrialStatus::Refused(why)) = status.as_deref() {
            return Err(ReplicationError::TrialRefused(RemoteError(why.clone())));
        }
        Ok(())
    }

    /// Pauses the guest briefly to copy its device state and all unsent pages, so that both are of the same moment.
    /// `pending` has the pages that earlier scans found.
    async fn trial_snapshot(&self, reader: &DirtyPageReader, mut pending: PageSet) -> Result<TrialLoadCheckpoint> {
        // Flushes the disks while the guest still runs, which shortens the pause.
        self.guest.prepare_pause().await;
        self.guest.pause_to_save().await?;
        let paused_at = Instant::now();

        let mut written = PageSet::empty(self.header.pages);
        // A block of its own, so that the guest is resumed after an error, too.
        let snapshot = async {
            let state = self.guest.sample_state().await?;
            self.guest.scan(reader, &mut written).await.map_err(ReplicationError::Tracking)?;
            pending.union_with(&written);
            // The pages are copied while the guest is paused, so their number bounds both the pause and the buffer.
            if pending.len() > BUFFER_PAGES_MAX {
                let left_mib = (pending.len() * PAGE_BYTES as u64) >> 20;
                return Err(ReplicationError::NotConverging { left_mib });
            }
            let buffer = DirtyPageCopyBuffer::copy(&pending, &*self.guest.memory());
            Ok(TrialLoadCheckpoint { set: pending, buffer, state, written: written.len(), paused_at })
        };
        let snapshot = snapshot.await;
        self.guest.unpause().await?;
        snapshot
    }

    /// Sends the device state for the secondary's trial load. The message names the number of page frames sent so far,
    /// because those travel on other streams and must all arrive before the load.
    async fn send_trial(&self, state: &Bytes) -> Result<()> {
        let connection = self.streams()?;
        let packed = lz4_flex::block::compress(state);
        let frames = connection.frames().await;
        let state_bytes = state.len() as u64;
        let packed_bytes = packed.len() as u64;
        let sending = async {
            let mut control = connection.control.lock().await;
            send_message(&mut control, &MessageToTarget::TrialLoad { frames, state_bytes, packed_bytes }).await?;
            control.write_all(&packed).await.map_err(ReplicationError::Stream)
        };
        with_stall_timeout(&self.background_limiter, sending).await
    }
}
