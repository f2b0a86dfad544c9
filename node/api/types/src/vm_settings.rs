//! The settings of a VM, and how they are layered.
//!
//! ```text
//!   flags over a file                            -> PartialVm
//!   a PartialVm over an image and the defaults   -> CreateVm
//!   a change over a CreateVm                     -> CreateVm
//!   one CreateVm against another                 -> a change
//! ```
//!
//! Each layer is a [`VmSettings`], in which everything is optional, and [`VmSettings::over`] merges two of them.
//! [`CreateVm`] is the result. Nothing here ends in `..`, so the compiler names each decision that a new setting needs.
//! `apply --merge` merges the keys of a file instead, because there a key without a value returns to its default.
//!
//! The two cannot share a flattened struct: serde would then no longer list the valid fields for a misspelled one.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    CreateNic, DiskBus, Firmware, GuestWatchdogAction, Protection, SetVmAffinity, VmLimits, VmPlacementPriority,
};

/// Default guest memory in MiB.
pub const MEMORY_MIB_DEFAULT: u64 = 256;
/// Default guest memory of a VM installed from an ISO, in MiB.
pub const INSTALL_MEMORY_MIB_DEFAULT: u64 = 2048;
/// Default number of vCPUs.
pub const VCPUS_DEFAULT: u32 = 1;
/// Default guest memory for Windows in MiB: the minimum for Windows 11.
pub const WINDOWS_MEMORY_MIB_DEFAULT: u64 = 4096;
/// Default number of vCPUs for Windows.
pub const WINDOWS_VCPUS_DEFAULT: u32 = 2;

// When a change takes effect.
const IMMEDIATELY: &str = "immediately";
const AT_NEXT_START: &str = "at the next start";
const WHILE_STOPPED: &str = "only while the VM is stopped";

/// The request that changes a VM.
pub type SetVm = VmSettings;

// `docs/vm-settings.md` is generated from this type's schema. `x-file-key` is needed only if the key in a VM file is
// not the field's name with hyphens, and `x-flags` only if the flag is neither `--KEY` nor `--no-KEY`.
/// Any of the settings of a VM. In a change, omitted fields stay unchanged, and an empty string clears the value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "SetVm", deny_unknown_fields, default)]
pub struct VmSettings {
    /// Unique: 1 to 40 of `a-z 0-9 -`, starting with a letter. `vm rename` changes it.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "required"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Guest memory in MiB.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "256; for an installer 2048; with `windows` 4096"))]
    #[schemars(extend("x-file-key" = "memory"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// Number of vCPUs.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "1; with `windows` 2"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// The memory in MiB to which the VM can grow while it runs; 0: it cannot.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "none"))]
    #[schemars(extend("x-file-key" = "max-memory"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_memory_mib: Option<u64>,
    /// The number of vCPUs to which the VM can grow while it runs; 0: it cannot.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "none"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_vcpus: Option<u32>,
    /// QEMU CPU model, or a level of x86-64 such as `x86-64-v2`; empty: the current default.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "the highest level that all nodes support"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<String>,
    /// QEMU machine type with its version; empty: the current default.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "the newest that all nodes support"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Path of the kernel image, the same on every node; empty: the firmware boots the first volume.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "none"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// Path of the initial RAM disk; empty: none.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "none"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initrd: Option<String>,
    /// Kernel command line.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "none"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append: Option<String>,
    /// All NICs. In a change, each keeps the settings that it omits, and its guard changes immediately.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "none"))]
    #[schemars(extend("x-file-key" = "nic", "x-flags" = ["nic", "no-nics"]))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nics: Option<Vec<CreateNic>>,
    /// MTU of the NICs that have none in `nics`; without `nics`, of all NICs.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "1500"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// All volumes, in the order of the guest's disks.
    #[schemars(extend("x-applies" = WHILE_STOPPED, "x-default" = "none"))]
    #[schemars(extend("x-flags" = ["volume", "no-volumes"]))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<String>>,
    /// This many of the first disks are SATA disks. This and `buses` together replace the buses of all disks.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "0"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sata_disks: Option<u8>,
    /// The buses of the first disks, in their order.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "`virtio` for each disk"))]
    #[schemars(extend("x-flags" = ["bus"]))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buses: Option<Vec<DiskBus>>,
    /// The devices that the firmware tries before the others: `cdrom`, `disk1`, `disk2` and so on.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "the first disk, the CD-ROM drives, the other disks"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot_order: Option<Vec<String>>,
    /// Firmware that boots the first volume. `seabios` is the same BIOS, but also holds with `windows`.
    #[schemars(extend("x-applies" = WHILE_STOPPED, "x-default" = "`bios`; with `windows` `uefi`"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// Volume for the variables of UEFI firmware.
    #[schemars(extend("x-applies" = WHILE_STOPPED, "x-default" = "a new volume, `NAME-firmware`"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware_vars: Option<String>,
    /// Enable UEFI Secure Boot. A change creates a new volume for the variables, unless `firmware_vars` names one.
    #[schemars(extend("x-applies" = WHILE_STOPPED, "x-default" = "on with `windows` and UEFI, otherwise off"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// Add a TPM 2.0. Removing the TPM keeps its volume.
    #[schemars(extend("x-applies" = WHILE_STOPPED, "x-default" = "on with `windows` or `tpm_state`, otherwise off"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
    /// Volume for the state of the TPM.
    #[schemars(extend("x-applies" = WHILE_STOPPED, "x-default" = "a new volume, `NAME-tpm`"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tpm_state: Option<String>,
    /// Use a local-time clock and Hyper-V enlightenments. A new VM also gets other defaults; a change does nothing
    /// else.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "off"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub windows: Option<bool>,
    /// Add a screen, a pointing device and two CD-ROM drives.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "on with `windows` or an ISO, otherwise off"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub screen: Option<bool>,
    /// Enable hotplug of volumes and NICs. Changing this renames the network interfaces in the guest.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "on if the machine type supports it"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hotplug: Option<bool>,
    /// Add a virtio random number generator.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "on from cluster level 7"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rng: Option<bool>,
    /// Add a VM generation ID, which changes after a rollback or restore.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "on from cluster level 7"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vmgenid: Option<bool>,
    /// Action when the guest hangs. The guest must use its watchdog.
    #[schemars(extend("x-applies" = AT_NEXT_START, "x-default" = "`none`"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<GuestWatchdogAction>,
    /// Priority among VMs that need placement on another node, or start on the same one.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "`normal`"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<VmPlacementPriority>,
    /// Start the VM automatically when its node's daemon restarts.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "on"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autostart: Option<bool>,
    /// Protection against the loss of its host. Changing it resets the lockstep limits to their defaults.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "`restart`, if the cluster can provide it"))]
    #[schemars(extend("x-file-key" = "protect"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
    /// All affinity rules.
    #[schemars(extend("x-applies" = "at the next start or migration", "x-default" = "none"))]
    #[schemars(extend("x-file-key" = "place", "x-flags" = ["only-on", "label", "apart-from", "together-with"]))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<SetVmAffinity>,
    /// Limits on its resources. An omitted limit stays, and 0 removes it.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "none"))]
    #[schemars(extend("x-flags" = ["iops", "disk-bandwidth", "net-bandwidth", "cpu-weight"]))]
    #[serde(skip_serializing_if = "is_default")]
    pub limits: VmLimits,
    /// All tags: up to 16, each 1 to 40 of `a-z 0-9 - _ . + :`.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "none"))]
    #[schemars(extend("x-flags" = ["tag"]))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<String>>,
    /// Tags to add.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "none"))]
    #[schemars(extend("x-flags" = ["add-tag"]))]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add_tags: Vec<String>,
    /// Tags to remove.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "none"))]
    #[schemars(extend("x-flags" = ["remove-tag"]))]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove_tags: Vec<String>,
    /// Free text, up to 2,048 bytes.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "none"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notes: Option<String>,
    /// The site whose files define the VM, so that `pollux apply --prune` may delete it. The volumes from that site
    /// follow a change. A change that adds the tag of a team, and names no site, clears it.
    #[schemars(extend("x-applies" = IMMEDIATELY, "x-default" = "none"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managed_by: Option<String>,
}

impl VmSettings {
    /// These settings, and those of `base` where they have none. `mtu`, `add_tags` and `remove_tags` are applied to the
    /// resulting lists; those of `base` are ignored.
    #[must_use]
    pub fn over(self, base: Self) -> Self {
        let keeps_nics = self.nics.is_none();
        let mut nics = self.nics.or(base.nics);
        for nic in nics.iter_mut().flatten() {
            // `mtu` beats the lower layer, but not a NIC that is given beside it.
            nic.mtu = if keeps_nics { self.mtu.or(nic.mtu) } else { nic.mtu.or(self.mtu) };
        }

        let mut tags = self.tags.or(base.tags);
        for tag in self.add_tags {
            tags.get_or_insert_default().push(tag);
        }
        if let Some(tags) = &mut tags {
            tags.retain(|tag| !self.remove_tags.contains(tag));
        }

        // The two fields are one setting, so either replaces both.
        let keeps_buses = self.sata_disks.is_none() && self.buses.is_none();
        Self {
            name: self.name.or(base.name),
            memory_mib: self.memory_mib.or(base.memory_mib),
            vcpus: self.vcpus.or(base.vcpus),
            max_memory_mib: self.max_memory_mib.or(base.max_memory_mib),
            max_vcpus: self.max_vcpus.or(base.max_vcpus),
            cpu: self.cpu.or(base.cpu),
            machine: self.machine.or(base.machine),
            kernel: self.kernel.or(base.kernel),
            initrd: self.initrd.or(base.initrd),
            append: self.append.or(base.append),
            nics,
            mtu: None,
            volumes: self.volumes.or(base.volumes),
            sata_disks: if keeps_buses { base.sata_disks } else { self.sata_disks },
            buses: if keeps_buses { base.buses } else { self.buses },
            boot_order: self.boot_order.or(base.boot_order),
            firmware: self.firmware.or(base.firmware),
            firmware_vars: self.firmware_vars.or(base.firmware_vars),
            secure_boot: self.secure_boot.or(base.secure_boot),
            tpm: self.tpm.or(base.tpm),
            tpm_state: self.tpm_state.or(base.tpm_state),
            windows: self.windows.or(base.windows),
            screen: self.screen.or(base.screen),
            hotplug: self.hotplug.or(base.hotplug),
            rng: self.rng.or(base.rng),
            vmgenid: self.vmgenid.or(base.vmgenid),
            watchdog: self.watchdog.or(base.watchdog),
            priority: self.priority.or(base.priority),
            autostart: self.autostart.or(base.autostart),
            protection: self.protection.or(base.protection),
            placement: self.placement.or(base.placement),
            limits: base.limits.with_changes(self.limits),
            tags,
            add_tags: Vec::new(),
            remove_tags: Vec::new(),
            notes: self.notes.or(base.notes),
            managed_by: self.managed_by.or(base.managed_by),
        }
    }

    /// Pending changes without the settings that were added after 0.3.0, whose CLI rejects them.
    #[must_use]
    pub fn without_newer_settings(mut self) -> Self {
        for nic in self.nics.iter_mut().flatten() {
            (nic.model, nic.guard, nic.allow, nic.ips) = (None, None, None, None);
        }
        Self {
            name: self.name,
            memory_mib: self.memory_mib,
            vcpus: self.vcpus,
            cpu: self.cpu,
            machine: self.machine,
            kernel: self.kernel,
            initrd: self.initrd,
            append: self.append,
            nics: self.nics,
            mtu: self.mtu,
            volumes: self.volumes,
            firmware: self.firmware,
            firmware_vars: self.firmware_vars,
            secure_boot: self.secure_boot,
            tpm: self.tpm,
            tpm_state: self.tpm_state,
            windows: self.windows,
            screen: self.screen,
            hotplug: self.hotplug,
            watchdog: self.watchdog,
            priority: self.priority,
            autostart: self.autostart,
            protection: self.protection,
            placement: self.placement,
            limits: self.limits,
            tags: self.tags,
            add_tags: self.add_tags,
            remove_tags: self.remove_tags,
            notes: self.notes,
            managed_by: self.managed_by,
            // Every new setting belongs here.
            max_vcpus: None,
            max_memory_mib: None,
            rng: None,
            vmgenid: None,
            sata_disks: None,
            buses: None,
            boot_order: None,
        }
    }
}

/// A new VM with only the settings that its user gave. It has the JSON of a [`CreateVm`], but can tell an omitted
/// setting from one that is `false` or `none`, and so overrides a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UnparsedCreateVm")]
pub struct PartialVm {
    /// The settings, with a name. A [`CreateVm`] has no `mtu`, `add_tags` and `remove_tags`, so those must be empty, as
    /// they are after [`VmSettings::over`].
    #[serde(flatten)]
    pub settings: VmSettings,
    /// As [`CreateVm::discs`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub discs: Vec<String>,
    /// As [`CreateVm::start`].
    pub start: bool,
    /// As [`CreateVm::node`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

#[derive(Deserialize)]
struct UnparsedCreateVm(Map<String, Value>);

impl TryFrom<UnparsedCreateVm> for PartialVm {
    type Error = serde_json::Error;

    fn try_from(UnparsedCreateVm(mut fields): UnparsedCreateVm) -> Result<Self, Self::Error> {
        // This accepts what a `CreateVm` accepts, and has its errors.
        let complete = CreateVm::deserialize(&fields)?;
        for key in ["discs", "start", "node"] {
            fields.remove(key);
        }
        let settings = VmSettings::deserialize(fields)?;
        Ok(Self { settings, discs: complete.discs, start: complete.start, node: complete.node })
    }
}

/// The complete definition of a VM, and the request that creates it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateVm {
    /// Unique: 1 to 40 of `a-z 0-9 -`, starting with a letter.
    pub name: String,
    /// Guest memory in MiB; by default 256, with `windows` 4096.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<u64>,
    /// Number of vCPUs; by default 1, with `windows` 2.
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
    /// Network interfaces, 8 at most.
    #[serde(default)]
    pub nics: Vec<CreateNic>,
    /// Volumes, in the order of the guest's disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Add a screen, a pointing device and two CD-ROM drives.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub screen: bool,
    /// ISO volumes for the CD-ROM drives. Implies a screen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discs: Vec<String>,
    /// Firmware that boots the first of `volumes`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub firmware: Firmware,
    /// Volume for the variables of UEFI firmware. Without one, the volume `NAME-firmware` is created in the pools of
    /// the first of `volumes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware_vars: Option<String>,
    /// Enable UEFI Secure Boot; by default only with `windows`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// Add a TPM 2.0; by default only with `windows` or `tpm_state`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm: Option<bool>,
    /// Volume for the state of that TPM. Without one, the volume `NAME-tpm` is created in the pools of the first of
    /// `volumes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tpm_state: Option<String>,
    /// Configure the VM for Windows: UEFI, a screen, a local-time clock, Hyper-V enlightenments, and different defaults
    /// for `secure_boot`, `tpm`, `memory_mib` and `vcpus`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub windows: bool,
    /// QEMU machine type with its version; by default the newest that all nodes support.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub machine: String,
    /// QEMU CPU model, or a level of x86-64 (`x86-64-v2`, `x86-64-v3`); by default the highest level that all nodes
    /// support.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cpu: String,
    /// Enable hotplug of volumes and NICs; by default if the machine type supports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hotplug: Option<bool>,
    /// The number of vCPUs to which it can grow while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_vcpus: Option<u32>,
    /// The memory in MiB to which it can grow while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_memory_mib: Option<u64>,
    /// Add a virtio random number generator; by default once all nodes support it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rng: Option<bool>,
    /// Add a VM generation ID, which changes after a rollback or restore; by default once all nodes support it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vmgenid: Option<bool>,
    /// Action when the guest hangs. The guest must use its watchdog.
    #[serde(default, skip_serializing_if = "is_default")]
    pub watchdog: GuestWatchdogAction,
    /// Priority among VMs that need placement on another node, or start on the same one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: VmPlacementPriority,
    /// Start the VM automatically when its node's daemon restarts.
    #[serde(default = "yes")]
    pub autostart: bool,
    /// Start it now.
    #[serde(default = "yes")]
    pub start: bool,
    /// Protection against the loss of its host; by default `restart`, if the cluster can provide it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "never_null")]
    #[schemars(with = "Protection")]
    pub protection: Option<Protection>,
    /// Node that runs it; by default the responding node, or the best other one if it does not fit there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Affinity rules.
    #[serde(default, skip_serializing_if = "is_default")]
    pub placement: SetVmAffinity,
    /// Limits on its resources.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: VmLimits,
    /// This many of its first disks are SATA disks, for a guest without virtio drivers. They cannot be hotplugged.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sata_disks: u8,
    /// The buses of its first disks, in their order. Overrides `sata_disks` for those disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buses: Vec<DiskBus>,
    /// The devices that the firmware tries before the others: `cdrom`, `disk1`, `disk2` and so on. The others follow in
    /// this order: the first disk, the CD-ROM drives, the other disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub boot_order: Vec<String>,
    /// Up to 16 tags, each 1 to 40 of `a-z 0-9 - _ . + :`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    /// Free text, up to 2,048 bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub notes: String,
    /// The site whose files define it, so that `pollux apply --prune` may delete it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub managed_by: String,
}

/// Gives the omitted settings their defaults. Those that depend on other settings or on the cluster stay open.
/// Reads a field that may be omitted, but has a value if it is there.
fn never_null<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

impl From<PartialVm> for CreateVm {
    fn from(PartialVm { settings, discs, start, node }: PartialVm) -> Self {
        Self {
            name: settings.name.unwrap_or_default(),
            memory_mib: settings.memory_mib,
            vcpus: settings.vcpus,
            max_memory_mib: settings.max_memory_mib.filter(|max| *max != 0),
            max_vcpus: settings.max_vcpus.filter(|max| *max != 0),
            cpu: settings.cpu.unwrap_or_default(),
            machine: settings.machine.unwrap_or_default(),
            kernel: settings.kernel.unwrap_or_default(),
            initrd: settings.initrd.unwrap_or_default(),
            append: settings.append.unwrap_or_default(),
            nics: settings.nics.unwrap_or_default(),
            volumes: settings.volumes.unwrap_or_default(),
            sata_disks: settings.sata_disks.unwrap_or_default(),
            buses: settings.buses.unwrap_or_default(),
            boot_order: settings.boot_order.unwrap_or_default(),
            firmware: settings.firmware.unwrap_or_default(),
            firmware_vars: settings.firmware_vars,
            secure_boot: settings.secure_boot,
            tpm: settings.tpm,
            tpm_state: settings.tpm_state,
            windows: settings.windows.unwrap_or_default(),
            screen: settings.screen.unwrap_or_default(),
            hotplug: settings.hotplug,
            rng: settings.rng,
            vmgenid: settings.vmgenid,
            watchdog: settings.watchdog.unwrap_or_default(),
            priority: settings.priority.unwrap_or_default(),
            autostart: settings.autostart.unwrap_or(true),
            protection: settings.protection,
            placement: settings.placement.unwrap_or_default(),
            limits: settings.limits,
            tags: settings.tags.unwrap_or_default(),
            notes: settings.notes.unwrap_or_default(),
            managed_by: settings.managed_by.unwrap_or_default(),
            discs,
            start,
            node,
        }
    }
}

impl From<CreateVm> for PartialVm {
    fn from(vm: CreateVm) -> Self {
        let settings = VmSettings {
            name: Some(vm.name),
            memory_mib: vm.memory_mib,
            vcpus: vm.vcpus,
            max_memory_mib: vm.max_memory_mib,
            max_vcpus: vm.max_vcpus,
            cpu: Some(vm.cpu),
            machine: Some(vm.machine),
            kernel: Some(vm.kernel),
            initrd: Some(vm.initrd),
            append: Some(vm.append),
            nics: Some(vm.nics),
            mtu: None,
            volumes: Some(vm.volumes),
            sata_disks: Some(vm.sata_disks),
            buses: Some(vm.buses),
            boot_order: Some(vm.boot_order),
            firmware: Some(vm.firmware),
            firmware_vars: vm.firmware_vars,
            secure_boot: vm.secure_boot,
            tpm: vm.tpm,
            tpm_state: vm.tpm_state,
            windows: Some(vm.windows),
            screen: Some(vm.screen),
            hotplug: vm.hotplug,
            rng: vm.rng,
            vmgenid: vm.vmgenid,
            watchdog: Some(vm.watchdog),
            priority: Some(vm.priority),
            autostart: Some(vm.autostart),
            protection: vm.protection,
            placement: Some(vm.placement),
            limits: vm.limits,
            tags: Some(vm.tags),
            add_tags: Vec::new(),
            remove_tags: Vec::new(),
            notes: Some(vm.notes),
            managed_by: Some(vm.managed_by),
        };
        Self { settings, discs: vm.discs, start: vm.start, node: vm.node }
    }
}

impl CreateVm {
    /// Overrides the settings that `changes` has. Nothing is validated.
    #[must_use]
    pub fn with_changes(self, changes: VmSettings) -> Self {
        let mut vm = PartialVm::from(self);
        vm.settings = changes.over(vm.settings);
        vm.into()
    }

    /// The settings that this template passes on to its clones: the hardware that its guest expects, and how it boots.
    #[must_use]
    pub fn inherited_settings(&self) -> VmSettings {
        // A guest with only SATA disks may have no virtio driver for the cloud-init disk either.
        let is_all_sata = usize::from(self.sata_disks) == self.volumes.len();
        VmSettings {
            memory_mib: self.memory_mib,
            vcpus: self.vcpus,
            max_memory_mib: self.max_memory_mib,
            max_vcpus: self.max_vcpus,
            cpu: Some(self.cpu.clone()),
            kernel: Some(self.kernel.clone()),
            initrd: Some(self.initrd.clone()),
            append: Some(self.append.clone()),
            nics: Some(self.nics.clone()),
            sata_disks: Some(if is_all_sata { u8::MAX } else { self.sata_disks }),
            buses: Some(self.buses.clone()),
            boot_order: Some(self.boot_order.clone()),
            firmware: Some(self.firmware),
            secure_boot: self.secure_boot,
            tpm: self.tpm,
            windows: Some(self.windows),
            screen: Some(self.screen),
            hotplug: self.hotplug,
            rng: self.rng,
            vmgenid: self.vmgenid,
            watchdog: Some(self.watchdog),
            // A clone has its own name and volumes.
            name: None,
            volumes: None,
            firmware_vars: None,
            tpm_state: None,
            // A template never changes, and may outlive its machine type. A clone boots afresh, so it can take today's.
            machine: None,
            // These say how one VM is operated and who owns it. Every user may clone a template, for any purpose.
            priority: None,
            autostart: None,
            protection: None,
            placement: None,
            limits: VmLimits::default(),
            tags: None,
            notes: None,
            managed_by: None,
            // These only edit other settings.
            mtu: None,
            add_tags: Vec::new(),
            remove_tags: Vec::new(),
        }
    }

    /// The settings in which `new` differs. Those that it leaves to their defaults (`None`) are omitted.
    #[must_use]
    pub fn changes_to(&self, new: &Self) -> VmSettings {
        fn changed<T: PartialEq + Clone>(old: &T, new: &T) -> Option<T> {
            if old == new { None } else { Some(new.clone()) }
        }
        let changes_buses = self.sata_disks != new.sata_disks || self.buses != new.buses;
        VmSettings {
            name: changed(&self.name, &new.name),
            memory_mib: changed(&self.memory_mib, &new.memory_mib).flatten(),
            vcpus: changed(&self.vcpus, &new.vcpus).flatten(),
            kernel: changed(&self.kernel, &new.kernel),
            initrd: changed(&self.initrd, &new.initrd),
            append: changed(&self.append, &new.append),
            nics: changed(&self.nics, &new.nics),
            volumes: changed(&self.volumes, &new.volumes),
            screen: changed(&self.screen, &new.screen),
            firmware: changed(&self.firmware, &new.firmware),
            firmware_vars: changed(&self.firmware_vars, &new.firmware_vars).flatten(),
            secure_boot: changed(&self.secure_boot, &new.secure_boot).flatten(),
            tpm: changed(&self.tpm, &new.tpm).flatten(),
            tpm_state: changed(&self.tpm_state, &new.tpm_state).flatten(),
            windows: changed(&self.windows, &new.windows),
            machine: changed(&self.machine, &new.machine),
            cpu: changed(&self.cpu, &new.cpu),
            hotplug: changed(&self.hotplug, &new.hotplug).flatten(),
            max_vcpus: changed(&self.max_vcpus, &new.max_vcpus).map(Option::unwrap_or_default),
            max_memory_mib: changed(&self.max_memory_mib, &new.max_memory_mib).map(Option::unwrap_or_default),
            rng: changed(&self.rng, &new.rng).flatten(),
            vmgenid: changed(&self.vmgenid, &new.vmgenid).flatten(),
            watchdog: changed(&self.watchdog, &new.watchdog),
            priority: changed(&self.priority, &new.priority),
            autostart: changed(&self.autostart, &new.autostart),
            protection: changed(&self.protection, &new.protection).flatten(),
            placement: changed(&self.placement, &new.placement),
            limits: self.limits.changes_to(new.limits),
            sata_disks: changes_buses.then_some(new.sata_disks),
            buses: if changes_buses && !new.buses.is_empty() { Some(new.buses.clone()) } else { None },
            boot_order: changed(&self.boot_order, &new.boot_order),
            tags: changed(&self.tags, &new.tags),
            notes: changed(&self.notes, &new.notes),
            managed_by: changed(&self.managed_by, &new.managed_by),
            add_tags: Vec::new(),
            remove_tags: Vec::new(),
            mtu: None,
        }
    }

    /// This definition for the existing VM `current`. It gets its defaults and what the cluster has chosen, so that it
    /// equals `current` if it asks for no change. The volumes stay those of `current`.
    #[must_use]
    pub fn resolved_for(self, current: &Self) -> Self {
        // The same firmware can be written in several ways, and the current one is kept.
        let is_same_firmware = self.firmware() == current.firmware() && self.windows == current.windows;
        let firmware = if is_same_firmware { current.firmware } else { self.firmware };
        let keeps_variables = self.firmware() == Firmware::Uefi && self.has_secure_boot() == current.has_secure_boot();
        let firmware_vars =
            if keeps_variables { self.firmware_vars.clone().or(current.firmware_vars.clone()) } else { None };
        let tpm_state = if self.has_tpm() { self.tpm_state.clone().or(current.tpm_state.clone()) } else { None };

        Self {
            name: current.name.clone(),
            memory_mib: Some(self.memory_mib()),
            vcpus: Some(self.vcpus()),
            screen: self.has_screen() || !current.discs.is_empty(),
            firmware,
            secure_boot: Some(self.has_secure_boot()),
            tpm: Some(self.has_tpm()),
            firmware_vars,
            tpm_state,
            // The cluster chose these when it created the VM.
            machine: if self.machine.is_empty() { current.machine.clone() } else { self.machine },
            cpu: if self.cpu.is_empty() { current.cpu.clone() } else { self.cpu },
            hotplug: self.hotplug.or(current.hotplug),
            rng: self.rng.or(current.rng),
            vmgenid: self.vmgenid.or(current.vmgenid),
            protection: self.protection.or(current.protection),
            // An ISO is inserted for a while, and a VM does not change its site.
            discs: current.discs.clone(),
            volumes: current.volumes.clone(),
            managed_by: current.managed_by.clone(),
            start: true,
            node: None,
            // These return to their defaults if they are omitted.
            kernel: self.kernel,
            initrd: self.initrd,
            append: self.append,
            nics: self.nics,
            windows: self.windows,
            max_vcpus: self.max_vcpus,
            max_memory_mib: self.max_memory_mib,
            watchdog: self.watchdog,
            priority: self.priority,
            autostart: self.autostart,
            placement: self.placement,
            limits: self.limits,
            sata_disks: self.sata_disks,
            buses: self.buses,
            boot_order: self.boot_order,
            tags: self.tags,
            notes: self.notes,
        }
    }

    /// Applies the defaults for a VM that boots an installer: a screen, and more memory.
    pub fn apply_installer_defaults(&mut self) {
        self.screen = true;
        // Windows has a default of its own.
        if !self.windows {
            self.memory_mib.get_or_insert(INSTALL_MEMORY_MIB_DEFAULT);
        }
    }

    /// Guest memory in MiB, as given or by default.
    #[must_use]
    pub fn memory_mib(&self) -> u64 {
        self.memory_mib.unwrap_or(if self.windows { WINDOWS_MEMORY_MIB_DEFAULT } else { MEMORY_MIB_DEFAULT })
    }

    /// Number of vCPUs, as given or by default.
    #[must_use]
    pub fn vcpus(&self) -> u32 {
        self.vcpus.unwrap_or(if self.windows { WINDOWS_VCPUS_DEFAULT } else { VCPUS_DEFAULT })
    }

    /// The firmware, BIOS or UEFI. Windows gets UEFI, because a definition cannot tell `bios` from the default.
    #[must_use]
    pub const fn firmware(&self) -> Firmware {
        match self.firmware {
            Firmware::Bios if self.windows => Firmware::Uefi,
            Firmware::Bios | Firmware::SeaBios => Firmware::Bios,
            Firmware::Uefi => Firmware::Uefi,
        }
    }

    /// True if the VM gets Secure Boot.
    #[must_use]
    pub fn has_secure_boot(&self) -> bool {
        self.secure_boot.unwrap_or(self.windows && self.firmware() == Firmware::Uefi)
    }

    /// True if the VM gets a screen.
    #[must_use]
    pub fn has_screen(&self) -> bool {
        self.screen || self.windows || !self.discs.is_empty()
    }

    /// The bus of the disk at this position, counted from 0.
    #[must_use]
    pub fn bus(&self, position: usize) -> DiskBus {
        let by_count = if position < self.sata_disks.into() { DiskBus::Sata } else { DiskBus::Virtio };
        self.buses.get(position).copied().unwrap_or(by_count)
    }

    /// Sets the buses of all disks, as a definition reports them: `buses` stays empty if `sata_disks` says it all.
    pub fn set_buses(&mut self, buses: Vec<DiskBus>) {
        let leading = buses.iter().take_while(|bus| **bus == DiskBus::Sata).count();
        self.sata_disks = u8::try_from(leading).unwrap_or(u8::MAX);
        self.buses = if buses[leading..].contains(&DiskBus::Sata) { buses } else { Vec::new() };
    }

    /// True if the VM gets a TPM.
    #[must_use]
    pub fn has_tpm(&self) -> bool {
        self.tpm.unwrap_or(self.windows || self.tpm_state.is_some())
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Treats a default value, such as an empty list, as omitted.
#[must_use]
pub fn unless_default<T: Default + PartialEq>(value: T) -> Option<T> {
    if is_default(&value) { None } else { Some(value) }
}

fn yes() -> bool {
    true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn settings(json: Value) -> VmSettings {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn the_upper_layer_wins_even_with_a_default_value() {
        let base = settings(json!({ "vcpus": 2, "screen": true, "watchdog": "restart", "sata_disks": 2 }));
        let upper = settings(json!({ "screen": false, "watchdog": "none", "buses": ["virtio"] }));

        let expected = json!({ "vcpus": 2, "screen": false, "watchdog": "none", "buses": ["virtio"] });
        assert_eq!(json!(upper.over(base)), expected);
    }

    #[test]
    fn edits_are_applied_to_the_lists_of_the_lower_layer() {
        let base = settings(json!({ "nics": [{ "bridge": "br0", "mtu": 1500 }], "tags": ["old", "shop"] }));
        let upper = settings(json!({ "mtu": 9000, "add_tags": ["new"], "remove_tags": ["old"] }));

        let expected = json!({ "nics": [{ "bridge": "br0", "mtu": 9000 }], "tags": ["shop", "new"] });
        assert_eq!(json!(upper.over(base)), expected);
    }

    #[test]
    fn a_partial_vm_keeps_exactly_the_given_fields() {
        let given = json!({ "name": "web", "screen": false, "discs": ["tools"], "start": false, "node": "n2" });
        let vm: PartialVm = serde_json::from_value(given.clone()).unwrap();

        assert_eq!(json!(vm), given);
        assert_eq!(CreateVm::from(vm), serde_json::from_value::<CreateVm>(given).unwrap());
    }

    #[test]
    fn a_partial_vm_has_the_errors_of_a_complete_one() {
        for wrong in [json!({}), json!({ "name": "web", "memmory": 1 }), json!({ "name": "web", "mtu": 9000 })] {
            let partial = serde_json::from_value::<PartialVm>(wrong.clone()).unwrap_err();
            let complete = serde_json::from_value::<CreateVm>(wrong).unwrap_err();
            assert_eq!(partial.to_string(), complete.to_string());
        }
    }
}
