//! Model machines that the VM actors drive instead of QEMU, through the real traits.
//!
//! [`SimQemuLauncher`] creates them for one daemon incarnation. Each guest ticks in its own task unless it is paused or
//! halted. As with QEMU, every command takes some time and can therefore race with others.

mod replication_capture;
mod retained_memory;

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
use parking_lot::Mutex;
use pollux_agent::hypervisor_traits::{
    ConsoleWriteResult, Guest, GuestEvent, GuestInitialState, GuestLaunchRequest, GuestLauncher, GuestResumeError,
    KeptGuestInfo,
};
use pollux_replication::{
    ConsoleLog, ReplicableGuest, ReplicatedGuestError, RetainedMemoryInfo,
    dirty_page_readers::{DirtyPageReaders, FormerPairDirtyPages},
};
use pollux_state::id::{Generation, Owner, VmId};
use pollux_vm::VmEffectTicket;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    ClusterSimMilestone, ClusterSimNegativeControl,
    guest::{SimGuestProgram, SimMemory},
    guest_disk::SimDrive,
    guest_run_control::SimGuestRunControl,
    host::SimHost,
    kept_guests::SimKeptGuest,
    nic::{SimGuestPacket, SimNic},
    safety_recorder::SafetyRecorder,
    storage::SimDaemonStorage,
};
use crate::SeededSimRng;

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
pub(super) struct SimQemuLauncher {
    me: Owner,
    host: Arc<SimHost>,
    storage: Arc<SimDaemonStorage>,
    tasks: TaskTracker,
    rng: Arc<Mutex<SeededSimRng>>,
    /// The last machine of each VM.
    latest: Arc<Mutex<BTreeMap<VmId, Weak<SimQemu>>>>,
}

impl SimQemuLauncher {
    pub(super) fn new(me: Owner, storage: Arc<SimDaemonStorage>, tasks: TaskTracker, seed: u64) -> Self {
        let rng = Arc::new(Mutex::new(SeededSimRng::new(seed)));
        Self { me, host: storage.host.clone(), storage, tasks, rng, latest: Arc::default() }
    }

    fn fork_rng(&self) -> SeededSimRng {
        SeededSimRng::new(self.rng.lock().bits())
    }

    /// Kills the process of a VM's machine. False: there is none.
    pub(super) fn kill(&self, vm: VmId) -> bool {
        let latest = self.latest.lock().get(&vm).and_then(Weak::upgrade);
        let runs = latest.filter(|machine| !machine.exited.is_cancelled());
        runs.iter().for_each(|machine| machine.kill());
        runs.is_some()
    }

    /// Keeps each guest that has a rescue record, in whatever state it is (safety rule 37).
    pub(super) fn rescue_all(&self) {
        let machines: Vec<Arc<SimQemu>> = self.latest.lock().values().filter_map(Weak::upgrade).collect();
        for machine in machines.iter().filter(|machine| !machine.exited.is_cancelled()) {
            let Some(generation) = *machine.rescue_record.lock() else { continue };
            let state = machine.program.lock().save();
            machine.store_kept_guest(generation, state);
            self.host.recorder.reach(ClusterSimMilestone::GuestWasRescued);
        }
    }

    /// Creates a machine, reusing its predecessor's memory if given.
    async fn create(
        &self,
        order: GuestLaunchRequest,
        reused: Option<Arc<SimMemory>>,
    ) -> Result<Arc<dyn Guest>, ReplicatedGuestError> {
        let mut rng = self.fork_rng();
        sleep(rng.duration(LAUNCH_MS)).await;
        let recorder = &self.host.recorder;
        if recorder.random_failure(order.vm, self.me.node, &mut rng, FAILING_PERMILLE) {
            return Err(ReplicatedGuestError("the machine does not start".into()));
        }
        let boot = if order.initial_state == GuestInitialState::Boot { recorder.new_boot() } else { 0 };
        let kept =
            self.host.kept.lock().get(&order.vm).filter(|_| order.initial_state == GuestInitialState::Kept).cloned();
        let memory = reused.or_else(|| kept.as_ref().map(|kept| kept.memory.clone()));
        let memory = memory.unwrap_or_else(|| Arc::new(SimMemory::new(recorder.clone())));
        let mut program = SimGuestProgram::new(memory.clone(), boot, SeededSimRng::new(rng.bits()));
        let rescue_record = Mutex::new(kept.as_ref().map(|kept| kept.generation));
        if let Some(kept) = kept {
            program.load(&kept.state).map_err(|reason| recorder.refuse(format!("kept guest: {reason}")))?;
            self.host.kept.lock().remove(&order.vm);
            recorder.reach(ClusterSimMilestone::LeftGuestWentOn);
        } else if order.initial_state == GuestInitialState::Kept {
            return Err(ReplicatedGuestError("there is no kept guest".into()));
        }
        let disk = order.spec.disks.first();
        let machine = Arc::new(SimQemu {
            vm: order.vm,
            me: self.me,
            host: self.host.clone(),
            recorder: recorder.clone(),
            memory,
            rng: Mutex::new(SeededSimRng::new(rng.bits())),
            program: Mutex::new(program),
            nic: Mutex::new(SimNic::new(order.vm, self.me, recorder.clone())),
            drive: disk.map(|disk| SimDrive::new(self.storage.clone(), self.me, order.vm, disk.volume)),
            run_control: SimGuestRunControl::default(),
            readers: Mutex::default(),
            traces: Mutex::default(),
            rescue_record,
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
impl GuestLauncher for SimQemuLauncher {
    async fn launch(&self, order: GuestLaunchRequest) -> Result<Arc<dyn Guest>, ReplicatedGuestError> {
        let store = &self.host.recorder.retained;
        let retained =
            store.get(self.me.node, order.vm).filter(|_| order.initial_state == GuestInitialState::RetainedMemory);
        match retained {
            Some((_, RetainedMemoryInfo { trace: Some(_) })) => {
                self.host.recorder.reach(ClusterSimMilestone::BeganWithTracedMemory)
            }
            Some(_) => self.host.recorder.reach(ClusterSimMilestone::BeganWithUntracedMemory),
            None => store.remove(self.me.node, order.vm),
        }
        self.create(order, retained.map(|(memory, _)| memory)).await
    }

    fn kept_guest(&self, vm: VmId) -> Option<KeptGuestInfo> {
        let is_forgotten = self.host.recorder.control == Some(ClusterSimNegativeControl::LeftGuestForgotten);
        let generation = self.host.kept.lock().get(&vm).filter(|_| !is_forgotten)?.generation;
        Some(KeptGuestInfo { generation, console: ConsoleLog::default(), held_console: Vec::new(), paused_at: None })
    }

    async fn discard_kept_guest(&self, vm: VmId) {
        self.host.kept.lock().remove(&vm);
    }
}

struct SimQemu {
    vm: VmId,
    me: Owner,
    host: Arc<SimHost>,
    recorder: Arc<SafetyRecorder>,
    memory: Arc<SimMemory>,
    rng: Mutex<SeededSimRng>,
    program: Mutex<SimGuestProgram>,
    nic: Mutex<SimNic>,
    drive: Option<SimDrive>,
    run_control: SimGuestRunControl,
    readers: Mutex<DirtyPageReaders>,
    traces: Mutex<FormerPairDirtyPages>,
    /// The generation at which its rescuer would keep the guest.
    rescue_record: Mutex<Option<Generation>>,
    /// Creates its replacement.
    launcher: SimQemuLauncher,
    /// Number of secondaries that the guest has had, and the last of them for which its output is no longer held.
    secondaries: AtomicU64,
    last_released: AtomicU64,
    events: mpsc::Sender<GuestEvent>,
    exited: CancellationToken,
}

async fn tick_loop(machine: Arc<SimQemu>, mut rng: SeededSimRng) {
    loop {
        sleep(rng.duration(TICK_MS)).await;
        if !machine.run_control.is_running() {
            continue;
        }
        let packet = {
            let mut program = machine.program.lock();
            program.tick();
            SimGuestPacket { boot: program.boot, counter: program.counter }
        };
        machine.nic.lock().send(packet);
    }
}

async fn write_loop(machine: Arc<SimQemu>, mut rng: SeededSimRng) {
    let Some(drive) = &machine.drive else { return };
    loop {
        sleep(rng.duration(WRITE_MS)).await;
        if machine.run_control.is_running() {
            drive.write().await;
        }
    }
}

impl SimQemu {
    async fn delay(&self, bounds: (u64, u64)) {
        let time = self.rng.lock().duration(bounds);
        sleep(time).await;
    }

    fn should_fail(&self) -> bool {
        self.recorder.random_failure(self.vm, self.me.node, &mut self.rng.lock(), FAILING_PERMILLE)
    }

    fn store_kept_guest(&self, generation: Generation, state: Bytes) {
        self.recorder.retained.remove(self.me.node, self.vm);
        *self.traces.lock() = FormerPairDirtyPages::default();
        self.host.kept.lock().insert(self.vm, SimKeptGuest { generation, memory: self.memory.clone(), state });
    }

    /// Its process is gone.
    fn die(&self) {
        self.run_control.forbid();
        self.nic.lock().close_permanently();
        self.exited.cancel();
    }
}

#[async_trait]
impl Guest for SimQemu {
    async fn resume(&self, generation: Generation) -> Result<(), GuestResumeError> {
        let not_resumed = |reason: String| Err(GuestResumeError::StillPaused(ReplicatedGuestError(reason)));
        let _alone = self.run_control.begin_resume().await;
        if self.should_fail() {
            return not_resumed("the machine failed to resume".into());
        }
        if let Some(drive) = &self.drive {
            let opened = self.exited.run_until_cancelled(drive.open(generation)).await;
            opened
                .unwrap_or_else(|| Err(replication_capture::exited_error()))
                .map_err(GuestResumeError::StillPaused)?;
        }
        *self.rescue_record.lock() = Some(generation);
        let opened = self.nic.lock().open(generation);
        if let Err(refused) = opened {
            return not_resumed(refused.to_string());
        }
        self.delay(COMMAND_MS).await;
        if self.program.lock().boot == 0 {
            self.recorder.violation(format!("a standby of {} runs that was never loaded", self.vm));
        }
        self.run_control.finish_resume();
        Ok(())
    }

    async fn pause(&self) -> Result<(), ReplicatedGuestError> {
        if self.recorder.control == Some(ClusterSimNegativeControl::PauseInVain) {
            self.delay(COMMAND_MS).await;
            return Ok(());
        }
        self.run_control.pause().await;
        self.delay(COMMAND_MS).await;
        self.nic.lock().close();
        Ok(())
    }

    fn stamp_request(&self, ticket: VmEffectTicket) {
        self.nic.lock().fence.note_request(ticket.0);
    }

    fn unlock_fence(&self, ticket: VmEffectTicket) -> bool {
        self.nic.lock().fence.unlock(ticket.0)
    }

    fn renew_fence(&self) -> bool {
        self.nic.lock().fence.renew()
    }

    async fn advance(
        &self,
        generation: Generation,
        time: Duration,
        keep: Option<VmEffectTicket>,
    ) -> Result<(), ReplicatedGuestError> {
        self.rescue_record.lock().iter_mut().for_each(|recorded| *recorded = generation);
        let keep = keep.map(|ticket| ticket.0);
        self.nic.lock().advance(generation, time, keep).map_err(|refused| ReplicatedGuestError(refused.to_string()))
    }

    fn hold_count(&self) -> u64 {
        self.secondaries.load(Ordering::Acquire)
    }

    async fn stop_holding(&self, number: u64) {
        self.last_released.fetch_max(number, Ordering::AcqRel);
        self.nic.lock().stop_holding(number);
    }

    async fn close_gate(&self) {
        self.run_control.forbid();
        self.nic.lock().close_permanently();
    }

    async fn announce(&self) {}

    async fn throttle(&self, _: u8) -> Result<(), ReplicatedGuestError> {
        Ok(())
    }

    async fn first_frame(&self) -> tokio::time::Instant {
        tokio::time::Instant::now()
    }

    async fn power_button(&self) -> Result<(), ReplicatedGuestError> {
        Ok(())
    }

    async fn load(&self, state: Bytes) -> Result<(), ReplicatedGuestError> {
        self.before_loading().await;
        self.delay(LOAD_MS).await;
        if self.should_fail() {
            return Err(ReplicatedGuestError("the device state does not load".into()));
        }
        let loaded = self.program.lock().load(&state);
        loaded.map_err(|reason| self.recorder.refuse(reason))
    }

    fn enable_rescue(&self, generation: Generation) -> Result<(), ReplicatedGuestError> {
        *self.rescue_record.lock() = Some(generation);
        Ok(())
    }

    async fn keep(&self, generation: Generation) -> Result<(), ReplicatedGuestError> {
        self.delay(COMMAND_MS).await;
        if self.should_fail() {
            return Err(ReplicatedGuestError("its state cannot be written".into()));
        }
        let state = self.save().await?;
        self.store_kept_guest(generation, state);
        Ok(())
    }

    async fn step_down(&self, order: GuestLaunchRequest) -> Result<Arc<dyn Guest>, ReplicatedGuestError> {
        self.die();
        let is_standby = self.program.lock().boot == 0;
        self.recorder.reach(if is_standby {
            ClusterSimMilestone::StandbyWasReplaced
        } else {
            ClusterSimMilestone::OwnerSteppedDown
        });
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

    fn write_console(&self, _: &[u8]) -> ConsoleWriteResult {
        ConsoleWriteResult::Paused
    }
}
