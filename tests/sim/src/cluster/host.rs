//! A simulated host, which outlives each [incarnation](super::daemon) of its daemon.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use pollux_agent::VmActorRegistry;
use pollux_link::NodeTlsIdentity;
use pollux_raft::{
    Consensus, InjectedRaftLogFault, LostLogEntries, ProposeError, RaftLogRetention, RaftRole, SimulatedLogDisk,
};
use pollux_state::{
    AppliedEntry, Proposal, UnixMs,
    feature_level::LEVEL,
    id::{NodeId, Owner, VmId},
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{
    ClusterSimNegativeControl, kept_guests::SimKeptGuests, machine::SimQemuLauncher, safety_recorder::SafetyRecorder,
};

/// The beginning of a run by the clocks of its hosts.
const START_TIME: UnixMs = 1_800_000_000_000;

/// The outcome of a user's proposal.
pub(super) type ProposalResult = (Proposal, Result<AppliedEntry, ProposeError>);

/// The part of a node that outlives its daemon: identity, disk, markers and the simulation's handles.
pub(super) struct SimHost {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) identity: NodeTlsIdentity,
    disk: Mutex<Arc<SimulatedLogDisk>>,
    pub(super) recorder: Arc<SafetyRecorder>,
    /// The cluster's first entry, on the bootstrap node.
    pub(super) first_entry: Option<Proposal>,
    pub(super) retention: RaftLogRetention,
    pub(super) marker_dir: PathBuf,
    pub(super) seed: u64,
    /// Number of starts of the daemon.
    pub(super) daemon_starts: AtomicU64,
    /// Number of starts of the host.
    pub(super) boots: AtomicU64,
    /// Its host has died, and nobody knows whether it will come back.
    pub(super) dead: AtomicBool,
    /// Its log has lost entries that it had acknowledged: no daemon starts with it any more.
    pub(super) lost_log: AtomicBool,
    /// Guests that wait for the next daemon.
    pub(super) kept: SimKeptGuests,
    /// Its daemons keep a pool.
    pub(super) has_pool: AtomicBool,
    /// The pool's current fault, if any.
    pub(super) pool_fault: Mutex<Option<InjectedRaftLogFault>>,
    /// Lead of its wall clock over the true time, in milliseconds.
    skew_ms: AtomicI64,
    /// The highest level that the version installed on it understands.
    pub(super) level: AtomicU32,
    daemon: Mutex<Option<SimDaemonHandle>>,
    results: Mutex<Vec<ProposalResult>>,
}

/// A running daemon, as the simulation sees it.
#[derive(Clone)]
pub(super) struct SimDaemonHandle {
    pub(super) consensus: Consensus,
    /// The queue for the proposals of users.
    pub(super) proposals: mpsc::Sender<Proposal>,
    /// The queue for faults of its log, each with its duration.
    pub(super) log_faults: mpsc::Sender<(InjectedRaftLogFault, Duration)>,
    /// Cancelled to make the daemon exit and keep its guests.
    pub(super) shutdown: CancellationToken,
    /// Set once the incarnation is committed.
    pub(super) incarnation: Option<SimDaemonIncarnation>,
}

/// A committed incarnation, which manages VMs.
#[derive(Clone)]
pub(super) struct SimDaemonIncarnation {
    pub(super) me: Owner,
    pub(super) vms: VmActorRegistry,
    pub(super) machines: Arc<SimQemuLauncher>,
}

impl SimHost {
    /// A host with the default log retention, and without a first entry.
    pub(super) fn new(
        id: NodeId,
        name: &str,
        address: SocketAddr,
        identity: NodeTlsIdentity,
        recorder: Arc<SafetyRecorder>,
        marker_dir: &Path,
        seed: u64,
    ) -> Self {
        Self {
            id,
            name: name.to_owned(),
            address,
            identity,
            disk: Mutex::default(),
            recorder,
            first_entry: None,
            retention: RaftLogRetention::default(),
            marker_dir: marker_dir.join(name),
            seed,
            daemon_starts: AtomicU64::new(0),
            boots: AtomicU64::new(1),
            dead: AtomicBool::new(false),
            lost_log: AtomicBool::new(false),
            kept: SimKeptGuests::default(),
            has_pool: AtomicBool::new(false),
            pool_fault: Mutex::default(),
            skew_ms: AtomicI64::new(0),
            level: AtomicU32::new(LEVEL),
            daemon: Mutex::default(),
            results: Mutex::default(),
        }
    }

    /// The time by the host's clock.
    pub(super) fn wall_ms(&self) -> UnixMs {
        (START_TIME + self.recorder.now_ms()).saturating_add_signed(self.skew_ms.load(Ordering::Relaxed))
    }

    /// Its wall clock is set.
    pub(super) fn shift_clock(&self, by_ms: i64) {
        self.skew_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    pub(super) fn disk(&self) -> Arc<SimulatedLogDisk> {
        self.disk.lock().clone()
    }

    /// Puts an empty disk in.
    pub(super) fn replace_disk(&self) {
        *self.disk.lock() = Arc::default();
    }

    pub(super) fn daemon(&self) -> Option<SimDaemonHandle> {
        self.lock_daemon().clone()
    }

    /// Its daemon leads the cluster, as far as that knows.
    pub(super) fn is_leader(&self) -> bool {
        self.daemon().is_some_and(|daemon| daemon.consensus.status().role == RaftRole::Leader)
    }

    /// Its log lacks entries that it had acknowledged, which only a defect can bring about.
    pub(super) fn mark_log_lost(&self, forgotten: &LostLogEntries) {
        use ClusterSimNegativeControl::{ClonedHost, ForgetfulDisk};
        self.lost_log.store(true, Ordering::Relaxed);
        if !matches!(self.recorder.control, Some(ForgetfulDisk | ClonedHost)) {
            self.recorder.violation(format!("{} has lost what it acknowledged: {forgotten:?}", self.name));
        }
    }

    /// Drops the daemon handle, as a crash requires: only the daemon's own tasks may still hold it, and they end.
    pub(super) fn drop_daemon(&self) {
        *self.lock_daemon() = None;
    }

    /// Hands a user's proposal to the daemon; `false`: there is none, or it is busy.
    pub(super) fn submit(&self, proposal: Proposal) -> bool {
        self.lock_daemon().as_ref().is_some_and(|daemon| daemon.proposals.try_send(proposal).is_ok())
    }

    /// True if the host is dead, or its daemon has stopped permanently after losing log entries.
    pub(super) fn is_lost(&self) -> bool {
        self.dead.load(Ordering::Relaxed) || self.lost_log.load(Ordering::Relaxed)
    }

    /// Kills the process of a VM's machine there. False: there is none.
    pub(super) fn kill_machine(&self, vm: VmId) -> bool {
        let daemon = self.lock_daemon();
        daemon.as_ref().and_then(|daemon| daemon.incarnation.as_ref()).is_some_and(|running| running.machines.kill(vm))
    }

    /// Saves the guests of a daemon that is about to crash.
    pub(super) fn rescue_guests(&self) {
        let daemon = self.lock_daemon();
        if let Some(running) = daemon.as_ref().and_then(|daemon| daemon.incarnation.as_ref()) {
            running.machines.rescue_all();
        }
    }

    /// Asks the daemon, if any, to exit gracefully.
    pub(super) fn signal_shutdown(&self) {
        self.lock_daemon().iter().for_each(|daemon| daemon.shutdown.cancel());
    }

    /// Has the log of its daemon fail or wait, if there is one.
    pub(super) fn inject_log_fault(&self, fault: InjectedRaftLogFault, time: Duration) {
        let slot = self.lock_daemon();
        if let Some(daemon) = &*slot {
            // With a full queue, the daemon has enough faults already.
            let _ = daemon.log_faults.try_send((fault, time));
        }
    }

    /// Takes the proposal results received since the last call.
    pub(super) fn results(&self) -> Vec<ProposalResult> {
        std::mem::take(&mut *self.results.lock())
    }

    pub(super) fn push_result(&self, result: ProposalResult) {
        self.results.lock().push(result);
    }

    pub(super) fn lock_daemon(&self) -> MutexGuard<'_, Option<SimDaemonHandle>> {
        self.daemon.lock()
    }
}
