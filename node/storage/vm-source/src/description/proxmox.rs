//! The VM configuration of Proxmox VE (`qm.conf`): lines of `key: value`, followed by sections for snapshots.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use super::{
    DescriptionError, DiskBus, DiskContent, SourceDisk, SourceNic, SourceVm, StorageVolume,
    text::{self, number},
};

/// The buses of disks, in the order of the guest's disks if there is no boot order.
const BUSES: [&str; 4] = ["ide", "scsi", "virtio", "sata"];
/// The settings and devices that Pollux does not have, without their numbers.
const UNSUPPORTED: [(&str, &str); 9] = [
    ("hostpci", "a PCI passthrough device"),
    ("usb", "USB devices"),
    ("audio", "a sound card"),
    ("parallel", "a parallel port"),
    ("virtiofs", "shared folders"),
    ("args", "custom QEMU arguments"),
    ("hookscript", "a hook script"),
    ("affinity", "CPU pinning and NUMA tuning"),
    ("unused", "the disks that are not attached"),
];

/// The lines of the current configuration.
fn current(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).take_while(|line| !line.starts_with('['))
}

fn settings(text: &str) -> impl Iterator<Item = (String, &str)> {
    let lines = current(text).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(':')).map(|(key, value)| (key.trim().to_ascii_lowercase(), value.trim()))
}

pub(super) fn is_proxmox(text: &str) -> bool {
    settings(text)
        .any(|(key, _)| matches!(key.as_str(), "memory" | "ostype" | "smbios1" | "scsihw" | "bootdisk" | "vmgenid"))
}

/// The value of `name` in `first,name=value,...`. The first value may have the name `default`, or none.
fn option<'a>(value: &'a str, name: &str, default: &str) -> Option<&'a str> {
    value.split(',').find_map(|part| {
        let (key, value) = part.split_once('=').unwrap_or((default, part));
        key.trim().eq_ignore_ascii_case(name).then_some(value.trim())
    })
}

pub(super) fn parse(text: &str) -> Result<SourceVm, DescriptionError> {
    let all: BTreeMap<String, &str> = settings(text).collect();
    let get = |key: &str| all.get(key).copied().unwrap_or_default();
    if all.contains_key("rootfs") {
        return Err(DescriptionError::NotX86("a container".to_owned()));
    }
    if get("arch") == "aarch64" {
        return Err(DescriptionError::NotX86("an ARM VM".to_owned()));
    }
    let count = |key: &'static str| all.get(key).map(|count| number::<u32>(key, count)).transpose();
    let uefi = get("bios").eq_ignore_ascii_case("ovmf");
    let comments: Vec<_> =
        current(text).filter_map(|line| line.strip_prefix('#')).filter(|line| !line.starts_with("qmdump#")).collect();
    let notes = all.get("description").map_or_else(|| comments.join("\n"), |text| (*text).to_owned());
    let mut vm = SourceVm {
        name: get("name").to_owned(),
        vcpus: Some(
            count("vcpus")?.unwrap_or(count("sockets")?.unwrap_or(1).saturating_mul(count("cores")?.unwrap_or(1))),
        ),
        memory_mib: Some(
            all.get("memory")
                .and_then(|it| option(it, "current", "current"))
                .map_or(Ok(512), |it| number("memory", it))?,
        ),
        uefi,
        secure_boot: uefi && option(get("efidisk0"), "pre-enrolled-keys", "file") == Some("1"),
        tpm: all.contains_key("tpmstate0"),
        windows: get("ostype").starts_with(['w', 'W']),
        uuid: option(get("smbios1"), "uuid", "").and_then(text::uuid),
        tags: get("tags").split([';', ',', ' ']).filter(|tag| !tag.is_empty()).map(str::to_owned).collect(),
        notes: percent_decode_str(&notes).decode_utf8_lossy().into_owned(),
        running_marker: "/run/qemu-server/{stem}.pid".to_owned(),
        ..SourceVm::default()
    };
    let boot_order: Vec<_> = option(get("boot"), "order", "").unwrap_or(get("bootdisk")).split(';').collect();
    let (mut disks, mut nics) = (BTreeMap::new(), BTreeMap::new());
    for (key, value) in &all {
        let kind = key.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let index = key[kind.len()..].parse::<u32>().ok();
        if let Some(position) = BUSES.iter().position(|bus| *bus == kind).zip(index) {
            let bus = match kind {
                "virtio" => DiskBus::Virtio,
                "scsi" if get("scsihw").starts_with("virtio") => DiskBus::VirtioScsi,
                _ => DiskBus::Emulated,
            };
            let rank = boot_order.iter().position(|device| device == key).unwrap_or(usize::MAX);
            disks.extend(disk(&mut vm, key, value, bus).map(|disk| ((rank, position), disk)));
        } else if let Some(index) = index.filter(|_| kind == "net") {
            nics.insert(index, nic(&mut vm, value)?);
        } else if let Some((_, what)) = UNSUPPORTED.iter().find(|(name, _)| *name == kind) {
            vm.skip(*what);
        }
    }
    if all.contains_key("parent") {
        vm.skip("its snapshots");
    }
    Ok(SourceVm { disks: disks.into_values().collect(), nics: nics.into_values().collect(), ..vm })
}

fn disk(vm: &mut SourceVm, slot: &str, value: &str, bus: DiskBus) -> Option<SourceDisk> {
    let get = |name| option(value, name, "file");
    let volume = get("file").or(get("volume")).filter(|volume| !matches!(*volume, "none" | "cdrom"))?;
    if volume.contains("-cloudinit") {
        vm.skip("its cloud-init drive; disable cloud-init in the guest, or it may reset its network");
        return None;
    }
    if get("media") == Some("cdrom") {
        vm.skip(format!("the ISO {volume}"));
        return None;
    }
    let content = match volume.split_once(':').filter(|_| !volume.starts_with('/')) {
        Some((storage, name)) => {
            DiskContent::Volume(StorageVolume { is_proxmox: true, storage: storage.to_owned(), name: name.to_owned() })
        }
        None => DiskContent::File(volume.to_owned()),
    };
    let is_raw =
        get("format").map_or(!volume.ends_with(".qcow2") && !volume.ends_with(".vmdk"), |format| format == "raw");
    Some(SourceDisk {
        slot: slot.to_owned(),
        content,
        size: None,
        is_raw,
        bus,
        serial: get("serial").map(str::to_owned),
    })
}

/// Parses `virtio=BC:24:11:00:00:01,bridge=vmbr0,tag=20`.
fn nic(vm: &mut SourceVm, value: &str) -> Result<SourceNic, DescriptionError> {
    let get = |name| option(value, name, "model");
    if get("firewall") == Some("1") {
        vm.skip("the firewall rules");
    }
    let network = get("bridge").unwrap_or("user").to_owned();
    vm.note_disconnected(get("link_down") == Some("1"), &network);
    Ok(SourceNic {
        network,
        mac: value
            .split(',')
            .filter_map(|part| part.split_once('='))
            .filter(|(_, it)| it.contains(':'))
            .find_map(|(_, it)| text::mac(it)),
        vlan: get("tag").map(|tag| number("VLAN", tag)).transpose()?,
        trunk: get("trunks").map(|ids| ids.replace(';', ",")),
        // 1 stands for that of the bridge.
        mtu: get("mtu").and_then(|mtu| mtu.parse().ok()).filter(|mtu| *mtu > 1),
        virtio: get("virtio").is_some() || get("model") == Some("virtio"),
    })
}
