//! Request for a new VM.

use serde::{Deserialize, Serialize};

use crate::{PlaceVm, Protection};

/// Guest memory unless the user says otherwise, in MiB.
pub const MEMORY_MIB_DEFAULT: u64 = 256;
/// Processors unless the user says otherwise.
pub const VCPUS_DEFAULT: u32 = 1;
/// Guest memory for Windows unless the user says otherwise, in MiB: the least that Windows 11 accepts.
pub const WINDOWS_MEMORY_MIB_DEFAULT: u64 = 4096;
/// The same for processors.
pub const WINDOWS_VCPUS_DEFAULT: u32 = 2;

/// A network card of a new VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateNic {
    /// Bridge on every node to which the card is attached.
    pub bridge: String,
    /// Ethernet address; without one, the cluster generates it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// MTU in bytes; 1500 by default. The bridge of every node must carry it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// VLAN of the frames that the guest sends and receives without a tag, 1 to 4094. The bridge of every node must filter VLANs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// VLANs that the guest tags itself, such as `10-30,40`. Without `vlan`, frames without a tag are then dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trunk: Option<String>,
}

/// Firmware that boots a VM without a kernel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Firmware {
    /// QEMU's BIOS.
    #[serde(alias = "BIOS")]
    #[default]
    Bios,
    /// UEFI, with its variables on a volume.
    #[serde(alias = "UEFI")]
    Uefi,
}

/// Reaction to a guest that hangs, so that it stopped to reset its watchdog.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Watchdog {
    /// None by the cluster.
    #[default]
    None,
    /// The VM restarts.
    Restart,
}

/// Rank of a VM among those that need a place.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Priority {
    /// Before all others.
    High,
    /// Before those with a low priority.
    #[default]
    Normal,
    /// After all others.
    Low,
}

/// Request for a new VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateVm {
    /// Unique: 1 to 40 of `a-z 0-9 -`, starting with a letter.
    pub name: String,
    /// Guest memory in MiB; by default 256, with `windows` 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// Processors; by default 1, with `windows` 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// Absolute path of the kernel image, the same on every node; empty: the firmware boots the first of `volumes`.
    #[serde(default)]
    pub kernel: String,
    /// Absolute path of the initial RAM disk; empty: none.
    #[serde(default)]
    pub initrd: String,
    /// Kernel command line.
    #[serde(default)]
    pub append: String,
    /// Network cards.
    #[serde(default)]
    pub nics: Vec<CreateNic>,
    /// Volumes, in the order of the guest's disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Give it a screen, a pointer, and two drives for discs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub screen: bool,
    /// Volumes as the discs in those drives. With one it has a screen in any case.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discs: Vec<String>,
    /// Firmware that boots the first of `volumes`.
    #[serde(default, skip_serializing_if = "is_bios")]
    pub firmware: Firmware,
    /// Volume for the variables of UEFI firmware. Without one, the volume `NAME-firmware` is created in the pools of the first of
    /// `volumes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware_vars: Option<String>,
    /// Let UEFI firmware start only signed loaders; by default only with `windows`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// Give it a TPM 2.0; by default only with `windows` or `tpm_state`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
    /// Volume for the state of that TPM. Without one, the volume `NAME-tpm` is created in the pools of the first of `volumes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm_state: Option<String>,
    /// Make a machine for Windows: UEFI, a screen, a clock in local time, Hyper-V's interfaces, and other defaults for `secure_boot`, `tpm`,
    /// `memory_mib` and `vcpus`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub windows: bool,
    /// QEMU machine type with its version; by default the newest that all nodes support.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub machine: String,
    /// QEMU CPU model, or a level of x86-64 (`x86-64-v2`, `x86-64-v3`); by default the highest level that all nodes support.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cpu: String,
    /// Let volumes and network cards come and go while it runs; by default if its machine type can do that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hotplug: Option<bool>,
    /// Reaction to a guest that hangs. The guest must drive its watchdog.
    #[serde(default, skip_serializing_if = "is_unwatched")]
    pub watchdog: Watchdog,
    /// Rank among VMs that need a place on another node, or start on the same one.
    #[serde(default, skip_serializing_if = "is_normal")]
    pub priority: Priority,
    /// Start it again automatically after its node's daemon ended.
    #[serde(default = "yes")]
    pub autostart: bool,
    /// Start it now.
    #[serde(default = "yes")]
    pub start: bool,
    /// Protection against the loss of its host.
    #[serde(default, skip_serializing_if = "is_unprotected")]
    pub protection: Protection,
    /// Node that runs it; by default the answering node, or the best other one if it does not fit there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Placement rules.
    #[serde(default, skip_serializing_if = "anywhere")]
    pub placement: PlaceVm,
}

impl CreateVm {
    /// Guest memory in MiB, as given or by default.
    #[must_use]
    pub fn memory_mib(&self) -> u64 {
        self.memory_mib.unwrap_or(if self.windows { WINDOWS_MEMORY_MIB_DEFAULT } else { MEMORY_MIB_DEFAULT })
    }

    /// Processors, as given or by default.
    #[must_use]
    pub fn vcpus(&self) -> u32 {
        self.vcpus.unwrap_or(if self.windows { WINDOWS_VCPUS_DEFAULT } else { VCPUS_DEFAULT })
    }

    /// The firmware: Windows gets UEFI in any case.
    #[must_use]
    pub const fn firmware(&self) -> Firmware {
        if self.windows { Firmware::Uefi } else { self.firmware }
    }

    /// True if the VM gets Secure Boot.
    #[must_use]
    pub fn has_secure_boot(&self) -> bool {
        self.secure_boot.unwrap_or(self.windows)
    }

    /// True if the VM gets a screen.
    #[must_use]
    pub fn has_screen(&self) -> bool {
        self.screen || self.windows || !self.discs.is_empty()
    }

    /// True if the VM gets a TPM.
    #[must_use]
    pub fn has_tpm(&self) -> bool {
        self.tpm.unwrap_or(self.windows || self.tpm_state.is_some())
    }
}

fn anywhere(placement: &PlaceVm) -> bool {
    *placement == PlaceVm::default()
}

fn is_bios(firmware: &Firmware) -> bool {
    *firmware == Firmware::Bios
}

fn is_unprotected(protection: &Protection) -> bool {
    *protection == Protection::None
}

fn is_unwatched(watchdog: &Watchdog) -> bool {
    *watchdog == Watchdog::None
}

fn is_normal(priority: &Priority) -> bool {
    *priority == Priority::Normal
}

fn yes() -> bool {
    true
}
