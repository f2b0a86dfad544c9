//! The owner's end of lockstep: copies the guest to its secondary, then keeps the copy up to date, epoch by epoch.
//!
//! ```text
//!   first copy (`copy`) -> hold output -> epoch 1 -> PairCopied ... protected() -> epoch 2 -> ...
//!
//!   an epoch:  guest runs | halt, device state, scan, copy aside | guest runs; pages and state travel | acknowledged: its output leaves
//! ```
//! If a driver in the guest was setting up a device at that halt, nothing travels: the epoch is merged into the next one
//! (safety rule 24).
//!
//! A single task does all of this. It starts and ends with one pair, and reports its end to the VM's core. A halted
//! guest is always resumed, even if the session ends in between: whether its output may leave is up to the gate.

mod aside;
mod brake;
mod copy;

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_hooks::fault_points::{self, Place};
use pollux_link::{RecvStream, To};
use pollux_memory::PageSet;
use pollux_state::{limits::PAIR_FENCE_MS, vm::Terms};
use pollux_vm::{
    Event,
    message::{Greeting, Slice, ToSource, ToTarget},
};
use pollux_wire::limits::PAGE_BYTES;
use tokio::{
    sync::{OnceCell, mpsc, watch},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

use aside::Aside;
use copy::Copied;

use super::{
    ConsoleLog, GuestError, GuestState, Memory, Services,
    comparing::Comparing,
    connection::Connection,
    control::{receive_message, send_console, send_message},
    copies::Copies,
    cost::Took,
    flow::{Link, Stood},
    pace::{Pace, busiest, wished},
    pages::{self, BUSY_BYTES, Tally, Way, unless_stalled},
    staging::STAGED_BYTES_MAX,
    turns::Turn,
};

/// Minimum and maximum time after which a guest without output is halted, in milliseconds: after a failover nobody
/// would miss its work since then.
const QUIET_MS: (u64, u64) = (100, 500);
/// It is halted earlier if it has written this many pages.
const QUIET_PAGES: u64 = 2_048;
/// The test that skips a page applies to epochs of more pages than this.
const SKIPPED_OF: u64 = 1_000;
/// Maximum number of pages that are copied aside while the guest is paused. If there are more, the guest stays paused
/// until they have been sent.
const ASIDE_PAGES_MAX: u64 = 65_536;
/// If an epoch has more pages than this, all of them must have arrived before its device state is sent.
const ON_THE_WAY_PAGES: u64 = 512;
/// Silence after which a secondary counts as lost, in milliseconds.
const SILENCE_MS_MAX: u64 = 1_000;
/// It also does after this many epochs in a row that it acknowledged too late for the kernel. A busy moment of a host
/// passes before.
const LATE_MAX: u32 = 3;
/// One less will do if the link is to blame: its mean round trip has grown to this.
const SLOW_LINK: Duration = Duration::from_millis(PAIR_FENCE_MS / 2);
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

/// The result of an epoch.
struct Ended {
    /// `false`: it was merged into the next one.
    sent: bool,
    took: Took,
    pages: u64,
    /// CPU time of its processors until it was halted.
    worked: Vec<Duration>,
    /// The time at which the guest was resumed.
    went_on: Instant,
    /// Time from sending the epoch to its arrival at the secondary.
    arrived: Duration,
}

/// The guest's run since its last halt.
struct Run {
    since: Instant,
    /// CPU time of its processors at that halt.
    worked: Vec<Duration>,
    /// Duration of that halt, without the time that it was held back.
    halted: Duration,
    /// Time from sending that epoch to its acknowledgement.
    away: Duration,
    /// Time after which it is halted again even without output.
    most: Duration,
    /// Time after which it has written as much as can arrive in time; at least the duration of a halt.
    full: Duration,
}

/// The changes of an epoch: the set of pages, a copy of them unless they have been sent, console output and the device
/// state; and a slice to compare.
struct Snapshot {
    set: PageSet,
    aside: Option<Aside>,
    said: ConsoleLog,
    state: Bytes,
    slice: Option<Slice>,
    /// The time from which its pages are sent, or can be.
    begun: Instant,
}

/// State that the secondary has, kept to send only differences.
#[derive(Default)]
struct Sent {
    /// The device state of the last epoch.
    state: Bytes,
    copies: Copies,
    /// Number of the last epochs that it acknowledged too late for the kernel.
    late: u32,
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
    protects: AtomicBool,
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
        let cancel = CancellationToken::new();
        let session = Arc::new(Session {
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
            protects: AtomicBool::new(false),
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
        });
        let running = session.clone();
        session.services.spawn(async move {
            // Not cancelled from outside: see the module's text.
            if let Err(why) = running.run().await
                && !running.cancel.is_cancelled()
            {
                running.give_up(Event::SessionLost(why));
                running.wait_for_decision().await;
            }
        });
        Self { session }
    }

    /// The log has recorded that the secondary protects the guest: from the next epoch on, acknowledged output is
    /// released.
    pub fn protected(&self) {
        self.session.protects.store(true, Ordering::Release);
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
        let session = &self.session;
        session.guest.compared(session.comparing.begin(session.greeting.pages));
    }

    /// Asks the secondary to take over the guest. If it does not, the guest continues here.
    pub fn offer(&self, reason: &str) {
        self.session.offered.store(true, Ordering::Release);
        let (session, reason) = (self.session.clone(), reason.to_owned());
        self.session.services.spawn(async move {
            if let Err(why) = session.say(&ToTarget::HandOff { reason }).await {
                session.give_up(Event::SessionLost(why));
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

    async fn run(self: &Arc<Self>) -> Result<(), String> {
        let Copied { turn, pending: mut dirty, mut link, brake, .. } = self.unless_lost(self.copy()).await?;
        tracing::trace!(pair = %self.greeting.op, "its output waits from here on");
        self.guest.hold_output(self.number, self.to.node).await.map_err(|error| error.to_string())?;
        fault_points::at(Place::BeginEpochs).await;
        self.say(&ToTarget::BeginEpochs).await?;
        let beating = self.lost.child_token();
        let _ends = beating.clone().drop_guard();
        let alive = self.clone();
        self.services.spawn(beating.run_until_cancelled_owned(async move {
            while alive.say(&ToTarget::Alive).await.is_ok() {
                sleep(Duration::from_millis(ALIVE_MS)).await;
            }
        }));

        let (mut there, mut copied) = (Sent::default(), false);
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
                self.due(&run, &pace).await;
                Ok(())
            };
            self.unless_lost(due).await?;
            self.guest.before_halt().await;
            let ran = run.since.elapsed();
            let Ended { sent, took, pages, worked, went_on, arrived } =
                self.epoch(epoch, ran, &link, &turn, &mut dirty, &mut there).await?;
            self.guest.took(took);
            // Time for which it is paused because of the link does not count as a halt to be earned.
            let halted = took.halted - took.held_back;
            pace.halted(ran, busiest(&run.worked, &worked), halted);
            if sent {
                link.carried(pages, arrived);
            }
            link.aim_at(self.latency_max());
            let full = link.full(ran, pages).max(halted);
            if let Some(percent) = stood.add(then.elapsed(), took.held_back)
                && let Some(most) = self.terms.borrow().max_held_back_percent.filter(|most| percent > *most)
            {
                return Err(format!(
                    "it stood still for {percent} % of the time because it writes or sends more than the link carries, and a user wants {most} % at most"
                ));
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

    /// Halts the guest briefly, sends its changes, and waits until the secondary has them.
    async fn epoch(
        self: &Arc<Self>,
        epoch: u64,
        ran: Duration,
        link: &Link,
        turn: &Turn,
        dirty: &mut PageSet,
        sent: &mut Sent,
    ) -> Result<Ended, String> {
        let began = Instant::now();
        let in_words = |error: GuestError| error.to_string();
        self.guest.halt_to_save().await.map_err(in_words)?;
        let worked = self.guest.worked();
        tracing::trace!(epoch, "the guest stands still");
        fault_points::at(Place::EpochHalted).await;
        let stopped = self.snapshot(epoch, turn, dirty, &mut sent.copies).await;
        let pages = stopped.as_ref().map_or(0, |snapshot| snapshot.set.len());
        tracing::trace!(epoch, pages, "its changes are copied aside");
        let go_on = async {
            let went_on = self.guest.go_on().await.map_err(in_words);
            tracing::trace!(epoch, "the guest goes on");
            went_on.map(|()| began.elapsed())
        };
        let snapshot = match stopped {
            Ok(snapshot) => snapshot,
            Err(why) => return go_on.await.and(Err(why)),
        };
        // A guest that has sent too much is resumed when that output has left.
        let stand = if self.guest.output_is_full() { Duration::MAX } else { link.stand(ran, pages) };
        let begun = snapshot.begun;
        // A lost secondary will never receive it, and the guest must not stay paused for that.
        let mut sending = pin!(self.unless_lost(self.send_epoch(epoch, snapshot, sent, dirty)));
        let sent = if stand.is_zero() { None } else { timeout(stand, &mut sending).await.ok() };
        let held_back = begun.elapsed();
        let halted = go_on.await?;
        let wire_bytes = match sent {
            Some(sent) => sent?,
            None => sending.await?,
        };
        let took = Took { halted, held_back, waited: None, wire_bytes: wire_bytes.unwrap_or_default() };
        Ok(Ended { sent: wire_bytes.is_some(), took, pages, worked, went_on: began + halted, arrived: begun.elapsed() })
    }

    /// Sends an epoch, waits until the secondary has it, and releases the guest's output up to it. Returns the number
    /// of bytes sent; `None`: it was merged into the next one, to which its pages now belong.
    async fn send_epoch(
        self: &Arc<Self>,
        epoch: u64,
        Snapshot { mut set, aside, said, state, slice, .. }: Snapshot,
        there: &mut Sent,
        dirty: &mut PageSet,
    ) -> Result<Option<u64>, String> {
        if !self.guest.can_go_on_from(&state) {
            tracing::trace!(epoch, "a driver was setting up a device");
            self.merged.fetch_add(1, Ordering::Relaxed);
            dirty.union_with(&set);
            if slice.is_some() {
                // It is compared with the next epoch.
                self.comparing.ended(0, 0);
            }
            return Ok(None);
        }
        let number = epoch - self.merged.load(Ordering::Relaxed);
        let (mut wire_bytes, mut pages) = (0, set.len());
        if let Some(mut aside) = aside {
            aside.reduce(&mut set, &mut there.copies);
            pages = set.len();
            wire_bytes += self.send(epoch, set, Arc::new(aside), Arc::new(Epochs(self.clone()))).await?;
        }
        if pages > ON_THE_WAY_PAGES || there.late > 0 {
            // The kernel counts the time from the next message on, and would not allow for these pages. On a thin link
            // it does not for fewer, either.
            self.has_landed().await?;
        }
        // The epoch cannot be acknowledged without the next message. If the kernel was told about it before it knew how
        // short such an acknowledgement counts, its output is released with the next epoch.
        let protects = self.protects.load(Ordering::Acquire);
        let noted = Instant::now();
        self.guest.note_epoch(epoch);
        wire_bytes += self.say_state(number, &said, &state, &there.state, slice).await?;
        there.state = state;
        tracing::trace!(epoch, wire_bytes, "everything is on its way");
        fault_points::at(Place::EpochSent).await;
        self.is_acknowledged(number).await?;
        tracing::trace!(epoch, "acknowledged");
        fault_points::at(Place::EpochAcknowledged).await;
        if !protects || self.lost.is_cancelled() || self.guest.release(epoch).await {
            there.late = 0;
            return Ok(Some(wire_bytes));
        }
        tracing::debug!(epoch, "acknowledged too late for the kernel; its output waits for the next epoch");
        // Otherwise the guest would not be heard for as long as the link is slow.
        there.late += 1;
        if there.late + u32::from(self.services.round_trip(&self.to) >= SLOW_LINK) >= LATE_MAX {
            let took = noted.elapsed().as_millis();
            return Err(format!("the secondary takes {took} ms to acknowledge an epoch, and has {PAIR_FENCE_MS}"));
        }
        Ok(Some(wire_bytes))
    }

    /// Runs the future, unless the secondary is lost or the pair ends first.
    async fn unless_lost<T>(&self, doing: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        self.lost.run_until_cancelled(doing).await.unwrap_or_else(|| Err("the pair has ended".into()))
    }

    /// Waits until the secondary has all sent pages in its memory.
    async fn has_landed(self: &Arc<Self>) -> Result<(), String> {
        let frames = self.connected()?.frames().await;
        self.say(&ToTarget::RoundEnd { frames }).await?;
        let _ = self.landed.subscribe().wait_for(|landed| *landed >= frames).await;
        Ok(())
    }

    /// Waits until the secondary has acknowledged this epoch.
    async fn is_acknowledged(&self, epoch: u64) -> Result<(), String> {
        let mut acknowledged = self.acknowledged.subscribe();
        loop {
            let before = self.services.sent_bytes(&self.to);
            let has = acknowledged.wait_for(|acknowledged| *acknowledged >= epoch);
            if timeout(Duration::from_millis(SILENCE_MS_MAX), has).await.is_ok() {
                return Ok(());
            }
            // Data that has left the guest's node may still be in transit on a slow link.
            if self.services.sent_bytes(&self.to).saturating_sub(before) < BUSY_BYTES {
                return Err(format!("the secondary has not acknowledged an epoch for {SILENCE_MS_MAX} ms"));
            }
        }
    }

    /// The changes of a paused guest: its pages, copied aside, and its device state. If there are too many pages, there
    /// is no copy: they have been sent.
    async fn snapshot(
        self: &Arc<Self>,
        epoch: u64,
        turn: &Turn,
        dirty: &mut PageSet,
        copies: &mut Copies,
    ) -> Result<Snapshot, String> {
        let in_words = |error: GuestError| error.to_string();
        let state = self.guest.checkpoint(epoch).await.map_err(in_words)?;
        let said = self.guest.said_since(self.said.load(Ordering::Relaxed));
        tracing::trace!(epoch, "its devices are saved");
        // Saving may itself write guest memory, so scan afterwards.
        self.guest.scan(turn, dirty).await.map_err(in_words)?;
        let wrong = std::mem::take(&mut *self.wrong.lock().unwrap_or_else(PoisonError::into_inner));
        for page in wrong {
            copies.forget(page);
            dirty.insert(page);
        }
        let mut set = std::mem::replace(dirty, PageSet::empty(self.greeting.pages));
        let memory = self.guest.memory();
        if set.len() > SKIPPED_OF && fault_points::once(Place::SkipPage) {
            let page = set.iter().nth(usize::try_from(set.len() / 2).unwrap_or_default());
            page.into_iter().for_each(|page| set.remove(page));
        }
        let slice = self.comparing.next(&*memory);
        if set.len() * PAGE_BYTES as u64 > STAGED_BYTES_MAX as u64 {
            return Err(format!(
                "the guest has written {} pages within an epoch, more than a secondary takes at once",
                set.len()
            ));
        }
        if set.len() <= ASIDE_PAGES_MAX {
            let aside = Some(Aside::copy(&set, &*memory));
            return Ok(Snapshot { set, aside, said, state, slice, begun: Instant::now() });
        }
        set.iter().for_each(|page| copies.forget(page));
        let begun = Instant::now();
        self.unless_lost(self.send(0, set.clone(), memory, Arc::new(Epochs(self.clone())))).await?;
        Ok(Snapshot { set, aside: None, said, state, slice, begun })
    }

    async fn send(
        self: &Arc<Self>,
        round: u64,
        set: PageSet,
        memory: Arc<dyn Memory>,
        way: Arc<dyn Way>,
    ) -> Result<u64, String> {
        let round = u32::try_from(round).unwrap_or(u32::MAX);
        let (tally, streams) = (Arc::new(Tally::default()), &self.connected()?.streams);
        let sent = pages::send(&self.services.tasks, &self.lost, streams, round, set, memory, &tally, way);
        sent.await.map_err(|error| error.to_string())?;
        Ok(tally.sent().wire_bytes)
    }

    fn connected(&self) -> Result<&Connection, String> {
        self.connection.get().ok_or_else(|| "the secondary is not connected".into())
    }

    async fn say(self: &Arc<Self>, message: &ToTarget) -> Result<(), String> {
        let said = async { send_message(&mut *self.connected()?.control.lock().await, message).await };
        unless_stalled(&Epochs(self.clone()), said).await.map_err(|error| error.to_string())
    }

    /// Sends the rest of an epoch after its pages: console output and the device state.
    async fn say_state(
        self: &Arc<Self>,
        epoch: u64,
        said: &ConsoleLog,
        state: &Bytes,
        last: &Bytes,
        slice: Option<Slice>,
    ) -> Result<u64, String> {
        let difference = state.len() == last.len();
        let packed = if difference {
            let changed: Vec<u8> = state.iter().zip(last).map(|(now, then)| now ^ then).collect();
            lz4_flex::block::compress(&changed)
        } else {
            lz4_flex::block::compress(state)
        };
        let connection = self.connected()?;
        let frames = connection.frames().await;
        let (state_bytes, packed_bytes) = (state.len() as u64, packed.len() as u64);
        let said = async {
            let mut control = connection.control.lock().await;
            self.said.store(send_console(&mut control, said).await?, Ordering::Relaxed);
            let epoch = ToTarget::Epoch { epoch, frames, state_bytes, packed_bytes, difference, slice };
            send_message(&mut control, &epoch).await?;
            control.write_all(&packed).await.map_err(|error| error.to_string())
        };
        unless_stalled(&Epochs(self.clone()), said).await.map_err(|error| error.to_string())?;
        Ok(packed_bytes)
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
                Ok(Some(ToSource::Compared { pages, differ })) => self.heard_of(pages, differ),
                Ok(Some(ToSource::Refused { reason })) => {
                    return Err(Event::PeerRefused(format!("the secondary refused: {reason}")));
                }
                Ok(None) => return Err(Event::SessionLost("the secondary closed the connection".into())),
                Err(why) => return Err(Event::SessionLost(why)),
            }
        }
    }
}
