//! The migration source: tracks dirty pages, and sends memory and device state.
//!
//! It lives for one migration. The connection has one control stream and [`crate::STREAMS`] page streams; a page always
//! uses the same stream (see [`page_stream`]), so an older copy never arrives after a newer one. Slow work runs in
//! tasks that report to the source's owner.

use std::{
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_link::{PeerAddress, RecvStream};
use pollux_memory::PageSet;
use pollux_state::{operation::MigrationReport, whole_ms};
use pollux_vm::{
    VmEvent,
    events_and_effects::PrecopyRoundReport,
    migration_messages::{ControlStreamHeader, MessageToSource, MessageToTarget},
};
use tokio::{
    sync::{Mutex, mpsc, watch},
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;

use super::{
    ReplicableGuest, ReplicationError, ReplicationServices, ReplicationSourceParams, Result,
    control_stream::{receive_message, send_console, send_message},
    dirty_page_readers::DirtyPageReader,
    micros,
    page_stream::{self, DELIVERY_TIMEOUT_MS, PageSendLimiter, PrecopyRoundCounters, with_stall_timeout},
    source_streams::{PageTraffic, ReplicationStreams},
};

/// Interval between progress reports of a round, in milliseconds.
const PROGRESS_MS: u64 = 200;

/// One guest that is being copied to another node.
pub struct MigrationSource {
    session: Arc<MigrationSourceSession>,
}

struct MigrationSourceSession {
    services: ReplicationServices,
    guest: Arc<dyn ReplicableGuest>,
    header: ControlStreamHeader,
    to: PeerAddress,
    background_limiter: PageSendLimiter,
    events: mpsc::Sender<VmEvent>,
    cancel: CancellationToken,
    connection: OnceLock<ReplicationStreams>,
    /// The pages that the next round sends.
    pending_pages: Mutex<PageSet>,
    reader: OnceLock<DirtyPageReader>,
    /// Number of frames that the target has reported to be in its memory.
    delivered_frames: watch::Sender<u64>,
    /// Position up to which the target has the guest's console output.
    console_sent: AtomicU64,
    /// `Complete` has been sent, or is about to be.
    handed_over: AtomicBool,
}

impl MigrationSource {
    /// Starts tracking and connects. Reports `PeerReady`, `PeerRefused` or `SessionLost`. `bandwidth` limits the
    /// copying, in bytes per second.
    #[must_use]
    pub fn start(params: ReplicationSourceParams, bandwidth: Option<u64>) -> Self {
        let ReplicationSourceParams { services, guest, header, to, events } = params;
        let pending_pages = Mutex::new(PageSet::empty(header.pages));
        let session = Arc::new(MigrationSourceSession {
            background_limiter: PageSendLimiter::background(&services, to, bandwidth),
            services,
            guest,
            header,
            to,
            events,
            cancel: CancellationToken::new(),
            connection: OnceLock::new(),
            pending_pages,
            reader: OnceLock::new(),
            delivered_frames: watch::Sender::new(0),
            console_sent: AtomicU64::new(0),
            handed_over: AtomicBool::new(false),
        });
        session.spawn(|session| async move {
            match session.connect().await {
                Ok(control) => session.listen(control).await,
                Err(error) => session.report_lost(error).await,
            }
        });
        Self { session }
    }

    /// Sends pending pages, and waits until the target has them. Reports `RoundProgress`, then `RoundDelivered`.
    pub fn send_round(&self, round: u32) {
        self.session.spawn(move |session| async move {
            match session.send_round(round).await {
                Ok(report) => session.notify(VmEvent::RoundDelivered(report)).await,
                // The target does not read, or other traffic fills the link. The connection itself still works, so this
                // is reported as a refusal and not as a loss.
                Err(error @ (ReplicationError::Stalled { .. } | ReplicationError::Starved { .. })) => {
                    session.notify(VmEvent::PeerRefused(error.to_string())).await;
                }
                Err(error) => session.report_lost(error).await,
            }
        });
    }

    /// Finds the pages written since the last scan. Reports `DirtyPagesScanned`.
    pub fn scan(&self) {
        self.session.spawn(|session| async move {
            let began = Instant::now();
            let scanned = session.scan_pending().await;
            let took_ms = whole_ms(began.elapsed());
            match scanned {
                Ok(pending_pages) => session.notify(VmEvent::DirtyPagesScanned { pending_pages, took_ms }).await,
                Err(error) => session.report_lost(error).await,
            }
        });
    }

    /// Sends the rest of a guest paused at `paused_at`; yields `HandedOver` or `HandOverFailed`. Await it even if the
    /// migration is aborted: until then QEMU is busy saving.
    pub fn hand_over(
        &self,
        report: MigrationReport,
        paused_at: Instant,
    ) -> impl Future<Output = VmEvent> + Send + use<> {
        let session = self.session.clone();
        async move {
            match session.hand_over(report, paused_at).await {
                Ok(()) => VmEvent::HandedOver,
                Err(error) => VmEvent::HandOverFailed(error.to_string()),
            }
        }
    }

    /// Ends the migration on this side.
    pub fn end(self, reason: &str) {
        let session = self.session;
        // Stops the session's tasks first, so that they do not report the closed streams as a failure. The message is
        // only a courtesy: the target learns the outcome from the log.
        session.cancel.cancel();
        let abandon = MessageToTarget::Abandon { reason: reason.to_owned() };
        session.services.clone().spawn(async move {
            if let Some(connection) = session.connection.get() {
                connection.close(&abandon).await;
            }
        });
    }
}

impl MigrationSourceSession {
    fn spawn<T: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> T) {
        self.services.spawn(self.cancel.clone().run_until_cancelled_owned(task(self.clone())));
    }

    async fn notify(&self, event: VmEvent) {
        // If nobody listens, the session has ended.
        let _ = self.events.send(event).await;
    }

    async fn report_lost(&self, error: ReplicationError) {
        self.notify(VmEvent::SessionLost(error.to_string())).await;
    }

    /// Starts tracking, queues all pages in use for the first round, and opens the streams. Returns the target's
    /// replies. Tracking starts before the pages are listed, so that a scan finds everything written later.
    async fn connect(&self) -> Result<RecvStream> {
        let reader = self.guest.track().await.map_err(ReplicationError::Tracking)?;
        self.reader.set(reader).map_err(|_| ReplicationError::AlreadyTracked)?;
        *self.pending_pages.lock().await = self.guest.populated().await?;

        failpoints::at(Failpoint::Connect).await;
        let (connection, replies) =
            ReplicationStreams::open(&self.services, &self.to, &self.header, PageTraffic::Copy).await?;
        self.connection.set(connection).map_err(|_| ReplicationError::AlreadyConnected)?;
        Ok(replies)
    }

    /// Reads the target's messages until the stream ends.
    async fn listen(&self, mut replies: RecvStream) {
        loop {
            match receive_message(&mut replies).await {
                Ok(Some(MessageToSource::Ready)) => self.notify(VmEvent::PeerReady).await,
                // This many batches of pages are in the target's memory. `deliver_round` waits for that.
                Ok(Some(MessageToSource::FramesApplied { frames })) => {
                    self.delivered_frames.send_replace(frames);
                }
                Ok(Some(MessageToSource::Refused { reason })) => {
                    return self.notify(VmEvent::PeerRefused(format!("the target refused: {reason}"))).await;
                }
                // These belong to lockstep.
                Ok(Some(
                    MessageToSource::Acknowledged { .. }
                    | MessageToSource::SliceCompared { .. }
                    | MessageToSource::TrialEnded { .. }
                    | MessageToSource::FinalStateReceived
                    | MessageToSource::RetainedMemory { .. }
                    | MessageToSource::DigestsCompared { .. }
                    | MessageToSource::TrialStarted
                    | MessageToSource::StandbyRebuilt,
                )) => {}
                // A target that has everything and closes in an orderly way has nothing more to say; the log decides.
                Ok(None) if self.handed_over.load(Ordering::Acquire) => return,
                Ok(None) => return self.report_lost(ReplicationError::TargetClosed).await,
                Err(error) => return self.report_lost(error).await,
            }
        }
    }

    fn streams(&self) -> Result<&ReplicationStreams> {
        self.connection.get().ok_or(ReplicationError::TargetNotConnected)
    }

    /// Sends one round and waits until the target has it. The guest keeps writing until then, and nothing counts as
    /// sent before: if the guest were paused while megabytes are still in send buffers, the pause would last until they
    /// have left.
    async fn send_round(&self, round: u32) -> Result<PrecopyRoundReport> {
        let began = Instant::now();
        let counters = Arc::new(PrecopyRoundCounters::default());
        let so_far = || PrecopyRoundReport { took_ms: whole_ms(began.elapsed()), ..counters.sent() };
        let mut delivering = pin!(self.deliver_round(round, &counters));

        let mut ticks = tokio::time::interval(Duration::from_millis(PROGRESS_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                delivered = &mut delivering => return delivered.map(|()| so_far()),
                _ = ticks.tick() => {
                    let sent = so_far();
                    let left_pages = counters.left_pages();
                    self.notify(VmEvent::RoundProgress { sent, left_pages }).await;
                }
            }
        }
    }

    /// Sends the pending pages and console output, and waits for the target to confirm the pages.
    async fn deliver_round(&self, round: u32, counters: &Arc<PrecopyRoundCounters>) -> Result<()> {
        let mut delivered = self.delivered_frames.subscribe();
        self.send_pending(round, counters, &self.background_limiter).await?;
        let connection = self.streams()?;
        with_stall_timeout(&self.background_limiter, self.send_console(connection)).await?;

        // Pages travel on other streams. The target replies to `RoundEnd` once it has this many page frames in memory.
        let frames = connection.frames().await;
        failpoints::at(Failpoint::Round).await;
        let end = MessageToTarget::RoundEnd { frames };
        let sending = async { send_message(&mut *connection.control.lock().await, &end).await };
        with_stall_timeout(&self.background_limiter, sending).await?;

        let delivery = delivered.wait_for(|delivered| *delivered >= frames);
        match tokio::time::timeout(Duration::from_millis(DELIVERY_TIMEOUT_MS), delivery).await {
            // The session itself owns the sender, which outlives the wait.
            Ok(_) => Ok(()),
            Err(_) => Err(ReplicationError::RoundTimeout { round, ms: DELIVERY_TIMEOUT_MS }),
        }
    }

    /// Sends the console output that the target does not have yet.
    async fn send_console(&self, connection: &ReplicationStreams) -> Result<()> {
        let mut control = connection.control.lock().await;
        let log = self.guest.log().since(self.console_sent.load(Ordering::Relaxed));
        let written = send_console(&mut control, &log).await?;
        self.console_sent.store(written, Ordering::Relaxed);
        Ok(())
    }

    /// Sends the pages that the scans so far have found. They leave the pending set first; one that the guest writes
    /// again meanwhile is found by the next scan.
    async fn send_pending(
        &self,
        round: u32,
        counters: &Arc<PrecopyRoundCounters>,
        limiter: &PageSendLimiter,
    ) -> Result<()> {
        let set = std::mem::replace(&mut *self.pending_pages.lock().await, PageSet::empty(self.header.pages));
        let streams = &self.streams()?.pages();
        let memory = self.guest.memory();
        page_stream::send(&self.services.tasks, &self.cancel, streams, round, set, memory, counters, limiter).await
    }

    /// Adds the pages written since the last scan to the pending ones. Returns the number of pending pages.
    async fn scan_pending(&self) -> Result<u64> {
        let mut pending = self.pending_pages.lock().await;
        let reader = self.reader.get().ok_or(ReplicationError::NotTracked)?;
        self.guest.scan(reader, &mut pending).await.map_err(ReplicationError::Scan)?;
        Ok(pending.len())
    }

    /// Sends the last dirty pages and the device state of a guest that has been paused since `paused_at`. `report` has
    /// the totals of the earlier rounds, and goes to the target with this one added.
    async fn hand_over(&self, mut report: MigrationReport, paused_at: Instant) -> Result<()> {
        self.cancel.run_until_cancelled(failpoints::at(Failpoint::Paused)).await;
        let began = Instant::now();
        self.scan_pending().await?;
        let round = report.rounds + 1;
        // This transfer is downtime, so no bandwidth limit applies.
        let urgent = PageSendLimiter::urgent(&self.services, self.to);

        // The last pages are sent while QEMU writes its device state. The save runs to its end even if sending fails,
        // because QEMU is busy until then.
        let counters = Arc::new(PrecopyRoundCounters::default());
        let sending = async {
            let sent = self.send_pending(round, &counters, &urgent).await;
            report.pause_breakdown.pages_us = micros(began.elapsed());
            sent
        };
        let saving = async {
            let started = Instant::now();
            let state = self.guest.save().await;
            report.pause_breakdown.save_us = micros(started.elapsed());
            state
        };
        let (sent, state) = tokio::join!(sending, saving);
        let state = state.map_err(ReplicationError::Save)?;
        sent?;

        // No device is known to write guest memory while it is saved. If one did, no later epoch would make up for it
        // here.
        if self.scan_pending().await? > 0 {
            self.send_pending(round, &counters, &urgent).await?;
        }
        // The migration was aborted meanwhile. The target must not get the state, or it would propose the switchover.
        if self.cancel.is_cancelled() {
            return Err(ReplicationError::Cancelled);
        }

        let last_round = counters.sent();
        report.rounds = round;
        report.pages += last_round.pages;
        report.zero_pages += last_round.zero_pages;
        let packed = lz4_flex::block::compress(&state);
        report.wire_bytes += last_round.wire_bytes + packed.len() as u64;
        report.pause_ms = u32::try_from(paused_at.elapsed().as_millis()).unwrap_or(u32::MAX);
        self.send_complete(report, state.len() as u64, &packed).await
    }

    /// Sends `Complete` and the compressed device state, after which the target proposes the switchover.
    async fn send_complete(&self, report: MigrationReport, state_bytes: u64, packed: &[u8]) -> Result<()> {
        let connection = self.streams()?;
        let frames = connection.frames().await;
        let complete = MessageToTarget::Complete { frames, state_bytes, packed_bytes: packed.len() as u64, report };

        // From here on the target may become the owner and close its stream, which `listen` must not report as a
        // failure.
        self.handed_over.store(true, Ordering::Release);
        let sending = async {
            failpoints::at(Failpoint::Complete).await;
            // Little console output is left, since the rounds have sent most of it.
            self.send_console(connection).await?;
            let mut control = connection.control.lock().await;
            send_message(&mut control, &complete).await?;
            control.write_all(packed).await.map_err(ReplicationError::Stream)
        };
        // On a bad link this takes long, and an abort need not wait for it: only the save must run to its end.
        self.cancel.run_until_cancelled(sending).await.unwrap_or(Err(ReplicationError::Cancelled))
    }
}
