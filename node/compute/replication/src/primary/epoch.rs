//! One epoch on the primary, from pausing the guest to releasing its output.
//!
//! ```text
//!   QEMU:    stop | saves the devices              | continue
//!   daemon:       | scan, buffer     | send pages  | send device state | acknowledged | release
//! ```
//! Saving devices does not change guest memory: QEMU's own migration has also sent the last pages by then. So the two
//! run in parallel. Large page sets are sent after the guest resumes, so that it does not wait for them.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_memory::PageSet;
use pollux_state::limits::PAIR_FENCE_MS;
use pollux_vm::migration_messages::{MessageToTarget, PageChecksums};
use pollux_wire::{OUTPUT_COMMIT_EVENTS, limits::PAGE_BYTES};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, timeout},
};
use tracing::Instrument as _;

use super::{PrimarySession, initial_copy::ROUND_TRIP_MS_MAX, page_buffer::DirtyPageCopyBuffer};
use crate::{
    ConsoleLog, ReplicationError, Result,
    control_stream::{send_console, send_message},
    delta_cache::PageDeltaCache,
    dirty_page_readers::DirtyPageReader,
    epoch_staging::STAGED_BYTES_MAX,
    epoch_stats::EpochSample,
    lockstep_flow_control::LinkSpeedEstimate,
    page_stream::{BUSY_BYTES, with_stall_timeout},
};

/// The test that skips a page applies to epochs of more pages than this. An emulated guest on a busy host must reach
/// it.
const SKIP_PAGE_THRESHOLD: u64 = 250;
/// Maximum number of pages buffered during the pause. With more, the guest stays paused until they are sent.
pub(crate) const BUFFER_PAGES_MAX: u64 = 65_536;
/// Up to this many pages are sent during the pause. A larger set must arrive before the device state is sent.
const EAGER_PAGES_MAX: u64 = 512;
/// Milliseconds without progress after which a secondary counts as lost.
const ACK_TIMEOUT_MS: u64 = 1_000;
/// It also counts as lost after this many consecutive acknowledgements too late for the kernel fence. A brief load
/// spike passes sooner.
const LATE_ACKS_MAX: u32 = 3;
/// Each of these thresholds that the mean round trip reaches lowers that limit by one. At the second, no pair would
/// start.
const SLOW_LINK_MS: [u64; 2] = [PAIR_FENCE_MS / 2, ROUND_TRIP_MS_MAX];

/// The result of an epoch.
pub(super) struct EpochOutcome {
    /// `false`: it was merged into the next one.
    pub(super) was_sent: bool,
    pub(super) sample: EpochSample,
    pub(super) pages: u64,
    /// CPU time of its vCPUs up to the pause.
    pub(super) vcpu_times: Vec<Duration>,
    /// The time at which the guest was resumed.
    pub(super) resumed_at: Instant,
    /// Time from sending the epoch to its arrival at the secondary.
    pub(super) transfer_time: Duration,
}

/// The secondary's lag: the pages that it lacks, and the state that it has, kept to send only differences.
pub(super) struct SecondaryBacklog {
    pub(super) reader: DirtyPageReader,
    /// Pages that were found dirty and have not been sent.
    pub(super) dirty: PageSet,
    /// The device state of the last epoch.
    state: Bytes,
    cache: PageDeltaCache,
    /// Consecutive acknowledgements that were too late for the kernel fence.
    late_acks: u32,
}

impl SecondaryBacklog {
    pub(super) fn new(reader: DirtyPageReader, dirty: PageSet) -> Self {
        Self { reader, dirty, state: Bytes::new(), cache: PageDeltaCache::default(), late_acks: 0 }
    }
}

/// The changes of an epoch.
struct EpochSnapshot {
    pages: EpochPages,
    console: ConsoleLog,
    state: Bytes,
}

/// The pages that were written in an epoch.
struct EpochPages {
    dirty: PageSet,
    transfer: EpochPageTransfer,
    /// A part of the memory to compare.
    checksums: Option<PageChecksums>,
    /// The time from which the guest waits for nothing but them.
    waiting_since: Instant,
}

enum EpochPageTransfer {
    /// They are few, and this task sends copies of them. It returns the number of bytes.
    Sending(JoinHandle<Result<u64>>),
    /// They have been copied.
    Buffered(DirtyPageCopyBuffer),
    /// They were too many for that, and have been sent.
    Transferred,
}

/// A device state in wire form.
struct CompressedDeviceState {
    bytes: Vec<u8>,
    state_bytes: u64,
    /// It is the difference to the last one.
    is_delta: bool,
}

impl CompressedDeviceState {
    /// Compresses `state`. If it is as long as the previous epoch's state `last`, their XOR is compressed instead:
    /// little changes between epochs, so that is mostly zeros.
    fn new(state: &[u8], last: &[u8]) -> Self {
        let is_delta = state.len() == last.len();
        let bytes = if is_delta {
            let mut changed = state.to_vec();
            pollux_memory::xor_into(&mut changed, last);
            lz4_flex::block::compress(&changed)
        } else {
            lz4_flex::block::compress(state)
        };
        Self { bytes, state_bytes: state.len() as u64, is_delta }
    }
}

impl PrimarySession {
    /// Pauses the guest briefly, sends its changes, and waits until the secondary has them. `ran` is the guest's run
    /// time since its last pause; with `link`, it decides how long the guest is throttled.
    pub(super) async fn run_epoch(
        self: &Arc<Self>,
        epoch: u64,
        ran: Duration,
        link: &LinkSpeedEstimate,
        backlog: &mut SecondaryBacklog,
    ) -> Result<EpochOutcome> {
        let began = Instant::now();
        self.guest.pause_to_save().await?;
        let vcpu_times = self.guest.vcpu_times();
        tracing::trace!(epoch, "guest paused");
        failpoints::at(Failpoint::EpochHalted).await;
        let snapshot = self.snapshot(epoch, backlog).await;
        let pages = snapshot.as_ref().map_or(0, |snapshot| snapshot.pages.dirty.len());
        tracing::trace!(epoch, pages, "changes buffered");

        // Every path from here on awaits this, so that no failure leaves the guest paused. Yields the pause's length.
        let resume = async {
            let resumed = self.guest.unpause().await.map_err(ReplicationError::Guest);
            tracing::trace!(epoch, "guest resumed");
            resumed.map(|()| began.elapsed())
        };
        let snapshot = match snapshot {
            Ok(snapshot) => snapshot,
            Err(error) => {
                resume.await?;
                return Err(error);
            }
        };

        // Flow control keeps the guest paused for a part of the transfer. A guest that has sent too much is resumed
        // only when that output has left (safety rule 11).
        let hold_back = if self.guest.output_is_full() { Duration::MAX } else { link.pause_time(ran, pages) };
        // From `begun` on, the guest waits only for the link, so the rest of the pause counts as throttling.
        let begun = snapshot.pages.waiting_since;
        let are_few = matches!(snapshot.pages.transfer, EpochPageTransfer::Sending(_));
        // A lost secondary will never receive it, and the guest must not stay paused for that.
        let mut sending = pin!(self.unless_lost(self.send_epoch(epoch, snapshot, backlog)));
        // The timeout only ends the pause. An unfinished transfer continues below.
        let sent_while_paused = if hold_back.is_zero() { None } else { timeout(hold_back, &mut sending).await.ok() };
        let throttled = begun.elapsed();

        let (paused, sent) = match sent_while_paused {
            Some(sent) => (resume.await, sent),
            // A small set of pages is already encoded and on its way, so the rest can overlap with the resume.
            None if are_few => tokio::join!(biased; resume, sending),
            // Encoding many pages takes long, and the guest must not wait for that.
            None => {
                let paused = resume.await?;
                (Ok(paused), sending.await)
            }
        };
        let paused = paused?;
        let wire_bytes = sent?;

        let sample = EpochSample { paused, throttled, output_delay: None, wire_bytes: wire_bytes.unwrap_or_default() };
        let resumed_at = began + paused;
        let transfer_time = begun.elapsed();
        Ok(EpochOutcome { was_sent: wire_bytes.is_some(), sample, pages, vcpu_times, resumed_at, transfer_time })
    }

    /// Ends an epoch of a paused guest without resuming it. Returns the device state if the secondary has it and all
    /// output was released.
    pub(super) async fn epoch_while_paused(
        self: &Arc<Self>,
        epoch: u64,
        backlog: &mut SecondaryBacklog,
    ) -> Result<Option<Bytes>> {
        let snapshot = self.snapshot(epoch, backlog).await?;
        let sent = self.unless_lost(self.send_epoch(epoch, snapshot, backlog)).await?;

        // A pair changes only if its secondary has this epoch and has shown by a trial that it can load the guest. No
        // output may be left waiting for a later epoch, as it is after a late acknowledgement (safety rule 25).
        let can_be_last = sent.is_some() && backlog.late_acks == 0 && self.trial_passed() && !self.lost.is_cancelled();
        if can_be_last { Ok(Some(backlog.state.clone())) } else { Ok(None) }
    }

    /// Sends an epoch, waits until the secondary has it, and releases the guest's output up to it. Returns the number
    /// of bytes sent; `None`: it was merged into the next one, to which its pages now belong.
    async fn send_epoch(
        &self,
        epoch: u64,
        snapshot: EpochSnapshot,
        backlog: &mut SecondaryBacklog,
    ) -> Result<Option<u64>> {
        let EpochSnapshot { pages, console, state } = snapshot;
        let EpochPages { mut dirty, transfer, checksums, .. } = pages;
        // False while a guest driver is setting up a device, which would be dead after a failover to this state. Such
        // an epoch is merged into the next (safety rule 24).
        let resumable = self.guest.can_resume_from(&state);
        let packed = CompressedDeviceState::new(&state, &backlog.state);

        let mut wire_bytes = match transfer {
            // Awaited even if the epoch is merged: later copies of these pages must not overtake them.
            EpochPageTransfer::Sending(task) => self.with_ack_timeout(task).await???,
            EpochPageTransfer::Buffered(mut buffer) if resumable => {
                // Also removes the pages from `dirty` that the secondary already has with this content.
                buffer.delta_encode(&mut dirty, &mut backlog.cache);
                self.with_ack_timeout(Box::pin(self.send_pages(epoch, dirty.clone(), Arc::new(buffer)))).await??
            }
            // The pages either wait for the next epoch, or were sent during the pause.
            EpochPageTransfer::Buffered(_) | EpochPageTransfer::Transferred => 0,
        };
        if !resumable {
            self.merge_into_next(epoch, &dirty, checksums.is_some(), backlog);
            failpoints::at(Failpoint::EpochMerged).await;
            return Ok(None);
        }

        // The secondary accepts only consecutive numbers, and never hears of merged epochs.
        let number = epoch - self.merged_epochs.load(Ordering::Relaxed);
        tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "epoch_numbered", epoch, number);
        if dirty.len() > EAGER_PAGES_MAX || backlog.late_acks > 0 {
            // The fence accepts an acknowledgement only for a short time after `note_epoch` below. That is too short
            // for many pages, or for a few on a link that was just late, so they must arrive first.
            self.with_ack_timeout(Box::pin(self.wait_for_delivery())).await??;
        }

        // `note_epoch` starts the fence's deadline, and precedes the message that the secondary acknowledges.
        // `protects` is read before that: an epoch noted before protection began has a longer deadline, so its output
        // must wait for the next epoch (safety rule 11).
        let protects = *self.is_protecting.borrow();
        let noted_at = Instant::now();
        self.guest.note_epoch(epoch);
        wire_bytes += self.with_ack_timeout(Box::pin(self.send_state(number, &console, packed, checksums))).await??;
        backlog.state = state;
        tracing::trace!(epoch, wire_bytes, "epoch sent");
        failpoints::at(Failpoint::EpochSent).await;

        self.wait_for_ack(self.acknowledged_epoch.subscribe(), number).await?;
        tracing::trace!(epoch, "acknowledged");
        // The secondary has these pages, so they leave the trace.
        backlog.reader.confirm();
        failpoints::at(Failpoint::EpochAcknowledged).await;

        // Acknowledgements release output only while the secondary protects the guest. Before and after that, the log
        // decides (safety rules 8 and 10).
        let may_release = protects && !self.lost.is_cancelled();
        // `release` fails if the acknowledgement missed the fence's deadline.
        if may_release && !self.guest.release(epoch).await {
            // The output then waits for the next epoch. Repeated lateness is an error, which ends the pair.
            self.on_late_ack(epoch, noted_at, backlog)?;
        } else {
            backlog.late_acks = 0;
        }
        Ok(Some(wire_bytes))
    }

    /// Carries an epoch over to the next one, because the guest could not resume from its state (safety rule 24).
    fn merge_into_next(&self, epoch: u64, pages: &PageSet, has_slice: bool, backlog: &mut SecondaryBacklog) {
        tracing::trace!(epoch, "a driver was setting up a device");
        self.merged_epochs.fetch_add(1, Ordering::Relaxed);
        backlog.dirty.union_with(pages);
        if has_slice {
            // The checksums that this epoch took for memory verification are never sent. A result of zero pages makes
            // the next epoch take them again.
            self.verifier.record_result(0, 0);
        }
    }

    /// Counts an acknowledgement that came too late for the kernel fence. Fails after several in a row, or output would
    /// stay blocked for as long as the link is slow (safety rule 11).
    fn on_late_ack(&self, epoch: u64, noted_at: Instant, backlog: &mut SecondaryBacklog) -> Result<()> {
        tracing::debug!(epoch, "acknowledged too late for the kernel; its output waits for the next epoch");
        backlog.late_acks += 1;

        // A short load spike deserves more attempts, a slow link does not. Each threshold that the mean round trip has
        // reached counts like one more late acknowledgement.
        let round_trip = self.services.round_trip(&self.to);
        let slowness: u32 = SLOW_LINK_MS.iter().map(|ms| u32::from(round_trip >= Duration::from_millis(*ms))).sum();
        if backlog.late_acks + slowness >= LATE_ACKS_MAX {
            return Err(ReplicationError::AckTooLate { ms: noted_at.elapsed().as_millis() });
        }
        Ok(())
    }

    /// Takes the changes of a paused guest: its dirty pages are collected while QEMU saves its devices.
    async fn snapshot(self: &Arc<Self>, epoch: u64, backlog: &mut SecondaryBacklog) -> Result<EpochSnapshot> {
        let state = async {
            // This also ends the epoch for the guest's output and disk writes: later ones belong to the next.
            let state = self.guest.checkpoint(epoch).await;
            tracing::trace!(epoch, "devices saved");
            state
        };
        let (pages, state) = tokio::join!(biased; self.collect_pages(epoch, backlog), state);
        let state = state?;
        let mut pages = pages?;
        if !matches!(pages.transfer, EpochPageTransfer::Transferred) {
            // The time from `waiting_since` on counts as waiting for the link, so it must exclude QEMU's save. Pages
            // that were already sent keep the start of their transfer.
            pages.waiting_since = Instant::now();
        }
        let console = self.guest.console_since(self.console_sent.load(Ordering::Relaxed));
        Ok(EpochSnapshot { state, pages, console })
    }

    /// Finds the pages that a paused guest has written. When this returns, the guest may write them again. A few pages
    /// are copied and sent at once, more are only copied, and a set too large to buffer is sent right here.
    async fn collect_pages(self: &Arc<Self>, epoch: u64, backlog: &mut SecondaryBacklog) -> Result<EpochPages> {
        let SecondaryBacklog { reader, dirty, cache, .. } = backlog;
        self.guest.scan(reader, dirty).await?;
        tracing::trace!(epoch, "memory scanned");

        // The secondary's copy of these pages is wrong, so a delta against the cache would not repair it.
        let mismatched = std::mem::take(&mut *self.mismatched_pages.lock());
        for page in mismatched {
            cache.invalidate(page);
            dirty.insert(page);
        }
        let mut set = std::mem::replace(dirty, PageSet::empty(self.header.pages));
        let memory = self.guest.memory();
        // Only in tests: drops one page, to prove that memory verification finds it.
        if set.len() > SKIP_PAGE_THRESHOLD && failpoints::once(Failpoint::SkipPage) {
            let middle = set.iter().nth(usize::try_from(set.len() / 2).unwrap_or_default());
            if let Some(page) = middle {
                set.remove(page);
            }
        }
        // While a memory verification runs, each epoch carries checksums of one slice of memory. They are taken during
        // the pause, so that they describe exactly this epoch.
        let checksums = self.verifier.next_slice(&*memory);

        // The secondary buffers an epoch until it is complete, and has no room for a larger one.
        if set.len() * PAGE_BYTES as u64 > STAGED_BYTES_MAX {
            return Err(ReplicationError::EpochTooLarge(set.len()));
        }
        if set.len() > BUFFER_PAGES_MAX {
            // These pages go straight from the guest's memory, so the cache of sent pages no longer matches the
            // secondary, and must not serve as the base of a delta.
            for page in set.iter() {
                cache.invalidate(page);
            }
            let waiting_since = Instant::now();
            // The 0 only labels the page frames; the receiver ignores it.
            let sending = async { self.with_ack_timeout(Box::pin(self.send_pages(0, set.clone(), memory))).await? };
            self.unless_lost(sending).await?;
            return Ok(EpochPages { dirty: set, transfer: EpochPageTransfer::Transferred, checksums, waiting_since });
        }

        let mut buffer = DirtyPageCopyBuffer::copy(&set, &*memory);
        let waiting_since = Instant::now();
        if set.len() > EAGER_PAGES_MAX {
            // Encoding this many would lengthen the pause, so `send_epoch` does it later.
            return Ok(EpochPages {
                dirty: set,
                transfer: EpochPageTransfer::Buffered(buffer),
                checksums,
                waiting_since,
            });
        }

        // A task of its own sends them while QEMU is still saving.
        let session = self.clone();
        // Encoding removes the pages from `changed` that the secondary already has with this content.
        let mut changed = set.clone();
        buffer.delta_encode(&mut changed, cache);
        let sending = async move { session.send_pages(epoch, changed, Arc::new(buffer)).await };
        let transfer = EpochPageTransfer::Sending(self.services.tasks.spawn(sending.in_current_span()));
        Ok(EpochPages { dirty: set, transfer, checksums, waiting_since })
    }

    /// Sends the rest of an epoch after its pages: console output and the device state.
    async fn send_state(
        &self,
        epoch: u64,
        console: &ConsoleLog,
        state: CompressedDeviceState,
        checksums: Option<PageChecksums>,
    ) -> Result<u64> {
        let CompressedDeviceState { bytes: packed, state_bytes, is_delta: is_state_delta } = state;
        let connection = self.streams()?;
        // Pages travel on other streams. The number of page frames tells the secondary when it has the whole epoch.
        let frames = connection.frames().await;
        let packed_bytes = packed.len() as u64;
        let sending = async {
            let mut control = connection.control.lock().await;
            control.keep_link_queue_short();
            let console_end = send_console(&mut control, console).await?;
            self.console_sent.store(console_end, Ordering::Relaxed);

            // Pauses make the guest's clock fall behind. The secondary needs the right time to correct it after a
            // failover.
            let clock = self.guest.clock_target();
            let message =
                MessageToTarget::Epoch { epoch, frames, state_bytes, packed_bytes, is_state_delta, checksums, clock };
            send_message(&mut control, &message).await?;
            control.write_all(&packed).await.map_err(ReplicationError::Stream)
        };
        with_stall_timeout(&self.urgent_limiter, sending).await?;
        Ok(packed_bytes)
    }

    /// Waits until the other node has `acknowledged` this epoch, or in a pair change this number of final states.
    pub(super) async fn wait_for_ack(&self, mut acknowledged: watch::Receiver<u64>, epoch: u64) -> Result<()> {
        // The sender lives as long as this.
        let waiting = async { acknowledged.wait_for(|acknowledged| *acknowledged >= epoch).await.is_ok() };
        self.with_ack_timeout(waiting).await?;
        Ok(())
    }

    /// Waits for a step of an epoch that needs the secondary. The guest's clients wait, too, so the link's own time
    /// limits are too long.
    async fn with_ack_timeout<T>(&self, step: impl Future<Output = T>) -> Result<T> {
        let mut step = pin!(step);
        loop {
            let before = self.services.sent_bytes(&self.to);
            if let Ok(done) = timeout(Duration::from_millis(ACK_TIMEOUT_MS), &mut step).await {
                return Ok(done);
            }
            // A connection that has sent a fair amount meanwhile is slow, not dead, so the wait goes on. Heartbeats
            // alone stay below `BUSY_BYTES`.
            if self.services.sent_bytes(&self.to).saturating_sub(before) < BUSY_BYTES {
                return Err(ReplicationError::AckTimeout { ms: ACK_TIMEOUT_MS });
            }
        }
    }
}
