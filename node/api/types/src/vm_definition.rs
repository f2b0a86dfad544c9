//! The complete definition of a VM: reading it, previewing a change, and applying one with compare-and-set.

use serde::{Deserialize, Serialize};

use crate::{Blocker, CreateNic, CreateVm, SetVm};

/// All settings of a VM, including those that are pending until its next start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VmDefinition {
    /// An opaque fingerprint of the settings. Starting, stopping or migrating the VM does not change it.
    pub revision: String,
    /// The settings, with all defaults resolved.
    pub spec: CreateVm,
}

/// Changes a VM atomically. Give either `spec` or `set`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ApplyVm {
    /// The complete new definition. Omitted settings return to their defaults, except those that the cluster chose:
    /// `machine`, `cpu`, `hotplug`, `firmware_vars`, `tpm_state` and MAC addresses. `node` and `start` are ignored.
    pub spec: Option<CreateVm>,
    /// Only the settings to change.
    pub set: Option<SetVm>,
    /// Fail with `concurrent_modification` unless the VM still has this revision.
    pub revision: Option<String>,
    /// Validate the change and report its effect, but change nothing.
    pub dry_run: bool,
}

/// A dry run of creating a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanVm {
    /// The new VM.
    pub vm: CreateVm,
    /// Assume a new boot disk with the VM's name, as for an image or an installer. Its size and content are not
    /// checked.
    #[serde(default)]
    pub new_disk: bool,
    /// Pools for that disk, as `NODE:POOL`; by default the cluster chooses.
    #[serde(default)]
    pub pools: Vec<String>,
    /// Use the defaults for a VM that boots an installer: a screen, and more memory.
    #[serde(default)]
    pub installer: bool,
}

/// A dry run of adding or removing devices. It cannot predict whether the guest releases a device.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PlanDevices {
    /// MAC address of a NIC to remove.
    pub remove_nic: Option<String>,
    /// NIC to add.
    pub add_nic: Option<CreateNic>,
    /// Volume to detach.
    pub detach: Option<String>,
    /// Volume to attach.
    pub attach: Option<String>,
    /// Attach it as the first disk.
    pub boot: bool,
    /// ISO volumes to eject.
    pub eject: Vec<String>,
    /// ISO volume to insert.
    pub insert: Option<String>,
    /// Name of an ISO volume to insert that is not imported yet. Only the VM and its drives are checked.
    pub insert_new: Option<String>,
}

/// The effect of creating or changing a VM. In a dry run, generated values such as MAC addresses are only examples.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VmPlan {
    /// The VM's revision after the request. A dry run leaves it unchanged, and has none for a new VM.
    pub revision: Option<String>,
    /// The resulting definition.
    pub spec: CreateVm,
    /// The settings that differ from the previous definition.
    pub changes: Vec<SettingChange>,
    /// Volumes that are created for the VM.
    pub new_volumes: Vec<String>,
    /// The node where the VM runs or will start.
    pub node: String,
    /// Some settings are pending until the VM's next start.
    pub restart_required: bool,
    /// Blockers that would delay the start of a new VM on that node.
    pub waits_for: Vec<Blocker>,
}

/// One changed setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SettingChange {
    /// The field of the definition.
    pub setting: String,
    /// The old value as JSON text; `null` if the definition omits it.
    pub from: Option<String>,
    /// The new value, likewise.
    pub to: Option<String>,
}
