//! Chooses faults by chance, in half of all cases for the owner of a protected VM: that is what protection is for.

use std::{sync::atomic::Ordering, time::Duration};

use pollux_raft::LogHarm;
use pollux_state::{id::VmId, level::LEVEL, vm::Protection};

use super::{
    Control,
    fault::Fault,
    faults::{END_MAX, Faults},
    world::World,
};
use crate::Rng;

/// Time between the beginnings of two faults, in milliseconds.
const EVERY_MS: (u64, u64) = (200, 4_000);
/// Shortest and longest duration of a fault, in milliseconds.
const LAST_MS: (u64, u64) = (100, 5_000);
/// The same for a node that is down, cut off from all others, or cannot write its log: long enough for its VMs to be started elsewhere.
const ALONE_MS: (u64, u64) = (1_000, 9_000);
/// Shortest and longest time that a slow log takes for a write, in milliseconds. Above 5 s it counts as failed.
const LOG_MS: (u64, u64) = (20, 7_000);
/// Steps of a clock, in milliseconds: up to a day.
const STEPS_MS: [i64; 6] = [-86_400_000, -3_600_000, -5_000, 5_000, 3_600_000, 86_400_000];

pub(super) struct Chance {
    dice: Rng,
    next: Duration,
    /// The time at which the next host with an older version gets the newest, and the time until the one after that.
    upgrade: (Duration, Duration),
}

impl Chance {
    /// For `time`, within which all hosts are upgraded.
    pub(super) fn new(mut dice: Rng, now: Duration, time: Duration) -> Self {
        let (first, pause) = (Duration::from_millis(dice.between(EVERY_MS.0, EVERY_MS.1)), time / 4);
        Self { dice, next: now + first, upgrade: (now + pause / 2, pause) }
    }

    /// Does something, when it is time.
    pub(super) fn act(&mut self, faults: &mut Faults, world: &mut World<'_>) {
        let now = world.now();
        if now >= self.upgrade.0 {
            self.upgrade.0 += self.upgrade.1;
            let old = world.places.iter().position(|place| place.level.load(Ordering::Relaxed) < LEVEL);
            old.into_iter().for_each(|node| faults.upgrade(node, world));
        }
        if now < self.next {
            return;
        }
        if let Some(fault) = world.recorder.control.and_then(Control::shows_under) {
            if faults.begun.total() == 0 {
                show(fault, faults, world);
            }
            return;
        }
        self.next = now + Duration::from_millis(self.dice.between(EVERY_MS.0, EVERY_MS.1));
        let members = world.members();
        let by_chance = self.dice.pick(&members);
        let aimed = self.some_vm(world).filter(|_| self.dice.chance(500));
        let a = aimed.map_or(by_chance, |(_, node)| node);
        let (fault, lasts) = match (self.dice.below(100), aimed) {
            (0..12, Some((vm, node))) => (Fault::KillVm(vm, node), Duration::ZERO),
            (0..12, None) => {
                // Whoever leads judges everybody's silence.
                let leader = world.places.iter().position(|place| place.leads()).filter(|_| self.dice.chance(500));
                (Fault::Clock(leader.unwrap_or(a), self.dice.pick(&STEPS_MS)), Duration::MAX)
            }
            (12..24, _) if world.has_volumes() => {
                let lasts = Duration::from_millis(self.dice.between(LAST_MS.0, LAST_MS.1));
                (Fault::SpoilPool(by_chance, self.harm()), lasts)
            }
            _ => self.some(a, &members, faults),
        };
        let is_down = world.places[a].daemon().is_none();
        if !(faults.any(|other| other.clashes(fault)) || is_down && matches!(fault, Fault::SpoilLog(..))) {
            faults.begin(fault, lasts, world);
        }
    }

    /// A fault of this member, with its duration.
    fn some(&mut self, a: usize, members: &[usize], faults: &Faults) -> (Fault, Duration) {
        let others: Vec<usize> = members.iter().copied().filter(|member| *member != a).collect();
        let b = self.dice.pick(&others);
        let long = Duration::from_millis(self.dice.between(ALONE_MS.0, ALONE_MS.1));
        let short = Duration::from_millis(self.dice.between(LAST_MS.0, LAST_MS.1));
        match self.dice.below(100) {
            0..3 => (Fault::Kill(a), short),
            3..7 => (Fault::Kill(a), long),
            7..14 => (Fault::PowerLoss(a), short),
            14..20 => (Fault::PowerLoss(a), long),
            20..28 => (Fault::Restart(a), END_MAX),
            28..36 if !faults.any(|fault| matches!(fault, Fault::Die(_))) => (Fault::Die(a), Duration::MAX),
            28..46 => (Fault::Cut(a, b), short),
            46..58 => (Fault::CutOneWay(a, b), short),
            58..66 => (Fault::Hold(a, b), short),
            66..70 => (Fault::Crawl(a, b), short),
            70..73 => (Fault::Drag(a), short),
            73..77 => (Fault::Lose(a), short),
            77..81 => (Fault::Freeze(a), short),
            81..91 => (Fault::Isolate(a), long),
            _ => (Fault::SpoilLog(a, self.harm()), long),
        }
    }

    fn harm(&mut self) -> LogHarm {
        match self.dice.below(3) {
            0 => LogHarm::Full,
            1 => LogHarm::Fails,
            _ => LogHarm::Slow(Duration::from_millis(self.dice.between(LOG_MS.0, LOG_MS.1))),
        }
    }

    /// A protected VM, with the place of the node that runs it.
    fn some_vm(&mut self, world: &World<'_>) -> Option<(VmId, usize)> {
        let state = world.recorder.newest().state;
        let protected = state.vms.values().filter(|vm| vm.protection != Protection::None);
        let owned: Vec<_> = protected.filter_map(|vm| Some((vm.id, vm.phase.owner()?))).collect();
        let (vm, owner) = (!owned.is_empty()).then(|| self.dice.pick(&owned))?;
        Some((vm, world.places.iter().position(|place| place.id == owner.node)?))
    }
}

/// Begins the one fault of a run that looks for a defect. It lasts for [`END_MAX`], or until faults are over.
fn show(fault: fn(usize) -> Fault, faults: &mut Faults, world: &mut World<'_>) {
    let state = world.recorder.newest().state;
    let leased = state.vms.values().find(|vm| vm.leased && vm.protection == Protection::Restart);
    let owner = leased.and_then(|vm| vm.phase.owner());
    let Some(node) = world.places.iter().position(|place| Some(place.id) == owner.map(|owner| owner.node)) else {
        return;
    };
    if world.recorder.control == Some(Control::LeaseByWallClock) {
        faults.begin(Fault::Clock(node, STEPS_MS[0]), Duration::MAX, world);
    }
    faults.begin(fault(node), END_MAX, world);
}
