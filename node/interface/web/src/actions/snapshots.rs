//! Actions on the snapshots of a VM.

use pollux_api::{ReplicaView, SnapshotView, VmOwnershipPhaseView, VmView};
use pollux_display::units::default_snapshot_name;
use serde_json::json;

use crate::{action_dialog::WebUiAction, cluster_view_model::ClusterOverview, form_field::FormInputKind};

/// Why no snapshot of this VM can be taken, if its pools are known to prevent that.
pub(crate) fn blocker(overview: &ClusterOverview, vm: &VmView) -> Option<String> {
    let cannot_snapshot = |replica: &ReplicaView| {
        overview.pools.iter().any(|pool| pool.place == replica.place && pool.supports_snapshots == Some(false))
    };
    let mut volumes = overview.volumes.iter().filter(|volume| volume.vm.as_ref() == Some(&vm.name));
    let is_disk = |name: &String| vm.disks.iter().any(|disk| disk.volume == *name);
    let name = &volumes.find(|volume| is_disk(&volume.name) && volume.replicas.iter().all(cannot_snapshot))?.name;
    Some(format!(
        "Snapshots need a local pool on XFS or btrfs, and volume {name} has no replica in one. Move one there, or \
         back the VM up or clone it instead."
    ))
}

pub(crate) fn take(VmView { name, .. }: &VmView, now: u64) -> WebUiAction {
    let request = "POST /v1/snapshots".into();
    let command = format!("snapshot create {name}");
    WebUiAction::new("Take snapshot", format!("Take a snapshot of {name}"), request, command)
        .about("It covers the disks, not the memory. The guest pauses briefly.")
        .body(json!({ "vm": name }))
        .field("Name", "name", " ", FormInputKind::Name(default_snapshot_name(now)))
}

/// The actions on one snapshot.
pub(crate) fn for_snapshot(vm: &VmView, snapshot: &SnapshotView) -> Vec<WebUiAction> {
    let owner = &vm.name;
    let name = &snapshot.name;
    let which = json!({ "vm": owner, "name": name });
    let verb = |label, verb: &str, title| {
        WebUiAction::new(label, title, format!("POST /v1/snapshots/{verb}"), format!("snapshot {verb} {owner} {name}"))
    };
    let clone = verb("Clone", "clone", format!("Create a VM from {name}"))
        .about("The new VM is not started.")
        .body(json!({ "of": which }))
        .field("Name of the new VM", "to", " --to ", FormInputKind::Name(String::new()));
    let precondition = if vm.phase == VmOwnershipPhaseView::Stopped { "" } else { " Stop the VM first." };
    let roll_back = verb("Roll back", "rollback", format!("Roll {owner} back to {name}"))
        .about(format!("Everything written to its disks since then is lost.{precondition}"))
        .body(which.clone())
        .destructive(owner);
    let delete = verb("Delete", "delete", format!("Delete the snapshot {name}"))
        .about("The VM and its clones keep their content.")
        .body(which)
        .destructive(name);
    if snapshot.usable { vec![clone, roll_back, delete] } else { vec![delete] }
}
