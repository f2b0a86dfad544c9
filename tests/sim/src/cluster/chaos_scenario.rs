//! Runs a `pollux chaos run` [scenario file](pollux_chaos::scenario::scenario_file) on simulated nodes, injecting each fault into
//! a healthy cluster.
//!
//! The file's limits apply in simulated time. Differences from real hosts: a paused node is only disconnected, and it
//! and its VMs keep running. Each VM has a replica on every node. VMs named only in the file use lockstep, and every
//! node has every label. No address is probed, because the recorder sees every frame. A reset host boots within
//! seconds.

use std::{fs, path::Path, time::Duration};

use pollux_chaos::{
    judge::record,
    lab::guest_definitions,
    scenario::scenario_file::{FaultRandomizer, FaultTarget, ScenarioFaultEntry, ScenarioFile},
};
use pollux_raft::InjectedRaftLogFault;
use pollux_state::{
    ClusterState, Command,
    chaos::FaultKind,
    id::NodeId,
    vm::{Protection, Vm},
};

use super::{
    fault_injector::{ClusterSimFaultInjector, SHUTDOWN_TIMEOUT},
    fault_kinds::{RESTART_DELAY, SimFault},
    leader_task_adapter::migrate_command,
    migrating_user::{SimMigratingUser, VMS},
    node_join_remove::SimMembershipOperator,
    world::{NODES, SimCluster},
};

/// Default write latency of a slow disk and skew of a wrong clock, as on real hosts.
const SLOW_WRITE: Duration = Duration::from_millis(200);
const CLOCK_SKEW_MS: i64 = 3_600_000;
/// Time that a host takes to boot after a reset.
const BOOT_TIME: Duration = Duration::from_secs(10);

/// A scenario that can be simulated.
#[derive(Debug, Clone)]
pub struct SimChaosScenario {
    file: ScenarioFile,
    path: String,
}

impl SimChaosScenario {
    /// Reads a scenario file.
    ///
    /// # Errors
    /// It is invalid or cannot be simulated.
    pub fn read(path: &Path) -> Result<Self, String> {
        let name = path.display().to_string();
        let text = fs::read_to_string(path).map_err(|error| format!("{name}: {error}"))?;
        let file: ScenarioFile = text.parse().map_err(|error| format!("{name}, {error}"))?;
        for entry in &file.faults {
            check(entry).map_err(|reason| format!("{name}: `{}`: {reason}", entry.text()))?;
        }
        Ok(Self { file, path: name })
    }

    /// The options that replay it.
    pub(super) fn options(&self) -> String {
        format!(" --scenario {}", self.path)
    }

    /// Time allowed to recover from a fault.
    pub(super) fn converge_timeout(&self) -> Duration {
        Duration::from_millis(self.file.within.again_ms)
    }

    /// The VMs that it needs, with their protections.
    pub(super) fn vms(&self) -> Vec<(String, Protection)> {
        let mut vms: Vec<_> = VMS.into_iter().map(|(name, protection)| (name.to_owned(), protection)).collect();
        let watched = self.file.watches.iter().map(|watch| &watch.vm);
        let named = self.file.faults.iter().filter_map(target_vm);
        for vm in watched.chain(named) {
            if vms.iter().all(|(known, _)| known != vm) {
                vms.push((vm.clone(), Protection::Lockstep));
            }
        }
        vms
    }

    /// Runs the scenario. If it lists no faults, injects random ones for `time`.
    pub(super) fn run(
        &self,
        seed: u64,
        time: Duration,
        world: &mut SimCluster<'_>,
        user: &mut SimMigratingUser,
        faults: &mut ClusterSimFaultInjector,
    ) -> Result<(), String> {
        // Nothing fails but what the file says.
        world.recorder.end_faults();
        let nodes: Vec<String> = world.hosts.iter().map(|host| host.name.clone()).collect();
        let of = |(name, protection)| record::WatchedVmRecord { name, protection: lab_protection(protection) };
        let vms: Vec<_> = self.vms().into_iter().map(of).collect();
        let mut chance = FaultRandomizer::new(self.file.seed.unwrap_or(seed), &nodes, &vms);
        if !self.file.faults.is_empty() {
            for (number, entry) in self.file.faults.iter().enumerate() {
                self.round(number, &chance.complete(entry), world, user, faults)?;
            }
            return Ok(());
        }
        let end = world.now() + time;
        for number in 0.. {
            if world.now() >= end {
                break;
            }
            self.round(number, &ScenarioFaultEntry { with_vms: false, ..chance.fault() }, world, user, faults)?;
        }
        Ok(())
    }

    /// Waits for a healthy cluster and injects one fault. Checks the recovery time and each VM's outage.
    fn round(
        &self,
        number: usize,
        entry: &ScenarioFaultEntry,
        world: &mut SimCluster<'_>,
        user: &mut SimMigratingUser,
        faults: &mut ClusterSimFaultInjector,
    ) -> Result<(), String> {
        let text = entry.text();
        let mut operator = SimMembershipOperator::idle();
        let timeout = self.converge_timeout();
        world.converge(user, &mut operator, timeout)?;
        world.recorder.clear_disruptions();
        let begin = world.now() + entry.after.unwrap_or_default();
        world.run_until_time(begin)?;
        world.recorder.note(format!("scenario: {text}"));
        world.recorder.outages();
        let state = world.recorder.newest().state;
        let (fault, duration) = resolve_fault(entry, number, &state, world)?;
        if let Some((vm, node)) = entry.command.as_deref().and_then(parse_migration) {
            // Through a node that nothing happens to: at most two of them are victims.
            let through = (0..).find(|host| !fault.victims().contains(host)).unwrap_or_default();
            let vm = find_vm(&state, vm)?;
            world.commit(user, through, migrate(&state, vm, node)?)?;
            let is_migrating = |vm: &Vm| vm.phase.migration().is_some();
            world.run_until("the migration", |world| {
                world.recorder.newest().state.vms.get(&vm.id).is_some_and(is_migrating)
            })?;
        }
        if !faults.begin(fault, duration, world) {
            return Err(format!("`{text}` has no target at this point"));
        }
        while faults.any(|_| true) {
            world.step()?;
            user.poll_replies(&world.hosts);
            faults.end_due(world);
        }
        world.converge(user, &mut operator, timeout).map_err(|reason| format!("after `{text}` {reason}"))?;
        for (vm, outage) in world.recorder.outages() {
            let Some(vm) = state.vms.get(&vm) else { continue };
            let name = &vm.spec.name;
            let outage_ms = outage.as_millis();
            world.recorder.note(format!("scenario: {name} had an outage of {outage_ms} ms"));
            let limit = self.file.within.outage_ms(lab_protection(vm.protection));
            if let Some(limit) = limit.filter(|limit| outage_ms > u128::from(*limit)) {
                return Err(format!(
                    "after `{text}` {name} had an outage of {outage_ms} ms, but the scenario allows {limit}"
                ));
            }
        }
        Ok(())
    }
}

fn target_vm(entry: &ScenarioFaultEntry) -> Option<&String> {
    if let Some(FaultTarget::Owner(vm) | FaultTarget::Secondary(vm)) = &entry.on { Some(vm) } else { None }
}

/// The reason why a fault cannot be simulated.
fn check(entry: &ScenarioFaultEntry) -> Result<(), String> {
    let is_known = |name: &String| (1..=NODES).any(|number| *name == format!("n{number}"));
    let nodes = match &entry.on {
        Some(FaultTarget::Node(node)) => vec![node],
        Some(FaultTarget::Between(one, other) | FaultTarget::Towards { from: one, to: other }) => vec![one, other],
        Some(FaultTarget::Leader | FaultTarget::Label(_) | FaultTarget::Owner(_) | FaultTarget::Secondary(_))
        | None => Vec::new(),
    };
    if let Some(unknown) = nodes.into_iter().find(|name| !is_known(name)) {
        return Err(format!("there is no node {unknown}; simulated ones are n1 to n{NODES}"));
    }
    if entry.command.as_deref().is_some_and(|command| parse_migration(command).is_none()) {
        return Err("the only command that can be simulated is `vm migrate VM --to NODE`".to_owned());
    }
    if entry.with_vms { Err("simulated VMs cannot be paused with their node".to_owned()) } else { Ok(()) }
}

/// Parses the VM and target node from a `vm migrate` command.
fn parse_migration(command: &str) -> Option<(&str, &str)> {
    match command.split_whitespace().collect::<Vec<_>>()[..] {
        ["vm", "migrate", vm, "--to", node] => Some((vm, node)),
        _ => None,
    }
}

fn migrate(state: &ClusterState, vm: &Vm, node: &str) -> Result<Command, String> {
    let known = state.nodes.values().find(|known| known.name == node);
    Ok(migrate_command(vm, known.ok_or_else(|| format!("there is no node {node}"))?.id))
}

fn find_vm<'a>(state: &'a ClusterState, name: &str) -> Result<&'a Vm, String> {
    state.vms.values().find(|vm| vm.spec.name == name).ok_or_else(|| format!("there is no VM {name}"))
}

/// Finds the victim of a fault, as the cluster is now, and its duration.
fn resolve_fault(
    entry: &ScenarioFaultEntry,
    number: usize,
    state: &ClusterState,
    world: &SimCluster<'_>,
) -> Result<(SimFault, Duration), String> {
    // A fault without a duration ends by itself; this is only an upper bound.
    let duration = entry.duration.unwrap_or(SHUTDOWN_TIMEOUT);
    let index_of = |id: NodeId| world.hosts.iter().position(|host| host.id == id);
    let by_name = |name: &str| world.hosts.iter().position(|host| host.name == name);
    let is_there = |host: Option<usize>| host.ok_or_else(|| format!("`{}` has no target at this point", entry.text()));
    let victim = match &entry.on {
        Some(FaultTarget::Leader) | None => world.hosts.iter().position(|host| host.is_leader()),
        Some(FaultTarget::Node(name)) => by_name(name),
        // Its nodes in turn.
        Some(FaultTarget::Label(_)) => Some(number % world.hosts.len()),
        Some(FaultTarget::Owner(vm)) => find_vm(state, vm)?.phase.owner().and_then(|owner| index_of(owner.node)),
        Some(FaultTarget::Secondary(vm)) => {
            find_vm(state, vm)?.pair.as_ref().and_then(|pair| index_of(pair.secondary.node))
        }
        Some(FaultTarget::Between(one, other)) => {
            return Ok((SimFault::Cut(is_there(by_name(one))?, is_there(by_name(other))?), duration));
        }
        Some(FaultTarget::Towards { from, to }) => {
            return Ok((SimFault::CutOneWay(is_there(by_name(from))?, is_there(by_name(to))?), duration));
        }
    };
    let node = is_there(victim)?;
    let disk_fault = if entry.of_log { SimFault::LogDisk } else { SimFault::PoolDisk };
    let fault = match entry.fault {
        FaultKind::KillVm => {
            let vm = target_vm(entry).ok_or_else(|| format!("`{}` names no VM", entry.text()))?;
            return Ok((SimFault::KillVm(find_vm(state, vm)?.id, node), Duration::ZERO));
        }
        FaultKind::Clock => SimFault::Clock(node, CLOCK_SKEW_MS),
        FaultKind::Kill => SimFault::Kill(node),
        FaultKind::Reset => return Ok((SimFault::PowerLoss(node), BOOT_TIME)),
        FaultKind::Pause => SimFault::Freeze(node),
        FaultKind::Restart => SimFault::Restart(node),
        FaultKind::Crash => return Ok((SimFault::Crash(node), RESTART_DELAY)),
        FaultKind::Cut => SimFault::Isolate(node),
        FaultKind::Slow => SimFault::SlowNode(node),
        FaultKind::Lose => SimFault::PacketLoss(node),
        FaultKind::Full => disk_fault(node, InjectedRaftLogFault::Full),
        FaultKind::IoError => disk_fault(node, InjectedRaftLogFault::Fails),
        FaultKind::IoSlow => disk_fault(node, InjectedRaftLogFault::Slow(SLOW_WRITE)),
    };
    Ok((fault, duration))
}

fn lab_protection(protection: Protection) -> guest_definitions::LabGuestProtection {
    match protection {
        Protection::None => guest_definitions::LabGuestProtection::None,
        Protection::Restart => guest_definitions::LabGuestProtection::Restart,
        Protection::Lockstep => guest_definitions::LabGuestProtection::Lockstep,
    }
}
