//! A port: one NIC of one QEMU process, and the task that moves its frames.
//!
//! The VM's actor starts it, holds its [`PortHandle`] and ends it. The task owns the wire, the TAP and the gate.
//! Commands reach it through one bounded mailbox, which it checks before any frame; each command is answered when it
//! has taken effect.
//!
//! ```text
//!   start --> frames flow, as far as the gate lets them --+--> stop(), or the last handle is dropped
//!                                                         '--> QEMU closed its end
//! ```
//!
//! However it ends, the TAP is gone before [`PortHandle::ended`] returns. If somebody else deletes the TAP the port
//! does not end: the TAP is made again ([`crate::plug`]).
//!
//! Two generations must not be confused, see [`crate::Gate`]: the one *under which QEMU runs*
//! ([`PortConfig::runs_under`], [`PortHandle::runs_under`]), and the *committed* one ([`PortHandle::open_gate`]).

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pollux_wire::id::{Generation, MacAddr, VmId};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep_until},
};
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use crate::{
    counters::Counters,
    fence::{Expired, Fence},
    gate::{OpenRefused, Refusal},
    plug::{Check, Plug},
    pump::Pump,
    rtnl,
    tap::Tap,
    wire::Wire,
};

/// Commands that wait for the port's task. One actor sends them, nearly always one at a time.
const COMMANDS_MAX: usize = 16;

/// Identifies a NIC.
#[derive(Debug, Clone, Copy)]
pub struct PortConfig {
    /// The VM.
    pub vm: VmId,
    /// Its number in the VM, from 0.
    pub nic: u8,
    /// The generation under which its QEMU runs, or will run once it is continued.
    pub runs_under: Generation,
}

/// The reason why a port ended.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PortEnd {
    /// It was asked to, or nobody holds its handle any more.
    #[error("the port was stopped")]
    Stopped,
    /// QEMU closed its end, most likely because it is no more.
    #[error("QEMU closed the NIC's wire")]
    QemuClosed,
    /// The wire failed otherwise.
    #[error("the NIC's wire failed")]
    Socket {
        /// The cause.
        #[source]
        source: Arc<io::Error>,
    },
    /// The task was dropped with its runtime, or panicked.
    #[error("the port's task ended without a word")]
    Lost,
}

/// The gate was not opened.
#[derive(Debug, thiserror::Error)]
pub enum GateError {
    /// The gate refused.
    #[error(transparent)]
    Refused(#[from] OpenRefused),
    /// There is no port any more.
    #[error("the port has ended")]
    Ended(#[source] PortEnd),
}

/// Nothing was announced.
#[derive(Debug, thiserror::Error)]
pub enum AnnounceError {
    /// Only the owner may speak for the guest.
    #[error("the announcement was refused; open the gate first")]
    Refused(#[source] Refusal),
    /// There is no port any more.
    #[error("the port has ended")]
    Ended(#[source] PortEnd),
}

/// The result of [`PortHandle::drained`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drained {
    /// Frames that were still in it. Each went through the gate.
    pub frames: u64,
    /// The wire is empty. False only when QEMU emitted faster than it was read, which one that is stopped does not do.
    pub complete: bool,
}

enum Command {
    Open(Generation, oneshot::Sender<Result<(), OpenRefused>>),
    Close(oneshot::Sender<()>),
    Fence(Generation, oneshot::Sender<()>),
    RunsUnder(Generation, oneshot::Sender<()>),
    Drain(oneshot::Sender<Drained>),
    Announce(MacAddr, oneshot::Sender<Result<(), Refusal>>),
    Advance(Generation, oneshot::Sender<Result<(), OpenRefused>>),
    Hold(u64, u64, oneshot::Sender<()>),
    Seal(oneshot::Sender<u64>),
    Release(u64, oneshot::Sender<Option<Duration>>),
    LetGo(u64, oneshot::Sender<()>),
    Stop,
}

/// The task of one NIC. See the module's text.
pub struct Port {
    pump: Pump,
    plug: Plug,
    commands: mpsc::Receiver<Command>,
    published: Arc<Mutex<Counters>>,
    heard: watch::Sender<Option<Instant>>,
    held: watch::Sender<u64>,
}

/// Controls a port, for the VM's actor. Dropping it ends the port.
#[derive(Debug)]
pub struct PortHandle {
    commands: mpsc::Sender<Command>,
    published: Arc<Mutex<Counters>>,
    heard: watch::Receiver<Option<Instant>>,
    held: watch::Receiver<u64>,
    /// The TAP's name.
    tap: String,
    fence: Option<Fence>,
    trouble: watch::Receiver<Option<String>>,
    end: watch::Receiver<Option<PortEnd>>,
}

impl Port {
    /// Starts the task of one NIC on `tasks`, with its gate closed. Without a `fence` a daemon that slept sends frames
    /// when it wakes: only tests omit it, to show why it is necessary.
    pub fn start(config: PortConfig, wire: Wire, tap: Tap, fence: Option<Fence>, tasks: &TaskTracker) -> PortHandle {
        let span = tracing::info_span!("port", vm = %config.vm, nic = config.nic, tap = tap.name());
        let published = Arc::new(Mutex::new(Counters::default()));
        let (sender, commands) = mpsc::channel(COMMANDS_MAX);
        let (ended, end) = watch::channel(None);
        let (first_heard, heard) = watch::channel(None);
        let (holds, held) = watch::channel(0);
        let name = tap.name().to_owned();
        let pump = Pump::new(wire, tap, config.runs_under);
        let (plug, trouble) = Plug::new(fence.clone());
        let port = Self { pump, plug, commands, published: Arc::clone(&published), heard: first_heard, held: holds };
        tasks.spawn(
            async move {
                let end = port.run().await; // which drops the port, and with it the TAP
                tracing::debug!(%end, "ended");
                ended.send_replace(Some(end));
            }
            .instrument(span),
        );
        PortHandle { commands: sender, published, heard, held, tap: name, fence, trouble, end }
    }

    async fn run(mut self) -> PortEnd {
        loop {
            let end = match self.next().await {
                Ok(Some(Command::Stop) | None) => Err(PortEnd::Stopped),
                Ok(Some(command)) => self.apply(command),
                Err(Woken::Frames) => self.pump.turn(),
                Err(Woken::Checked(check)) => {
                    self.pump.counters.lost_out += self.pump.wire.lost();
                    self.plug.apply(*check, &mut self.pump).await;
                    Ok(())
                }
            };
            if let Err(end) = end {
                self.close().await;
                return end;
            }
            self.publish();
        }
    }

    /// Publishes the last counters, and deletes the TAP.
    async fn close(mut self) {
        let check = self.plug.finish().await;
        rtnl::run(move || {
            self.pump.update(Tap::status(self.pump.tap.name()));
            self.publish();
            drop((check, self));
        })
        .await;
    }

    /// Waits for a command, or for anything else there is to do, which is then done by a turn of the pump.
    async fn next(&mut self) -> Result<Option<Command>, Woken> {
        let (due, stuck) = (self.pump.announcement_due(), self.pump.stuck_until());
        tokio::select! {
            biased;
            command = self.commands.recv() => return Ok(command),
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                if let Err(reason) = self.pump.announce_due() {
                    tracing::debug!(%reason, "the rest of the announcement is not sent");
                }
                // Its next frames depend on whether the bridge blocks the port.
                self.plug.check_now();
            }
            check = self.plug.checked(&self.pump) => return Err(Woken::Checked(Box::new(check))),
            // An error here is found again, and told apart, by the read or write that follows.
            _ = self.pump.wire.readable() => {}
            _ = self.pump.tap.readable(), if self.pump.takes_in() => {}
            () = sleep_until(stuck.unwrap_or_else(Instant::now)), if stuck.is_some() => {}
        }
        Err(Woken::Frames)
    }

    /// Whoever asked may be gone by the time of the answer; what was asked has happened all the same.
    fn apply(&mut self, command: Command) -> Result<(), PortEnd> {
        match command {
            Command::Open(generation, answer) => {
                let opened = self.pump.gate.open(generation);
                self.answer(answer, opened);
            }
            Command::Close(answer) => {
                self.pump.gate.close();
                self.answer(answer, ());
            }
            Command::Fence(generation, answer) => {
                self.pump.gate.fence(generation);
                self.answer(answer, ());
            }
            Command::RunsUnder(generation, answer) => {
                self.pump.restamp(generation)?;
                self.answer(answer, ());
            }
            Command::Drain(answer) => {
                let drained = self.pump.drain()?;
                self.answer(answer, drained);
            }
            Command::Announce(mac, answer) => {
                let announced = self.pump.announce(mac, Instant::now());
                self.answer(answer, announced);
            }
            Command::Advance(generation, answer) => {
                let advanced = self.pump.advance(generation);
                self.answer(answer, advanced);
            }
            Command::Hold(number, epoch, answer) => {
                self.pump.hold(number, epoch);
                self.answer(answer, ());
            }
            Command::Seal(answer) => {
                let sealed = self.pump.seal()?;
                self.answer(answer, sealed);
            }
            Command::Release(epoch, answer) => {
                let waited = self.pump.release(epoch);
                self.answer(answer, waited);
            }
            Command::LetGo(number, answer) => {
                self.pump.let_go(number);
                self.answer(answer, ());
            }
            Command::Stop => return Err(PortEnd::Stopped),
        }
        Ok(())
    }

    /// The figures first: who has the answer may rely on them.
    fn answer<T>(&self, to: oneshot::Sender<T>, answer: T) {
        self.publish();
        drop(to.send(answer));
    }

    fn publish(&self) {
        *self.published.lock().unwrap_or_else(PoisonError::into_inner) = self.pump.counters;
        let held = self.pump.held_bytes();
        self.held.send_if_modified(|known| std::mem::replace(known, held) != held);
        if self.pump.counters.frames_out > 0 {
            self.heard.send_if_modified(|heard| {
                let first = heard.is_none();
                heard.get_or_insert_with(Instant::now);
                first
            });
        }
    }
}

/// There is something to do that nobody asked for.
enum Woken {
    /// There may be frames to move.
    Frames,
    /// The TAP has been checked.
    Checked(Box<Check>),
}

impl PortHandle {
    /// Lets frames pass whose QEMU runs under `generation`, which the caller knows to be committed.
    ///
    /// # Errors
    /// A higher generation was seen, or the port has ended.
    pub async fn open_gate(&self, generation: Generation) -> Result<(), GateError> {
        let opened = self.ask(|answer| Command::Open(generation, answer)).await.map_err(GateError::Ended)?;
        Ok(opened?)
    }

    /// Closes the gate, and returns when no frame is under way any more: after this nothing leaves until the gate is
    /// opened again. A port that has ended is as closed as can be.
    ///
    /// Not undone when the caller stops waiting: the gate may close all the same.
    pub async fn close_gate(&self) {
        // Both outcomes are the promised one: an ended port has no TAP.
        drop(self.ask(Command::Close).await);
        self.lock();
    }

    /// Says that `generation` was committed, by whomever: the gate closes if it is open at a lower one, and never opens at
    /// one again. A barrier like [`PortHandle::close_gate`].
    pub async fn fence(&self, generation: Generation) {
        drop(self.ask(|answer| Command::Fence(generation, answer)).await);
        // One that is still open is the owner's; then the next `renew` finds this, and the log is asked again.
        self.lock();
    }

    /// The log is about to be asked `question`; see [`Fence::note`].
    pub fn note(&self, question: u32) {
        self.fence.iter().for_each(|fence| fence.note(question));
    }

    /// The log has answered `question`: the kernel may let this port's frames pass, as far as its gate does; see
    /// [`Fence::unlock`].
    ///
    /// # Errors
    /// The answer came too late.
    pub fn unlock(&self, question: u32) -> Result<(), Expired> {
        self.fence.iter().try_for_each(|fence| fence.unlock(question))
    }

    /// To be called more often than the fence's time is long, as long as the gate has a right to be open; see
    /// [`Fence::renew`].
    ///
    /// # Errors
    /// The time has run out: nothing leaves until [`PortHandle::unlock`].
    pub fn renew(&self) -> Result<(), Expired> {
        self.fence.iter().try_for_each(Fence::renew)
    }

    /// Tells whether the bridge still blocks all traffic of this port.
    pub fn is_held_back(&self) -> impl Future<Output = bool> + use<> {
        let tap = self.tap.clone();
        rtnl::run(move || Tap::status(&tap).held_back)
    }

    fn lock(&self) {
        self.fence.iter().for_each(Fence::lock);
    }

    /// Says that QEMU runs under `generation` from here on: before it is continued, after the entry was committed. What it
    /// emitted before is read first, and judged by the former generation.
    ///
    /// # Errors
    /// The port has ended.
    pub async fn runs_under(&self, generation: Generation) -> Result<(), PortEnd> {
        self.ask(|answer| Command::RunsUnder(generation, answer)).await
    }

    /// Reads the wire until it is empty. After QEMU has answered `stop` this makes everything it emitted so far count
    /// as emitted before.
    ///
    /// # Errors
    /// The port has ended.
    pub async fn drained(&self) -> Result<Drained, PortEnd> {
        self.ask(Command::Drain).await
    }

    /// Tells the network that the guest with address `mac` is here now: three frames within 200 ms, as far as the gate
    /// stays open. Returns when the first is out.
    ///
    /// # Errors
    /// The gate is not open for this port's QEMU, or the port has ended.
    pub async fn announce(&self, mac: MacAddr) -> Result<(), AnnounceError> {
        let announced = self.ask(|answer| Command::Announce(mac, answer)).await.map_err(AnnounceError::Ended)?;
        announced.map_err(AnnounceError::Refused)
    }

    /// The right to run the guest goes on under `generation`, which the caller knows to be committed, while it runs: no frame is lost.
    ///
    /// # Errors
    /// A higher generation was seen, or the port has ended.
    pub async fn advance(&self, generation: Generation) -> Result<(), GateError> {
        let advanced = self.ask(|answer| Command::Advance(generation, answer)).await.map_err(GateError::Ended)?;
        Ok(advanced?)
    }

    /// Holds what the guest sends from here on, by epochs, for the `number`th second node; `epoch` is the current one.
    ///
    /// # Errors
    /// The port has ended.
    pub async fn hold(&self, number: u64, epoch: u64) -> Result<(), PortEnd> {
        self.ask(|answer| Command::Hold(number, epoch, answer)).await
    }

    /// Ends an epoch, while QEMU is stopped: everything it has sent belongs to it. Its number, from 1.
    ///
    /// # Errors
    /// The port has ended.
    pub async fn seal(&self) -> Result<u64, PortEnd> {
        self.ask(Command::Seal).await
    }

    /// Lets out what is held of the epochs up to `epoch`, and tells how long the oldest of it had waited. A port that has ended holds
    /// nothing.
    pub async fn release(&self, epoch: u64) -> Option<Duration> {
        self.ask(|answer| Command::Release(epoch, answer)).await.ok().flatten()
    }

    /// Lets out all that is held, and holds nothing any more; unless it is held for a later second node than the `number`th by now.
    pub async fn let_go(&self, number: u64) {
        drop(self.ask(|answer| Command::LetGo(number, answer)).await);
    }

    /// Size of all that is held, in bytes.
    #[must_use]
    pub fn held(&self) -> watch::Receiver<u64> {
        self.held.clone()
    }

    /// From here on the kernel grants what it grants for `time`. What it grants now ends.
    pub fn fence_for(&self, time: Duration) {
        self.fence.iter().for_each(|fence| fence.reset(time));
    }

    /// The counters as of the last frames moved. Drops in the kernel are added once a second.
    #[must_use]
    pub fn counters(&self) -> Counters {
        *self.published.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Frames of the guest that were written to the TAP, as of the last ones moved.
    #[must_use]
    pub fn frames_out(&self) -> u64 {
        self.counters().frames_out
    }

    /// The reason, for people, why this port passes nothing even with an open gate: it has ended, or its TAP is on no
    /// bridge and cannot be put on one.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let end = self.end.borrow().as_ref().map(PortEnd::to_string);
        end.or_else(|| self.trouble.borrow().clone())
    }

    /// Waits for the first frame of the guest that left through this port, and says when that was. `None`: the port has
    /// ended, and there was none.
    pub fn heard(&self) -> impl Future<Output = Option<Instant>> + Send + use<> {
        let mut heard = self.heard.clone();
        async move { heard.wait_for(Option::is_some).await.ok().and_then(|first| *first) }
    }

    /// Waits until the port has ended and its TAP is gone, and says why.
    pub async fn ended(&self) -> PortEnd {
        let mut end = self.end.clone();
        match end.wait_for(Option::is_some).await {
            Ok(end) => end.clone().unwrap_or(PortEnd::Lost),
            Err(_) => PortEnd::Lost,
        }
    }

    /// Ends the port; returns when its TAP is gone, with the last figures.
    pub async fn stop(self) -> Counters {
        // A port that no longer takes commands has ended already.
        drop(self.commands.send(Command::Stop).await);
        self.ended().await;
        self.counters()
    }

    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, PortEnd> {
        let (answer, answered) = oneshot::channel();
        if self.commands.send(command(answer)).await.is_ok()
            && let Ok(answer) = answered.await
        {
            return Ok(answer);
        }
        Err(self.ended().await)
    }
}
