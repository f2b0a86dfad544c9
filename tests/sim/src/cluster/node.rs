//! One simulated node: its host, which outlives each [life](super::life) of its daemon.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use pollux_agent::Vms;
use pollux_link::Identity;
use pollux_raft::{Consensus, Forgotten, LogHarm, MemoryDisk, ProposeError, Retention, Role};
use pollux_state::{
    Applied, Proposal, UnixMs,
    id::{NodeId, Owner, VmId},
    level::LEVEL,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{Control, left::LeftGuests, machine::Machines, recorder::Recorder};

/// The beginning of a run by the clocks of its hosts.
const BEGINNING: UnixMs = 1_800_000_000_000;

/// The outcome of a user's proposal.
pub(super) type Answer = (Proposal, Result<Applied, ProposeError>);

/// The part of a node that outlives its daemon: its identity, its disk, its marks, and the way in for the simulation.
pub(super) struct Place {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) identity: Identity,
    disk: Mutex<Arc<MemoryDisk>>,
    pub(super) recorder: Arc<Recorder>,
    /// The cluster's first entry, on the node that founds it.
    pub(super) founding: Option<Proposal>,
    pub(super) retention: Retention,
    pub(super) marks: PathBuf,
    pub(super) seed: u64,
    /// Number of starts of the daemon.
    pub(super) lives: AtomicU64,
    /// Number of starts of the host.
    pub(super) boots: AtomicU64,
    /// Its host has died, and nobody knows whether it will come back.
    pub(super) dead: AtomicBool,
    /// Its log has lost entries that it had acknowledged: no daemon starts with it any more.
    pub(super) forgot: AtomicBool,
    /// Guests that wait for the next daemon.
    pub(super) left: LeftGuests,
    /// Its daemons keep a pool.
    pub(super) has_pool: AtomicBool,
    /// The fault of that, if it has one.
    pool_harm: Mutex<Option<LogHarm>>,
    /// Lead of its wall clock over the true time, in milliseconds.
    ahead_ms: AtomicI64,
    /// The highest level that the version installed on it understands.
    pub(super) level: AtomicU32,
    daemon: Mutex<Option<Daemon>>,
    answers: Mutex<Vec<Answer>>,
}

/// A running daemon, as the simulation sees it.
#[derive(Clone)]
pub(super) struct Daemon {
    pub(super) consensus: Consensus,
    /// The queue for the proposals of users.
    pub(super) desk: mpsc::Sender<Proposal>,
    /// The queue for faults of its log, each with its duration.
    pub(super) harms: mpsc::Sender<(LogHarm, Duration)>,
    /// Cancelled when it is told to end, and to leave its guests to the next daemon.
    pub(super) told: CancellationToken,
    /// Once it has committed that it lives.
    pub(super) life: Option<Life>,
}

/// A committed life of a daemon, which looks after VMs.
#[derive(Clone)]
pub(super) struct Life {
    pub(super) me: Owner,
    pub(super) vms: Vms,
    pub(super) machines: Arc<Machines>,
}

/// The parts of which a [`Place`] is made.
pub(super) struct PlaceConfig {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) identity: Identity,
    pub(super) recorder: Arc<Recorder>,
    pub(super) founding: Option<Proposal>,
    pub(super) retention: Retention,
    pub(super) marks: PathBuf,
    pub(super) seed: u64,
}

impl Place {
    pub(super) fn new(config: PlaceConfig) -> Self {
        let PlaceConfig { id, name, address, identity, recorder, founding, retention, marks, seed } = config;
        Self {
            id,
            name,
            address,
            identity,
            disk: Mutex::default(),
            recorder,
            founding,
            retention,
            marks,
            seed,
            lives: AtomicU64::new(0),
            boots: AtomicU64::new(1),
            dead: AtomicBool::new(false),
            forgot: AtomicBool::new(false),
            left: LeftGuests::default(),
            has_pool: AtomicBool::new(false),
            pool_harm: Mutex::default(),
            ahead_ms: AtomicI64::new(0),
            level: AtomicU32::new(LEVEL),
            daemon: Mutex::default(),
            answers: Mutex::default(),
        }
    }

    /// The time by the host's clock.
    pub(super) fn wall_ms(&self) -> UnixMs {
        (BEGINNING + self.recorder.now_ms()).saturating_add_signed(self.ahead_ms.load(Ordering::Relaxed))
    }

    /// Its wall clock is set.
    pub(super) fn shift_clock(&self, by_ms: i64) {
        self.ahead_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    pub(super) fn disk(&self) -> Arc<MemoryDisk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Puts an empty disk in.
    pub(super) fn new_disk(&self) {
        *self.disk.lock().unwrap_or_else(PoisonError::into_inner) = Arc::default();
    }

    pub(super) fn daemon(&self) -> Option<Daemon> {
        self.slot().clone()
    }

    /// Its daemon leads the cluster, as far as that knows.
    pub(super) fn leads(&self) -> bool {
        self.daemon().is_some_and(|daemon| daemon.consensus.status().role == Role::Leader)
    }

    /// Its log lacks entries that it had acknowledged, which only a defect can bring about.
    pub(super) fn forget_for_good(&self, forgotten: &Forgotten) {
        self.forgot.store(true, Ordering::Relaxed);
        if !matches!(self.recorder.control, Some(Control::ForgetfulDisk | Control::ClonedHost)) {
            self.recorder.violation(format!("{} has lost what it acknowledged: {forgotten:?}", self.name));
        }
    }

    /// Lets go of the daemon, as a crash must: only its own tasks may hold it then, and they end.
    pub(super) fn forget(&self) {
        *self.slot() = None;
    }

    /// Hands a user's proposal to the daemon; `false`: there is none, or it is busy.
    pub(super) fn ask(&self, proposal: Proposal) -> bool {
        self.slot().as_ref().is_some_and(|daemon| daemon.desk.try_send(proposal).is_ok())
    }

    /// True if its host is dead, or its daemon has ended for good because its log has lost entries.
    pub(super) fn is_lost(&self) -> bool {
        self.dead.load(Ordering::Relaxed) || self.forgot.load(Ordering::Relaxed)
    }

    /// Kills the process of a VM's machine there. False: there is none.
    pub(super) fn kill_machine(&self, vm: VmId) -> bool {
        self.slot().as_ref().and_then(|daemon| daemon.life.as_ref()).is_some_and(|life| life.machines.kill(vm))
    }

    /// Tells its daemon to end in order, if there is one.
    pub(super) fn tell_to_end(&self) {
        self.slot().iter().for_each(|daemon| daemon.told.cancel());
    }

    /// Has the log of its daemon fail or wait, if there is one.
    pub(super) fn disturb_log(&self, harm: LogHarm, time: Duration) {
        let slot = self.slot();
        if let Some(daemon) = &*slot {
            // A daemon that is busy with as many faults needs no more of them.
            let _ = daemon.harms.try_send((harm, time));
        }
    }

    pub(super) fn pool_harm(&self) -> Option<LogHarm> {
        *self.pool_harm.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has its pool fail or wait as a log does, or work again.
    pub(super) fn disturb_pool(&self, harm: Option<LogHarm>) {
        *self.pool_harm.lock().unwrap_or_else(PoisonError::into_inner) = harm;
    }

    /// The outcomes of proposals since the last look.
    pub(super) fn answers(&self) -> Vec<Answer> {
        std::mem::take(&mut *self.answers.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn answer(&self, answer: Answer) {
        self.answers.lock().unwrap_or_else(PoisonError::into_inner).push(answer);
    }

    pub(super) fn slot(&self) -> MutexGuard<'_, Option<Daemon>> {
        self.daemon.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
