//! The lockstep primary: copies the guest to its secondary, then keeps the copy current, epoch by epoch.
//!
//! ```text
//!   initial copy -> hold output -> epoch 1 -> PairCopied ... set_protected() -> epoch 2 -> ...
//!
//!   an epoch:  guest runs | pause; save devices, scan pages | guest runs; rest is sent | acknowledged: output released
//! ```
//! If a guest driver was initializing a device at the pause, the device state is not sent: the epoch is merged into the
//! next (safety rule 24).
//!
//! A pair that follows another needs no initial copy ([`pair_change`]), and a node with retained memory only a partial
//! one ([`resync`]).
//!
//! One task per pair does all this, and reports its end to the VM's core. A paused guest is always resumed, even if the
//! session ends meanwhile: the gate decides whether its output may leave.

mod copy_to_successor;
mod epoch;
mod initial_copy;
mod initial_copy_throttle;
mod page_buffer;
mod pair_change;
mod resync;
mod standby_device_change;

pub(crate) use epoch::BUFFER_PAGES_MAX;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pollux_failpoints::failpoints::{self, Failpoint};
use pollux_link::{PeerAddress, RecvStream};
use pollux_memory::PageSet;
use pollux_state::vm::LockstepPolicy;
use pollux_vm::{
    VmEvent,
    events_and_effects::PrecopyRoundReport,
    migration_messages::{ControlStreamHeader, MessageToSource, MessageToTarget},
};
use pollux_wire::OUTPUT_COMMIT_EVENTS;
use tokio::{
    sync::{OnceCell, mpsc, watch},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use epoch::{EpochOutcome, SecondaryBacklog};
use initial_copy::LockstepInitialCopy;
use pair_change::PairChangeState;

pub use self::initial_copy::ROUND_TRIP_MS_MAX;
pub use copy_to_successor::PairSuccessorSession;
pub use pair_change::{PairChangePauseRequest, PreviousPairFinalEpoch};

use super::{
    GuestResult, PagedMemory, ReplicableGuest, ReplicationError, ReplicationServices, ReplicationSourceParams, Result,
    checkpoint_pacing::{CheckpointPacer, busiest_vcpu, interval_for_delay},
    control_stream::{receive_message, send_message},
    lockstep_flow_control::{BackpressurePauseMeter, LinkSpeedEstimate},
    memory_verification::MemoryVerifier,
    page_stream::{self, PageSendLimiter, PrecopyRoundCounters, with_stall_timeout},
    source_streams::{PageTraffic, ReplicationStreams},
};

/// Minimum checkpoint interval for a guest without output: no client would miss that work after a failover.
const IDLE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Maximum of that interval.
const IDLE_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// The checkpoint comes earlier once this many pages are dirty.
const IDLE_DIRTY_PAGES: u64 = 2_048;
/// Time for a secondary to take over a guest that was offered to it. No output of the guest leaves meanwhile.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between heartbeats to the secondary, in milliseconds.
const HEARTBEAT_MS: u64 = 50;

/// The checkpoint interval for a guest without output that dirtied `pages` while it ran for `ran`.
fn idle_interval(ran: Duration, pages: u64) -> Duration {
    // The time in which the guest would dirty `IDLE_DIRTY_PAGES` at that rate. The bounds keep a busy guest from being
    // paused all the time, and a quiet one from going long without a checkpoint.
    let until_full_s = ran.as_secs_f64() * IDLE_DIRTY_PAGES as f64 / pages.max(1) as f64;
    Duration::from_secs_f64(until_full_s.min(IDLE_INTERVAL_MAX.as_secs_f64())).max(IDLE_INTERVAL_MIN)
}

/// The guest's run since its last pause.
struct GuestRunSincePause {
    since: Instant,
    /// CPU time of its vCPUs at that pause.
    vcpu_times: Vec<Duration>,
    /// Length of that pause as [`CheckpointPacer`] charged it, excluding throttling.
    last_pause: Duration,
    /// Time from sending that epoch to its acknowledgement.
    ack_time: Duration,
    /// Time after which it is paused again even without output.
    idle_limit: Duration,
    /// Time after which it has written as much as can arrive in time; at least the length of a pause.
    dirty_limit: Duration,
}

/// The measurements of earlier epochs, which decide when the next one begins and how long it pauses the guest.
struct EpochSchedule {
    link: LinkSpeedEstimate,
    pacer: CheckpointPacer,
    backpressure_meter: BackpressurePauseMeter,
    /// The time up to which `backpressure_meter` has counted.
    metered_until: Instant,
    run: GuestRunSincePause,
}

impl EpochSchedule {
    fn new(link: LinkSpeedEstimate, guest: &dyn ReplicableGuest) -> Self {
        Self {
            link,
            pacer: CheckpointPacer::default(),
            backpressure_meter: BackpressurePauseMeter::default(),
            metered_until: Instant::now(),
            run: GuestRunSincePause {
                since: Instant::now(),
                vcpu_times: guest.vcpu_times(),
                last_pause: Duration::ZERO,
                ack_time: Duration::ZERO,
                // Nothing has been measured yet, so the first epoch does not wait for output, and no write rate limits
                // the run.
                idle_limit: Duration::ZERO,
                dirty_limit: Duration::MAX,
            },
        }
    }

    /// Leaves out a pause that does not predict the next ones.
    fn skip_pause(&mut self, guest: &dyn ReplicableGuest) {
        self.metered_until = Instant::now();
        self.run.since = Instant::now();
        self.run.vcpu_times = guest.vcpu_times();
    }
}

/// The state of the secondary's trial load of the guest (safety rule 8).
#[derive(Debug, Default, PartialEq, Eq)]
enum TrialStatus {
    #[default]
    Pending,
    Passed,
    /// The guest could not be loaded, for this reason.
    Refused(String),
}

/// One guest in lockstep, on the node that runs it.
pub struct LockstepPrimary {
    session: Arc<PrimarySession>,
}

/// The session with one node that receives the guest: the secondary, or a successor during its copy.
struct PrimarySession {
    services: ReplicationServices,
    guest: Arc<dyn ReplicableGuest>,
    /// Number of this secondary, counting all that the guest has had.
    pair_number: u64,
    header: ControlStreamHeader,
    to: PeerAddress,
    events: mpsc::Sender<VmEvent>,
    /// Cancelled when the log has decided, or the guest is about to end.
    cancel: CancellationToken,
    /// Also cancelled when the secondary is lost.
    lost: CancellationToken,
    connection: OnceCell<ReplicationStreams>,
    /// The log has recorded that the secondary protects the guest.
    is_protecting: watch::Sender<bool>,
    /// A user's limits.
    policy: watch::Sender<LockstepPolicy>,
    /// The secondary was asked to take over the guest.
    takeover_offered: AtomicBool,
    /// The core has been told that the secondary is lost, or will be.
    loss_reported: AtomicBool,
    /// The last epoch that the secondary acknowledged.
    acknowledged_epoch: watch::Sender<u64>,
    /// Number of frames in the secondary's memory.
    delivered_frames: watch::Sender<u64>,
    trial: watch::Sender<TrialStatus>,
    /// Number of epochs that were merged into the next one. The secondary does not count them.
    merged_epochs: AtomicU64,
    /// Position in the guest's console output up to which the secondary has it.
    console_sent: AtomicU64,
    /// The secondary's standby accepts pages.
    standby_ready: watch::Sender<bool>,
    verifier: MemoryVerifier,
    /// Pages that differ on the secondary, to be sent with the next epoch.
    mismatched_pages: Mutex<Vec<u64>>,
    /// The number by which the guest's volumes know the epoch before this session's first.
    base_epoch: u64,
    /// For the initial copy.
    background_limiter: PageSendLimiter,
    /// For epochs and control messages.
    urgent_limiter: PageSendLimiter,
    /// All pages that were sent, and those of the round in progress.
    rounds: Mutex<InitialCopyPageCounts>,
    pair_change: PairChangeState,
    retained_offer: resync::RetainedOfferWatch,
    /// Held while the secondary rebuilds its standby, or the guest is paused for a new pair.
    /// Lock order: this, then any other lock of the session or its connection.
    change_lock: tokio::sync::Mutex<()>,
    /// Changes when the secondary has that standby.
    standby_rebuilt: watch::Sender<()>,
}

/// Page counts of the initial copy, for display.
#[derive(Default)]
struct InitialCopyPageCounts {
    count: u32,
    completed: PrecopyRoundReport,
    current: Arc<PrecopyRoundCounters>,
}

impl LockstepPrimary {
    /// Starts copying. Reports `PairCopied`, and `PeerRefused` or `SessionLost` if the secondary is lost.
    #[must_use]
    pub fn start(params: ReplicationSourceParams) -> Self {
        Self::spawn(PrimarySession::new(params, None), None)
    }

    /// Starts epochs with a secondary that already has the paused guest's state. Reports `PairCopied` once the guest
    /// may run, and a loss as [`Self::start`] does.
    #[must_use]
    pub fn continue_from(params: ReplicationSourceParams, base: PreviousPairFinalEpoch) -> Self {
        let session = PrimarySession { base_epoch: base.epoch, ..PrimarySession::new(params, None) };
        Self::spawn(session, Some(base))
    }

    /// Runs the session in a task of its own. With a `base`, it continues from the previous pair's final epoch.
    fn spawn(session: PrimarySession, base: Option<PreviousPairFinalEpoch>) -> Self {
        let session = Arc::new(session);
        let running = session.clone();
        session.services.spawn(async move {
            // Never cancelled from outside, so that a paused guest is always resumed.
            if let Err(error) = running.run(base).await
                && !running.cancel.is_cancelled()
            {
                // `cancel` means that the session was ended on purpose. Any other failure loses the secondary, and the
                // guest's output stays held until the log has ended the pair (safety rule 10).
                running.report_loss(VmEvent::SessionLost(error.to_string()));
                // Also pauses the guest if too much output piles up until then.
                running.wait_for_decision().await;
            }
        });
        Self { session }
    }

    /// The log has recorded that the secondary protects the guest: from the next epoch on, acknowledged output is
    /// released.
    pub fn set_protected(&self) {
        self.session.is_protecting.send_replace(true);
    }

    /// Applies these limits from here on.
    pub fn set_policy(&self, limits: LockstepPolicy) {
        self.session.policy.send_replace(limits);
    }

    /// False once the secondary is known to be lost.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        !self.session.lost.is_cancelled()
    }

    /// Compares the whole copy with the guest; [`ReplicableGuest::record_verify`] gets the progress.
    pub fn verify(&self) {
        self.session.verify();
    }

    /// Asks the secondary to take over the guest. If it does not, the guest continues here.
    pub fn offer_takeover(&self, reason: &str) {
        // Set first: the secondary stops listening when it accepts, and `report_loss` must then give it time to take
        // over.
        self.session.takeover_offered.store(true, Ordering::Release);
        let session = self.session.clone();
        let reason = reason.to_owned();
        self.session.services.spawn(async move {
            if let Err(error) = session.send_control(&MessageToTarget::HandOff { reason }).await {
                session.report_loss(VmEvent::SessionLost(error.to_string()));
            }
        });
    }

    /// Tells the secondary that the guest does not continue here. No more output may leave.
    pub fn hand_off(&self, reason: &str) {
        self.session.close(MessageToTarget::HandOff { reason: reason.to_owned() });
    }

    /// Ends the session on this side.
    pub fn end(self, reason: &str) {
        self.session.close(MessageToTarget::Abandon { reason: reason.to_owned() });
    }
}

impl PrimarySession {
    /// `bandwidth` limits the initial copy, in bytes per second.
    fn new(params: ReplicationSourceParams, bandwidth: Option<u64>) -> Self {
        let ReplicationSourceParams { services, guest, mut header, to, events } = params;
        let cancel = CancellationToken::new();
        // A secondary with retained memory from one of these pairs needs only the pages written since.
        header.traced_pairs = Some(guest.traces().iter().map(|(pair, _)| pair).collect());

        Self {
            background_limiter: PageSendLimiter::background(&services, to, bandwidth),
            urgent_limiter: PageSendLimiter::urgent(&services, to),
            services,
            // A release of held output names the secondaries that it covers by this number, so the number must exist
            // before anybody can ask for one.
            pair_number: guest.next_secondary_number(),
            guest,
            header,
            to,
            events,
            // As a child token, it also stops all sending when the session is ended on purpose.
            lost: cancel.child_token(),
            cancel,
            connection: OnceCell::new(),
            is_protecting: watch::Sender::new(false),
            policy: watch::Sender::default(),
            takeover_offered: AtomicBool::new(false),
            loss_reported: AtomicBool::new(false),
            acknowledged_epoch: watch::Sender::new(0),
            delivered_frames: watch::Sender::new(0),
            trial: watch::Sender::default(),
            merged_epochs: AtomicU64::new(0),
            console_sent: AtomicU64::new(0),
            standby_ready: watch::Sender::new(false),
            verifier: MemoryVerifier::default(),
            mismatched_pages: Mutex::default(),
            base_epoch: 0,
            rounds: Mutex::default(),
            pair_change: PairChangeState::default(),
            retained_offer: watch::Sender::new(None),
            change_lock: tokio::sync::Mutex::default(),
            standby_rebuilt: watch::Sender::new(()),
        }
    }

    fn verify(&self) {
        self.guest.record_verify(self.verifier.begin(self.header.pages));
    }

    /// True if the secondary has shown that it can load the guest with the devices that it has now.
    fn trial_passed(&self) -> bool {
        *self.trial.borrow() == TrialStatus::Passed
    }

    /// Waits until the trial load has passed.
    async fn wait_for_trial(&self) {
        // The sender lives as long as this.
        let _ = self.trial.subscribe().wait_for(|status| *status == TrialStatus::Passed).await;
    }

    /// Sends a final message and closes the session. Cancelling comes first, so that the closed streams are not
    /// reported as a lost secondary.
    fn close(self: &Arc<Self>, last_message: MessageToTarget) {
        self.cancel.cancel();
        let session = self.clone();
        self.services.spawn(async move {
            if let Some(connection) = session.connection.get() {
                connection.close(&last_message).await;
            }
        });
    }

    /// The secondary is lost: stops sending, and reports it to the core, once.
    fn report_loss(self: &Arc<Self>, event: VmEvent) {
        // If this session only copies to a successor, the event must not end the current pair.
        let event = self.pair_change.map_loss(self.header.op, event);
        self.lost.cancel();
        if self.loss_reported.swap(true, Ordering::AcqRel) {
            return;
        }

        let session = self.clone();
        self.services.spawn(self.cancel.clone().run_until_cancelled_owned(async move {
            if session.takeover_offered.load(Ordering::Acquire) {
                // The secondary was asked to take over. It no longer listens, and may not have asked the log yet.
                // Reporting its loss now would end the pair before it can.
                sleep(OFFER_TIMEOUT).await;
            }
            // If the guest has ended, the secondary is not lost: it then has the only copy.
            if session.guest.is_responsive().await {
                // If the actor is gone, the machine has ended, too.
                let _ = session.events.send(event).await;
            }
        }));
    }

    /// Opens the streams to the secondary, and starts a task that reads its replies. That task reports the secondary as
    /// lost when the replies end.
    async fn connect(self: &Arc<Self>, traffic: PageTraffic) -> Result<()> {
        let (connection, replies) = ReplicationStreams::open(&self.services, &self.to, &self.header, traffic).await?;
        self.connection.set(connection).map_err(|_| ReplicationError::AlreadyConnected)?;
        let listening = self.clone();
        self.services.spawn(self.lost.clone().run_until_cancelled_owned(async move {
            let loss = listening.listen(replies).await;
            listening.report_loss(loss);
        }));
        Ok(())
    }

    /// Sends heartbeats until the secondary is lost or the pair ends. Without them, the secondary would mistake a long
    /// interval between epochs for a dead primary, and take over.
    fn keep_alive(self: &Arc<Self>) {
        let alive = self.clone();
        self.services.spawn(self.lost.clone().run_until_cancelled_owned(async move {
            while alive.send_control(&MessageToTarget::Heartbeat).await.is_ok() {
                sleep(Duration::from_millis(HEARTBEAT_MS)).await;
            }
        }));
    }

    /// Holds the guest's output for this secondary. `after` is the last epoch of the previous pair, or 0.
    async fn hold_output(&self, after: u64) -> GuestResult<()> {
        self.guest.hold_output(self.pair_number, self.to.node, after).await?;
        // For tools that check from the trace events that no output left before its epoch was acknowledged.
        tracing::trace!(
            target: OUTPUT_COMMIT_EVENTS,
            event = "hold_started",
            pair = %self.header.op,
            hold = self.pair_number
        );
        Ok(())
    }

    /// Makes the first copy, and holds the guest's output from then on.
    async fn begin(self: &Arc<Self>) -> Result<LockstepInitialCopy> {
        // The VM is unprotected until epochs start, so most of any retained memory is verified later, during the
        // epochs.
        let copied = self.unless_lost(self.run_initial_copy(resync::RetainedPageCheckTiming::Background)).await?;
        tracing::info!(pair = %self.header.op, pages = self.copied_pages(), "initial copy sent; holding output");

        // The 0 says that the secondary has no epoch from a previous pair.
        self.hold_output(0).await?;
        // Keeps the dirty page reader as this pair's trace, in case the secondary is lost and returns with retained
        // memory.
        self.guest.begin_epochs(self.header.op, &copied.reader);
        // Some retained pages were assumed to be identical without a comparison. So the first epochs compare all
        // of the memory, a part each (safety rule 26).
        if copied.is_unverified {
            self.verify();
        }

        failpoints::at(Failpoint::BeginEpochs).await;
        self.send_control(&MessageToTarget::BeginEpochs).await?;
        self.keep_alive();
        Ok(copied)
    }

    /// Runs epochs until the secondary is lost or the pair ends. Without a `base`, the initial copy comes first.
    async fn run(self: &Arc<Self>, base: Option<PreviousPairFinalEpoch>) -> Result<()> {
        // `PairCopied` tells the VM's state machine that the secondary has a complete epoch, so that it could take
        // over. With a `base` that is true from the start, and `begin_after_pair_change` reports it.
        let mut has_reported_copy = base.is_some();
        let LockstepInitialCopy { reader, pending, link, throttle, .. } = match base {
            Some(base) => self.begin_after_pair_change(base).await?,
            None => self.begin().await?,
        };
        let mut backlog = SecondaryBacklog::new(reader, pending);
        let mut schedule = EpochSchedule::new(link, &*self.guest);
        // From here on, epoch flow control throttles the guest.
        drop(throttle);

        for epoch in 1.. {
            let due = async {
                tokio::select! {
                    biased;
                    request = self.wait_for_pair_change() => Ok(Some(request)),
                    () = self.wait_until_due(&schedule.run, &schedule.pacer) => Ok(None),
                }
            };
            let pair_change = self.unless_lost(due).await?;
            // Flushes the disks while the guest still runs, which shortens the pause.
            self.guest.prepare_pause().await;

            // The guard keeps the secondary's standby from being rebuilt during the pause.
            if let Some((request, _guard)) = pair_change {
                // Keeps the guest paused until the log has decided, or leaves the request for the next epoch to retry.
                self.final_epoch(request, epoch, &mut backlog).await?;
                // The guest runs here again. That pause may have included a wait for the log, so it must not affect the
                // timing of later epochs.
                schedule.skip_pause(&*self.guest);
                continue;
            }

            let ran = schedule.run.since.elapsed();
            let outcome = self.run_epoch(epoch, ran, &schedule.link, &mut backlog).await?;
            let was_sent = outcome.was_sent;
            // Fails if the link throttles the guest more than its user allows.
            self.schedule_next_epoch(&mut schedule, ran, outcome)?;

            // An epoch that was merged into the next leaves the secondary without a complete one.
            if was_sent && !has_reported_copy {
                has_reported_copy = true;
                let _ = self.events.send(VmEvent::PairCopied).await;
            }
        }
        Ok(())
    }

    /// Records an epoch before which the guest ran for `ran`. Fails if the link throttles the guest more than its user
    /// allows.
    fn schedule_next_epoch(&self, schedule: &mut EpochSchedule, ran: Duration, outcome: EpochOutcome) -> Result<()> {
        let EpochOutcome { was_sent, sample, pages, vcpu_times, resumed_at, transfer_time } = outcome;
        self.guest.record_epoch(sample);

        // The pacer makes the guest earn each pause by running, longer if it is busy. Throttled time, in which the
        // guest waited for the link, is not charged as a pause.
        let busy = busiest_vcpu(&schedule.run.vcpu_times, &vcpu_times);
        let last_pause = schedule.pacer.record_pause(ran, busy, sample.paused - sample.throttled);

        // An epoch that was merged into the next was never acknowledged, so it says nothing about the link's speed.
        if was_sent {
            schedule.link.record_transfer(pages, transfer_time);
        }
        schedule.link.set_max_delay(self.latency_max());
        // The next run ends once the guest has written as much as the link carries in time. It still lasts as long as
        // the pause, so that the guest makes progress.
        let dirty_limit = schedule.link.max_run_time(ran, pages).max(last_pause);

        // The meter yields a percentage only once per measuring interval, so one slow epoch does not count on its own.
        let percent_max = self.policy.borrow().max_throttle_percent;
        if let Some(percent) = schedule.backpressure_meter.add(schedule.metered_until.elapsed(), sample.throttled)
            && let Some(percent_max) = percent_max
            && percent > percent_max
        {
            return Err(ReplicationError::ThrottleLimit { percent, percent_max });
        }
        schedule.metered_until = Instant::now();

        schedule.run = GuestRunSincePause {
            since: resumed_at,
            vcpu_times,
            last_pause,
            ack_time: resumed_at.elapsed(),
            idle_limit: idle_interval(ran, pages).min(dirty_limit),
            dirty_limit,
        };
        Ok(())
    }

    /// Waits for the log's decision after the secondary is lost. The guest runs meanwhile, but its output is held; once
    /// too much of it is held, the guest is paused (safety rule 11).
    async fn wait_for_decision(&self) {
        while self.cancel.run_until_cancelled(sleep(IDLE_INTERVAL_MIN)).await.is_some() {
            if self.guest.output_is_full() && self.guest.pause_briefly().await.is_ok() {
                // The session is cancelled when the log has decided. Resuming is safe whatever the decision: if the
                // secondary has taken over, the gate lets no output pass.
                self.cancel.cancelled().await;
                if let Err(error) = self.guest.unpause().await {
                    tracing::warn!(%error, "cannot resume a guest that was paused until the log decides");
                }
                return;
            }
        }
    }

    /// The configured maximum output delay.
    fn latency_max(&self) -> Option<Duration> {
        self.policy.borrow().max_latency_ms.map(|ms| Duration::from_millis(ms.into()))
    }

    /// Waits until the next epoch may and should begin.
    async fn wait_until_due(&self, run: &GuestRunSincePause, pacer: &CheckpointPacer) {
        // First the guest gets its share of time. That depends on how busy it is, so it is recomputed after each sleep.
        loop {
            let ran = run.since.elapsed();
            // A user's limit on the output delay sets the interval. Otherwise the pacer does, which limits the share of
            // time that the guest spends in pauses.
            let wait = match self.latency_max() {
                Some(delay_max) => interval_for_delay(delay_max, run.last_pause, run.ack_time).saturating_sub(ran),
                None => pacer.remaining_run_time(ran, busiest_vcpu(&run.vcpu_times, &self.guest.vcpu_times())),
            };
            // A guest that writes fast is paused sooner, or its epoch would be too large to arrive in time.
            let wait = wait.min(run.dirty_limit.saturating_sub(ran));
            if wait.is_zero() {
                break;
            }
            sleep(wait).await;
        }

        // A running memory verification advances by one part per epoch, so it is reason enough for the next one.
        if self.verifier.is_running() {
            return;
        }
        // Held output needs an epoch to be released. Without any, no client is waiting, and the epoch can come later.
        tokio::select! {
            () = self.guest.wait_for_output() => {}
            () = sleep_until(run.since + run.idle_limit) => return,
        }
        // Output that the guest is about to send can then join the epoch. The wait costs no more than the pause it
        // saves.
        self.guest.wait_until_idle(run.last_pause).await;
    }

    /// Runs the future, unless the secondary is lost or the pair ends first.
    async fn unless_lost<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        self.lost.run_until_cancelled(future).await.unwrap_or(Err(ReplicationError::PairEnded))
    }

    /// Waits until the secondary has all sent pages in its memory.
    async fn wait_for_delivery(&self) -> Result<()> {
        let frames = self.streams()?.frames().await;
        self.send_control(&MessageToTarget::RoundEnd { frames }).await?;
        let _ = self.delivered_frames.subscribe().wait_for(|delivered| *delivered >= frames).await;
        Ok(())
    }

    /// Sends the pages of an epoch. Returns the number of bytes sent.
    async fn send_pages(&self, epoch: u64, set: PageSet, memory: Arc<dyn PagedMemory>) -> Result<u64> {
        self.send_counted(epoch, set, memory, &self.urgent_limiter, Arc::default()).await
    }

    /// Sends the pages of `set` at the rate that `limiter` allows, and adds them to `counters`. Returns the bytes
    /// counted there. `round` only labels the page frames; the receiver ignores it.
    async fn send_counted(
        &self,
        round: u64,
        set: PageSet,
        memory: Arc<dyn PagedMemory>,
        limiter: &PageSendLimiter,
        counters: Arc<PrecopyRoundCounters>,
    ) -> Result<u64> {
        let round = u32::try_from(round).unwrap_or(u32::MAX);
        let streams = &self.streams()?.pages();
        page_stream::send(&self.services.tasks, &self.lost, streams, round, set, memory, &counters, limiter).await?;
        Ok(counters.sent().wire_bytes)
    }

    fn streams(&self) -> Result<&ReplicationStreams> {
        self.connection.get().ok_or(ReplicationError::SecondaryNotConnected)
    }

    async fn send_control(&self, message: &MessageToTarget) -> Result<()> {
        let sending = async { send_message(&mut *self.streams()?.control.lock().await, message).await };
        with_stall_timeout(&self.urgent_limiter, sending).await
    }

    /// Handles the secondary's reply to the checksums that an epoch carried for a part of memory. It compared `pages`
    /// pages. Those in `differ` are wrong in its copy, and are sent again with the next epoch.
    fn on_slice_compared(&self, pages: u64, mut differ: Vec<u64>) {
        // The numbers come from another node, and will be used as indices into a page set.
        differ.retain(|page| *page < self.header.pages);
        if let Some(&first) = differ.first() {
            let pages = differ.len();
            tracing::error!(pages, first, "pages of the secondary differed from the guest's; sending them again");
        }
        // A reply that no checksums were waiting for does not advance the verification.
        if let Some(compared) = self.verifier.record_result(pages, differ.len() as u64) {
            self.guest.record_verify(compared);
        }
        self.mismatched_pages.lock().extend(differ);
    }

    /// Reads the secondary's messages until the session ends. Returns the reason.
    async fn listen(&self, mut replies: RecvStream) -> VmEvent {
        loop {
            let message = match receive_message(&mut replies).await {
                Ok(Some(message)) => message,
                Ok(None) => return VmEvent::SessionLost("the secondary closed the connection".into()),
                Err(error) => return VmEvent::SessionLost(error.to_string()),
            };
            match message {
                MessageToSource::Ready => {
                    self.standby_ready.send_replace(true);
                }
                // This many batches of pages have arrived at the secondary.
                MessageToSource::FramesApplied { frames } => {
                    self.delivered_frames.send_replace(frames);
                }
                MessageToSource::Acknowledged { epoch } => {
                    self.acknowledged_epoch.send_replace(epoch);
                }
                // The result of a trial load, in which the secondary loads the guest into a throwaway machine.
                MessageToSource::TrialEnded { refused } => {
                    self.trial.send_replace(refused.map_or(TrialStatus::Passed, TrialStatus::Refused));
                }
                // A state with a new device needs a trial of its own (safety rule 27).
                MessageToSource::TrialStarted => {
                    self.trial.send_replace(TrialStatus::Pending);
                }
                // The secondary's new standby, built for a changed set of devices, has passed its trial load.
                MessageToSource::StandbyRebuilt => self.standby_rebuilt.send_replace(()),
                // The secondary still has memory from the earlier pair `of`, and has changed the `written` pages since.
                MessageToSource::RetainedMemory { of, written } => {
                    if let Err(error) = self.on_retained_offer(of, written) {
                        return VmEvent::SessionLost(error.to_string());
                    }
                }
                // These pages of its retained memory do not match the digests that it was sent.
                MessageToSource::DigestsCompared { pages } => self.on_digest_reply(pages),
                // It has the device state with which the next pair begins.
                MessageToSource::FinalStateReceived => self.pair_change.record_final_ack(),
                // It has checked a part of its copy against the checksums that came with an epoch.
                MessageToSource::SliceCompared { pages, differ } => self.on_slice_compared(pages, differ),
                MessageToSource::Refused { reason } => {
                    return VmEvent::PeerRefused(format!("the secondary refused: {reason}"));
                }
            }
        }
    }
}
