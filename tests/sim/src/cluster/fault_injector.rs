//! Injects and ends faults. Several can be active at once: one per daemon, log and link.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pollux_raft::InjectedRaftLogFault;
use pollux_state::{
    feature_level::{FAILED_TAKEOVERS_SINCE, LEVEL},
    vm::{Protection, Vm},
    volume::Volume,
};

use super::{
    ClusterSimMilestone, ClusterSimNegativeControl,
    fault_kinds::{ClusterSimFaultKind, SimFault},
    host::SimHost,
    safety_recorder::SafetyRecorder,
    world::{LATENCY_MIN, SimCluster},
};
use crate::{FaultCounts as Counted, SeededSimRng};

/// Time for a graceful shutdown before the daemon is killed.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum latency of a slow link.
const SLOW_LINK_LATENCY: Duration = Duration::from_millis(150);
/// One-way latency of a slow node. The round trip matches the `slow` fault on real hosts.
const SLOW_NODE_LATENCY: Duration = Duration::from_millis(105);
/// Per-datagram probability that a lossy link breaks. Each later datagram has a one in three chance of restoring it.
const LOSS: f64 = 0.035;

struct ActiveSimFault {
    fault: SimFault,
    until: Duration,
    /// Its index among the disruptions that the rules know of.
    disruption: Option<usize>,
}

pub(super) struct ClusterSimFaultInjector {
    rng: SeededSimRng,
    /// Normal maximum latency.
    latency: Duration,
    active: Vec<ActiveSimFault>,
    recorder: Arc<SafetyRecorder>,
    pub(super) injected: Counted<ClusterSimFaultKind>,
    pub(super) crashes: u64,
}

impl ClusterSimFaultInjector {
    pub(super) fn new(rng: SeededSimRng, latency: Duration, recorder: Arc<SafetyRecorder>) -> Self {
        Self { rng, latency, active: Vec::new(), recorder, injected: Counted::default(), crashes: 0 }
    }

    /// True if any active fault matches.
    pub(super) fn any(&self, predicate: impl Fn(SimFault) -> bool) -> bool {
        self.active.iter().any(|active| predicate(active.fault))
    }

    /// Ends the faults that have expired.
    pub(super) fn end_due(&mut self, world: &mut SimCluster<'_>) {
        let now = world.now();
        let hosts = world.hosts.clone();
        let has_ended = |fault| matches!(fault, SimFault::Restart(node) if hosts[node].lock_daemon().is_none());
        self.end_where(|active| active.until <= now || has_ended(active.fault), world);
    }

    /// Ends all faults, except that clocks stay skewed and a dead host may stay dead.
    pub(super) fn stop(&mut self, world: &mut SimCluster<'_>) {
        // If there is no leader without it, it may have been the only voter (docs/adr/0014), which needs an operator.
        let may_stay = self.rng.chance(500) && world.has_leader();
        let dead: Vec<_> = (0..world.hosts.len()).filter(|node| may_stay && !needs_operator(world, *node)).collect();
        let stays = |fault| {
            matches!(fault, SimFault::Clock(..)) || matches!(fault, SimFault::Die(node) if dead.contains(&node))
        };
        world.set_loss(0.0);
        self.end_where(|active| !stays(active.fault), world);
        // Those that turmoil broke by chance, too.
        world.repair_links();
    }

    fn end_where(&mut self, is_over: impl Fn(&ActiveSimFault) -> bool, world: &mut SimCluster<'_>) {
        if !self.active.iter().any(&is_over) {
            return;
        }
        let (over, remaining): (Vec<_>, Vec<_>) = std::mem::take(&mut self.active).into_iter().partition(is_over);
        self.active = remaining;
        over.into_iter().for_each(|active| self.end(&active, world));
    }

    /// Returns false if the fault's target does not exist.
    pub(super) fn begin(&mut self, fault: SimFault, duration: Duration, world: &mut SimCluster<'_>) -> bool {
        if let SimFault::KillVm(vm, node) = fault
            && !world.hosts[node].kill_machine(vm)
        {
            return false;
        }
        self.recorder.note(format!("fault: {fault:?}"));
        let disruption = fault.disruption(|node| world.hosts[node].is_leader());
        let victims: Vec<_> = fault.victims().into_iter().map(|node| world.hosts[node].id).collect();
        // Do this first: a crash may leave the VM without an owner.
        let killed = if let SimFault::KillVm(vm, _) = fault { Some(vm) } else { None };
        let is_there = |vm: &Vm| vm.phase.owner().is_some_and(|owner| victims.contains(&owner.node));
        let hit = self.affected_protections(|vm| killed.map_or_else(|| is_there(vm), |killed| vm.id == killed));
        let disruption = disruption.map(|disruption| self.recorder.begin_disruption(disruption, victims));
        let until = world.now().saturating_add(duration);
        let kind = self.apply(fault, duration, world);
        self.injected.count(kind, hit);
        self.active.push(ActiveSimFault { fault, until, disruption });
        true
    }

    fn apply(&mut self, fault: SimFault, duration: Duration, world: &mut SimCluster<'_>) -> ClusterSimFaultKind {
        match fault {
            SimFault::Kill(node) => {
                self.crash(node, false, world);
                ClusterSimFaultKind::Crash
            }
            SimFault::Crash(node) => {
                world.hosts[node].rescue_guests();
                self.crash(node, false, world);
                ClusterSimFaultKind::Crash
            }
            SimFault::PowerLoss(node) => {
                self.crash(node, true, world);
                ClusterSimFaultKind::PowerLoss
            }
            SimFault::Die(node) => {
                world.hosts[node].dead.store(true, Ordering::Relaxed);
                self.crash(node, true, world);
                ClusterSimFaultKind::PowerLoss
            }
            SimFault::Restart(node) => {
                world.hosts[node].signal_shutdown();
                ClusterSimFaultKind::Restart
            }
            SimFault::KillVm(..) => ClusterSimFaultKind::KillVm,
            SimFault::Cut(a, b) => {
                world.sim.partition(world.name(a), world.name(b));
                ClusterSimFaultKind::Cut
            }
            SimFault::CutOneWay(a, b) => {
                // turmoil randomly breaks and repairs links in both directions, and would repair this one.
                world.set_link_loss((a, b), Some(0.0));
                world.sim.repair(world.name(a), world.name(b));
                world.sim.partition_oneway(world.name(a), world.name(b));
                ClusterSimFaultKind::CutOneWay
            }
            SimFault::Hold(a, b) => {
                world.sim.hold(world.name(a), world.name(b));
                ClusterSimFaultKind::Hold
            }
            SimFault::SlowLink(a, b) => {
                world.sim.set_link_max_message_latency(world.name(a), world.name(b), SLOW_LINK_LATENCY);
                ClusterSimFaultKind::Crawl
            }
            SimFault::Isolate(a) => {
                world.others(a).for_each(|b| world.sim.partition(world.name(a), world.name(b)));
                ClusterSimFaultKind::Isolate
            }
            SimFault::SlowNode(a) => {
                let slow_down = |b| world.sim.set_link_latency(world.name(a), world.name(b), SLOW_NODE_LATENCY);
                world.others(a).for_each(slow_down);
                ClusterSimFaultKind::Crawl
            }
            SimFault::PacketLoss(a) => {
                world.others(a).for_each(|b| world.set_link_loss((a, b), Some(LOSS)));
                ClusterSimFaultKind::Lose
            }
            SimFault::Freeze(a) => {
                world.others(a).for_each(|b| world.sim.hold(world.name(a), world.name(b)));
                ClusterSimFaultKind::Freeze
            }
            SimFault::LogDisk(node, harm) => self.inject_log_fault(&world.hosts[node], harm, duration),
            SimFault::PoolDisk(node, harm) => {
                *world.hosts[node].pool_fault.lock() = Some(harm);
                ClusterSimFaultKind::Pool
            }
            SimFault::Clock(node, by_ms) => {
                if by_ms < 0 && world.hosts[node].is_leader() && self.any(SimFault::is_crash) {
                    self.recorder.reach(ClusterSimMilestone::LeadersClockWentBack);
                }
                world.hosts[node].shift_clock(by_ms);
                ClusterSimFaultKind::Clock
            }
        }
    }

    /// The protections of the VMs for which this holds.
    fn affected_protections(&self, is_hit: impl Fn(&Vm) -> bool) -> Vec<Protection> {
        let state = self.recorder.newest().state;
        state.vms.values().filter(|vm| is_hit(vm)).map(|vm| vm.protection).collect()
    }

    fn end(&mut self, ActiveSimFault { fault, disruption, .. }: &ActiveSimFault, world: &mut SimCluster<'_>) {
        match *fault {
            SimFault::Kill(node)
            | SimFault::Crash(node)
            | SimFault::PowerLoss(node)
            | SimFault::Die(node)
            | SimFault::Restart(node) => {
                let host = &world.hosts[node];
                host.dead.store(false, Ordering::Relaxed);
                // A daemon that has not ended by now is killed: it writes nothing any more.
                host.disk().power_loss_keeping(|_| true);
                host.drop_daemon();
                world.sim.bounce(host.name.as_str());
            }
            SimFault::KillVm(..) => {}
            SimFault::Cut(a, b) => world.sim.repair(world.name(a), world.name(b)),
            SimFault::CutOneWay(a, b) => {
                world.sim.repair_oneway(world.name(a), world.name(b));
                world.set_link_loss((a, b), None);
            }
            SimFault::Hold(a, b) => world.sim.release(world.name(a), world.name(b)),
            SimFault::SlowLink(a, b) => {
                world.sim.set_link_max_message_latency(world.name(a), world.name(b), self.latency)
            }
            SimFault::Isolate(a) => world.others(a).for_each(|b| world.sim.repair(world.name(a), world.name(b))),
            SimFault::SlowNode(a) => world.others(a).for_each(|b| {
                world.sim.set_link_latency(world.name(a), world.name(b), LATENCY_MIN);
                world.sim.set_link_max_message_latency(world.name(a), world.name(b), self.latency);
            }),
            SimFault::PacketLoss(a) => world.others(a).for_each(|b| world.set_link_loss((a, b), None)),
            SimFault::Freeze(a) => world.others(a).for_each(|b| world.sim.release(world.name(a), world.name(b))),
            // The safety phase may end before the fault expires.
            SimFault::LogDisk(node, harm) => world.hosts[node].inject_log_fault(harm, Duration::ZERO),
            SimFault::PoolDisk(node, _) => *world.hosts[node].pool_fault.lock() = None,
            SimFault::Clock(node, by_ms) => world.hosts[node].shift_clock(-by_ms),
        }
        disruption.iter().for_each(|number| self.recorder.end_disruption(*number));
        self.recorder.note(format!("over: {fault:?}"));
    }

    /// The newest version is installed on a host, and its daemon starts again with it: now, or later if the host is down.
    pub(super) fn upgrade(&mut self, node: usize, world: &mut SimCluster<'_>) {
        world.hosts[node].level.store(LEVEL, Ordering::Relaxed);
        if !self.any(|fault| fault.conflicts_with(SimFault::Restart(node))) {
            self.begin(SimFault::Restart(node), SHUTDOWN_TIMEOUT, world);
        }
    }

    fn inject_log_fault(&self, host: &SimHost, harm: InjectedRaftLogFault, duration: Duration) -> ClusterSimFaultKind {
        let runs = |vm: &Vm| vm.phase.owner().is_some_and(|owner| owner.node == host.id);
        let fails = !matches!(harm, InjectedRaftLogFault::Slow(_));
        if fails && host.is_leader() && self.recorder.newest().state.vms.values().any(runs) {
            self.recorder.reach(ClusterSimMilestone::LeadersLogFailed);
        }
        host.inject_log_fault(harm, duration);
        match harm {
            InjectedRaftLogFault::Full => ClusterSimFaultKind::LogFull,
            InjectedRaftLogFault::Fails => ClusterSimFaultKind::LogError,
            InjectedRaftLogFault::Slow(_) => ClusterSimFaultKind::LogSlow,
        }
    }

    /// The daemon's process dies, or with `power` its whole host.
    fn crash(&mut self, node: usize, power: bool, world: &mut SimCluster<'_>) {
        self.crashes += 1;
        let host = &world.hosts[node];
        let migrating = self.recorder.newest().state.vms.values().any(|vm| vm.display_phase().migration().is_some());
        if host.is_leader() && migrating {
            self.recorder.reach(ClusterSimMilestone::LeaderCrashedDuringMove);
        }
        if self.any(SimFault::is_crash) {
            self.recorder.reach(ClusterSimMilestone::QuorumCrashed);
        }
        if power {
            host.boots.fetch_add(1, Ordering::Relaxed);
            host.kept.lock().clear();
            self.recorder.retained.clear_node(host.id);
        }
        // Before the daemon goes, so that nothing of it can still write. Of what was not synced some pages may survive a loss of power.
        let some_survive = self.rng.chance(500);
        let rng = &mut self.rng;
        host.disk().power_loss_keeping(|_| !power || (some_survive && rng.chance(500)));
        if self.recorder.control == Some(ClusterSimNegativeControl::ForgetfulDisk) {
            host.replace_disk();
        }
        host.drop_daemon();
        world.sim.crash(host.name.as_str());
    }
}

/// True if losing this host permanently needs an operator: one of its protected VMs has neither a recorded lease nor a
/// secondary that can take over, or a volume is in sync nowhere else.
fn needs_operator(world: &SimCluster<'_>, host: usize) -> bool {
    let state = world.recorder.newest().state;
    let lost = world.hosts[host].id;
    let is_lost =
        |vm: &&Vm| vm.protection != Protection::None && vm.phase.owner().is_some_and(|owner| owner.node == lost);
    let comes_back = |vm: &Vm| {
        let secondary = vm.pair.as_ref().filter(|pair| pair.is_protecting).map(|pair| pair.secondary);
        // From that level on, a secondary can report that it lost its copy.
        vm.committed_to_lease
            || secondary.is_some_and(|daemon| state.level >= FAILED_TAKEOVERS_SINCE || world.is_running_as(daemon))
    };
    let goes_with_it =
        |volume: &Volume| !volume.can_spare(|replica| state.node_of_replica(volume, replica) == Some(lost));
    state.vms.values().filter(is_lost).any(|vm| !comes_back(vm)) || state.volumes.values().any(goes_with_it)
}
