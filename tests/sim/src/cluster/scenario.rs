//! The faults of a [scenario file](pollux_chaos::file), as `pollux chaos run` reads it, on simulated nodes: each in a cluster that is well.
//!
//! The limits of the file hold here, too, in simulated time. Some things differ. A node that is paused hears nobody and is not heard, but
//! works on, and so do its VMs. Each VM has a volume on every node. VMs of which only the file knows are in lockstep, and
//! every node has every label. No address is asked: the recorder hears every frame of every VM. A host that is reset boots within seconds.

use std::{fs, path::Path, time::Duration};

use pollux_chaos::{
    file::{Chance, Entry, ScenarioFile, Target},
    guests, record,
};
use pollux_raft::LogHarm;
use pollux_state::{
    ClusterState, Command,
    chaos::FaultKind,
    id::NodeId,
    vm::{Protection, Vm},
};

use super::{
    fault::Fault,
    faults::{END_MAX, Faults},
    leading::begin_move,
    operator::Operator,
    user::{User, VMS},
    world::{NODES, World},
};

/// Time that a slow disk takes for a write, and the lead of a wrong clock, unless somebody says otherwise: as on real hosts.
const SLOW: Duration = Duration::from_millis(200);
const AHEAD_MS: i64 = 3_600_000;
/// Time that a host takes to boot after a reset.
const BOOT: Duration = Duration::from_secs(10);

/// A scenario that simulated nodes can play.
#[derive(Debug, Clone)]
pub struct Scenario {
    file: ScenarioFile,
    path: String,
}

impl Scenario {
    /// Reads a scenario file.
    ///
    /// # Errors
    /// What is wrong with it, or cannot be simulated, for people.
    pub fn read(path: &Path) -> Result<Self, String> {
        let name = path.display().to_string();
        let text = fs::read_to_string(path).map_err(|error| format!("{name}: {error}"))?;
        let file: ScenarioFile = text.parse().map_err(|error| format!("{name}, {error}"))?;
        for entry in &file.faults {
            check(entry).map_err(|why| format!("{name}: `{}`: {why}", entry.text()))?;
        }
        Ok(Self { file, path: name })
    }

    /// The options that replay it.
    pub(super) fn options(&self) -> String {
        format!(" --scenario {}", self.path)
    }

    /// Longest time until the cluster is well again after a fault.
    pub(super) fn calm_max(&self) -> Duration {
        Duration::from_millis(self.file.within.again_ms)
    }

    /// The VMs that it needs, with their protections.
    pub(super) fn vms(&self) -> Vec<(String, Protection)> {
        let mut vms: Vec<_> = VMS.into_iter().map(|(name, protection)| (name.to_owned(), protection)).collect();
        let watched = self.file.watches.iter().map(|watch| &watch.vm);
        let named = self.file.faults.iter().filter_map(|entry| match &entry.on {
            Some(Target::Owner(vm) | Target::Second(vm)) => Some(vm),
            Some(
                Target::Leader | Target::Node(_) | Target::Label(_) | Target::Between(..) | Target::Towards { .. },
            )
            | None => None,
        });
        for vm in watched.chain(named) {
            if vms.iter().all(|(known, _)| known != vm) {
                vms.push((vm.clone(), Protection::Lockstep));
            }
        }
        vms
    }

    /// Plays it. Without faults of its own, it has some by chance for `time`.
    pub(super) fn play(
        &self,
        seed: u64,
        time: Duration,
        world: &mut World<'_>,
        user: &mut User,
        faults: &mut Faults,
    ) -> Result<(), String> {
        // Nothing fails but what the file says.
        world.recorder.calm_down();
        let nodes: Vec<String> = world.places.iter().map(|place| place.name.clone()).collect();
        let of = |(name, protection)| record::Vm { name, protection: as_in_labs(protection) };
        let vms: Vec<_> = self.vms().into_iter().map(of).collect();
        let mut chance = Chance::new(self.file.seed.unwrap_or(seed), &nodes, &vms);
        if !self.file.faults.is_empty() {
            for (number, entry) in self.file.faults.iter().enumerate() {
                self.round(number, &chance.decide(entry), world, user, faults)?;
            }
            return Ok(());
        }
        let end = world.now() + time;
        for number in 0.. {
            if world.now() >= end {
                break;
            }
            self.round(number, &Entry { with_vms: false, ..chance.fault() }, world, user, faults)?;
        }
        Ok(())
    }

    /// Waits until the cluster is well, and breaks something. The cluster must be well again in time, and no VM silent for too long.
    fn round(
        &self,
        number: usize,
        entry: &Entry,
        world: &mut World<'_>,
        user: &mut User,
        faults: &mut Faults,
    ) -> Result<(), String> {
        let text = entry.text();
        let mut nobody = Operator::idle();
        world.come_to_rest(user, &mut nobody, self.calm_max())?;
        world.recorder.forget_troubles();
        let begin = world.now() + entry.after.unwrap_or_default();
        world.until_time(begin)?;
        world.recorder.note(format!("scenario: {text}"));
        world.recorder.silences();
        let state = world.recorder.newest().state;
        let (fault, lasts) = aim(entry, number, &state, world)?;
        if let Some((vm, node)) = entry.meanwhile.as_deref().and_then(move_in) {
            // Through a node that nothing happens to: at most two of them are victims.
            let through = (0..).find(|place| !fault.victims().contains(place)).unwrap_or_default();
            let vm = named(&state, vm)?;
            world.decide(user, through, migrate(&state, vm, node)?)?;
            let moves = |vm: &Vm| vm.phase.moving().is_some();
            world.until("the move", |world| world.recorder.newest().state.vms.get(&vm.id).is_some_and(moves))?;
        }
        if !faults.begin(fault, lasts, world) {
            return Err(format!("`{text}` has no victim now"));
        }
        while faults.any(|_| true) {
            world.step()?;
            user.listen(&world.places);
            faults.end_due(world);
        }
        world.come_to_rest(user, &mut nobody, self.calm_max()).map_err(|why| format!("after `{text}` {why}"))?;
        for (vm, silence) in world.recorder.silences() {
            let Some(vm) = state.vms.get(&vm) else { continue };
            let (name, silent_ms) = (&vm.spec.name, silence.as_millis());
            world.recorder.note(format!("scenario: {name} was silent for {silent_ms} ms"));
            let most = self.file.within.silence_ms(as_in_labs(vm.protection));
            if let Some(most) = most.filter(|most| silent_ms > u128::from(*most)) {
                return Err(format!(
                    "after `{text}` {name} was silent for {silent_ms} ms, and the scenario allows {most}"
                ));
            }
        }
        Ok(())
    }
}

/// The reason why a fault cannot be simulated.
fn check(entry: &Entry) -> Result<(), String> {
    let is_known = |name: &String| (1..=NODES).any(|number| *name == format!("n{number}"));
    let nodes = match &entry.on {
        Some(Target::Node(node)) => vec![node],
        Some(Target::Between(one, other) | Target::Towards { from: one, to: other }) => vec![one, other],
        Some(Target::Leader | Target::Label(_) | Target::Owner(_) | Target::Second(_)) | None => Vec::new(),
    };
    if let Some(unknown) = nodes.into_iter().find(|name| !is_known(name)) {
        return Err(format!("there is no node {unknown}; simulated ones are n1 to n{NODES}"));
    }
    if entry.meanwhile.as_deref().is_some_and(|command| move_in(command).is_none()) {
        return Err("of an operator's work only `vm migrate VM --to NODE` can be simulated".to_owned());
    }
    if entry.with_vms { Err("simulated VMs do not stand still with their node".to_owned()) } else { Ok(()) }
}

/// The VM and the node of a command that moves one.
fn move_in(command: &str) -> Option<(&str, &str)> {
    match command.split_whitespace().collect::<Vec<_>>()[..] {
        ["vm", "migrate", vm, "--to", node] => Some((vm, node)),
        _ => None,
    }
}

fn migrate(state: &ClusterState, vm: &Vm, node: &str) -> Result<Command, String> {
    let known = state.nodes.values().find(|known| known.name == node);
    Ok(begin_move(vm, known.ok_or_else(|| format!("there is no node {node}"))?.id))
}

fn named<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Vm, String> {
    state.vms.values().find(|vm| vm.spec.name == name).ok_or_else(|| format!("there is no VM {name}"))
}

/// Finds the victim of a fault, as the cluster is now, and its duration.
fn aim(entry: &Entry, number: usize, state: &ClusterState, world: &World<'_>) -> Result<(Fault, Duration), String> {
    // What is over at once ends by itself, at the latest after that.
    let lasts = entry.lasts.unwrap_or(END_MAX);
    let place_of = |id: NodeId| world.places.iter().position(|place| place.id == id);
    let by_name = |name: &str| world.places.iter().position(|place| place.name == name);
    let is_there = |place: Option<usize>| place.ok_or_else(|| format!("`{}` has no victim now", entry.text()));
    let victim = match &entry.on {
        Some(Target::Leader) | None => world.places.iter().position(|place| place.leads()),
        Some(Target::Node(name)) => by_name(name),
        // Its nodes in turn.
        Some(Target::Label(_)) => Some(number % world.places.len()),
        Some(Target::Owner(vm)) => named(state, vm)?.phase.owner().and_then(|owner| place_of(owner.node)),
        Some(Target::Second(vm)) => named(state, vm)?.pair.as_ref().and_then(|pair| place_of(pair.secondary.node)),
        Some(Target::Between(one, other)) => {
            return Ok((Fault::Cut(is_there(by_name(one))?, is_there(by_name(other))?), lasts));
        }
        Some(Target::Towards { from, to }) => {
            return Ok((Fault::CutOneWay(is_there(by_name(from))?, is_there(by_name(to))?), lasts));
        }
    };
    let node = is_there(victim)?;
    let spoil = if entry.of_log { Fault::SpoilLog } else { Fault::SpoilPool };
    let fault = match entry.fault {
        FaultKind::KillVm => {
            let Some(Target::Owner(vm) | Target::Second(vm)) = &entry.on else {
                return Err(format!("`{}` names no VM", entry.text()));
            };
            return Ok((Fault::KillVm(named(state, vm)?.id, node), Duration::ZERO));
        }
        FaultKind::Clock => Fault::Clock(node, AHEAD_MS),
        FaultKind::Kill => Fault::Kill(node),
        FaultKind::Reset => return Ok((Fault::PowerLoss(node), BOOT)),
        FaultKind::Pause => Fault::Freeze(node),
        FaultKind::Restart => Fault::Restart(node),
        FaultKind::Cut => Fault::Isolate(node),
        FaultKind::Slow => Fault::Drag(node),
        FaultKind::Lose => Fault::Lose(node),
        FaultKind::Full => spoil(node, LogHarm::Full),
        FaultKind::IoError => spoil(node, LogHarm::Fails),
        FaultKind::IoSlow => spoil(node, LogHarm::Slow(SLOW)),
    };
    Ok((fault, lasts))
}

fn as_in_labs(protection: Protection) -> guests::Protection {
    match protection {
        Protection::None => guests::Protection::None,
        Protection::Restart => guests::Protection::Restart,
        Protection::Lockstep => guests::Protection::Lockstep,
    }
}
