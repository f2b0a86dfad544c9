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
    let in_place = match ctx.vm(name_today(backup)) {
        Some(vm) => roll_back(&ctx, vm, backup),
        None => restore(&ctx, backup),
    };
    vec![in_place, restore_copy(&ctx, backup), test(backup), delete(backup)]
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

fn restore(overview: &ClusterOverview, backup: &BackupView) -> WebUiAction {
    let request = format!("POST {}/restore", path(backup));
    let action = WebUiAction::new("Restore", title("Restore", backup), request, command("restore", backup));
    with_restore_fields(overview, action.flow("restore"))
}

/// Restores over the backup's VM, or else over another that has its name.
fn roll_back(overview: &ClusterOverview, vm: &VmView, backup: &BackupView) -> WebUiAction {
    let name = &vm.name;
    let has_snapshots = overview.snapshots.iter().any(|snapshot| snapshot.vm.as_ref() == Some(name));
    let precondition = match (is_at_rest(vm), has_snapshots) {
        (true, false) => "",
        (true, true) => " Delete its snapshots first.",
        (false, false) => " Stop it first.",
        (false, true) => " Stop it and delete its snapshots first.",
    };
    let origin = if backup.current_vm.is_some() { "" } else { "This backup is of another VM that had the same name. " };
    let about = format!(
        "{origin}Once all data is restored, it replaces the disks of VM {name}, which go to the recycle bin if their pools have room.{precondition}"
    );

    let request = format!("POST {}/rollback", path(backup));
    let command = format!("backup rollback {name} --from {} --id {}", backup.repository, backup.id);
    let action = WebUiAction::new("Restore", title("Restore", backup), request, command)
        .about(about)
        .route("POST /v1/repositories/{name}/backups/{id}/rollback")
        .body(json!({ "vm": name }));
    with_pools(action, overview, "as before", &[]).destructive(name)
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
