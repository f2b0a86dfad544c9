//! Actions on backup jobs.

use pollux_api::{BackupJobView, KEEP_DEFAULT};
use serde_json::json;

use super::backups::writable_repositories;
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::ClusterOverview,
    form_field::{FormField, FormInputKind},
};

const SCHEDULE: &str = "Such as `02:00`, `mon-fri 12:00,22:30` or `every 4h`.";
const KEEP: &str = "`3,7d,4w,12m` keeps the last 3, and one for each of 7 days, 4 weeks and 12 months.";

/// `None`: no repository takes backups.
pub(crate) fn create(overview: &ClusterOverview) -> Option<WebUiAction> {
    let action =
        WebUiAction::new("New job", "New backup job".into(), "POST /v1/backup-jobs".into(), "backup job create".into())
            .field("Name", "name", " ", FormInputKind::Name("nightly".into()));
    Some(with_settings(action, writable_repositories(overview)?, None))
}

pub(crate) fn for_job(overview: &ClusterOverview, job: &BackupJobView) -> Vec<WebUiAction> {
    let name = &job.name;
    let action = |label, title: &str, request: &str, verb: &str| {
        let request = request.replace("JOB", &format!("/v1/backup-jobs/{name}"));
        WebUiAction::new(label, format!("{title} backup job {name}"), request, format!("backup job {verb} {name}"))
            .for_admins()
    };
    let mut actions = vec![action("Run now", "Run", "POST JOB/run", "run")];
    if let Some(repositories) = writable_repositories(overview) {
        let edit = action("Edit", "Change", "POST JOB/set", "set").only_changes();
        actions.push(with_settings(edit, repositories.preselect(&job.repository), Some(job)));
    }
    let (label, verb) = if job.paused { ("Resume", "resume") } else { ("Pause", "pause") };
    actions.push(action(label, label, "POST JOB/set", verb).body(json!({ "paused": !job.paused })));
    actions.push(action("Delete", "Delete", "DELETE JOB", "delete").about("Its backups stay.").destructive(name));
    actions
}

/// `assets/backups.js` turns the two lists of VMs into the API's.
fn with_settings(action: WebUiAction, repositories: FormInputKind, job: Option<&BackupJobView>) -> WebUiAction {
    let text = |value: fn(&BackupJobView) -> &str, default: &str| job.map_or(default, value).to_owned();
    let only = job.filter(|job| !job.vms.all).map_or("all".to_owned(), |job| job.vms.names.join(" "));
    let except = job.filter(|job| job.vms.all).map(|job| job.vms.names.join(" ")).unwrap_or_default();
    let only = FormField::new("VMs", "only", " --vms ", FormInputKind::Words(only));
    let except = FormField::new("Except, with all", "except", " --except ", FormInputKind::Words(except));
    let proof = job.and_then(|job| job.prove.as_ref());
    let check = proof.and_then(|proof| proof.check.clone()).unwrap_or_default();
    let is_protected = job.is_none_or(|job| job.protect_backups);
    action
        .for_admins()
        .flow("saveJob")
        .with(only.hint("Their names, or `all`, which includes future ones.").group("vms"))
        .with(except.group("vms"))
        .field("Repository", "repository", " --to ", repositories)
        .field_with_hint(
            "Schedule",
            SCHEDULE,
            "schedule",
            " --at ",
            FormInputKind::Setting(text(|job| &job.schedule, "02:00")),
        )
        .field("Time zone", "zone", " --zone ", FormInputKind::TimeZone(text(|job| &job.zone, "")))
        .field_with_hint("Keep", KEEP, "keep", " --keep ", FormInputKind::Setting(text(|job| &job.keep, KEEP_DEFAULT)))
        .with(FormField::yes_or_no("Test each restore", "prove", " --prove=", proof.is_some()))
        .with(FormField::yes_or_no(
            "Only admins delete its backups",
            "protect_backups",
            " --protect-backups=",
            is_protected,
        ))
        .with(FormField::new(
            "Command that must succeed in the test",
            "check",
            " --check ",
            FormInputKind::Setting(check),
        ))
}
