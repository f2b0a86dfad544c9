//! Actions on backups.

use pollux_api::{BackupTaskView, BackupView, VmView};
use pollux_display::units::format_time;
use serde_json::json;

use super::{pool_fields::with_pools, vm::is_at_rest};
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::{ClusterOverview, PageRenderContext},
    form_field::{FormField, FormInputKind},
};

const RESTORE_ROUTE: &str = "POST /v1/repositories/{name}/backups/{id}/restore";

/// `None`: no repository takes backups.
pub(super) fn writable_repositories(overview: &ClusterOverview) -> Option<FormInputKind> {
    let writable = overview.repositories.iter().filter(|repository| !repository.read_only);
    let names: Vec<_> = writable.map(|repository| &repository.name).collect();
    (!names.is_empty()).then(|| FormInputKind::names(None, names))
}

pub(crate) fn back_up(overview: &ClusterOverview, VmView { name, .. }: &VmView) -> Option<WebUiAction> {
    let command = format!("backup create {name}");
    let action = WebUiAction::new("Back up", format!("Back up {name}"), "POST /v1/backups".into(), command)
        .about("The guest keeps running. Only what has changed since its last backup is read.")
        .body(json!({ "vm": name }))
        .field("Repository", "repository", " --to ", writable_repositories(overview)?);
    Some(action)
}

/// The actions on one backup.
pub(crate) fn for_backup(ctx: PageRenderContext<'_>, backup: &BackupView) -> Vec<WebUiAction> {
    // A limited user loses sight of a VM's backups by deleting it, and cannot undelete it.
    let in_place = (!ctx.user.is_limited()).then(|| restore(&ctx, backup));
    in_place.into_iter().chain([restore_copy(&ctx, backup), test(backup), delete(backup)]).collect()
}

/// The name of a backup's VM, or the one in the backup if that VM is gone.
pub(crate) fn name_today(backup: &BackupView) -> &str {
    backup.current_vm.as_ref().unwrap_or(&backup.vm)
}

fn path(backup: &BackupView) -> String {
    format!("/v1/repositories/{}/backups/{}", backup.repository, backup.id)
}

fn command(verb: &str, BackupView { vm, repository, id, .. }: &BackupView) -> String {
    format!("backup {verb} {vm} --from {repository} --id {id}")
}

fn title(action: &str, backup: &BackupView) -> String {
    format!("{action} {} as of {}", name_today(backup), format_time(backup.time))
}

fn with_restore_fields(overview: &ClusterOverview, action: WebUiAction) -> WebUiAction {
    let hosts = FormInputKind::names(Some("automatic"), overview.schedulable_hosts().map(|node| &node.name));
    let action = action.route(RESTORE_ROUTE).field("Host", "node", " --node ", hosts);
    with_pools(action, overview, "as before", &[]).field(
        "Start it at once, while its data arrives",
        "start",
        " --start",
        FormInputKind::Check,
    )
}

/// The backup's VM, or else one of its name, makes way first.
fn restore(overview: &ClusterOverview, backup: &BackupView) -> WebUiAction {
    let name = name_today(backup);
    let request = format!("POST {}/restore", path(backup));
    let Some(vm) = overview.vm(name) else {
        let action = WebUiAction::new("Restore", title("Restore", backup), request, command("restore", backup));
        return with_restore_fields(overview, action.flow("restore"));
    };

    let mut command = format!("vm delete {name} --volumes && pollux {}", command("restore", backup));
    let mut body = json!({ "replaces": { "name": name, "volumes": pollux_display::vm::volumes(vm) } });
    if name != backup.vm {
        command.push_str(&format!(" --as {name}"));
        body["name"] = json!(name);
    }
    let has_snapshots = overview.snapshots.iter().any(|snapshot| snapshot.vm.as_deref() == Some(name));
    let precondition = match (is_at_rest(vm), has_snapshots) {
        (true, false) => "",
        (true, true) => " Delete its snapshots first.",
        (false, false) => " Stop it first.",
        (false, true) => " Stop it and delete its snapshots first.",
    };
    let action = WebUiAction::new("Restore", title("Restore", backup), request, command)
        .about(format!("The present VM {name} and its disks are deleted. They stay in the recycle bin for a day, unless the restore needs their space.{precondition}"))
        .body(body)
        .flow("restore");
    with_restore_fields(overview, action).destructive(name)
}

fn restore_copy(overview: &ClusterOverview, backup: &BackupView) -> WebUiAction {
    let request = format!("POST {}/restore", path(backup));
    let command = format!("{} --new-identity", command("restore", backup));
    let action = WebUiAction::new("Restore as a copy", title("Restore a copy of", backup), request, command)
        .about("The copy gets new MAC addresses. Its guest may still have the original's static addresses.")
        .body(json!({ "new_identity": true }))
        .field(
            "Name of the new VM",
            "name",
            " --as ",
            FormInputKind::Name(format!("{:.24}-restored", name_today(backup))),
        )
        .flow("restore");
    with_restore_fields(overview, action)
}

fn test(backup: &BackupView) -> WebUiAction {
    let check = FormField::new(
        "Command that must succeed in the guest",
        "check",
        " --check ",
        FormInputKind::Text { required: false },
    );
    WebUiAction::new(
        "Test",
        title("Test the restore of", backup),
        format!("POST {}/prove", path(backup)),
        command("prove", backup),
    )
    .about("The backup boots as a temporary VM with disconnected NICs, and QEMU's guest agent in it must respond.")
    .route("POST /v1/repositories/{name}/backups/{id}/prove")
    .with(check.example("pg_isready"))
}

fn delete(backup: &BackupView) -> WebUiAction {
    WebUiAction::new(
        "Delete",
        title("Delete the backup of", backup),
        format!("DELETE {}", path(backup)),
        command("delete", backup),
    )
    .about("This cannot be undone. The other backups stay complete.")
    .route("DELETE /v1/repositories/{name}/backups/{id}")
    .destructive(name_today(backup))
}

pub(crate) fn cancel_task(BackupTaskView { id, what, .. }: &BackupTaskView) -> WebUiAction {
    let request = format!("POST /v1/backup-tasks/{id}/cancel");
    let command = format!("backup cancel {id}");
    WebUiAction::new("Cancel it", format!("Cancel {what}"), request, command)
}
