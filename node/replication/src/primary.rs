//! The owner's end of lockstep: copies the guest to its secondary, then keeps the copy up to date, epoch by epoch.
//!
//! ```text
//!   first copy (`copy`) -> hold output -> epoch 1 -> PairCopied ... protected() -> epoch 2 -> ...
//!
//!   an epoch:  guest runs | halt; device state beside pages | guest runs; the rest travels | acknowledged: its output leaves
//! ```
//! If a driver in the guest was setting up a device at that halt, its device state does not travel: the epoch is merged into the next one
//! (safety rule 24).
//!
//! A pair that follows another needs no first copy ([`regroup`]), and a node that has a remnant of the guest only a part of one ([`resync`]).
//!
//! A single task does all of this. It starts and ends with one pair, and reports its end to the VM's core. A halted
//! guest is always resumed, even if the session ends in between: whether its output may leave is up to the gate.

mod aside;
mod brake;
mod copy;
mod epoch;
mod refit;
mod regroup;
mod resync;
mod successor;

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use pollux_hooks::fault_points::{self, Place};
use pollux_link::{RecvStream, To};
use pollux_memory::PageSet;
use pollux_state::vm::Terms;
use pollux_vm::{
    Event,
    event::RoundReport,
    message::{Greeting, ToSource, ToTarget},
};
use pollux_wire::OUTPUT_COMMIT_EVENTS;
use tokio::{
    sync::{OnceCell, mpsc, watch},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use copy::Copied;
use epoch::{Ended, Sent};
use regroup::Regrouping;

pub use regroup::{Base, Stand};
pub use successor::Successor;

use super::{
    Budget, GuestError, GuestState, Memory, ReplicationError, Result, Services,
    comparing::Comparing,
    connection::Connection,
    control::{receive_message, send_message},
    flow::Stood,
    pace::{Pace, busiest, wished},
    pages::{self, Tally, Way, unless_stalled},
};

/// Minimum and maximum time after which a guest without output is halted, in milliseconds: after a failover nobody
/// would miss its work since then.
const QUIET_MS: (u64, u64) = (100, 500);
/// It is halted earlier if it has written this many pages.
const QUIET_PAGES: u64 = 2_048;
/// Time for a secondary to take over a guest that was offered to it, in milliseconds. No output of the guest leaves
/// meanwhile.
const OFFERED_MS_MAX: u64 = 3_000;
/// Interval between signs of life to the secondary, in milliseconds.
const ALIVE_MS: u64 = 50;

/// The time after which a guest without output is halted again. It wrote `pages` while it ran for `ran`.
fn quiet(ran: Duration, pages: u64) -> Duration {
    let (least, most) = (Duration::from_millis(QUIET_MS.0), Duration::from_millis(QUIET_MS.1));
    let until_full = ran.as_secs_f64() * QUIET_PAGES as f64 / pages.max(1) as f64;
    Duration::from_secs_f64(until_full.min(most.as_secs_f64())).max(least)
}

/// The guest's run since its last halt.
struct Run {
    since: Instant,
    /// CPU time of its processors at that halt.
    worked: Vec<Duration>,
    /// Duration of that halt as [`Pace`] charged it, without the time that it was held back.
    halted: Duration,
    /// Time from sending that epoch to its acknowledgement.
    away: Duration,
    /// Time after which it is halted again even without output.
    most: Duration,
    /// Time after which it has written as much as can arrive in time; at least the duration of a halt.
    full: Duration,
}

/// One guest in lockstep, on the node that runs it.
pub struct Primary {
    session: Arc<Session>,
}

struct Session {
    services: Services,
    guest: Arc<dyn GuestState>,
    /// Number of this secondary, counting all that the guest has had.
    number: u64,
    greeting: Greeting,
    to: To,
    events: mpsc::Sender<Event>,
    /// Cancelled when the log has decided, or the guest is about to end.
    cancel: CancellationToken,
    /// Also cancelled when the secondary is lost.
    lost: CancellationToken,
    connection: OnceCell<Connection>,
    /// The log has recorded that the secondary protects the guest.
    protects: watch::Sender<bool>,
    /// A user's limits.
    terms: watch::Sender<Terms>,
    /// The secondary was asked to take over the guest.
    offered: AtomicBool,
    /// The core has been told that the secondary is lost, or will be.
    given_up: AtomicBool,
    /// The last epoch that the secondary acknowledged.
    acknowledged: watch::Sender<u64>,
    /// Number of frames in the secondary's memory.
    landed: watch::Sender<u64>,
    /// The result of the trial, with the reason if the guest could not be loaded.
    tried: watch::Sender<Option<Option<String>>>,
    /// Number of epochs that were merged into the next one. The secondary does not count them.
    merged: AtomicU64,
    /// Position in the guest's console output up to which the secondary has it.
    said: AtomicU64,
    ready: watch::Sender<bool>,
    comparing: Comparing,
    /// Pages that differ on the secondary, to be sent with the next epoch.
    wrong: Mutex<Vec<u64>>,
    /// The number by which the guest's volumes know the epoch before this session's first.
    after: u64,
    /// A user's limit on the rate of the first copy.
    budget: Budget,
    /// All pages that were sent, and those of the round in progress.
    tally: Mutex<Rounds>,
    regrouping: Regrouping,
    remnant: resync::Told,
    /// Locked while the secondary gets another standby, or the guest stands for a new pair.
    /// Lock order: this, then any other lock of the session or its connection.
    changing: tokio::sync::Mutex<()>,
    /// Changes when the secondary has that standby.
    refitted: watch::Sender<()>,
}

/// The pages of a first copy, for people.
#[derive(Default)]
struct Rounds {
    count: u32,
    ended: RoundReport,
    current: Arc<Tally>,
}

impl Primary {
    /// Starts copying. Reports `PairCopied`, and `PeerRefused` or `SessionLost` if the secondary is lost.
    #[must_use]
    pub fn start(
        services: Services,
        guest: Arc<dyn GuestState>,
        greeting: Greeting,
        to: To,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Self::of(Session::new(services, guest, greeting, to, events), None)
    }

    /// Continues by epochs with a secondary that has the guest as it stands. Reports `PairCopied` once the guest may run, and a loss as
    /// [`Self::start`] does.
    #[must_use]
    pub fn go_on(
        services: Services,
        guest: Arc<dyn GuestState>,
        (greeting, to): (Greeting, To),
        events: mpsc::Sender<Event>,
        base: Base,
    ) -> Self {
        Self::of(Session { after: base.epoch, ..Session::new(services, guest, greeting, to, events) }, Some(base))
    }

    fn of(session: Session, base: Option<Base>) -> Self {
        let session = Arc::new(session);
        let running = session.clone();
        session.services.spawn(async move {
            // Not cancelled from outside: see the module's text.
            if let Err(why) = running.run(base).await
                && !running.cancel.is_cancelled()
            {
                running.give_up(Event::SessionLost(why.to_string()));
                running.wait_for_decision().await;
            }
        });
        Self { session }
    }

    /// The log has recorded that the secondary protects the guest: from the next epoch on, acknowledged output is
    /// released.
    pub fn protected(&self) {
        self.session.protects.send_replace(true);
    }

    /// Applies these limits from here on.
    pub fn keep_to(&self, terms: Terms) {
        self.session.terms.send_replace(terms);
    }

    /// False once the secondary is known to be lost.
    #[must_use]
    pub fn is_heard(&self) -> bool {
        !self.session.lost.is_cancelled()
    }

    /// Compares the whole copy with the guest; [`GuestState::compared`] gets the progress.
    pub fn compare(&self) {
        self.session.compare();
    }

    /// Asks the secondary to take over the guest. If it does not, the guest continues here.
    pub fn offer(&self, reason: &str) {
        self.session.offered.store(true, Ordering::Release);
        let (session, reason) = (self.session.clone(), reason.to_owned());
        self.session.services.spawn(async move {
            if let Err(why) = session.say(&ToTarget::HandOff { reason }).await {
                session.give_up(Event::SessionLost(why.to_string()));
            }
        });
    }

    /// Tells the secondary that the guest does not continue here. No more output may leave.
    pub fn hand_off(&self, reason: &str) {
        self.session.part(ToTarget::HandOff { reason: reason.to_owned() });
    }

    /// Ends the session on this side.
    pub fn end(self, reason: &str) {
        self.session.part(ToTarget::Abandon { reason: reason.to_owned() });
    }
}

/// Sends epochs without a rate limit.
struct Epochs(Arc<Session>);

#[async_trait]
impl Way for Epochs {
    async fn may_send(&self, _: u64) {}

    fn sent_bytes(&self) -> u64 {
        self.0.services.sent_bytes(&self.0.to)
    }

    fn starved_ms_max(&self) -> u64 {
        0
    }
}

impl Session {
    fn new(
        services: Services,
        guest: Arc<dyn GuestState>,
        greeting: Greeting,
        to: To,
        events: mpsc::Sender<Event>,
    ) -> Self {
        let cancel = CancellationToken::new();
        let greeting = Greeting { traces: Some(guest.traces().iter().map(|(pair, _)| pair).collect()), ..greeting };
        Self {
            services,
            // Taken before anybody can release output for it.
            number: guest.next_number(),
            guest,
            greeting,
            to,
            events,
            lost: cancel.child_token(),
            cancel,
            connection: OnceCell::new(),
            protects: watch::Sender::new(false),
            terms: watch::Sender::default(),
            offered: AtomicBool::new(false),
            given_up: AtomicBool::new(false),
            acknowledged: watch::Sender::new(0),
            landed: watch::Sender::new(0),
            tried: watch::Sender::default(),
            merged: AtomicU64::new(0),
            said: AtomicU64::new(0),
            ready: watch::Sender::new(false),
            comparing: Comparing::default(),
            wrong: Mutex::default(),
            after: 0,
            budget: Budget::new(None),
            tally: Mutex::default(),
            regrouping: Regrouping::default(),
            remnant: watch::Sender::new(None),
            changing: tokio::sync::Mutex::default(),
            refitted: watch::Sender::new(()),
        }
    }

    fn compare(&self) {
        self.guest.compared(self.comparing.begin(self.greeting.pages));
    }

    /// True if the secondary has shown that it can load the guest with the devices that it has now.
    fn is_tried(&self) -> bool {
        self.tried.borrow().as_ref().is_some_and(Option::is_none)
    }

    /// Waits until it has.
    async fn has_been_tried(&self) {
        // The sender lives as long as this.
        let _ = self.tried.subscribe().wait_for(|tried| matches!(tried, Some(None))).await;
    }

    /// Sends a last message, and ends.
    fn part(self: &Arc<Self>, farewell: ToTarget) {
        self.cancel.cancel();
        let session = self.clone();
        self.services.spawn(async move {
            if let Some(connection) = session.connection.get() {
                connection.part(&farewell).await;
            }
        });
    }

    /// The secondary is lost: stops sending, and reports it to the core, once.
    fn give_up(self: &Arc<Self>, event: Event) {
        let event = self.regrouping.as_reported(self.greeting.op, event);
        self.lost.cancel();
        if self.given_up.swap(true, Ordering::AcqRel) {
            return;
        }
        let session = self.clone();
        self.services.spawn(self.cancel.clone().run_until_cancelled_owned(async move {
            if session.offered.load(Ordering::Acquire) {
                // The secondary has the offer. It no longer listens, and may not have asked the log yet.
                sleep(Duration::from_millis(OFFERED_MS_MAX)).await;
            }
            // If the guest has ended, the secondary is not lost: it then has the only copy.
            if session.guest.is_well().await {
                // If the actor is gone, the machine has ended, too.
                let _ = session.events.send(event).await;
            }
        }));
    }

    /// Opens the streams, and listens to the answers.
    async fn connect(self: &Arc<Self>) -> Result<()> {
        let (connection, answers) = Connection::open(&self.services, &self.to, &self.greeting).await?;
        if self.connection.set(connection).is_err() {
            return Err(ReplicationError::AlreadyConnected);
        }
        let listening = self.clone();
        self.services.spawn(self.lost.clone().run_until_cancelled_owned(async move {
            if let Err(event) = listening.listen(answers).await {
                listening.give_up(event);
            }
        }));
        Ok(())
    }

    /// Sends signs of life until the secondary is lost, or the pair ends.
    fn keep_alive(self: &Arc<Self>) {
        let alive = self.clone();
        self.services.spawn(self.lost.clone().run_until_cancelled_owned(async move {
            while alive.say(&ToTarget::Alive).await.is_ok() {
                sleep(Duration::from_millis(ALIVE_MS)).await;
            }
        }));
    }

    /// Holds the guest's output for this secondary. `after` is the last epoch of the previous pair, or 0.
    async fn hold_output(&self, after: u64) -> Result<(), GuestError> {
        self.guest.hold_output(self.number, self.to.node, after).await?;
        tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "hold_started", pair = %self.greeting.op, hold = self.number);
        Ok(())
    }

    /// Makes the first copy, and holds the guest's output from then on.
    async fn begin(self: &Arc<Self>) -> Result<Copied> {
        let copied = self.unless_lost(self.copy(resync::Proof::Beside)).await?;
        tracing::info!(pair = %self.greeting.op, pages = self.copied_pages(), "its first copy was sent, and its output waits");
        self.hold_output(0).await?;
        self.guest.begins_epochs(self.greeting.op, &copied.reader);
        if copied.is_unproven {
            self.compare();
        }
        fault_points::at(Place::BeginEpochs).await;
        self.say(&ToTarget::BeginEpochs).await?;
        self.keep_alive();
        Ok(copied)
    }

    async fn run(self: &Arc<Self>, base: Option<Base>) -> Result<()> {
        let mut copied = base.is_some();
        let Copied { reader, pending: mut dirty, mut link, brake, .. } = match base {
            Some(base) => self.begin_after(base).await?,
            None => self.begin().await?,
        };
        let mut there = Sent::default();
        let (mut pace, mut stood) = (Pace::default(), Stood::default());
        let mut then = Instant::now();
        let mut run = Run {
            since: Instant::now(),
            worked: self.guest.worked(),
            halted: Duration::ZERO,
            away: Duration::ZERO,
            most: Duration::ZERO,
            full: Duration::MAX,
        };
        // From here on the epochs hold the guest back.
        drop(brake);
        for epoch in 1.. {
            let due = async {
                tokio::select! {
                    biased;
                    stand = self.wanted_stand() => Ok(Some(stand)),
                    () = self.due(&run, &pace) => Ok(None),
                }
            };
            let stand = self.unless_lost(due).await?;
            self.guest.before_halt().await;
            if let Some((stand, _alone)) = stand {
                self.last_epoch(stand, epoch, &reader, &mut dirty, &mut there).await?;
                // That halt says nothing of the next ones.
                (then, run.since, run.worked) = (Instant::now(), Instant::now(), self.guest.worked());
                continue;
            }
            let ran = run.since.elapsed();
            let Ended { sent, took, pages, worked, went_on, arrived } =
                self.epoch(epoch, ran, &link, &reader, &mut dirty, &mut there).await?;
            self.guest.took(took);
            // Time for which it is paused because of the link does not count as a halt to be earned.
            let halted = pace.halted(ran, busiest(&run.worked, &worked), took.halted - took.held_back);
            if sent {
                link.carried(pages, arrived);
            }
            link.aim_at(self.latency_max());
            let full = link.full(ran, pages).max(halted);
            let most = self.terms.borrow().max_held_back_percent;
            if let Some(percent) = stood.add(then.elapsed(), took.held_back)
                && let Some(most) = most.filter(|most| percent > *most)
            {
                return Err(ReplicationError::ThrottleLimit { percent, most });
            }
            then = Instant::now();
            run = Run {
                since: went_on,
                worked,
                halted,
                away: went_on.elapsed(),
                most: quiet(ran, pages).min(full),
                full,
            };
            if sent && !std::mem::replace(&mut copied, true) {
                let _ = self.events.send(Event::PairCopied).await;
            }
        }
        Ok(())
    }

    /// Waits for the log's decision after the secondary is lost. The guest runs meanwhile, but its output is held; once
    /// too much of it is held, the guest is paused (safety rule 11).
    async fn wait_for_decision(&self) {
        while self.cancel.run_until_cancelled(sleep(Duration::from_millis(QUIET_MS.0))).await.is_some() {
            if self.guest.output_is_full() && self.guest.halt().await.is_ok() {
                self.cancel.cancelled().await;
                if let Err(error) = self.guest.go_on().await {
                    tracing::warn!(%error, "cannot resume a guest that was paused until the log decides");
                }
                return;
            }
        }
    }

    /// Maximum delay of the guest's output that a user wants.
    fn latency_max(&self) -> Option<Duration> {
        self.terms.borrow().max_latency_ms.map(|ms| Duration::from_millis(ms.into()))
    }

    /// Waits until the next epoch may and should begin.
    async fn due(&self, run: &Run, pace: &Pace) {
        loop {
            let ran = run.since.elapsed();
            let wait = match self.latency_max() {
                Some(most) => wished(most, run.halted, run.away).saturating_sub(ran),
                None => pace.wait(ran, busiest(&run.worked, &self.guest.worked())),
            };
            let wait = wait.min(run.full.saturating_sub(ran));
            if wait.is_zero() {
                break;
            }
            sleep(wait).await;
        }
        // A comparison waits for an epoch, like output.
        if self.comparing.is_under_way() {
            return;
        }
        tokio::select! {
            () = self.guest.output_waits() => {}
            () = sleep_until(run.since + run.most) => return,
        }
        // Output that the guest is about to send can then be part of the epoch. The wait costs no more than the halt
        // that it saves.
        self.guest.until_idle(run.halted).await;
    }

    /// Runs the future, unless the secondary is lost or the pair ends first.
    async fn unless_lost<T>(&self, doing: impl Future<Output = Result<T>>) -> Result<T> {
        self.lost.run_until_cancelled(doing).await.unwrap_or(Err(ReplicationError::PairEnded))
    }

    /// Waits until the secondary has all sent pages in its memory.
    async fn has_landed(self: &Arc<Self>) -> Result<()> {
        let frames = self.connected()?.frames().await;
        self.say(&ToTarget::RoundEnd { frames }).await?;
        let _ = self.landed.subscribe().wait_for(|landed| *landed >= frames).await;
        Ok(())
    }

    async fn send(
        self: &Arc<Self>,
        round: u64,
        set: PageSet,
        memory: Arc<dyn Memory>,
        way: Arc<dyn Way>,
    ) -> Result<u64> {
        self.send_counted(round, set, memory, way, Arc::default()).await
    }

    async fn send_counted(
        self: &Arc<Self>,
        round: u64,
        set: PageSet,
        memory: Arc<dyn Memory>,
        way: Arc<dyn Way>,
        tally: Arc<Tally>,
    ) -> Result<u64> {
        let (round, streams) = (u32::try_from(round).unwrap_or(u32::MAX), &self.connected()?.streams);
        pages::send(&self.services.tasks, &self.lost, streams, round, set, memory, &tally, way).await?;
        Ok(tally.sent().wire_bytes)
    }

    fn connected(&self) -> Result<&Connection> {
        self.connection.get().ok_or(ReplicationError::SecondaryNotConnected)
    }

    async fn say(self: &Arc<Self>, message: &ToTarget) -> Result<()> {
        let said = async { send_message(&mut *self.connected()?.control.lock().await, message).await };
        unless_stalled(&Epochs(self.clone()), said).await
    }

    /// The secondary has compared a slice.
    fn heard_of(&self, pages: u64, mut differ: Vec<u64>) {
        differ.retain(|page| *page < self.greeting.pages);
        if !differ.is_empty() {
            tracing::error!(
                pages = differ.len(),
                first = differ[0],
                "pages of the secondary differed from the guest's; sending them again"
            );
        }
        if let Some(compared) = self.comparing.ended(pages, differ.len() as u64) {
            self.guest.compared(compared);
        }
        self.wrong.lock().unwrap_or_else(PoisonError::into_inner).extend(differ);
    }

    /// Reads the secondary's messages until the session ends. Returns the reason.
    async fn listen(&self, mut answers: RecvStream) -> Result<(), Event> {
        loop {
            match receive_message(&mut answers).await {
                Ok(Some(ToSource::Ready)) => drop(self.ready.send_replace(true)),
                Ok(Some(ToSource::Landed { frames })) => drop(self.landed.send_replace(frames)),
                Ok(Some(ToSource::Acknowledged { epoch })) => drop(self.acknowledged.send_replace(epoch)),
                Ok(Some(ToSource::Tried { refused })) => drop(self.tried.send_replace(Some(refused))),
                Ok(Some(ToSource::Trying)) => drop(self.tried.send_replace(None)),
                Ok(Some(ToSource::Refitted)) => self.refitted.send_replace(()),
                Ok(Some(ToSource::Remnant { of, written })) => {
                    self.hears_of_remnant(of, written).map_err(|why| Event::SessionLost(why.to_string()))?;
                }
                Ok(Some(ToSource::Differ { pages })) => self.hears_of_digests(pages),
                Ok(Some(ToSource::HasLast)) => self.regrouping.has_last(),
                Ok(Some(ToSource::Compared { pages, differ })) => self.heard_of(pages, differ),
                Ok(Some(ToSource::Refused { reason })) => {
                    return Err(Event::PeerRefused(format!("the secondary refused: {reason}")));
                }
                Ok(None) => return Err(Event::SessionLost("the secondary closed the connection".into())),
                Err(why) => return Err(Event::SessionLost(why.to_string())),
            }
        }
    }
}
