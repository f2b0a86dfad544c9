//! The objects that the caller may see (safety rule 34). To a user who is limited to tags, other objects do not exist.

use std::collections::BTreeSet;

use pollux_api::{ClusterView, ImportExportJobView, Problem, ProblemCode, Subjects};
use pollux_http::caller;
use pollux_state::{
    ClusterState,
    event::ClusterEvent,
    id::{NodeId, VmId, VolumeId},
    operation::{Operation, OperationKind},
    vm::Vm,
    volume::Volume,
};

use crate::name_list_format::format_names;

/// True unless the user is limited to tags.
pub(crate) fn everything() -> bool {
    caller::may_see(|_| false)
}

pub(crate) fn vm(vm: &Vm) -> bool {
    caller::may_see(|tag| vm.spec.annotations().tags.contains(tag))
}

pub(crate) fn volume(state: &ClusterState, volume: &Volume) -> bool {
    caller::may_see(|tag| state.tags_of(volume).contains(tag))
}

/// An object of no VM, or of a deleted one, is hidden from users with limits.
pub(crate) fn vm_id(state: &ClusterState, id: Option<VmId>) -> bool {
    id.and_then(|id| state.vms.get(&id)).map_or_else(everything, vm)
}

fn volume_id(state: &ClusterState, id: Option<VolumeId>) -> bool {
    id.and_then(|id| state.volumes.get(&id)).map_or_else(everything, |found| volume(state, found))
}

/// True if the caller may see the operation's VM or volume. A drain or a balancing run concerns any VM, so it is hidden
/// from users who are limited to tags.
pub(crate) fn operation(state: &ClusterState, operation: &Operation) -> bool {
    match operation.kind {
        OperationKind::Migrate { vm, .. } => vm_id(state, Some(vm)),
        OperationKind::MigrateVolume { volume, .. } | OperationKind::Rebuild { volume, .. } => {
            volume_id(state, Some(volume))
        }
        OperationKind::Drain { .. } | OperationKind::Balance => everything(),
    }
}

/// True if the caller may see all that the event names: its VM and its volume may have gone to different teams since.
/// An event about neither is hidden from users who are limited to tags.
pub(crate) fn event(state: &ClusterState, event: &ClusterEvent) -> bool {
    match (event.vm, event.volume) {
        (Some(_), Some(_)) => vm_id(state, event.vm) && volume_id(state, event.volume),
        (None, _) => volume_id(state, event.volume),
        (Some(_), None) => vm_id(state, event.vm),
    }
}

/// Replaces IDs by names. Messages quote what users have typed, so any ID may appear in them.
pub(crate) fn resolve_ids(state: &ClusterState, text: &str) -> String {
    state.resolve_visible_ids(text, &|tags| caller::may_see(|tag| tags.contains(tag)))
}

/// A job's VM may not exist yet, so it belongs to the user who started it.
pub(crate) fn transfer(job: &ImportExportJobView) -> bool {
    everything() || caller::current().map(|user| user.name) == job.user
}

/// Removes what the cluster's status says about hidden objects. `healthy` still describes the whole cluster.
pub(crate) fn restrict_status(state: &ClusterState, down: &BTreeSet<NodeId>, mut view: ClusterView) -> ClusterView {
    // Only a user who is limited to tags has anything hidden (safety rule 34).
    if everything() {
        return view;
    }

    let own: Vec<&Vm> = state.vms.values().filter(|candidate| vm(candidate)).collect();
    let names: BTreeSet<&String> = own.iter().map(|vm| &vm.spec.name).collect();
    let is_own_volume = |name: &String| state.volume_named(name).is_some_and(|found| volume(state, found));
    let own_part = |problem| restrict_problem(problem, |name| names.contains(name), is_own_volume);
    view.problems = view.problems.into_iter().filter_map(own_part).collect();

    view.healing.retain(|task| task.vm.as_ref().is_some_and(|name| names.contains(name)));
    let user = caller::current().map(|user| user.name);
    view.transfers.retain(|transfer| transfer.user == user);
    view.cannot_restart.retain(|name| names.contains(name));
    for failover in [&mut view.failovers.lockstep, &mut view.failovers.restart] {
        failover.take_if(|failover| !names.contains(&failover.vm));
    }

    view.vms = own.len() as u64;
    // The cluster's count is lower without a quorum.
    let own_running = own.iter().filter_map(|vm| vm.phase.owner()).filter(|owner| !down.contains(&owner.node)).count();
    view.vms_running = view.vms_running.min(own_running as u64);
    // These cover all VMs and volumes, and may name hidden ones.
    ClusterView { unprotected: None, racks: Vec::new(), notes: Vec::new(), ..view }
}

/// The part of a problem that concerns the caller's objects. The text of one that has other subjects too may name them,
/// so it is replaced.
fn restrict_problem(
    problem: Problem,
    is_own_vm: impl Fn(&String) -> bool,
    is_own_volume: impl Fn(&String) -> bool,
) -> Option<Problem> {
    let all = &problem.subjects;
    let vms: Vec<String> = all.vms.iter().filter(|name| is_own_vm(name)).cloned().collect();
    let volumes: Vec<String> = all.volumes.iter().filter(|name| is_own_volume(name)).cloned().collect();
    // A problem without such subjects is a host's or the cluster's, and its text may list any VM.
    if vms.is_empty() && volumes.is_empty() {
        return None;
    }
    if vms.len() == all.vms.len() && volumes.len() == all.volumes.len() {
        return Some(problem);
    }

    let (kind, names, command) =
        if vms.is_empty() { ("volume", &volumes, "volume show") } else { ("VM", &vms, "vm why") };
    let cause = match all.nodes.first() {
        Some(node) if problem.code == ProblemCode::NodeDown => format!("node {node} is down"),
        Some(_) | None => format!("the cluster has the problem {}", serde_json::json!(problem.code)),
    };
    let what = format!("{cause}, which affects {}", format_names(kind, names.iter().map(String::as_str)));
    let todo = format!("see `pollux {command} {}`, and tell an admin", names.first()?);
    let subjects = Subjects { nodes: all.nodes.clone(), vms, volumes, pools: Vec::new() };
    Some(Problem { subjects, ..Problem::new(problem.code, what, todo) })
}
