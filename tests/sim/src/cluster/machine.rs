//! Model machines that the VM actors drive instead of QEMU, through the real traits.
//!
//! [`SimLauncher`] creates them for one daemon incarnation. Each guest ticks in its own task unless it is paused or
//! halted. As with QEMU, every command takes some time and can therefore race with others.

mod state;
mod traces;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use pollux_agent::host::{
    ConsoleWrite, Guest, GuestEvent, GuestOrigin, KeptGuestInfo, LaunchRequest, ResumeError, VmHost,
};
use pollux_replication::{
    ConsoleLog, GuestError, GuestState, RetainedMemoryInfo,
    dirty_readers::{DirtyPageReaders, PairTraces},
};
use pollux_state::id::{Generation, Owner, VmId};
use pollux_vm::RequestTicket;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Milestone, NegativeControl,
    drive::SimDrive,
    guest::{GuestProgram, SimMemory},
    host::SimHost,
    kept_guests::SimKeptGuest,
    nic::{GuestPacket, SimNic},
    recorder::SimRecorder,
    run_control::SimRunControl,
    storage::SimStorage,
};
use crate::Rng;

/// Interval between guest ticks.
const TICK_MS: (u64, u64) = (3, 12);
/// It writes to its volume this often, in milliseconds.
const WRITE_MS: (u64, u64) = (20, 200);
/// Minimum and maximum duration of commands.
const LAUNCH_MS: (u64, u64) = (20, 120);
const LOAD_MS: (u64, u64) = (8, 22);
const COMMAND_MS: (u64, u64) = (1, 4);
/// Launches, loads and resumes that fail while there are faults, of a thousand.
const FAILING_PERMILLE: u64 = 30;

/// Creates the machines of one daemon incarnation.
#[derive(Clone)]
pub(super) struct SimLauncher {
    me: Owner,
    host: Arc<SimHost>,
    storage: Arc<SimStorage>,
    tasks: TaskTracker,
    rng: Arc<Mutex<Rng>>,
    /// The last machine of each VM.
    latest: Arc<Mutex<BTreeMap<VmId, Weak<SimMachine>>>>,
}

impl SimLauncher {
    pub(super) fn new(me: Owner, storage: Arc<SimStorage>, tasks: TaskTracker, seed: u64) -> Self {
        Self {
            me,
            host: storage.host.clone(),
            storage,
            tasks,
            rng: Arc::new(Mutex::new(Rng::new(seed))),
            latest: Arc::default(),
        }
    }

    fn fork_rng(&self) -> Rng {
        Rng::new(self.rng.lock().bits())
    }

    /// Kills the process of a VM's machine. False: there is none.
    pub(super) fn kill(&self, vm: VmId) -> bool {
        let latest = self.latest.lock().get(&vm).and_then(Weak::upgrade);
        let runs = latest.filter(|machine| !machine.exited.is_cancelled());
        runs.iter().for_each(|machine| machine.kill());
        runs.is_some()
    }

    /// Creates a machine, reusing its predecessor's memory if given.
    async fn create(&self, order: LaunchRequest, reused: Option<Arc<SimMemory>>) -> Result<Arc<dyn Guest>, GuestError> {
        let mut rng = self.fork_rng();
        sleep(random_duration(&mut rng, LAUNCH_MS)).await;
        let recorder = &self.host.recorder;
        if recorder.random_failure(order.vm, self.me.node, &mut rng, FAILING_PERMILLE) {
            return Err(GuestError("the machine does not start".into()));
        }
        let boot = if order.from == GuestOrigin::Boot { recorder.new_boot() } else { 0 };
        let kept = self.host.kept.get(order.vm).filter(|_| order.from == GuestOrigin::Kept);
        let memory = reused.or_else(|| kept.as_ref().map(|kept| kept.memory.clone()));
        let memory = memory.unwrap_or_else(|| Arc::new(SimMemory::new(recorder.clone())));
        let mut program = GuestProgram::new(memory.clone(), boot, Rng::new(rng.bits()));
        if let Some(kept) = kept {
            program.load(&kept.state).map_err(|reason| recorder.refuse(format!("kept guest: {reason}")))?;
            self.host.kept.remove(order.vm);
            recorder.reach(Milestone::LeftGuestWentOn);
        } else if order.from == GuestOrigin::Kept {
            return Err(GuestError("there is no kept guest".into()));
        }
        let machine = Arc::new(SimMachine {
            vm: order.vm,
            me: self.me,
            host: self.host.clone(),
            recorder: recorder.clone(),
            memory,
            rng: Mutex::new(Rng::new(rng.bits())),
            program: Mutex::new(program),
            nic: Mutex::new(SimNic::new(order.vm, self.me, recorder.clone())),
            drive: order
                .spec
                .disks
                .first()
                .map(|disk| SimDrive::new(self.storage.clone(), self.me, order.vm, disk.volume)),
            run_control: SimRunControl::default(),
            readers: Mutex::default(),
            traces: Mutex::default(),
            launcher: self.clone(),
            secondaries: AtomicU64::new(0),
            last_released: AtomicU64::new(0),
            events: order.events,
            exited: CancellationToken::new(),
        });
        self.latest.lock().insert(order.vm, Arc::downgrade(&machine));
        self.tasks
            .spawn(machine.exited.clone().run_until_cancelled_owned(write_loop(machine.clone(), self.fork_rng())));
        self.tasks.spawn(machine.exited.clone().run_until_cancelled_owned(tick_loop(machine.clone(), rng)));
        Ok(machine)
    }
}

#[async_trait]
impl VmHost for SimLauncher {
    async fn launch(&self, order: LaunchRequest) -> Result<Arc<dyn Guest>, GuestError> {
        let store = &self.host.recorder.retained;
        let retained = store.get(self.me.node, order.vm).filter(|_| order.from == GuestOrigin::RetainedMemory);
        match retained {
            Some((_, RetainedMemoryInfo { trace: Some(_) })) => {
                self.host.recorder.reach(Milestone::BeganWithTracedRemnant)
            }
            Some(_) => self.host.recorder.reach(Milestone::BeganWithUntracedRemnant),
            None => store.remove(self.me.node, order.vm),
        }
        self.create(order, retained.map(|(memory, _)| memory)).await
    }

    fn kept_guest(&self, vm: VmId) -> Option<KeptGuestInfo> {
        let kept = self
            .host
            .kept
            .get(vm)
            .filter(|_| self.host.recorder.control != Some(NegativeControl::LeftGuestForgotten))?;
        Some(KeptGuestInfo { generation: kept.generation, log: ConsoleLog::default(), held: Vec::new(), since: None })
    }

    async fn discard_kept_guest(&self, vm: VmId) {
        self.host.kept.remove(vm);
    }
}

struct SimMachine {
    vm: VmId,
    me: Owner,
    host: Arc<SimHost>,
    recorder: Arc<SimRecorder>,
    memory: Arc<SimMemory>,
    rng: Mutex<Rng>,
    program: Mutex<GuestProgram>,
    nic: Mutex<SimNic>,
    drive: Option<SimDrive>,
    run_control: SimRunControl,
    readers: Mutex<DirtyPageReaders>,
    traces: Mutex<PairTraces>,
    /// Creates its replacement.
    launcher: SimLauncher,
    /// Number of secondaries that the guest has had, and the last of them for which its output is no longer held.
    secondaries: AtomicU64,
    last_released: AtomicU64,
    events: mpsc::Sender<GuestEvent>,
    exited: CancellationToken,
}

async fn tick_loop(machine: Arc<SimMachine>, mut rng: Rng) {
    loop {
        sleep(random_duration(&mut rng, TICK_MS)).await;
        if !machine.run_control.is_running() {
            continue;
        }
        let packet = {
            let mut program = machine.program();
            program.tick();
            GuestPacket { boot: program.boot, counter: program.counter }
        };
        machine.nic().send(packet);
    }
}

async fn write_loop(machine: Arc<SimMachine>, mut rng: Rng) {
    let Some(drive) = &machine.drive else { return };
    loop {
        sleep(random_duration(&mut rng, WRITE_MS)).await;
        if machine.run_control.is_running() {
            drive.write().await;
        }
    }
}

fn random_duration(rng: &mut Rng, (least, most): (u64, u64)) -> Duration {
    Duration::from_millis(rng.between(least, most))
}

impl SimMachine {
    fn program(&self) -> MutexGuard<'_, GuestProgram> {
        self.program.lock()
    }

    fn readers(&self) -> MutexGuard<'_, DirtyPageReaders> {
        self.readers.lock()
    }

    fn nic(&self) -> MutexGuard<'_, SimNic> {
        self.nic.lock()
    }

    fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock()
    }

    async fn delay(&self, bounds: (u64, u64)) {
        let time = random_duration(&mut self.rng(), bounds);
        sleep(time).await;
    }

    fn should_fail(&self) -> bool {
        self.recorder.random_failure(self.vm, self.me.node, &mut self.rng(), FAILING_PERMILLE)
    }

    /// Its process is gone.
    fn die(&self) {
        self.run_control.forbid();
        self.nic().close_permanently();
        self.exited.cancel();
    }
}

#[async_trait]
impl Guest for SimMachine {
    async fn resume(&self, generation: Generation) -> Result<(), ResumeError> {
        let not_resumed = |reason: String| Err(ResumeError::StillPaused(GuestError(reason)));
        let _alone = self.run_control.begin_resume().await;
        if self.should_fail() {
            return not_resumed("the machine failed to resume".into());
        }
        if let Some(drive) = &self.drive {
            let opened = self.exited.run_until_cancelled(drive.open(generation)).await;
            opened
                .unwrap_or_else(|| Err(GuestError("its process is gone".into())))
                .map_err(ResumeError::StillPaused)?;
        }
        let opened = self.nic().open(generation);
        if let Err(refused) = opened {
            return not_resumed(refused.to_string());
        }
        self.delay(COMMAND_MS).await;
        if self.program().boot == 0 {
            self.recorder.violation(format!("a standby of {} runs that was never loaded", self.vm));
        }
        self.run_control.finish_resume();
        Ok(())
    }

    async fn pause(&self) -> Result<(), GuestError> {
        if self.recorder.control == Some(NegativeControl::PauseInVain) {
            self.delay(COMMAND_MS).await;
            return Ok(());
        }
        self.run_control.pause().await;
        self.delay(COMMAND_MS).await;
        self.nic().close();
        Ok(())
    }

    fn stamp_request(&self, ticket: RequestTicket) {
        self.nic().fence.note_request(ticket.0);
    }

    fn unlock_fence(&self, ticket: RequestTicket) -> bool {
        self.nic().fence.unlock(ticket.0)
    }

    fn renew_fence(&self) -> bool {
        self.nic().fence.renew()
    }

    async fn advance(&self, generation: Generation, time: Duration) -> Result<(), GuestError> {
        self.nic().advance(generation, time).map_err(|refused| GuestError(refused.to_string()))
    }

    fn hold_count(&self) -> u64 {
        self.secondaries.load(Ordering::Acquire)
    }

    async fn stop_holding(&self, number: u64) {
        self.last_released.fetch_max(number, Ordering::AcqRel);
        self.nic().stop_holding(number);
    }

    async fn close_gate(&self) {
        self.run_control.forbid();
        self.nic().close_permanently();
    }

    async fn announce(&self) {}

    async fn throttle(&self, _: u8) -> Result<(), GuestError> {
        Ok(())
    }

    async fn first_frame(&self) -> tokio::time::Instant {
        tokio::time::Instant::now()
    }

    async fn power_button(&self) -> Result<(), GuestError> {
        Ok(())
    }

    async fn load(&self, state: Bytes) -> Result<(), GuestError> {
        self.before_loading().await;
        self.delay(LOAD_MS).await;
        if self.should_fail() {
            return Err(GuestError("the device state does not load".into()));
        }
        let loaded = self.program().load(&state);
        loaded.map_err(|reason| self.recorder.refuse(reason))
    }

    async fn keep(&self, generation: Generation) -> Result<(), GuestError> {
        self.delay(COMMAND_MS).await;
        if self.should_fail() {
            return Err(GuestError("its state cannot be written".into()));
        }
        let state = self.save().await?;
        self.recorder.retained.remove(self.me.node, self.vm);
        *self.lock_traces() = PairTraces::default();
        self.host.kept.insert(self.vm, SimKeptGuest { generation, memory: self.memory.clone(), state });
        Ok(())
    }

    async fn step_down(&self, order: LaunchRequest) -> Result<Arc<dyn Guest>, GuestError> {
        self.die();
        let is_standby = self.program().boot == 0;
        self.recorder.reach(if is_standby { Milestone::StandbyWasReplaced } else { Milestone::OwnerSteppedDown });
        self.launcher.create(order, Some(self.memory.clone())).await
    }

    async fn destroy(&self) {
        self.save_trace();
        self.die();
    }

    fn kill(&self) {
        self.die();
        // A full queue already holds an exit event, the only kind sent here.
        let _ = self.events.try_send(GuestEvent::Ended("its process was killed".into()));
    }

    fn console_position(&self) -> watch::Receiver<u64> {
        watch::Sender::new(0).subscribe()
    }

    fn write_console(&self, _: &[u8]) -> ConsoleWrite {
        ConsoleWrite::Paused
    }
}
