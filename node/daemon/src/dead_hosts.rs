//! Hosts that are down: all that hangs on one, in one problem with one way out.

use pollux_agent::host_ms;
use pollux_api::{NodeView, Problem, ProblemCode};
use pollux_state::{
    ClusterState,
    chaos::Fault,
    id::NodeId,
    placement::Scheduler,
    vm::{Desired, Phase, Vm},
};

use super::{names::named, storage};
use crate::api::Down;

/// The remedy for a node that is broken on purpose.
pub(super) const END_FAULT: &str = "none, the fault ends by itself. To end it now: `pollux chaos abort`, \
                                    also on that host if it is cut off, or `systemctl restart pollux` there if it is down";

/// The state of a node that is down, as a user may have wanted it.
pub(super) fn how(state: &ClusterState, node: NodeId) -> String {
    state.chaos.fault_of(node, host_ms()).map_or_else(|| "down".to_owned(), Fault::told)
}

/// The problem of a node that is down. `down` has all such nodes.
pub(super) fn of(state: &ClusterState, node: &NodeView, down: &Down, scheduler: &Scheduler<'_>) -> Problem {
    let (id, silent) = (NodeId(node.id), node.silent_ms.unwrap_or_default() / 1000);
    let mut what = format!("node {} is {}: no heartbeat for {silent} s", node.name, how(state, id));
    let (vms, volumes) = (vms(state, id, down, scheduler), volumes(state, id, down));
    for (kind, effects) in [("VM", &vms), ("volume", &volumes)] {
        for (how, names) in effects.iter().filter(|(_, names)| !names.is_empty()) {
            what += &format!("; {how}: {}", named(kind, names.iter().copied()));
        }
    }
    let todo = match state.chaos.fault_of(id, host_ms()) {
        Some(_) => END_FAULT.to_owned(),
        None => format!(
            "start its daemon, or check the network to {}; everything else then recovers by itself. {}",
            node.address,
            if_lost(state, id, &node.name)
        ),
    };
    let [vms, volumes] = [vms, volumes].map(|effects| effects.into_iter().flat_map(|(_, names)| names));
    Problem::new(ProblemCode::NodeDown, what, todo).nodes([&node.name]).vms(vms).volumes(volumes)
}

/// Effects of a node's failure, each with the names of the affected objects.
type Effects<'a> = Vec<(String, Vec<&'a str>)>;

/// The command that makes the cluster go on without a node for good, as it has to be typed.
pub(super) fn if_lost(state: &ClusterState, node: NodeId, name: &str) -> String {
    let only = storage::only_on(state, node).filter(|volume| volume.snapshot.is_none());
    let only = named("volume", only.map(|volume| volume.name.as_str()));
    let remove = format!("pollux node remove {name} --lost --operator YOU");
    if storage::only_on(state, node).next().is_none() {
        return format!("If the host is lost for good, switch it off, then: `{remove}`");
    }
    let what = if only.is_empty() { "snapshots".to_owned() } else { only };
    format!(
        "If the host and its disks are lost for good, switch it off, then: `{remove} --give-up-data`; only {name} has all of {what}"
    )
}

/// Says what became of VMs that need the node.
fn vms<'a>(state: &'a ClusterState, node: NodeId, down: &Down, scheduler: &Scheduler<'_>) -> Effects<'a> {
    let (mut off, mut restart, mut wait) = (Vec::new(), Vec::new(), Vec::new());
    let (mut go_on, mut alone, mut why) = (Vec::new(), Vec::new(), String::new());
    let beside = |vm: &Vm| vm.pair.as_ref().map(|pair| pair.secondary.node);
    for vm in state.vms.values() {
        let name = vm.spec.name.as_str();
        if runs_on(vm, node) {
            if vm.has_heir() && beside(vm).is_some_and(|second| !down.contains(&second)) {
                go_on.push(name);
            } else if !(vm.leased && vm.needs_lease()) {
                off.push(name);
            } else if scheduler.place(vm.into(), Some(node)).is_some() {
                restart.push(name);
            } else {
                why = scheduler.why_nowhere(vm.into(), Some(node));
                wait.push(name);
            }
        } else if starts_on(vm, node) {
            off.push(name);
        } else if beside(vm) == Some(node) {
            alone.push(name);
        }
    }
    vec![
        ("off with it".to_owned(), off),
        ("going on in the second node".to_owned(), go_on),
        ("restarting on another node".to_owned(), restart),
        (format!("unable to restart elsewhere ({why})"), wait),
        ("without a second node".to_owned(), alone),
    ]
}

/// Says what became of volumes with replicas on the node.
fn volumes<'a>(state: &'a ClusterState, node: NodeId, down: &Down) -> Effects<'a> {
    let (mut unusable, mut poorer) = (Vec::new(), Vec::new());
    for volume in state.volumes.values().filter(|volume| volume.snapshot.is_none()) {
        let at = |replica| state.node_of_replica(volume, replica);
        if !volume.replicas.keys().any(|replica| at(*replica) == Some(node)) {
            continue;
        }
        let dead = volume.set.iter().all(|replica| at(*replica).is_none_or(|node| down.contains(&node)));
        let told = if dead { &mut unusable } else { &mut poorer };
        told.push(volume.name.as_str());
    }
    vec![("out of reach".to_owned(), unusable), ("short of a replica".to_owned(), poorer)]
}

/// True if the node has the right to run the VM.
pub(super) fn runs_on(vm: &Vm, node: NodeId) -> bool {
    matches!(vm.phase, Phase::Running { owner } | Phase::Moving { from: owner, .. } if owner.node == node)
}

/// True if the VM is to be started on the node.
pub(super) fn starts_on(vm: &Vm, node: NodeId) -> bool {
    matches!(vm.phase, Phase::Stopped { .. }) && vm.desired == Desired::Running && vm.home == node
}

#[cfg(test)]
mod tests {
    use pollux_examples::{state::volume, views};
    use pollux_state::{
        id::{PoolId, ReplicaId},
        volume::{Pool, Volume},
    };

    use super::*;

    /// A healthy pair needs no leader, so it may run on behind a broken network: nobody else starts the VM.
    #[test]
    fn a_vm_does_not_go_on_in_a_second_node_that_is_down_too() {
        let life = |node: u64| serde_json::json!({ "node": node, "incarnation": 1 });
        let vm = serde_json::json!({
            "id": 1, "home": 1, "generation": 2, "desired": "running", "failed_starts": 0, "since": 0, "created": 0,
            "phase": { "running": { "owner": life(1) } },
            "protection": "lockstep",
            "pair": { "op": vec![0; 16], "secondary": life(2), "protects": true, "since": 0 },
            "spec": {
                "name": "web", "memory_mib": 64, "vcpus": 1, "kernel": "", "initrd": "", "append": "", "nics": [],
                "machine": "", "cpu": "", "autostart": true, "disks": [],
            },
        });
        let vm: Vm = serde_json::from_value(vm).unwrap();
        let mut state = ClusterState::default();
        state.vms.insert(vm.id, vm);
        let told = |down: &[u64]| {
            let down: Down = down.iter().map(|id| NodeId(*id)).collect();
            let node = NodeView { id: 1, ..views::node() };
            of(&state, &node, &down, &Scheduler::new(&state, down.clone()))
        };
        assert!(told(&[1]).what.ends_with(" s; going on in the second node: VM web"));
        assert!(told(&[1, 2]).what.ends_with(" s; off with it: VM web"));
        assert_eq!(told(&[1]).subjects.vms, ["web"]);
    }

    #[test]
    fn what_hangs_on_a_host_is_one_problem_with_a_command_that_works() {
        let (mut state, whole) = (ClusterState::default(), volume(&[1, 2], &[1, 2]));
        for id in [1, 2] {
            let (name, path) = ("fast".to_owned(), "/srv/fast".to_owned());
            state.pools.insert(PoolId(id), Pool { id: PoolId(id), node: NodeId(id), name, path, since: 0 });
        }
        state.volumes.insert(whole.id, whole.clone());
        let told = |state: &ClusterState, down: &[u64]| {
            let down: Down = down.iter().map(|id| NodeId(*id)).collect();
            let n1 = NodeView { silent_ms: Some(95_000), ..views::node() };
            of(state, &n1, &down, &Scheduler::new(state, down.clone()))
        };
        let one = told(&state, &[1]);
        assert_eq!(one.what, "node n1 is down: no heartbeat for 95 s; short of a replica: volume data");
        assert!(one.todo.ends_with("`pollux node remove n1 --lost --operator YOU`"), "{one:?}");
        assert!(told(&state, &[1, 2]).what.ends_with("out of reach: volume data"));

        // The other one lacks writes: without n1 they are lost, and that has to be said.
        let last = Volume { set: [ReplicaId(1)].into(), ..whole };
        state.volumes.insert(last.id, last);
        let last = told(&state, &[1]);
        assert!(
            last.todo.contains("--lost --operator YOU --give-up-data`; only n1 has all of volume data"),
            "{last:?}"
        );
    }
}
