//! Problems of the cluster, worst first, and their remedies.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use pollux_agent::host_ms;
use pollux_api::{Health, LogState, NodeRole, NodeView, Problem, ProblemCode};
use pollux_leader::restarting::halts;
use pollux_raft::Status;
use pollux_state::{
    ClusterState, UnixMs,
    healing::Halt,
    id::{NodeId, VmId},
    placement::{Scheduler, has_replicas_beside},
    vm::{Desired, Phase, Protection, StopCause, Vm},
};

use super::{dead_hosts, names::named};
use crate::{
    api::{Down, down_among},
    question::Troubles,
};

/// The smallest number of voters that tolerates the loss of one.
const SAFE_VOTERS: usize = 3;

/// The remedy for a log that cannot be written.
const MEND_LOG: &str = "free space on the file system of its state directory, or repair its disk; the node then rejoins by itself. Until \
                        then its VMs keep running, but cannot be stopped or moved, and do not restart on other nodes";

pub(super) fn of(state: &ClusterState, status: &Status, nodes: &[NodeView], quorum: bool) -> Vec<Problem> {
    let down = down_among(nodes);
    let mut problems = of_log(state, status, quorum);
    problems.extend(of_nodes(state, nodes, &down));
    problems.extend(of_vms(state, &down));
    problems.extend(of_memory(state));
    problems.extend(of_voters(nodes, quorum));
    problems.extend(of_versions(nodes));
    problems.extend(of_ca_key(state).filter(|_| quorum));
    problems
}

/// The log of this node, and the quorum.
fn of_log(state: &ClusterState, status: &Status, quorum: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(failure) = &status.failure {
        let what = format!("this node cannot write its log: {failure}");
        problems.push(Problem::new(ProblemCode::LogFailed, what, MEND_LOG).nodes(state.name_of(status.node)));
    }
    // A node that cannot write its log does not answer the others, so it cannot tell whether they have a quorum.
    if !quorum && status.failure.is_none() {
        let voters = status.voters.iter().filter_map(|voter| state.name_of(*voter));
        let todo = format!(
            "bring voters back until a majority of {} is connected; meanwhile VMs keep running, except that those with restart protection are paused, and \
             a VM in lockstep falls silent if it loses its secondary. If the hosts are lost for good: `pollux cluster recover --help`",
            voters.collect::<Vec<_>>().join(", ")
        );
        problems.push(Problem::new(
            ProblemCode::NoQuorum,
            "no quorum: no majority of the voters is reachable, and changes are impossible",
            todo,
        ));
    }
    problems
}

fn of_nodes(state: &ClusterState, nodes: &[NodeView], down: &Down) -> Vec<Problem> {
    let mut problems = Vec::new();
    // For all VMs of dead hosts, if there are any.
    let scheduler = LazyCell::new(|| Scheduler::new(state, down.clone()));
    for node in nodes {
        let silent = node.silent_ms.unwrap_or_default() / 1000;
        let name = &node.name;
        let fault = state.chaos.fault_of(NodeId(node.id), host_ms()).filter(|_| node.health != Health::Down);
        problems.extend(fault.map(|fault| {
            Problem::new(ProblemCode::FaultInjected, format!("node {name} is {}", fault.told()), dead_hosts::END_FAULT)
                .nodes([name])
        }));
        match node.log {
            LogState::Failed => {
                let what = format!("node {name} cannot write its log, and accepts no changes: {}", node.log_trouble);
                problems.push(Problem::new(ProblemCode::LogFailed, what, MEND_LOG).nodes([name]));
                continue;
            }
            LogState::Low => problems.push(Problem::new(
                ProblemCode::LogSpaceLow,
                format!("node {name} is low on space for its log: {}", node.log_trouble),
                "free space on the file system of its state directory; with a full disk the node accepts no changes",
            ).nodes([name])),
            LogState::Ok | LogState::Unknown => {}
        }
        match node.health {
            Health::Alive | Health::Suspect | Health::Down if node.incarnation == 0 => problems.push(Problem::new(
                ProblemCode::NodeNeverStarted,
                format!("node {name} has joined, but its daemon has never started"),
                format!("start it with `systemctl start pollux` on that host, or remove the node: `pollux node remove {name}`"),
            ).nodes([name])),
            Health::Down => {
                problems.push(dead_hosts::of(state, node, down, &scheduler));
                // What else is wrong with it does not matter now.
                continue;
            }
            Health::Suspect => problems.push(Problem::new(
                ProblemCode::NodeSuspect,
                format!("node {} is overdue: no heartbeat for {silent} s", node.name),
                "wait a moment; if this persists, check its load and network",
            ).nodes([name])),
            Health::Alive | Health::Unknown => {}
        }
        if node.incarnation > 0 && node.tracking != "ok" {
            problems.push(
                Problem::new(
                    ProblemCode::NoDirtyTracking,
                    format!("VMs cannot be moved away from node {}: {}", node.name, node.tracking),
                    "repair the cause, and restart the node's daemon",
                )
                .nodes([name]),
            );
        }
        // `pollux node show` reports the lesser deficiencies.
        if let Some(lack) = state.nodes.get(&NodeId(node.id)).and_then(|node| node.facts.lack("fence")) {
            let todo = "repair the cause, and restart the node's daemon";
            problems
                .push(Problem::new(ProblemCode::NoFence, format!("node {}: {lack}", node.name), todo).nodes([name]));
        }
    }
    problems
}

/// VMs that do not start, wait for their target, or would not survive the loss of their host.
fn of_vms(state: &ClusterState, down: &Down) -> Vec<Problem> {
    let beside = |vm: &Vm| vm.pair.as_ref().is_some_and(|pair| down.contains(&pair.secondary.node));
    let on = |vm: &Vm| down.iter().any(|node| dead_hosts::runs_on(vm, *node) || dead_hosts::starts_on(vm, *node));
    // The problem of a host that is down names the others.
    let vms: Vec<&Vm> = state.vms.values().filter(|vm| !beside(vm) && !on(vm)).collect();
    vms.iter().filter_map(|vm| not_running(vm)).chain(at_risk(state, &vms)).collect()
}

/// The problem of a VM that does not start, or waits for its target.
fn not_running(vm: &Vm) -> Option<Problem> {
    let name = &vm.spec.name;
    match (&vm.phase, vm.desired) {
        (Phase::Stopped { cause: StopCause::StartFailed(why) }, Desired::Running) => Some(Problem::new(
            ProblemCode::VmStartFailed,
            format!("VM {name} does not start ({} attempts): {why}", vm.failed_starts),
            "repair the cause; the next attempt follows automatically",
        ).vms([name])),
        (Phase::Arriving { .. }, _) => Some(Problem::new(
            ProblemCode::VmSwitchoverUnconfirmed,
            format!("VM {name} was handed over, and its target has not reported yet that it runs"),
            format!(
                "if this persists, bring the target back; if the target is permanently lost, see `pollux vm takeback {name} --help`"
            ),
        ).vms([name])),
        (Phase::Stopped { .. } | Phase::Running { .. } | Phase::Moving { .. }, _) => None,
    }
}

/// VMs in lockstep that would not survive the loss of their host, those with the same reason in one problem.
pub(super) fn at_risk(state: &ClusterState, vms: &[&Vm]) -> Vec<Problem> {
    let mut by_reason: BTreeMap<(String, &str), Vec<&str>> = BTreeMap::new();
    for vm in vms.iter().filter(|vm| vm.is_at_risk() && vm.protection == Protection::Lockstep) {
        let copied = vm.pair.as_ref().and_then(|pair| state.name_of(pair.secondary.node));
        let moves = !matches!(vm.phase, Phase::Running { .. });
        let reason = match copied {
            _ if moves => ("it is being moved".to_owned(), "wait: it gets a second node again after the move"),
            Some(node) => {
                (format!("the copy to {node} is not complete"), "wait: it is protected once the copy is complete")
            }
            None if !has_replicas_beside(state, vm) => (
                "no other node has a copy".to_owned(),
                "a second node needs a replica of each volume, and must not be drained: `pollux volume replica add VOLUME NODE:POOL`, or `pollux node undrain NODE`",
            ),
            None => (
                "no other node has a copy".to_owned(),
                "the cluster looks for a healthy node with enough memory; see `pollux events` for the last attempt",
            ),
        };
        by_reason.entry(reason).or_default().push(&vm.spec.name);
    }
    let told = by_reason.into_iter().map(|((how, todo), vms)| {
        let host = if vms.len() == 1 { "its host" } else { "their hosts" };
        Problem::new(
            ProblemCode::VmUnprotected,
            format!("{} would not survive the loss of {host} now: {how}", named("VM", vms.iter().copied())),
            todo,
        )
        .vms(vms)
    });
    told.collect()
}

/// The problem of a VM whose restart protection lacks a second copy of a volume.
pub(super) fn cannot_restart(state: &ClusterState, vm: &Vm) -> Option<Problem> {
    let (name, volume) = (&vm.spec.name, &state.prevents_restart(vm)?.name);
    let what = format!("VM {name} is not protected: volume {volume} is in sync on one node only");
    let todo =
        format!("wait for a replica that is catching up, or add one: `pollux volume replica add {volume} NODE:POOL`");
    Some(Problem::new(ProblemCode::VmUnprotected, what, todo).vms([name]))
}

fn of_ca_key(state: &ClusterState) -> Option<Problem> {
    let todo =
        "restore the backup of the first node's `authority/` directory on a node (docs/hosts.md, \"The CA's key\")";
    let what = "no node holds the cluster's CA key: no host can join";
    (!state.nodes.values().any(|node| node.authority)).then(|| Problem::new(ProblemCode::NoCaKey, what, todo))
}

/// The problem of a VM whose host is down, and its remedy.
pub(super) fn lost_host(state: &ClusterState, vm: &Vm, down: &Down) -> Option<Problem> {
    let host = vm.phase.owner().filter(|owner| down.contains(&owner.node))?.node;
    let (name, host_name) = (&vm.spec.name, state.name_of(host).unwrap_or_default());
    let what = format!("VM {name} was on node {host_name}, which is {}", dead_hosts::how(state, host));
    if vm.leased && vm.needs_lease() {
        let scheduler = Scheduler::new(state, down.clone());
        return Some(match scheduler.place(vm.into(), Some(host)) {
            Some(_) => Problem::new(
                ProblemCode::VmHostDown,
                what,
                "none: the VM restarts on another node, unless a problem below prevents it",
            )
            .vms([name])
            .nodes([host_name]),
            None => Problem::new(
                ProblemCode::VmHostDown,
                format!("{what}, and no other node can start it: {}", scheduler.why_nowhere(vm.into(), Some(host))),
                "repair the cause; the VM then starts automatically",
            )
            .vms([name])
            .nodes([host_name]),
        });
    }
    let again =
        if vm.comes_back() { "the VM boots afresh when the node's daemon is back" } else { "the VM then stays off" };
    let todo = format!(
        "bring {host_name} back: {again}; if that host is permanently lost: `pollux vm release {name} --operator YOU`, then \
         `pollux vm start {name} --node NODE`"
    );
    Some(Problem::new(ProblemCode::VmHostDown, what, todo).vms([name]).nodes([host_name]))
}

/// The problem of a VM whose host lives, and has a fault on purpose.
pub(super) fn on_faulty_host(state: &ClusterState, vm: &Vm, down: &Down) -> Option<Problem> {
    let host = vm.phase.owner().filter(|owner| !down.contains(&owner.node))?.node;
    let fault = state.chaos.fault_of(host, host_ms())?;
    let (name, host) = (&vm.spec.name, state.name_of(host).unwrap_or_default());
    Some(
        Problem::new(
            ProblemCode::FaultInjected,
            format!("VM {name} runs on node {host}, which is {}", fault.told()),
            dead_hosts::END_FAULT,
        )
        .vms([name])
        .nodes([host]),
    )
}

/// Gaps in self-healing: users paused it, or no node could take the VMs of a dead host. Also the names of those VMs.
pub(super) fn of_healing(state: &ClusterState, down: &Down, now: UnixMs) -> (Vec<Problem>, Vec<String>) {
    if !state.vms.values().any(|vm| vm.protection != Protection::None) {
        return Default::default();
    }
    let (halt, (without_room, vms)) =
        (halts(state, down, now).map(|halt| halted(halt, now)), without_room(state, down));
    (halt.into_iter().chain(without_room).collect(), vms)
}

fn halted(halt: Halt, now: UnixMs) -> Problem {
    match halt {
        Halt::Paused(until) => Problem::new(
            ProblemCode::HealingPaused,
            format!(
                "a user has paused the automatic restart of VMs from silent hosts, for another {} min",
                until.saturating_sub(now).div_ceil(60_000)
            ),
            "none, the pause ends by itself; or end it with `pollux cluster resume-healing`",
        ),
        Halt::Storm { silent, of } => Problem::new(
            ProblemCode::FailureStorm,
            format!(
                "{silent} of {of} nodes are silent at once: this may be a network failure, so their VMs do not restart on other nodes"
            ),
            "check the hosts; if they are really off: `pollux cluster resume-healing --despite-storm 30m`",
        ),
    }
}

/// Nodes whose VMs could not restart elsewhere, and those VMs.
fn without_room(state: &ClusterState, down: &Down) -> (Vec<Problem>, Vec<String>) {
    let scheduler = Scheduler::new(state, down.clone());
    // The reason, the nodes whose loss would be too much, and the VMs that could not restart.
    let mut losses: Vec<(String, Vec<&str>, BTreeSet<&str>)> = Vec::new();
    for node in state.nodes.values().filter(|node| !down.contains(&node.id)) {
        let loss = scheduler.after_loss(node.id);
        let Some((_, why)) = loss.down.first() else { continue };
        let vms = loss.down.iter().filter_map(|(vm, _)| state.vms.get(vm)).map(|vm| vm.spec.name.as_str());
        // While hosts are down the loss of any other is likely to be too much, for the same reason.
        match losses.iter_mut().find(|(known, ..)| !down.is_empty() && known == why) {
            Some((_, nodes, all)) => {
                nodes.push(&node.name);
                all.extend(vms);
            }
            None => losses.push((why.clone(), vec![node.name.as_str()], vms.collect())),
        }
    }
    let all = losses.iter().flat_map(|(.., vms)| vms).map(|name| (*name).to_owned()).collect();
    let told = losses.into_iter().map(|(why, nodes, vms)| {
        Problem::new(
            ProblemCode::NoRestartTarget,
            format!("if node {} is lost, {} cannot restart: {why}", nodes.join(" or "), named("VM", vms.iter().copied())),
            "depending on that reason, give the volumes a replica on another node (`pollux volume replica add`), free memory there, change the \
             placement rules (`pollux vm place`), or end the protection of less important VMs (`pollux vm protect NAME none`)",
        ).nodes(nodes).vms(vms)
    });
    (told.collect(), all)
}

/// Hosts whose VMs may use more memory than there is. That is allowed, because few VMs use all of theirs at once; if
/// they do, the host's kernel kills some.
fn of_memory(state: &ClusterState) -> impl Iterator<Item = Problem> {
    state.nodes.values().filter_map(move |node| {
        let there = state.vms.values().filter(|vm| vm.phase.owner().is_some_and(|owner| owner.node == node.id));
        let all = there.fold(0_u64, |sum, vm| sum.saturating_add(vm.spec.memory_mib));
        let has = Some(node.facts.memory_mib).filter(|has| *has > 0 && all > *has)?;
        let what = format!(
            "node {} is overcommitted: its VMs may use {all} MiB of memory, it has {has} MiB, and its kernel kills VMs if they use more",
            node.name
        );
        Some(Problem::new(ProblemCode::MemoryOvercommitted, what, "migrate VMs away, or stop some; `pollux vm list` shows their memory").nodes([&node.name]))
    })
}

/// Problems of guests that their node reports: a disk error pauses them, their firmware's variables are not saved, or
/// their network cards are cut off.
pub(super) fn of_guests(state: &ClusterState, told: Troubles) -> Vec<Problem> {
    let named = |(vm, why): (VmId, String)| Some((state.vms.get(&vm)?.spec.name.as_str(), why));
    let waits = |(name, why): (&str, String)| {
        let todo = if pollux_state::frozen::is_pool_full(&why) {
            "make room in the pool, or move the volume to one that has some (`pollux pool list`, `pollux volume move --help`)"
        } else {
            "repair the cause"
        };
        Problem::new(
            ProblemCode::VmDiskError,
            format!("VM {name} is paused by a disk error: {why}"),
            format!("{todo}; no data is lost, and the VM then resumes automatically"),
        )
        .vms([name])
    };
    let unsaved = |(name, why): (&str, String)| {
        let what = format!("VM {name} runs, but its firmware's variables or its TPM's state are not saved: {why}");
        Problem::new(
            ProblemCode::VmStateNotSaved,
            what,
            "repair the cause; they are then saved automatically. Until then migrate the VM instead of restarting it: a fresh \
             boot loses them",
        ).vms([name])
    };
    let cut_off = |(name, why): (&str, String)| {
        let what = format!("VM {name} runs, but has lost its network: {why}");
        Problem::new(
            ProblemCode::VmNetworkLost,
            what,
            "repair the cause, and the VM is connected again automatically; or move it to another node",
        )
        .vms([name])
    };
    let waiting = told.waits.into_iter().filter_map(named).map(waits);
    let not_saved = told.unsaved.into_iter().filter_map(named).map(unsaved);
    let stalled = told.stalled.into_iter().filter_map(named).map(|(name, why)| {
        let todo = format!(
            "check the quorum, the link to its secondary, and the load of both hosts; see `pollux vm show {name}`"
        );
        Problem::new(ProblemCode::VmStalled, format!("VM {name} is stalled: {why}"), todo).vms([name])
    });
    waiting.chain(stalled).chain(not_saved).chain(told.cut_off.into_iter().filter_map(named).map(cut_off)).collect()
}

/// Number of voters whose loss still leaves a majority. `None`: there is no majority already, or the health of the
/// nodes is unknown.
pub(super) fn margin(nodes: &[NodeView]) -> Option<u64> {
    let voters = nodes.iter().filter(|node| node.role == NodeRole::Voter);
    let (living, all) = voters.fold((0, 0), |(living, all), node| {
        let decides = matches!(node.health, Health::Alive | Health::Suspect) && node.log != LogState::Failed;
        (living + u64::from(decides), all + 1)
    });
    living.checked_sub(all / 2 + 1)
}

fn of_voters(nodes: &[NodeView], quorum: bool) -> Option<Problem> {
    let voters: Vec<&NodeView> = nodes.iter().filter(|node| node.role == NodeRole::Voter).collect();
    let started = nodes.iter().filter(|node| node.incarnation > 0).count();
    if !quorum {
        return None;
    }
    let dead: Vec<&str> = voters
        .iter()
        .filter(|node| node.health == Health::Down || node.log == LogState::Failed)
        .map(|node| node.name.as_str())
        .collect();
    if margin(nodes) == Some(0) && !dead.is_empty() {
        return Some(
            Problem::new(
                ProblemCode::NoSpareVoter,
                format!(
                    "{} of {} voters are alive: after the loss of one more, changes are impossible",
                    voters.len() - dead.len(),
                    voters.len()
                ),
                format!(
                    "bring back {}; or add a node: a healthy one takes over the vote automatically",
                    dead.join(", ")
                ),
            )
            .nodes(dead),
        );
    }
    if voters.len().is_multiple_of(2) {
        return Some(Problem::new(
            ProblemCode::EvenVoters,
            format!("an even number of voters ({}): it tolerates no more failures than one voter less", voters.len()),
            "wait: the number becomes odd once another healthy node has received the log",
        ));
    }
    if started >= SAFE_VOTERS && voters.len() < SAFE_VOTERS {
        return Some(Problem::new(
            ProblemCode::TooFewVoters,
            format!("only {} of {started} nodes votes: after its loss, changes are impossible", voters.len()),
            "wait until two other nodes have received the log; check that their daemons run",
        ));
    }
    None
}

fn of_versions(nodes: &[NodeView]) -> Option<Problem> {
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.incarnation > 0) {
        by_version.entry(&node.version).or_default().push(&node.name);
    }
    let each = by_version.iter().map(|(version, names)| format!("{version} on {}", names.join(", ")));
    (by_version.len() > 1).then(|| {
        let what = format!("the nodes run different versions of pollux: {}", each.collect::<Vec<_>>().join("; "));
        Problem::new(
            ProblemCode::VersionSkew,
            what,
            "upgrade all nodes to one version, one host at a time: install it, then `systemctl restart pollux`, which only pauses the VMs \
             there. New features become available once all nodes have the same version",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(health: &[Health]) -> Vec<NodeView> {
        let node = |(at, health): (usize, &Health)| NodeView {
            name: format!("n{}", at + 1),
            health: *health,
            ..pollux_examples::views::node()
        };
        health.iter().enumerate().map(node).collect()
    }

    #[test]
    fn how_many_more_may_be_lost_is_counted_from_those_that_live() {
        use Health::{Alive, Down, Suspect, Unknown};
        let cases: [(&[Health], Option<u64>); 6] = [
            (&[Alive], Some(0)),
            (&[Alive, Alive, Alive], Some(1)),
            (&[Alive, Suspect, Down], Some(0)),
            (&[Alive, Down, Down], None),
            (&[Alive, Alive, Alive, Alive, Down], Some(1)),
            (&[Unknown, Unknown, Unknown], None),
        ];
        for (health, expected) in cases {
            assert_eq!(margin(&nodes(health)), expected, "{health:?}");
        }
    }

    #[test]
    fn what_is_wrong_with_the_voters_is_said_once_and_with_names() {
        use Health::{Alive, Down};
        assert_eq!(of_voters(&nodes(&[Alive, Alive, Alive]), true), None);
        assert_eq!(of_voters(&nodes(&[Alive]), true), None, "one node is what one node can be");
        let no_margin = of_voters(&nodes(&[Alive, Alive, Down]), true).expect("a problem");
        assert!(no_margin.what.starts_with("2 of 3 voters") && no_margin.todo.contains("n3"), "{no_margin:?}");
        let even = of_voters(&nodes(&[Alive, Alive]), true).expect("a problem");
        assert!(even.what.contains("even"), "{even:?}");
    }

    #[test]
    fn nodes_of_different_versions_are_named() {
        let mut nodes = nodes(&[Health::Alive, Health::Alive, Health::Alive]);
        assert_eq!(of_versions(&nodes), None);
        nodes[2].version = "0.2.0".into();
        let skew = of_versions(&nodes).expect("a problem").what;
        assert!(skew.contains("0.1.0 on n1, n2") && skew.contains("0.2.0 on n3"), "{skew}");
    }
}
