//! Actions on images, on the default pool, and those that create a volume.

use std::collections::BTreeSet;

use pollux_api::ImageView;
use serde_json::json;

use super::{new_vm::IMAGE_EXTENSIONS, pool_fields::with_pools};
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::ClusterOverview,
    form_field::{FormInputKind, FormPreset},
};

pub(super) const NEW_DISK_BYTES: u64 = 32 << 30;

pub(crate) fn set_default_pool(overview: &ClusterOverview) -> WebUiAction {
    let present = overview.pools.iter().find(|pool| pool.is_default).map_or("", |pool| &pool.name);
    let others: BTreeSet<&str> = overview.pools.iter().map(|pool| pool.name.as_str()).chain([""]).collect();
    let preset = |name: &str| {
        let (label, word) = if name.is_empty() { ("any pool", "''") } else { (name, name) };
        FormPreset::new(label, format!(" --default-pool {word}"), json!({ "default_pool": name }))
    };
    let presets = [present].into_iter().chain(others.into_iter().filter(|name| *name != present)).map(preset);
    WebUiAction::new(
        "Default pool",
        "The default pool".into(),
        "POST /v1/cluster/settings".into(),
        "cluster set".into(),
    )
    .about("New disks go to the pools of this name, unless their user chooses others.")
    .submit("Save")
    .field("Pool", "", "", FormInputKind::Preset(presets.collect()))
    .for_admins()
}

pub(crate) fn add_image(overview: &ClusterOverview) -> WebUiAction {
    let action = WebUiAction::new("Add image", "Add an image".into(), "POST /v1/images".into(), "image add".into())
        .about("A cloud image or an installer is stored once, for any number of VMs.")
        .field("Name", "name", " ", FormInputKind::Name(String::new()))
        .field("File", "", " ", FormInputKind::File(IMAGE_EXTENSIONS))
        .field("Its VMs boot by UEFI", "uefi", " --firmware uefi", FormInputKind::Check)
        .field("Notes", "notes", " --notes ", FormInputKind::Text { required: false })
        .flow("addImage");
    with_pools(action, overview, "automatic", &[])
}

pub(crate) fn delete_image(ImageView { name, .. }: &ImageView) -> WebUiAction {
    let request = format!("DELETE /v1/images/{name}");
    WebUiAction::new("Delete", format!("Delete image {name}"), request, format!("image delete {name}"))
        .about("The VMs that were made from it keep their disks.")
        .destructive(name)
}

pub(crate) fn new_volume(overview: &ClusterOverview) -> WebUiAction {
    let action = WebUiAction::new("New volume", "New volume".into(), "POST /v1/volumes".into(), "volume create".into())
        .field("Name", "name", " ", FormInputKind::Name(String::new()))
        .field("Size", "size_bytes", " --size ", FormInputKind::Size { unit: 1, value: Some(NEW_DISK_BYTES) })
        .then_open("/volumes/{name}");
    with_pools(action, overview, "automatic", &[])
}

pub(crate) fn import_volume(overview: &ClusterOverview) -> WebUiAction {
    let request = "POST /v1/volumes/{name}/import".into();
    let action = WebUiAction::new("Import", "Import a disk image as a volume".into(), request, "volume import".into())
        .field("Name", "name", " ", FormInputKind::Name(String::new()))
        .field("File", "", " --from ", FormInputKind::File(IMAGE_EXTENSIONS))
        .flow("importVolume");
    with_pools(action, overview, "automatic", &[])
}
