//! The state and event loop of the protocol simulation.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

use pollux_state::{
    ClusterState, Command,
    id::{Generation, NodeId, OpId, Owner, VmId},
};
use pollux_vm::{VmCore, VmEffectTicket};

use super::{
    ProtocolSimOutcome, ProtocolSimSettings, Time,
    events::{ProtocolSimEvent, SimDaemonId, SimDaemonTask, SimEventQueue, SimInstant},
    fault_injection::SimFaultProfile,
    guest::ProtocolSimQemu,
    kept_guests::SimKeptGuest,
    lockstep::SimLockstepPairState,
    oracle::SafetyOracle,
    raft_log_model::SimReplicatedLog,
    replication_link_model::SimReplicationSession,
};
use crate::{SeededSimRng, trace::SimRunTrace};

/// Nodes of the cluster.
pub(super) const NODES: usize = 3;
/// VMs there are at first, and again after one was deleted.
pub(super) const VMS: usize = 4;

/// All simulated state.
pub(super) struct ProtocolSimWorld {
    pub(super) settings: ProtocolSimSettings,
    pub(super) now: Time,
    pub(super) rng: SeededSimRng,
    pub(super) queue: SimEventQueue,
    pub(super) trace: SimRunTrace,
    pub(super) profile: SimFaultProfile,
    pub(super) log: SimReplicatedLog,
    pub(super) nodes: Vec<SimHost>,
    pub(super) sessions: BTreeMap<u64, SimReplicationSession>,
    /// `cut[a][b]`: nothing gets from node a to node b.
    pub(super) cut: [[bool; NODES]; NODES],
    pub(super) oracle: SafetyOracle,
    pub(super) outcome: ProtocolSimOutcome,
    /// Faults are over.
    pub(super) faults_over: bool,
    /// The first rule that was seen broken.
    pub(super) violation: Option<String>,
    pub(super) created: u64,
    /// Source of page contents that were never there before.
    pub(super) version: u64,
    serials: u64,
}

/// A host.
pub(super) struct SimHost {
    pub(super) id: NodeId,
    pub(super) daemon: Option<SimDaemon>,
    /// Its copy of the state, as of `applied`.
    pub(super) state: ClusterState,
    pub(super) applied: u64,
    /// For how long it was suspended, up to the last time that it woke.
    pub(super) suspended: Time,
    /// While suspended, its daemon, guests and kernel timers are frozen.
    pub(super) suspended_since: Option<Time>,
    /// Reaches the quorum.
    pub(super) has_quorum: bool,
    /// Applies what was committed long after the others.
    pub(super) lazy: bool,
    /// Rises with each start of the host.
    pub(super) boot: u64,
    /// On disk: the last migration it was the target of.
    pub(super) records: BTreeMap<VmId, SimMigrationTargetRecord>,
    /// In memory and on disk: guests kept for the next daemon.
    pub(super) kept: BTreeMap<VmId, SimKeptGuest>,
}

/// A target's on-disk record of a migration.
#[derive(Debug, Clone, Copy)]
pub(super) struct SimMigrationTargetRecord {
    pub(super) op: OpId,
    /// The guest may have acted.
    pub(super) committed_to_run: bool,
    /// The process that wrote it.
    pub(super) by: u64,
    /// The host's boot at which it did.
    pub(super) boot: u64,
    /// That process exited gracefully, after its report on the migration was committed.
    pub(super) clean_exit: bool,
}

/// A process of a daemon. Its QEMUs die with it.
#[derive(Default)]
pub(super) struct SimDaemon {
    pub(super) serial: u64,
    /// When it was frozen, by SIGSTOP or a host suspend.
    pub(super) stopped: Option<Time>,
    /// It exits once its guests are paused and kept.
    pub(super) keeping: bool,
    /// It exits gracefully once its final reports are committed.
    pub(super) leaving: bool,
    /// Those were not committed in time, so its lockstep guests are kept too.
    pub(super) stranded: bool,
    /// Tasks deferred until it resumes.
    pub(super) backlog: VecDeque<SimDaemonTask>,
    /// Its node and incarnation, once committed.
    pub(super) identity: Option<Owner>,
    pub(super) applying: bool,
    pub(super) actors: BTreeMap<VmId, SimVmActor>,
    /// Proposals without an answer.
    pub(super) proposals: BTreeMap<OpId, SimPendingProposal>,
    pub(super) reads: Vec<SimRetriedRaftRead>,
    /// Incoming sessions not yet admitted or refused.
    pub(super) greetings: Vec<u64>,
}

impl SimDaemon {
    pub(super) fn accepts_shutdown(&self) -> bool {
        self.stopped.is_none() && !self.leaving && !self.keeping && self.identity.is_some()
    }
}

/// A proposal that is repeated until it is answered or withdrawn.
pub(super) struct SimPendingProposal {
    pub(super) about: Option<(VmId, VmEffectTicket)>,
    pub(super) at: Time,
    pub(super) command: Command,
}

/// A read of the log that is repeated until it succeeds.
pub(super) struct SimRetriedRaftRead {
    pub(super) vm: VmId,
    pub(super) ticket: VmEffectTicket,
    /// The beginning of the attempt that succeeded, the time that it took, and how far the log must be applied.
    pub(super) reached: Option<(SimInstant, Time, u64)>,
}

/// A VM on a node: the core, and what the shell keeps for it.
pub(super) struct SimVmActor {
    pub(super) core: VmCore,
    pub(super) machine: Option<ProtocolSimQemu>,
    pub(super) session: Option<u64>,
    pub(super) admitted: Option<(OpId, Owner, Generation)>,
    /// Source: pages of the next round.
    pub(super) pending: u64,
    /// Target: the device state that arrived.
    pub(super) device: Option<u64>,
    /// Time at which it last became doubtful that the core's view is current.
    pub(super) stale_since: Time,
    /// Beginning of the newest read or answer of the log on which the core relies.
    pub(super) confirmed_at: Option<Time>,
    pub(super) tick: Option<Time>,
    /// The current fence renewal loop.
    pub(super) renewal: Option<u64>,
    pub(super) lockstep: SimLockstepPairState,
    pub(super) regroup: super::lockstep_pair_move::SimLockstepPairMove,
    /// Its machine was restored from a kept guest.
    pub(super) restored: bool,
    /// Its exiting daemon had to wait for a commit about it.
    pub(super) report_pending: bool,
}

impl ProtocolSimWorld {
    pub(super) fn new(seed: u64, settings: ProtocolSimSettings) -> Self {
        let mut rng = SeededSimRng::new(seed);
        let profile = SimFaultProfile::draw(&mut rng, seed, settings.control);
        let node = |number: usize| SimHost {
            id: NodeId(number as u64 + 1),
            daemon: None,
            state: ClusterState::default(),
            applied: 0,
            suspended: 0,
            suspended_since: None,
            has_quorum: true,
            lazy: false,
            boot: 0,
            records: BTreeMap::new(),
            kept: BTreeMap::new(),
        };
        Self {
            now: 1,
            queue: SimEventQueue::new(),
            trace: SimRunTrace::new(settings.print),
            log: SimReplicatedLog::default(),
            nodes: (0..NODES).map(node).collect(),
            sessions: BTreeMap::new(),
            cut: [[false; NODES]; NODES],
            oracle: SafetyOracle::default(),
            outcome: ProtocolSimOutcome::default(),
            faults_over: false,
            violation: None,
            created: 0,
            version: 0,
            serials: 0,
            settings,
            rng,
            profile,
        }
    }

    /// Processes the next event.
    pub(super) fn step(&mut self) {
        let (at, what) = self.queue.pop().expect("guest traffic keeps the queue non-empty");
        self.now = self.now.max(at);
        match what {
            ProtocolSimEvent::Append { proposal, sender, from } => self.append_arrives(proposal, sender, from),
            ProtocolSimEvent::ReadAtLeader { from, vm, ticket, began } => self.read_at_leader(from, vm, ticket, began),
            ProtocolSimEvent::To(process, task) => self.dispatch(process, task),
            ProtocolSimEvent::Traffic(vm) => self.traffic(vm),
            ProtocolSimEvent::User => self.user_action(),
            ProtocolSimEvent::CheckPairs => self.assign_secondaries(),
            ProtocolSimEvent::LeaseAtLeader { from, vm, generation, ticket } => {
                self.lease_at_leader(from, vm, generation, ticket);
            }
            ProtocolSimEvent::CheckLostHosts => self.check_lost_hosts(),
            ProtocolSimEvent::Restart(restart) => self.restart(restart),
            ProtocolSimEvent::Fault => self.fault(),
            ProtocolSimEvent::TargetedFault(vm, node) => self.inject_targeted(vm, node),
            ProtocolSimEvent::Heal(recovery) => self.heal(recovery),
        }
        self.end_daemons_with_kept_guests();
        self.advance_shutdowns();
        self.check();
    }

    pub(super) fn schedule(&mut self, delay: Time, what: ProtocolSimEvent) {
        let tie = self.rng.bits();
        self.queue.push(self.now + delay, tie, what);
    }

    pub(super) fn schedule_task(&mut self, process: SimDaemonId, delay: Time, task: SimDaemonTask) {
        self.schedule(delay, ProtocolSimEvent::To(process, task));
    }

    /// A delay between these, in milliseconds.
    pub(super) fn random_delay(&mut self, min: Time, max: Time) -> Time {
        self.rng.between(min, max)
    }

    /// Decides randomly whether something fails. Never true after faults end.
    pub(super) fn should_fail(&mut self, permille: u64) -> bool {
        !self.faults_over && self.rng.chance(permille)
    }

    pub(super) fn serial(&mut self) -> u64 {
        self.serials += 1;
        self.serials
    }

    pub(super) fn trace_line(&mut self, text: fmt::Arguments<'_>) {
        self.trace.line(self.now, text);
    }

    pub(super) fn violate(&mut self, what: String) {
        self.trace.line(self.now, format_args!("VIOLATION {what}"));
        self.violation.get_or_insert(what);
    }

    pub(super) fn daemon(&mut self, process: SimDaemonId) -> Option<&mut SimDaemon> {
        self.nodes[process.node].daemon.as_mut().filter(|daemon| daemon.serial == process.serial)
    }

    pub(super) fn actor(&mut self, process: SimDaemonId, vm: VmId) -> Option<&mut SimVmActor> {
        self.daemon(process)?.actors.get_mut(&vm)
    }

    pub(super) fn machine(&mut self, process: SimDaemonId, vm: VmId) -> Option<&mut ProtocolSimQemu> {
        self.actor(process, vm)?.machine.as_mut()
    }

    /// The live processes.
    pub(super) fn processes(&self) -> Vec<SimDaemonId> {
        let process =
            |(node, host): (usize, &SimHost)| Some(SimDaemonId { node, serial: host.daemon.as_ref()?.serial });
        self.nodes.iter().enumerate().filter_map(process).collect()
    }

    pub(super) fn node_index(&self, id: NodeId) -> usize {
        self.nodes.iter().position(|node| node.id == id).expect("the cluster keeps its nodes")
    }
}
