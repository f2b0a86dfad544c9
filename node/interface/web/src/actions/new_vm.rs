//! Creates a VM from an installer or a disk image. `assets/images.js` uploads the files.

use pollux_api::{INSTALL_MEMORY_MIB_DEFAULT, ImageView, Protection, WINDOWS_MEMORY_MIB_DEFAULT};
use serde_json::json;

use super::{
    devices::{VLAN, bridges, free_volumes},
    pool_fields::with_pools,
    vm::PROTECTIONS,
};
use crate::{
    action_dialog::WebUiAction,
    cluster_view_model::ClusterOverview,
    form_field::{FormInputKind, FormPreset},
};

const IMAGE: &str = "An installer (.iso), or the disk of a machine in one file (.qcow2, .vmdk, .vhdx, .vdi, .ova, \
                     .raw and others), which may be compressed. A cloud image has no password: use Add image on \
                     the Storage page, and its VMs get your SSH key.";
pub(super) const IMAGE_EXTENSIONS: &str =
    ".iso,.qcow2,.qcow,.qed,.vmdk,.vhd,.vhdx,.vdi,.hds,.raw,.img,.ova,.tar,.tgz,.gz,.xz,.zst,.bz2";
const DISK: &str = "Default: 32 GiB (Windows: 64 GiB), or the size of the image.";
const CLOUD_INIT: &str = "For cloud-init in a cloud image, which has no password.";
const ADDRESS: &str = "Such as `192.0.2.20/24,gw=192.0.2.1`. Empty: DHCP.";
const DRIVERS: &str = "Windows finds its disk only after Load driver from virtio-win.iso.";

pub(crate) fn new_vm(overview: &ClusterOverview) -> WebUiAction {
    let request = "POST /v1/installations".into();
    let command = "vm create --cpu graphical".into();
    let mut action = WebUiAction::new("New VM", "New VM".into(), request, command)
        .body(json!({ "vm": { "cpu": "graphical" } }))
        .submit("Create and start")
        .flow("newVm")
        .field("Name", "vm.name", " ", FormInputKind::Name(String::new()))
        .field_with_hint("Image", IMAGE, "", " --iso ", FormInputKind::File(IMAGE_EXTENSIONS));
    let free = free_volumes(overview);
    if !free.is_empty() {
        action = action.field("Or an existing ISO volume", "volume", " --iso ", FormInputKind::names(Some("—"), free));
    }
    let memory = FormInputKind::Size { unit: 1 << 20, value: Some(INSTALL_MEMORY_MIB_DEFAULT) };
    let action = action
        .field("System", "", "", systems("Linux or other, with BIOS"))
        .field_with_hint("Driver ISO, if needed", DRIVERS, "", " --iso ", FormInputKind::File(".iso"))
        .field("vCPUs", "vm.vcpus", " --vcpus ", FormInputKind::Count(Some(2)))
        .field("Memory", "vm.memory_mib", " --memory ", memory);
    with_placement(overview, action, "none")
}

/// `None`: there are no images.
pub(crate) fn from_image(overview: &ClusterOverview) -> Option<WebUiAction> {
    if overview.images.is_empty() {
        return None;
    }

    let preset = |image: &ImageView| {
        let body = json!({ "image": image.name, "expects_cloud_init": image.expects_cloud_init() });
        FormPreset::new(&image.name, format!(" --from {}", image.name), body)
    };
    let action =
        WebUiAction::new("New VM from image", "New VM from an image".into(), "POST /v1/vms".into(), "vm create".into())
            .submit("Create and start")
            .flow("fromImage")
            .route("POST /v1/images/{name}/vms")
            .field("Name", "vm.name", " ", FormInputKind::Name(String::new()))
            .field("Image", "", "", FormInputKind::Preset(overview.images.iter().map(preset).collect()))
            .field("System", "", "", systems("As the template, or else BIOS"))
            .field("vCPUs", "vm.vcpus", " --vcpus ", FormInputKind::Count(None))
            .field("Memory", "vm.memory_mib", " --memory ", FormInputKind::Size { unit: 1 << 20, value: None })
            .field_with_hint(
                "SSH public key",
                CLOUD_INIT,
                "cloud_init.ssh_keys.0",
                " --ssh-key /dev/fd/3 3<<< ",
                FormInputKind::Text { required: false },
            )
            .field_with_hint(
                "Static address",
                ADDRESS,
                "cloud_init.addresses.0",
                " --ip ",
                FormInputKind::Text { required: false },
            )
            .field(
                "User data for cloud-init",
                "cloud_init.user_data",
                " --cloud-init /dev/stdin <<< ",
                FormInputKind::Lines(String::new()),
            );
    Some(with_placement(overview, action, "as the template, or else none"))
}

fn with_placement(overview: &ClusterOverview, action: WebUiAction, no_network: &str) -> WebUiAction {
    let networks = bridges(overview).into_iter().map(|bridge| (bridge.clone(), bridge.clone()));
    let networks = networks.chain([(String::new(), no_network.into())]).collect();
    let hosts = FormInputKind::names(Some("automatic"), overview.schedulable_hosts().map(|node| &node.name));
    let action = action
        .field_with_hint("Disk", DISK, "disk_bytes", " --disk-size ", FormInputKind::Size { unit: 1, value: None })
        .field("If its host dies", "", "", protections())
        .field("Network", "vm.nics.0.bridge", " --nic ", FormInputKind::Choice(networks))
        .field(VLAN, "vm.nics.0.vlan", ",vlan=", FormInputKind::Count(None))
        .field("Host", "vm.node", " --node ", hosts);
    with_pools(action, overview, "automatic", &[]).field(
        "Tags",
        "vm.tags",
        " --tag ",
        FormInputKind::Words(String::new()),
    )
}

fn systems(default: &str) -> FormInputKind {
    let label = "Windows 11 or Server 2025: with a TPM and Secure Boot";
    let windows = FormPreset::new(label, " --windows", json!({ "vm": { "windows": true } }));
    FormInputKind::Preset(vec![
        FormPreset::new(default, "", json!({})),
        FormPreset::new("Linux or other, with UEFI", " --firmware uefi", json!({ "vm": { "firmware": "uefi" } })),
        windows.with_defaults(json!({ "vm.memory_mib": WINDOWS_MEMORY_MIB_DEFAULT >> 10 })),
        FormPreset::new(
            "Windows 10, or Server 2016 to 2022",
            " --windows --no-tpm --no-secure-boot",
            json!({ "vm": { "windows": true, "tpm": false, "secure_boot": false } }),
        )
        .with_defaults(json!({ "vm.memory_mib": WINDOWS_MEMORY_MIB_DEFAULT >> 10 })),
    ])
}

fn protections() -> FormInputKind {
    let preset = |(kind, label, name): &(Protection, &'static str, &str)| {
        FormPreset::new(label, format!(" --protect {name}"), json!({ "vm": { "protection": kind } }))
    };
    // The first is preselected.
    let default = FormPreset::new("The cluster's default: restart, if it can provide that", String::new(), json!({}));
    FormInputKind::Preset([default].into_iter().chain(PROTECTIONS.iter().map(preset)).collect())
}
