//! Actions on backups.

use pollux_api::{BackupJobView, BackupTaskView, VmView};
use serde_json::json;

use crate::{
    action_dialog::{FormInputKind, WebUiAction},
    cluster_view_model::ClusterOverview,
};

/// `None`: no repository takes backups.
pub(crate) fn back_up(overview: &ClusterOverview, VmView { name, .. }: &VmView) -> Option<WebUiAction> {
    let repositories: Vec<_> = overview
        .repositories
        .iter()
        .filter(|repository| !repository.read_only)
        .map(|repository| &repository.name)
        .collect();
    if repositories.is_empty() {
        return None;
    }

    let request = "POST /v1/backups".into();
    let command = format!("backup create {name}");
    let action = WebUiAction::new("Back up", format!("Back up {name}"), request, command)
        .body(json!({ "vm": name }))
        .field("Repository", "repository", " --to ", FormInputKind::names(None, repositories));
    Some(action)
}

pub(crate) fn run_job(BackupJobView { name, .. }: &BackupJobView) -> WebUiAction {
    let request = format!("POST /v1/backup-jobs/{name}/run");
    let command = format!("backup job run {name}");
    WebUiAction::new("Run now", format!("Run backup job {name}"), request, command).for_admins()
}

pub(crate) fn cancel_task(BackupTaskView { id, what, .. }: &BackupTaskView) -> WebUiAction {
    let request = format!("POST /v1/backup-tasks/{id}/cancel");
    let command = format!("backup cancel {id}");
    WebUiAction::new("Cancel it", format!("Cancel {what}"), request, command)
}
