//! Picks random faults. Half of them target the owner of a protected VM.

use std::{sync::atomic::Ordering, time::Duration};

use pollux_raft::InjectedRaftLogFault;
use pollux_state::{feature_level::LEVEL, id::VmId, vm::Protection};

use super::{
    ClusterSimNegativeControl,
    fault_injector::{ClusterSimFaultInjector, SHUTDOWN_TIMEOUT},
    fault_kinds::{RESTART_DELAY, SimFault},
    world::SimCluster,
};
use crate::SeededSimRng;

/// Time between the beginnings of two faults, in milliseconds.
const INTERVAL_MS: (u64, u64) = (200, 4_000);
/// Shortest and longest duration of a fault, in milliseconds.
const DURATION_MS: (u64, u64) = (100, 5_000);
/// The same for a node that is down, cut off from all others, or cannot write its log: long enough for its VMs to be started elsewhere.
const LONG_DURATION_MS: (u64, u64) = (1_000, 9_000);
/// Shortest and longest time that a slow log takes for a write, in milliseconds. Above 5 s it counts as failed.
const LOG_MS: (u64, u64) = (20, 7_000);
/// Steps of a clock, in milliseconds: up to a day.
const CLOCK_STEPS_MS: [i64; 6] = [-86_400_000, -3_600_000, -5_000, 5_000, 3_600_000, 86_400_000];

pub(super) struct ClusterSimFaultPicker {
    rng: SeededSimRng,
    next: Duration,
    /// The time at which the next host with an older version gets the newest, and the time until the one after that.
    upgrade: (Duration, Duration),
}

impl ClusterSimFaultPicker {
    /// For `time`, within which all hosts are upgraded.
    pub(super) fn new(mut rng: SeededSimRng, now: Duration, time: Duration) -> Self {
        let first = rng.duration(INTERVAL_MS);
        let pause = time / 4;
        Self { rng, next: now + first, upgrade: (now + pause / 2, pause) }
    }

    /// Injects a fault or an upgrade if one is due.
    pub(super) fn tick(&mut self, faults: &mut ClusterSimFaultInjector, world: &mut SimCluster<'_>) {
        let now = world.now();
        if now >= self.upgrade.0 {
            self.upgrade.0 += self.upgrade.1;
            let old = world.hosts.iter().position(|host| host.level.load(Ordering::Relaxed) < LEVEL);
            old.into_iter().for_each(|node| faults.upgrade(node, world));
        }
        if now < self.next {
            return;
        }
        if let Some(fault) = world.recorder.control.and_then(ClusterSimNegativeControl::exposing_fault) {
            if faults.injected.total() == 0 {
                inject_for_control(fault, faults, world);
            }
            return;
        }
        self.next = now + self.rng.duration(INTERVAL_MS);
        let members = world.members();
        let random = self.rng.pick(&members);
        let aimed = self.pick_vm(world).filter(|_| self.rng.chance(500));
        let a = aimed.map_or(random, |(_, node)| node);
        let (fault, duration) = match (self.rng.below(100), aimed) {
            (0..12, Some((vm, node))) => (SimFault::KillVm(vm, node), Duration::ZERO),
            (0..12, None) => {
                // The leader's clock matters most: it runs the failure detector.
                let leader = world.hosts.iter().position(|host| host.is_leader()).filter(|_| self.rng.chance(500));
                (SimFault::Clock(leader.unwrap_or(a), self.rng.pick(&CLOCK_STEPS_MS)), Duration::MAX)
            }
            (12..24, _) if world.has_volumes() => {
                let duration = self.rng.duration(DURATION_MS);
                (SimFault::PoolDisk(random, self.pick_disk_fault()), duration)
            }
            _ => self.pick_fault(a, &members, faults),
        };
        let is_down = world.hosts[a].daemon().is_none();
        if !(faults.any(|other| other.conflicts_with(fault)) || is_down && matches!(fault, SimFault::LogDisk(..))) {
            faults.begin(fault, duration, world);
        }
    }

    /// A fault of this member, with its duration.
    fn pick_fault(&mut self, a: usize, members: &[usize], faults: &ClusterSimFaultInjector) -> (SimFault, Duration) {
        let others: Vec<usize> = members.iter().copied().filter(|member| *member != a).collect();
        let b = self.rng.pick(&others);
        let long = self.rng.duration(LONG_DURATION_MS);
        let short = self.rng.duration(DURATION_MS);
        match self.rng.below(100) {
            0..2 => (SimFault::Kill(a), short),
            2 => (SimFault::Crash(a), short),
            3..7 => (SimFault::Kill(a), long),
            7..14 => (SimFault::PowerLoss(a), short),
            14..20 => (SimFault::PowerLoss(a), long),
            20..25 => (SimFault::Restart(a), SHUTDOWN_TIMEOUT),
            25..28 => (SimFault::Crash(a), RESTART_DELAY),
            28..36 if !faults.any(|fault| matches!(fault, SimFault::Die(_))) => (SimFault::Die(a), Duration::MAX),
            28..46 => (SimFault::Cut(a, b), short),
            46..58 => (SimFault::CutOneWay(a, b), short),
            58..66 => (SimFault::Hold(a, b), short),
            66..70 => (SimFault::SlowLink(a, b), short),
            70..73 => (SimFault::SlowNode(a), short),
            73..77 => (SimFault::PacketLoss(a), short),
            77..81 => (SimFault::Freeze(a), short),
            81..91 => (SimFault::Isolate(a), long),
            _ => (SimFault::LogDisk(a, self.pick_disk_fault()), long),
        }
    }

    fn pick_disk_fault(&mut self) -> InjectedRaftLogFault {
        match self.rng.below(3) {
            0 => InjectedRaftLogFault::Full,
            1 => InjectedRaftLogFault::Fails,
            _ => InjectedRaftLogFault::Slow(self.rng.duration(LOG_MS)),
        }
    }

    /// A random protected VM, and the index of its host.
    fn pick_vm(&mut self, world: &SimCluster<'_>) -> Option<(VmId, usize)> {
        let state = world.recorder.newest().state;
        let protected = state.vms.values().filter(|vm| vm.protection != Protection::None);
        let owned: Vec<_> = protected.filter_map(|vm| Some((vm.id, vm.phase.owner()?))).collect();
        let (vm, owner) = (!owned.is_empty()).then(|| self.rng.pick(&owned))?;
        Some((vm, world.hosts.iter().position(|host| host.id == owner.node)?))
    }
}

/// Injects the single fault of a negative control run. It lasts for [`SHUTDOWN_TIMEOUT`], or until the safety phase
/// ends.
fn inject_for_control(fault: fn(usize) -> SimFault, faults: &mut ClusterSimFaultInjector, world: &mut SimCluster<'_>) {
    let state = world.recorder.newest().state;
    let leased = state.vms.values().find(|vm| vm.committed_to_lease && vm.protection == Protection::Restart);
    let owner = leased.and_then(|vm| vm.phase.owner());
    let Some(node) = world.hosts.iter().position(|host| Some(host.id) == owner.map(|owner| owner.node)) else {
        return;
    };
    if world.recorder.control == Some(ClusterSimNegativeControl::LeaseByWallClock) {
        faults.begin(SimFault::Clock(node, CLOCK_STEPS_MS[0]), Duration::MAX, world);
    }
    faults.begin(fault(node), SHUTDOWN_TIMEOUT, world);
}
