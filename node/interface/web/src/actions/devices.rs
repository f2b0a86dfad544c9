//! Actions on a VM's disks, ISOs and NICs.

use std::collections::BTreeSet;

use pollux_api::{CreateNic, ImageKind, IsoView, NicModel, NicView, VmView, VolumeHealth};
use pollux_display::guard::mode_name;
use serde_json::json;

use super::{pool_fields::with_pools, storage::NEW_DISK_BYTES};
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::ClusterOverview,
    form_field::{FormField, FormInputKind},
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

/// By default, the new volume gets its replicas where the first disk has them, unless that lacks one.
pub(crate) fn add_disk(overview: &ClusterOverview, vm: &VmView) -> WebUiAction {
    let name = &vm.name;
    let first = vm.disks.first().and_then(|disk| overview.volume(&disk.volume));
    let healthy = first.filter(|volume| volume.health == VolumeHealth::Ready);
    let replicas = healthy.into_iter().flat_map(|volume| &volume.replicas);
    let pools: Vec<_> = replicas.filter(|replica| replica.in_sync).map(|replica| replica.place.as_str()).collect();
    let is_free = |new: &String| overview.volume(new).is_none();
    let proposed = (2..).map(|number| format!("{name:.30}-disk{number}")).find(is_free).unwrap_or_default();

    let action = WebUiAction::new(
        "Add disk",
        format!("Add a disk to {name}"),
        "POST /v1/volumes".into(),
        "volume create".into(),
    )
    .about(format!("The new volume is then attached, as by `pollux volume attach VOLUME --vm {name}`."))
    .body(json!({ "vm": name }))
    .field("Name of the volume", "name", " ", FormInputKind::Name(proposed))
    .field("Size", "size_bytes", " --size ", FormInputKind::Size { unit: 1, value: Some(NEW_DISK_BYTES) })
    .flow("addDisk");
    with_pools(action, overview, "automatic", &pools)
}

/// `None`: every volume is in use.
pub(crate) fn attach_disk(overview: &ClusterOverview, VmView { name, .. }: &VmView) -> Option<WebUiAction> {
    let free = free_volumes(overview);
    if free.is_empty() {
        return None;
    }
    let request = "POST /v1/volumes/{volume}/attach".into();
    let action =
        WebUiAction::new("Attach", format!("Attach a volume to {name}"), request, format!("volume attach --vm {name}"))
            .body(json!({ "vm": name }))
            .field("Volume", "volume", " ", FormInputKind::names(None, free))
            .field("As its first disk", "boot", " --boot", FormInputKind::Check);
    Some(action)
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

const ALLOWANCES: &str = "Any of `dhcp-server`, `router`, `tags`, `stp`, `any-mac`, `mac=ADDRESS` and `ip=ADDRESS`.";
const DECLARED_IPS: &str = "Other NICs can then not use them, and this one no others of their family.";

pub(crate) fn add_nic(overview: &ClusterOverview, VmView { name, .. }: &VmView) -> WebUiAction {
    let request = format!("POST /v1/vms/{name}/nics");
    let command = format!("vm nic add {name}");
    let action = WebUiAction::new("Add", format!("Add a NIC to {name}"), request, command);
    with_nic_fields(action.fixed(" "), overview, &CreateNic::default())
}

/// Changes NIC number `index` of `nics`, which are those of the next start. The command names them all.
pub(crate) fn edit_nic(
    overview: &ClusterOverview,
    VmView { name, .. }: &VmView,
    nics: &[CreateNic],
    index: usize,
) -> WebUiAction {
    let edited = &nics[index];
    let mac = edited.mac.as_deref().unwrap_or_default();
    let before: String = nics[..index].iter().map(nic_argument).collect();
    let after: String = nics[index + 1..].iter().map(nic_argument).collect();

    let command = format!("vm set {name}{before} --nic");
    let action = WebUiAction::new("Edit", format!("Change NIC {mac}"), format!("POST /v1/vms/{name}/set"), command)
        .about("The change applies at the next start. For a running guest, remove the NIC and add another.")
        .submit("Save")
        .body(json!({ "mac": mac }))
        .flow("editNic");
    with_nic_fields(action.fixed(" "), overview, edited).fixed(&format!(",mac={mac}{after}"))
}

/// The fields of a NIC, which start out with the values of `nic`.
fn with_nic_fields(action: WebUiAction, overview: &ClusterOverview, nic: &CreateNic) -> WebUiAction {
    let mut bridges = FormInputKind::names(None, bridges(overview));
    if !nic.bridge.is_empty() {
        bridges = bridges.preselect(&nic.bridge);
    }
    let trunk = FormInputKind::Setting(nic.trunk.clone().unwrap_or_default());
    let trunk = FormField::new("VLANs that the guest tags itself", "trunk", ",trunk=", trunk);
    let model = nic.model.map_or("virtio", model_name);
    action
        .field("Bridge", "bridge", "", bridges)
        .with(FormField::new(VLAN, "vlan", ",vlan=", FormInputKind::count_limit(nic.vlan.map(u64::from))))
        .with(FormField::new("MTU", "mtu", ",mtu=", FormInputKind::count_limit(nic.mtu.map(u64::from))).optional())
        .with(trunk.example("10-30,40").if_emptied(",trunk=none"))
        .field("Model", "model", ",model=", FormInputKind::one_of(&["virtio", "e1000e"], model))
}

const fn model_name(model: NicModel) -> &'static str {
    match model {
        NicModel::Virtio => "virtio",
        NicModel::E1000e => "e1000e",
    }
}

fn nic_argument(CreateNic { bridge, mac, mtu, vlan, trunk, model, guard, allow, ips }: &CreateNic) -> String {
    let options = [
        mac.as_ref().map(|mac| format!(",mac={mac}")),
        mtu.map(|mtu| format!(",mtu={mtu}")),
        vlan.map(|vlan| format!(",vlan={vlan}")),
        trunk.as_ref().map(|trunk| format!(",trunk={trunk}")),
        model.map(|model| format!(",model={}", model_name(model))),
        guard.map(|mode| format!(",guard={}", mode_name(mode))),
    ];
    let allow = allow.iter().flatten().map(|allowance| format!(",allow={allowance}"));
    let ips = ips.iter().flatten().map(|ip| format!(",ip={ip}"));
    format!(" --nic {bridge}{}", options.into_iter().flatten().chain(allow).chain(ips).collect::<String>())
}

/// `None` while the cluster has no guards.
pub(crate) fn set_guard(VmView { name, .. }: &VmView, NicView { mac, guard, .. }: &NicView) -> Option<WebUiAction> {
    let mode = FormInputKind::one_of(&["on", "count", "off"], mode_name(guard.as_ref()?.mode));
    let words = |label, name, flag| FormField::new(label, name, flag, FormInputKind::Words(String::new()));
    let request = format!("POST /v1/vms/{name}/nics/{mac}/set");
    let action = WebUiAction::new(
        "Guard",
        format!("Change the guard of NIC {mac}"),
        request,
        format!("vm nic set {name} {mac}"),
    )
    .about("The guard drops the frames in which the guest poses as others. The change applies immediately.")
    .submit("Save")
    .field("Mode", "guard", " --guard ", mode)
    .with(words("Allow", "allow", " --allow ").example("dhcp-server router").hint(ALLOWANCES))
    .with(words("Stop allowing", "deny", " --deny ").example("any-mac"))
    .with(words("Declare IP addresses", "add_ips", " --ip ").example("192.0.2.5").hint(DECLARED_IPS))
    .with(words("Remove IP addresses", "remove_ips", " --remove-ip ").example("192.0.2.6"));
    Some(action)
}

pub(crate) fn remove_nic(VmView { name, .. }: &VmView, NicView { mac, .. }: &NicView) -> WebUiAction {
    let request = format!("DELETE /v1/vms/{name}/nics/{mac}");
    let command = format!("vm nic remove {name} {mac}");
    WebUiAction::new("Remove", format!("Remove NIC {mac}"), request, command)
        .about("A running guest loses it immediately.")
}
