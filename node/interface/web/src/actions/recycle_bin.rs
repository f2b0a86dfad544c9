//! Actions on deleted VMs and volumes.

use pollux_api::{DeletedView, VolumeView};

use crate::{action_dialog::WebUiAction, cluster_view_model::ClusterOverview, form_field::FormInputKind};

/// `kind` is `vm` or `volume`.
pub(crate) fn undelete(kind: &str, name: &str) -> WebUiAction {
    let request = format!("POST /v1/deleted/{kind}s/{name}/undelete");
    WebUiAction::new("Undelete", format!("Bring {name} back"), request, format!("{kind} undelete {name}"))
        .field("Another name, if its own is taken", "name", " --as ", FormInputKind::Text { required: false })
        .for_admins()
}

pub(crate) fn purge_volume(DeletedView { id, name, vms, .. }: &DeletedView) -> WebUiAction {
    let request = format!("DELETE /v1/deleted/volumes/{id}");
    let with = if vms.is_empty() { String::new() } else { format!(", and deleted VM {} goes with it", vms.join(", ")) };
    WebUiAction::new("Purge", format!("Purge {name}"), request, format!("volume purge {id}"))
        .about(format!("This deleted volume loses its data now{with}. This cannot be undone."))
        .destructive(name)
}

/// What a dialog that deletes these volumes says about undoing that.
pub(crate) fn outlook<'a>(overview: &ClusterOverview, volumes: impl IntoIterator<Item = &'a VolumeView>) -> String {
    match volumes.into_iter().find_map(|volume| volume.undelete_obstacle(&overview.pools)) {
        Some(why) => format!("This cannot be undone, because {why}."),
        None => "It stays in the recycle bin for a day, unless its space is needed earlier.".to_owned(),
    }
}
