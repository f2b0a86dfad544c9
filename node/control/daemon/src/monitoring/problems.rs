//! Problems of the cluster, worst first, and their remedies.

use std::collections::BTreeMap;

use pollux_api::{NodeHealthView, NodeRole, NodeView, Problem, ProblemCode, RaftLogHealthView};
use pollux_raft::ConsensusStatus;
use pollux_stamps::host_ms;
use pollux_state::{
    ClusterState, Refusal, UnixMs,
    ha_settings::HaSuspension,
    id::{NodeId, VmId},
    placement::{FailoverPlan, VmScheduler, candidate_has_replicas},
    vm::{DesiredVmState, Protection, Vm, VmOwnershipPhase, VmStopCause},
};

use crate::{
    cluster_handle::{DownNodes, down_from_views},
    healing::rehearsal::remedy,
    name_list_format::format_names,
    nodes::dead_host_problems::{END_FAULT_ADVICE, down_state, node_down_problem, runs_on, starts_on},
    peers::rpc::GuestProblems,
};

/// The smallest number of voters that tolerates the loss of one.
const SAFE_VOTERS: usize = 3;

/// The remedy for a log that cannot be written.
const LOG_REPAIR_ADVICE: &str = "free space on the file system of its state directory, or repair its disk; the node \
    then rejoins automatically. Until then it does not vote and gets no VMs. Its own keep running, and protected ones \
    migrate away after a minute";

/// The problems of the log, the nodes, the VMs and the voters.
pub(crate) fn collect(
    state: &ClusterState,
    status: &ConsensusStatus,
    nodes: &[NodeView],
    quorum: bool,
    recovery: &FailoverPlan,
) -> Vec<Problem> {
    let down = down_from_views(nodes);
    let mut problems = log_problems(state, status, quorum);
    problems.extend(crate::nodes::cluster_shutdown::problem(state));
    problems.extend(node_problems(state, nodes, &down, recovery));
    problems.extend(crate::nodes::uplink_monitor::problems(state, &down));
    problems.extend(vm_problems(state, &down));
    problems.extend(memory_problems(state));
    problems.extend(voter_problem(nodes, quorum));
    problems.extend(version_skew(nodes));
    // Without a quorum this node's state may be outdated, and no host could join anyway.
    if quorum {
        problems.extend(ca_key_problem(state));
    }
    problems
}

/// The log of this node, and the quorum.
fn log_problems(state: &ClusterState, status: &ConsensusStatus, quorum: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(failure) = &status.failure {
        let what = format!("this node cannot write its log: {failure}");
        problems.push(Problem::new(ProblemCode::LogFailed, what, LOG_REPAIR_ADVICE).nodes(state.name_of(status.node)));
    }
    // A node that cannot write its log does not answer the others, so it cannot tell whether they have a quorum.
    if !quorum && status.failure.is_none() {
        let voters = status.voters.iter().filter_map(|voter| state.name_of(*voter));
        let hint = format!(
            "bring voters back until a majority of {} is connected; meanwhile VMs keep running, except that those \
             with restart protection are paused, as are those of a daemon that restarts, and a lockstep VM stalls if \
             it loses its secondary. If the hosts are permanently lost: `pollux cluster recover --help`",
            voters.collect::<Vec<_>>().join(", ")
        );
        let what = "no quorum: no majority of the voters is reachable, and changes are impossible";
        problems.push(Problem::new(ProblemCode::NoQuorum, what, hint));
    }
    problems
}

/// The problems of each node: an injected fault, its log, its heartbeats and missing host features.
fn node_problems(state: &ClusterState, nodes: &[NodeView], down: &DownNodes, recovery: &FailoverPlan) -> Vec<Problem> {
    let mut problems = Vec::new();
    for node in nodes {
        let name = &node.name;
        let mut report = |code, what: String, hint: &str| problems.push(Problem::new(code, what, hint).nodes([name]));
        // The problem of a node that is down mentions the fault itself.
        if node.health != NodeHealthView::Down
            && let Some(fault) = state.chaos.fault_of(NodeId(node.id), host_ms())
        {
            report(ProblemCode::FaultInjected, format!("node {name} is {}", fault.describe()), END_FAULT_ADVICE);
        }

        match node.log {
            RaftLogHealthView::Failed => {
                let what = format!("node {name} cannot write its log: {}", node.log_trouble);
                // Such a node also counts as suspect. The rest is skipped, or it would be reported as overdue too.
                report(ProblemCode::LogFailed, what, LOG_REPAIR_ADVICE);
                continue;
            }
            RaftLogHealthView::Low => report(
                ProblemCode::LogSpaceLow,
                format!("node {name} is low on space for its log: {}", node.log_trouble),
                "free space on the file system of its state directory; with a full disk the node cannot vote",
            ),
            RaftLogHealthView::Ok | RaftLogHealthView::Unknown => {}
        }

        match node.health {
            // Incarnation 0 means that the node's daemon has never committed a start.
            NodeHealthView::Alive | NodeHealthView::Suspect | NodeHealthView::Down if node.incarnation == 0 => {
                let remove = format!("pollux node remove {name}");
                report(
                    ProblemCode::NodeNeverStarted,
                    format!("node {name} has joined, but its daemon has never started"),
                    &format!("start it with `systemctl start pollux` on that host, or remove the node: `{remove}`"),
                );
            }
            NodeHealthView::Down => {
                problems.push(node_down_problem(state, node, down, recovery));
                // Its other problems do not matter now.
                continue;
            }
            NodeHealthView::Suspect => {
                let unresponsive = node.silent_ms.unwrap_or_default() / 1000;
                let what = format!("node {name} is overdue: no heartbeat for {unresponsive} s");
                report(ProblemCode::NodeSuspect, what, "wait a moment; if this persists, check its load and network");
            }
            NodeHealthView::Alive | NodeHealthView::Unknown => {}
        }
        problems.extend(missing_feature_problems(state, node));
    }
    problems
}

/// The host features that a node lacks for migrations and NICs. `pollux node show` reports the lesser deficiencies.
fn missing_feature_problems(state: &ClusterState, node: &NodeView) -> Vec<Problem> {
    let name = &node.name;
    let hint = "fix the cause, and restart the node's daemon";
    let mut problems = Vec::new();
    // A live migration must track the pages that the guest writes. `tracking` is "ok", or the reason why the host
    // cannot. A node reports it when its daemon first starts.
    if node.incarnation > 0 && node.tracking != "ok" {
        let what = format!("VMs cannot migrate off node {name}: {}", node.tracking);
        problems.push(Problem::new(ProblemCode::NoDirtyTracking, what, hint).nodes([name]));
    }
    if let Some(lack) = state.nodes.get(&NodeId(node.id)).and_then(|node| node.capabilities.missing_reason("fence")) {
        problems.push(Problem::new(ProblemCode::NoFence, format!("node {name}: {lack}"), hint).nodes([name]));
    }
    problems
}

/// VMs that do not start, wait for their target, or would not survive the loss of their host.
fn vm_problems(state: &ClusterState, down: &DownNodes) -> Vec<Problem> {
    let secondary_down = |vm: &Vm| vm.pair.as_ref().is_some_and(|pair| down.contains(&pair.secondary.node));
    let host_down = |vm: &Vm| down.iter().any(|node| runs_on(vm, *node) || starts_on(vm, *node));
    // The others are listed in the problem of their down host.
    let vms: Vec<&Vm> = state.vms.values().filter(|vm| !secondary_down(vm) && !host_down(vm)).collect();
    vms.iter().filter_map(|vm| not_running(vm)).chain(at_risk(state, &vms)).collect()
}

/// The problem of a VM that does not start, or waits for its target.
fn not_running(vm: &Vm) -> Option<Problem> {
    let name = &vm.spec.name;
    match &vm.phase {
        VmOwnershipPhase::Stopped { cause: VmStopCause::StartFailed(detail) }
            if vm.desired == DesiredVmState::Running =>
        {
            let what = format!("VM {name} does not start ({} attempts): {detail}", vm.failed_starts);
            let hint = "fix the cause; the next attempt follows automatically";
            Some(Problem::new(ProblemCode::VmStartFailed, what, hint).vms([name]))
        }
        VmOwnershipPhase::SwitchedOver { .. } => {
            let what = format!("VM {name} was handed over, and its target has not reported yet that it runs");
            let hint = format!(
                "if this persists, bring the target back; if the target is permanently lost, see \
                 `pollux vm takeback {name} --help`"
            );
            Some(Problem::new(ProblemCode::VmSwitchoverUnconfirmed, what, hint).vms([name]))
        }
        VmOwnershipPhase::Stopped { .. } | VmOwnershipPhase::Running { .. } | VmOwnershipPhase::Migrating { .. } => {
            None
        }
    }
}

/// VMs in lockstep that would not survive the loss of their host, those with the same reason in one problem.
pub(crate) fn at_risk(state: &ClusterState, vms: &[&Vm]) -> Vec<Problem> {
    let mut by_reason: BTreeMap<(String, &str), Vec<&str>> = BTreeMap::new();
    for vm in vms.iter().filter(|vm| vm.is_at_risk() && vm.protection == Protection::Lockstep) {
        by_reason.entry(risk_reason(state, vm)).or_default().push(&vm.spec.name);
    }

    let report = by_reason.into_iter().map(|((how, hint), vms)| {
        let host = if vms.len() == 1 { "its host" } else { "their hosts" };
        let names = format_names("VM", vms.iter().copied());
        let what = format!("{names} would not survive the loss of {host} now: {how}");
        Problem::new(ProblemCode::VmUnprotected, what, hint).vms(vms)
    });
    report.collect()
}

/// The reason why a lockstep VM is at risk, and the remedy.
fn risk_reason(state: &ClusterState, vm: &Vm) -> (String, &'static str) {
    // A VM at risk has an owner, so any other phase belongs to a migration.
    if !matches!(vm.phase, VmOwnershipPhase::Running { .. }) {
        return ("it is migrating".to_owned(), "wait: it gets a new secondary after the migration");
    }
    if let Some(node) = vm.pair.as_ref().and_then(|pair| state.name_of(pair.secondary.node)) {
        return (format!("the copy to {node} is not complete"), "wait: it is protected once the copy is complete");
    }

    if let Err(Refusal::MemoryBudgetExceeded { node, .. }) = state.check_any_pair_fits(vm) {
        let hint = "`pollux vm protect VM lockstep --dry-run` shows the budget that it needs, and \
                    `pollux node set NODE --memory-budget SIZE` sets it";
        return (format!("the memory budget of {node} has no room for another pair"), hint);
    }

    // The VM has no secondary. The cluster finds one by itself only if a suitable node has the VM's volumes.
    let hint = if candidate_has_replicas(state, vm) {
        "the cluster looks for a healthy node with enough memory; see `pollux events` for the last attempt"
    } else {
        "a secondary needs a replica of each volume, and must not be drained: \
         `pollux volume replica add VOLUME NODE:POOL`, or `pollux node undrain NODE`"
    };
    ("no other node has a copy".to_owned(), hint)
}

/// The problem of a cluster in which no node has the CA key (`holds_ca_key`).
fn ca_key_problem(state: &ClusterState) -> Option<Problem> {
    if state.nodes.values().any(|node| node.holds_ca_key) {
        return None;
    }
    let hint =
        "restore the backup of the first node's `authority/` directory on a node (docs/hosts.md, \"The CA's key\")";
    let what = "no node holds the cluster's CA key: no host can join";
    Some(Problem::new(ProblemCode::NoCaKey, what, hint))
}

/// The problem of a VM whose host is down, and its remedy, as far as the log alone tells.
pub(crate) fn lost_host(state: &ClusterState, vm: &Vm, down: &DownNodes) -> Option<Problem> {
    vm.phase.owner().filter(|owner| down.contains(&owner.node))?;
    lost_host_in(state, vm, down, &VmScheduler::new(state, down.clone()).plan_recovery(host_ms()))
}

/// The same by a plan for the `recovery` from the loss of the nodes that are `down`.
pub(crate) fn lost_host_in(
    state: &ClusterState,
    vm: &Vm,
    down: &DownNodes,
    recovery: &FailoverPlan,
) -> Option<Problem> {
    let host = vm.phase.owner().filter(|owner| down.contains(&owner.node))?.node;
    let name = &vm.spec.name;
    let host_name = state.name_of(host).unwrap_or_default();
    let what = format!("VM {name} was on node {host_name}, which is {}", down_state(state, host));
    let problem = |what, hint: &str| Problem::new(ProblemCode::VmHostDown, what, hint).vms([name]).nodes([host_name]);

    if let Some(to) = recovery.new_host(vm.id) {
        let how = if vm.has_synced_secondary() { "continues" } else { "restarts" };
        return Some(problem(what, &format!("none: the VM {how} on {}", state.node_name(to))));
    }
    // A VM restarts elsewhere only if its owner has promised to obey a lease (safety rule 6).
    if let Some(obstacle) = recovery.obstacle(vm.id)
        && vm.committed_to_lease
    {
        let hint = format!("bring {host_name} back, or {}; the VM then starts automatically", remedy(state, obstacle));
        return Some(problem(format!("{what}, and cannot restart elsewhere: {}", obstacle.message), &hint));
    }

    // The guest may still run behind a partition, so only an operator can release it for another node.
    let otherwise = if vm.restarts_with_daemon() { "reboots" } else { "stays off" };
    let hint = format!(
        "bring {host_name} back, if possible without a reboot: the VM resumes if only the daemon has failed, and \
         otherwise {otherwise}; if that host is permanently lost: `pollux vm release {name} --operator YOU`, then \
         `pollux vm start {name} --node NODE`"
    );
    Some(problem(what, &hint))
}

/// The problem of a VM whose host is up but has an injected fault.
pub(crate) fn on_faulty_host(state: &ClusterState, vm: &Vm, down: &DownNodes) -> Option<Problem> {
    let host = vm.phase.owner().filter(|owner| !down.contains(&owner.node))?.node;
    let fault = state.chaos.fault_of(host, host_ms())?;
    let name = &vm.spec.name;
    let host = state.name_of(host).unwrap_or_default();
    let what = format!("VM {name} runs on node {host}, which is {}", fault.describe());
    Some(Problem::new(ProblemCode::FaultInjected, what, END_FAULT_ADVICE).vms([name]).nodes([host]))
}

/// The problem of suspended healing, if the cluster has anything to heal.
pub(crate) fn suspension_problem(state: &ClusterState, down: &DownNodes, now: UnixMs) -> Option<Problem> {
    let rebuilds =
        state.settings.rebuild_after_ms().is_some() && state.volumes.values().any(|volume| volume.replicas.len() > 1);
    if !rebuilds && !state.vms.values().any(|vm| vm.protection != Protection::None) {
        return None;
    }
    ha_suspended(state.healing_suspension(down, now)?, now)
}

/// The problem for suspended healing. In a storm, so many nodes are unresponsive at once that the network is suspect.
fn ha_suspended(suspension: HaSuspension, now: UnixMs) -> Option<Problem> {
    Some(match suspension {
        // The shutdown has a problem of its own.
        HaSuspension::Shutdown => return None,
        HaSuspension::Paused(until) => Problem::new(
            ProblemCode::HealingPaused,
            format!(
                "a user has paused the automatic restart of VMs from unresponsive hosts, and all other healing, for \
                 another {} min",
                until.saturating_sub(now).div_ceil(60_000)
            ),
            "none, the pause expires automatically; or end it with `pollux cluster resume-healing`",
        ),
        HaSuspension::Storm { unresponsive, total } => Problem::new(
            ProblemCode::FailureStorm,
            format!(
                "{unresponsive} of {total} nodes are unresponsive at the same time: this may be a network failure, so \
                 their VMs do not restart on other nodes, and no replicas are rebuilt"
            ),
            "check the hosts; if they are really off: `pollux cluster resume-healing --despite-storm 30m`",
        ),
    })
}

/// Hosts whose VMs have more memory than the cluster's ratio allows. They started before it applied.
fn memory_problems(state: &ClusterState) -> impl Iterator<Item = Problem> {
    state.nodes.values().filter_map(move |node| {
        let allocated = state.vms_owned_by(node.id).map(|vm| vm.spec.memory_mib).fold(0, u64::saturating_add);
        let installed = node.capabilities.memory_mib;
        // 0 means that the node has not reported its memory.
        let allowed = installed.saturating_mul(state.settings.memory_overcommit_percent().into()) / 100;
        if installed == 0 || allocated <= allowed {
            return None;
        }

        let what = format!(
            "node {} is overcommitted: its VMs may use {allocated} MiB of memory, it has {installed} MiB, and its \
             kernel kills VMs if they use more",
            node.name
        );
        let hint = "migrate VMs away, stop some, or allow it: `pollux cluster set --memory-overcommit RATIO`";
        Some(Problem::new(ProblemCode::MemoryOvercommitted, what, hint).nodes([&node.name]))
    })
}

/// Guest problems that a node reports: disk errors, stalls, failed resumes, unsaved firmware variables and disconnected
/// NICs.
pub(crate) fn guest_problems(state: &ClusterState, report: GuestProblems) -> Vec<Problem> {
    let named = |(vm, detail): (VmId, String)| Some((state.vms.get(&vm)?.spec.name.as_str(), detail));
    let mut problems = Vec::new();

    // `waits` are the guests that are paused until their disk works again.
    for (name, detail) in report.waits.into_iter().filter_map(named) {
        let hint = if pollux_state::frozen_reason_texts::is_pool_full(&detail) {
            "free space in the pool, or migrate the volume to one that has some (`pollux pool list`, `pollux volume \
             move --help`)"
        } else {
            "fix the cause"
        };
        let what = format!("VM {name} is paused by a disk error: {detail}");
        let hint = format!("{hint}; no data is lost, and the VM then resumes automatically");
        problems.push(Problem::new(ProblemCode::VmDiskError, what, hint).vms([name]));
    }

    for (name, detail) in report.stalled.into_iter().filter_map(named) {
        let hint = format!(
            "check the quorum, the link to its secondary, and the load of both hosts; see `pollux vm show {name}`"
        );
        problems
            .push(Problem::new(ProblemCode::VmStalled, format!("VM {name} is stalled: {detail}"), hint).vms([name]));
    }

    for (name, detail) in report.not_resumed.into_iter().filter_map(named) {
        let what = format!("VM {name} cannot resume after the restart of its daemon: {detail}");
        let hint = "fix the cause; the next attempt follows automatically. After a minute of failures the guest loses \
                    its memory, and has to boot";
        problems.push(Problem::new(ProblemCode::VmStartFailed, what, hint).vms([name]));
    }

    for (name, detail) in report.unsaved.into_iter().filter_map(named) {
        let what = format!("VM {name} runs, but its firmware variables or TPM state are not saved: {detail}");
        let hint = "fix the cause; they are then saved automatically. Until then the VM can migrate, but is not \
                    stopped without --force";
        problems.push(Problem::new(ProblemCode::VmStateNotSaved, what, hint).vms([name]));
    }

    for (name, detail) in report.cut_off.into_iter().filter_map(named) {
        let what = format!("VM {name} runs, but has lost its network: {detail}");
        let hint = "fix the cause, and the VM reconnects automatically; or migrate it to another node";
        problems.push(Problem::new(ProblemCode::VmNetworkLost, what, hint).vms([name]));
    }
    problems
}

/// Number of voters whose loss still leaves a majority. `None`: there is no majority already, or the health of the
/// nodes is unknown.
pub(crate) fn failure_tolerance(nodes: &[NodeView]) -> Option<u64> {
    let voters = || nodes.iter().filter(|node| node.role == NodeRole::Voter);
    // A suspect node is only late with its heartbeat. A node that cannot write its log cannot record a vote or an
    // entry.
    let can_vote = |node: &&NodeView| {
        matches!(node.health, NodeHealthView::Alive | NodeHealthView::Suspect) && node.log != RaftLogHealthView::Failed
    };
    let majority = voters().count() / 2 + 1;
    let spare = voters().filter(can_vote).count().checked_sub(majority)?;
    Some(spare as u64)
}

/// The worst weakness of the set of voters, if any: no vote to spare, an even number, or too few.
fn voter_problem(nodes: &[NodeView], quorum: bool) -> Option<Problem> {
    // The lost quorum is a problem of its own.
    if !quorum {
        return None;
    }

    let voters: Vec<&NodeView> = nodes.iter().filter(|node| node.role == NodeRole::Voter).collect();
    let dead =
        voters.iter().filter(|node| node.health == NodeHealthView::Down || node.log == RaftLogHealthView::Failed);
    let dead: Vec<&str> = dead.map(|node| node.name.as_str()).collect();
    // Without a dead voter, having no spare vote is only a matter of their number, which the next checks cover.
    if failure_tolerance(nodes) == Some(0) && !dead.is_empty() {
        let alive = voters.len() - dead.len();
        let all = voters.len();
        let names = dead.join(", ");
        let what = format!("{alive} of {all} voters are alive: after the loss of one more, changes are impossible");
        let hint = format!("bring back {names}; or add a node: a healthy one takes over the vote automatically");
        return Some(Problem::new(ProblemCode::NoSpareVoter, what, hint).nodes(dead));
    }

    if voters.len().is_multiple_of(2) {
        return Some(Problem::new(
            ProblemCode::EvenVoters,
            format!("an even number of voters ({}): it tolerates no more failures than one voter less", voters.len()),
            "wait: the number becomes odd once another healthy node has received the log",
        ));
    }

    // Three voters tolerate one failure. A smaller cluster cannot have them, and nodes that never started do not count.
    let started = nodes.iter().filter(|node| node.incarnation > 0).count();
    if started >= SAFE_VOTERS && voters.len() < SAFE_VOTERS {
        let what = format!("only {} of {started} nodes votes: after its loss, changes are impossible", voters.len());
        let hint = "wait until two other nodes have received the log; check that their daemons run";
        return Some(Problem::new(ProblemCode::TooFewVoters, what, hint));
    }
    None
}

/// The problem of nodes that run different versions. A node whose daemon never started has not reported one.
fn version_skew(nodes: &[NodeView]) -> Option<Problem> {
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.incarnation > 0) {
        by_version.entry(&node.version).or_default().push(&node.name);
    }
    if by_version.len() <= 1 {
        return None;
    }

    let versions: Vec<String> =
        by_version.iter().map(|(version, names)| format!("{version} on {}", names.join(", "))).collect();
    let what = format!("the nodes run different versions of pollux: {}", versions.join("; "));
    let hint = "upgrade all nodes to one version, one host at a time: install it, then `systemctl restart pollux`, \
                which only pauses the VMs there. New features become available once all nodes have the same version";
    Some(Problem::new(ProblemCode::VersionSkew, what, hint))
}

#[cfg(test)]
mod tests {
    use pollux_api::NodeHealthView::{Alive, Down, Suspect, Unknown};
    use pollux_fixtures::api_views;

    use super::*;

    fn nodes(health: &[NodeHealthView]) -> Vec<NodeView> {
        let node =
            |(&health, at): (&NodeHealthView, u32)| NodeView { name: format!("n{at}"), health, ..api_views::node() };
        health.iter().zip(1..).map(node).collect()
    }

    #[test]
    fn failure_tolerance_counts_live_voters() {
        let cases: [(&[NodeHealthView], Option<u64>); 6] = [
            (&[Alive], Some(0)),
            (&[Alive, Alive, Alive], Some(1)),
            (&[Alive, Suspect, Down], Some(0)),
            (&[Alive, Down, Down], None),
            (&[Alive, Alive, Alive, Alive, Down], Some(1)),
            (&[Unknown, Unknown, Unknown], None),
        ];
        for (health, expected) in cases {
            assert_eq!(failure_tolerance(&nodes(health)), expected, "{health:?}");
        }
    }

    #[test]
    fn voter_problems_name_the_nodes() {
        assert_eq!(voter_problem(&nodes(&[Alive, Alive, Alive]), true), None);
        assert_eq!(voter_problem(&nodes(&[Alive]), true), None, "a single node is not a problem");
        let no_margin = voter_problem(&nodes(&[Alive, Alive, Down]), true).expect("a problem");
        assert!(no_margin.what.starts_with("2 of 3 voters") && no_margin.todo.contains("n3"), "{no_margin:?}");
        let even = voter_problem(&nodes(&[Alive, Alive]), true).expect("a problem");
        assert!(even.what.contains("even"), "{even:?}");
    }

    #[test]
    fn nodes_of_different_versions_are_named() {
        let mut nodes = nodes(&[NodeHealthView::Alive, NodeHealthView::Alive, NodeHealthView::Alive]);
        assert_eq!(version_skew(&nodes), None);
        nodes[2].version = "0.2.0".into();
        let skew = version_skew(&nodes).expect("a problem").what;
        assert!(skew.contains("0.1.0 on n1, n2") && skew.contains("0.2.0 on n3"), "{skew}");
    }
}
