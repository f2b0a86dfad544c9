//! Actions on backup repositories.

use pollux_api::RepositoryView;

use crate::{
    action_dialog::WebUiAction,
    form_field::{FormField, FormInputKind},
};

const LOCATION: &str = "A directory that every host has mounted, or `s3://HOST/BUCKET`.";
const DAY_MS: u64 = 86_400_000;
const OPTIONAL_SECRET: FormInputKind = FormInputKind::Secret { required: false };

pub(crate) fn add() -> WebUiAction {
    let location = FormField::new("Location", "location", " ", FormInputKind::Text { required: true });
    let action = WebUiAction::new(
        "Add repository",
        "Add a repository".into(),
        "POST /v1/repositories".into(),
        "repo add".into(),
    )
    .about("Backups are encrypted. A new repository shows its recovery key, which you must keep outside the cluster.")
    .field("Name", "name", " ", FormInputKind::Name(String::new()))
    .with(location.hint(LOCATION).example("/mnt/backup"))
    .field("Recovery key, if the repository exists", "key", " --key recovery-key.txt", OPTIONAL_SECRET);
    with_s3_settings(action, None)
}

fn verb(RepositoryView { name, .. }: &RepositoryView, label: &'static str, title: &str, verb: &str) -> WebUiAction {
    let request = format!("POST /v1/repositories/{name}/{verb}");
    WebUiAction::new(label, format!("{title} repository {name}"), request, format!("repo {verb} {name}"))
}

/// `None`: somebody has confirmed it.
pub(crate) fn confirm_key(repository: &RepositoryView) -> Option<WebUiAction> {
    let action = verb(repository, "Confirm key", "Confirm the recovery key of", "confirm")
        .about("Paste the key from the copy that you keep outside the cluster.")
        .field("Recovery key", "key", " --key recovery-key.txt", FormInputKind::Secret { required: true });
    (!repository.key_confirmed).then(|| action.for_admins().primary())
}

pub(crate) fn for_repository(repository: &RepositoryView) -> Vec<WebUiAction> {
    let name = &repository.name;
    let verb = |label, title: &str, word: &str| verb(repository, label, title, word);
    let mut actions = Vec::from_iter(confirm_key(repository));
    let edit = verb("Edit", "Change", "set")
        .only_changes()
        .field_with_hint(
            "Location",
            "Change it after you have moved the data.",
            "location",
            " --location ",
            FormInputKind::Setting(repository.location.clone()),
        )
        .with(FormField::yes_or_no("Only restore from it", "read_only", " --read-only=", repository.read_only));
    actions.extend([
        with_s3_settings(edit, repository.lock_ms),
        verb("Show key", "The recovery key of", "key").for_admins().flow("showRecoveryKey"),
        verb("Check", "Open from every host:", "check").flow("checkRepository"),
        verb("Verify", "Look for damage in", "verify").field(
            "Percent of the data to read",
            "percent",
            " --read ",
            FormInputKind::Count(Some(3)),
        ),
    ]);
    if !repository.read_only {
        let about = "The cluster does so every day. Data of deleted backups goes with the second prune, a day later.";
        actions.push(verb("Prune", "Free space in", "prune").about(about).for_admins());
    }
    let about = "Its backups stay where they are. Adding it again takes its recovery key.";
    actions.push(verb("Remove", "Remove", "remove").about(about).destructive(name).then_open("/backups"));
    actions
}

/// `assets/backups.js` joins the two keys into the content of a credentials file.
fn with_s3_settings(action: WebUiAction, lock_ms: Option<u64>) -> WebUiAction {
    let lock = FormInputKind::Limit { value: lock_ms, scale: DAY_MS, unit: "d" };
    action
        .for_admins()
        .flow("saveRepository")
        .field(
            "Accept a directory in memory, or on a pool's file system",
            "allow_unsafe_storage",
            " --allow-unsafe-storage",
            FormInputKind::Check,
        )
        .field("S3: access key ID", "access_key", " --credentials credentials.txt", OPTIONAL_SECRET)
        .field("S3: secret access key", "secret_key", "", OPTIONAL_SECRET)
        .field("S3: region", "region", " --region ", FormInputKind::Text { required: false })
        .with(FormField::new("S3: days of Object Lock", "lock_ms", " --lock ", lock).if_emptied(" --lock 0s"))
        .field(
            "S3: certificate of a private CA",
            "ca_certificates",
            " --ca /dev/stdin <<< ",
            FormInputKind::Lines(String::new()),
        )
}
