//! Fault injection. Each seed draws its own profile of fault kinds and rates, so that rare combinations are common in
//! some runs.

use clap::ValueEnum;
use pollux_state::id::VmId;

use super::{
    ProtocolNegativeControl, Time,
    events::{ProtocolFaultRecovery, ProtocolSimEvent, ProtocolSimQemuEvent, SimDaemonId, SimDaemonTask},
    guest::ProtocolSimQemuState,
    nic_fence_model::LOST_AFTER_MS,
    world::{NODES, ProtocolSimWorld},
};
use crate::SeededSimRng;

/// Maximum delay until a node notices that there is no leader.
pub(super) const LEADERLESS_MS: Time = 50;

/// The fault kinds and rates of a run. Probabilities are per mille.
#[derive(Debug, Clone)]
pub(super) struct SimFaultProfile {
    /// Longest time between two faults.
    fault_ms: Time,
    /// Longest time between two user actions.
    pub(super) user_ms: Time,
    /// Longest time between two requests to a guest.
    pub(super) traffic_ms: Time,
    /// Longest time until a daemon learns that a QEMU was killed.
    reap_ms: Time,
    /// A proposal, an answer or a read is lost.
    pub(super) lose: u64,
    /// A proposal is long delayed.
    pub(super) delay: u64,
    /// A daemon dies between two effects.
    pub(super) crash_between: u64,
    pub(super) fail_launch: u64,
    pub(super) fail_load: u64,
    pub(super) fail_hand_over: u64,
    /// Users want VMs in lockstep.
    pub(super) protect: u64,
    /// Users put all VMs in lockstep, and do little but migrate them.
    pub(super) regroups: bool,
    /// The guests of a daemon that is killed are rescued.
    pub(super) rescues: bool,
    /// A migration step triggers faults on its nodes, when they matter most.
    pub(super) targeted: u64,
    faults: Vec<ProtocolFaultKind>,
}

/// The kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ProtocolFaultKind {
    /// A daemon dies. Its guests die too, unless the run has rescuers.
    Crash,
    /// A daemon exits gracefully, as on host shutdown.
    Leave,
    /// A daemon exits and keeps its guests for the next one.
    Keep,
    /// A host loses power.
    PowerCut,
    /// A daemon's process is frozen for a while.
    Stop,
    /// A host is suspended.
    Suspend,
    /// A QEMU is killed.
    KillMachine,
    /// A guest switches itself off.
    PowerOff,
    /// A link between two nodes fails.
    CutLink,
    /// A migration or lockstep connection breaks.
    BreakSession,
    /// A node is cut off from the quorum.
    Partition,
    /// There is no quorum.
    QuorumLost,
    /// A node applies the log long after the others.
    Lazy,
}

impl SimFaultProfile {
    /// Draws a profile. A defect that needs rare conditions gets them.
    pub(super) fn draw(rng: &mut SeededSimRng, seed: u64, control: Option<ProtocolNegativeControl>) -> Self {
        use ProtocolFaultKind::{BreakSession, Crash, CutLink};
        use ProtocolNegativeControl::{
            GoesOnUndecided, LastUnawaited, NewOwnerHoldsNothing, RescuedGuestActs, RescuedGuestsForgotten,
            StaleRescuedGuestResumes,
        };
        let mut profile = Self::draw_any(rng);
        let regroups = [GoesOnUndecided, LastUnawaited, NewOwnerHoldsNothing];
        if control.map_or(seed % 7 == 3, |control| regroups.contains(&control)) {
            profile.protect = 250;
            profile.regroups = true;
            profile.traffic_ms = 30;
            profile.fault_ms = profile.fault_ms.max(400);
        }
        if control.map_or(seed % 49 == 5, |control| control == ProtocolNegativeControl::LostWithItsGuest) {
            profile.protect = 250;
            profile.faults = vec![ProtocolFaultKind::KillMachine];
            profile.reap_ms = 120;
        }
        if control == Some(ProtocolNegativeControl::ReleaseWhenFull) {
            profile.protect = 250;
            profile.traffic_ms = 4;
            profile.faults = vec![Crash, CutLink, BreakSession];
        }
        if matches!(control, Some(ProtocolNegativeControl::AlwaysInVain | ProtocolNegativeControl::NeverInVain)) {
            profile.protect = 250;
            profile.targeted = 400;
            profile.faults = vec![Crash, BreakSession];
        }

        let of_rescues = [RescuedGuestActs, StaleRescuedGuestResumes, RescuedGuestsForgotten];
        if control.map_or(seed % 3 == 1, |control| of_rescues.contains(&control)) {
            profile.rescues = true;
            profile.faults.push(Crash);
        }
        // These defects must show with rescued guests, not with those of an orderly exit.
        if control.is_some_and(|control| of_rescues.contains(&control)) {
            profile.faults.retain(|kind| *kind != ProtocolFaultKind::Keep);
        }
        profile
    }

    fn draw_any(rng: &mut SeededSimRng) -> Self {
        let some = |rng: &mut SeededSimRng, permille| if rng.chance(600) { permille } else { 0 };
        Self {
            fault_ms: rng.pick(&[60, 150, 400, 1_500]),
            user_ms: rng.pick(&[60, 120, 300]),
            traffic_ms: rng.pick(&[4, 12, 30]),
            reap_ms: 20,
            lose: some(rng, 60),
            delay: some(rng, 40),
            crash_between: some(rng, 3),
            fail_launch: some(rng, 60),
            fail_load: some(rng, 100),
            fail_hand_over: some(rng, 50),
            protect: rng.pick(&[0, 0, 0, 250]),
            regroups: false,
            rescues: false,
            targeted: rng.pick(&[0, 150, 400]),
            faults: ProtocolFaultKind::value_variants().iter().copied().filter(|_| rng.chance(600)).collect(),
        }
    }
}

impl ProtocolSimWorld {
    /// Injects one fault and schedules the next.
    pub(super) fn fault(&mut self) {
        if self.faults_over {
            return;
        }
        let pause = self.random_delay(5, self.profile.fault_ms);
        self.schedule(pause, ProtocolSimEvent::Fault);
        let node = self.rng.index(NODES);
        self.inject(node);
    }

    /// May schedule faults on the nodes of a migration right after one of its steps.
    pub(super) fn target_migration(&mut self, vm: VmId) {
        let moving = self.log.state.vms.get(&vm).and_then(|vm| {
            let secondary = vm.owner_and_secondary().1;
            let successor = vm.successor;
            // A new secondary shows only in the pair.
            let replaced = vm.phase.owner().zip(secondary).filter(|_| self.profile.regroups);
            vm.phase
                .migration()
                .map(|(_, from, to)| (from, to))
                .or(successor.map(|successor| (successor.from, successor.to)))
                .or(replaced)
        });
        let Some((from, to)) = moving.filter(|_| self.should_fail(self.profile.targeted)) else { return };
        for _ in 0..self.random_delay(1, 3) {
            let delay = if self.rng.chance(500) { self.random_delay(0, 20) } else { self.random_delay(0, 100) };
            let owner = self.rng.pick(&[from, to, to]);
            let node = self.node_index(owner.node);
            self.schedule(delay, ProtocolSimEvent::TargetedFault(vm, node));
        }
    }

    /// The same for one of its nodes alone, within the moments that follow.
    pub(super) fn target_node(&mut self, vm: VmId, node: usize) {
        if self.should_fail(self.profile.targeted) {
            let delay = self.random_delay(0, 10);
            self.schedule(delay, ProtocolSimEvent::TargetedFault(vm, node));
        }
    }

    /// Injects a targeted fault: one of this run's kinds, or one specific to the VM.
    pub(super) fn inject_targeted(&mut self, vm: VmId, node: usize) {
        let kills = self.profile.faults.contains(&ProtocolFaultKind::KillMachine);
        match self.rng.below(100) {
            0..25 if kills && !self.faults_over => {
                let process = self.processes().into_iter().find(|process| process.node == node);
                process.into_iter().for_each(|process| self.kill_machine_of(process, vm));
            }
            25..30 if !self.faults_over => self.cancel_migration(node, vm),
            _ => self.inject(node),
        }
    }

    /// Injects a fault of one of this run's kinds on a node.
    pub(super) fn inject(&mut self, node: usize) {
        use ProtocolFaultKind::{Crash, Keep, Lazy, Leave, PowerCut};
        let kinds = self.profile.faults.clone();
        if self.faults_over || kinds.is_empty() {
            return;
        }
        let kind = self.rng.pick(&kinds);
        let other = self.rng.index(NODES);
        if matches!(kind, Crash | Leave | Keep | PowerCut | Lazy) {
            self.count_daemon_fault(kind, node);
        }
        match kind {
            ProtocolFaultKind::Crash => {
                self.kill_daemon(node);
                self.restart_later(node);
            }
            ProtocolFaultKind::Leave => self.request_shutdown(node, false),
            ProtocolFaultKind::Keep => self.request_shutdown(node, true),
            ProtocolFaultKind::PowerCut => {
                self.crash(node);
                self.nodes[node].boot += 1;
                self.restart_later(node);
            }
            ProtocolFaultKind::Stop => self.stop(node),
            ProtocolFaultKind::Suspend => self.suspend(node),
            ProtocolFaultKind::KillMachine => self.kill_machine(node),
            ProtocolFaultKind::PowerOff => self.power_off(node),
            ProtocolFaultKind::CutLink => self.cut_link(node, other),
            ProtocolFaultKind::BreakSession => self.break_session(),
            ProtocolFaultKind::Partition => self.partition(node),
            ProtocolFaultKind::QuorumLost => self.lose_quorum(),
            ProtocolFaultKind::Lazy => {
                self.nodes[node].lazy = true;
                self.heal_later(50, 800, ProtocolFaultRecovery::ApplyLag(node));
            }
        }
    }

    pub(super) fn restart_later(&mut self, node: usize) {
        self.heal_later(10, 500, ProtocolFaultRecovery::Start(node));
    }

    pub(super) fn heal_later(&mut self, min: Time, max: Time, recovery: ProtocolFaultRecovery) {
        let delay = self.random_delay(min, max);
        self.schedule(delay, ProtocolSimEvent::Heal(recovery));
    }

    fn stop(&mut self, node: usize) {
        if let Some(process) = self.freeze(node) {
            self.count_node_fault(ProtocolFaultKind::Stop, node);
            self.trace_line(format_args!("process {} is stopped", process.serial));
        }
    }

    /// The whole host: its daemon, its guests, its kernel's timers.
    fn suspend(&mut self, node: usize) {
        if self.freeze(node).is_some() {
            self.count_node_fault(ProtocolFaultKind::Suspend, node);
            let id = self.nodes[node].id;
            self.trace_line(format_args!("{id} is suspended"));
            self.nodes[node].suspended_since = Some(self.now);
        }
    }

    /// Freezes a daemon briefly, or long enough for an operator to declare it lost.
    fn freeze(&mut self, node: usize) -> Option<SimDaemonId> {
        let now = self.now;
        let daemon = self.nodes[node].daemon.as_mut().filter(|daemon| daemon.stopped.is_none())?;
        daemon.stopped = Some(now);
        let process = SimDaemonId { node, serial: daemon.serial };
        let (min, max) = if self.rng.chance(600) { (10, LOST_AFTER_MS) } else { (LOST_AFTER_MS, 4 * LOST_AFTER_MS) };
        self.heal_later(min, max, ProtocolFaultRecovery::Wake(process));
        Some(process)
    }

    /// Ends a host's suspension. Returns true if it was suspended.
    pub(super) fn resume_host(&mut self, node: usize) -> bool {
        let now = self.now;
        let host = &mut self.nodes[node];
        let since = host.suspended_since.take();
        host.suspended += since.map_or(0, |since| now - since);
        since.is_some()
    }

    /// A random live machine on a node.
    fn pick_machine(&mut self, node: usize) -> Option<(SimDaemonId, VmId)> {
        let daemon = self.nodes[node].daemon.as_ref()?;
        let process = SimDaemonId { node, serial: daemon.serial };
        let with =
            daemon.actors.iter().filter(|(_, actor)| actor.machine.as_ref().is_some_and(|machine| machine.alive()));
        let vms: Vec<VmId> = with.map(|(vm, _)| *vm).collect();
        (!vms.is_empty()).then(|| (process, self.rng.pick(&vms)))
    }

    fn kill_machine(&mut self, node: usize) {
        let Some((process, vm)) = self.pick_machine(node) else { return };
        self.kill_machine_of(process, vm);
    }

    pub(super) fn kill_machine_of(&mut self, process: SimDaemonId, vm: VmId) {
        let delay = self.random_delay(0, self.profile.reap_ms);
        let Some(machine) = self.machine(process, vm).filter(|machine| machine.alive()) else { return };
        machine.state = ProtocolSimQemuState::Dead;
        let serial = machine.serial;
        self.count_vm_fault(ProtocolFaultKind::KillMachine, vm);
        self.trace_line(format_args!("the machine of {vm} in process {} is killed", process.serial));
        self.schedule_task(
            process,
            delay,
            SimDaemonTask::Machine { vm, machine: serial, work: ProtocolSimQemuEvent::Ended },
        );
    }

    fn power_off(&mut self, node: usize) {
        let Some((process, vm)) = self.pick_machine(node) else { return };
        let delay = self.random_delay(0, 20);
        let Some(machine) = self.machine(process, vm).filter(|machine| machine.is_running()) else { return };
        machine.state = ProtocolSimQemuState::Off;
        let serial = machine.serial;
        self.count_vm_fault(ProtocolFaultKind::PowerOff, vm);
        self.trace_line(format_args!("the guest of {vm} in process {} switches itself off", process.serial));
        self.schedule_task(
            process,
            delay,
            SimDaemonTask::Machine { vm, machine: serial, work: ProtocolSimQemuEvent::Off },
        );
    }

    fn cut_link(&mut self, from: usize, to: usize) {
        if from == to {
            return;
        }
        if !self.cut[from][to] {
            self.count_node_fault(ProtocolFaultKind::CutLink, from);
        }
        self.trace_line(format_args!("the link from node-{} to node-{} is cut", from + 1, to + 1));
        self.cut[from][to] = true;
        self.heal_later(20, 500, ProtocolFaultRecovery::Link(from, to));
        if self.rng.chance(600) {
            self.cut[to][from] = true;
            self.heal_later(20, 500, ProtocolFaultRecovery::Link(to, from));
        }
    }

    fn break_session(&mut self) {
        if let Some((id, vm)) = self.sessions.iter().next_back().map(|(id, session)| (*id, session.vm)) {
            if !self.sessions[&id].broken {
                self.count_vm_fault(ProtocolFaultKind::BreakSession, vm);
            }
            self.trace_line(format_args!("the connection {id} breaks"));
            self.sever(id, None);
        }
    }

    fn partition(&mut self, node: usize) {
        if !self.nodes[node].has_quorum {
            return;
        }
        let id = self.nodes[node].id;
        self.count_node_fault(ProtocolFaultKind::Partition, node);
        self.trace_line(format_args!("{id} loses the quorum"));
        self.nodes[node].has_quorum = false;
        self.leader_changed_at(node);
        self.heal_later(20, 600, ProtocolFaultRecovery::Rejoin(node));
    }

    fn lose_quorum(&mut self) {
        if self.log.down {
            return;
        }
        self.count_fault(ProtocolFaultKind::QuorumLost, |_| true);
        self.trace_line(format_args!("there is no quorum"));
        self.log.lose_leader(self.now);
        (0..NODES).for_each(|node| self.leader_changed_at(node));
        self.heal_later(20, 300, ProtocolFaultRecovery::Quorum);
    }

    /// The loss of a leader is noticed late; a new one is noticed before any request can reach it.
    fn leader_changed_at(&mut self, node: usize) {
        let led = self.nodes[node].has_quorum && !self.log.down;
        let delay = if led { 0 } else { self.random_delay(0, LEADERLESS_MS) };
        if let Some(process) = self.processes().into_iter().find(|process| process.node == node) {
            self.schedule_task(process, delay, SimDaemonTask::LeaderLost);
        }
    }

    pub(super) fn heal(&mut self, recovery: ProtocolFaultRecovery) {
        match recovery {
            ProtocolFaultRecovery::Start(node) => self.start(node),
            ProtocolFaultRecovery::Wake(process) => self.wake(process),
            ProtocolFaultRecovery::Rejoin(node) => {
                self.nodes[node].has_quorum = true;
                self.leader_changed_at(node);
                self.processes().into_iter().for_each(|process| self.schedule_apply(process));
            }
            ProtocolFaultRecovery::Quorum => {
                self.log.find_leader(self.now);
                (0..NODES).for_each(|node| self.leader_changed_at(node));
                self.processes().into_iter().for_each(|process| self.schedule_apply(process));
            }
            ProtocolFaultRecovery::Link(from, to) => self.cut[from][to] = false,
            ProtocolFaultRecovery::ApplyLag(node) => self.nodes[node].lazy = false,
        }
    }

    /// Resumes a stopped process. In random order, its guests' queued frames reach the stale gate and its backlog runs.
    fn wake(&mut self, process: SimDaemonId) {
        let Some(daemon) = self.daemon(process).filter(|daemon| daemon.stopped.is_some()) else { return };
        daemon.stopped = None;
        let backlog = std::mem::take(&mut daemon.backlog);
        let vms: Vec<VmId> = daemon.actors.keys().copied().collect();
        self.trace_line(format_args!("process {} resumes", process.serial));
        self.note_wake_milestones(process.node);
        let frames_first = self.rng.chance(500);
        if self.resume_host(process.node) {
            vms.iter().for_each(|vm| self.renew_fence(process, *vm));
        }
        if frames_first {
            vms.iter().for_each(|vm| self.flush(process, *vm));
        }
        for task in backlog {
            self.dispatch(process, task);
        }
        vms.iter().for_each(|vm| self.flush(process, *vm));
    }

    /// Faults stop, and what they broke works again.
    pub(super) fn end_faults(&mut self) {
        self.faults_over = true;
        self.trace_line(format_args!("faults are over"));
        self.cut = [[false; NODES]; NODES];
        self.heal(ProtocolFaultRecovery::Quorum);
        for node in 0..NODES {
            self.heal(ProtocolFaultRecovery::ApplyLag(node));
            self.heal(ProtocolFaultRecovery::Rejoin(node));
            self.start(node);
        }
        for process in self.processes() {
            self.wake(process);
            self.schedule_apply(process);
        }
    }
}
