//! Actions on deleted VMs and volumes.

use crate::{action_dialog::WebUiAction, form_field::FormInputKind};

/// `kind` is `vm` or `volume`.
pub(crate) fn undelete(kind: &str, name: &str) -> WebUiAction {
    let request = format!("POST /v1/deleted/{kind}s/{name}/undelete");
    WebUiAction::new("Undelete", format!("Bring {name} back"), request, format!("{kind} undelete {name}"))
        .field("Another name, if its own is taken", "name", " --as ", FormInputKind::Text { required: false })
        .for_admins()
}

pub(crate) fn purge_volume(name: &str) -> WebUiAction {
    let request = format!("DELETE /v1/deleted/volumes/{name}");
    WebUiAction::new("Purge", format!("Purge {name}"), request, format!("volume purge {name}"))
        .about("All deleted volumes of this name lose their data now. This cannot be undone.")
        .destructive(name)
}
