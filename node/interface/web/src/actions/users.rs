//! Actions on users.

use pollux_api::{UserRole, UserView, request_codec::segment};
use serde_json::{Value, json};

use crate::{
    action_dialog::WebUiAction,
    form_field::{FormField, FormInputKind, FormPreset},
};

const TAGS: &str = "Empty: all VMs. What the user creates gets the first tag.";
const NETWORKS: &str = "Such as `br0` or `br0,vlan=20-29`, separated by spaces. An operator or admin with tags \
    needs some, unless all are allowed below.";

pub(crate) fn add() -> WebUiAction {
    let action = WebUiAction::new("Add user", "Add a user".into(), "POST /v1/users".into(), "user add".into());
    let action = action.field("Name", "name", " ", FormInputKind::Name(String::new()));
    with_rights(action, UserRole::Operator, &[], &[])
        .with(all_networks(json!({ "all_networks": true })))
        .flow("showKey")
}

pub(crate) fn for_user(user: &UserView) -> Vec<WebUiAction> {
    let name = &user.name;
    let path = format!("/v1/users/{}", segment(&user.name));
    let remove =
        |label| WebUiAction::new(label, format!("{label} {name}"), format!("DELETE {path}"), "user remove".into());
    if user.single_sign_on {
        return vec![remove("Sign out").argument(name).for_admins()];
    }
    let action = |label, title: String, verb| {
        WebUiAction::new(label, title, format!("POST {path}/{verb}"), format!("user {verb} {name}"))
    };
    let change = action("Change", format!("Change the role of {name}"), "set");
    let mut change = with_rights(change, user.role, &user.tags, &user.networks);
    // A user who has networks gets all by emptying that field.
    if user.networks.is_empty() {
        change = change.with(all_networks(json!({ "networks": [] })));
    }
    let new_key = action("New key", format!("Replace the key of {name}"), "key")
        .about("The old key and its sessions are revoked.")
        .for_admins()
        .flow("showKey");
    vec![change, new_key, remove("Remove").argument(name).destructive(name)]
}

/// The choice that adds `body` to the request.
fn all_networks(body: Value) -> FormField {
    let choices = vec![FormPreset::new("no", "", json!({})), FormPreset::new("yes", " --all-networks", body)];
    FormField::new("Allow other teams' networks", "", "", FormInputKind::Preset(choices))
}

fn with_rights(action: WebUiAction, role: UserRole, tags: &[String], networks: &[String]) -> WebUiAction {
    let tags = FormField::new("Only VMs with these tags", "tags", " --tag ", FormInputKind::Words(tags.join(" ")));
    let networks =
        FormField::new("Only these networks", "networks", " --net ", FormInputKind::Words(networks.join(" ")));
    action
        .for_admins()
        .field("Role", "role", " --role ", FormInputKind::one_of(&["viewer", "operator", "admin"], &role.to_string()))
        .with(tags.hint(TAGS).if_emptied(" --all-vms"))
        .with(networks.hint(NETWORKS).if_emptied(" --all-networks"))
}
