//! Actions on the selected VMs. `assets/selection.js` adds their names.

use pollux_display::units::default_snapshot_name;
use serde_json::json;

use super::{
    backups::writable_repositories,
    vm::{FORCE, PROTECTIONS},
};
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::ClusterOverview,
    form_field::{FormInputKind, FormPreset},
};

pub(crate) fn all(overview: &ClusterOverview) -> Vec<WebUiAction> {
    let action = |label: &'static str, verb: &str| {
        let title = format!("{label} the selected VMs");
        let command = format!("vm {verb} $vm");
        WebUiAction::new(label, title, "POST /v1/vm-actions".into(), command)
            .body(json!({ "action": { verb: {} } }))
            .flow("bulk")
    };
    let hosts = FormInputKind::names(None, overview.schedulable_hosts().map(|node| &node.name));
    let protections = PROTECTIONS.iter().map(|(kind, label, name)| {
        FormPreset::new(label, format!(" --protect {name}"), json!({ "action": { "set": { "protection": kind } } }))
    });
    let mut actions = vec![
        action("Start", "start").body(json!({ "action": { "start": { "any_node": true } } })).fixed(" --any-node"),
        action("Stop", "stop").field(FORCE, "action.stop.force", " --force", FormInputKind::Check),
        action("Restart", "restart").field(FORCE, "action.restart.force", " --force", FormInputKind::Check),
        action("Migrate", "migrate").field("To", "action.migrate.to", " --to ", hosts),
        action("Protect", "set").field("If its host dies", "", "", FormInputKind::Preset(protections.collect())),
        action("Tag", "set")
            .field("Add tags", "action.set.add_tags", " --add-tag ", FormInputKind::Words(String::new()))
            .field("Remove tags", "action.set.remove_tags", " --remove-tag ", FormInputKind::Words(String::new())),
    ];
    actions.extend(one_by_one(overview));
    actions
}

/// The actions for which the API takes one VM at a time.
fn one_by_one(overview: &ClusterOverview) -> Vec<WebUiAction> {
    let action = |label: &'static str, request: &str, command: &str| {
        WebUiAction::new(label, format!("{label} the selected VMs"), request.into(), command.into()).flow("forEachVm")
    };
    let back_up = |repositories| {
        action("Back up", "POST /v1/backups", "backup create $vm --no-wait").field(
            "Repository",
            "repository",
            " --to ",
            repositories,
        )
    };
    let snapshot = action("Snapshot", "POST /v1/snapshots", "snapshot create $vm")
        .about("Each guest pauses briefly, one after the other. Snapshots need pools on XFS or btrfs.")
        .field("Name", "name", " ", FormInputKind::Name(default_snapshot_name(overview.now)));
    let delete = action("Delete", "DELETE /v1/vms/{vm}", "vm delete $vm --volumes")
        .about("They must be stopped. They go to the recycle bin with all their volumes, for a day at most.")
        .destructive("delete");
    writable_repositories(overview).map(back_up).into_iter().chain([snapshot, delete]).collect()
}
