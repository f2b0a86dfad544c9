//! One guest in QEMU, with all operations for its actor's worker and the sessions of its moves.

mod cut;
mod events;
mod plugging;
mod state;
mod traces;

use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex as StdMutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use nix::{time::ClockId, unistd::Pid};
use pollux_cgroup::{Group, Precedence};
use pollux_memory::GuestMemory;
use pollux_net::PortHandle;
use pollux_qemu::{GuestAgent, Machine, Processors, QmpError, Screen, Status};
use pollux_replication::{Compared, Cost, Costs, GuestError, GuestState, readers::Traces};
use pollux_state::{
    id::{Generation, MacAddr, VmId, VolumeId},
    vm::{Device, VmSpec},
};
use pollux_vm::Ticket;
use pollux_wire::{OUTPUT_COMMIT_EVENTS, fault::in_words};
use tokio::{
    sync::{Mutex, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    super::host::{Guest, Left, Origin, PlugError, ResumeError, Typed, Used},
    Maker, Order, blocking,
    cards::{Cards, NicPort},
    drives::{Drives, locked},
    empty, end_group, failed,
    inside::Inside,
    run::Run,
    setups::Setups,
    tracking::Tracked,
    trial::Trial,
    video::{self, VideoCopy},
};

/// Expected maximum time until a killed QEMU is gone, in milliseconds. If the kernel cannot end it, the wait continues,
/// with a log line at this interval.
const END_MS: u64 = 10_000;
/// Maximum time for flushing the guest's disks before it is paused. The rest is flushed during the pause.
const FLUSH_BEFORE_PAUSE_MAX: Duration = Duration::from_millis(1_000);
/// Longest wait for QEMU to answer a probe, or to close its monitor. One that is merely slow may hold the guest's last copy.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time until the console of an ended QEMU has been read to its end, in milliseconds. Otherwise the guest
/// counts as having written to it.
const CONSOLE_END_MS: u64 = 2_000;
/// Time for which a guest that goes on in another machine keeps its precedence: enough to answer those who have waited.
const CATCHES_UP: Duration = Duration::from_millis(500);

/// A guest in QEMU.
pub(super) struct QemuGuest {
    vm: VmId,
    /// See [`Order::offloads`].
    offloads: bool,
    has_screen: bool,
    maker: Arc<Maker>,
    machine: Machine,
    memory: Arc<GuestMemory>,
    group: Option<Arc<Group>>,
    /// Of a machine in which a guest is to go on, until it has: its clients wait, and those of other guests do not.
    precedence: StdMutex<Option<Precedence>>,
    pub(super) cards: Cards,
    drives: Drives,
    tracker: Arc<Mutex<Tracked>>,
    pub(super) run: Run,
    /// Lock order: this, then its `compared` channel or the marks of a reader in its `traces`.
    lockstep: StdMutex<Lockstep>,
    /// Devices that a driver is setting up.
    setups: StdMutex<Setups>,
    /// The guest agent, and its answers.
    inside: Inside,
    trial: Trial,
    /// True if its memory belongs to the next incarnation of this daemon or to the next machine, or is a remnant.
    pub(super) left: AtomicBool,
    /// True until a guest is loaded into it: QEMU has not written its memory.
    is_standby: AtomicBool,
    /// Its device state for the next incarnation, until it runs again.
    saved: StdMutex<Option<Bytes>>,
    pub(super) over: CancellationToken,
}

/// Lockstep with the secondaries that a guest has had, one after the other.
#[derive(Default)]
struct Lockstep {
    /// Their number.
    secondaries: u64,
    /// The last of them for which its output is no longer held.
    parted: u64,
    /// Its processors, from the first secondary on.
    processors: Option<Arc<Processors>>,
    /// The cost of lockstep with the last secondary.
    costs: Costs,
    /// Delay of the frames that were released last.
    waited: Option<Duration>,
    /// The progress of comparing its secondary's copy.
    compared: watch::Sender<Option<Compared>>,
    traces: Traces,
}

/// The key of a question for the kernel's fence: any two that are open within its time differ.
fn key(question: Ticket) -> u32 {
    u32::try_from(question.0 & u64::from(u32::MAX)).unwrap_or_default()
}

impl QemuGuest {
    pub(super) fn new(
        maker: Arc<Maker>,
        order: &Order,
        (mut machine, agent): (Machine, Option<GuestAgent>),
        memory: Arc<GuestMemory>,
        group: Option<Arc<Group>>,
        ports: Vec<NicPort>,
        drives: Drives,
    ) -> Arc<Self> {
        let video = machine.video().filter(|_| order.from == Origin::Nothing);
        let video = video.map(|video| VideoCopy::new(video.clone(), memory.clone()));
        let tracked = Tracked::new(machine.take_tracking(), video);
        let precedence = match order.from {
            Origin::Nothing => None,
            Origin::Standby | Origin::Remnant | Origin::Left | Origin::Own => {
                Precedence::give(group.as_deref(), machine.child().pid())
                    .inspect_err(|error| tracing::debug!(vm = machine.name(), %error, "its machine gets no precedence"))
                    .ok()
            }
        };
        let run = Run::default();
        let inside = Inside::new(agent.map(|agent| agent.between_halts(run.halting())));
        Arc::new(Self {
            vm: order.vm,
            offloads: order.offloads,
            has_screen: order.spec.screen,
            trial: Trial::of(maker.clone(), order),
            maker,
            cards: Cards::new(machine.name(), ports),
            machine,
            memory,
            group,
            precedence: StdMutex::new(precedence),
            drives,
            tracker: Arc::new(Mutex::new(tracked)),
            run,
            lockstep: StdMutex::default(),
            setups: StdMutex::default(),
            inside,
            left: AtomicBool::new(false),
            is_standby: AtomicBool::new(order.from != Origin::Nothing),
            saved: StdMutex::default(),
            over: CancellationToken::new(),
        })
    }

    /// Maintains the guest through its agent until it ends.
    pub(super) async fn tend(self: Arc<Self>) {
        self.inside.tend(&self).await;
    }

    pub(super) fn name(&self) -> &str {
        self.machine.name()
    }

    /// True if it is in lockstep.
    pub(super) fn is_halted_often(&self) -> bool {
        self.lockstep().costs.lasts(Instant::now())
    }

    pub(super) fn clock_is_right(&self) {
        self.lockstep().costs.clock_is_right();
    }

    fn lockstep(&self) -> MutexGuard<'_, Lockstep> {
        locked(&self.lockstep)
    }

    /// Closes the gate for good and ends the process; when this returns, the process is gone.
    async fn shut_down(&self) {
        self.close_gate().await;
        self.machine.kill();
        // Nothing else may begin for this VM while the process exists (safety rule 18).
        while tokio::time::timeout(Duration::from_millis(END_MS), self.machine.child().exited()).await.is_err() {
            tracing::error!(vm = self.machine.name(), "a killed QEMU has not ended; the kernel holds it");
        }
    }

    /// Scans for all readers. Returns the number of pages that were written since anybody's last scan.
    async fn written_pages(&self) -> Result<u64, GuestError> {
        let (mut tracked, pages) = (self.tracker.clone().lock_owned().await, self.memory.pages());
        blocking(move || tracked.scan(pages)).await
    }

    /// Gives the disk at this place of a guest that stands still its new size.
    async fn enlarge(&self, disk: usize, size: u64) -> Result<(), GuestError> {
        let socket = self.drives.connect_again(disk).await?;
        self.machine.grow_disk(disk, socket, size).await.map_err(failed("a larger disk"))
    }

    /// Volumes may have grown since a standby was made, and its guest may know that: it must not find a smaller disk (safety rule 13).
    async fn follow_growth(&self) -> Result<(), GuestError> {
        for volume in self.drives.opened_larger() {
            if let Some((disk, size)) = self.drives.grow(volume).await? {
                self.enlarge(disk, size).await?;
            }
        }
        Ok(())
    }

    /// Halts the guest briefly.
    async fn halt_by(&self, stop: impl Future<Output = Result<(), QmpError>>) -> Result<(), GuestError> {
        self.run.begin_halt().await;
        let stopped = stop.await.map_err(failed("stop"));
        if stopped.is_err() {
            // The guest must not stay halted because of the error.
            let _ = self.go_on().await;
        }
        stopped
    }

    /// Totals of everything that this machine ever let out: frames, bytes of its console, changes of its disks.
    async fn emitted(&self) -> (u64, u64, u64) {
        (self.cards.frames_out().await, self.log().end(), self.drives.changes())
    }

    /// Ends a machine that did not resume its guest. `before`: the totals of its output until then.
    async fn gives_up(&self, why: GuestError, before: (u64, u64, u64)) -> ResumeError {
        self.shut_down().await;
        // Its end is reported here.
        self.over.cancel();
        // Its guest may have executed something. That does not matter if nothing was let out. Its last output may still
        // be in its console's socket.
        let console = tokio::time::timeout(Duration::from_millis(CONSOLE_END_MS), self.machine.console().ended());
        if console.await.is_ok() && self.emitted().await == before {
            return ResumeError::Ended(why);
        }
        ResumeError::Unknown(why)
    }

    /// The guest runs; its machine's precedence ends soon.
    fn catches_up(&self) {
        let Some(precedence) = locked(&self.precedence).take() else { return };
        self.maker.tasks.spawn(self.over.clone().run_until_cancelled_owned(async move {
            tokio::time::sleep(CATCHES_UP).await;
            drop(precedence);
        }));
    }

    /// The guest was not resumed, and will not send anything.
    async fn stands_still(&self, why: GuestError) -> ResumeError {
        self.cards.close().await;
        ResumeError::StandsStill(why)
    }
}

#[async_trait]
impl Guest for QemuGuest {
    async fn resume(&self, generation: Generation) -> Result<(), ResumeError> {
        let _alone = self.run.begin_resume().await;
        let before = self.emitted().await;
        let opened = async {
            self.drives.open(generation).await?;
            self.follow_growth().await?;
            self.cards.open(generation).await
        };
        let opened = opened.await;
        *locked(&self.saved) = None;
        let told = match opened {
            Ok(()) => self.machine.cont().await,
            // No later attempt brings back what a disk has lost.
            Err(error) if self.drives.lost_writes().is_some() => return Err(self.gives_up(error, before).await),
            Err(error) => return Err(self.stands_still(error).await),
        };
        // KVM reports only now whether it can execute this guest at all.
        if told.is_ok()
            && let Ok(Status::Failed(word)) = self.machine.status().await
        {
            let why = format!("this host cannot execute the guest (QEMU: {word})");
            return Err(self.gives_up(GuestError(why), before).await);
        }
        match told {
            Ok(stood) => {
                self.run.resumed(&self.over, stood);
                self.inside.look.notify_one();
                self.catches_up();
                Ok(())
            }
            Err(error @ (QmpError::Rejected { .. } | QmpError::Busy { .. })) => {
                Err(self.stands_still(failed("cont")(error)).await)
            }
            Err(error @ (QmpError::Slow { .. } | QmpError::Closed { .. })) => {
                Err(self.gives_up(failed("cont")(error), before).await)
            }
        }
    }

    async fn is_dead(&self) -> bool {
        matches!(tokio::time::timeout(PROBE_TIMEOUT, self.machine.status()).await, Ok(Err(QmpError::Closed { .. })))
    }

    async fn before_pause(&self) {
        self.drives.flush(FLUSH_BEFORE_PAUSE_MAX).await;
    }

    async fn settle(&self) {
        self.drives.settle().await;
    }

    async fn pause(&self) -> Result<(), GuestError> {
        let ran = self.run.may_run();
        self.run.begin_pause().await;
        self.stop_between_setups(ran).await?;
        // QEMU sends no more frames; those that it has sent precede the pause.
        self.cards.drain_and_close().await;
        self.machine.console().drained();
        Ok(())
    }

    fn note(&self, question: Ticket) {
        self.cards.note(key(question));
    }

    fn unlock(&self, question: Ticket) -> bool {
        self.cards.each_fence("unlock", |port| port.unlock(key(question)))
    }

    async fn advance(&self, generation: Generation, time: Duration) -> Result<(), GuestError> {
        self.cards.advance(generation, time).await
    }

    fn holds(&self) -> u64 {
        self.lockstep().secondaries
    }

    async fn let_go(&self, number: u64) {
        {
            let mut lockstep = self.lockstep();
            lockstep.parted = lockstep.parted.max(number);
            lockstep.costs.over();
        }
        tracing::trace!(target: OUTPUT_COMMIT_EVENTS, event = "hold_ended", hold = number);
        self.drives.part(number).await;
        self.cards.let_go(number).await;
        self.machine.console().let_go(number);
        self.machine.pictures().let_go(number);
    }

    fn renew_fence(&self) -> bool {
        self.cards.each_fence("keep unlocked", PortHandle::renew)
    }

    async fn close_gate(&self) {
        self.run.forbid();
        self.cards.close_for_good().await;
    }

    async fn announce(&self) {
        self.cards.announce().await;
    }

    async fn throttle(&self, percent: u8) -> Result<(), GuestError> {
        self.machine.throttle(percent).await.map_err(failed("its speed"))
    }

    async fn heard(&self) -> Instant {
        self.cards.heard().await
    }

    async fn power_button(&self) -> Result<(), GuestError> {
        self.machine.powerdown().await.map_err(failed("system_powerdown"))
    }

    fn stands_since(&self, since: Instant) {
        self.run.clock(|clock| clock.comes(since));
    }

    async fn load(&self, state: Bytes) -> Result<(), GuestError> {
        let state = self.drives.receive(state)?;
        self.before_loading().await;
        let state = if self.has_screen { video::completed(state, &self.memory) } else { state };
        self.machine.load_state(state).await.map_err(|error| GuestError(in_words(&error)))?;
        if let Some(video) = self.machine.video() {
            self.tracker.lock().await.keep(VideoCopy::new(video.clone(), self.memory.clone()));
        }
        Ok(())
    }

    async fn leave(&self, generation: Generation) -> Result<(), GuestError> {
        let kept = self.maker.kept_guests.get().ok_or_else(|| GuestError("this node keeps no guests".into()))?;
        self.maker.forget_remnant(self.vm);
        self.drives.before_leaving();
        let saved = locked(&self.saved).clone();
        let state = match saved {
            // An earlier attempt failed after this. QEMU does not save a second time.
            Some(state) => state,
            None => self.save().await?,
        };
        *locked(&self.saved) = Some(state.clone());
        let (mut tracked, pages) = (self.tracker.clone().lock_owned().await, self.memory.pages());
        blocking(move || tracked.settle_video(pages)).await?;
        let memory = self.memory.fd().try_clone_to_owned().map_err(failed("its memory"))?;
        // Set this first: dropping this future does not stop the work, and the memory must not be freed under the next
        // incarnation.
        self.left.store(true, Ordering::Release);
        let log = self.log();
        let held = self.said_since(log.end()).bytes;
        let left = Left { generation, log, held, since: self.run.clock(|clock| clock.since()) };
        let left = kept.leave(self.vm, left, memory, state).await;
        if left.is_err() {
            self.left.store(false, Ordering::Release);
        }
        left
    }

    async fn step_down(&self, order: Order) -> Result<Arc<dyn Guest>, GuestError> {
        let written = if self.is_standby.load(Ordering::Acquire) { Ok(0) } else { self.written_pages().await };
        // The sink of the next pair has the memory.
        self.left.store(true, Ordering::Release);
        self.end().await;
        match written? {
            0 => {
                self.maker.take_remnant(&order);
                self.maker.launch(order, self.memory.clone(), None).await
            }
            pages => Err(GuestError(format!("{pages} pages of its memory changed after its last epoch"))),
        }
    }

    async fn end(&self) {
        let owns_memory = self.owns_memory();
        self.over.cancel();
        if owns_memory {
            self.close_gate().await;
            if let Err(error) = self.leave_trace().await {
                tracing::debug!(vm = self.machine.name(), %error, "its remnant will be compared as a whole");
            }
        }
        self.shut_down().await;
        // Its vCPUs may have groups of their own within that of the VM, which is removed next.
        if let Err(error) = self.machine.throttle(0).await {
            tracing::warn!(%error, "cannot remove the throttle of an ended guest");
        }
        end_group(self.group.clone()).await;
        self.drives.end().await;
        self.cards.end(&self.maker.census.gone).await;
        if self.maker.remnants.get().is_some_and(|remnants| remnants.release(self.vm)) {
            self.left.store(true, Ordering::Release);
        }
        if self.left.load(Ordering::Acquire) {
            return;
        }
        // Sessions of a move may still hold the memory; its pages are freed now. They cannot hand over anything that
        // they read, since they were cancelled before.
        if let Err(error) = empty(&self.memory).await {
            tracing::error!(vm = self.machine.name(), %error, "the memory of an ended guest could not be freed");
        }
    }

    async fn rehearse(&self) -> Result<Duration, GuestError> {
        let mut halted = Duration::ZERO;
        // The first halt takes longer than later ones.
        for _ in 0..2 {
            self.before_halt().await;
            let began = Instant::now();
            self.halt_to_save().await?;
            let saved = self.machine.checkpoint().await;
            self.go_on().await?;
            halted = began.elapsed();
            saved.map_err(|error| GuestError(in_words(&error)))?;
        }
        Ok(halted)
    }

    fn kill(&self) {
        self.machine.kill();
    }

    fn troubles(&self) -> Vec<(VolumeId, String)> {
        self.drives.troubles()
    }

    fn unsaved(&self) -> Option<(VolumeId, String)> {
        let (volume, lasts, why) = self.drives.unsaved()?;
        Some((volume, format!("not saved for {} s: {why}", lasts.as_secs())))
    }

    fn cost(&self) -> Option<Cost> {
        let held_bytes = self.cards.held_bytes().unwrap_or_default() + *self.machine.console().held().borrow();
        self.lockstep().costs.cost().map(|cost| Cost { held_bytes, ..cost })
    }

    fn comparison(&self) -> Option<watch::Receiver<Option<Compared>>> {
        Some(self.lockstep().compared.subscribe())
    }

    async fn grow(&self, volume: VolumeId) -> Result<(), GuestError> {
        let Some((disk, size)) = self.drives.grow(volume).await? else { return Ok(()) };
        self.before_halt().await;
        self.halt().await?;
        let replaced = self.enlarge(disk, size).await;
        self.go_on().await?;
        replaced
    }

    async fn plug(&self, generation: Generation, spec: &VmSpec, device: &Device) -> Result<(), PlugError> {
        self.plug_in(generation, spec, device).await
    }

    async fn unplug(&self, spec: &VmSpec, device: &Device, force: bool) -> Result<(), GuestError> {
        self.take_out(spec, device, force).await
    }

    async fn freeze(&self) -> bool {
        self.inside.freeze().await
    }

    async fn thaw(&self) {
        self.over.run_until_cancelled(self.inside.thaw()).await;
    }

    async fn has_saved(&self) -> bool {
        self.drives.has_saved().await
    }

    fn addresses(&self) -> Option<Vec<IpAddr>> {
        self.inside.addresses()
    }

    fn agent_silent_since(&self) -> Option<u64> {
        self.inside.silent_since()
    }

    fn cut_off(&self) -> Vec<(MacAddr, String)> {
        self.cards.troubles()
    }

    async fn used(&self) -> Option<Used> {
        let (process, frames) = (self.machine.child().pid(), self.cards.counters().await);
        let processors = ClockId::pid_cpu_clock_id(Pid::from_raw(process)).and_then(ClockId::now).ok()?.into();
        let sectors = u64::try_from(rustix::fs::fstat(self.memory.fd()).ok()?.st_blocks).ok()?;
        Some(Used {
            process,
            processors,
            memory_bytes: sectors * 512,
            disks: self.drives.traffic(),
            received_bytes: frames.bytes_in,
            sent_bytes: frames.bytes_out,
        })
    }

    fn written(&self) -> watch::Receiver<u64> {
        self.machine.console().written()
    }

    async fn screen(&self) -> Result<Screen, GuestError> {
        if !self.has_screen {
            return Err(GuestError("it has no screen".into()));
        }
        self.machine.screen().await.map_err(failed("its screen"))
    }

    async fn give_input(&self, screen: &Screen, input: &[u8]) -> Result<bool, GuestError> {
        let Some(_running) = self.run.without_halts().await else { return Ok(false) };
        // QEMU stops a guest whose disk has failed by itself.
        if !self.drives.troubles().is_empty() && !matches!(self.machine.status().await, Ok(Status::Running)) {
            return Ok(false);
        }
        screen.give(input).await.map(|()| true).map_err(failed("its screen"))
    }

    fn type_in(&self, bytes: &[u8]) -> Typed {
        match self.run.unless_paused(|| self.machine.console().type_in(bytes)) {
            Some(Ok(0)) => Typed::Full,
            Some(Ok(taken)) => Typed::Taken(taken),
            // A console that QEMU has closed accepts nothing; the end of its machine is reported elsewhere.
            Some(Err(_)) | None => Typed::Shut,
        }
    }
}
