//! Actions on the snapshots of a VM.

use pollux_api::{Phase, SnapshotView, VmView};
use pollux_words::units::by_date;
use serde_json::json;

use crate::action::{Action, Input};

pub(crate) fn take(VmView { name, .. }: &VmView, now: u64) -> Action {
    Action::new(
        "Take snapshot",
        format!("Take a snapshot of {name}"),
        "POST /v1/snapshots".into(),
        format!("snapshot create {name}"),
    )
    .about("It has the disks, and not the memory. The guest pauses for a moment.")
    .body(json!({ "vm": name }))
    .field("Name", "name", " ", Input::Name(by_date(now)))
}

/// Those for one snapshot.
pub(crate) fn of(vm: &VmView, snapshot: &SnapshotView) -> Vec<Action> {
    let (owner, name) = (&vm.name, &snapshot.name);
    let which = json!({ "vm": owner, "name": name });
    let verb = |label, verb: &str, title| {
        Action::new(label, title, format!("POST /v1/snapshots/{verb}"), format!("snapshot {verb} {owner} {name}"))
    };
    let clone = verb("Clone", "clone", format!("Make a new VM of {name}"))
        .about("It is stopped at first.")
        .body(json!({ "of": which }))
        .field("Name of the new VM", "to", " --to ", Input::Name(String::new()));
    let first = if vm.phase == Phase::Stopped { "" } else { " Stop the VM first." };
    let back = verb("Roll back", "rollback", format!("Roll {owner} back to {name}"))
        .about(format!("All that was written to its disks since then is lost.{first}"))
        .body(which.clone())
        .destroys(owner);
    let delete = verb("Delete", "delete", format!("Delete the snapshot {name}"))
        .about("The VM and its clones keep their content.")
        .body(which)
        .destroys(name);
    if snapshot.usable { vec![clone, back, delete] } else { vec![delete] }
}
