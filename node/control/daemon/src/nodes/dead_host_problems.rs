//! Reports a down host and everything that depends on it as one problem with one remedy.

use pollux_api::{ApiError, ErrorCode, NodeView, Problem, ProblemCode};
use pollux_stamps::host_ms;
use pollux_state::{
    ClusterState,
    chaos::InjectedFault,
    id::NodeId,
    node::Node,
    placement::FailoverPlan,
    vm::{DesiredVmState, Vm, VmOwnershipPhase},
};

use crate::{cluster_handle::DownNodes, name_list_format::format_names, storage};

/// The remedy for a node with an injected fault.
pub(crate) const END_FAULT_ADVICE: &str = "none, the fault expires automatically. To end it now: `pollux chaos abort`, \
    also on that host if it is partitioned, or `systemctl restart pollux` there if it is down";

/// Precedes the advice to remove a node with replicas, which would give them up.
const REINSTALL_ADVICE: &str =
    "If the host was reinstalled and its pools survived, first follow \"Reinstalling a host\" in docs/trouble.md. ";

/// Describes a down node, mentioning any injected fault.
pub(crate) fn down_state(state: &ClusterState, node: NodeId) -> String {
    state.chaos.fault_of(node, host_ms()).map_or_else(|| "down".to_owned(), InjectedFault::describe)
}

/// The problem of a node that is down. `down` has all such nodes, and `recovery` the plan for their VMs.
pub(crate) fn node_down_problem(
    state: &ClusterState,
    node: &NodeView,
    down: &DownNodes,
    recovery: &FailoverPlan,
) -> Problem {
    let id = NodeId(node.id);
    let silent = node.silent_ms.unwrap_or_default() / 1000;
    let mut what = format!("node {} is {}: no heartbeat for {silent} s", node.name, down_state(state, id));
    let vms = affected_vms(state, id, recovery);
    let volumes = affected_volumes(state, id, down);
    for (kind, effects) in [("VM", &vms), ("volume", &volumes)] {
        for (effect, names) in effects.iter().filter(|(_, names)| !names.is_empty()) {
            what += &format!("; {effect}: {}", format_names(kind, names.iter().copied()));
        }
    }

    let hint = match state.chaos.fault_of(id, host_ms()) {
        Some(_) => END_FAULT_ADVICE.to_owned(),
        None => format!(
            "start its daemon, or check the network to {}; everything else then recovers automatically. If the host is \
             up, run `pollux cluster status` there before a reboot, which would lose paused guests. {}",
            node.address,
            removal_advice(state, id, &node.name)
        ),
    };
    let [vms, volumes] = [vms, volumes].map(|effects| effects.into_iter().flat_map(|(_, names)| names));
    Problem::new(ProblemCode::NodeDown, what, hint).nodes([&node.name]).vms(vms).volumes(volumes)
}

/// Effects of a node's failure, each with the names of the affected objects.
type FailureEffects<'a> = Vec<(String, Vec<&'a str>)>;

/// Advice with the exact command that removes a node permanently.
pub(crate) fn removal_advice(state: &ClusterState, node: NodeId, name: &str) -> String {
    let remove = format!("pollux node remove {name} --lost --operator YOU");
    let reinstall = if state.volumes_on(node).next().is_some() { REINSTALL_ADVICE } else { "" };
    // Consent to data loss is needed only if the node has the sole complete replica of something.
    if storage::only_on(state, node).next().is_none() {
        return format!("{reinstall}If the host is permanently lost, power it off, then: `{remove}`");
    }

    let unique = storage::only_on(state, node).filter(|volume| volume.snapshot.is_none());
    let volumes = format_names("volume", unique.map(|volume| volume.name.as_str()));
    let what = if volumes.is_empty() { "snapshots".to_owned() } else { volumes };
    format!(
        "{reinstall}If the host and its disks are permanently lost, power it off, then: `{remove} --give-up-data`; \
         only {name} has all of {what}"
    )
}

/// Refuses a token for the name of a node that is down. The plain refusal would suggest removing that node first.
pub(crate) fn check_name_of_dead_node(state: &ClusterState, name: &str) -> Result<(), ApiError> {
    let is_dead_namesake = |node: &&Node| node.name == name && state.recorded_availability.down.contains(&node.id);
    let Some(node) = state.nodes.values().find(is_dead_namesake) else { return Ok(()) };
    let hint = format!("join the host under a new name, such as {name}b. {}", removal_advice(state, node.id, name));
    Err(ApiError::new(ErrorCode::AlreadyExists, format!("the name {name} is taken by a node that is down"))
        .node(name)
        .hint(hint))
}

/// The effects on VMs that depend on the node.
fn affected_vms<'a>(state: &'a ClusterState, node: NodeId, recovery: &FailoverPlan) -> FailureEffects<'a> {
    let mut off = Vec::new();
    let mut restart = Vec::new();
    let mut wait = Vec::new();
    let mut failing_over = Vec::new();
    let mut unprotected = Vec::new();
    let mut reason = "";

    let secondary_of = |vm: &Vm| vm.pair.as_ref().map(|pair| pair.secondary.node);
    for vm in state.vms_involving(node) {
        let name = vm.spec.name.as_str();
        if runs_on(vm, node) || starts_on(vm, node) {
            // A VM waits for a restart only if its owner has promised to stop when its lease expires (safety rule 6).
            let may_restart = vm.committed_to_lease || starts_on(vm, node);
            match (recovery.new_host(vm.id), recovery.obstacle(vm.id)) {
                (Some(_), _) if vm.has_synced_secondary() => failing_over.push(name),
                (Some(_), _) => restart.push(name),
                (None, Some(obstacle)) if may_restart => {
                    reason = &obstacle.message;
                    wait.push(name);
                }
                (None, _) => off.push(name),
            }
        } else if secondary_of(vm) == Some(node) {
            unprotected.push(name);
        }
    }

    vec![
        ("down with it".to_owned(), off),
        ("continuing on the secondary".to_owned(), failing_over),
        ("restarting on another node".to_owned(), restart),
        (format!("unable to restart elsewhere ({reason})"), wait),
        ("without a secondary".to_owned(), unprotected),
    ]
}

/// The effects on volumes with replicas on the node.
fn affected_volumes<'a>(state: &'a ClusterState, node: NodeId, down: &DownNodes) -> FailureEffects<'a> {
    let mut unusable = Vec::new();
    let mut degraded = Vec::new();
    for volume in state.volumes_on(node).filter(|volume| volume.snapshot.is_none()) {
        let is_reachable = |replica| state.is_replica_up(volume, replica, down);
        // `in_sync` is the in-sync set. A stale replica cannot serve the volume.
        if volume.in_sync.iter().copied().any(is_reachable) {
            degraded.push(volume.name.as_str());
        } else {
            unusable.push(volume.name.as_str());
        }
    }
    vec![("unreachable".to_owned(), unusable), ("missing a replica".to_owned(), degraded)]
}

/// True if the node has the right to run the VM.
pub(crate) fn runs_on(vm: &Vm, node: NodeId) -> bool {
    match vm.phase {
        VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. } => owner.node == node,
        VmOwnershipPhase::Stopped { .. } | VmOwnershipPhase::SwitchedOver { .. } => false,
    }
}

/// True if the VM is to be started on the node.
pub(crate) fn starts_on(vm: &Vm, node: NodeId) -> bool {
    matches!(vm.phase, VmOwnershipPhase::Stopped { .. }) && vm.desired == DesiredVmState::Running && vm.home == node
}

#[cfg(test)]
mod tests {
    use pollux_fixtures::api_views;
    use pollux_state::{id::ReplicaId, placement::VmScheduler, volume::Volume};

    use super::*;
    use crate::test_states::{lockstep_pair, mirrored_volume};

    /// The problem of n1 while these nodes are down.
    fn report(state: &ClusterState, down: &[u64]) -> Problem {
        let down: DownNodes = down.iter().map(|id| NodeId(*id)).collect();
        let n1 = NodeView { silent_ms: Some(95_000), ..api_views::node() };
        node_down_problem(state, &n1, &down, &VmScheduler::new(state, down.clone()).plan_recovery(0))
    }

    /// A healthy pair needs no leader, so it may run on behind a broken network: nobody else starts the VM.
    #[test]
    fn vm_does_not_fail_over_to_a_down_secondary() {
        let state = lockstep_pair();
        assert!(report(&state, &[1]).what.ends_with(" s; continuing on the secondary: VM web"));
        assert!(report(&state, &[1, 2]).what.ends_with(" s; down with it: VM web"));
        assert_eq!(report(&state, &[1]).subjects.vms, ["web"]);
    }

    #[test]
    fn down_host_is_one_problem_with_a_remedy() {
        let (mut state, healthy) = mirrored_volume();
        let one = report(&state, &[1]);
        assert_eq!(one.what, "node n1 is down: no heartbeat for 95 s; missing a replica: volume data");
        assert!(one.todo.ends_with("`pollux node remove n1 --lost --operator YOU`"), "{one:?}");
        assert!(report(&state, &[1, 2]).what.ends_with("unreachable: volume data"));

        // The other replica is stale, so the advice must mention the data loss.
        let last = Volume { in_sync: [ReplicaId(1)].into(), ..healthy };
        state.volumes.insert(last.id, last);
        let hint = report(&state, &[1]).todo;
        assert!(hint.contains("--lost --operator YOU --give-up-data`; only n1 has all of volume data"), "{hint}");
    }
}
