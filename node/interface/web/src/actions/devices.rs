//! Actions on a VM's disks, ISOs and NICs.

use std::collections::BTreeSet;

use pollux_api::{DiskView, ImageKind, IsoView, NicView, VmView, VolumeHealth};
use serde_json::json;

use crate::{
    action_dialog::{FormInputKind, WebUiAction},
    cluster_view_model::ClusterOverview,
};

/// The drives of a VM with a screen.
const DRIVES: usize = 2;
pub(super) const VLAN: &str = "VLAN, if any";

/// The bridges of all hosts.
pub(super) fn bridges(overview: &ClusterOverview) -> BTreeSet<&String> {
    overview.cluster.nodes.iter().filter(|node| !node.witness).flat_map(|node| &node.bridges).collect()
}

/// Volumes that could be inserted: the cluster does not track which came from an ISO.
pub(super) fn free_volumes(overview: &ClusterOverview) -> Vec<&String> {
    let usable =
        overview.volumes.iter().filter(|volume| matches!(volume.health, VolumeHealth::Ready | VolumeHealth::Degraded));
    usable
        .filter(|volume| volume.vm.is_none() && volume.image.is_none() && !volume.incomplete)
        .map(|volume| &volume.name)
        .collect()
}

pub(crate) fn grow(DiskView { volume, size_bytes, .. }: &DiskView) -> WebUiAction {
    let request = format!("POST /v1/volumes/{volume}/grow");
    let command = format!("volume grow {volume}");
    WebUiAction::new("Grow", format!("Grow {volume}"), request, command)
        .about("A volume never shrinks. The guest has to grow its partitions itself.")
        .field("New size", "size_bytes", " --size ", FormInputKind::Size { unit: 1, value: Some(*size_bytes) })
}

/// The new volume gets its replicas where the first disk has them. `None`: there is no such disk.
pub(crate) fn add_disk(overview: &ClusterOverview, vm: &VmView) -> Option<WebUiAction> {
    let name = &vm.name;
    let first = &vm.disks.first()?.volume;
    let first = overview.volumes.iter().find(|volume| volume.name == *first)?;
    let pools: Vec<_> =
        first.replicas.iter().filter(|replica| replica.in_sync).map(|replica| replica.place.as_str()).take(3).collect();
    let is_free = |new: &String| overview.volumes.iter().all(|volume| volume.name != *new);
    let proposed = (2..).map(|number| format!("{name:.30}-disk{number}")).find(is_free)?;

    let pool_flags: String = pools.iter().map(|pool| format!(" --pool {pool}")).collect();
    let command = format!("volume create{pool_flags}");
    let action = WebUiAction::new("Add disk", format!("Add a disk to {name}"), "POST /v1/volumes".into(), command)
        .about(format!("The new volume is then attached, as by `pollux volume attach VOLUME --vm {name}`."))
        .body(json!({ "pools": pools, "vm": name }))
        .field("Name of the volume", "name", " ", FormInputKind::Name(proposed))
        .field("Size", "size_bytes", " --size ", FormInputKind::Size { unit: 1, value: Some(32 << 30) });
    Some(action.flow("addDisk"))
}

/// `None`: its drives are full.
pub(crate) fn insert(overview: &ClusterOverview, vm: &VmView) -> Option<WebUiAction> {
    if vm.discs.len() >= DRIVES {
        return None;
    }

    let name = &vm.name;
    let free = free_volumes(overview);
    let request = format!("POST /v1/vms/{name}/insert");
    let command = format!("vm insert {name}");
    let mut action = WebUiAction::new("Insert", format!("Insert an ISO into {name}"), request, command)
        .field("ISO image", "", " ", FormInputKind::File(".iso"))
        .flow("insert");
    if !free.is_empty() {
        action = action.field("Or an existing ISO volume", "volume", " ", FormInputKind::names(Some("—"), free));
    }
    let stored: Vec<_> =
        overview.images.iter().filter(|image| image.kind == ImageKind::Iso).map(|image| &image.name).collect();
    if !stored.is_empty() {
        action = action.field("Or a stored image", "image", " ", FormInputKind::names(Some("—"), stored));
    }
    Some(action)
}

pub(crate) fn eject(VmView { name, .. }: &VmView, IsoView { volume, .. }: &IsoView) -> WebUiAction {
    let request = format!("POST /v1/vms/{name}/eject");
    let command = format!("vm eject {name} {volume}");
    WebUiAction::new("Eject", format!("Eject {volume}"), request, command)
        .about("Its volume is kept, for use by another VM.")
        .body(json!({ "volume": volume }))
        .field("Even if the guest has locked the tray", "force", " --force", FormInputKind::Check)
}

pub(crate) fn add_nic(overview: &ClusterOverview, VmView { name, .. }: &VmView) -> WebUiAction {
    let request = format!("POST /v1/vms/{name}/nics");
    let command = format!("vm nic add {name}");
    WebUiAction::new("Add", format!("Add a NIC to {name}"), request, command)
        .field("Bridge", "bridge", " ", FormInputKind::names(None, bridges(overview)))
        .field(VLAN, "vlan", ",vlan=", FormInputKind::Count(None))
}

pub(crate) fn remove_nic(VmView { name, .. }: &VmView, NicView { mac, .. }: &NicView) -> WebUiAction {
    let request = format!("DELETE /v1/vms/{name}/nics/{mac}");
    let command = format!("vm nic remove {name} {mac}");
    WebUiAction::new("Remove", format!("Remove NIC {mac}"), request, command)
        .about("A running guest loses it immediately.")
}
