//! Simulates fault injection: users allow, start and abort faults through any node, with skewed clocks and a network
//! that delays and drops proposals and replies.
//!
//! The real [`pollux_state::ClusterState`] accepts or refuses a fault, and the real [`remaining_ms`] computes its
//! remaining time. The oracle checks that no two nodes have an injected fault at the same time.

use clap::ValueEnum;
use pollux_state::{
    ApplyOutcome as Decided, ApplySafetyChecks, ChaosCommand, ClusterState, Command, Proposal,
    chaos::{CLOCK_SKEW_MS, FaultKind, remaining_ms},
    feature_level::LEVEL,
    id::{ClusterId, Incarnation, NodeId, OpId},
    invariant,
    node::HostCapabilities,
};

use crate::{
    CoverageMilestoneCounts, FaultCounts, SeededSimRng, SimFailure, address, event_queue::EventQueue, panic_capture,
    trace::SimRunTrace,
};

/// Nodes of the cluster.
const NODES: usize = 5;
/// Length of a permission, in milliseconds.
const ALLOWED_MS: u64 = 300_000;
/// Shortest and longest fault, in milliseconds.
const FAULT_MS: (u64, u64) = (1_000, 30_000);
/// Share of messages that are lost.
const LOST_PERMILLE: u64 = 50;
/// Share of messages that are delayed, and their maximum delay.
const LATE_PERMILLE: u64 = 100;
const LATE_MS_MAX: u64 = 60_000;

/// A deliberate defect. "Two faults at once" is a state machine rule instead; see [`ChaosSimSettings::rules`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ChaosSimNegativeControl {
    /// A node starts its fault no matter how late it was accepted.
    HeardLate,
}

impl ChaosSimNegativeControl {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 100;

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}

/// A situation that at least one of many runs must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ChaosSimMilestone {
    /// A fault was aborted before its node learned that it was accepted.
    AbortedUnheard,
}

/// The kinds of faults. It makes no difference here what a fault does to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ChaosSimFaultKind {
    /// An injected fault.
    OnPurpose,
}

/// The settings of a simulation.
#[derive(Debug, Clone)]
pub struct ChaosSimSettings {
    /// Events.
    pub steps: u64,
    /// A deliberate defect.
    pub control: Option<ChaosSimNegativeControl>,
    /// The rules of the state machine.
    pub rules: ApplySafetyChecks,
    /// Check the state machine's own invariants too. Off for a negative control in the state machine.
    pub check_state: bool,
    /// Print every line of the trace.
    pub print: bool,
}

impl Default for ChaosSimSettings {
    fn default() -> Self {
        Self { steps: 1_000, control: None, rules: ApplySafetyChecks::default(), check_state: true, print: false }
    }
}

/// The outcome of a run that broke no rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChaosSimOutcome {
    /// Hash of the trace; identical for the same seed and settings.
    pub trace_hash: u64,
    /// Faults that took hold.
    pub faults: FaultCounts<ChaosSimFaultKind>,
    /// Faults that the log refused.
    pub refused: u64,
    /// Faults that the log accepted too late for their node.
    pub late: u64,
    /// Faults that an abort ended.
    pub aborted: u64,
    /// The milestones that were reached.
    pub milestones: CoverageMilestoneCounts<ChaosSimMilestone>,
}

impl ChaosSimOutcome {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.faults.add(&other.faults);
        self.refused += other.refused;
        self.late += other.late;
        self.aborted += other.aborted;
        self.milestones.add(&other.milestones);
    }
}

enum ChaosSimEvent {
    /// A user does something.
    User,
    /// A proposal reaches the log.
    Append(Box<Proposal>),
    /// The log's answer reaches the node that asked for a fault.
    Reply { node: usize, fault: OpId, accepted: bool },
    /// A node's fault is over, by its time or because of an abort.
    FaultEnd { node: usize, fault: OpId, aborted: bool },
}

/// A fault that a node has asked for.
#[derive(Clone, Copy)]
struct ChaosSimFaultRequest {
    fault: OpId,
    at: u64,
    ms: u64,
}

#[derive(Default, Clone, Copy)]
struct ChaosSimNode {
    /// Lead of its clock over the true time, in milliseconds.
    skew_ms: u64,
    requested: Option<ChaosSimFaultRequest>,
    active_fault: Option<OpId>,
}

struct ChaosSimWorld {
    settings: ChaosSimSettings,
    rng: SeededSimRng,
    trace: SimRunTrace,
    queue: EventQueue<ChaosSimEvent>,
    now: u64,
    log: u64,
    state: ClusterState,
    nodes: [ChaosSimNode; NODES],
    outcome: ChaosSimOutcome,
}

/// Runs one seed.
///
/// # Errors
/// The first rule that was broken.
pub fn run(seed: u64, settings: &ChaosSimSettings) -> Result<ChaosSimOutcome, Box<SimFailure>> {
    let mut world = ChaosSimWorld::new(seed, settings.clone());
    let mut steps = 0;
    let result = panic_capture::catch(|| {
        world.bootstrap()?;
        while steps < settings.steps {
            steps += 1;
            world.step()?;
        }
        Ok(())
    });
    match result {
        Ok(()) => Ok(ChaosSimOutcome { trace_hash: world.trace.hash(), ..world.outcome }),
        Err(what) => {
            let control = settings.control.map(|control| format!(" --control {}", control.name())).unwrap_or_default();
            let tail = world.trace.tail();
            Err(Box::new(SimFailure { simulation: "chaos", seed, steps, what, tail, options: control }))
        }
    }
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

impl ChaosSimWorld {
    fn new(seed: u64, settings: ChaosSimSettings) -> Self {
        let mut rng = SeededSimRng::new(seed);
        let nodes = [(); NODES].map(|()| ChaosSimNode { skew_ms: rng.below(CLOCK_SKEW_MS), ..ChaosSimNode::default() });
        Self {
            trace: SimRunTrace::new(settings.print),
            settings,
            rng,
            queue: EventQueue::new(),
            now: 1_000,
            log: 0,
            state: ClusterState::default(),
            nodes,
            outcome: ChaosSimOutcome::default(),
        }
    }

    fn bootstrap(&mut self) -> Result<(), String> {
        let cluster = ClusterId(self.rng.bytes());
        let found = Command::Bootstrap { cluster, name: "n1".into(), address: address(0), key: [1; 32] };
        self.append(&self.proposal(0, OpId([1; 16]), found))?;
        for node in 0..NODES {
            let number = u8::try_from(node).unwrap_or_default();
            let propose = |world: &mut Self, by: usize, command: Command| {
                let id = OpId(world.rng.bytes());
                world.append(&world.proposal(by, id, command)).map(drop)
            };
            if node > 0 {
                let name = format!("n{}", node + 1);
                let secret_hash = [number; 32];
                let expires = u64::MAX;
                let token = Command::AddToken { secret_hash, node_name: name.clone(), expires, witness: false };
                propose(self, 0, token)?;
                let join = Command::Join { secret_hash, name, address: address(node), key: [number + 1; 32] };
                propose(self, 0, join)?;
            }
            let capabilities = HostCapabilities::default().with_level(LEVEL);
            let start = Command::StartIncarnation {
                previous_incarnation: Incarnation::default(),
                address: address(node),
                capabilities,
            };
            propose(self, node, start)?;
        }
        self.schedule(0, ChaosSimEvent::User);
        Ok(())
    }

    fn schedule(&mut self, delay: u64, what: ChaosSimEvent) {
        let tie = self.rng.bits();
        self.queue.push(self.now + delay, tie, what);
    }

    /// Sends a message, which may be delayed or lost.
    fn send(&mut self, what: ChaosSimEvent) {
        if !self.rng.chance(LOST_PERMILLE) {
            let most = if self.rng.chance(LATE_PERMILLE) { LATE_MS_MAX } else { 50 };
            let delay = self.rng.between(1, most);
            self.schedule(delay, what);
        }
    }

    fn proposal(&self, by: usize, id: OpId, command: Command) -> Proposal {
        Proposal {
            user: None,
            scope: None,
            automatic_reason: None,
            id,
            proposer: node_id(by),
            at: self.now + self.nodes[by].skew_ms,
            command,
        }
    }

    fn propose(&mut self, by: usize, command: ChaosCommand) -> OpId {
        let id = OpId(self.rng.bytes());
        let proposal = self.proposal(by, id, command.into());
        self.send(ChaosSimEvent::Append(Box::new(proposal)));
        id
    }

    fn step(&mut self) -> Result<(), String> {
        let (at, what) = self.queue.pop().ok_or("the event queue is empty")?;
        self.now = self.now.max(at);
        match what {
            ChaosSimEvent::User => self.user_action(),
            ChaosSimEvent::Append(proposal) => self.on_proposal(&proposal)?,
            ChaosSimEvent::Reply { node, fault, accepted } => self.on_reply(node, fault, accepted)?,
            ChaosSimEvent::FaultEnd { node, fault, aborted } => self.on_fault_end(node, fault, aborted),
        }
        Ok(())
    }

    fn user_action(&mut self) {
        let node = self.rng.index(NODES);
        let permission = self.state.chaos.permission.as_ref().map(|permission| permission.id);
        match (self.rng.below(20), permission) {
            (0, _) => {
                self.propose(node, ChaosCommand::AbortFaults { operator: "bob".into() });
            }
            (1..=2, _) | (_, None) => {
                let until = self.now + self.nodes[node].skew_ms + ALLOWED_MS;
                let nodes = (0..NODES).map(node_id).collect();
                let kinds = [FaultKind::Cut].into();
                let allow = ChaosCommand::AllowFaults { until, nodes, kinds, count: 100, operator: "ada".into() };
                self.propose(node, allow);
            }
            (_, Some(permission)) => {
                let ms = self.rng.between(FAULT_MS.0, FAULT_MS.1);
                let fault =
                    self.propose(node, ChaosCommand::BeginFault { permission, kind: FaultKind::Cut, ms, vm: None });
                self.nodes[node].requested = Some(ChaosSimFaultRequest { fault, at: self.now, ms });
            }
        }
        let pause = self.rng.between(10, 10_000);
        self.schedule(pause, ChaosSimEvent::User);
    }

    fn on_proposal(&mut self, proposal: &Proposal) -> Result<(), String> {
        let accepted = self.append(proposal)?;
        let node =
            (0..NODES).find(|node| node_id(*node) == proposal.proposer).ok_or("proposal from an unknown node")?;
        if matches!(proposal.command, Command::Chaos(ChaosCommand::BeginFault { .. })) {
            self.outcome.refused += u64::from(!accepted);
            self.send(ChaosSimEvent::Reply { node, fault: proposal.id, accepted });
        }
        let aborted = self.state.chaos.fault.as_ref().filter(|fault| fault.aborted);
        let aborted = aborted.and_then(|fault| Some(((0..NODES).find(|node| node_id(*node) == fault.node)?, fault.id)));
        if let Some((node, fault)) = aborted {
            if self.nodes[node].requested.is_some_and(|requested| requested.fault == fault) {
                self.outcome.milestones.reach(ChaosSimMilestone::AbortedUnheard);
            }
            self.send(ChaosSimEvent::FaultEnd { node, fault, aborted: true });
        }
        Ok(())
    }

    /// Adds an entry to the log. True if it was accepted.
    fn append(&mut self, proposal: &Proposal) -> Result<bool, String> {
        self.log += 1;
        let before = self.state.clone();
        let outcome = self.state.apply_with(&self.settings.rules, self.log, proposal).outcome;
        self.trace.line(self.now, format_args!("{} {:?} => {outcome:?}", proposal.proposer, proposal.command));
        if self.settings.check_state {
            let step = invariant::check(&before, &self.state, proposal, &outcome);
            step.and_then(|()| self.state.check()).map_err(|violation| format!("the state machine: {violation}"))?;
        }
        Ok(!matches!(outcome, Decided::Refused(_)))
    }

    fn on_reply(&mut self, node: usize, fault: OpId, accepted: bool) -> Result<(), String> {
        let requested = self.nodes[node].requested.take_if(|requested| requested.fault == fault);
        let Some(requested) = requested.filter(|_| accepted) else { return Ok(()) };
        let left = match self.settings.control {
            Some(ChaosSimNegativeControl::HeardLate) => Some(requested.ms),
            None => remaining_ms(requested.ms, requested.at, self.now),
        };
        let Some(left) = left else {
            self.outcome.late += 1;
            self.propose(node, ChaosCommand::EndFault { fault, failure: String::new() });
            return Ok(());
        };
        self.trace.line(self.now, format_args!("{} has a fault for {left} ms", node_id(node)));
        if let Some(other) = (0..NODES).find(|other| self.nodes[*other].active_fault.is_some()) {
            return Err(format!("{} and {} have injected faults at once", node_id(other), node_id(node)));
        }
        self.outcome.faults.count(ChaosSimFaultKind::OnPurpose, []);
        self.nodes[node].active_fault = Some(fault);
        self.schedule(left, ChaosSimEvent::FaultEnd { node, fault, aborted: false });
        Ok(())
    }

    fn on_fault_end(&mut self, node: usize, fault: OpId, aborted: bool) {
        if self.nodes[node].active_fault.take_if(|broken| *broken == fault).is_some() {
            self.outcome.aborted += u64::from(aborted);
            self.trace.line(self.now, format_args!("{} has recovered", node_id(node)));
            self.propose(node, ChaosCommand::EndFault { fault, failure: String::new() });
        }
    }
}
