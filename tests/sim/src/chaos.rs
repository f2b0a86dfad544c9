//! Faults on purpose: nodes whose clocks differ, users who allow, order and abort faults through any of them, and a network
//! that delays and loses proposals and answers.
//!
//! The real [`pollux_state::ClusterState`] accepts a fault or refuses it, and the real [`left_of`] tells its node how much
//! of it is left. The oracle sees all nodes at once: two that are broken on purpose at the same moment break the rule.

use std::net::SocketAddr;

use clap::ValueEnum;
use pollux_state::{
    ChaosCommand, ClusterState, Command, Outcome as Decided, Proposal, Rules,
    chaos::{CLOCKS_APART_MS, FaultKind, left_of},
    id::{ClusterId, Incarnation, NodeId, OpId},
    invariant,
    level::LEVEL,
    node::Facts,
};

use crate::{Failure, Faults, Milestones, Rng, agenda::Agenda, panics, trace::Trace};

/// Nodes of the cluster.
const NODES: usize = 5;
/// Length of a permission, in milliseconds.
const ALLOWED_MS: u64 = 300_000;
/// Shortest and longest fault, in milliseconds.
const FAULT_MS: (u64, u64) = (1_000, 30_000);
/// So many messages of a thousand are lost,
const LOST_PERMILLE: u64 = 50;
/// and so many are under way for up to this time, in milliseconds.
const LATE_PERMILLE: u64 = 100;
const LATE_MS_MAX: u64 = 60_000;

/// A defect put in on purpose. The defect "two faults at once" is not here: it is a rule of the state machine, given as
/// [`Settings::rules`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Control {
    /// A node begins its fault however late the log has accepted it.
    HeardLate,
}

impl Control {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 100;

    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> String {
        crate::option_name(&self)
    }
}

/// A moment that many runs together have to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Milestone {
    /// A fault was aborted before its node had heard that the log accepts it.
    AbortedUnheard,
}

/// The kinds of faults. It makes no difference here what a fault does to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    /// A node is broken on purpose.
    OnPurpose,
}

/// The settings of a simulation.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Events.
    pub steps: u64,
    /// A defect put in on purpose.
    pub control: Option<Control>,
    /// The rules of the state machine.
    pub rules: Rules,
    /// Check the state machine's own invariants too. Off for a negative control in the state machine.
    pub check_state: bool,
    /// Print every line of the trace.
    pub print: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self { steps: 1_000, control: None, rules: Rules::default(), check_state: true, print: false }
    }
}

/// The outcome of a run that broke no rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Of the whole trace: the same for the same seed and settings.
    pub trace_hash: u64,
    /// Faults that took hold.
    pub faults: Faults<Kind>,
    /// Faults that the log refused.
    pub refused: u64,
    /// Faults that the log accepted too late for their node.
    pub late: u64,
    /// Faults that an abort ended.
    pub aborted: u64,
    /// The milestones that were reached.
    pub milestones: Milestones<Milestone>,
}

impl Outcome {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.faults.add(&other.faults);
        self.refused += other.refused;
        self.late += other.late;
        self.aborted += other.aborted;
        self.milestones.add(&other.milestones);
    }
}

enum Happening {
    /// A user does something.
    User,
    /// A proposal reaches the log.
    Append(Box<Proposal>),
    /// The log's answer reaches the node that asked for a fault.
    Answer { node: usize, fault: OpId, accepted: bool },
    /// A node's fault is over, by its time or because of an abort.
    Over { node: usize, fault: OpId, aborted: bool },
}

/// A fault that a node has asked for.
#[derive(Clone, Copy)]
struct Asked {
    fault: OpId,
    at: u64,
    ms: u64,
}

#[derive(Default, Clone, Copy)]
struct Node {
    /// Lead of its clock over the true time, in milliseconds.
    ahead: u64,
    asked: Option<Asked>,
    broken: Option<OpId>,
}

struct World {
    settings: Settings,
    rng: Rng,
    trace: Trace,
    agenda: Agenda<Happening>,
    now: u64,
    log: u64,
    state: ClusterState,
    nodes: [Node; NODES],
    outcome: Outcome,
}

/// Runs one seed.
///
/// # Errors
/// The first rule that was broken.
pub fn run(seed: u64, settings: &Settings) -> Result<Outcome, Box<Failure>> {
    let mut world = World::new(seed, settings.clone());
    let mut steps = 0;
    let played = panics::watched(|| {
        world.found()?;
        while steps < settings.steps {
            steps += 1;
            world.step()?;
        }
        Ok(())
    });
    match played {
        Ok(()) => Ok(Outcome { trace_hash: world.trace.hash(), ..world.outcome }),
        Err(what) => {
            let control = settings.control.map(|control| format!(" --control {}", control.name())).unwrap_or_default();
            let tail = world.trace.tail();
            Err(Box::new(Failure { simulation: "chaos", seed, steps, what, tail, options: control }))
        }
    }
}

fn id_of(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7_001 + u16::try_from(node).unwrap_or_default()))
}

impl World {
    fn new(seed: u64, settings: Settings) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = [(); NODES].map(|()| Node { ahead: rng.below(CLOCKS_APART_MS), ..Node::default() });
        Self {
            trace: Trace::new(settings.print),
            settings,
            rng,
            agenda: Agenda::new(),
            now: 1_000,
            log: 0,
            state: ClusterState::default(),
            nodes,
            outcome: Outcome::default(),
        }
    }

    fn found(&mut self) -> Result<(), String> {
        let cluster = ClusterId(self.rng.bytes());
        let found = Command::Found { cluster, name: "n1".into(), address: address(0), key: [1; 32] };
        self.append(&self.proposal(0, OpId([1; 16]), found))?;
        for node in 0..NODES {
            let number = u8::try_from(node).unwrap_or_default();
            let propose = |world: &mut Self, by: usize, command: Command| {
                let id = OpId(world.rng.bytes());
                world.append(&world.proposal(by, id, command)).map(drop)
            };
            if node > 0 {
                let (name, secret_hash) = (format!("n{}", node + 1), [number; 32]);
                let expires = u64::MAX;
                let token = Command::AddToken { secret_hash, node_name: name.clone(), expires, witness: false };
                propose(self, 0, token)?;
                let join = Command::Join { secret_hash, name, address: address(node), key: [number + 1; 32] };
                propose(self, 0, join)?;
            }
            let facts = Facts::default().with_level(LEVEL);
            let start = Command::StartIncarnation { after: Incarnation::default(), address: address(node), facts };
            propose(self, node, start)?;
        }
        self.put(0, Happening::User);
        Ok(())
    }

    fn put(&mut self, delay: u64, what: Happening) {
        let tie = self.rng.bits();
        self.agenda.put(self.now + delay, tie, what);
    }

    /// Sends something on its way, unless it is lost.
    fn send(&mut self, what: Happening) {
        if !self.rng.chance(LOST_PERMILLE) {
            let most = if self.rng.chance(LATE_PERMILLE) { LATE_MS_MAX } else { 50 };
            let delay = self.rng.between(1, most);
            self.put(delay, what);
        }
    }

    fn proposal(&self, by: usize, id: OpId, command: Command) -> Proposal {
        Proposal { user: None, id, by: id_of(by), at: self.now + self.nodes[by].ahead, command }
    }

    fn propose(&mut self, by: usize, command: ChaosCommand) -> OpId {
        let id = OpId(self.rng.bytes());
        let proposal = self.proposal(by, id, command.into());
        self.send(Happening::Append(Box::new(proposal)));
        id
    }

    fn step(&mut self) -> Result<(), String> {
        let (at, what) = self.agenda.next().ok_or("users are always about to do something")?;
        self.now = self.now.max(at);
        match what {
            Happening::User => self.user(),
            Happening::Append(proposal) => self.arrives(&proposal)?,
            Happening::Answer { node, fault, accepted } => self.answered(node, fault, accepted)?,
            Happening::Over { node, fault, aborted } => self.over(node, fault, aborted),
        }
        Ok(())
    }

    fn user(&mut self) {
        let node = self.rng.index(NODES);
        let permission = self.state.chaos.permission.as_ref().map(|permission| permission.id);
        match (self.rng.below(20), permission) {
            (0, _) => {
                self.propose(node, ChaosCommand::AbortFaults { operator: "bob".into() });
            }
            (1..=2, _) | (_, None) => {
                let until = self.now + self.nodes[node].ahead + ALLOWED_MS;
                let (nodes, kinds) = ((0..NODES).map(id_of).collect(), [FaultKind::Cut].into());
                self.propose(
                    node,
                    ChaosCommand::AllowFaults { until, nodes, kinds, count: 100, operator: "ada".into() },
                );
            }
            (_, Some(permission)) => {
                let ms = self.rng.between(FAULT_MS.0, FAULT_MS.1);
                let fault =
                    self.propose(node, ChaosCommand::BeginFault { permission, kind: FaultKind::Cut, ms, vm: None });
                self.nodes[node].asked = Some(Asked { fault, at: self.now, ms });
            }
        }
        let pause = self.rng.between(10, 10_000);
        self.put(pause, Happening::User);
    }

    fn arrives(&mut self, proposal: &Proposal) -> Result<(), String> {
        let accepted = self.append(proposal)?;
        let node = (0..NODES).find(|node| id_of(*node) == proposal.by).ok_or("a stranger proposes")?;
        if matches!(proposal.command, Command::Chaos(ChaosCommand::BeginFault { .. })) {
            self.outcome.refused += u64::from(!accepted);
            self.send(Happening::Answer { node, fault: proposal.id, accepted });
        }
        let aborted = self.state.chaos.fault.as_ref().filter(|fault| fault.aborted);
        let aborted = aborted.and_then(|fault| Some(((0..NODES).find(|node| id_of(*node) == fault.node)?, fault.id)));
        if let Some((node, fault)) = aborted {
            if self.nodes[node].asked.is_some_and(|asked| asked.fault == fault) {
                self.outcome.milestones.reach(Milestone::AbortedUnheard);
            }
            self.send(Happening::Over { node, fault, aborted: true });
        }
        Ok(())
    }

    /// Adds an entry to the log. True if it was accepted.
    fn append(&mut self, proposal: &Proposal) -> Result<bool, String> {
        self.log += 1;
        let before = self.state.clone();
        let outcome = self.state.apply_with(&self.settings.rules, self.log, proposal).outcome;
        self.trace.line(self.now, format_args!("{} {:?} => {outcome:?}", proposal.by, proposal.command));
        if self.settings.check_state {
            let step = invariant::check(&before, &self.state, proposal, &outcome);
            step.and_then(|()| self.state.check()).map_err(|violation| format!("the state machine: {violation}"))?;
        }
        Ok(!matches!(outcome, Decided::Refused(_)))
    }

    fn answered(&mut self, node: usize, fault: OpId, accepted: bool) -> Result<(), String> {
        let Some(asked) = self.nodes[node].asked.take_if(|asked| asked.fault == fault) else { return Ok(()) };
        if !accepted {
            return Ok(());
        }
        let left = match self.settings.control {
            Some(Control::HeardLate) => Some(asked.ms),
            None => left_of(asked.ms, asked.at, self.now),
        };
        let Some(left) = left else {
            self.outcome.late += 1;
            self.propose(node, ChaosCommand::EndFault { fault, failure: String::new() });
            return Ok(());
        };
        self.trace.line(self.now, format_args!("{} is broken for {left} ms", id_of(node)));
        if let Some(other) = (0..NODES).find(|other| self.nodes[*other].broken.is_some()) {
            return Err(format!("{} and {} are broken on purpose at once", id_of(other), id_of(node)));
        }
        self.outcome.faults.count(Kind::OnPurpose, []);
        self.nodes[node].broken = Some(fault);
        self.put(left, Happening::Over { node, fault, aborted: false });
        Ok(())
    }

    fn over(&mut self, node: usize, fault: OpId, aborted: bool) {
        if self.nodes[node].broken.take_if(|broken| *broken == fault).is_some() {
            self.outcome.aborted += u64::from(aborted);
            self.trace.line(self.now, format_args!("{} is well", id_of(node)));
            self.propose(node, ChaosCommand::EndFault { fault, failure: String::new() });
        }
    }
}
