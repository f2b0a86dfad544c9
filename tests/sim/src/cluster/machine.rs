//! Model machines behind the product's own traits: what the VM actors drive instead of QEMU.
//!
//! Made by [`Machines`], which belongs to one life of a daemon. A machine's guest beats in a task of its own, from launch to
//! end, whenever it is not paused or halted. Every order takes a little time, as it does with QEMU, and so can be overtaken.

mod state;
mod traces;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_agent::host::{Guest, GuestEvent, Host, Left, Order, Origin, ResumeError, Typed};
use pollux_replication::{
    ConsoleLog, GuestError, GuestState, Remnant,
    readers::{Readers, Traces},
};
use pollux_state::id::{Generation, Owner, VmId};
use pollux_vm::Ticket;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Control, Milestone,
    card::{Card, Word},
    drive::Drive,
    going::Going,
    guest::{Program, Stamps},
    left::LeftGuest,
    node::Place,
    recorder::Recorder,
    storage::Storage,
};
use crate::Rng;

/// A guest does something this often, in milliseconds.
const BEAT_MS: (u64, u64) = (3, 12);
/// It writes to its volume this often, in milliseconds.
const WRITE_MS: (u64, u64) = (20, 200);
/// Shortest and longest time that orders take, in milliseconds.
const LAUNCH_MS: (u64, u64) = (20, 120);
const LOAD_MS: (u64, u64) = (8, 22);
const ORDER_MS: (u64, u64) = (1, 4);
/// Launches, loads and resumes that fail while there are faults, of a thousand.
const FAILING_PERMILLE: u64 = 30;

/// Makes machines for one life of a daemon.
#[derive(Clone)]
pub(super) struct Machines {
    me: Owner,
    place: Arc<Place>,
    storage: Arc<Storage>,
    tasks: TaskTracker,
    dice: Arc<Mutex<Rng>>,
    /// The last machine of each VM.
    made: Arc<Mutex<BTreeMap<VmId, Weak<Machine>>>>,
}

impl Machines {
    pub(super) fn new(me: Owner, storage: Arc<Storage>, tasks: TaskTracker, seed: u64) -> Self {
        Self {
            me,
            place: storage.place.clone(),
            storage,
            tasks,
            dice: Arc::new(Mutex::new(Rng::new(seed))),
            made: Arc::default(),
        }
    }

    fn new_dice(&self) -> Rng {
        Rng::new(self.dice.lock().unwrap_or_else(PoisonError::into_inner).bits())
    }

    /// Kills the process of a VM's machine. False: there is none.
    pub(super) fn kill(&self, vm: VmId) -> bool {
        let made = self.made.lock().unwrap_or_else(PoisonError::into_inner).get(&vm).and_then(Weak::upgrade);
        let runs = made.filter(|machine| !machine.over.is_cancelled());
        runs.iter().for_each(|machine| machine.kill());
        runs.is_some()
    }

    /// Makes a machine, with its `own` memory if it follows another.
    async fn make(&self, order: Order, own: Option<Arc<Stamps>>) -> Result<Arc<dyn Guest>, GuestError> {
        let mut dice = self.new_dice();
        sleep(some(&mut dice, LAUNCH_MS)).await;
        let recorder = &self.place.recorder;
        if recorder.mishap(order.vm, self.me.node, &mut dice, FAILING_PERMILLE) {
            return Err(GuestError("the machine does not start".into()));
        }
        let boot = if order.from == Origin::Nothing { recorder.new_boot() } else { 0 };
        let left = self.place.left.get(order.vm).filter(|_| order.from == Origin::Left);
        let memory = own.or_else(|| left.as_ref().map(|left| left.memory.clone()));
        let memory = memory.unwrap_or_else(|| Arc::new(Stamps::new(recorder.clone())));
        let mut program = Program::new(memory.clone(), boot, Rng::new(dice.bits()));
        if let Some(left) = left {
            program.load(&left.state).map_err(|why| recorder.refuse(format!("left here, {why}")))?;
            self.place.left.forget(order.vm);
            recorder.reach(Milestone::LeftGuestWentOn);
        } else if order.from == Origin::Left {
            return Err(GuestError("no guest was left here".into()));
        }
        let machine = Arc::new(Machine {
            vm: order.vm,
            me: self.me,
            place: self.place.clone(),
            recorder: recorder.clone(),
            memory,
            dice: Mutex::new(Rng::new(dice.bits())),
            program: Mutex::new(program),
            card: Mutex::new(Card::new(order.vm, self.me, recorder.clone())),
            drive: order
                .spec
                .disks
                .first()
                .map(|disk| Drive::new(self.storage.clone(), self.me, order.vm, disk.volume)),
            going: Going::default(),
            readers: Mutex::default(),
            traces: Mutex::default(),
            maker: self.clone(),
            secondaries: AtomicU64::new(0),
            parted: AtomicU64::new(0),
            events: order.events,
            over: CancellationToken::new(),
        });
        self.made.lock().unwrap_or_else(PoisonError::into_inner).insert(order.vm, Arc::downgrade(&machine));
        self.tasks.spawn(machine.over.clone().run_until_cancelled_owned(write(machine.clone(), self.new_dice())));
        self.tasks.spawn(machine.over.clone().run_until_cancelled_owned(beat(machine.clone(), dice)));
        Ok(machine)
    }
}

#[async_trait]
impl Host for Machines {
    async fn launch(&self, order: Order) -> Result<Arc<dyn Guest>, GuestError> {
        let remnants = &self.place.recorder.remnants;
        let remnant = remnants.get(self.me.node, order.vm).filter(|_| order.from == Origin::Remnant);
        match remnant {
            Some((_, Remnant { of: Some(_) })) => self.place.recorder.reach(Milestone::BeganWithTracedRemnant),
            Some(_) => self.place.recorder.reach(Milestone::BeganWithUntracedRemnant),
            None => remnants.forget(self.me.node, order.vm),
        }
        self.make(order, remnant.map(|(memory, _)| memory)).await
    }

    fn left(&self, vm: VmId) -> Option<Left> {
        let left =
            self.place.left.get(vm).filter(|_| self.place.recorder.control != Some(Control::LeftGuestForgotten))?;
        Some(Left { generation: left.generation, log: ConsoleLog::default(), held: Vec::new(), since: None })
    }

    async fn forget(&self, vm: VmId) {
        self.place.left.forget(vm);
    }
}

struct Machine {
    vm: VmId,
    me: Owner,
    place: Arc<Place>,
    recorder: Arc<Recorder>,
    memory: Arc<Stamps>,
    dice: Mutex<Rng>,
    program: Mutex<Program>,
    card: Mutex<Card>,
    drive: Option<Drive>,
    going: Going,
    readers: Mutex<Readers>,
    traces: Mutex<Traces>,
    /// Makes the machine after it.
    maker: Machines,
    /// Number of secondaries that the guest has had, and the last of them for which its output is no longer held.
    secondaries: AtomicU64,
    parted: AtomicU64,
    events: mpsc::Sender<GuestEvent>,
    over: CancellationToken,
}

async fn beat(machine: Arc<Machine>, mut dice: Rng) {
    loop {
        sleep(some(&mut dice, BEAT_MS)).await;
        if !machine.going.goes() {
            continue;
        }
        let word = {
            let mut program = machine.program();
            program.beat();
            Word { boot: program.boot, counter: program.counter }
        };
        machine.card().send(word);
    }
}

async fn write(machine: Arc<Machine>, mut dice: Rng) {
    let Some(drive) = &machine.drive else { return };
    loop {
        sleep(some(&mut dice, WRITE_MS)).await;
        if machine.going.goes() {
            drive.write().await;
        }
    }
}

fn some(dice: &mut Rng, (least, most): (u64, u64)) -> Duration {
    Duration::from_millis(dice.between(least, most))
}

impl Machine {
    fn program(&self) -> MutexGuard<'_, Program> {
        self.program.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn readers(&self) -> MutexGuard<'_, Readers> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn card(&self) -> MutexGuard<'_, Card> {
        self.card.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn dice(&self) -> MutexGuard<'_, Rng> {
        self.dice.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn takes(&self, bounds: (u64, u64)) {
        let time = some(&mut self.dice(), bounds);
        sleep(time).await;
    }

    fn fails(&self) -> bool {
        self.recorder.mishap(self.vm, self.me.node, &mut self.dice(), FAILING_PERMILLE)
    }

    /// Its process is gone.
    fn die(&self) {
        self.going.forbid();
        self.card().close_for_good();
        self.over.cancel();
    }
}

#[async_trait]
impl Guest for Machine {
    async fn resume(&self, generation: Generation) -> Result<(), ResumeError> {
        let stands_still = |why: String| Err(ResumeError::StandsStill(GuestError(why)));
        let _alone = self.going.begin_resume().await;
        if self.fails() {
            return stands_still("the machine does not go on".into());
        }
        if let Some(drive) = &self.drive {
            let opened = self.over.run_until_cancelled(drive.open(generation)).await;
            opened
                .unwrap_or_else(|| Err(GuestError("its process is gone".into())))
                .map_err(ResumeError::StandsStill)?;
        }
        let opened = self.card().open(generation);
        if let Err(refused) = opened {
            return stands_still(refused.to_string());
        }
        self.takes(ORDER_MS).await;
        if self.program().boot == 0 {
            self.recorder.violation(format!("a standby of {} runs that was never loaded", self.vm));
        }
        self.going.resumed();
        Ok(())
    }

    async fn pause(&self) -> Result<(), GuestError> {
        if self.recorder.control == Some(Control::PauseInVain) {
            self.takes(ORDER_MS).await;
            return Ok(());
        }
        self.going.pause().await;
        self.takes(ORDER_MS).await;
        self.card().close();
        Ok(())
    }

    fn note(&self, question: Ticket) {
        self.card().fence.note(question.0);
    }

    fn unlock(&self, question: Ticket) -> bool {
        self.card().fence.unlock(question.0)
    }

    fn renew_fence(&self) -> bool {
        self.card().fence.renew()
    }

    async fn advance(&self, generation: Generation, time: Duration) -> Result<(), GuestError> {
        self.card().advance(generation, time).map_err(|refused| GuestError(refused.to_string()))
    }

    fn holds(&self) -> u64 {
        self.secondaries.load(Ordering::Acquire)
    }

    async fn let_go(&self, number: u64) {
        self.parted.fetch_max(number, Ordering::AcqRel);
        self.card().let_go(number);
    }

    async fn close_gate(&self) {
        self.going.forbid();
        self.card().close_for_good();
    }

    async fn announce(&self) {}

    async fn throttle(&self, _: u8) -> Result<(), GuestError> {
        Ok(())
    }

    async fn heard(&self) -> tokio::time::Instant {
        tokio::time::Instant::now()
    }

    async fn power_button(&self) -> Result<(), GuestError> {
        Ok(())
    }

    async fn load(&self, state: Bytes) -> Result<(), GuestError> {
        self.before_loading().await;
        self.takes(LOAD_MS).await;
        if self.fails() {
            return Err(GuestError("the device state does not load".into()));
        }
        let loaded = self.program().load(&state);
        loaded.map_err(|why| self.recorder.refuse(why))
    }

    async fn leave(&self, generation: Generation) -> Result<(), GuestError> {
        self.takes(ORDER_MS).await;
        if self.fails() {
            return Err(GuestError("its state cannot be written".into()));
        }
        let state = self.save().await?;
        self.recorder.remnants.forget(self.me.node, self.vm);
        *self.own_traces() = Traces::default();
        self.place.left.put(self.vm, LeftGuest { generation, memory: self.memory.clone(), state });
        Ok(())
    }

    async fn step_down(&self, order: Order) -> Result<Arc<dyn Guest>, GuestError> {
        self.die();
        let is_standby = self.program().boot == 0;
        self.recorder.reach(if is_standby { Milestone::StandbyWasReplaced } else { Milestone::OwnerSteppedDown });
        self.maker.make(order, Some(self.memory.clone())).await
    }

    async fn end(&self) {
        self.leave_trace();
        self.die();
    }

    fn kill(&self) {
        self.die();
        // A full queue has an end in it already: nothing else is reported here.
        let _ = self.events.try_send(GuestEvent::Ended("its process was killed".into()));
    }

    fn written(&self) -> watch::Receiver<u64> {
        watch::Sender::new(0).subscribe()
    }

    fn type_in(&self, _: &[u8]) -> Typed {
        Typed::Shut
    }
}
