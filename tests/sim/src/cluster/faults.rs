//! Carries faults out, and ends them. Several can be under way at once, one for each daemon, log and pair of nodes.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pollux_raft::LogHarm;
use pollux_state::{
    level::{IN_VAIN_SINCE, LEVEL},
    vm::{Protection, Vm},
    volume::Volume,
};

use super::{
    Control, Milestone,
    fault::{Fault, FaultKind},
    node::Place,
    recorder::Recorder,
    world::{LATENCY_MIN, World},
};
use crate::{Faults as Counted, Rng};

/// Time for a daemon to end in order. Then it is killed.
pub(super) const END_MAX: Duration = Duration::from_secs(20);
/// The slowest way of a datagram over a link that crawls.
const CRAWL: Duration = Duration::from_millis(150);
/// The way of each datagram to and from a node that drags: a round trip takes as long as with `slow` on real hosts.
const DRAG: Duration = Duration::from_millis(105);
/// Share of datagrams with which a bad link stops to carry any. It carries every third then, and is well again with that.
const LOSS: f64 = 0.035;

struct UnderWay {
    fault: Fault,
    until: Duration,
    /// Its number among the troubles that the rules know of.
    trouble: Option<usize>,
}

pub(super) struct Faults {
    dice: Rng,
    /// Ordinary longest way of a datagram.
    latency: Duration,
    under_way: Vec<UnderWay>,
    recorder: Arc<Recorder>,
    pub(super) begun: Counted<FaultKind>,
    pub(super) crashes: u64,
}

impl Faults {
    pub(super) fn new(dice: Rng, latency: Duration, recorder: Arc<Recorder>) -> Self {
        Self { dice, latency, under_way: Vec::new(), recorder, begun: Counted::default(), crashes: 0 }
    }

    /// True if one is under way for which this holds.
    pub(super) fn any(&self, holds: impl Fn(Fault) -> bool) -> bool {
        self.under_way.iter().any(|it| holds(it.fault))
    }

    /// Ends what has lasted.
    pub(super) fn end_due(&mut self, world: &mut World<'_>) {
        let (now, places) = (world.now(), world.places.clone());
        let has_ended = |fault| matches!(fault, Fault::Restart(node) if places[node].slot().is_none());
        self.end_where(|it| it.until <= now || has_ended(it.fault), world);
    }

    /// Ends everything, but that clocks stay wrong, and a dead host may stay dead.
    pub(super) fn stop(&mut self, world: &mut World<'_>) {
        // If nobody leads without it, it may have had the only vote (docs/adr/0014), and then only a person could help.
        let may_stay = self.dice.chance(500) && world.is_led();
        let dead: Vec<_> = (0..world.places.len()).filter(|node| may_stay && !needs_a_person(world, *node)).collect();
        let stays =
            |fault| matches!(fault, Fault::Clock(..)) || matches!(fault, Fault::Die(node) if dead.contains(&node));
        world.break_links(0.0);
        self.end_where(|it| !stays(it.fault), world);
        // Those that turmoil broke by chance, too.
        world.repair_links();
    }

    fn end_where(&mut self, is_over: impl Fn(&UnderWay) -> bool, world: &mut World<'_>) {
        if !self.under_way.iter().any(&is_over) {
            return;
        }
        let (over, going): (Vec<_>, Vec<_>) = std::mem::take(&mut self.under_way).into_iter().partition(is_over);
        self.under_way = going;
        over.into_iter().for_each(|it| self.end(&it, world));
    }

    /// False: there is nothing to do it to.
    pub(super) fn begin(&mut self, fault: Fault, lasts: Duration, world: &mut World<'_>) -> bool {
        if let Fault::KillVm(vm, node) = fault
            && !world.places[node].kill_machine(vm)
        {
            return false;
        }
        self.recorder.note(format!("fault: {fault:?}"));
        let trouble = fault.trouble(|node| world.places[node].leads());
        let victims: Vec<_> = fault.victims().into_iter().map(|node| world.places[node].id).collect();
        // Before it: a crash may well cost a VM its owner.
        let killed = if let Fault::KillVm(vm, _) = fault { Some(vm) } else { None };
        let is_there = |vm: &Vm| vm.phase.owner().is_some_and(|owner| victims.contains(&owner.node));
        let hit = self.hit(|vm| killed.map_or_else(|| is_there(vm), |killed| vm.id == killed));
        let trouble = trouble.map(|trouble| self.recorder.begin_trouble(trouble, victims));
        let until = world.now().saturating_add(lasts);
        let kind = self.carry_out(fault, lasts, world);
        self.begun.count(kind, hit);
        self.under_way.push(UnderWay { fault, until, trouble });
        true
    }

    fn carry_out(&mut self, fault: Fault, lasts: Duration, world: &mut World<'_>) -> FaultKind {
        match fault {
            Fault::Kill(node) => {
                self.crash(node, false, world);
                FaultKind::Crash
            }
            Fault::PowerLoss(node) => {
                self.crash(node, true, world);
                FaultKind::PowerLoss
            }
            Fault::Die(node) => {
                world.places[node].dead.store(true, Ordering::Relaxed);
                self.crash(node, true, world);
                FaultKind::PowerLoss
            }
            Fault::Restart(node) => {
                world.places[node].tell_to_end();
                FaultKind::Restart
            }
            Fault::KillVm(..) => FaultKind::KillVm,
            Fault::Cut(a, b) => {
                world.sim.partition(world.name(a), world.name(b));
                FaultKind::Cut
            }
            Fault::CutOneWay(a, b) => {
                // turmoil breaks and mends links by chance in both directions, and would mend this one.
                world.break_link((a, b), Some(0.0));
                world.sim.repair(world.name(a), world.name(b));
                world.sim.partition_oneway(world.name(a), world.name(b));
                FaultKind::CutOneWay
            }
            Fault::Hold(a, b) => {
                world.sim.hold(world.name(a), world.name(b));
                FaultKind::Hold
            }
            Fault::Crawl(a, b) => {
                world.sim.set_link_max_message_latency(world.name(a), world.name(b), CRAWL);
                FaultKind::Crawl
            }
            Fault::Isolate(a) => {
                world.others(a).for_each(|b| world.sim.partition(world.name(a), world.name(b)));
                FaultKind::Isolate
            }
            Fault::Drag(a) => {
                world.others(a).for_each(|b| world.sim.set_link_latency(world.name(a), world.name(b), DRAG));
                FaultKind::Crawl
            }
            Fault::Lose(a) => {
                world.others(a).for_each(|b| world.break_link((a, b), Some(LOSS)));
                FaultKind::Lose
            }
            Fault::Freeze(a) => {
                world.others(a).for_each(|b| world.sim.hold(world.name(a), world.name(b)));
                FaultKind::Freeze
            }
            Fault::SpoilLog(node, harm) => self.spoil_log(&world.places[node], harm, lasts),
            Fault::SpoilPool(node, harm) => {
                world.places[node].disturb_pool(Some(harm));
                FaultKind::Pool
            }
            Fault::Clock(node, by_ms) => {
                if by_ms < 0 && world.places[node].leads() && self.any(Fault::is_crash) {
                    self.recorder.reach(Milestone::LeadersClockWentBack);
                }
                world.places[node].shift_clock(by_ms);
                FaultKind::Clock
            }
        }
    }

    /// The protections of the VMs for which this holds.
    fn hit(&self, is_hit: impl Fn(&Vm) -> bool) -> Vec<Protection> {
        let state = self.recorder.newest().state;
        state.vms.values().filter(|vm| is_hit(vm)).map(|vm| vm.protection).collect()
    }

    fn end(&mut self, UnderWay { fault, trouble, .. }: &UnderWay, world: &mut World<'_>) {
        match *fault {
            Fault::Kill(node) | Fault::PowerLoss(node) | Fault::Die(node) | Fault::Restart(node) => {
                let place = &world.places[node];
                place.dead.store(false, Ordering::Relaxed);
                // A daemon that has not ended by now is killed: it writes nothing any more.
                place.disk().power_loss_keeping(|_| true);
                place.forget();
                world.sim.bounce(place.name.as_str());
            }
            Fault::KillVm(..) => {}
            Fault::Cut(a, b) => world.sim.repair(world.name(a), world.name(b)),
            Fault::CutOneWay(a, b) => {
                world.sim.repair_oneway(world.name(a), world.name(b));
                world.break_link((a, b), None);
            }
            Fault::Hold(a, b) => world.sim.release(world.name(a), world.name(b)),
            Fault::Crawl(a, b) => world.sim.set_link_max_message_latency(world.name(a), world.name(b), self.latency),
            Fault::Isolate(a) => world.others(a).for_each(|b| world.sim.repair(world.name(a), world.name(b))),
            Fault::Drag(a) => world.others(a).for_each(|b| {
                world.sim.set_link_latency(world.name(a), world.name(b), LATENCY_MIN);
                world.sim.set_link_max_message_latency(world.name(a), world.name(b), self.latency);
            }),
            Fault::Lose(a) => world.others(a).for_each(|b| world.break_link((a, b), None)),
            Fault::Freeze(a) => world.others(a).for_each(|b| world.sim.release(world.name(a), world.name(b))),
            // Before its own end, if all faults are over.
            Fault::SpoilLog(node, harm) => world.places[node].disturb_log(harm, Duration::ZERO),
            Fault::SpoilPool(node, _) => world.places[node].disturb_pool(None),
            Fault::Clock(node, by_ms) => world.places[node].shift_clock(-by_ms),
        }
        trouble.iter().for_each(|number| self.recorder.end_trouble(*number));
        self.recorder.note(format!("over: {fault:?}"));
    }

    /// The newest version is installed on a host, and its daemon starts again with it: now, or later if the host is down.
    pub(super) fn upgrade(&mut self, node: usize, world: &mut World<'_>) {
        world.places[node].level.store(LEVEL, Ordering::Relaxed);
        if !self.any(|fault| fault.clashes(Fault::Restart(node))) {
            self.begin(Fault::Restart(node), END_MAX, world);
        }
    }

    fn spoil_log(&self, place: &Place, harm: LogHarm, lasts: Duration) -> FaultKind {
        let runs = |vm: &Vm| vm.phase.owner().is_some_and(|owner| owner.node == place.id);
        let fails = !matches!(harm, LogHarm::Slow(_));
        if fails && place.leads() && self.recorder.newest().state.vms.values().any(runs) {
            self.recorder.reach(Milestone::LeadersLogFailed);
        }
        place.disturb_log(harm, lasts);
        match harm {
            LogHarm::Full => FaultKind::LogFull,
            LogHarm::Fails => FaultKind::LogError,
            LogHarm::Slow(_) => FaultKind::LogSlow,
        }
    }

    /// The daemon's process dies, or with `power` its whole host.
    fn crash(&mut self, node: usize, power: bool, world: &mut World<'_>) {
        self.crashes += 1;
        let place = &world.places[node];
        let moves = self.recorder.newest().state.vms.values().any(|vm| vm.shown_phase().moving().is_some());
        if place.leads() && moves {
            self.recorder.reach(Milestone::LeaderCrashedDuringMove);
        }
        if self.any(Fault::is_crash) {
            self.recorder.reach(Milestone::QuorumCrashed);
        }
        if power {
            place.boots.fetch_add(1, Ordering::Relaxed);
            place.left.forget_all();
            self.recorder.remnants.forget_all(place.id);
        }
        // Before the daemon goes, so that nothing of it can still write. Of what was not synced some pages may survive a loss of power.
        let (some_survive, dice) = (self.dice.chance(500), &mut self.dice);
        place.disk().power_loss_keeping(|_| !power || (some_survive && dice.chance(500)));
        if self.recorder.control == Some(Control::ForgetfulDisk) {
            place.new_disk();
        }
        place.forget();
        world.sim.crash(place.name.as_str());
    }
}

/// True if a protected VM of a host needs a person if that stays dead: the log does not know whether its owner keeps to a lease, and no second
/// node can take it over. Or a volume does: no other host has it in sync.
fn needs_a_person(world: &World<'_>, host: usize) -> bool {
    let (state, lost) = (world.recorder.newest().state, world.places[host].id);
    let is_lost = |vm: &&Vm| vm.protection != Protection::None && vm.phase.owner().is_some_and(|it| it.node == lost);
    let comes_back = |vm: &Vm| {
        let heir = vm.pair.as_ref().filter(|pair| pair.protects).map(|pair| pair.secondary);
        // One that has lost its copy can say so from that level on.
        vm.leased || heir.is_some_and(|heir| state.level >= IN_VAIN_SINCE || world.lives_as(heir))
    };
    let goes_with_it = |it: &Volume| !it.can_spare(|replica| state.node_of_replica(it, replica) == Some(lost));
    state.vms.values().filter(is_lost).any(|vm| !comes_back(vm)) || state.volumes.values().any(goes_with_it)
}
