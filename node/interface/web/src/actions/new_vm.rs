//! Creates a VM from an installer or a disk image. `assets/images.js` uploads the files.

use pollux_api::{INSTALL_MEMORY_MIB_DEFAULT, Protection, WINDOWS_MEMORY_MIB_DEFAULT};
use serde_json::json;

use super::{
    devices::{VLAN, bridges, free_volumes},
    vm::PROTECTIONS,
};
use crate::{
    action_dialog::{FormInputKind, FormPreset, WebUiAction},
    cluster_view_model::ClusterOverview,
};

const IMAGE: &str = "An installer (.iso), or the disk of a machine (.qcow2, .vmdk, .ova, .vhd, .raw). A cloud image has no password: it needs \
                     `pollux vm create --image` with `--ssh-key`.";
const DISK: &str = "Default: 32 GiB (Windows: 64 GiB), or the size of the image.";
const DRIVERS: &str = "Windows finds its disk only after Load driver from virtio-win.iso.";

pub(crate) fn new_vm(overview: &ClusterOverview) -> WebUiAction {
    let (request, command) = ("POST /v1/installations".into(), "vm create --cpu graphical".into());
    let mut action = WebUiAction::new("New VM", "New VM".into(), request, command)
        .body(json!({ "vm": { "cpu": "graphical" } }))
        .submit("Create and start")
        .flow("newVm")
        .field("Name", "vm.name", " ", FormInputKind::Name(String::new()))
        .field_with_hint("Image", IMAGE, "", " --iso ", FormInputKind::File(".iso,.qcow2,.vmdk,.ova,.vhd,.raw,.img"));
    let free = free_volumes(overview);
    if !free.is_empty() {
        action = action.field("Or an existing ISO volume", "volume", " --iso ", FormInputKind::names(Some("—"), free));
    }
    let networks = bridges(overview).into_iter().map(|bridge| (bridge.clone(), bridge.clone()));
    let networks = networks.chain([(String::new(), "none".into())]).collect();
    let memory = FormInputKind::Size { unit: 1 << 20, value: Some(INSTALL_MEMORY_MIB_DEFAULT) };
    action
        .field("System", "", "", systems())
        .field_with_hint("Driver ISO, if needed", DRIVERS, "", " --iso ", FormInputKind::File(".iso"))
        .field("vCPUs", "vm.vcpus", " --vcpus ", FormInputKind::Count(Some(2)))
        .field("Memory in GiB", "vm.memory_mib", " --memory ", memory)
        .field_with_hint(
            "Disk in GiB",
            DISK,
            "disk_bytes",
            " --disk-size ",
            FormInputKind::Size { unit: 1, value: None },
        )
        .field("If its host dies", "", "", protections())
        .field("Network", "vm.nics.0.bridge", " --nic ", FormInputKind::Choice(networks))
        .field(VLAN, "vm.nics.0.vlan", ",vlan=", FormInputKind::Count(None))
}

fn systems() -> FormInputKind {
    let label = "Windows 11 or Server 2025: with a TPM and Secure Boot";
    let windows = FormPreset::new(label, " --windows", json!({ "vm": { "windows": true } }));
    FormInputKind::Preset(vec![
        FormPreset::new("Linux or other, with BIOS", "", json!({})),
        FormPreset::new("Linux or other, with UEFI", " --firmware uefi", json!({ "vm": { "firmware": "uefi" } })),
        windows.with_defaults(json!({ "vm.memory_mib": WINDOWS_MEMORY_MIB_DEFAULT >> 10 })),
    ])
}

fn protections() -> FormInputKind {
    let preset = |(kind, label, name): &(Protection, &'static str, &str)| {
        let args = if *kind == Protection::None { String::new() } else { format!(" --protect {name}") };
        FormPreset::new(label, args, json!({ "vm": { "protection": kind } }))
    };
    FormInputKind::Preset(PROTECTIONS.iter().rev().map(preset).collect())
}
