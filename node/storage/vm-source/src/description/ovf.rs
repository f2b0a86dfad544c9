//! OVF descriptors (DMTF DSP0243), with the extensions of VMware, VirtualBox, oVirt and Xen.

mod disks;
mod items;
mod rules;
mod vendors;

use pollux_image::xml::Element;

use self::items::{Item, kind};
use super::{
    DescriptionError, SourceNic, SourceVm,
    setting_rules::{
        FLOPPY, PARALLEL_PORT, PCI_PASSTHROUGH, PERSISTENT_MEMORY, SERIAL_PORT, SOUND, Setting, USB, WATCHDOG,
        xml_settings,
    },
    text::{self, is_true, number},
};

const ISO: &str = "the ISO in its CD-ROM drive";
/// oVirt's types of the devices that Pollux has itself.
const OVIRT_OWN_DEVICES: [&str; 7] = ["balloon", "rng", "controller", "channel", "console", "video", "graphics"];

/// One VM of a descriptor.
struct Ovf<'a> {
    envelope: &'a Element,
    system: &'a Element,
    is_only_system: bool,
    hardware: &'a Element,
    /// The ID of the default deployment option.
    option: &'a str,
    items: Vec<Item<'a>>,
}

/// The name of an element. OVF 0.9 and oVirt write `<Section xsi:type="ovf:DiskSection_Type">` for `<DiskSection>`.
fn section_name(element: &Element) -> String {
    let kind = element.attribute("type").rsplit(':').next().unwrap_or_default().to_ascii_lowercase();
    kind.strip_suffix("_type").unwrap_or(&element.name).to_owned()
}

fn sections<'a>(within: &'a Element, name: &str) -> Vec<&'a Element> {
    within.find(&|element| element.name == name || section_name(element) == name)
}

fn name_of(system: &Element) -> &str {
    // Xen's IDs are UUIDs, and it has the name in the hardware section.
    let hardware = system.child("virtualhardwaresection");
    let is_xen = hardware.child("virtualsystemotherconfigurationdata").exists();
    let xen_name = if is_xen { hardware.child("system").child("elementname").text() } else { "" };
    [system.child("name").text(), xen_name].into_iter().find(|name| !name.is_empty()).unwrap_or(system.attribute("id"))
}

pub(super) fn parse(envelope: &Element, wanted: Option<&str>) -> Result<SourceVm, DescriptionError> {
    let systems = sections(envelope, "virtualsystem");
    let system = choose_system(&systems, wanted)?;
    let mut vm = SourceVm { name: name_of(system).to_owned(), ..SourceVm::default() };
    vm.notes = match system.named("annotation").first() {
        Some(annotation) => annotation.text().to_owned(),
        None => system.child("description").text().to_owned(),
    };
    for os in sections(system, "operatingsystemsection") {
        let vmware_type = os.attribute("ostype");
        let virtualbox_type = os.child("ostype").text();
        vm.windows |= [vmware_type, os.child("description").text(), virtualbox_type].into_iter().any(text::is_windows);
        if vmware_type.starts_with("arm") || virtualbox_type.ends_with("_arm64") {
            return Err(DescriptionError::NotX86("an ARM VM".to_owned()));
        }
    }

    let hardware = sections(system, "virtualhardwaresection").first().copied().ok_or(DescriptionError::NoVm)?;
    let option = default_option(&mut vm, envelope);
    let items = items::items(hardware, option)?;
    let ovf = Ovf { envelope, system, is_only_system: systems.len() == 1, hardware, option, items };
    for item in &ovf.items {
        add_device(&mut vm, item)?;
    }
    ovf.add_nics(&mut vm);
    ovf.add_disks(&mut vm)?;
    ovf.add_vendor_settings(&mut vm);
    ovf.check_settings(&mut vm);
    Ok(vm)
}

fn choose_system<'a>(systems: &[&'a Element], wanted: Option<&str>) -> Result<&'a Element, DescriptionError> {
    let chosen = match (wanted, systems) {
        (Some(name), _) => find_system(systems, name),
        (None, [only]) => Some(*only),
        (None, _) => None,
    };
    if let Some(system) = chosen {
        return Ok(system);
    }
    if systems.is_empty() {
        return Err(DescriptionError::NoVm);
    }

    // Each VM is listed by a name with which `--system` finds it.
    let choice = |system: &&Element| {
        let name = name_of(system);
        let is_unique = systems.iter().filter(|other| name_of(other).eq_ignore_ascii_case(name)).count() == 1;
        if is_unique { name.to_owned() } else { system.attribute("id").to_owned() }
    };
    Err(DescriptionError::SeveralVms(systems.iter().take(32).map(choice).collect()))
}

/// The only VM with this name, or else the one with this ID. Two VMs may have one name, but not one ID.
fn find_system<'a>(systems: &[&'a Element], name: &str) -> Option<&'a Element> {
    let named: Vec<_> = systems.iter().copied().filter(|system| name_of(system).eq_ignore_ascii_case(name)).collect();
    if let [only] = named[..] {
        return Some(only);
    }
    systems.iter().copied().find(|system| system.attribute("id") == name)
}

/// The ID of the deployment option that is marked as the default, or else of the first; empty if there are none.
fn default_option<'a>(vm: &mut SourceVm, envelope: &'a Element) -> &'a str {
    let sections = sections(envelope, "deploymentoptionsection");
    let options: Vec<_> = sections.into_iter().flat_map(|section| section.all("configuration")).collect();
    let default = options.iter().find(|option| is_true(option.attribute("default"))).or(options.first());
    let id = default.map_or("", |option| option.attribute("id"));
    if options.len() > 1 {
        vm.skip(format!("the deployment options other than {id}"));
    }
    id
}

/// Handles a device other than a disk or a NIC.
fn add_device(vm: &mut SourceVm, item: &Item<'_>) -> Result<(), DescriptionError> {
    let subtype = item.subtype();
    let ovirt_type = item.get("type").to_ascii_lowercase();
    match item.kind() {
        _ if subtype.contains("tpm") || ovirt_type == "tpm" => vm.tpm = true,
        _ if subtype.contains("nvdimm.device") => vm.skip(PERSISTENT_MEMORY),
        // oVirt gives the topology instead of a number.
        kind::CPU if item.get("virtualquantity").is_empty() => {
            let counts = ["num_of_sockets", "cpu_per_socket", "threads_per_cpu"].map(|name| item.number(name));
            vm.vcpus = Some(counts.into_iter().flatten().fold(1, u32::saturating_mul));
        }
        kind::CPU => vm.vcpus = Some(number("number of CPUs", item.get("virtualquantity"))?),
        kind::MEMORY if item.get("virtualquantity").is_empty() => {
            vm.skip("the size of its memory, which the description lacks; give it with --memory");
        }
        kind::MEMORY => {
            let memory = bytes("memory", item.get("virtualquantity"), item.get("allocationunits"), 1 << 20)?;
            vm.memory_mib = Some(text::mib(memory));
        }
        kind::NIC if subtype.contains("sriov") => vm.skip("the passthrough of an SR-IOV NIC"),
        kind::FLOPPY => vm.skip(FLOPPY),
        kind::SERIAL_PORT => vm.skip(SERIAL_PORT),
        kind::PARALLEL_PORT => vm.skip(PARALLEL_PORT),
        kind::SOUND => vm.skip(SOUND),
        // oVirt lists a USB controller that is turned off.
        kind::USB if item.is("usbpolicy", "disabled") => {}
        kind::USB => vm.skip(USB),
        kind if kind::CD_DRIVES.contains(&kind) => {
            if !item.get("hostresource").is_empty() {
                vm.skip(ISO);
            }
        }
        // `add_nics` and `add_disks` handle these.
        kind if kind == kind::NIC || kind::DISKS.contains(&kind) => {}
        // Pollux provides its own controllers and graphics.
        kind if kind::CONTROLLERS.contains(&kind) || kind::GRAPHICS.contains(&kind) => {}
        kind::OVIRT_OTHER if OVIRT_OWN_DEVICES.contains(&ovirt_type.as_str()) => {}
        _ => skip_other_device(vm, item, &subtype, &ovirt_type),
    }
    Ok(())
}

/// Reports a device that is known only by its vendor's name for it, or not at all.
fn skip_other_device(vm: &mut SourceVm, item: &Item<'_>, subtype: &str, ovirt_type: &str) {
    // VMware's channel between guest and host is no loss.
    if subtype == "vmware.vmci" {
        return;
    }
    if subtype.contains("passthrough") || subtype.contains("vgpu") || ovirt_type == "hostdev" {
        vm.skip(PCI_PASSTHROUGH);
    } else if subtype.contains("soundcard") || ovirt_type == "sound" {
        vm.skip(SOUND);
    } else if subtype.contains("watchdog") || ovirt_type == "watchdog" {
        vm.skip(WATCHDOG);
    } else if ovirt_type == "redir" {
        vm.skip(USB);
    } else {
        let names = ["elementname", "caption", "resourcesubtype", "device"].map(|name| item.get(name));
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or_default();
        vm.skip(format!("the device \"{name:.64}\" of the resource type {}", item.kind()));
    }
}

impl Ovf<'_> {
    /// Adds the NICs in the order of their addresses, which decides their names in the guest.
    fn add_nics(&self, vm: &mut SourceVm) {
        let mut nics: Vec<_> = self.items.iter().filter(|item| item.kind() == kind::NIC).collect();
        let ovirt_number = |item: &&Item<'_>| item.get("name").strip_prefix("nic")?.parse::<u32>().ok();
        if nics.iter().all(|item| item.number("addressonparent").is_some()) {
            nics.sort_by_key(|item| item.number("addressonparent"));
        } else if nics.iter().all(|item| ovirt_number(item).is_some()) {
            nics.sort_by_key(ovirt_number);
        }

        for item in nics {
            let network = item.get("connection").to_owned();
            let is_disconnected =
                ["automaticallocation", "linked", "isplugged"].iter().any(|name| item.is(name, "false"));
            vm.note_disconnected(is_disconnected, &network);
            let mac = text::mac(item.get("address")).or_else(|| text::mac(item.get("macaddress")));
            // oVirt has a number for the model.
            let virtio = item.subtype().contains("virtio") || item.subtype() == "3";
            vm.nics.push(SourceNic { network, mac, virtio, ..SourceNic::default() });
        }
    }

    /// Checks the sections, and the settings of the devices.
    fn check_settings(&self, vm: &mut SourceVm) {
        let collections = sections(self.envelope, "virtualsystemcollection");
        let parents = collections.iter().copied().chain([self.envelope, self.system, self.hardware]);
        for element in parents.flat_map(|parent| &parent.children) {
            // A section may have only a heading.
            let has_content = element.children.iter().any(|child| child.name != "info");
            let value = if has_content { "yes" } else { element.text() };
            vm.check_settings([Setting { key: section_name(element), value }], &[&rules::SECTIONS]);
        }
        vm.check_settings(xml_settings(self.system.child("machine")), &[&rules::VIRTUALBOX]);

        if has_properties(self.system) || collections.into_iter().any(has_properties) {
            vm.skip("the vApp properties; an appliance that is configured through them starts with its defaults");
        }

        for item in &self.items {
            // Xen gives every device a limit, which has no effect.
            let is_from_xen = !item.get("mappingbehavior").is_empty();
            let children = item.children().filter(|child| child.name != "limit" || !is_from_xen);
            let settings = children.map(|child| Setting { key: format!("item/{}", child.name), value: child.text() });
            vm.check_settings(settings, &[&rules::ITEM]);
            vm.check_settings(item.configs().map(|(key, value)| Setting { key, value }), &[&rules::VMWARE_CONFIG]);
        }
    }
}

fn has_properties(parent: &Element) -> bool {
    parent.children.iter().any(|child| section_name(child) == "productsection" && child.child("property").exists())
}

/// A quantity with a unit such as `byte * 2^20` or `MegaBytes`.
fn bytes(setting: &'static str, quantity: &str, unit: &str, default: u64) -> Result<u64, DescriptionError> {
    let factor = unit_bytes(unit, default).ok_or_else(|| DescriptionError::value("unit", unit))?;
    number::<u64>(setting, quantity)?.checked_mul(factor).ok_or_else(|| DescriptionError::value(setting, quantity))
}

/// The size of a unit in bytes, or `default` for an empty one. `None`: it is unknown, or too large.
fn unit_bytes(unit: &str, default: u64) -> Option<u64> {
    let word = unit.replace(char::is_whitespace, "").to_ascii_lowercase();
    if word.is_empty() {
        return Some(default);
    }
    let Some(factors) = word.strip_prefix("byte*") else {
        let power = ['b', 'k', 'm', 'g', 't'].iter().position(|prefix| word.starts_with(*prefix))?;
        return Some(1 << (10 * power));
    };

    let mut product: u64 = 1;
    for factor in factors.split('*') {
        let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
        let base: u64 = base.parse().ok()?;
        let exponent = exponent.parse().ok()?;
        product = product.checked_mul(base.checked_pow(exponent)?)?;
    }
    Some(product)
}
