//! libvirt's domain XML, which virt-v2v writes, too.

mod rules;

use pollux_image::xml::Element;

use super::{
    BackingChain, DescriptionError, DiskBus, DiskContent, DiskTrait, SourceDisk, SourceNic, SourceVm, StorageVolume,
    setting_rules::{FLOPPY, NETWORK_BOOT, xml_settings},
    text::{self, is_true, number},
};

/// Parts of the paths of UEFI firmware, in lower case.
const UEFI_LOADERS: [&str; 3] = ["ovmf", "edk2", "efi"];
/// Parts of the paths of a BIOS.
const BIOS_LOADERS: [&str; 2] = ["bios", "hvmloader"];

pub(super) fn parse(domain: &Element) -> Result<SourceVm, DescriptionError> {
    let os = domain.child("os");
    let devices = domain.child("devices");
    check_x86(os)?;

    let name = domain.child("name").text().to_owned();
    let mut vm = SourceVm {
        running_marker: format!("/run/libvirt/qemu/{name}.pid"),
        hibernation_marker: format!("/var/lib/libvirt/qemu/save/{name}.save"),
        name,
        vcpus: Some(vcpus(domain)?),
        memory_mib: memory_mib(domain)?,
        tpm: devices.child("tpm").exists(),
        windows: is_windows(domain),
        uuid: text::uuid(domain.child("uuid").text()),
        notes: [domain.child("title").text(), domain.child("description").text()].join("\n").trim().to_owned(),
        ..SourceVm::default()
    };
    set_firmware(&mut vm, os);
    let clock = domain.child("clock");
    let is_local_time =
        matches!(clock.attribute("offset"), "localtime" | "timezone") || clock.attribute("basis") == "localtime";
    vm.note_clock(is_local_time);

    let has_virtio_scsi = has_only_virtio_scsi(devices);
    for disk in disks_in_boot_order(&mut vm, devices) {
        add_disk(&mut vm, disk, has_virtio_scsi);
    }
    let mut interfaces: Vec<_> = devices.all("interface").collect();
    // The guest numbers its NICs in this order.
    if interfaces.iter().all(|interface| pci_address(interface).is_some()) {
        interfaces.sort_by_key(|interface| pci_address(interface));
    }
    for interface in interfaces {
        add_nic(&mut vm, interface)?;
    }

    if os.child("boot").attribute("dev") == "network" {
        vm.skip(NETWORK_BOOT);
    }
    if !matches!(domain.attribute("id"), "" | "-1") {
        let risk = "the description was saved while the VM was running; a copy of a running VM is torn";
        vm.warnings.push(risk.to_owned());
        vm.risks.insert(risk.to_owned());
    }
    vm.check_settings(xml_settings(domain), &[&rules::RULES]);
    Ok(vm)
}

fn check_x86(os: &Element) -> Result<(), DescriptionError> {
    if os.child("type").text() == "exe" {
        return Err(DescriptionError::NotX86("a container".to_owned()));
    }
    let architecture = os.child("type").attribute("arch");
    if !matches!(architecture, "" | "x86_64" | "i686" | "i386") {
        return Err(DescriptionError::NotX86(format!("a VM for {architecture:.32}")));
    }
    Ok(())
}

/// The vCPUs that the VM starts with: `current` if it is given, or else the maximum.
fn vcpus(domain: &Element) -> Result<u32, DescriptionError> {
    let vcpu = domain.child("vcpu");
    match [vcpu.attribute("current"), vcpu.text()].into_iter().find(|count| !count.is_empty()) {
        Some(count) => number("vcpu", count),
        None => Ok(1),
    }
}

/// True if the metadata names Windows, or the VM has Hyper-V enlightenments.
fn is_windows(domain: &Element) -> bool {
    let systems = domain.child("metadata").named("os");
    let has_windows_id = systems.iter().any(|system| system.attribute("id").contains("microsoft.com/win"));
    has_windows_id || !domain.child("features").child("hyperv").children.is_empty()
}

/// True if there are SCSI controllers, and all of them are virtio.
fn has_only_virtio_scsi(devices: &Element) -> bool {
    let mut scsi = devices.all("controller").filter(|controller| controller.attribute("type") == "scsi").peekable();
    scsi.peek().is_some() && scsi.all(|controller| controller.attribute("model").starts_with("virtio"))
}

fn set_firmware(vm: &mut SourceVm, os: &Element) {
    let loader = os.child("loader");
    let path = loader.text().to_ascii_lowercase();
    let has_any = |text: &str, parts: &[&str]| parts.iter().any(|part| text.contains(part));
    vm.uefi =
        os.attribute("firmware") == "efi" || loader.attribute("type") == "pflash" || has_any(&path, &UEFI_LOADERS);
    if !vm.uefi {
        if !path.is_empty() && !has_any(&path, &BIOS_LOADERS) {
            vm.skip(format!("its firmware {}; if that is UEFI, add --firmware uefi", loader.text()));
        }
        return;
    }

    let feature = |name| {
        let feature = os.child("firmware").all("feature").find(|feature| feature.attribute("name") == name);
        feature.map(|feature| is_true(feature.attribute("enabled")))
    };
    // A firmware that is capable of Secure Boot enforces it only with keys, which the template of its variables has.
    let template = os.child("nvram").attribute("template").to_ascii_lowercase();
    let has_keys = has_any(&template, &[".ms.", "-ms-", "secboot"]) || has_any(&path, &[".ms.", "-ms-"]);
    vm.secure_boot = feature("secure-boot") != Some(false) && feature("enrolled-keys").unwrap_or(has_keys);

    let is_capable = is_true(loader.attribute("secure")) || feature("secure-boot") == Some(true);
    if is_capable && !vm.secure_boot && template.is_empty() && feature("enrolled-keys").is_none() {
        vm.skip("Secure Boot, if it was on; the description does not say whether its firmware has keys");
    }
}

/// The memory without the NVDIMMs, which libvirt includes in the total.
fn memory_mib(domain: &Element) -> Result<Option<u64>, DescriptionError> {
    let sizes = ["memory", "currentmemory"].map(|name| domain.child(name));
    let Some(size) = sizes.into_iter().find(|size| size.exists()) else { return Ok(None) };

    let mut total = bytes(size)?;
    for device in domain.child("devices").all("memory") {
        if matches!(device.attribute("model"), "nvdimm" | "virtio-pmem") {
            let rest = total.saturating_sub(bytes(device.child("target").child("size"))?);
            // libvirt corrects a total that leaves the devices out.
            if rest > 0 {
                total = rest;
            }
        }
    }
    Ok(Some(text::mib(total)))
}

fn bytes(size: &Element) -> Result<u64, DescriptionError> {
    let unit = size.attribute("unit").to_ascii_lowercase();
    let power = match unit.chars().next() {
        Some('b') => 0,
        Some('k') | None => 1,
        Some('m') => 2,
        Some('g') => 3,
        Some('t') => 4,
        Some(_) => return Err(DescriptionError::value("unit of memory", &unit)),
    };
    // `MB` is decimal, but `M` and `MiB` are not.
    let base: u64 = if unit.len() == 2 { 1000 } else { 1024 };
    Ok(number::<u64>("memory", size.text())?.saturating_mul(base.pow(power)))
}

/// Disks without a boot order follow as libvirt sorts them: by the first appearance of their bus, then by their target.
fn disks_in_boot_order<'a>(vm: &mut SourceVm, devices: &'a Element) -> Vec<&'a Element> {
    let mut buses = Vec::new();
    let mut disks = Vec::new();
    for disk in devices.all("disk") {
        let target = disk.child("target").attribute("dev");
        let bus = (disk.child("target").attribute("bus"), target.get(..2));
        // There are only a few, unless the description is hostile.
        if !buses.contains(&bus) && buses.len() < 16 {
            buses.push(bus);
        }
        let order = disk.child("boot").attribute("order").parse().unwrap_or(u32::MAX);
        let bus_index = buses.iter().position(|other| *other == bus);
        // The length comes first, so that `sdz` sorts before `sdaa`.
        let position = (bus_index, target.len(), target);
        disks.push((order, position, disk));
    }

    disks.sort_by_key(|(order, position, _)| (*order, *position));
    let hard_disks = disks.iter().filter(|(.., disk)| !matches!(disk.attribute("device"), "cdrom" | "floppy"));
    vm.note_disk_order(hard_disks.map(|(_, position, _)| position));
    disks.into_iter().map(|(.., disk)| disk).collect()
}

/// The bus, slot and function of a device.
fn pci_address(device: &Element) -> Option<Vec<u32>> {
    let address = device.child("address");
    let number = |name| u32::from_str_radix(address.attribute(name).trim_start_matches("0x"), 16).ok();
    ["bus", "slot", "function"].into_iter().map(number).collect()
}

fn backing_chain(disk: &Element) -> BackingChain {
    let mut paths = Vec::new();
    let mut store = disk.child("backingstore");
    while store.child("source").exists() {
        paths.push(source_path(store).unwrap_or_default().to_owned());
        store = store.child("backingstore");
    }
    // An empty element ends the chain.
    BackingChain { paths, is_complete: store.exists() }
}

/// The file or device of a disk or a backing store.
fn source_path(store: &Element) -> Option<&str> {
    ["file", "dev"].into_iter().map(|name| store.child("source").attribute(name)).find(|path| !path.is_empty())
}

fn add_disk(vm: &mut SourceVm, disk: &Element, has_virtio_scsi: bool) {
    let source = disk.child("source");
    match disk.attribute("device") {
        "cdrom" => {
            let names = ["file", "dev", "volume", "name"].map(|name| source.attribute(name));
            if let Some(name) = names.into_iter().find(|name| !name.is_empty()) {
                vm.skip(format!("the ISO {name}"));
            }
            return;
        }
        "floppy" => return vm.skip(FLOPPY),
        _ => {}
    }

    let slot = disk.child("target").attribute("dev").to_owned();
    note_disk_traits(vm, disk, &slot);

    let bus = match disk.child("target").attribute("bus") {
        "virtio" => DiskBus::Virtio,
        "" if slot.starts_with("vd") => DiskBus::Virtio,
        "scsi" if has_virtio_scsi => DiskBus::VirtioScsi,
        _ => DiskBus::Emulated,
    };
    let serial = disk.child("serial").text();
    vm.disks.push(SourceDisk {
        slot,
        content: disk_content(disk),
        size: None,
        // libvirt does not probe: without a format the disk is raw.
        is_raw: matches!(disk.child("driver").attribute("type"), "" | "raw"),
        is_shared: disk.child("shareable").exists() || disk.child("readonly").exists(),
        bus,
        serial: if serial.is_empty() { None } else { Some(serial.to_owned()) },
        backing_chain: backing_chain(disk),
    });
}

fn note_disk_traits(vm: &mut SourceVm, disk: &Element, slot: &str) {
    if disk.child("shareable").exists() {
        vm.skip_disk_trait(slot, DiskTrait::Shared);
    }
    if disk.child("readonly").exists() {
        vm.skip_disk_trait(slot, DiskTrait::ReadOnly);
    }
    if disk.child("transient").exists() {
        vm.skip_disk_trait(slot, DiskTrait::Nonpersistent);
    }
    if !matches!(disk.child("blockio").attribute("logical_block_size"), "" | "512") {
        vm.skip_disk_trait(slot, DiskTrait::LargeSectors);
    }
}

fn disk_content(disk: &Element) -> DiskContent {
    let unavailable = |reason: &str| DiskContent::Unavailable(reason.to_owned());
    if !disk.named("encryption").is_empty() {
        return unavailable("it is encrypted");
    }
    if !disk.named("slices").is_empty() {
        return unavailable("it is only a slice of its file");
    }
    if let Some(path) = source_path(disk) {
        return DiskContent::File(path.to_owned());
    }

    let source = disk.child("source");
    let pool = source.attribute("pool");
    if !pool.is_empty() {
        let name = source.attribute("volume").to_owned();
        return DiskContent::Volume(StorageVolume { is_proxmox: false, storage: pool.to_owned(), name });
    }
    if source.attribute("protocol") == "rbd"
        && !source.child("snapshot").exists()
        && let Some((pool, image)) = source.attribute("name").rsplit_once('/')
    {
        return DiskContent::Rbd { pool: pool.to_owned(), image: image.to_owned() };
    }
    match source.attribute("protocol") {
        "" => unavailable("it has no file"),
        protocol => unavailable(&format!("it is on {protocol}; map it to a device or export it")),
    }
}

fn add_nic(vm: &mut SourceVm, interface: &Element) -> Result<(), DescriptionError> {
    let source = interface.child("source");
    let names = ["network", "bridge", "dev"].map(|name| source.attribute(name));
    let network = names.into_iter().find(|name| !name.is_empty()).unwrap_or(interface.attribute("type")).to_owned();
    vm.note_disconnected(interface.child("link").attribute("state") == "down", &network);
    if interface.child("boot").attribute("order") == "1" {
        vm.skip(NETWORK_BOOT);
    }

    let port_group = source.attribute("portgroup");
    if !port_group.is_empty() {
        vm.skip(format!(
            "the port group {port_group:?} of the network {network:?}; if it has a VLAN, give that with --net"
        ));
    }

    let vlan = interface.child("vlan");
    let is_trunk = is_true(vlan.attribute("trunk")) || vlan.all("tag").count() > 1;
    let (untagged, tagged): (Vec<_>, Vec<_>) =
        vlan.all("tag").partition(|tag| !is_trunk || tag.attribute("nativemode") == "untagged");
    let trunk: Vec<_> = tagged.iter().map(|tag| tag.attribute("id")).collect();
    vm.nics.push(SourceNic {
        network,
        mac: text::mac(interface.child("mac").attribute("address")),
        vlan: untagged.first().map(|tag| number("VLAN", tag.attribute("id"))).transpose()?,
        trunk: if trunk.is_empty() { None } else { Some(trunk.join(",")) },
        mtu: interface.child("mtu").attribute("size").parse().ok(),
        is_port_group: !port_group.is_empty(),
        virtio: interface.child("model").attribute("type").starts_with("virtio"),
    });
    Ok(())
}
