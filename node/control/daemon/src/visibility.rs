//! The objects that the caller may see (safety rule 34). To a user who is limited to tags, other objects do not exist.

use std::collections::BTreeSet;

use pollux_api::{ClusterView, ImportExportJobView};
use pollux_http::caller;
use pollux_state::{
    ClusterState,
    event::ClusterEvent,
    id::{VmId, VolumeId},
    operation::{Operation, OperationKind},
    vm::Vm,
    volume::Volume,
};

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
pub(crate) fn restrict_status(state: &ClusterState, mut view: ClusterView) -> ClusterView {
    // Only a user who is limited to tags has anything hidden (safety rule 34).
    if everything() {
        return view;
    }

    let own: Vec<&Vm> = state.vms.values().filter(|candidate| vm(candidate)).collect();
    let names: BTreeSet<&String> = own.iter().map(|vm| &vm.spec.name).collect();
    let is_own_volume = |name: &String| state.volume_named(name).is_some_and(|found| volume(state, found));
    view.problems.retain(|problem| {
        let vms = &problem.subjects.vms;
        let volumes = &problem.subjects.volumes;
        // A problem without such subjects is a host's or the cluster's, and its text may list any VM.
        let has_subjects = !vms.is_empty() || !volumes.is_empty();
        has_subjects && vms.iter().all(|name| names.contains(name)) && volumes.iter().all(is_own_volume)
    });

    view.healing.retain(|task| task.vm.as_ref().is_some_and(|name| names.contains(name)));
    let user = caller::current().map(|user| user.name);
    view.transfers.retain(|transfer| transfer.user == user);
    view.cannot_restart.retain(|name| names.contains(name));
    for failover in [&mut view.failovers.lockstep, &mut view.failovers.restart] {
        failover.take_if(|failover| !names.contains(&failover.vm));
    }

    view.vms = own.len() as u64;
    // The cluster's count leaves out VMs on hosts that are down. It is capped, so that it reveals no other VMs.
    let own_running = own.iter().filter(|vm| vm.phase.owner().is_some()).count();
    view.vms_running = view.vms_running.min(own_running as u64);
    // These cover all VMs and volumes, and may name hidden ones.
    ClusterView { unprotected: None, racks: Vec::new(), notes: Vec::new(), ..view }
}
