//! The disks of an OVF. A device refers to a declaration in the `DiskSection`, and that to a file.

use std::collections::BTreeSet;

use pollux_image::{
    ovf::{disk_declarations, referenced_file},
    xml::Element,
};

use super::{
    Ovf, bytes,
    items::{Item, applies, kind},
    sections,
};
use crate::description::{
    DEVICES_MAX, DescriptionError, DiskBus, DiskContent, DiskTrait, SourceDisk, SourceVm, text::is_true,
};

/// The last part of a reference such as `ovf:/disk/vmdisk1`.
fn id_in(reference: &str) -> &str {
    reference.rsplit('/').next().unwrap_or_default()
}

fn is_lun(declaration: &Element) -> bool {
    !declaration.attribute("lun_id").is_empty()
}

fn is_iso(disk: &SourceDisk) -> bool {
    matches!(&disk.content, DiskContent::File(name) if name.to_ascii_lowercase().ends_with(".iso"))
}

/// The source of a device's disk.
enum Medium<'a> {
    /// An entry of the `DiskSection`.
    Declared(&'a Element),
    /// A file of the `References`, by its ID.
    File(&'a str),
    /// The device has only a size, as vSphere writes it for an empty disk.
    Empty,
}

impl<'a> Medium<'a> {
    /// `None`: the device has neither a file nor a size.
    fn of(item: &Item<'a>, declared: &[&'a Element]) -> Option<Self> {
        // virt-v2v has a device refer to the file.
        let declaration = |id: &str| {
            let by = |name| declared.iter().copied().find(|disk| !id.is_empty() && id_in(disk.attribute(name)) == id);
            by("diskid").or_else(|| by("fileref")).map(Self::Declared)
        };
        let id = id_in(item.get("hostresource"));
        if !id.is_empty() {
            return declaration(id).or(Some(Self::File(id)));
        }

        // Older versions of XenCenter give the device the ID of its disk, or name that as its connection.
        let xen_ids = [item.get("instanceid"), item.get("connection").split(',').next().unwrap_or_default()];
        if let Some(medium) = xen_ids.into_iter().find_map(declaration) {
            return Some(medium);
        }
        let has_size = !item.get("virtualquantity").is_empty() && !item.get("allocationunits").is_empty();
        if has_size { Some(Self::Empty) } else { None }
    }

    fn declaration(&self) -> Option<&'a Element> {
        match self {
            Self::Declared(declaration) => Some(declaration),
            Self::File(_) | Self::Empty => None,
        }
    }
}

impl Ovf<'_> {
    /// Adds the boot disk, and then the others in the order of their controllers.
    pub(super) fn add_disks(&self, vm: &mut SourceVm) -> Result<(), DescriptionError> {
        let mut declared = disk_declarations(self.envelope);
        declared.retain(|disk| !disk.attribute("diskid").is_empty());
        if declared.len() > 4 * DEVICES_MAX {
            return Err(DescriptionError::TooManyDevices);
        }

        let mut attached = Vec::new();
        for item in self.items.iter().filter(|item| kind::DISKS.contains(&item.kind())) {
            match Medium::of(item, &declared) {
                Some(medium) => attached.push((item, medium)),
                None => vm.skip("a disk that has neither a file nor a size"),
            }
        }

        let position = |item: &Item<'_>| {
            let controller = self.controller(item).map(|controller| (controller.kind(), controller.number("address")));
            (controller, item.number("addressonparent"))
        };
        // `false` sorts first, and so does the boot disk.
        attached.sort_by_cached_key(|(item, medium)| (!self.boots_from(item, medium.declaration()), position(item)));
        vm.note_disk_order(attached.iter().map(|(item, _)| position(item)));

        for (item, medium) in &attached {
            let mut disk = self.disk_of(vm, item, medium)?;
            self.apply_device(vm, item, &mut disk);
            vm.disks.push(disk);
        }
        let in_use: Vec<_> = attached.iter().filter_map(|(_, medium)| medium.declaration()).collect();
        self.add_disks_without_device(vm, &declared, &in_use)?;

        // Some exporters list ISOs as disks.
        if vm.disks.iter().any(is_iso) {
            vm.disks.retain(|disk| !is_iso(disk));
            vm.skip(super::ISO);
        }
        Ok(())
    }

    fn disk_of(&self, vm: &mut SourceVm, item: &Item<'_>, medium: &Medium<'_>) -> Result<SourceDisk, DescriptionError> {
        match medium {
            Medium::Declared(declaration) => self.declared_disk(vm, declaration),
            Medium::File(id) => {
                Ok(SourceDisk { slot: (*id).to_owned(), content: self.file(id)?, ..SourceDisk::default() })
            }
            Medium::Empty => {
                let size = bytes("disk capacity", item.get("virtualquantity"), item.get("allocationunits"), 1)?;
                Ok(SourceDisk { slot: item.get("elementname").to_owned(), size: Some(size), ..SourceDisk::default() })
            }
        }
    }

    /// Adds or names the `declared` disks that nothing refers to.
    fn add_disks_without_device(
        &self,
        vm: &mut SourceVm,
        declared: &[&Element],
        in_use: &[&Element],
    ) -> Result<(), DescriptionError> {
        // With several VMs, nothing tells to which of them such a disk belongs.
        if !self.is_only_system {
            return Ok(());
        }

        // Another deployment option may use a declaration, and a snapshot its parent.
        let resources = self.envelope.named("hostresource").into_iter().map(Element::text);
        let parents = declared.iter().map(|disk| disk.attribute("parentref"));
        let mut used: BTreeSet<_> = resources.chain(parents).map(id_in).collect();
        used.extend(in_use.iter().map(|disk| disk.attribute("diskid")));

        let has_devices = !vm.disks.is_empty();
        for declaration in declared.iter().filter(|disk| !used.contains(disk.attribute("diskid"))) {
            // Some exporters leave the devices out, as oVirt does for a LUN.
            if !has_devices || is_lun(declaration) {
                let disk = self.declared_disk(vm, declaration)?;
                vm.disks.push(disk);
            } else if let Ok(DiskContent::File(file)) = self.file(declaration.attribute("fileref")) {
                vm.skip(format!("the disk {file}, which no device uses"));
            }
        }
        Ok(())
    }

    fn controller(&self, item: &Item<'_>) -> Option<&Item<'_>> {
        let parent = item.get("parent");
        if parent.is_empty() {
            return None;
        }
        self.items.iter().find(|other| other.get("instanceid") == parent)
    }

    /// VMware has a section for the boot order, oVirt numbers its devices, and Xen marks the declaration.
    fn boots_from(&self, item: &Item<'_>, declaration: Option<&Element>) -> bool {
        let order = self.system.all("bootordersection").find(|section| section.attribute("type") == "disk");
        let is_in_boot_order = order.is_some_and(|section| section.attribute("instanceid") == item.get("instanceid"));
        let is_marked =
            declaration.is_some_and(|disk| is_true(disk.attribute("isbootable")) || is_true(disk.attribute("boot")));
        is_in_boot_order || item.number("bootorder") == Some(1) || is_marked
    }

    fn file(&self, reference: &str) -> Result<DiskContent, DescriptionError> {
        match referenced_file(self.envelope, reference) {
            Some(href) => Ok(DiskContent::File(href.to_owned())),
            None => Err(DescriptionError::DanglingReference(reference.to_owned())),
        }
    }

    fn declared_disk(&self, vm: &mut SourceVm, disk: &Element) -> Result<SourceDisk, DescriptionError> {
        let slot = disk.attribute("diskid").to_owned();
        if disk.name == "shareddisk" || is_true(disk.attribute("shareable")) {
            vm.skip_disk_trait(&slot, DiskTrait::Shared);
        }
        if is_true(disk.attribute("read-only")) || is_true(disk.attribute("readonly")) {
            vm.skip_disk_trait(&slot, DiskTrait::ReadOnly);
        }

        let capacity = self.resolve_property(disk.attribute("capacity"));
        let size = bytes("disk capacity", capacity, disk.attribute("capacityallocationunits"), 1);
        // A qcow2 file names its parent itself.
        let finds_parent = disk.attribute("format").contains("qcow") || !disk.attribute("volume-format").is_empty();
        let lacks_parent = !disk.attribute("parentref").is_empty() && !finds_parent;
        let unavailable = |reason: &str| (DiskContent::Unavailable(reason.to_owned()), None);
        let file = disk.attribute("fileref");
        let (content, size) = if is_lun(disk) {
            unavailable("it is a LUN of a storage array")
        } else if lacks_parent {
            unavailable("it holds only the changes to another disk")
        } else if file.is_empty() {
            // Only a blank disk depends on a valid capacity: a file has a size of its own.
            (DiskContent::Blank, Some(size?))
        } else {
            (self.file(file)?, size.ok())
        };

        let bus = match disk.attribute("disk-interface").to_ascii_lowercase().as_str() {
            "virtio" => DiskBus::Virtio,
            "virtio_scsi" => DiskBus::VirtioScsi,
            _ => DiskBus::Emulated,
        };
        Ok(SourceDisk { slot, content, size, bus, ..SourceDisk::default() })
    }

    /// The default value of the property in `${key}`, or else the text itself.
    fn resolve_property<'a>(&'a self, text: &'a str) -> &'a str {
        let Some(key) = text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) else { return text };
        for section in [self.system, self.envelope].into_iter().flat_map(|within| sections(within, "productsection")) {
            for property in section.all("property") {
                let parts = [section.attribute("class"), property.attribute("key"), section.attribute("instance")];
                let full_key: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
                if property.attribute("key") == key || full_key.join(".") == key {
                    let of_option = property.all("value").filter(|value| applies(value, self.option)).last();
                    return of_option.unwrap_or(property).attribute("value");
                }
            }
        }
        text
    }

    /// Applies the settings of a disk's device and controller.
    fn apply_device(&self, vm: &mut SourceVm, item: &Item<'_>, disk: &mut SourceDisk) {
        let controller = self.controller(item);
        match controller.map(Item::subtype).unwrap_or_default().as_str() {
            "virtio" => disk.bus = DiskBus::Virtio,
            "virtioscsi" | "virtio-scsi" => disk.bus = DiskBus::VirtioScsi,
            _ => {}
        }

        let shared_bus = controller.map(|controller| controller.config("sharedbus")).unwrap_or_default();
        let is_shared = item.config("backing.sharing").contains("multiwriter")
            || shared_bus.starts_with("physical")
            || shared_bus.starts_with("virtual");
        let is_read_only = item.is("isreadonly", "true")
            || is_true(&item.config("guestreadonly"))
            || item.get("connection").split(',').any(|option| option.eq_ignore_ascii_case("mode=r"));
        if is_shared {
            vm.skip_disk_trait(&disk.slot, DiskTrait::Shared);
        }
        if is_read_only {
            vm.skip_disk_trait(&disk.slot, DiskTrait::ReadOnly);
        }
        if item.config("backing.diskmode").contains("nonpersistent") {
            vm.skip_disk_trait(&disk.slot, DiskTrait::Nonpersistent);
        }
        if item.config("virtualdiskformat") == "native_4k" {
            vm.skip_disk_trait(&disk.slot, DiskTrait::LargeSectors);
        }
        if item.is("isplugged", "false") {
            vm.skip_disk_trait(&disk.slot, DiskTrait::Unplugged);
        }
    }
}
