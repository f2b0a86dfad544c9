//! The oracle has a global view of the log, every machine and the external client's ledger. Each check names its safety
//! rule (docs/safety.md).

use std::collections::{BTreeMap, BTreeSet};

use pollux_state::{
    ClusterState,
    id::{Generation, NodeId, OpId, Owner, VmId},
    vm::{DesiredVmState, VmOwnershipPhase, VmStopCause},
};

use super::{
    Time,
    events::SimDaemonId,
    guest::{ProtocolSimQemu, ProtocolSimQemuState, SimGuestAckFrame, SimGuestMemoryImage},
    milestone::ProtocolSimMilestone,
    world::ProtocolSimWorld,
};

/// The oracle's history.
#[derive(Default)]
pub(super) struct SafetyOracle {
    /// Per VM the last acknowledged count.
    pub(super) ledger: BTreeMap<VmId, SimGuestAckFrame>,
    /// Per VM when it was last acknowledged.
    pub(super) served: BTreeMap<VmId, Time>,
    /// Per VM, the guest as of its last pause for a migration.
    pub(super) paused: BTreeMap<VmId, SimGuestMemoryImage>,
    /// Per VM the copy of the owner from whom its secondary took it over last.
    pub(super) kept: BTreeMap<VmId, SimGuestMemoryImage>,
    /// Per VM, the guest as the rescuer of its owner saved it last.
    pub(super) rescued: BTreeMap<VmId, SimGuestMemoryImage>,
    /// Boots that have run; never two under one claim.
    booted: BTreeSet<(VmId, u64)>,
    /// Generations under which a frame reached the client.
    acted: BTreeSet<(VmId, Generation)>,
    /// Generations created by a pair starting or ceasing to protect. The owner may use the earlier ones until it learns
    /// of these.
    pub(super) pair_generations: BTreeSet<(VmId, Generation)>,
    /// Total leader uptime when the owner was last seen with its guest.
    pub(super) alive: BTreeMap<VmId, Time>,
    /// VMs whose secondary lost their owner last while there was no leader.
    pub(super) leaderless: BTreeSet<VmId>,
    /// VMs that were wanted stopped since they were last claimed.
    unwanted: BTreeSet<VmId>,
    /// Migrations whose target was sent everything, with the total leader uptime at that point.
    pub(super) handed: BTreeMap<OpId, Time>,
    /// Migrations that the source aborted while it still had its copy.
    pub(super) called_off: BTreeSet<OpId>,
    /// Migrations abandoned before the target could have responded, and by which command.
    pub(super) too_early: BTreeMap<OpId, String>,
}

impl SafetyOracle {
    pub(super) fn note_desired(&mut self, vm: VmId, desired: DesiredVmState) {
        if desired != DesiredVmState::Running {
            self.unwanted.insert(vm);
        }
    }

    pub(super) fn note_claim(&mut self, vm: VmId) {
        self.unwanted.remove(&vm);
    }

    /// An operator gave up what a dead target may have acknowledged.
    pub(super) fn accept_loss(&mut self, vm: VmId) {
        self.ledger.remove(&vm);
    }
}

impl ProtocolSimWorld {
    /// Checks the invariants that hold at every step.
    pub(super) fn check(&mut self) {
        let mut broken = None;
        let mut alive = Vec::new();
        let mut emitters: Vec<(VmId, NodeId)> = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(daemon) = &node.daemon else { continue };
            let clocks = self.clocks(index);
            for (vm, actor) in &daemon.actors {
                let Some(machine) = &actor.machine else { continue };
                let truth = self.log.state.vms.get(vm);
                if machine.alive() && truth.is_some_and(|vm| vm.phase.owner() == daemon.identity) {
                    alive.push((*vm, self.log.up_ms(self.now)));
                }
                if machine.can_send(clocks) && node.suspended_since.is_none() {
                    let owner = truth.and_then(|vm| vm.phase.owner());
                    if owner != daemon.identity {
                        broken = Some(format!("{vm} can act on {} while the log says {owner:?} (rule 1)", node.id));
                    }
                    if let Some((_, other)) = emitters.iter().find(|(other, _)| other == vm) {
                        broken = Some(format!("{vm} can act on {} and on {other} (rule 1)", node.id));
                    }
                    emitters.push((*vm, node.id));
                }
                let arriving = truth.is_some_and(
                    |vm| matches!(vm.phase, VmOwnershipPhase::SwitchedOver { from, .. } if Some(from) == daemon.identity),
                );
                if arriving && machine.is_running() {
                    broken = Some(format!("the source of {vm} runs although its target won (rule 17)"));
                }
            }
        }
        self.oracle.alive.extend(alive);
        if let Some(broken) = broken {
            self.violate(broken);
        }
    }

    /// Checks a core's decision to resume its guest.
    pub(super) fn check_resume(&mut self, process: SimDaemonId, vm: VmId, generation: Generation) {
        let node = self.nodes[process.node].id;
        let truth = self.log.state.vms.get(&vm).map(|vm| (vm.phase.owner(), vm.generation));
        let taken = self.log.state.vms.get(&vm).and_then(|vm| vm.takeover);
        let returned = taken.is_some_and(|taken| taken.guest_never_ran);
        let Some(daemon) = self.daemon(process) else { return };
        let identity = daemon.identity;
        let leaving = daemon.leaving;
        let Some(actor) = daemon.actors.get(&vm) else { return };
        let doubt = actor.stale_since;
        let shown = actor.confirmed_at;
        let copy = actor.lockstep.copy.clone();
        let Some(machine) = &actor.machine else {
            return self.violate(format!("{vm} is resumed on {node}, where it has no machine"));
        };
        if leaving {
            return self.violate(format!("{vm} is resumed on {node} by a daemon that is exiting (rule 18)"));
        }
        let standby = machine.standby;
        let acted = machine.has_run;
        let loaded = machine.loaded;
        let boot = machine.boot();
        let guest = machine.guest.clone();
        // No read can rule out a concurrent takeover. The guest then runs on with its output held (rule 10).
        let was_its = taken.is_some_and(|taken| Some(taken.previous_owner) == identity)
            && truth.is_some_and(|(_, now)| now == generation.next());
        if truth != Some((identity, generation)) && !(was_its && machine.hold.is_some()) {
            self.violate(format!(
                "{vm} is resumed on {node} at {generation}, but the committed state is {truth:?} (rule 2)"
            ));
        }
        if shown.is_none_or(|shown| shown < doubt) {
            self.violate(format!("{vm} is resumed on {node} without a read since {doubt} (rule 3)"));
        }
        if acted {
            return;
        }
        if standby {
            let as_kept = returned && self.oracle.kept.get(&vm) == Some(&guest);
            let as_it_was = copy.as_ref().or(self.oracle.paused.get(&vm)) == Some(&guest);
            let as_rescued = self.oracle.rescued.get(&vm) == Some(&guest);
            let complete = loaded && guest.device == guest.digest() && (as_it_was || as_kept || as_rescued);
            if !complete {
                self.violate(format!("{vm} resumes on {node} with other memory or device state than it had (rule 17)"));
            }
        } else if !self.oracle.booted.insert((vm, boot)) {
            self.violate(format!("{vm} is booted a second time under one claim (rule 17)"));
        }
    }

    /// Checks a core's decision to discard a machine.
    pub(super) fn check_discard(&mut self, process: SimDaemonId, vm: VmId) {
        self.check_last_copy(process, vm);
        let phase = self.log.state.vms.get(&vm).map(|vm| vm.phase.clone());
        let Some(daemon) = self.daemon(process) else { return };
        let identity = daemon.identity;
        let machine = daemon.actors.get(&vm).and_then(|actor| actor.machine.as_ref());
        let Some(machine) = machine.filter(|machine| machine.alive() && machine.has_run) else { return };
        let off = machine.state == ProtocolSimQemuState::Off;
        let Some(phase) = phase else { return };
        if phase.owner() == identity {
            self.violate(format!("{vm} is killed on its owner {identity:?} (off: {off}) before the commit (rule 1)"));
        }
        if matches!(phase, VmOwnershipPhase::SwitchedOver { from, .. } if Some(from) == identity) {
            self.violate(format!("the source of {vm} gives up its copy before the target runs it (rule 17)"));
        }
    }

    /// Checks that the stated cause of a release is true.
    pub(super) fn check_release(&mut self, before: &ClusterState, vm: VmId, by: NodeId, cause: &VmStopCause) {
        let owner = before.vms.get(&vm).and_then(|vm| vm.phase.owner());
        let Some(owner) = owner else { return };
        let host = &self.nodes[self.node_index(owner.node)];
        let daemon = host.daemon.as_ref().filter(|daemon| daemon.identity == Some(owner));
        let machine: Option<&ProtocolSimQemu> = daemon.and_then(|daemon| daemon.actors.get(&vm)?.machine.as_ref());
        let runs = machine.is_some_and(|machine| {
            matches!(machine.state, ProtocolSimQemuState::Running | ProtocolSimQemuState::Paused) && machine.has_run
        });
        let current = before.nodes.get(&by).map(|node| node.incarnation);
        let is_false = match cause {
            VmStopCause::DaemonEnded => owner.node != by || current <= Some(owner.incarnation),
            VmStopCause::Operator => !self.oracle.unwanted.contains(&vm),
            VmStopCause::GuestPowerOff | VmStopCause::QemuEnded(_) | VmStopCause::StartFailed(_) => runs,
            VmStopCause::NeverStarted | VmStopCause::HostLost(_) => true,
            VmStopCause::Shutdown => before.shutdowns.is_empty(),
        };
        if is_false {
            self.violate(format!("{vm} was given up by {by} because of {cause:?}, which is not true (rule 1)"));
        }
    }

    /// Checks that a guest handed back by a target or secondary never acted there, since the other copy is older.
    pub(super) fn check_hand_back(&mut self, before: &ClusterState, vm: VmId) {
        let before = before.vms.get(&vm);
        if before.is_some_and(|vm| vm.takeover.is_some()) {
            self.outcome.failed_takeovers += 1;
            self.outcome.milestones.reach(ProtocolSimMilestone::TookOverInVain);
        } else {
            self.outcome.handed_back += 1;
        }
        let generation = before.map(|vm| vm.generation);
        if generation.is_some_and(|generation| self.oracle.acted.contains(&(vm, generation))) {
            self.violate(format!("{vm} was handed back by a target at which its guest had acted (rule 17)"));
        }
    }

    /// An announcement leaves a gate.
    pub(super) fn check_announcement(&mut self, process: SimDaemonId, vm: VmId) {
        let owner = self.log.state.vms.get(&vm).and_then(|vm| vm.phase.owner());
        let clocks = self.clocks(process.node);
        let Some(daemon) = self.daemon(process) else { return };
        // It leaves as any frame does.
        let machine = daemon.actors.get(&vm).and_then(|actor| actor.machine.as_ref());
        if daemon.identity != owner && machine.is_some_and(|machine| machine.fence.is_open(clocks)) {
            self.violate(format!("{vm} is announced where it is not: the log says {owner:?} (rule 1)"));
        }
    }

    /// A frame passed a gate and reaches the client.
    pub(super) fn check_frame(&mut self, vm: VmId, by: Owner, generation: Generation, frame: SimGuestAckFrame) {
        let truth = self.log.state.vms.get(&vm).map(|vm| (vm.phase.owner(), vm.generation));
        let since = |now: Generation| (generation.0 + 1..=now.0).map(|number| (vm, Generation(number)));
        let by_itself = truth.is_some_and(|(owner, now)| {
            owner == Some(by) && now > generation && since(now).all(|key| self.oracle.pair_generations.contains(&key))
        });
        if truth != Some((Some(by), generation)) && !by_itself {
            self.violate(format!(
                "{by} sent a frame of {vm} at {generation}, but the committed state is {truth:?} (rule 1)"
            ));
        }
        if let Some(last) = self.oracle.ledger.get(&vm)
            && (frame.boot, frame.counter) <= (last.boot, last.counter)
        {
            let what = format!("{vm} acknowledges {frame:?} after {last:?}: its memory went back (rule 17)");
            self.violate(what);
        }
        self.oracle.ledger.insert(vm, frame);
        self.oracle.acted.insert((vm, generation));
        self.outcome.acknowledged += 1;
        let now = self.now;
        self.oracle.served.insert(vm, now);
    }
}
