//! VMware's VMX files: lines of `key = "value"`.

use std::collections::BTreeMap;

use super::{
    DescriptionError, DiskContent, SourceDisk, SourceNic, SourceVm,
    text::{self, is_true, number},
};

/// The buses of disks, in the order in which VMware's firmware tries them.
const BUSES: [&str; 4] = ["ide", "scsi", "sata", "nvme"];
/// The prefixes of devices that Pollux does not have.
const UNSUPPORTED: [(&str, &str); 7] = [
    ("floppy", "a floppy drive"),
    ("serial", "a serial port"),
    ("parallel", "a parallel port"),
    ("usb", "USB devices"),
    ("sound", "a sound card"),
    ("pcipassthru", "a PCI passthrough device"),
    ("sharedfolder", "shared folders"),
];

fn settings(text: &str) -> impl Iterator<Item = (String, &str)> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once('=')).map(|(key, value)| {
        let value = value.trim();
        let value = value.strip_prefix('"').map_or(value, |quoted| quoted.split('"').next().unwrap_or_default());
        (key.trim().to_ascii_lowercase(), value)
    })
}

pub(super) fn is_vmx(text: &str) -> bool {
    settings(text).any(|(key, _)| {
        matches!(key.as_str(), "config.version" | "virtualhw.version" | "memsize" | "encryption.keysafe")
    })
}

/// Undoes the escapes `|22` and `|0A`.
fn unescape(value: &str) -> String {
    let (mut bytes, mut parts) = (Vec::new(), value.split('|'));
    bytes.extend(parts.next().unwrap_or_default().bytes());
    for part in parts {
        match part.split_at_checked(2).and_then(|(digits, rest)| Some((u8::from_str_radix(digits, 16).ok()?, rest))) {
            Some((byte, rest)) => bytes.extend([byte].into_iter().chain(rest.bytes())),
            None => bytes.extend("|".bytes().chain(part.bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The position of a device such as `scsi0:1` among the disks.
fn disk_position(device: &str) -> Option<(usize, u32, u32)> {
    let (bus, address) = BUSES.iter().enumerate().find_map(|(bus, name)| Some((bus, device.strip_prefix(name)?)))?;
    let (controller, unit) = address.split_once(':')?;
    Some((bus, controller.parse().ok()?, unit.parse().ok()?))
}

pub(super) fn parse(text: &str) -> Result<SourceVm, DescriptionError> {
    let all: BTreeMap<String, String> = settings(text).map(|(key, value)| (key, unescape(value))).collect();
    let get = |key: &str| all.get(key).map_or("", String::as_str);
    if all.contains_key("encryption.keysafe") && !all.contains_key("memsize") {
        return Err(DescriptionError::Encrypted);
    }
    if get("guestos").starts_with("arm-") {
        return Err(DescriptionError::NotX86("an ARM VM".to_owned()));
    }
    let uefi = get("firmware").eq_ignore_ascii_case("efi");
    let mut vm = SourceVm {
        name: get("displayname").to_owned(),
        vcpus: Some(all.get("numvcpus").map_or(Ok(1), |count| number("numvcpus", count))?),
        memory_mib: all.get("memsize").map(|mib| number("memsize", mib)).transpose()?,
        uefi,
        secure_boot: uefi && is_true(get("uefi.secureboot.enabled")),
        tpm: is_true(get("vtpm.present")),
        windows: text::is_windows(get("guestos")),
        uuid: text::vmware_uuid(get("uuid.bios")),
        notes: get("annotation").to_owned(),
        running_marker: "{file}.lck".to_owned(),
        ..SourceVm::default()
    };
    if !get("checkpoint.vmstate").is_empty() {
        vm.skip("the memory of the suspended guest, which boots as after a power cut");
    }
    let (mut disks, mut nics) = (BTreeMap::new(), BTreeMap::new());
    let first = get("bios.hddorder").split(',').next().unwrap_or_default().trim();
    for device in all.iter().filter(|(_, value)| is_true(value)).filter_map(|(key, _)| key.strip_suffix(".present")) {
        let of = |setting: &str| get(&format!("{device}.{setting}"));
        if let Some(position) = disk_position(device) {
            let (kind, file) = (of("devicetype").to_ascii_lowercase(), of("filename"));
            if kind.contains("cdrom") || file.to_ascii_lowercase().ends_with(".iso") {
                if kind == "cdrom-image" && !file.is_empty() && file != "emptyBackingString" {
                    vm.skip(format!("the ISO {file}"));
                }
            } else if kind.contains("passthru") {
                vm.skip("a SCSI passthrough device");
            } else if !file.is_empty() {
                if of("sharing") == "multi-writer" {
                    vm.skip(format!("the sharing of {device} with other VMs"));
                }
                let disk = SourceDisk {
                    slot: device.to_owned(),
                    content: DiskContent::File(file.to_owned()),
                    ..SourceDisk::default()
                };
                disks.insert((!first.eq_ignore_ascii_case(device), position), disk);
            }
        } else if let Some(index) = device.strip_prefix("ethernet").and_then(|index| index.parse::<u32>().ok()) {
            let names = ["networkname", "dvs.portgroupid", "opaquenetwork.id", "vnet", "connectiontype"].map(of);
            let network = names.into_iter().find(|name| !name.is_empty()).unwrap_or("bridged").to_owned();
            let order = if of("addresstype") == "static" {
                ["address", "generatedaddress"]
            } else {
                ["generatedaddress", "address"]
            };
            let mac = order.into_iter().find_map(|setting| text::mac(of(setting)));
            vm.note_disconnected(of("startconnected").eq_ignore_ascii_case("false"), &network);
            nics.insert(index, SourceNic { network, mac, ..SourceNic::default() });
        } else if let Some((_, what)) = UNSUPPORTED.iter().find(|(prefix, _)| device.starts_with(prefix)) {
            vm.skip(*what);
        }
    }
    Ok(SourceVm { disks: disks.into_values().collect(), nics: nics.into_values().collect(), ..vm })
}
