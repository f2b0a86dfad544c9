//! A new VM, of an installer or of a disk image. `assets/images.js` sends the files.

use pollux_api::{INSTALL_MEMORY_MIB_DEFAULT, Protection, WINDOWS_MEMORY_MIB_DEFAULT};
use serde_json::json;

use super::{
    devices::{VLAN, bridges, free_volumes},
    vm::PROTECTIONS,
};
use crate::{
    action::{Action, Input, Preset},
    overview::Overview,
};

const IMAGE: &str = "An installer (.iso), or the disk of a machine (.qcow2, .vmdk, .ova, .vhd, .raw). A cloud image has no password: it needs \
                     `pollux vm create --image` with `--ssh-key`.";
const DRIVERS: &str = "Windows finds its disk only after Load driver from virtio-win.iso.";

pub(crate) fn new_vm(overview: &Overview) -> Action {
    let mut action = Action::new("New VM", "New VM".into(), "POST /v1/installations".into(), "vm create".into())
        .submit("Create and start")
        .flow("newVm")
        .field("Name", "vm.name", " ", Input::Name(String::new()))
        .explained("Image", IMAGE, "", " --iso ", Input::File(".iso,.qcow2,.vmdk,.ova,.vhd,.raw,.img"));
    let free = free_volumes(overview);
    if !free.is_empty() {
        action = action.field("Or a disc that the cluster has", "volume", " --iso ", Input::names(Some("—"), free));
    }
    let networks = bridges(overview).into_iter().map(|bridge| (bridge.clone(), bridge.clone()));
    let networks = networks.chain([(String::new(), "none".into())]).collect();
    let memory = Input::Size { unit: 1 << 20, value: Some(INSTALL_MEMORY_MIB_DEFAULT) };
    action
        .field("System", "", "", systems())
        .explained("Disc with drivers, if it needs one", DRIVERS, "", " --iso ", Input::File(".iso"))
        .field("Processors", "vm.vcpus", " --vcpus ", Input::Count(Some(2)))
        .field("Memory in GiB", "vm.memory_mib", " --memory ", memory)
        .explained(
            "Disk in GiB",
            "Empty: 32, for Windows 64, or the image's size.",
            "disk_bytes",
            " --disk-size ",
            Input::Size { unit: 1, value: None },
        )
        .field("If its host dies", "", "", protections())
        .field("Network", "vm.nics.0.bridge", " --nic ", Input::Choice(networks))
        .field(VLAN, "vm.nics.0.vlan", ",vlan=", Input::Count(None))
}

fn systems() -> Input {
    let windows = Preset::new(
        "Windows 11 or Server 2025: with a TPM and Secure Boot",
        " --windows",
        json!({ "vm": { "windows": true } }),
    );
    Input::Preset(vec![
        Preset::new("Linux or another, by BIOS", "", json!({})),
        Preset::new("Linux or another, by UEFI", " --firmware uefi", json!({ "vm": { "firmware": "uefi" } })),
        windows.proposing(json!({ "vm.memory_mib": WINDOWS_MEMORY_MIB_DEFAULT >> 10 })),
    ])
}

fn protections() -> Input {
    let preset = |(kind, label, name): &(Protection, &'static str, &str)| {
        let words = if *kind == Protection::None { String::new() } else { format!(" --protect {name}") };
        Preset::new(label, words, json!({ "vm": { "protection": kind } }))
    };
    Input::Preset(PROTECTIONS.iter().rev().map(preset).collect())
}
