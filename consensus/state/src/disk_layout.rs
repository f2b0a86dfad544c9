//! The bus of each disk of a VM, and its boot order.
//!
//! Both refer to a disk by its position among the VM's disks, so they hold for clones, templates and restored copies,
//! whose volumes differ.

use alloc::{boxed::Box, collections::BTreeSet, format, vec::Vec};
use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::invalid_setting::InvalidSetting;

/// The bus on which a guest sees a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskBus {
    /// virtio-blk.
    #[default]
    Virtio,
    /// A port of an AHCI controller.
    Sata,
}

/// An entry of a boot order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BootDevice {
    /// The disk at this position, counted from 0.
    Disk(u8),
    /// The CD-ROM drives.
    Cdrom,
}

impl fmt::Display for BootDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk(position) => write!(f, "disk{}", u16::from(*position) + 1),
            Self::Cdrom => f.write_str("cdrom"),
        }
    }
}

impl FromStr for BootDevice {
    type Err = InvalidSetting;

    fn from_str(text: &str) -> Result<Self, InvalidSetting> {
        let word = text.trim().to_ascii_lowercase();
        if word == "cdrom" {
            return Ok(Self::Cdrom);
        }
        let number = word.strip_prefix("disk").and_then(|number| number.parse::<u8>().ok());
        match number {
            Some(number @ 1..) => Ok(Self::Disk(number - 1)),
            _ => {
                let reason = format!("{text:?} is no boot device; give cdrom, or a disk by its number, such as disk2");
                Err(InvalidSetting("boot-order", reason))
            }
        }
    }
}

/// The settings of a VM's disks that its count of SATA disks cannot express.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskLayout {
    /// The positions of the SATA disks that follow a virtio disk.
    pub later_sata_disks: BTreeSet<u8>,
    /// The devices that the firmware tries before the others.
    pub boot_order: Vec<BootDevice>,
}

/// A change of a VM's disk layout. A field that is `None` stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskLayoutChange {
    /// The buses of the first disks; the others become virtio disks. Overrides a count of SATA disks.
    pub buses: Option<Vec<DiskBus>>,
    /// As [`DiskLayout::boot_order`].
    pub boot_order: Option<Vec<BootDevice>>,
}

impl DiskLayoutChange {
    /// `None` if it changes nothing.
    #[must_use]
    pub fn boxed(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }
}

impl BootDevice {
    /// True if a VM with this many disks can have the device.
    pub(crate) fn exists_among(self, disks: usize) -> bool {
        match self {
            Self::Disk(position) => usize::from(position) < disks,
            Self::Cdrom => true,
        }
    }
}
