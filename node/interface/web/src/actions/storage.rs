//! Actions on images, and on volumes that no VM has.

use pollux_api::{ImageView, VolumeView};

use crate::action_dialog::WebUiAction;

pub(crate) fn delete_image(ImageView { name, .. }: &ImageView) -> WebUiAction {
    WebUiAction::new(
        "Delete",
        format!("Delete image {name}"),
        format!("DELETE /v1/images/{name}"),
        format!("image delete {name}"),
    )
    .about("The VMs that were made from it keep their disks.")
    .destructive(name)
}

pub(crate) fn delete_volume(VolumeView { name, generation, .. }: &VolumeView) -> WebUiAction {
    let request = format!("DELETE /v1/volumes/{name}?generation={generation}");
    WebUiAction::new("Delete", format!("Delete volume {name}"), request, format!("volume delete {name}"))
        .about("For one day, `pollux volume undelete` brings it back.")
        .destructive(name)
}
