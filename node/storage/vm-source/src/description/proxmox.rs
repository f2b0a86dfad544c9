//! The VM configuration of Proxmox VE (`qm.conf`): lines of `key: value`, followed by sections for snapshots.

mod rules;

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use super::{
    DescriptionError, DiskBus, DiskContent, DiskTrait, SourceDisk, SourceNic, SourceVm, StorageVolume,
    setting_rules::{NETWORK_BOOT, Setting},
    text::{self, is_true, number},
};

/// The buses of disks, in the order of the guest's disks if there is no boot order.
const BUSES: [&str; 4] = ["ide", "scsi", "virtio", "sata"];
/// A file with one of these keys, without its number, or with a disk is a VM's configuration.
const TYPICAL_KEYS: [&str; 8] = ["memory", "ostype", "smbios", "scsihw", "bootdisk", "vmgenid", "cores", "sockets"];

/// The lines of the current configuration.
fn current(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).take_while(|line| !line.starts_with('['))
}

fn settings(text: &str) -> impl Iterator<Item = (String, &str)> {
    let lines = current(text).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(':')).map(|(key, value)| (key.trim().to_ascii_lowercase(), value.trim()))
}

pub(super) fn is_proxmox(text: &str) -> bool {
    settings(text).any(|(key, _)| TYPICAL_KEYS.contains(&without_index(&key)) || BUSES.contains(&without_index(&key)))
}

fn without_index(key: &str) -> &str {
    key.trim_end_matches(|letter: char| letter.is_ascii_digit())
}

/// The options of a setting: `first,name=value,...`, with names in lower case.
struct Options<'a> {
    pairs: Vec<(String, &'a str)>,
}

impl<'a> Options<'a> {
    /// A value without a name has the name `default`.
    fn parse(text: &'a str, default: &'a str) -> Self {
        let parts = text.split(',').filter(|part| !part.trim().is_empty());
        let pairs = parts.map(|part| part.split_once('=').unwrap_or((default, part)));
        Self { pairs: pairs.map(|(name, value)| (name.trim().to_ascii_lowercase(), value.trim())).collect() }
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        self.pairs.iter().find(|(key, _)| key == name).map(|(_, value)| *value)
    }

    fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(is_true)
    }

    /// Finds a NIC's address. The name of that option is usually the model, so it is renamed for the rules.
    fn find_and_rename_mac(&mut self) -> Option<String> {
        for (name, value) in &mut self.pairs {
            if value.contains(':')
                && let Some(mac) = text::mac(value)
            {
                "macaddr".clone_into(name);
                return Some(mac);
            }
        }
        None
    }

    fn check(&self, vm: &mut SourceVm, prefix: &str) {
        let settings = self.pairs.iter().map(|(name, value)| Setting { key: format!("{prefix}.{name}"), value });
        vm.check_settings(settings, &[&rules::RULES]);
    }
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

    let uefi = get("bios").eq_ignore_ascii_case("ovmf");
    let windows = get("ostype").starts_with(['w', 'W']);
    let memory = Options::parse(get("memory"), "current").get("current");
    let smbios = Options::parse(get("smbios1"), "");
    let mut vm = SourceVm {
        name: get("name").to_owned(),
        vcpus: Some(vcpus(&all)?),
        memory_mib: Some(memory.map_or(Ok(512), |mib| number("memory", mib))?),
        uefi,
        secure_boot: uefi && Options::parse(get("efidisk0"), "file").is_on("pre-enrolled-keys"),
        tpm: all.contains_key("tpmstate0"),
        windows,
        uuid: smbios.get("uuid").and_then(text::uuid),
        tags: get("tags").split([';', ',', ' ']).filter(|tag| !tag.is_empty()).map(str::to_owned).collect(),
        notes: notes(text, &all),
        running_marker: "/run/qemu-server/{stem}.pid".to_owned(),
        ..SourceVm::default()
    };
    smbios.check(&mut vm, "smbios");
    vm.note_clock(all.get("localtime").map_or(windows, |value| is_true(value)));
    add_devices(&mut vm, &all)?;

    for section in text.lines().filter_map(|line| line.trim().strip_prefix('[')) {
        if section.eq_ignore_ascii_case("pending]") {
            vm.skip("its pending changes");
        } else if !section.starts_with("special:") {
            vm.skip("its snapshots");
        }
    }
    Ok(vm)
}

/// The setting `description`, or else the comments, in which Proxmox keeps a VM's notes.
fn notes(text: &str, all: &BTreeMap<String, &str>) -> String {
    let escaped = match all.get("description") {
        Some(description) => (*description).to_owned(),
        None => {
            let comments = current(text).filter_map(|line| line.strip_prefix('#'));
            comments.filter(|line| !line.starts_with("qmdump#")).collect::<Vec<_>>().join("\n")
        }
    };
    percent_decode_str(&escaped).decode_utf8_lossy().into_owned()
}

fn vcpus(all: &BTreeMap<String, &str>) -> Result<u32, DescriptionError> {
    let count = |key: &'static str| all.get(key).map(|count| number::<u32>(key, count)).transpose();
    // `smp` is the old name of `sockets`.
    let sockets = count("sockets")?.or(count("smp")?).unwrap_or(1);
    let cores = count("cores")?.unwrap_or(1);
    match count("vcpus")? {
        Some(0) | None => Ok(sockets.saturating_mul(cores)),
        Some(vcpus) => Ok(vcpus),
    }
}

/// Adds the disks and NICs, and checks all other settings.
fn add_devices(vm: &mut SourceVm, all: &BTreeMap<String, &str>) -> Result<(), DescriptionError> {
    let get = |key: &str| all.get(key).copied().unwrap_or_default();
    let boot = Options::parse(get("boot"), "legacy");
    let boot_order: Vec<_> = boot.get("order").unwrap_or(get("bootdisk")).split(';').collect();
    // The network is `net0` in an order, and `n` in the legacy form.
    if boot.get("order").or(boot.get("legacy")).is_some_and(|order| order.starts_with('n')) {
        vm.skip(NETWORK_BOOT);
    }

    let mut disks = BTreeMap::new();
    let mut nics = BTreeMap::new();
    for (key, value) in all {
        let kind = without_index(key);
        let index = key[kind.len()..].parse::<u32>().ok();
        if let Some(bus_index) = BUSES.iter().position(|bus| *bus == kind)
            && let Some(index) = index
        {
            let bus = match kind {
                "virtio" => DiskBus::Virtio,
                "scsi" if get("scsihw").starts_with("virtio") => DiskBus::VirtioScsi,
                _ => DiskBus::Emulated,
            };
            let rank = boot_order.iter().position(|device| device == key).unwrap_or(usize::MAX);
            let position = (bus_index, index);
            if let Some(disk) = disk(vm, key, value, bus) {
                disks.insert((rank, position), disk);
            }
        } else if kind == "net"
            && let Some(index) = index
        {
            nics.insert(index, nic(vm, value)?);
        } else if key != "smbios1" {
            vm.check_settings([Setting { key: key.clone(), value }], &[&rules::RULES]);
        }
    }

    vm.note_disk_order(disks.keys().map(|(_, position)| position));
    vm.disks = disks.into_values().collect();
    vm.nics = nics.into_values().collect();
    Ok(())
}

/// `None`: the drive is empty, a CD-ROM, or for cloud-init.
fn disk(vm: &mut SourceVm, slot: &str, value: &str, bus: DiskBus) -> Option<SourceDisk> {
    let options = Options::parse(value, "file");
    let volume = options.get("file").or(options.get("volume")).filter(|volume| !matches!(*volume, "none" | "cdrom"))?;
    let name = volume.trim_end_matches(".qcow2").trim_end_matches(".raw").trim_end_matches(".vmdk");
    if name.ends_with("-cloudinit") || name.ends_with(":cloudinit") {
        vm.skip("its cloud-init drive; disable cloud-init in the guest, or it may reset its network");
        return None;
    }
    if options.get("media") == Some("cdrom") {
        vm.skip(format!("the ISO {volume}"));
        return None;
    }

    options.check(vm, "disk");
    if options.is_on("ro") {
        vm.skip_disk_trait(slot, DiskTrait::ReadOnly);
    }
    if options.is_on("snapshot") {
        vm.skip_disk_trait(slot, DiskTrait::Nonpersistent);
    }
    if options.get("backup").is_some_and(|value| !is_true(value)) {
        vm.skip(format!("that {slot} is left out of backups"));
    }

    let content = match volume.split_once(':') {
        // An absolute path may have colons of its own.
        Some((storage, name)) if !volume.starts_with('/') => {
            DiskContent::Volume(StorageVolume { is_proxmox: true, storage: storage.to_owned(), name: name.to_owned() })
        }
        Some(_) | None => DiskContent::File(volume.to_owned()),
    };
    let has_format_extension = volume.ends_with(".qcow2") || volume.ends_with(".vmdk");
    let is_raw = options.get("format").map_or(!has_format_extension, |format| format == "raw");
    let serial = options.get("serial").map(|serial| percent_decode_str(serial).decode_utf8_lossy().into_owned());
    let size = options.get("size").and_then(disk_bytes);
    let is_shared = options.is_on("ro");
    Some(SourceDisk { slot: slot.to_owned(), content, size, is_raw, is_shared, bus, serial, ..SourceDisk::default() })
}

/// Parses a size such as `32G`.
fn disk_bytes(size: &str) -> Option<u64> {
    let digits = size.trim_end_matches(['K', 'M', 'G', 'T']);
    let power = ["", "K", "M", "G", "T"].iter().position(|unit| *unit == &size[digits.len()..])?;
    digits.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}

/// Parses `virtio=BC:24:11:00:00:01,bridge=vmbr0,tag=20`.
fn nic(vm: &mut SourceVm, value: &str) -> Result<SourceNic, DescriptionError> {
    let mut options = Options::parse(value, "model");
    let virtio = options.get("virtio").is_some() || options.get("model") == Some("virtio");
    let mac = options.find_and_rename_mac();
    options.check(vm, "net");

    let network = options.get("bridge").unwrap_or("user").to_owned();
    vm.note_disconnected(options.is_on("link_down"), &network);
    Ok(SourceNic {
        is_port_group: false,
        network,
        mac,
        vlan: options.get("tag").map(|tag| number("VLAN", tag)).transpose()?,
        trunk: options.get("trunks").map(|ids| ids.replace(';', ",")),
        // 1 stands for that of the bridge.
        mtu: options.get("mtu").and_then(|mtu| mtu.parse().ok()).filter(|mtu| *mtu > 1),
        virtio,
    })
}
