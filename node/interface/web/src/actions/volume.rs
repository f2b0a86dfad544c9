//! Actions on a volume and its replicas.

use pollux_api::{PoolView, ReplicaView, VolumeView};
use pollux_display::units::bytes;
use serde_json::json;

use super::pool_fields::pool_choice;
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::ClusterOverview,
    form_field::{FormField, FormInputKind, FormPreset},
};

/// A verb that has the same name in the API and on the command line.
fn verb(VolumeView { name, .. }: &VolumeView, label: &'static str, verb: &str) -> WebUiAction {
    let request = format!("POST /v1/volumes/{name}/{verb}");
    WebUiAction::new(label, format!("{label} volume {name}"), request, format!("volume {verb} {name}"))
}

/// The actions that apply to it now.
pub(crate) fn all(overview: &ClusterOverview, volume: &VolumeView) -> Vec<WebUiAction> {
    let mut actions = Vec::from_iter(migrate(overview, volume));
    if volume.image.is_some() {
        return actions;
    }
    actions.extend([grow(volume), rename(volume), settings(volume), verify(volume), export(overview, volume)]);
    if volume.vm.is_none() {
        actions.extend([attach(volume), delete(overview, volume)]);
    } else if !(volume.disc || volume.firmware || volume.tpm) {
        actions.push(detach(volume));
    }
    actions
}

fn pools_without<'a>(overview: &'a ClusterOverview, volume: &'a VolumeView) -> impl Iterator<Item = &'a PoolView> {
    overview.pools.iter().filter(|pool| volume.replicas.iter().all(|replica| replica.place != pool.place))
}

/// `None`: there is no other pool.
pub(crate) fn migrate(overview: &ClusterOverview, volume: &VolumeView) -> Option<WebUiAction> {
    pools_without(overview, volume).next()?;
    let keep = |label, args, hours: u64| FormPreset::new(label, args, json!({ "keep_ms": hours * 3_600_000 }));
    let keep = vec![keep("no", "", 0), keep("for an hour", " --keep 1h", 1), keep("for a day", " --keep 24h", 24)];
    let action = verb(volume, "Move", "move")
        .about(
            "One replica is copied to another pool and verified, and the old one is deleted. The guest keeps running.",
        )
        .field(
            "From",
            "from",
            " --from ",
            FormInputKind::names(None, volume.replicas.iter().map(|replica| &replica.place)),
        )
        .field("To", "to", " --to ", pool_choice(None, pools_without(overview, volume)))
        .field("Keep the old replica, to be able to go back", "", "", FormInputKind::Preset(keep))
        .field("Bandwidth limit in MB/s", "bandwidth", " --bandwidth ", FormInputKind::rate_limit(None));
    Some(action)
}

pub(crate) fn grow(volume: &VolumeView) -> WebUiAction {
    let size = bytes(volume.size_bytes);
    // A whole number, so that the unit is the same for all volumes.
    let next_gib = (volume.size_bytes + 1).next_multiple_of(1 << 30);
    verb(volume, "Grow", "grow")
        .about(format!("It has {size} now, and never shrinks. The guest has to grow its partitions itself."))
        .field("New size", "size_bytes", " --size ", FormInputKind::Size { unit: 1, value: Some(next_gib) })
}

fn rename(volume: &VolumeView) -> WebUiAction {
    verb(volume, "Rename", "rename")
        .field("New name", "name", " ", FormInputKind::Name(volume.name.clone()))
        .then_open("/volumes/{name}")
}

fn settings(volume: &VolumeView) -> WebUiAction {
    let serial = FormField::new("Serial number", "serial", " --serial ", FormInputKind::Setting(volume.serial.clone()));
    let action = verb(volume, "Edit", "set")
        .only_changes()
        .field("Replicas", "replicas", " --replicas ", FormInputKind::Count(Some(volume.wanted_replicas)))
        .with(serial.hint("It can change only while no VM runs with the volume."));
    if volume.vm.is_some() {
        return action;
    }
    let tags = FormField::new("Tags", "tags", " --tags ", FormInputKind::Words(volume.tags.join(" ")));
    action.with(tags.if_emptied(" --tags ''"))
}

fn verify(volume: &VolumeView) -> WebUiAction {
    let places = volume.replicas.iter().filter(|replica| replica.in_sync).map(|replica| &replica.place);
    verb(volume, "Verify", "verify")
        .about("Compares its replicas while the guest keeps running. The result appears on this page.")
        .field("Repair differences", "repair", " --repair", FormInputKind::Check)
        .field("Without a majority, repair from", "from", " --from ", FormInputKind::names(Some("none"), places))
        .for_admins()
}

fn export(overview: &ClusterOverview, volume: &VolumeView) -> WebUiAction {
    let label = format!("New file on {}", overview.cluster.answered_by);
    let path = FormField::new(&label, "path", " --to ", FormInputKind::Text { required: true });
    verb(volume, "Export", "export")
        .about("No VM may be running with it. The file is a qcow2 if its name says so, and otherwise raw.")
        .with(path.example("/srv/disk.qcow2"))
        .flow("job")
        .for_admins()
}

fn attach(volume: &VolumeView) -> WebUiAction {
    verb(volume, "Attach", "attach").field("To VM", "vm", " --vm ", FormInputKind::Text { required: true }).field(
        "As its first disk",
        "boot",
        " --boot",
        FormInputKind::Check,
    )
}

pub(crate) fn detach(volume: &VolumeView) -> WebUiAction {
    verb(volume, "Detach", "detach").about("The volume and its data stay. Unmount it in a running guest first.")
}

pub(crate) fn delete(overview: &ClusterOverview, volume: &VolumeView) -> WebUiAction {
    let VolumeView { name, generation, .. } = volume;
    let request = format!("DELETE /v1/volumes/{name}?generation={generation}");
    WebUiAction::new("Delete", format!("Delete volume {name}"), request, format!("volume delete {name}"))
        .about(super::recycle_bin::outlook(overview, [volume]))
        .destructive(name)
        .then_open("/storage#volumes")
}

/// `None`: there is no other pool.
pub(crate) fn add_replica(overview: &ClusterOverview, volume: &VolumeView) -> Option<WebUiAction> {
    pools_without(overview, volume).next()?;
    let name = &volume.name;
    let request = format!("POST /v1/volumes/{name}/replicas");
    let action = WebUiAction::new(
        "Add replica",
        format!("Add a replica to {name}"),
        request,
        format!("volume replica add {name}"),
    )
    .about("It is filled in the background, and protects the data once it is in sync.")
    .field("Pool", "pool", " ", pool_choice(None, pools_without(overview, volume)));
    Some(action)
}

pub(crate) fn remove_replica(
    VolumeView { name, .. }: &VolumeView,
    ReplicaView { place, .. }: &ReplicaView,
) -> WebUiAction {
    let request = format!("DELETE /v1/volumes/{name}/replicas/{place}");
    let command = format!("volume replica remove {name} {place}");
    WebUiAction::new("Remove", format!("Remove the replica in {place}"), request, command)
        .about("The volume then has one replica less, and none is rebuilt for it.")
        .destructive(name)
}
