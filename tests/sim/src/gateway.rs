//! Simulates the gateways of one replica on shared storage (safety rule 39).
//!
//! The real takeover runs in workers that hang, die and come back at any step, and whose writes
//! arrive at any later time. Even seeds run on a model of Ceph, and odd ones on one of NFS. The oracle checks that no gateway's write
//! lands after a successor has used that block, that a former gateway never replaces a newer one, and that the last
//! gateway gets the replica.

mod ceph_model;
mod ceph_worker;
mod nfs_model;
mod oracle;
mod storage_model;

use std::{
    cell::RefCell,
    rc::Rc,
    task::{Context, Waker},
};

use clap::ValueEnum;
use pollux_gateway::GatewayClaim;
use pollux_wire::id::{Generation, NodeId};

use self::{
    ceph_model::CephModel,
    nfs_model::NfsModel,
    oracle::Oracle,
    storage_model::{StorageModel, WorkerLife},
};
use crate::{
    CoverageMilestoneCounts, FaultCounts, SeededSimRng, SimFailure, failure_report::replay_options, panic_capture,
    trace::SimRunTrace,
};

/// Events with faults.
const STEPS: u64 = 1_500;
/// Steps in which an undisturbed worker must get the replica.
const TAKEOVER_STEPS_MAX: u64 = 50;
const NODES: u64 = 3;
/// Workers that exist at once, hung ones included.
const WORKERS_MAX: usize = 5;

/// A deliberate defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GatewayNegativeControl {
    /// The former gateway loses only its lock.
    NoBlocklist,
    /// Entries of the blocklist expire, as they do after an hour by default.
    BlocklistExpires,
    /// A new gateway does not wait for the newest blocklist.
    StaleBlocklist,
    /// A gateway ignores the generation in the record.
    NoGatewayGenerationCheck,
    /// The record is overwritten, whatever its version.
    NoRecordVersionCheck,
    /// A gateway releases the replica with writes in flight.
    ReleaseBeforeDrain,
    /// On NFS, the replica's client has another name on each host.
    ClientNamePerHost,
    /// On NFS, a gateway checks the stored claim only before it has the session.
    ClaimOnlyPeeked,
    /// An NFS server ends a session without waiting for its writes in progress.
    ServerDoesNotWait,
}

impl GatewayNegativeControl {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 400;

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}

/// A situation that at least one of many runs must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum GatewayMilestone {
    /// A server refused the write of a former gateway.
    LateWriteRefused,
    /// A server that did not know of the blocklisting yet accepted such a write, before the successor used the block.
    LateWriteHarmless,
    /// A worker found a newer gateway in the record.
    Superseded,
    /// Two workers raced for the record.
    SwapLost,
    /// A gateway released the replica.
    Released,
}

/// The kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum GatewayFaultKind {
    /// A worker stops, and continues much later.
    WorkerHang,
    /// A worker dies. Its writes stay on their way.
    WorkerCrash,
    /// A node starts a worker for a claim that has been replaced.
    StaleClaim,
}

/// The settings of a simulation.
#[derive(Debug, Clone, Copy, Default)]
pub struct GatewaySimSettings {
    /// A deliberate defect.
    pub control: Option<GatewayNegativeControl>,
    /// Print every line of the trace.
    pub print: bool,
}

/// The outcome of a run that broke no rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewaySimOutcome {
    /// Faults that took hold.
    pub faults: FaultCounts<GatewayFaultKind>,
    /// Workers that became the gateway.
    pub takeovers: u64,
    /// The milestones that were reached.
    pub milestones: CoverageMilestoneCounts<GatewayMilestone>,
}

impl GatewaySimOutcome {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.faults.add(&other.faults);
        self.takeovers += other.takeovers;
        self.milestones.add(&other.milestones);
    }
}

struct Worker {
    life: WorkerLife,
    is_hung: bool,
}

struct GatewayWorld<M> {
    rng: SeededSimRng,
    storage: Rc<RefCell<M>>,
    workers: Vec<Worker>,
    /// All that the log has issued, the newest last.
    claims: Vec<GatewayClaim>,
}

/// Runs one seed.
///
/// # Errors
/// The first rule that was broken.
pub fn run(seed: u64, settings: &GatewaySimSettings) -> Result<GatewaySimOutcome, Box<SimFailure>> {
    if seed.is_multiple_of(2) { run_on::<CephModel>(seed, settings) } else { run_on::<NfsModel>(seed, settings) }
}

fn run_on<M: StorageModel>(seed: u64, settings: &GatewaySimSettings) -> Result<GatewaySimOutcome, Box<SimFailure>> {
    let storage = Rc::new(RefCell::new(M::new(Oracle::new(settings.control, SimRunTrace::new(settings.print)))));
    let mut world = GatewayWorld {
        rng: SeededSimRng::new(seed),
        storage: storage.clone(),
        workers: Vec::new(),
        claims: Vec::new(),
    };
    let result = panic_capture::catch(|| {
        world.appoint_gateway();
        for _ in 0..STEPS {
            world.step();
            storage.borrow_mut().oracle().end_step()?;
        }
        world.converge()
    });

    let mut storage = storage.borrow_mut();
    let oracle = storage.oracle();
    match result {
        Ok(()) => Ok(oracle.outcome.clone()),
        Err(what) => {
            let options = replay_options("--steps", STEPS, STEPS, settings.control);
            let tail = oracle.trace.tail();
            Err(Box::new(SimFailure { simulation: "gateway", seed, steps: oracle.step, what, tail, options }))
        }
    }
}

impl<M: StorageModel> GatewayWorld<M> {
    fn step(&mut self) {
        match self.rng.below(100) {
            0..=1 => self.appoint_gateway(),
            2 => self.restart_gateway(),
            3..=4 => self.start_stale_worker(),
            5..=8 => self.disturb_worker(),
            9 => self.storage.borrow_mut().change(&mut self.rng),
            10..=24 => self.storage.borrow_mut().deliver_some_write(&mut self.rng),
            _ => self.run_some_worker(),
        }
    }

    /// The log names another gateway.
    fn appoint_gateway(&mut self) {
        let generation = Generation(self.claims.len() as u64 + 1);
        let claim = GatewayClaim { generation, node: NodeId(self.rng.between(1, NODES)) };
        self.claims.push(claim);
        self.start_worker(claim);
    }

    /// The gateway's node replaces its worker. The old one may not have noticed its end yet.
    fn restart_gateway(&mut self) {
        self.start_worker(self.newest_claim());
    }

    fn start_stale_worker(&mut self) {
        let claim = self.rng.pick(&self.claims);
        if claim != self.newest_claim() {
            self.count(GatewayFaultKind::StaleClaim);
            self.start_worker(claim);
        }
    }

    fn start_worker(&mut self, claim: GatewayClaim) {
        if self.workers.len() == WORKERS_MAX {
            self.crash_worker();
        }
        let life = M::start_worker(self.storage.clone(), claim, SeededSimRng::new(self.rng.bits()));
        self.workers.push(Worker { life, is_hung: false });
    }

    fn crash_worker(&mut self) {
        self.workers.swap_remove(self.rng.index(self.workers.len()));
        self.count(GatewayFaultKind::WorkerCrash);
    }

    fn disturb_worker(&mut self) {
        if self.workers.is_empty() {
            return;
        }
        if self.rng.chance(200) {
            return self.crash_worker();
        }

        let index = self.rng.index(self.workers.len());
        let is_hung = !self.workers[index].is_hung;
        self.workers[index].is_hung = is_hung;
        if is_hung {
            self.count(GatewayFaultKind::WorkerHang);
        }
    }

    fn run_some_worker(&mut self) {
        let running: Vec<usize> = (0..self.workers.len()).filter(|index| !self.workers[*index].is_hung).collect();
        if running.is_empty() {
            return;
        }
        let index = self.rng.pick(&running);
        if self.workers[index].life.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            self.workers.swap_remove(index);
        }
    }

    /// The other workers hang for good, wherever they are. A new gateway must get the replica all the same.
    fn converge(&mut self) -> Result<(), String> {
        self.workers.clear();
        self.appoint_gateway();
        for _ in 0..TAKEOVER_STEPS_MAX {
            self.run_some_worker();
            let mut storage = self.storage.borrow_mut();
            storage.oracle().end_step()?;
            if storage.oracle().last_gateway == Some(self.newest_claim()) {
                return Ok(());
            }
        }
        Err("the last gateway did not get the replica".into())
    }

    fn newest_claim(&self) -> GatewayClaim {
        *self.claims.last().expect("a run begins with one")
    }

    fn count(&self, fault: GatewayFaultKind) {
        self.storage.borrow_mut().oracle().outcome.faults.count(fault, []);
    }
}
