//! The devices of an OVF's hardware section, as its default deployment option has them.

use pollux_image::xml::Element;

use crate::description::{DEVICES_MAX, DescriptionError};

/// Values of `ResourceType` (CIM_ResourceAllocationSettingData).
pub(super) mod kind {
    /// oVirt's devices other than disks and NICs, which have a `Type`.
    pub(crate) const OVIRT_OTHER: u32 = 0;
    pub(crate) const CPU: u32 = 3;
    pub(crate) const MEMORY: u32 = 4;
    pub(crate) const NIC: u32 = 10;
    pub(crate) const FLOPPY: u32 = 14;
    pub(crate) const SERIAL_PORT: u32 = 21;
    pub(crate) const PARALLEL_PORT: u32 = 22;
    pub(crate) const USB: u32 = 23;
    pub(crate) const SOUND: u32 = 35;
    pub(crate) const CD_DRIVES: [u32; 2] = [15, 16];
    /// Xen writes 19.
    pub(crate) const DISKS: [u32; 3] = [17, 19, 31];
    /// IDE, SCSI, and other storage controllers.
    pub(crate) const CONTROLLERS: [u32; 3] = [5, 6, 20];
    /// The standard's, and two of oVirt.
    pub(crate) const GRAPHICS: [u32; 3] = [24, 26, 32_768];
}

/// A device. A deployment option may override its settings in another element with the same `InstanceID`.
pub(super) struct Item<'a> {
    /// Never empty. Later elements override earlier ones.
    elements: Vec<&'a Element>,
}

impl<'a> Item<'a> {
    /// Empty if the setting is missing.
    pub(super) fn get(&self, name: &str) -> &'a str {
        let found = self.elements.iter().rev().map(|element| element.child(name)).find(|child| child.exists());
        found.map_or("", Element::text)
    }

    pub(super) fn number(&self, name: &str) -> Option<u32> {
        self.get(name).parse().ok()
    }

    pub(super) fn kind(&self) -> u32 {
        self.number("resourcetype").unwrap_or_default()
    }

    pub(super) fn is(&self, name: &str, value: &str) -> bool {
        self.get(name).eq_ignore_ascii_case(value)
    }

    /// In lower case.
    pub(super) fn subtype(&self) -> String {
        self.get("resourcesubtype").to_ascii_lowercase()
    }

    /// VMware's settings of the device, with keys in lower case.
    pub(super) fn configs(&self) -> impl Iterator<Item = (String, &'a str)> {
        self.elements.iter().flat_map(|element| configs(element, "config"))
    }

    /// The last value of one of [`Self::configs`], in lower case; empty if it is missing.
    pub(super) fn config(&self, key: &str) -> String {
        let found = self.configs().filter(|(other, _)| other == key).last();
        found.map(|(_, value)| value.to_ascii_lowercase()).unwrap_or_default()
    }

    pub(super) fn children(&self) -> impl Iterator<Item = &'a Element> {
        self.elements.iter().flat_map(|element| &element.children)
    }

    /// True if `element` has further settings of this device.
    fn is_overridden_by(&self, element: &Element) -> bool {
        let id = element.child("instanceid").text();
        if id.is_empty() || self.get("instanceid") != id {
            return false;
        }

        // Some exporters give different devices one ID, so that alone is not enough.
        let kind = element.child("resourcetype").text();
        let is_same_kind = kind.is_empty() || self.get("resourcetype") == kind;
        let is_optional = |element: &Element| !element.attribute("configuration").is_empty();
        is_same_kind && (is_optional(element) || is_optional(self.elements[0]))
    }
}

/// The children `name` of an element, as their key in lower case and their value.
pub(super) fn configs<'a>(element: &'a Element, name: &'a str) -> impl Iterator<Item = (String, &'a str)> {
    element.all(name).map(|config| (config.attribute("key").to_ascii_lowercase(), config.attribute("value")))
}

/// True if an element belongs to the deployment `option`.
pub(super) fn applies(element: &Element, option: &str) -> bool {
    let options = element.attribute("configuration");
    options.is_empty() || options.split_whitespace().any(|other| other == option)
}

pub(super) fn items<'a>(hardware: &'a Element, option: &str) -> Result<Vec<Item<'a>>, DescriptionError> {
    let is_item = |element: &&Element| matches!(element.name.as_str(), "item" | "storageitem" | "ethernetportitem");
    // Such an element only gives a limit for the settings of a device.
    let is_bound = |element: &Element| matches!(element.attribute("bound"), "min" | "max");
    let elements: Vec<_> = hardware
        .children
        .iter()
        .filter(is_item)
        .filter(|element| applies(element, option) && !is_bound(element))
        .collect();
    if elements.len() > 4 * DEVICES_MAX {
        return Err(DescriptionError::TooManyDevices);
    }

    let mut items: Vec<Item<'_>> = Vec::new();
    for element in elements {
        match items.iter_mut().find(|item| item.is_overridden_by(element)) {
            Some(item) => item.elements.push(element),
            None => items.push(Item { elements: vec![element] }),
        }
    }
    Ok(items)
}
