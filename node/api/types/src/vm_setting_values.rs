//! The VM settings that are a choice of words.

use serde::{Deserialize, Serialize};

/// The device that a guest sees as its NIC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NicModel {
    /// virtio-net.
    #[default]
    Virtio,
    /// Intel 82574L, for guests without virtio drivers. It cannot be hotplugged.
    E1000e,
}

/// The bus on which a guest sees a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DiskBus {
    /// virtio-blk.
    #[default]
    Virtio,
    /// SATA, for guests without virtio drivers. It cannot be hotplugged.
    #[serde(alias = "SATA")]
    Sata,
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
    /// QEMU's BIOS even with `windows`, for a Windows that was installed with a BIOS.
    SeaBios,
}

/// Action when a guest hangs and its watchdog expires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Watchdog", rename_all = "lowercase")]
pub enum GuestWatchdogAction {
    /// The cluster takes no action.
    #[default]
    None,
    /// The VM restarts.
    Restart,
}

/// Placement priority of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Priority", rename_all = "lowercase")]
pub enum VmPlacementPriority {
    /// Before all others.
    High,
    /// Before those with a low priority.
    #[default]
    Normal,
    /// After all others.
    Low,
}
