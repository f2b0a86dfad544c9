//! The source: tracks the guest, and sends its pages and its device state.
//!
//! Made for one move, and ended with it. The connection has one control stream and [`STREAMS`] page streams; a page
//! always travels on the same stream (see [`super::pages`]), so that an older copy of it never arrives after a newer
//! one. Slow work runs in tasks that report to the owner of the source.

use std::{
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use pollux_hooks::fault_points::{self, Place};
use pollux_link::{RecvStream, To};
use pollux_memory::PageSet;
use pollux_state::operation::MoveReport;
use pollux_vm::{
    Event,
    event::RoundReport,
    message::{Greeting, ToSource, ToTarget},
};
use tokio::{
    sync::{Mutex, mpsc, watch},
    time::{Instant, MissedTickBehavior},
};
use tokio_util::sync::CancellationToken;

use super::{
    Budget, GuestState, ReplicationError, Result, Services,
    connection::Connection,
    control::{receive_message, send_console, send_message},
    micros, millis,
    pages::{self, Tally, Way, unless_stalled},
    readers::Reader,
};

/// Page streams of a move: as many as a small host can encode at once, with some margin for the link.
pub const STREAMS: u16 = 4;
/// Maximum time for the content of the send buffers (16 MiB) to reach the target, in milliseconds: enough for 0.5
/// Mbit/s.
pub(crate) const LANDING_MS_MAX: u64 = 300_000;
/// Interval between progress reports of a round, in milliseconds.
const PROGRESS_MS: u64 = 200;
/// One guest that is being copied to another node.
pub struct Source {
    session: Arc<Session>,
}

struct Session {
    services: Services,
    guest: Arc<dyn GuestState>,
    greeting: Greeting,
    to: To,
    /// The rate limit of this move.
    budget: Budget,
    events: mpsc::Sender<Event>,
    cancel: CancellationToken,
    connection: OnceLock<Connection>,
    pending: Mutex<PageSet>,
    reader: OnceLock<Reader>,
    /// Number of frames that the target has reported to be in its memory.
    landed: watch::Sender<u64>,
    /// Position up to which the target has the guest's console output.
    console: AtomicU64,
    handed_over: AtomicBool,
}

impl Source {
    /// Starts tracking and connects. Reports `PeerReady`, `PeerRefused` or `SessionLost`. `bandwidth` limits the
    /// copying, in bytes per second.
    #[must_use]
    pub fn start(
        services: Services,
        guest: Arc<dyn GuestState>,
        greeting: Greeting,
        to: To,
        bandwidth: Option<u64>,
        events: mpsc::Sender<Event>,
    ) -> Self {
        let pending = Mutex::new(PageSet::empty(greeting.pages));
        let session = Arc::new(Session {
            services,
            guest,
            greeting,
            to,
            budget: Budget::new(bandwidth),
            events,
            cancel: CancellationToken::new(),
            connection: OnceLock::new(),
            pending,
            reader: OnceLock::new(),
            landed: watch::Sender::new(0),
            console: AtomicU64::new(0),
            handed_over: AtomicBool::new(false),
        });
        session.spawn(|session| async move {
            match session.connect().await {
                Ok(control) => session.listen(control).await,
                Err(why) => session.lost(why).await,
            }
        });
        Self { session }
    }

    /// Sends pending pages, and waits until the target has them. Reports `RoundUnderWay`, then `RoundLanded`.
    pub fn send_round(&self, round: u32) {
        self.session.spawn(move |session| async move {
            match session.send_round(round).await {
                Ok(report) => session.tell(Event::RoundLanded(report)).await,
                // The connection still works.
                Err(why @ (ReplicationError::Stalled { .. } | ReplicationError::Starved { .. })) => {
                    session.tell(Event::PeerRefused(why.to_string())).await;
                }
                Err(why) => session.lost(why).await,
            }
        });
    }

    /// Finds the pages written since the last scan. Reports `Scanned`.
    pub fn scan(&self) {
        self.session.spawn(|session| async move {
            match session.scan_pending().await {
                Ok(pending_pages) => session.tell(Event::Scanned { pending_pages }).await,
                Err(why) => session.lost(why).await,
            }
        });
    }

    /// Sends the rest of a guest that was paused at `paused_at`; the result is `HandedOver` or `HandOverFailed`. Wait
    /// for it even if the move is aborted meanwhile: until then QEMU is busy saving.
    pub fn hand_over(&self, report: MoveReport, paused_at: Instant) -> impl Future<Output = Event> + Send + use<> {
        let session = self.session.clone();
        async move {
            match session.hand_over(report, paused_at).await {
                Ok(()) => Event::HandedOver,
                Err(why) => Event::HandOverFailed(why.to_string()),
            }
        }
    }

    /// Ends the move on this side.
    pub fn end(self, reason: &str) {
        let session = self.session;
        session.cancel.cancel();
        let farewell = ToTarget::Abandon { reason: reason.to_owned() };
        session.services.clone().spawn(async move {
            if let Some(connection) = session.connection.get() {
                connection.part(&farewell).await;
            }
        });
    }
}

/// Within the rate limits of the node and the move.
#[async_trait]
impl Way for Session {
    async fn may_send(&self, bytes: u64) {
        self.budget.take(bytes).await;
        self.services.bulk.take(bytes).await;
    }

    fn sent_bytes(&self) -> u64 {
        self.services.sent_bytes(&self.to)
    }

    fn starved_ms_max(&self) -> u64 {
        LANDING_MS_MAX
    }
}

/// Without a rate limit: the guest is paused.
struct AtOnce(Arc<Session>);

#[async_trait]
impl Way for AtOnce {
    async fn may_send(&self, _: u64) {}

    fn sent_bytes(&self) -> u64 {
        self.0.sent_bytes()
    }

    /// No longer than for a target that does not read.
    fn starved_ms_max(&self) -> u64 {
        0
    }
}

impl Session {
    fn spawn<F, T>(self: &Arc<Self>, task: F)
    where
        F: FnOnce(Arc<Self>) -> T,
        T: Future<Output = ()> + Send + 'static,
    {
        let cancel = self.cancel.clone();
        let task = task(self.clone());
        self.services.spawn(cancel.run_until_cancelled_owned(task));
    }

    async fn tell(&self, event: Event) {
        // If nobody listens, the session has ended.
        let _ = self.events.send(event).await;
    }

    async fn lost(&self, why: ReplicationError) {
        self.tell(Event::SessionLost(why.to_string())).await;
    }

    /// Write-protects the memory first, then lists the existing pages: a scan finds everything written later.
    async fn connect(&self) -> Result<RecvStream> {
        let reader = self.guest.track().await.map_err(ReplicationError::Tracking)?;
        if self.reader.set(reader).is_err() {
            return Err(ReplicationError::AlreadyTracked);
        }
        *self.pending.lock().await = self.guest.populated().await?;

        fault_points::at(Place::Connect).await;
        let (connection, answers) = Connection::open(&self.services, &self.to, &self.greeting).await?;
        if self.connection.set(connection).is_err() {
            return Err(ReplicationError::AlreadyConnected);
        }
        Ok(answers)
    }

    /// Reads the target's messages until the stream ends.
    async fn listen(&self, mut answers: RecvStream) {
        loop {
            match receive_message(&mut answers).await {
                Ok(Some(ToSource::Ready)) => self.tell(Event::PeerReady).await,
                Ok(Some(ToSource::Landed { frames })) => drop(self.landed.send_replace(frames)),
                Ok(Some(ToSource::Refused { reason })) => {
                    return self.tell(Event::PeerRefused(format!("the target refused: {reason}"))).await;
                }
                // These belong to lockstep.
                Ok(Some(
                    ToSource::Acknowledged { .. }
                    | ToSource::Compared { .. }
                    | ToSource::Tried { .. }
                    | ToSource::HasLast
                    | ToSource::Remnant { .. }
                    | ToSource::Differ { .. }
                    | ToSource::Trying
                    | ToSource::Refitted,
                )) => {}
                // A target that has everything and closes in an orderly way has nothing more to say; the log decides.
                Ok(None) if self.handed_over.load(Ordering::Acquire) => return,
                Ok(None) => return self.lost(ReplicationError::TargetClosed).await,
                Err(why) => return self.lost(why).await,
            }
        }
    }

    fn connected(&self) -> Result<&Connection> {
        self.connection.get().ok_or(ReplicationError::TargetNotConnected)
    }

    /// Sends one round and waits until the target has it. The guest keeps writing until then, and nothing counts as
    /// sent before: if the guest were paused while megabytes are still in send buffers, the pause would last until they
    /// have left.
    async fn send_round(self: &Arc<Self>, round: u32) -> Result<RoundReport> {
        let began = Instant::now();
        let tally = Arc::new(Tally::default());
        let so_far = || RoundReport { took_ms: millis(began.elapsed()), ..tally.sent() };
        let mut landed = self.landed.subscribe();
        let all = async {
            self.send_pending(round, &tally, self.clone()).await?;
            let connection = self.connected()?;
            unless_stalled(&**self, self.send_console(connection)).await?;
            let frames = connection.frames().await;
            fault_points::at(Place::Round).await;
            let end = ToTarget::RoundEnd { frames };
            let said = async { send_message(&mut *connection.control.lock().await, &end).await };
            unless_stalled(&**self, said).await?;
            let landing = landed.wait_for(|landed| *landed >= frames);
            match tokio::time::timeout(Duration::from_millis(LANDING_MS_MAX), landing).await {
                // The session itself owns the sender, which outlives the wait.
                Ok(_) => Ok(()),
                Err(_) => Err(ReplicationError::RoundTimeout { round, ms: LANDING_MS_MAX }),
            }
        };
        let mut all = pin!(all);
        let mut ticks = tokio::time::interval(Duration::from_millis(PROGRESS_MS));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                landed = &mut all => return landed.map(|()| so_far()),
                _ = ticks.tick() => {
                    let (sent, left_pages) = (so_far(), tally.left_pages());
                    self.tell(Event::RoundUnderWay { sent, left_pages }).await;
                }
            }
        }
    }

    /// Sends the console output that the target does not have yet.
    async fn send_console(&self, connection: &Connection) -> Result<()> {
        let mut control = connection.control.lock().await;
        let log = self.guest.log().since(self.console.load(Ordering::Relaxed));
        let said = send_console(&mut control, &log).await?;
        self.console.store(said, Ordering::Relaxed);
        Ok(())
    }

    async fn send_pending(&self, round: u32, tally: &Arc<Tally>, way: Arc<dyn Way>) -> Result<()> {
        let pages = self.greeting.pages;
        let set = std::mem::replace(&mut *self.pending.lock().await, PageSet::empty(pages));
        let connection = self.connected()?;
        let memory = self.guest.memory();
        pages::send(&self.services.tasks, &self.cancel, &connection.streams, round, set, memory, tally, way).await
    }

    async fn scan_pending(&self) -> Result<u64> {
        let mut pending = self.pending.lock().await;
        let reader = self.reader.get().ok_or(ReplicationError::NotTracked)?;
        self.guest.scan(reader, &mut pending).await.map_err(ReplicationError::Scan)?;
        Ok(pending.len())
    }

    async fn hand_over(self: &Arc<Self>, mut report: MoveReport, paused_at: Instant) -> Result<()> {
        self.cancel.run_until_cancelled(fault_points::at(Place::Paused)).await;
        let began = Instant::now();
        self.scan_pending().await?;
        let round = report.rounds + 1;
        // The last pages are sent while QEMU writes its device state. The save always runs to its end.
        let tally = Arc::new(Tally::default());
        let pages = async {
            let sent = self.send_pending(round, &tally, Arc::new(AtOnce(self.clone()))).await;
            (sent, micros(began.elapsed()))
        };
        let saved = async {
            let asked = Instant::now();
            (self.guest.save().await, micros(asked.elapsed()))
        };
        let ((sent, pages_us), (state, save_us)) = tokio::join!(pages, saved);
        (report.parts.pages_us, report.parts.save_us) = (pages_us, save_us);
        let state = state.map_err(ReplicationError::Save)?;
        sent?;
        // No device is known to write guest memory while it is saved. If one did, no later epoch would make up for it here.
        if self.scan_pending().await? > 0 {
            self.send_pending(round, &tally, Arc::new(AtOnce(self.clone()))).await?;
        }
        if self.cancel.is_cancelled() {
            return Err(ReplicationError::Cancelled);
        }
        let last = tally.sent();
        report.rounds = round;
        report.pages += last.pages;
        report.zero_pages += last.zero_pages;
        let packed = lz4_flex::block::compress(&state);
        report.wire_bytes += last.wire_bytes + packed.len() as u64;
        report.pause_ms = u32::try_from(paused_at.elapsed().as_millis()).unwrap_or(u32::MAX);

        let connection = self.connected()?;
        let frames = connection.frames().await;
        let (state_bytes, packed_bytes) = (state.len() as u64, packed.len() as u64);
        let complete = ToTarget::Complete { frames, state_bytes, packed_bytes, report };
        // From here on the target may win, so closing the stream is no failure.
        self.handed_over.store(true, Ordering::Release);
        let last = async {
            fault_points::at(Place::Complete).await;
            // Almost nothing is left, since the rounds have sent it.
            self.send_console(connection).await?;
            let mut control = connection.control.lock().await;
            send_message(&mut control, &complete).await?;
            control.write_all(&packed).await.map_err(ReplicationError::Stream)
        };
        // On a bad link this takes long, and an abort need not wait for it: only the save must run to its end.
        self.cancel.run_until_cancelled(last).await.unwrap_or(Err(ReplicationError::Cancelled))
    }
}
