//! libvirt's domain XML, which virt-v2v writes, too.

use super::{
    DescriptionError, DiskBus, DiskContent, SourceDisk, SourceNic, SourceVm, StorageVolume,
    text::{self, is_true, number},
    xml::Element,
};

/// The devices that Pollux does not have.
const UNSUPPORTED: [(&str, &str); 7] = [
    ("hostdev", "a PCI or USB passthrough device"),
    ("filesystem", "shared folders"),
    ("sound", "a sound card"),
    ("redirdev", "USB devices"),
    ("parallel", "a parallel port"),
    ("shmem", "shared memory"),
    ("vsock", "a vsock device"),
];

pub(super) fn parse(domain: &Element) -> Result<SourceVm, DescriptionError> {
    let (os, devices) = (domain.child("os"), domain.child("devices"));
    let (architecture, loader) = (os.child("type").attribute("arch"), os.child("loader"));
    if os.child("type").text() == "exe" {
        return Err(DescriptionError::NotX86("a container".to_owned()));
    }
    if !matches!(architecture, "" | "x86_64" | "i686" | "i386") {
        return Err(DescriptionError::NotX86(format!("a VM for {architecture:.32}")));
    }
    let name = domain.child("name").text().to_owned();
    let uefi =
        os.attribute("firmware") == "efi" || loader.attribute("type") == "pflash" || loader.text().contains("OVMF");
    let feature = |name| {
        os.child("firmware")
            .all("feature")
            .find(|it| it.attribute("name") == name)
            .map(|it| is_true(it.attribute("enabled")))
    };
    // A firmware that is capable of Secure Boot enforces it only with keys.
    let has_keys =
        [".ms.", "secboot", "-ms-"].iter().any(|mark| os.child("nvram").attribute("template").contains(mark));
    let vcpu = domain.child("vcpu");
    let vcpus = [vcpu.attribute("current"), vcpu.text()].into_iter().find(|count| !count.is_empty());
    let is_windows_id =
        domain.child("metadata").named("os").iter().any(|it| it.attribute("id").contains("microsoft.com/win"));
    let mut vm = SourceVm {
        running_marker: format!("/run/libvirt/qemu/{name}.pid"),
        name,
        vcpus: Some(vcpus.map_or(Ok(1), |count| number("vcpu", count))?),
        memory_mib: Some(domain.child("memory")).filter(|it| it.exists()).map(memory_mib).transpose()?,
        uefi,
        secure_boot: uefi && feature("enrolled-keys").unwrap_or(has_keys),
        tpm: devices.child("tpm").exists(),
        windows: is_windows_id || !domain.child("features").child("hyperv").children.is_empty(),
        uuid: text::uuid(domain.child("uuid").text()),
        notes: [domain.child("title").text(), domain.child("description").text()].join("\n").trim().to_owned(),
        ..SourceVm::default()
    };
    if os.child("kernel").exists() {
        vm.skip("its direct kernel boot; the disk needs a boot loader, or use `pollux vm set --kernel`");
    }
    if domain.child("cputune").exists() || domain.child("numatune").exists() {
        vm.skip("CPU pinning and NUMA tuning");
    }
    let mut disks: Vec<_> = devices.all("disk").collect();
    disks.sort_by_key(|disk| disk.child("boot").attribute("order").parse().unwrap_or(u32::MAX));
    let mut scsi = devices.all("controller").filter(|it| it.attribute("type") == "scsi").peekable();
    let has_virtio_scsi = scsi.peek().is_some() && scsi.all(|it| it.attribute("model").starts_with("virtio"));
    disks.into_iter().for_each(|disk| add_disk(&mut vm, disk, has_virtio_scsi));
    for interface in devices.all("interface") {
        add_nic(&mut vm, interface)?;
    }
    UNSUPPORTED.iter().filter(|(device, _)| devices.child(device).exists()).for_each(|(_, what)| vm.skip(*what));
    Ok(vm)
}

fn memory_mib(memory: &Element) -> Result<u64, DescriptionError> {
    let unit = memory.attribute("unit").to_ascii_lowercase();
    let power = ['b', 'k', 'm', 'g', 't']
        .into_iter()
        .zip(0..)
        .find(|(prefix, _)| unit.starts_with(*prefix) || (unit.is_empty() && *prefix == 'k'));
    let (_, power) = power.ok_or_else(|| DescriptionError::value("unit of memory", &unit))?;
    // `MB` is decimal, but `M` and `MiB` are not.
    let base: u64 = if unit.len() == 2 { 1000 } else { 1024 };
    Ok(text::mib(number::<u64>("memory", memory.text())?.saturating_mul(base.pow(power))))
}

fn add_disk(vm: &mut SourceVm, disk: &Element, has_virtio_scsi: bool) {
    let (source, target) = (disk.child("source"), disk.child("target"));
    let path = [source.attribute("file"), source.attribute("dev")].into_iter().find(|path| !path.is_empty());
    match disk.attribute("device") {
        "cdrom" => return path.into_iter().for_each(|path| vm.skip(format!("the ISO {path}"))),
        "floppy" => return vm.skip("a floppy drive"),
        _ => {}
    }
    let content = match (path, source.attribute("pool"), source.attribute("protocol")) {
        _ if !disk.named("encryption").is_empty() => DiskContent::Unavailable("it is encrypted".to_owned()),
        (Some(path), ..) => DiskContent::File(path.to_owned()),
        (None, "", "") => DiskContent::Unavailable("it has no file".to_owned()),
        (None, "", protocol) => {
            DiskContent::Unavailable(format!("it is on {protocol}; map it to a device or export it"))
        }
        (None, pool, _) => DiskContent::Volume(StorageVolume {
            is_proxmox: false,
            storage: pool.to_owned(),
            name: source.attribute("volume").to_owned(),
        }),
    };
    let slot = target.attribute("dev").to_owned();
    if disk.child("shareable").exists() {
        vm.skip(format!("the sharing of {slot} with other VMs"));
    }
    // libvirt does not probe: without a format the disk is raw.
    let is_raw = matches!(disk.child("driver").attribute("type"), "" | "raw");
    let bus = match target.attribute("bus") {
        "virtio" => DiskBus::Virtio,
        "" if slot.starts_with("vd") => DiskBus::Virtio,
        "scsi" if has_virtio_scsi => DiskBus::VirtioScsi,
        _ => DiskBus::Emulated,
    };
    let serial = Some(disk.child("serial").text().to_owned()).filter(|serial| !serial.is_empty());
    vm.disks.push(SourceDisk { slot, content, size: None, is_raw, bus, serial });
}

fn add_nic(vm: &mut SourceVm, interface: &Element) -> Result<(), DescriptionError> {
    if interface.attribute("type") == "hostdev" {
        vm.skip("the passthrough of an SR-IOV NIC");
    }
    if interface.child("filterref").exists() {
        vm.skip("network filters");
    }
    let names = ["network", "bridge", "dev"].map(|name| interface.child("source").attribute(name));
    let vlan = interface.child("vlan");
    let is_trunk = is_true(vlan.attribute("trunk")) || vlan.all("tag").count() > 1;
    let (untagged, tagged): (Vec<_>, Vec<_>) =
        vlan.all("tag").partition(|tag| !is_trunk || tag.attribute("nativemode") == "untagged");
    let network = names.into_iter().find(|name| !name.is_empty()).unwrap_or(interface.attribute("type")).to_owned();
    vm.note_disconnected(interface.child("link").attribute("state") == "down", &network);
    vm.nics.push(SourceNic {
        network,
        mac: text::mac(interface.child("mac").attribute("address")),
        vlan: untagged.first().map(|tag| number("VLAN", tag.attribute("id"))).transpose()?,
        trunk: (!tagged.is_empty()).then(|| tagged.iter().map(|tag| tag.attribute("id")).collect::<Vec<_>>().join(",")),
        mtu: interface.child("mtu").attribute("size").parse().ok(),
        virtio: interface.child("model").attribute("type").starts_with("virtio"),
    });
    Ok(())
}
