//! Changes of existing objects.

use serde::{Deserialize, Serialize};

use crate::{CreateNic, Firmware, PlaceVm, Priority, Protection, Watchdog};

/// Change a VM. Fields that are left out stay as they are; an empty text removes the value.
///
/// `name`, `autostart` and `priority` change at once. Volumes, firmware, Secure Boot and TPM only change while the VM is stopped. All other fields apply from its next start on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SetVm {
    /// New name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Start it again automatically after its node's daemon ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autostart: Option<bool>,
    /// Guest memory in MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// Processors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// QEMU CPU model, or a level of x86-64; empty: the highest level that all nodes support now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<String>,
    /// QEMU machine type with its version; empty: the newest that all nodes support now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Path of the kernel image, the same on every node; empty: the firmware boots the first volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// Initial RAM disk; empty: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initrd: Option<String>,
    /// Kernel command line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append: Option<String>,
    /// All network cards. A card without an address keeps the address of the current card at its position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nics: Option<Vec<CreateNic>>,
    /// MTU of the network cards without one in `nics`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// All volumes, in the order of the guest's disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<String>>,
    /// Firmware that boots the first volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// Volume for the variables of UEFI firmware.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware_vars: Option<String>,
    /// Let volumes and network cards come and go while it runs. Changing this changes the names of network cards in the guest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hotplug: Option<bool>,
    /// Reaction to a guest that hangs. The guest must drive its watchdog.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<Watchdog>,
    /// Rank among VMs that need a place on another node, or start on the same one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// Give it a screen, a pointer, and two drives for discs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub screen: Option<bool>,
    /// Let UEFI firmware start only signed loaders. A change gives the VM a new volume for the variables, unless `firmware_vars` names one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// Give it a TPM 2.0. The volume of a TPM that is removed stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
    /// Volume for the state of that TPM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpm_state: Option<String>,
    /// Give it a clock in local time and Hyper-V's interfaces. Changes nothing else.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub windows: Option<bool>,
    /// All affinity rules. They apply to the next start or migration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<PlaceVm>,
    /// Protection mode; takes effect immediately. Changing it resets the lockstep limits to their defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
}

/// Restart a VM, with its pending changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartVm {
    /// Cut the power instead of pressing the power button.
    #[serde(default)]
    pub force: bool,
}

/// Change a volume. No VM may be running with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetVolume {
    /// Serial number in the guest: 1 to 20 letters, digits, `-`, `_` and `.`.
    pub serial: String,
}

/// Rename a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RenameVolume {
    /// New name.
    pub name: String,
}

/// Override: what was in sync of a volume is lost for good, and an older replica is to be all there is of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptReplica {
    /// Its pool, as `NODE:POOL`.
    pub from: String,
    /// The operator who says that the rest is lost.
    pub operator: String,
    /// The generation that they saw.
    pub generation: u64,
    /// The version of the replicas that they saw.
    pub version: u64,
}
