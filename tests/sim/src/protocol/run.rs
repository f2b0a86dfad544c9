//! One run: the safety phase, the liveness phase, the verdict.

use std::collections::BTreeMap;

use pollux_state::{
    ApplySafetyChecks, Command,
    id::ClusterId,
    vm::{DesiredVmState, Protection, VmOwnershipPhase},
};

use super::{
    ProtocolNegativeControl, Time,
    events::ProtocolSimEvent,
    fault_injection::ProtocolFaultKind,
    lockstep::is_secondary,
    milestone::ProtocolSimMilestone,
    world::{NODES, ProtocolSimWorld, VMS},
};
use crate::{CoverageMilestoneCounts, FaultCounts, SimFailure, address, failure_report::replay_options, panic_capture};

/// Steps of the liveness phase, at most.
const CONVERGE_STEPS_MAX: u64 = 30_000;
/// The cluster must converge within this time.
const CONVERGE_MS_MAX: Time = 60_000;
/// It must then stay converged this long, without new log entries.
const STABLE_MS: Time = 2_000;
/// A guest that runs has answered within this time.
const SERVED_MS: Time = 300;

/// The settings of a simulation.
#[derive(Debug, Clone)]
pub struct ProtocolSimSettings {
    /// Steps of the safety phase.
    pub steps: u64,
    /// A deliberate defect.
    pub control: Option<ProtocolNegativeControl>,
    /// The rules of the state machine.
    pub rules: ApplySafetyChecks,
    /// Check the state machine's own invariants too. Off for a negative control in the state machine, so that it is seen
    /// what the defect does, not only that it is there.
    pub check_state: bool,
    /// Print every line of the trace.
    pub print: bool,
}

impl Default for ProtocolSimSettings {
    fn default() -> Self {
        Self { steps: 2_000, control: None, rules: ApplySafetyChecks::default(), check_state: true, print: false }
    }
}

/// The outcome of a run that broke no rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtocolSimOutcome {
    /// Hash of the trace; identical for the same seed and settings.
    pub trace_hash: u64,
    /// Events.
    pub steps: u64,
    /// Entries of the log.
    pub entries: u64,
    /// Counts that reached the outside client.
    pub acknowledged: u64,
    /// Frames that a gate refused.
    pub dropped: u64,
    /// Frames that passed a gate but were blocked by a fence.
    pub fenced: u64,
    /// Frozen hosts that were declared lost.
    pub lost_frozen: u64,
    /// Successful migrations.
    pub migrations: u64,
    /// Aborted migrations.
    pub aborted: u64,
    /// Migrations handed back by the target.
    pub handed_back: u64,
    /// Migrations that an operator took back.
    pub taken_back: u64,
    /// VMs that an operator released because their host was dead.
    pub released_lost: u64,
    /// VMs rebooted because their daemon died.
    pub revived: u64,
    /// Times that a secondary in lockstep began to protect a VM.
    pub protected: u64,
    /// Times that a successor took its place in a pair.
    pub regrouped: u64,
    /// VMs that a secondary took over.
    pub taken_over: u64,
    /// Takeovers after which the guest never ran at its secondary.
    pub failed_takeovers: u64,
    /// HA restarts after a lease expired.
    pub restarted: u64,
    /// Kept guests resumed after a daemon restart.
    pub kept_resumed: u64,
    /// Guests that were saved after a crash of their daemon.
    pub rescued: u64,
    /// Graceful daemon shutdowns.
    pub shutdowns: u64,
    /// How often the last complete copy was given up, by permitted exception.
    pub given_up: BTreeMap<&'static str, u64>,
    /// Faults that took hold.
    pub faults: FaultCounts<ProtocolFaultKind>,
    /// The milestones that were reached.
    pub milestones: CoverageMilestoneCounts<ProtocolSimMilestone>,
}

impl ProtocolSimOutcome {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.steps += other.steps;
        self.entries += other.entries;
        self.acknowledged += other.acknowledged;
        self.dropped += other.dropped;
        self.fenced += other.fenced;
        self.lost_frozen += other.lost_frozen;
        self.migrations += other.migrations;
        self.aborted += other.aborted;
        self.handed_back += other.handed_back;
        self.taken_back += other.taken_back;
        self.released_lost += other.released_lost;
        self.revived += other.revived;
        self.protected += other.protected;
        self.regrouped += other.regrouped;
        self.taken_over += other.taken_over;
        self.failed_takeovers += other.failed_takeovers;
        self.restarted += other.restarted;
        self.kept_resumed += other.kept_resumed;
        self.rescued += other.rescued;
        self.shutdowns += other.shutdowns;
        for (exception, times) in &other.given_up {
            *self.given_up.entry(exception).or_default() += times;
        }
        self.faults.add(&other.faults);
        self.milestones.add(&other.milestones);
    }
}

/// Runs one seed.
///
/// # Errors
/// The first rule that was broken, be it seen by the oracle or by an assertion of a core.
pub fn run(seed: u64, settings: &ProtocolSimSettings) -> Result<ProtocolSimOutcome, Box<SimFailure>> {
    let mut world = ProtocolSimWorld::new(seed, settings.clone());
    let mut steps = 0;
    if let Err(what) = panic_capture::catch(|| run_phases(&mut world, &mut steps)) {
        // Other rules of the state machine have no option: only tests can set them.
        let options = replay_options("--steps", settings.steps, ProtocolSimSettings::default().steps, settings.control);
        let tail = world.trace.tail();
        return Err(Box::new(SimFailure { simulation: "protocol", seed, steps, what, tail, options }));
    }
    Ok(ProtocolSimOutcome { trace_hash: world.trace.hash(), steps, entries: world.log.index(), ..world.outcome })
}

fn run_phases(world: &mut ProtocolSimWorld, steps: &mut u64) -> Result<(), String> {
    world.set_up();
    // Epochs take most of the steps of such a run.
    while *steps < world.settings.steps * if world.profile.regroups { 3 } else { 1 } {
        step(world, steps)?;
    }
    world.end_faults();
    let until = world.now + CONVERGE_MS_MAX;
    let steps_max = *steps + CONVERGE_STEPS_MAX;
    let mut stable_since = (world.now, world.log.index());
    loop {
        step(world, steps)?;
        let reason = world.unconverged();
        if reason.is_some() || world.log.index() != stable_since.1 {
            stable_since = (world.now, world.log.index());
        }
        if world.now - stable_since.0 >= STABLE_MS {
            return Ok(());
        }
        if world.now > until || *steps > steps_max {
            let what = reason.unwrap_or_else(|| "the log keeps growing".into());
            return Err(format!("the cluster does not converge: {what}"));
        }
    }
}

fn step(world: &mut ProtocolSimWorld, steps: &mut u64) -> Result<(), String> {
    *steps += 1;
    world.step();
    world.violation.clone().map_or(Ok(()), Err)
}

impl ProtocolSimWorld {
    /// A cluster of three nodes whose daemons start, and two VMs that are wanted.
    fn set_up(&mut self) {
        let cluster = ClusterId(self.rng.bytes());
        self.commit(Command::Bootstrap { cluster, name: "n1".into(), address: address(0), key: [1; 32] });
        for node in 1..NODES {
            let name = format!("n{}", node + 1);
            let number = u8::try_from(node).unwrap_or_default();
            let secret_hash = [number; 32];
            let expires = self.now + 1_000;
            self.commit(Command::AddToken { secret_hash, node_name: name.clone(), expires, witness: false });
            self.commit(Command::Join { secret_hash, name, address: address(node), key: [number + 1; 32] });
        }
        (0..NODES).for_each(|node| self.start(node));
        for _ in 0..VMS {
            let home = self.pick_node();
            self.create_vm(0, home);
        }
        self.schedule(150, ProtocolSimEvent::User);
        self.schedule(100, ProtocolSimEvent::Fault);
        if self.profile.protect > 0 {
            self.schedule(100, ProtocolSimEvent::CheckPairs);
            self.schedule(100, ProtocolSimEvent::CheckLostHosts);
        }
    }

    /// Why the cluster has not converged, if it has not.
    fn unconverged(&self) -> Option<String> {
        for vm in self.log.state.vms.values() {
            let served = self.oracle.served.get(&vm.id).is_some_and(|at| self.now - at <= SERVED_MS);
            match (&vm.phase, vm.desired) {
                (VmOwnershipPhase::Running { .. }, DesiredVmState::Running) if served => {
                    let protects = vm.pair.as_ref().is_some_and(|pair| pair.is_protecting);
                    if protects != (vm.protection == Protection::Lockstep) {
                        return Some(format!("{} should be {:?}, and its pair is {:?}", vm.id, vm.protection, vm.pair));
                    }
                    if vm.takeover.is_some() {
                        return Some(format!("the takeover of {} is not over: {:?}", vm.id, vm.takeover));
                    }
                    if vm.is_at_risk() {
                        return Some(format!("the owner of {} has not committed to a lease", vm.id));
                    }
                }
                (VmOwnershipPhase::Stopped { .. }, DesiredVmState::Stopped { .. }) => {}
                (phase, desired) => {
                    return Some(format!("{} is {phase}, wanted {desired:?}, served: {served}", vm.id));
                }
            }
        }
        for node in &self.nodes {
            let Some(daemon) = &node.daemon else { return Some(format!("{} has no daemon", node.id)) };
            if node.applied != self.log.index() || node.state != self.log.state {
                return Some(format!("the state of {} differs from the committed state", node.id));
            }
            if !daemon.proposals.is_empty() || !daemon.greetings.is_empty() {
                let open = daemon.proposals.len();
                let greetings = &daemon.greetings;
                return Some(format!("{} has {open} open proposals, and the greetings {greetings:?} wait", node.id));
            }
            for (vm, actor) in &daemon.actors {
                let seen = self.log.state.vms.get(vm);
                let owner = seen.and_then(|vm| vm.phase.owner());
                let pair = seen.and_then(|vm| vm.pair.as_ref());
                let mine = owner.is_some() && owner == daemon.identity;
                let secondary = is_secondary(pair, daemon.identity);
                let machine = actor.machine.as_ref();
                let runs = machine.is_some_and(|machine| machine.is_running() && machine.gate.is_some());
                let paired = pair.is_some() && (mine || secondary);
                if machine.is_some() != (mine || secondary) || runs != mine || actor.session.is_some() != paired {
                    let activity = actor.core.activity();
                    return Some(format!("{vm} on {} is {activity}, owner: {owner:?}, machine: {machine:?}", node.id));
                }
                if !mine && !secondary && !actor.core.is_idle() {
                    return Some(format!("{vm} on {} is {}, not idle", node.id, actor.core.activity()));
                }
            }
        }
        None
    }
}
