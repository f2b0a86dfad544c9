//! Definition of a VM in a TOML file. A file has its own keys and units, and is converted to [`VmSettings`] for use.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{self, Visitor},
};
use toml::de::{DeTable, DeValue};

use crate::{
    CreateNic, CreateVm, DiskBus, Firmware, GuestWatchdogAction, PartialVm, Protection, SetVmAffinity, VmLimits,
    VmPlacementPriority, VmSettings,
    size::{ByteSizeParseError, memory_mib, rate},
    vm_settings::{is_default, unless_default},
};

/// Largest file read, in bytes.
pub const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Content of the file. Every field is optional, and can be given in the request instead.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmSpecFile {
    pub name: Option<String>,
    /// Guest memory: MiB, or text with a unit.
    #[serde(default, deserialize_with = "memory")]
    pub memory: Option<u64>,
    /// Number of vCPUs.
    pub vcpus: Option<u32>,
    /// The memory to which it can grow while it runs, written like `memory`.
    #[serde(default, rename = "max-memory", deserialize_with = "memory")]
    pub max_memory: Option<u64>,
    /// The number of vCPUs to which it can grow while it runs.
    #[serde(rename = "max-vcpus")]
    pub max_vcpus: Option<u32>,
    /// Path of the kernel image, as written.
    pub kernel: Option<String>,
    /// Path of the initial RAM disk, as written; empty: none.
    pub initrd: Option<String>,
    /// Kernel command line.
    pub append: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nic: Vec<CreateNic>,
    /// Volumes, by name; without a kernel the firmware boots from the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// This many of the first volumes are SATA disks.
    #[serde(rename = "sata-disks")]
    pub sata_disks: Option<u8>,
    /// The buses of the first volumes, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buses: Vec<DiskBus>,
    /// The devices that the firmware tries before the others.
    #[serde(default, rename = "boot-order", skip_serializing_if = "Vec::is_empty")]
    pub boot_order: Vec<String>,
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
    /// Add a virtio random number generator.
    pub rng: Option<bool>,
    /// Add a VM generation ID.
    pub vmgenid: Option<bool>,
    /// Action when the guest hangs: `none` or `restart`.
    pub watchdog: Option<GuestWatchdogAction>,
    /// Placement priority: `high`, `normal` or `low`.
    pub priority: Option<VmPlacementPriority>,
    /// Start the VM automatically when its node's daemon restarts.
    pub autostart: Option<bool>,
    /// Start it now.
    pub start: Option<bool>,
    /// Protection against the loss of its host: `none`, `restart` or `lockstep`.
    pub protect: Option<Protection>,
    /// Node that runs it.
    pub node: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Free text.
    pub notes: Option<String>,
    /// Affinity rules.
    #[serde(default, skip_serializing_if = "is_default")]
    pub place: VmSpecFileAffinity,
    /// Limits on its resources.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: VmSpecFileLimits,
}

/// Limits on the resources of a VM, named like the flags.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct VmSpecFileLimits {
    /// Disk requests per second.
    pub iops: Option<u64>,
    /// Disk bandwidth: bytes per second, or text with a unit.
    #[serde(deserialize_with = "bandwidth")]
    pub disk_bandwidth: Option<u64>,
    /// Network bandwidth, written the same way.
    #[serde(deserialize_with = "bandwidth")]
    pub net_bandwidth: Option<u64>,
    /// Share of a busy host's CPUs.
    pub cpu_weight: Option<u64>,
}

/// Affinity rules of a VM. An empty rule allows any node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct VmSpecFileAffinity {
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

/// An empty list counts as omitted.
impl From<VmSpecFile> for PartialVm {
    fn from(file: VmSpecFile) -> Self {
        let VmSpecFileAffinity { nodes, labels, apart_from, together_with } = file.place;
        let VmSpecFileLimits { iops, disk_bandwidth, net_bandwidth, cpu_weight } = file.limits;
        let settings = VmSettings {
            name: file.name,
            memory_mib: file.memory,
            vcpus: file.vcpus,
            max_memory_mib: file.max_memory,
            max_vcpus: file.max_vcpus,
            cpu: file.cpu,
            machine: file.machine,
            kernel: file.kernel,
            initrd: file.initrd,
            append: file.append,
            nics: unless_default(file.nic),
            mtu: None,
            volumes: unless_default(file.volumes),
            sata_disks: file.sata_disks,
            buses: unless_default(file.buses),
            boot_order: unless_default(file.boot_order),
            firmware: file.firmware,
            firmware_vars: file.firmware_vars,
            secure_boot: file.secure_boot,
            tpm: file.tpm,
            tpm_state: file.tpm_state,
            windows: file.windows,
            screen: file.screen,
            hotplug: file.hotplug,
            rng: file.rng,
            vmgenid: file.vmgenid,
            watchdog: file.watchdog,
            priority: file.priority,
            autostart: file.autostart,
            protection: file.protect,
            placement: unless_default(SetVmAffinity { nodes, labels, apart_from, together_with }),
            limits: VmLimits { iops, disk_bytes_per_s: disk_bandwidth, net_bytes_per_s: net_bandwidth, cpu_weight },
            tags: unless_default(file.tags),
            add_tags: Vec::new(),
            remove_tags: Vec::new(),
            notes: file.notes,
            managed_by: None,
        };
        Self { settings, discs: file.discs, start: file.start.unwrap_or(true), node: file.node }
    }
}

impl From<VmSpecFile> for CreateVm {
    fn from(file: VmSpecFile) -> Self {
        PartialVm::from(file).into()
    }
}

impl From<CreateVm> for VmSpecFile {
    fn from(vm: CreateVm) -> Self {
        let SetVmAffinity { nodes, labels, apart_from, together_with } = vm.placement;
        Self {
            name: Some(vm.name),
            memory: vm.memory_mib,
            vcpus: vm.vcpus,
            kernel: unless_default(vm.kernel),
            initrd: unless_default(vm.initrd),
            append: unless_default(vm.append),
            nic: vm.nics,
            volumes: vm.volumes,
            serials: BTreeMap::new(),
            screen: unless_default(vm.screen),
            discs: vm.discs,
            firmware: unless_default(vm.firmware),
            firmware_vars: vm.firmware_vars,
            // With `windows` both are on unless the file says otherwise.
            secure_boot: vm.secure_boot.filter(|on| *on || vm.windows),
            tpm: vm.tpm.filter(|on| *on || vm.windows),
            tpm_state: vm.tpm_state,
            windows: unless_default(vm.windows),
            machine: Some(vm.machine),
            cpu: Some(vm.cpu),
            hotplug: vm.hotplug,
            max_vcpus: vm.max_vcpus,
            max_memory: vm.max_memory_mib,
            rng: vm.rng,
            vmgenid: vm.vmgenid,
            watchdog: unless_default(vm.watchdog),
            priority: unless_default(vm.priority),
            autostart: Some(vm.autostart),
            start: if vm.start { None } else { Some(false) },
            protect: vm.protection,
            node: vm.node,
            sata_disks: if vm.buses.is_empty() { unless_default(vm.sata_disks) } else { None },
            buses: vm.buses,
            boot_order: vm.boot_order,
            tags: vm.tags,
            notes: unless_default(vm.notes),
            place: VmSpecFileAffinity { nodes, labels, apart_from, together_with },
            limits: VmSpecFileLimits {
                iops: vm.limits.iops,
                disk_bandwidth: vm.limits.disk_bytes_per_s,
                net_bandwidth: vm.limits.net_bytes_per_s,
                cpu_weight: vm.limits.cpu_weight,
            },
        }
    }
}

/// An invalid VM definition, with location and reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct VmSpecFileError(String);

impl VmSpecFile {
    /// Parses a VM definition.
    ///
    /// # Errors
    /// The text does not define a VM.
    pub fn parse(text: &str) -> Result<Self, VmSpecFileError> {
        DeTable::parse(text).and_then(Self::from_table).map_err(|mut error| {
            error.set_input(Some(text));
            VmSpecFileError(error.to_string().trim_end().to_owned())
        })
    }

    /// Reads a VM definition that is part of a larger file.
    ///
    /// # Errors
    /// The table does not define a VM.
    pub fn from_table(mut table: toml::Spanned<DeTable<'_>>) -> Result<Self, toml::de::Error> {
        for keyword in ["firmware", "watchdog", "priority", "protect"] {
            if let Some(DeValue::String(word)) = table.get_mut().get_mut(keyword).map(toml::Spanned::get_mut) {
                word.to_mut().make_ascii_lowercase();
            }
        }
        Self::deserialize(toml::Deserializer::from(table))
    }

    /// The inverse of [`Self::parse`].
    ///
    /// # Errors
    /// A value has no representation in TOML.
    pub fn to_text(&self) -> Result<String, VmSpecFileError> {
        toml::to_string(self).map_err(|error| VmSpecFileError(error.to_string()))
    }
}

fn memory<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    let expected = "an amount of memory such as 512 (MiB) or \"2G\"";
    input.deserialize_any(NumberOrText { expected, parse: memory_mib }).map(Some)
}

fn bandwidth<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    let expected = "a rate such as \"100MB\" or \"1Gbit\", or bytes per second";
    input.deserialize_any(NumberOrText { expected, parse: rate }).map(Some)
}

/// Reads a number, or text with a unit.
struct NumberOrText {
    /// Describes the value in errors.
    expected: &'static str,
    parse: fn(&str) -> Result<u64, ByteSizeParseError>,
}

impl Visitor<'_> for NumberOrText {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<u64, E> {
        u64::try_from(value).map_err(|_| E::invalid_value(de::Unexpected::Signed(value), &self))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<u64, E> {
        Ok(value)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<u64, E> {
        (self.parse)(value).map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_vm_definition() {
        let file = VmSpecFile::parse(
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
            [limits]
            iops = 500
            net-bandwidth = "800Mbit"
            "#,
        )
        .unwrap();
        assert_eq!((file.memory, file.vcpus, file.autostart, file.start), (Some(2048), Some(2), Some(false), None));
        assert_eq!((file.kernel.as_deref(), file.hotplug), (Some("/boot/vmlinuz"), Some(false)));
        assert_eq!(
            (file.watchdog, file.priority),
            (Some(GuestWatchdogAction::Restart), Some(VmPlacementPriority::High))
        );
        assert_eq!(file.initrd.as_deref(), Some("web.cpio.gz"), "a path stays as it is written");
        assert_eq!(file.volumes, ["root", "data"]);
        assert_eq!((file.limits.iops, file.limits.net_bandwidth), (Some(500), Some(100_000_000)));
        assert_eq!(file.nic.iter().map(|nic| nic.mtu).collect::<Vec<_>>(), [None, Some(9000)]);

        let spec = CreateVm::from(file);
        let empty = CreateVm::from(VmSpecFile::default());
        assert_eq!(empty, serde_json::from_str::<CreateVm>(r#"{"name": ""}"#).unwrap(), "the API's defaults");
        assert_eq!(CreateVm::from(VmSpecFile::from(spec.clone())), spec);
        assert_eq!(empty.clone().with_changes(empty.changes_to(&spec)), spec);
    }

    #[test]
    fn firmware_may_be_in_capitals() {
        assert_eq!(VmSpecFile::parse("firmware = \"UEFI\"").unwrap().firmware, Some(Firmware::Uefi));
        let wrong = VmSpecFile::parse("firmware = \"EFI\"").unwrap_err().to_string();
        assert!(wrong.contains("`uefi`"), "{wrong}");
    }
}
