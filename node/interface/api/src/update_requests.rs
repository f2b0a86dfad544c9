//! Requests that modify existing objects.

use serde::{Deserialize, Serialize};

use crate::{CreateNic, Firmware, PlaceVm, Priority, Protection, Watchdog};

/// Change a VM. Omitted fields stay unchanged; an empty string clears the value.
///
/// `name`, `autostart` and `priority` apply immediately. Volumes, firmware, Secure Boot and TPM can only change while
/// the VM is stopped. All other fields apply at its next start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct SetVm {
    /// New name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Start the VM automatically when its node's daemon restarts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autostart: Option<bool>,
    /// Guest memory in MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// Number of vCPUs.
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
    /// All NICs. A NIC without a MAC address keeps that of the current NIC at its position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nics: Option<Vec<CreateNic>>,
    /// MTU of the NICs that have none in `nics`.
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
    /// Enable hotplug of volumes and NICs. Changing this renames the network interfaces in the guest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hotplug: Option<bool>,
    /// Action when the guest hangs. The guest must use its watchdog.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<Watchdog>,
    /// Priority among VMs that need placement on another node, or start on the same one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// Add a screen, a pointing device and two CD-ROM drives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub screen: Option<bool>,
    /// Enable UEFI Secure Boot. A change creates a new volume for the variables, unless `firmware_vars` names one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// Add a TPM 2.0. Removing the TPM keeps its volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
    /// Volume for the state of that TPM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpm_state: Option<String>,
    /// Use a local-time clock and Hyper-V enlightenments. Changes nothing else.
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

/// Override: declare a volume's in-sync replicas permanently lost, and continue with a stale replica alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptReplica {
    /// Its pool, as `NODE:POOL`.
    pub from: String,
    /// The operator who declares the others lost.
    pub operator: String,
    /// Expected generation.
    pub generation: u64,
    /// Expected version of the replica set.
    pub version: u64,
}
