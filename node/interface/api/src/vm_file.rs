//! Definition of a VM in a TOML file.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{self, Visitor},
};
use toml::de::{DeTable, DeValue};

use crate::{CreateNic, Firmware, PlaceVm, Priority, Protection, Watchdog, size::memory_mib};

/// Largest file read, in bytes.
pub const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Content of the file. Every field is optional, and can be given in the request instead.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmFile {
    /// The VM's name.
    pub name: Option<String>,
    /// Guest memory: MiB, or text with a unit.
    #[serde(default, deserialize_with = "memory")]
    pub memory: Option<u64>,
    /// Number of vCPUs.
    pub vcpus: Option<u32>,
    /// Path of the kernel image, as written.
    pub kernel: Option<String>,
    /// Path of the initial RAM disk, as written; empty: none.
    pub initrd: Option<String>,
    /// Kernel command line.
    pub append: Option<String>,
    /// NICs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nic: Vec<CreateNic>,
    /// Volumes, by name; without a kernel the firmware boots from the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Serial numbers that these volumes get, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub serials: BTreeMap<String, String>,
    /// Add a screen, a pointing device and two CD-ROM drives.
    pub screen: Option<bool>,
    /// Names of the ISO volumes in those drives.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discs: Vec<String>,
    /// Firmware that boots the first volume: `bios` or `uefi`.
    pub firmware: Option<Firmware>,
    /// Volume for the variables of UEFI firmware.
    #[serde(rename = "firmware-vars")]
    pub firmware_vars: Option<String>,
    /// Enable UEFI Secure Boot.
    #[serde(rename = "secure-boot")]
    pub secure_boot: Option<bool>,
    /// Add a TPM.
    pub tpm: Option<bool>,
    /// Volume for the state of that TPM.
    #[serde(rename = "tpm-state")]
    pub tpm_state: Option<String>,
    /// Configure the VM for Windows.
    pub windows: Option<bool>,
    /// QEMU machine type with its version.
    pub machine: Option<String>,
    /// QEMU CPU model.
    pub cpu: Option<String>,
    /// Enable hotplug of volumes and NICs.
    pub hotplug: Option<bool>,
    /// Action when the guest hangs: `none` or `restart`.
    pub watchdog: Option<Watchdog>,
    /// Placement priority: `high`, `normal` or `low`.
    pub priority: Option<Priority>,
    /// Start the VM automatically when its node's daemon restarts.
    pub autostart: Option<bool>,
    /// Start it now.
    pub start: Option<bool>,
    /// Protection against the loss of its host: `none`, `restart` or `lockstep`.
    pub protect: Option<Protection>,
    /// Node that runs it.
    pub node: Option<String>,
    /// Affinity rules.
    #[serde(default, skip_serializing_if = "VmFileAffinity::is_open")]
    pub place: VmFileAffinity,
}

/// Affinity rules of a VM. An empty rule allows any node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct VmFileAffinity {
    /// On these nodes only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// On nodes with all of these labels.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    /// Never on the same node as these VMs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub apart_from: Vec<String>,
    /// Always on the same node as these VMs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub together_with: Vec<String>,
}

impl VmFileAffinity {
    fn is_open(&self) -> bool {
        *self == Self::default()
    }
}

impl From<VmFileAffinity> for PlaceVm {
    fn from(place: VmFileAffinity) -> Self {
        let VmFileAffinity { nodes, labels, apart_from, together_with } = place;
        Self { nodes, labels, apart_from, together_with }
    }
}

/// An invalid VM definition, with location and reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct VmFileError(String);

impl VmFile {
    /// Parses a VM definition.
    ///
    /// # Errors
    /// The text does not define a VM.
    pub fn parse(text: &str) -> Result<Self, VmFileError> {
        let parsed = DeTable::parse(text).and_then(|mut table| {
            for keyword in ["firmware", "watchdog", "priority", "protect"] {
                if let Some(DeValue::String(word)) = table.get_mut().get_mut(keyword).map(toml::Spanned::get_mut) {
                    word.to_mut().make_ascii_lowercase();
                }
            }
            Self::deserialize(toml::Deserializer::from(table))
        });
        parsed.map_err(|mut error| {
            error.set_input(Some(text));
            VmFileError(error.to_string().trim_end().to_owned())
        })
    }

    /// The inverse of [`Self::parse`].
    ///
    /// # Errors
    /// A value has no representation in TOML.
    pub fn to_text(&self) -> Result<String, VmFileError> {
        toml::to_string(self).map_err(|error| VmFileError(error.to_string()))
    }
}

fn memory<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    struct Memory;

    impl Visitor<'_> for Memory {
        type Value = u64;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an amount of memory such as 512 (MiB) or \"2G\"")
        }

        fn visit_i64<E: de::Error>(self, value: i64) -> Result<u64, E> {
            u64::try_from(value).map_err(|_| E::invalid_value(de::Unexpected::Signed(value), &self))
        }

        fn visit_u64<E: de::Error>(self, value: u64) -> Result<u64, E> {
            Ok(value)
        }

        fn visit_str<E: de::Error>(self, value: &str) -> Result<u64, E> {
            memory_mib(value).map_err(E::custom)
        }
    }

    input.deserialize_any(Memory).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_vm_definition() {
        let file = VmFile::parse(
            r#"
            name = "web"
            memory = "2G"
            vcpus = 2
            kernel = "/boot/vmlinuz"
            initrd = "web.cpio.gz"
            append = "console=ttyS0"
            hotplug = false
            watchdog = "RESTART"
            priority = "High"
            autostart = false
            volumes = ["root", "data"]
            [[nic]]
            bridge = "br0"
            [[nic]]
            bridge = "br1"
            mac = "52:54:00:00:00:01"
            mtu = 9000
            "#,
        )
        .unwrap();
        assert_eq!((file.memory, file.vcpus, file.autostart, file.start), (Some(2048), Some(2), Some(false), None));
        assert_eq!((file.kernel.as_deref(), file.hotplug), (Some("/boot/vmlinuz"), Some(false)));
        assert_eq!((file.watchdog, file.priority), (Some(Watchdog::Restart), Some(Priority::High)));
        assert_eq!(file.initrd.as_deref(), Some("web.cpio.gz"), "a path stays as it is written");
        assert_eq!(file.volumes, ["root", "data"]);
        assert_eq!(file.nic.iter().map(|nic| nic.mtu).collect::<Vec<_>>(), [None, Some(9000)]);
    }

    #[test]
    fn firmware_may_be_in_capitals() {
        assert_eq!(VmFile::parse("firmware = \"UEFI\"").unwrap().firmware, Some(Firmware::Uefi));
        let wrong = VmFile::parse("firmware = \"EFI\"").unwrap_err().to_string();
        assert!(wrong.contains("`uefi`"), "{wrong}");
    }
}
