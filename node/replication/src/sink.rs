//! The sink: writes received pages into the standby's memory, and keeps the device state until it is loaded.
//!
//! Made when the log has decided on a move: it admits one operation, from one source, at one generation, and refuses
//! everything else (safety rule 4). Streams that arrive before the standby exists wait. It ends with the move or the
//! pair. A secondary in lockstep continues where a move would end, and receives whole epochs ([`copy`]); the sink of
//! the next pair goes on with its copy.

mod copy;
mod remnant;

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pollux_link::{Peer, RecvStream, SendStream};
use pollux_state::id::{Generation, OpId, Owner, VmId};
use pollux_vm::{
    Event,
    message::{Greeting, StreamGreeting, ToSource, ToTarget},
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use copy::{Copy, Last, Whole};

pub use copy::Kept;

use super::{
    Base, ConsoleLog, GuestState, Memory, ReplicationError, Result, Services,
    control::send_message,
    hearing::{Heard, Hearing, SILENCE_MS_MAX},
    pages::{self, Fence},
    staging::Staging,
};

/// Maximum time to tell an abandoned owner the reason, in milliseconds.
const FAREWELL_MS_MAX: u64 = 50;
/// Maximum number of console messages in one epoch: more than enough for the kept part of the output.
const CONSOLE_PARTS_MAX: usize = 16;
/// Maximum number of page streams in one move.
pub const STREAMS_MAX: u16 = 16;

/// One guest that is being copied to this node.
pub struct Sink {
    gathering: Arc<Gathering>,
    /// The destination of its pages, once there is one.
    memory: Option<Arc<dyn Memory>>,
    control: Option<(Greeting, SendStream, RecvStream)>,
    streams: Vec<RecvStream>,
}

struct Gathering {
    services: Services,
    vm: VmId,
    op: OpId,
    from: Owner,
    generation: Generation,
    events: mpsc::Sender<Event>,
    cancel: CancellationToken,
    /// Cancelled when every page has arrived: from then on the memory belongs to the guest.
    pages: CancellationToken,
    frames: AtomicU64,
    /// The time at which the source was last heard, by a message or a part of a page.
    heard: watch::Sender<Instant>,
    progress: Notify,
    /// The device state, and the time since which the guest stands still.
    state: Mutex<Option<(Bytes, Instant)>>,
    /// The standby, once it exists.
    guest: watch::Sender<Option<Arc<dyn GuestState>>>,
    /// The copy came from an earlier pair: epochs begin at once, and with or without a standby.
    is_kept: bool,
    /// Only for a secondary.
    /// Lock order: this, then `guest` or the locks of `staging`.
    copy: Option<tokio::sync::Mutex<Copy>>,
    staging: OnceLock<Arc<Staging>>,
    /// The time at which the last epoch was acknowledged, by the clock of the cores.
    acknowledged_at: AtomicU64,
}

/// Refuses a source.
pub fn refuse(mut send: SendStream, reason: &'static str) {
    tracing::warn!(reason, "a move was refused");
    let message = ToSource::Refused { reason: reason.to_owned() };
    // A source that cannot be told learns it from the log.
    #[expect(
        clippy::disallowed_methods,
        reason = "ends by itself: one small message on a stream with an idle timeout"
    )]
    tokio::spawn(async move {
        let _ = send_message(&mut send, &message).await;
        let _ = send.finish();
    });
}

impl Sink {
    /// Admits the move `op` of `vm` by `from`, the owner at `generation`. Reports `SourceConnected`, then
    /// `AllReceived`, `PeerAbandoned` or `SessionLost`.
    #[must_use]
    pub fn new(
        services: Services,
        vm: VmId,
        op: OpId,
        from: Owner,
        generation: Generation,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self::admit(services, vm, op, from, generation, events, None)
    }

    /// Like [`Self::new`], for a pair: the copy is kept up to date by epochs. Reports `SourceConnected`, then
    /// `OwnerLost`.
    #[must_use]
    pub fn of_pair(
        services: Services,
        vm: VmId,
        op: OpId,
        from: Owner,
        generation: Generation,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self::admit(services, vm, op, from, generation, events, Some(Copy::default()))
    }

    /// Like [`Self::of_pair`], for a pair that follows another: it goes on with the copy that was `kept` of that.
    #[must_use]
    pub fn of_next_pair(
        services: Services,
        (vm, op, from, generation): (VmId, OpId, Owner, Generation),
        events: mpsc::Sender<Event>,
        kept: Kept,
    ) -> Self {
        let (memory, copy) = Copy::of(kept);
        let mut sink = Self::admit(services, vm, op, from, generation, events, Some(copy));
        sink.gathering.staging.get_or_init(|| Arc::new(Staging::new(memory.clone()))).begin_epochs();
        sink.memory = Some(memory);
        sink
    }

    fn admit(
        services: Services,
        vm: VmId,
        op: OpId,
        from: Owner,
        generation: Generation,
        events: mpsc::Sender<Event>,
        copy: Option<Copy>,
    ) -> Self {
        let gathering = Arc::new(Gathering {
            services,
            vm,
            op,
            from,
            generation,
            events,
            cancel: CancellationToken::new(),
            pages: CancellationToken::new(),
            frames: AtomicU64::new(0),
            heard: watch::Sender::new(Instant::now()),
            progress: Notify::new(),
            state: Mutex::new(None),
            guest: watch::Sender::default(),
            is_kept: copy.as_ref().is_some_and(Copy::is_whole),
            copy: copy.map(tokio::sync::Mutex::new),
            staging: OnceLock::new(),
            acknowledged_at: AtomicU64::new(0),
        });
        Self { gathering, memory: None, control: None, streams: Vec::new() }
    }

    /// True if it belongs to this operation.
    #[must_use]
    pub fn is_for(&self, op: OpId) -> bool {
        self.gathering.op == op
    }

    /// True if its copy is kept up to date by epochs, or may be later.
    #[must_use]
    pub fn is_of_pair(&self) -> bool {
        self.gathering.copy.is_some()
    }

    /// Admits or refuses the source's control stream.
    pub fn control(&mut self, peer: Peer, greeting: Greeting, send: SendStream, recv: RecvStream) {
        let expected = &self.gathering;
        if greeting.op != expected.op || greeting.from != expected.from || peer.node != expected.from.node {
            return refuse(send, "another move is expected here");
        }
        if greeting.generation != expected.generation {
            return refuse(send, "the generation is not the one this move was decided for");
        }
        if greeting.streams == 0 || greeting.streams > STREAMS_MAX || self.control.is_some() {
            return refuse(send, "the greeting is invalid");
        }
        self.control = Some((greeting, send, recv));
        let gathering = expected.clone();
        gathering.clone().spawn(async move { gathering.tell(Event::SourceConnected).await });
        self.begin();
    }

    /// Admits one of its page streams.
    pub fn pages(&mut self, peer: Peer, greeting: StreamGreeting, recv: RecvStream) {
        let expected = greeting.op == self.gathering.op && peer.node == self.gathering.from.node;
        if expected && self.streams.len() < usize::from(STREAMS_MAX) {
            self.streams.push(recv);
            self.begin();
        }
    }

    /// The standby exists.
    pub fn guest_is_ready(&mut self, guest: Arc<dyn GuestState>) {
        self.memory.get_or_insert_with(|| guest.memory());
        self.gathering.guest.send_replace(Some(guest));
        self.begin();
    }

    /// Takes the device state once everything has arrived, with the time since which the guest stands still: in a pair, the
    /// one that continues here.
    #[must_use]
    pub fn device_state(&mut self) -> Option<(Bytes, Instant)> {
        self.gathering.state.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// The silence of an owner in lockstep, if that is why it counts as lost. `None`: it was heard a moment ago, and hands the
    /// guest over.
    #[must_use]
    pub fn silence(&self) -> Option<Duration> {
        let silence = self.gathering.heard.borrow().elapsed();
        (silence >= Duration::from_millis(SILENCE_MS_MAX)).then_some(silence)
    }

    /// Accepts no further epoch. When this returns, none is acknowledged any more, and the device state is that of the
    /// last complete one.
    pub async fn close(&self) {
        let state = self.gathering.close().await.and_then(|copy| copy.for_takeover());
        *self.gathering.state.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }

    /// This node has become the owner as a successor. Like [`Self::close`], but the device state is the one that was handed over. Returns
    /// the beginning of the next pair, and the event with the measurements; `None`: nothing was handed over.
    pub async fn step_up(&self) -> Option<(Base, Event)> {
        let Last { epoch, state, report, at, since } = self.gathering.close().await?.take_last()?;
        self.gathering.cancel.cancel();
        *self.gathering.state.lock().unwrap_or_else(PoisonError::into_inner) = Some((state, since));
        Some((Base { epoch, halted: None }, Event::AllReceived { report, at }))
    }

    /// This node is the secondary of the next pair: ends the session, and returns the copy. `None`: it is not whole.
    pub async fn keep(self) -> Option<Kept> {
        let state = self.gathering.close().await.and_then(|copy| copy.for_takeover());
        self.gathering.cancel.cancel();
        let (state, since) = state?;
        Some(Kept { memory: self.memory?, state, since })
    }

    /// Ends the move on this side.
    pub fn end(self, reason: &str) {
        tracing::debug!(reason, "the target's session has ended");
        self.gathering.cancel.cancel();
        // Its memory may be the next standby's.
        self.gathering.staging.get().into_iter().for_each(|staging| staging.shut());
    }

    /// Serves the streams that have arrived, once there is memory for their pages.
    fn begin(&mut self) {
        let Some(memory) = &self.memory else { return };
        for recv in self.streams.drain(..) {
            let (gathering, memory) = (self.gathering.clone(), self.gathering.staged(memory));
            let fence = Fence { vm: gathering.vm, op: gathering.op, generation: gathering.generation };
            gathering.clone().spawn(async move {
                let heard = || {
                    gathering.heard.send_replace(Instant::now());
                };
                let arrived = || {
                    gathering.frames.fetch_add(1, Ordering::AcqRel);
                    gathering.progress.notify_one();
                };
                let receiving =
                    gathering.pages.run_until_cancelled(pages::receive(recv, fence, memory, heard, arrived));
                if let Some(Err(why)) = receiving.await {
                    gathering.lost(why).await;
                }
            });
        }
        if let Some((greeting, send, recv)) = self.control.take() {
            if greeting.pages != memory.pages() {
                return refuse(send, "the guest's memory has another size here");
            }
            let gathering = self.gathering.clone();
            self.gathering.services.spawn(async move {
                let mut send = send;
                let conversation = gathering.converse(&greeting, &mut send, recv);
                if let Some(Err(why)) = gathering.cancel.run_until_cancelled(conversation).await {
                    if gathering.copy.is_some() {
                        // A living owner can show it to people. Otherwise the log is the only other source.
                        let farewell = ToSource::Refused { reason: why.to_string() };
                        let told = send_message(&mut send, &farewell);
                        let _ = timeout(Duration::from_millis(FAREWELL_MS_MAX), told).await;
                    }
                    gathering.lost(why).await;
                }
                // An orderly end: a source that has handed over must not mistake it for a lost connection.
                let _ = send.finish();
            });
        }
    }
}

impl Gathering {
    fn spawn(self: Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        self.services.spawn(self.cancel.clone().run_until_cancelled_owned(task));
    }

    async fn tell(&self, event: Event) {
        // If nobody listens, the session has ended.
        let _ = self.events.send(event).await;
    }

    async fn lost(&self, why: ReplicationError) {
        self.lost_or(why.to_string(), Event::SessionLost).await;
    }

    /// Reports the loss of the source: for a pair, with the time until which its output may still leave; for a move,
    /// with `event`.
    async fn lost_or(&self, why: String, event: impl FnOnce(String) -> Event) {
        let event = match &self.copy {
            Some(_) => Event::OwnerLost { why, last: self.acknowledged_at.load(Ordering::Acquire) },
            None => event(why),
        };
        self.tell(event).await;
    }

    /// The destination for received pages; for a secondary, the staging area.
    fn staged(&self, memory: &Arc<dyn Memory>) -> Arc<dyn Memory> {
        if self.copy.is_none() {
            return memory.clone();
        }
        self.staging.get_or_init(|| Arc::new(Staging::new(memory.clone()))).clone()
    }

    /// The standby. Only a copy that was kept is served before there is one.
    fn standby(&self) -> Result<Arc<dyn GuestState>> {
        self.guest.borrow().clone().ok_or(ReplicationError::NoStandby)
    }

    /// Waits until the pages of this many frames are in memory: the page streams may lag behind the control stream.
    async fn have(&self, frames: u64) {
        while self.frames.load(Ordering::Acquire) < frames {
            self.progress.notified().await;
        }
    }

    /// Waits for something from an owner in lockstep, unless that falls silent. A source that copies or moves may take
    /// its time.
    async fn unless_silent<T>(&self, by_epochs: bool, last: &Heard, coming: impl Future<Output = T>) -> Result<T> {
        if !by_epochs {
            return Ok(coming.await);
        }
        tokio::select! {
            biased;
            came = coming => Ok(came),
            why = last.silence() => Err(why),
        }
    }

    /// Tells the source that the standby is ready, once its network would let it be heard, then handles the source's
    /// messages.
    async fn converse(&self, greeting: &Greeting, send: &mut SendStream, recv: RecvStream) -> Result<()> {
        if !self.is_kept {
            self.standby()?.until_reachable().await;
            self.offer_remnant(send, greeting.traces.as_deref()).await?;
        }
        send_message(send, &ToSource::Ready).await?;
        let mut hearing = Hearing::begin(&self.services, self.heard.clone(), recv);
        let (mut by_epochs, mut said, mut trial) = (self.is_kept, Vec::new(), None);
        loop {
            let last = hearing.last();
            let next = tokio::select! {
                biased;
                tried = copy::end_of(&mut trial) => {
                    self.has_been_tried(send, tried).await?;
                    continue;
                }
                next = self.unless_silent(by_epochs, &last, hearing.next()) => next??,
            };
            let Some((message, state)) = next else { return Err(ReplicationError::SourceClosed) };
            match message {
                ToTarget::Complete { frames, report, .. } => {
                    let arrived = Instant::now();
                    let since = arrived.checked_sub(Duration::from_millis(report.pause_ms.into())).unwrap_or(arrived);
                    self.have(frames).await;
                    self.pages.cancel();
                    *self.state.lock().unwrap_or_else(PoisonError::into_inner) = Some((state, since));
                    let at = (self.services.now)();
                    self.tell(Event::AllReceived { report, at }).await;
                }
                ToTarget::RoundEnd { frames } => {
                    self.unless_silent(by_epochs, &hearing.last(), self.have(frames)).await?;
                    send_message(send, &ToSource::Landed { frames }).await?;
                }
                ToTarget::Console { start, bytes } if by_epochs => {
                    if said.len() >= CONSOLE_PARTS_MAX {
                        return Err(ReplicationError::ConsoleOverflow);
                    }
                    said.push(ConsoleLog { start, bytes });
                }
                ToTarget::Console { start, bytes } => self.standby()?.remember(&ConsoleLog { start, bytes }),
                ToTarget::Abandon { reason } => {
                    self.lost_or(reason, Event::PeerAbandoned).await;
                    return Ok(());
                }
                ToTarget::BeginEpochs => {
                    let staging = self.staging.get().ok_or(ReplicationError::UnexpectedLockstep)?;
                    staging.begin_epochs();
                    by_epochs = true;
                }
                ToTarget::Alive => {}
                ToTarget::Trial { frames, .. } => {
                    self.have(frames).await;
                    let refused = self.refusal(self.standby()?.try_state(state).await).map(|why| why.to_string());
                    send_message(send, &ToSource::Tried { refused }).await?;
                }
                ToTarget::Epoch { epoch, frames, difference, slice, .. } => {
                    // The sender may die in the middle.
                    self.unless_silent(true, &hearing.last(), self.have(frames)).await?;
                    let whole = Whole {
                        epoch,
                        state,
                        difference,
                        said: std::mem::take(&mut said),
                        may_change: greeting.traces.is_some(),
                    };
                    self.take_epoch(send, whole, slice, &mut trial).await?;
                }
                ToTarget::Last { epoch, frames, report, .. } => {
                    self.unless_silent(by_epochs, &hearing.last(), self.have(frames)).await?;
                    self.take_last(send, epoch, state, report).await?;
                }
                ToTarget::Digests { first, digests } => self.compare_digests(send, first, digests).await?,
                ToTarget::Refit(refit) => {
                    trial = None;
                    self.refit(refit).await?;
                }
                ToTarget::Regrouped => {
                    self.pages.cancel();
                    return Ok(());
                }
                ToTarget::HandOff { reason } => {
                    self.lost_or(reason, Event::PeerAbandoned).await;
                    return Ok(());
                }
            }
        }
    }
}
