//! The receiving side: writes pages into the standby's memory, and keeps the device state until it is loaded.
//!
//! Created when a migration is committed, it admits one operation from one source at one generation, and refuses
//! everything else (safety rule 4). Streams that arrive before the standby exists wait. It ends with the migration or
//! pair. A lockstep secondary continues where a migration would end, receiving complete epochs ([`checkpoint`]); the
//! next pair's sink reuses its copy.

mod checkpoint;
mod retained_memory;

use std::{
    ops::ControlFlow,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use pollux_link::{RecvStream, SendStream, VerifiedPeer};
use pollux_state::{
    id::{Generation, OpId, Owner, VmId},
    operation::MigrationReport,
};
use pollux_vm::{
    VmEvent,
    migration_messages::{ControlStreamHeader, MessageToSource, MessageToTarget, PageStreamHeader},
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use checkpoint::{ReceivedEpoch, SecondaryCheckpoint, SecondaryHandoverState, TrialTask};

pub use checkpoint::PreviousPairGuestCopy;

use super::{
    ConsoleLog, PagedMemory, PreviousPairFinalEpoch, ReplicableGuest, ReplicationError, ReplicationServices, Result,
    control_reader::{ControlStreamReader, HEARTBEAT_TIMEOUT_MS, LastSourceContact},
    control_stream::send_message,
    epoch_staging::EpochStagedMemory,
    page_stream::{self, PageFrameFencingToken},
};

/// Maximum time to tell an abandoned owner the reason.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum number of console messages in one epoch: more than enough for the kept part of the output.
const CONSOLE_PARTS_MAX: usize = 16;
/// Maximum number of page streams in one migration.
pub const STREAMS_MAX: u16 = 16;

/// The only session that a sink admits (safety rule 4).
#[derive(Debug, Clone, Copy)]
pub struct ExpectedSourceSession {
    /// The VM to receive.
    pub vm: VmId,
    /// Its migration or pair.
    pub op: OpId,
    pub from: Owner,
    /// The generation of that ownership.
    pub generation: Generation,
}

/// One guest that is being copied to this node.
pub struct ReplicationSink {
    session: Arc<ReplicationSinkSession>,
    /// The destination of its pages, once there is one.
    memory: Option<Arc<dyn PagedMemory>>,
    control: Option<(ControlStreamHeader, SendStream, RecvStream)>,
    streams: Vec<RecvStream>,
}

struct ReplicationSinkSession {
    services: ReplicationServices,
    expected: ExpectedSourceSession,
    events: mpsc::Sender<VmEvent>,
    cancel: CancellationToken,
    /// Cancelled when no more pages are due: a migration has all of them, or the log has a new pair.
    pages_complete: CancellationToken,
    frames: AtomicU64,
    /// When a message or page data last arrived from the source.
    last_contact: watch::Sender<Instant>,
    progress: Notify,
    /// The device state, and when the guest was paused.
    state: Mutex<Option<(Bytes, Instant)>>,
    /// The standby. `None` while it is being started or rebuilt.
    guest: watch::Sender<Option<Arc<dyn ReplicableGuest>>>,
    /// The copy came from an earlier pair: epochs start immediately, with or without a standby.
    is_reused: bool,
    /// Only for a secondary.
    /// Lock order: this, then `guest` or the locks of `staging`.
    checkpoint: Option<tokio::sync::Mutex<SecondaryCheckpoint>>,
    staging: OnceLock<Arc<EpochStagedMemory>>,
    /// The time at which the last epoch was acknowledged, by the clock of the cores.
    acknowledged_at: AtomicU64,
}

/// The state that earlier messages of the control stream leave for the next one.
struct ControlStreamState {
    /// Epochs have begun: pages are staged, and a silent source counts as lost.
    in_lockstep: bool,
    /// The source may add devices in lockstep: see [`ReceivedEpoch::may_hotplug`].
    may_hotplug: bool,
    /// Console output that belongs to the next epoch, and counts only once that is complete.
    console: Vec<ConsoleLog>,
    trial: Option<TrialTask>,
}

/// The time at which a guest was paused whose source had measured `pause_ms` when its state `arrived`.
fn paused_since(arrived: Instant, pause_ms: u32) -> Instant {
    arrived.checked_sub(Duration::from_millis(pause_ms.into())).unwrap_or(arrived)
}

/// Refuses a source.
pub fn refuse(mut send: SendStream, reason: &'static str) {
    tracing::warn!(reason, "a migration was refused");
    let message = MessageToSource::Refused { reason: reason.to_owned() };
    // A source that cannot be told learns it from the log.
    #[expect(clippy::disallowed_methods, reason = "ends by itself: one small message, with an idle timeout")]
    tokio::spawn(async move {
        let _ = send_message(&mut send, &message).await;
        let _ = send.finish();
    });
}

impl ReplicationSink {
    /// Admits a migration. Reports `SourceConnected`, then `AllReceived`, `PeerAbandoned` or `SessionLost`.
    #[must_use]
    pub fn new(services: ReplicationServices, expected: ExpectedSourceSession, events: mpsc::Sender<VmEvent>) -> Self {
        Self::admit(services, expected, events, None)
    }

    /// Like [`Self::new`], for a pair: the copy is kept up to date by epochs. Reports `SourceConnected`, then
    /// `OwnerLost`.
    #[must_use]
    pub fn for_pair(
        services: ReplicationServices,
        expected: ExpectedSourceSession,
        events: mpsc::Sender<VmEvent>,
    ) -> Self {
        Self::admit(services, expected, events, Some(SecondaryCheckpoint::default()))
    }

    /// Like [`Self::for_pair`], but reuses the copy from the previous pair.
    #[must_use]
    pub fn for_next_pair(
        services: ReplicationServices,
        expected: ExpectedSourceSession,
        events: mpsc::Sender<VmEvent>,
        PreviousPairGuestCopy { memory, state, paused_at }: PreviousPairGuestCopy,
    ) -> Self {
        let mut sink = Self::admit(services, expected, events, Some(SecondaryCheckpoint::reused(state, paused_at)));
        // The copy protects the guest already, so even the first pages are staged.
        let staging = sink.session.staging.get_or_init(|| Arc::new(EpochStagedMemory::new(memory.clone())));
        staging.begin_epochs();
        sink.memory = Some(memory);
        sink
    }

    /// Creates a sink that accepts only the `expected` source. `copy` is the checkpoint of a lockstep secondary, and
    /// `None` for a migration.
    fn admit(
        services: ReplicationServices,
        expected: ExpectedSourceSession,
        events: mpsc::Sender<VmEvent>,
        copy: Option<SecondaryCheckpoint>,
    ) -> Self {
        let session = Arc::new(ReplicationSinkSession {
            services,
            expected,
            events,
            cancel: CancellationToken::new(),
            pages_complete: CancellationToken::new(),
            frames: AtomicU64::new(0),
            last_contact: watch::Sender::new(Instant::now()),
            progress: Notify::new(),
            state: Mutex::new(None),
            guest: watch::Sender::default(),
            // Only a checkpoint from the previous pair can be complete before anything has arrived.
            is_reused: copy.as_ref().is_some_and(SecondaryCheckpoint::is_complete),
            checkpoint: copy.map(tokio::sync::Mutex::new),
            staging: OnceLock::new(),
            acknowledged_at: AtomicU64::new(0),
        });
        Self { session, memory: None, control: None, streams: Vec::new() }
    }

    /// True if it belongs to this operation.
    #[must_use]
    pub fn is_for(&self, op: OpId) -> bool {
        self.session.expected.op == op
    }

    /// True if its copy is kept up to date by epochs, or may be later.
    #[must_use]
    pub fn is_lockstep(&self) -> bool {
        self.session.checkpoint.is_some()
    }

    /// Admits or refuses the source's control stream.
    pub fn accept_control_stream(
        &mut self,
        peer: VerifiedPeer,
        header: ControlStreamHeader,
        send: SendStream,
        recv: RecvStream,
    ) {
        let expected = self.session.expected;
        // The log names one operation and one owner. The header is only a claim, so the authenticated peer must be that
        // owner's node, too.
        if header.op != expected.op || header.from != expected.from || peer.node != expected.from.node {
            return refuse(send, "another migration is expected here");
        }
        // The pages of a former owner would overwrite newer memory (safety rule 4).
        if header.generation != expected.generation {
            return refuse(send, "the generation does not match this migration");
        }
        // `self.control` is set if another control stream is already waiting for the standby.
        if header.streams == 0 || header.streams > STREAMS_MAX || self.control.is_some() {
            return refuse(send, "the stream header is invalid");
        }

        // The stream waits here until there is memory for the pages; `begin` serves it then.
        self.control = Some((header, send, recv));
        let session = self.session.clone();
        self.session.spawn(async move { session.notify(VmEvent::SourceConnected).await });
        self.begin();
    }

    /// Admits one of its page streams. A stream of another operation or node is dropped, as is one beyond the limit of
    /// waiting streams. The generation is checked later, in every page frame (safety rule 4).
    pub fn accept_page_stream(&mut self, peer: VerifiedPeer, header: PageStreamHeader, recv: RecvStream) {
        let is_expected = header.op == self.session.expected.op && peer.node == self.session.expected.from.node;
        if is_expected && self.streams.len() < usize::from(STREAMS_MAX) {
            self.streams.push(recv);
            self.begin();
        }
    }

    /// The standby exists.
    pub fn attach_standby(&mut self, guest: Arc<dyn ReplicableGuest>) {
        self.memory.get_or_insert_with(|| guest.memory());
        self.session.guest.send_replace(Some(guest));
        self.begin();
    }

    /// Takes the device state once everything has arrived, with the time at which the guest was paused: in a pair, the
    /// guest that resumes here.
    #[must_use]
    pub fn device_state(&mut self) -> Option<(Bytes, Instant)> {
        self.session.state.lock().take()
    }

    /// How long the primary has been unresponsive, if that is why it counts as lost. `None`: it was just in contact,
    /// and is handing the guest over.
    #[must_use]
    pub fn unresponsive_for(&self) -> Option<Duration> {
        let elapsed = self.session.last_contact.borrow().elapsed();
        (elapsed >= Duration::from_millis(HEARTBEAT_TIMEOUT_MS)).then_some(elapsed)
    }

    /// Accepts no further epoch. When this returns, none is acknowledged any more, and the device state is that of the
    /// last complete one.
    pub async fn close(&self) {
        let state = self.session.close().await.and_then(|copy| copy.for_takeover());
        *self.session.state.lock() = state;
    }

    /// This node has become the owner as a successor. Like [`Self::close`], but the device state is the one that was
    /// handed over. Returns the beginning of the next pair, and the event with the measurements; `None`: nothing was
    /// handed over.
    pub async fn promote(&self) -> Option<(PreviousPairFinalEpoch, VmEvent)> {
        let SecondaryHandoverState { epoch, state, report, received_at: at, paused_at } =
            self.session.close().await?.take_final_state()?;
        // Ends the session's tasks, so that no page arrives once the guest runs here.
        self.session.cancel.cancel();
        *self.session.state.lock() = Some((state, paused_at));
        // `paused_guest_reader` is only for a guest that the previous session paused on this node. This one is yet to
        // be loaded.
        Some((PreviousPairFinalEpoch { epoch, paused_guest_reader: None }, VmEvent::AllReceived { report, at }))
    }

    /// This node is the next pair's secondary: ends the session and returns the copy, or `None` if it is incomplete.
    pub async fn into_copy(self) -> Option<PreviousPairGuestCopy> {
        // Closing first puts every acknowledged epoch into the memory, so that it matches the device state.
        let state = self.session.close().await.and_then(|copy| copy.for_takeover());
        self.session.cancel.cancel();
        let (state, paused_at) = state?;
        Some(PreviousPairGuestCopy { memory: self.memory?, state, paused_at })
    }

    /// Ends the migration or pair on this side.
    pub fn end(self, reason: &str) {
        tracing::debug!(reason, "the target's session has ended");
        self.session.cancel.cancel();
        // The next standby may reuse this memory, and cancelled tasks do not stop at once. Closing the staging area
        // blocks their writes.
        if let Some(staging) = self.session.staging.get() {
            staging.close();
        }
    }

    /// Serves the streams that have arrived, once there is memory for their pages.
    fn begin(&mut self) {
        let Some(memory) = &self.memory else { return };
        for recv in self.streams.drain(..) {
            let session = self.session.clone();
            // On a secondary, pages pass through a buffer that keeps incomplete epochs out of the memory.
            let memory = self.session.page_destination(memory);
            self.session.spawn(session.receive_pages(recv, memory));
        }

        if let Some((header, send, recv)) = self.control.take() {
            // This can be checked only now: the stream may have arrived before the standby existed.
            if header.pages != memory.pages() {
                return refuse(send, "the guest's memory has a different size here");
            }
            // Not cancelled from outside, so that it can close its stream in an orderly way.
            self.session.services.spawn(self.session.clone().run_control_stream(header, send, recv));
        }
    }
}

impl ReplicationSinkSession {
    /// Runs a task until the session ends.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.services.spawn(self.cancel.clone().run_until_cancelled_owned(task));
    }

    /// Writes the pages of one stream to `memory`, and counts its frames for [`Self::wait_for_frames`].
    async fn receive_pages(self: Arc<Self>, recv: RecvStream, memory: Arc<dyn PagedMemory>) {
        let ExpectedSourceSession { vm, op, generation, .. } = self.expected;
        // Every batch of pages must carry these values, so that a late one from another session is rejected (safety
        // rule 4).
        let fence = PageFrameFencingToken { vm, op, generation };
        // Page data counts as a sign of life, like a heartbeat.
        let on_data = || {
            self.last_contact.send_replace(Instant::now());
        };
        let on_frame = || {
            self.frames.fetch_add(1, Ordering::AcqRel);
            self.progress.notify_one();
        };

        // `self.pages_complete` is cancelled when no more pages are due. A later one could overwrite memory that the
        // guest uses.
        let receiving = page_stream::receive(recv, fence, memory, self.guest.subscribe(), on_data, on_frame);
        if let Some(Err(why)) = self.pages_complete.run_until_cancelled(receiving).await {
            self.report_loss(why).await;
        }
    }

    /// Serves the control stream until it or the session ends, and reports a failure.
    async fn run_control_stream(self: Arc<Self>, header: ControlStreamHeader, mut send: SendStream, recv: RecvStream) {
        let serving = self.serve_control(&header, &mut send, recv);
        if let Some(Err(why)) = self.cancel.run_until_cancelled(serving).await {
            if self.checkpoint.is_some() {
                // This is a lockstep secondary. A live primary can show the reason to the user; a dead one must not
                // delay the takeover, hence the timeout.
                let refusal = MessageToSource::Refused { reason: why.to_string() };
                let _ = timeout(CLOSE_TIMEOUT, send_message(&mut send, &refusal)).await;
            }
            self.report_loss(why).await;
        }
        // An orderly end: a source that has handed over must not mistake it for a lost connection.
        let _ = send.finish();
    }

    async fn notify(&self, event: VmEvent) {
        // If nobody listens, the session has ended.
        let _ = self.events.send(event).await;
    }

    async fn report_loss(&self, why: ReplicationError) {
        self.report_loss_as(why.to_string(), VmEvent::SessionLost).await;
    }

    /// Reports the loss of the source: for a pair, with the time of the last acknowledgement; for a migration, with
    /// `event`. A takeover must wait until the primary's fence has expired, and that time counts from this
    /// acknowledgement (safety rule 11).
    async fn report_loss_as(&self, reason: String, event: impl FnOnce(String) -> VmEvent) {
        let event = match &self.checkpoint {
            Some(_) => VmEvent::OwnerLost { reason, acknowledged_at: self.acknowledged_at.load(Ordering::Acquire) },
            None => event(reason),
        };
        self.notify(event).await;
    }

    /// The destination for received pages; for a secondary, the staging area.
    fn page_destination(&self, memory: &Arc<dyn PagedMemory>) -> Arc<dyn PagedMemory> {
        if self.checkpoint.is_none() {
            return memory.clone();
        }
        self.staging.get_or_init(|| Arc::new(EpochStagedMemory::new(memory.clone()))).clone()
    }

    /// The standby. Fails while it is being rebuilt, or is still starting for a copy from the previous pair.
    fn standby(&self) -> Result<Arc<dyn ReplicableGuest>> {
        self.guest.borrow().clone().ok_or(ReplicationError::NoStandby)
    }

    /// Waits until the pages of this many frames are in memory: the page streams may lag behind the control stream.
    async fn wait_for_frames(&self, frames: u64) {
        while self.frames.load(Ordering::Acquire) < frames {
            self.progress.notified().await;
        }
    }

    /// Waits for data, failing if a lockstep primary times out. An initial copy or a migration has no timeout.
    async fn with_heartbeat_timeout<T>(
        &self,
        in_lockstep: bool,
        contact: &LastSourceContact,
        future: impl Future<Output = T>,
    ) -> Result<T> {
        if !in_lockstep {
            return Ok(future.await);
        }
        tokio::select! {
            biased;
            output = future => Ok(output),
            why = contact.wait_for_timeout() => Err(why),
        }
    }

    /// Reports the standby ready once its network is, then handles the source's messages.
    async fn serve_control(&self, header: &ControlStreamHeader, send: &mut SendStream, recv: RecvStream) -> Result<()> {
        // A copy from the previous pair needs no initial copy, and must accept epochs even before its standby exists.
        if !self.is_reused {
            self.standby()?.wait_until_reachable().await;
            // Retained memory is offered to the source, or zeroed if the source knows nothing of such memory.
            self.offer_retained_memory(send, header.traced_pairs.as_deref()).await?;
        }
        send_message(send, &MessageToSource::Ready).await?;

        let mut reader = ControlStreamReader::spawn(&self.services, self.last_contact.clone(), recv);
        let mut stream = ControlStreamState {
            in_lockstep: self.is_reused,
            // A primary of the previous release cannot add devices in lockstep. It is recognised by sending no traces.
            may_hotplug: header.traced_pairs.is_some(),
            console: Vec::new(),
            trial: None,
        };
        loop {
            let contact = reader.last_contact();
            // A trial load into a throwaway machine may run alongside the epochs. Its result comes first, because
            // epochs pile up unapplied until it is handled.
            let next = tokio::select! {
                biased;
                tried = checkpoint::wait_for_trial(&mut stream.trial) => {
                    self.finish_trial(send, tried).await?;
                    continue;
                }
                next = self.with_heartbeat_timeout(stream.in_lockstep, &contact, reader.next()) => next??,
            };
            // A source that ends on purpose says so in a last message.
            let Some((message, state)) = next else { return Err(ReplicationError::SourceClosed) };
            if self.handle_message(send, &mut stream, &contact, message, state).await?.is_break() {
                return Ok(());
            }
        }
    }

    /// Handles one message, and the device `state` that came with it. Breaks after the source's last message. Pages
    /// travel on other streams, so a message that depends on them names the number of page `frames` to wait for.
    async fn handle_message(
        &self,
        send: &mut SendStream,
        stream: &mut ControlStreamState,
        contact: &LastSourceContact,
        message: MessageToTarget,
        state: Bytes,
    ) -> Result<ControlFlow<()>> {
        match message {
            MessageToTarget::Complete { frames, report, .. } => self.complete_migration(frames, report, state).await,
            MessageToTarget::RoundEnd { frames } => {
                self.with_heartbeat_timeout(stream.in_lockstep, contact, self.wait_for_frames(frames)).await?;
                send_message(send, &MessageToSource::FramesApplied { frames }).await?;
            }
            MessageToTarget::Console { start, bytes } => self.accept_console(stream, ConsoleLog { start, bytes })?,
            // The source gives up the session, or asks this node to take over. Either way the log decides what follows.
            MessageToTarget::Abandon { reason } | MessageToTarget::HandOff { reason } => {
                // `PeerAbandoned` is for a migration. In a pair, the event is `OwnerLost`.
                self.report_loss_as(reason, VmEvent::PeerAbandoned).await;
                return Ok(ControlFlow::Break(()));
            }
            // The initial copy is over. From here on, pages are buffered until their epoch is complete, and a silent
            // source counts as lost.
            MessageToTarget::BeginEpochs => {
                self.staging.get().ok_or(ReplicationError::UnexpectedLockstep)?.begin_epochs();
                stream.in_lockstep = true;
            }
            MessageToTarget::Heartbeat => {}
            MessageToTarget::TrialLoad { frames, .. } => self.run_first_trial(send, frames, state).await?,
            MessageToTarget::Epoch { epoch, frames, is_state_delta, checksums, clock, .. } => {
                let arrived = Instant::now();
                send.keep_link_queue_short();
                // The sender may die in the middle.
                self.with_heartbeat_timeout(true, contact, self.wait_for_frames(frames)).await?;
                if let Ok(standby) = self.standby() {
                    // Lets this node correct the guest's clock after a failover. The standby is missing while it is
                    // being replaced, and epochs continue without it.
                    standby.inherit_clock_target(clock, arrived);
                }
                let console = std::mem::take(&mut stream.console);
                let received = ReceivedEpoch { epoch, state, is_state_delta, console, may_hotplug: stream.may_hotplug };
                self.accept_epoch(send, received, checksums, &mut stream.trial).await?;
            }
            // The guest is paused for a change of its pair, and this is the state for this node's next role.
            MessageToTarget::FinalState { epoch, frames, report, .. } => {
                self.with_heartbeat_timeout(stream.in_lockstep, contact, self.wait_for_frames(frames)).await?;
                self.accept_final_state(send, epoch, state, report).await?;
            }
            // Hashes of the guest's pages, to find out which pages of this node's retained memory are out of date.
            MessageToTarget::Digests { first, digests } => self.compare_digests(send, first, digests).await?,
            // A device is being added or removed, and the standby must be replaced by one that matches.
            MessageToTarget::RebuildStandby(devices) => {
                // A trial of the old standby says nothing about the new one.
                stream.trial = None;
                self.rebuild_standby(devices).await?;
            }
            // The log has a new pair. The source is not lost, so the end of its page streams must not be reported.
            MessageToTarget::PairChanged => {
                self.pages_complete.cancel();
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Waits for the last pages of a migration, and tells the core that the copy is complete.
    async fn complete_migration(&self, frames: u64, report: MigrationReport, state: Bytes) {
        let since = paused_since(Instant::now(), report.pause_ms);
        self.wait_for_frames(frames).await;

        // From here on the memory belongs to the guest, and no late page may overwrite it.
        self.pages_complete.cancel();
        *self.state.lock() = Some((state, since));
        let at = (self.services.now)();
        self.notify(VmEvent::AllReceived { report, at }).await;
    }

    /// Takes console output of the guest. Before lockstep begins, it goes straight to the standby. In lockstep it waits
    /// for its epoch: after a failover, the guest would not remember output of an incomplete one.
    fn accept_console(&self, stream: &mut ControlStreamState, log: ConsoleLog) -> Result<()> {
        if !stream.in_lockstep {
            self.standby()?.prepend_console(&log);
            return Ok(());
        }
        // Bounds the memory that a faulty source can use up. A correct one sends fewer parts per epoch.
        if stream.console.len() >= CONSOLE_PARTS_MAX {
            return Err(ReplicationError::ConsoleOverflow);
        }
        stream.console.push(log);
        Ok(())
    }

    /// Trial-loads the initial copy. The source sends no pages until it has the result (safety rule 8).
    async fn run_first_trial(&self, send: &mut SendStream, frames: u64, state: Bytes) -> Result<()> {
        self.wait_for_frames(frames).await;
        let result = self.standby()?.try_state(state).await;
        let refused = self.trial_error(result).map(|why| why.to_string());
        send_message(send, &MessageToSource::TrialEnded { refused }).await
    }
}
