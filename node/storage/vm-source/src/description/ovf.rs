//! OVF descriptors (DMTF DSP0243), with the extensions of VMware, VirtualBox and oVirt.

use std::collections::BTreeMap;

use super::{
    DEVICES_MAX, DescriptionError, DiskBus, DiskContent, SourceDisk, SourceNic, SourceVm,
    text::{self, is_true, number},
    xml::Element,
};

/// Values of `ResourceType` (CIM_ResourceAllocationSettingData).
const OTHER: u32 = 1;
const CPU: u32 = 3;
const MEMORY: u32 = 4;
const NIC: u32 = 10;
const CD_DRIVES: [u32; 2] = [15, 16];
const DISKS: [u32; 2] = [17, 31];
/// The types that Pollux does not have.
const UNSUPPORTED: [(u32, &str); 5] =
    [(14, "a floppy drive"), (21, "a serial port"), (22, "a parallel port"), (23, "USB devices"), (35, "a sound card")];

/// OVF 0.9 and oVirt write `<Section xsi:type="ovf:DiskSection_Type">` for `<DiskSection>`.
fn sections<'a>(within: &'a Element, name: &str) -> Vec<&'a Element> {
    let typed = format!("{name}_type");
    within.find(&|it| {
        it.name == name || it.attribute("type").rsplit(':').next().is_some_and(|it| it.eq_ignore_ascii_case(&typed))
    })
}

fn name_of(system: &Element) -> &str {
    Some(system.child("name").text()).filter(|name| !name.is_empty()).unwrap_or(system.attribute("id"))
}

pub(super) fn parse(envelope: &Element, wanted: Option<&str>) -> Result<SourceVm, DescriptionError> {
    let systems = sections(envelope, "virtualsystem");
    let chosen = wanted.and_then(|name| systems.iter().find(|it| name_of(it).eq_ignore_ascii_case(name)));
    let system = match (chosen, &systems[..]) {
        (Some(system), _) => system,
        (None, [only]) if wanted.is_none() => only,
        (None, []) => return Err(DescriptionError::NoVm),
        _ => {
            return Err(DescriptionError::SeveralVms(
                systems.iter().take(32).map(|it| name_of(it).to_owned()).collect(),
            ));
        }
    };
    let mut vm = SourceVm { name: name_of(system).to_owned(), ..SourceVm::default() };
    let annotation = system.named("annotation").first().map(|it| it.text());
    annotation.unwrap_or(system.child("description").text()).clone_into(&mut vm.notes);
    vm.windows = sections(system, "operatingsystemsection").iter().any(|os| {
        [os.attribute("ostype"), os.child("description").text(), os.child("ostype").text()]
            .into_iter()
            .any(text::is_windows)
    });
    let hardware = sections(system, "virtualhardwaresection").first().copied().ok_or(DescriptionError::NoVm)?;
    let items = items(envelope, hardware, &mut vm)?;
    for item in &items {
        add_device(&mut vm, item)?;
    }
    add_disks(&mut vm, envelope, system, &items, systems.len() == 1)?;
    add_vendor_settings(&mut vm, system);
    if !system.named("property").is_empty() {
        vm.skip("the vApp properties; an appliance that is configured through them starts with its defaults");
    }
    Ok(vm)
}

fn resource_type(item: &Element) -> u32 {
    item.child("resourcetype").text().parse().unwrap_or_default()
}

/// The devices of the default deployment option.
fn items<'a>(
    envelope: &Element,
    hardware: &'a Element,
    vm: &mut SourceVm,
) -> Result<Vec<&'a Element>, DescriptionError> {
    let options: Vec<_> =
        sections(envelope, "deploymentoptionsection").into_iter().flat_map(|it| it.all("configuration")).collect();
    let option = options
        .iter()
        .find(|it| is_true(it.attribute("default")))
        .or(options.first())
        .map_or("", |it| it.attribute("id"));
    if options.len() > 1 {
        vm.skip(format!("the deployment options other than {option}"));
    }
    let items =
        hardware.children.iter().filter(|it| matches!(it.name.as_str(), "item" | "storageitem" | "ethernetportitem"));
    let applies = |item: &&Element| {
        let within = item.attribute("configuration");
        (within.is_empty() || within.split_whitespace().any(|it| it == option))
            && !matches!(item.attribute("bound"), "min" | "max")
    };
    let items: Vec<_> = items.filter(applies).collect();
    if items.len() > 4 * DEVICES_MAX { Err(DescriptionError::TooManyDevices) } else { Ok(items) }
}

fn add_device(vm: &mut SourceVm, item: &Element) -> Result<(), DescriptionError> {
    let value = |name| item.child(name).text();
    let subtype = value("resourcesubtype").to_ascii_lowercase();
    match resource_type(item) {
        CPU if value("virtualquantity").is_empty() => {
            let count = |name| value(name).parse().unwrap_or(1);
            vm.vcpus = Some(
                ["num_of_sockets", "cpu_per_socket", "threads_per_cpu"]
                    .into_iter()
                    .map(count)
                    .fold(1, u32::saturating_mul),
            );
        }
        CPU => vm.vcpus = Some(number("number of CPUs", value("virtualquantity"))?),
        MEMORY => {
            vm.memory_mib =
                Some(text::mib(bytes("memory", value("virtualquantity"), value("allocationunits"), 1 << 20)?))
        }
        NIC => {
            let mac = text::mac(value("address")).or_else(|| text::mac(value("macaddress")));
            // oVirt has a number for the model.
            let virtio = subtype.contains("virtio") || subtype == "3";
            vm.note_disconnected(value("automaticallocation").eq_ignore_ascii_case("false"), value("connection"));
            vm.nics.push(SourceNic { network: value("connection").to_owned(), mac, virtio, ..SourceNic::default() });
        }
        OTHER if subtype.contains("tpm") => vm.tpm = true,
        OTHER if subtype.contains("passthrough") || subtype.contains("vgpu") => vm.skip("a PCI passthrough device"),
        OTHER if subtype.contains("soundcard") => vm.skip("a sound card"),
        kind if CD_DRIVES.contains(&kind) && !value("hostresource").is_empty() => {
            vm.skip("the ISO in its CD-ROM drive")
        }
        // oVirt lists a USB controller that is turned off.
        kind if value("usbpolicy").is_empty() => {
            UNSUPPORTED.iter().filter(|(it, _)| *it == kind).for_each(|(_, what)| vm.skip(*what))
        }
        _ => {}
    }
    Ok(())
}

/// A quantity with a unit such as `byte * 2^20` or `MegaBytes`.
fn bytes(setting: &'static str, quantity: &str, unit: &str, default: u64) -> Result<u64, DescriptionError> {
    let word = unit.replace(char::is_whitespace, "").to_ascii_lowercase();
    let factor = match word.strip_prefix("byte*") {
        Some(factor) => {
            let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
            base.parse::<u64>().ok().zip(exponent.parse().ok()).and_then(|(base, exponent)| base.checked_pow(exponent))
        }
        None if word.is_empty() => Some(default),
        None => {
            ['b', 'k', 'm', 'g', 't'].iter().position(|prefix| word.starts_with(*prefix)).map(|power| 1 << (10 * power))
        }
    };
    let factor = factor.ok_or_else(|| DescriptionError::value("unit", unit))?;
    number::<u64>(setting, quantity)?.checked_mul(factor).ok_or_else(|| DescriptionError::value(setting, quantity))
}

/// Adds the disks in the order of their controllers. The `only` VM also gets those that no device refers to.
fn add_disks(
    vm: &mut SourceVm,
    envelope: &Element,
    system: &Element,
    items: &[&Element],
    only: bool,
) -> Result<(), DescriptionError> {
    let files: Vec<_> = envelope.child("references").all("file").collect();
    let mut declared: Vec<_> = sections(envelope, "disksection").into_iter().flat_map(|it| it.all("disk")).collect();
    if declared.len() > DEVICES_MAX {
        return Err(DescriptionError::TooManyDevices);
    }
    let by_id: BTreeMap<&str, &Element> = items.iter().map(|item| (item.child("instanceid").text(), *item)).collect();
    let boot = system
        .named("bootordersection")
        .into_iter()
        .find(|it| it.attribute("type") == "disk")
        .map(|it| it.attribute("instanceid"));
    let mut attached: Vec<_> = items.iter().copied().filter(|item| DISKS.contains(&resource_type(item))).collect();
    let controller = |item: &Element| by_id.get(item.child("parent").text()).copied();
    attached.sort_by_key(|item| {
        let address = |of: &Element, name| of.child(name).text().parse::<u32>().unwrap_or_default();
        let boots = boot == Some(item.child("instanceid").text()) || address(item, "bootorder") == 1;
        (
            !boots,
            controller(item).map(|it| (resource_type(it), address(it, "address"))),
            address(item, "addressonparent"),
        )
    });
    let file_of = |reference: &str| {
        let file = files.iter().find(|file| file.attribute("id") == reference || file.attribute("href") == reference);
        file.map(|file| DiskContent::File(file.attribute("href").to_owned()))
            .ok_or_else(|| DescriptionError::DanglingReference(reference.to_owned()))
    };
    let describe = |disk: &Element, is_virtio: bool| {
        let size = bytes("disk capacity", disk.attribute("capacity"), disk.attribute("capacityallocationunits"), 1);
        let (content, size) = match disk.attribute("fileref") {
            "" => (DiskContent::Blank, Some(size?)),
            file => (file_of(file)?, size.ok()),
        };
        if !disk.attribute("parentref").is_empty()
            && !disk.attribute("format").contains("qcow")
            && disk.attribute("volume-format").is_empty()
        {
            let content = DiskContent::Unavailable("it holds only the changes to another disk".to_owned());
            return Ok(SourceDisk { slot: disk.attribute("diskid").to_owned(), content, ..SourceDisk::default() });
        }
        let virtio = is_virtio || disk.attribute("disk-interface").eq_ignore_ascii_case("virtio");
        let bus = if virtio { DiskBus::Virtio } else { DiskBus::Emulated };
        Ok(SourceDisk { slot: disk.attribute("diskid").to_owned(), content, size, bus, ..SourceDisk::default() })
    };
    let resource = |item: &Element| item.child("hostresource").text().rsplit('/').next().unwrap_or_default().to_owned();
    for item in attached.into_iter().filter(|item| !resource(item).is_empty()) {
        let (id, is_virtio) = (
            resource(item),
            controller(item).is_some_and(|it| it.child("resourcesubtype").text().eq_ignore_ascii_case("virtio")),
        );
        match declared.iter().position(|disk| disk.attribute("diskid") == id) {
            Some(at) => vm.disks.push(describe(declared.remove(at), is_virtio)?),
            // The same device may be listed for several deployment options.
            None if vm.disks.iter().any(|disk| disk.slot == id) => {}
            None => vm.disks.push(SourceDisk { content: file_of(&id)?, slot: id, ..SourceDisk::default() }),
        }
    }
    let is_used = |id: &str| system.named("hostresource").iter().any(|it| it.text().rsplit('/').next() == Some(id));
    let is_parent =
        |id: &str| envelope.named("disk").iter().any(|it| it.attribute("parentref").rsplit('/').next() == Some(id));
    for disk in declared
        .into_iter()
        .filter(|disk| only && !is_used(disk.attribute("diskid")) && !is_parent(disk.attribute("diskid")))
    {
        vm.disks.push(describe(disk, false)?);
    }
    // Some exporters list ISOs as disks.
    let before = vm.disks.len();
    vm.disks.retain(
        |disk| !matches!(&disk.content, DiskContent::File(name) if name.to_ascii_lowercase().ends_with(".iso")),
    );
    if vm.disks.len() < before {
        vm.skip("the ISO in its CD-ROM drive");
    }
    Ok(())
}

fn add_vendor_settings(vm: &mut SourceVm, system: &Element) {
    for setting in system.find(&|it| it.name == "config" || it.name == "extraconfig") {
        let value = setting.attribute("value");
        match setting.attribute("key").to_ascii_lowercase().as_str() {
            "firmware" => vm.uefi = value.eq_ignore_ascii_case("efi"),
            "bootoptions.efisecurebootenabled" | "uefi.secureboot.enabled" => vm.secure_boot = is_true(value),
            "uuid" | "uuid.bios" => vm.uuid = text::vmware_uuid(value),
            _ => {}
        }
    }
    let virtualbox = system.child("machine");
    let hardware = virtualbox.child("hardware");
    vm.uuid = vm.uuid.take().or_else(|| text::uuid(virtualbox.attribute("uuid")));
    vm.uefi |= hardware.child("firmware").attribute("type").to_ascii_lowercase().starts_with("efi");
    vm.tpm |= hardware.child("trustedplatformmodule").attribute("type").starts_with('v');
    let adapters = hardware.child("network").all("adapter").filter(|adapter| is_true(adapter.attribute("enabled")));
    for (nic, adapter) in vm.nics.iter_mut().zip(adapters) {
        nic.mac = nic.mac.take().or_else(|| text::mac(adapter.attribute("macaddress")));
        nic.virtio |= adapter.attribute("type") == "virtio";
    }
    // oVirt numbers its firmware: 2 is UEFI, and 3 adds Secure Boot.
    let ovirt = system.child("biostype").text();
    vm.uefi |= matches!(ovirt, "2" | "3");
    vm.secure_boot = vm.uefi && (vm.secure_boot || ovirt == "3");
}
