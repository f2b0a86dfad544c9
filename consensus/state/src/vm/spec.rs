//! The specification of a VM, and changes to it. Both are log formats.

use alloc::{boxed::Box, string::String, vec::Vec};

use serde::{Deserialize, Serialize};

use super::{
    AffinityRules, AttachedDisk, CasGuardedVmSettings, DiskRole, GuestWatchdogAction, Nic, Protection,
    VmPlacementPriority,
};
use crate::{
    annotations::{AnnotationChange, Annotations},
    disk_layout::{DiskLayout, DiskLayoutChange},
    hot_add::VmSize,
    hotplug_ports::HotplugPortAssignments,
    id::VolumeId,
    smbios_uuid::SmbiosUuid,
    vm_limits::VmLimits,
};

/// The specification that the user asked for. While the VM runs, only its name, `autostart`, `priority`, `limits`,
/// `annotations`, guards and hotplugged devices, vCPUs and memory change; other changes wait in
/// [`Vm::next_spec`](super::Vm::next_spec).
///
/// The default has every feature turned off. It is not valid: it lacks a name, a size and anything to boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSpec {
    /// Unique in the cluster: 1 to 40 of `a-z 0-9 -`, starting with a letter.
    pub name: String,
    /// Guest RAM in MiB, 32 to 1,048,576.
    pub memory_mib: u64,
    /// vCPUs, 1 to 64.
    pub vcpus: u32,
    /// Absolute path of the kernel image, the same on every node that is to run the VM. Empty: the firmware boots it.
    pub kernel: String,
    /// Absolute path of the initial RAM disk; empty: none.
    pub initrd: String,
    /// Kernel command line.
    pub append: String,
    /// NICs, at most 8.
    pub nics: Vec<Nic>,
    /// QEMU machine type with its version, such as `pc-q35-7.2`.
    pub machine: String,
    /// QEMU CPU model from the cluster's baseline.
    pub cpu: String,
    /// Start the VM again if its node's daemon exited while it ran.
    pub autostart: bool,
    /// Its volumes, in the order in which the guest sees them. Some may be ISOs, or hold firmware variables
    /// or TPM state; the guest does not see those as disks.
    pub disks: Vec<AttachedDisk>,
    /// It has a channel for QEMU's guest agent. VMs created before there were such channels have none, since adding one
    /// would change their hardware.
    #[serde(default)]
    pub guest_agent: bool,
    /// Hotplug ports for its disks and NICs. `None`: they are on the root bus, as for all VMs created before there were
    /// ports; changing that renames the NICs in the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Box<HotplugPortAssignments>>,
    /// The UUID of its machine. A VM that was neither imported nor restored gets one at its next start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<SmbiosUuid>,
    /// Reaction to a guest that hangs. The VM has watchdog devices for that from its next start on.
    #[serde(default, skip_serializing_if = "GuestWatchdogAction::is_none")]
    pub watchdog: GuestWatchdogAction,
    /// Its priority when there is not enough capacity for all VMs.
    #[serde(default, skip_serializing_if = "VmPlacementPriority::is_normal")]
    pub priority: VmPlacementPriority,
    /// It has a screen, a pointer, and [`CDROM_DRIVES`](crate::limits::CDROM_DRIVES) CD-ROM drives.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub screen: bool,
    /// Its UEFI firmware starts only signed loaders.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub secure_boot: bool,
    /// Its machine suits Windows: a clock in local time, and Hyper-V's interfaces under KVM.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub windows: bool,
    /// It has a virtio random number generator.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub rng: bool,
    /// It has a device that shows the guest its [`Vm::generation_id`](super::Vm::generation_id).
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub vmgenid: bool,
    /// Limits on its resources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<Box<VmLimits>>,
    /// The number of vCPUs to which it can grow while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_vcpus: Option<u32>,
    /// The memory to which it can grow while it runs, in MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_memory_mib: Option<u64>,
    /// This many of its first disks are SATA disks.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub sata_disks: u8,
    /// Its other SATA disks, and its boot order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_layout: Option<Box<DiskLayout>>,
    /// Its tags and notes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub annotations: Option<Box<Annotations>>,
    /// Selects defaults that would change the hardware of older VMs. 1: nested virtualisation only on request, and more
    /// Hyper-V enlightenments.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hardware_version: u8,
}

fn is_zero(count: &u8) -> bool {
    *count == 0
}

/// A user's changes to an existing VM. A field that is `None` stays as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VmSpecChange {
    /// As [`VmSpec::name`].
    pub name: Option<String>,
    /// As [`VmSpec::autostart`].
    pub autostart: Option<bool>,
    /// As [`VmSpec::disks`]. Only for a stopped VM.
    pub disks: Option<Vec<AttachedDisk>>,
    /// As [`VmSpec::memory_mib`]. This and the following fields take effect at the next start.
    pub memory_mib: Option<u64>,
    /// As [`VmSpec::vcpus`].
    pub vcpus: Option<u32>,
    /// As [`VmSpec::kernel`].
    pub kernel: Option<String>,
    /// As [`VmSpec::initrd`].
    pub initrd: Option<String>,
    /// As [`VmSpec::append`].
    pub append: Option<String>,
    /// As [`VmSpec::nics`].
    pub nics: Option<Vec<Nic>>,
    /// As [`VmSpec::machine`].
    pub machine: Option<String>,
    /// As [`VmSpec::cpu`].
    pub cpu: Option<String>,
    /// True if it has [`VmSpec::ports`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<bool>,
    /// As [`VmSpec::watchdog`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watchdog: Option<GuestWatchdogAction>,
    /// As [`VmSpec::priority`]. Takes effect immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<VmPlacementPriority>,
    /// As [`VmSpec::screen`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub screen: Option<bool>,
    /// As [`VmSpec::secure_boot`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secure_boot: Option<bool>,
    /// As [`VmSpec::windows`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub windows: Option<bool>,
    /// As [`VmSpec::rng`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rng: Option<bool>,
    /// As [`VmSpec::vmgenid`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vmgenid: Option<bool>,
    /// As [`VmSpec::max_vcpus`]; 0 removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_vcpus: Option<u32>,
    /// As [`VmSpec::max_memory_mib`]; 0 removes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_memory_mib: Option<u64>,
    /// As [`VmSpec::sata_disks`]. The other disks become virtio disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sata_disks: Option<u8>,
    /// Changes to its buses and its boot order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_layout: Option<Box<DiskLayoutChange>>,
    /// Changes to [`VmSpec::annotations`]. They take effect immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub annotations: Option<Box<AnnotationChange>>,
    /// Changes to [`VmSpec::limits`]. They take effect immediately.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<Box<VmLimits>>,
    /// New affinity rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<Box<AffinityRules>>,
    /// New protection mode. Changing the mode resets the lockstep limits to their defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
    /// Compare-and-set: the change is refused unless the VM still has these settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expect: Option<Box<CasGuardedVmSettings>>,
}

impl VmSpecChange {
    /// The part of a change that a running VM's specification takes at once.
    pub(crate) fn immediate_part(&self) -> Self {
        Self {
            name: self.name.clone(),
            autostart: self.autostart,
            priority: self.priority,
            limits: self.limits.clone(),
            annotations: self.annotations.clone(),
            disks: None,
            memory_mib: None,
            vcpus: None,
            kernel: None,
            initrd: None,
            append: None,
            nics: None,
            machine: None,
            cpu: None,
            ports: None,
            watchdog: None,
            screen: None,
            secure_boot: None,
            windows: None,
            rng: None,
            vmgenid: None,
            max_vcpus: None,
            max_memory_mib: None,
            sata_disks: None,
            disk_layout: None,
            placement: None,
            protection: None,
            expect: None,
        }
    }
}

impl VmSpec {
    /// Its vCPUs and memory.
    #[must_use]
    pub const fn size(&self) -> VmSize {
        VmSize { vcpus: self.vcpus, memory_mib: self.memory_mib }
    }

    /// The limits on its resources.
    #[must_use]
    pub fn limits(&self) -> VmLimits {
        self.limits.as_deref().copied().unwrap_or_default()
    }

    /// Its tags and notes.
    #[must_use]
    pub fn annotations(&self) -> &Annotations {
        Annotations::or_none(self.annotations.as_deref())
    }

    /// This specification with the changes applied.
    #[must_use]
    pub fn with_change(&self, change: VmSpecChange) -> Self {
        let VmSpecChange {
            name,
            autostart,
            disks,
            memory_mib,
            vcpus,
            kernel,
            initrd,
            append,
            nics,
            machine,
            cpu,
            ports,
            watchdog,
            priority,
            screen,
            secure_boot,
            windows,
            rng,
            vmgenid,
            limits,
            max_vcpus,
            max_memory_mib,
            sata_disks,
            disk_layout,
            annotations,
            // These three are not part of the specification.
            placement: _,
            protection: _,
            expect: _,
        } = change;
        // `ports` assigns each disk and NIC a hotplug port. The change only turns that on or off.
        let has_ports = ports.unwrap_or(self.ports.is_some());
        let mut ports = if has_ports { Some(self.ports.clone().unwrap_or_default()) } else { None };
        if disks.is_some()
            && let Some(ports) = &mut ports
        {
            // The guest is to see the disks in the order of the new list, so their ports are assigned afresh below.
            ports.disks.clear();
        }

        let mut changed = Self {
            name: name.unwrap_or_else(|| self.name.clone()),
            autostart: autostart.unwrap_or(self.autostart),
            disks: disks.unwrap_or_else(|| self.disks.clone()),
            memory_mib: memory_mib.unwrap_or(self.memory_mib),
            vcpus: vcpus.unwrap_or(self.vcpus),
            kernel: kernel.unwrap_or_else(|| self.kernel.clone()),
            initrd: initrd.unwrap_or_else(|| self.initrd.clone()),
            append: append.unwrap_or_else(|| self.append.clone()),
            nics: nics.unwrap_or_else(|| self.nics.clone()),
            machine: machine.unwrap_or_else(|| self.machine.clone()),
            cpu: cpu.unwrap_or_else(|| self.cpu.clone()),
            guest_agent: self.guest_agent,
            hardware_version: self.hardware_version,
            ports,
            uuid: self.uuid,
            watchdog: watchdog.unwrap_or(self.watchdog),
            priority: priority.unwrap_or(self.priority),
            screen: screen.unwrap_or(self.screen),
            secure_boot: secure_boot.unwrap_or(self.secure_boot),
            windows: windows.unwrap_or(self.windows),
            rng: rng.unwrap_or(self.rng),
            vmgenid: vmgenid.unwrap_or(self.vmgenid),
            limits: self.limits().with_change(*limits.unwrap_or_default()).boxed(),
            // 0 in a change removes the maximum.
            max_vcpus: max_vcpus.or(self.max_vcpus).filter(|max| *max != 0),
            max_memory_mib: max_memory_mib.or(self.max_memory_mib).filter(|max| *max != 0),
            sata_disks: sata_disks.unwrap_or(self.sata_disks),
            disk_layout: self.disk_layout.clone(),
            annotations: self.annotations().clone().with_change(*annotations.unwrap_or_default()).boxed(),
        };
        // The layout refers to disks by position, so it follows the new list. A new count of SATA disks puts all later
        // disks on virtio, unless the change also names their buses.
        changed.apply_layout_change(*disk_layout.unwrap_or_default(), sata_disks.is_some());
        changed.assign_ports()
    }

    /// The settings in which `new` differs, by their names on the command line.
    pub(crate) fn changed_settings(&self, new: &Self) -> Vec<&'static str> {
        let Self {
            name,
            memory_mib,
            vcpus,
            kernel,
            initrd,
            append,
            nics,
            machine,
            cpu,
            autostart,
            disks,
            ports,
            watchdog,
            priority,
            screen,
            secure_boot,
            windows,
            rng,
            vmgenid,
            limits,
            max_vcpus,
            max_memory_mib,
            sata_disks,
            disk_layout,
            // Its parts are compared one by one.
            annotations: _,
            // Users cannot change these.
            guest_agent: _,
            hardware_version: _,
            uuid: _,
        } = self;
        let all = [
            ("name", *name != new.name),
            ("autostart", *autostart != new.autostart),
            ("volumes", *disks != new.disks),
            ("memory", *memory_mib != new.memory_mib),
            ("vcpus", *vcpus != new.vcpus),
            ("kernel", *kernel != new.kernel),
            ("initrd", *initrd != new.initrd),
            ("append", *append != new.append),
            ("nics", *nics != new.nics),
            ("machine", *machine != new.machine),
            ("cpu", *cpu != new.cpu),
            ("hotplug", ports.is_some() != new.ports.is_some()),
            ("watchdog", *watchdog != new.watchdog),
            ("priority", *priority != new.priority),
            ("screen", *screen != new.screen),
            ("tpm", self.tpm() != new.tpm()),
            ("secure-boot", *secure_boot != new.secure_boot),
            ("windows", *windows != new.windows),
            ("max-vcpus", *max_vcpus != new.max_vcpus),
            ("max-memory", *max_memory_mib != new.max_memory_mib),
            ("limits", *limits != new.limits),
            ("rng", *rng != new.rng),
            ("vmgenid", *vmgenid != new.vmgenid),
            ("sata-disks", *sata_disks != new.sata_disks),
            // The layout also holds the boot order, and the buses also differ with the volumes or the SATA count. Those
            // have their own entries.
            ("buses", *disk_layout != new.disk_layout && !self.disk_buses().eq(new.disk_buses())),
            ("boot-order", self.boot_order() != new.boot_order()),
            ("tags", self.annotations().tags != new.annotations().tags),
            ("notes", self.annotations().notes != new.annotations().notes),
            ("managed-by", self.annotations().managed_by != new.annotations().managed_by),
        ];
        all.into_iter().filter(|(_, differs)| *differs).map(|(what, _)| what).collect()
    }

    /// The disks that the guest sees, in its order.
    pub fn data_disks(&self) -> impl Iterator<Item = &AttachedDisk> {
        self.disks.iter().filter(|disk| disk.role == DiskRole::Data)
    }

    /// The NICs that are on a bridge.
    pub fn connected_nics(&self) -> impl Iterator<Item = &Nic> {
        self.nics.iter().filter(|nic| !nic.disconnected)
    }

    /// Its ISOs, each with its drive.
    pub fn isos(&self) -> impl Iterator<Item = (VolumeId, u8)> {
        self.disks.iter().filter_map(|disk| match disk.role {
            DiskRole::Iso(drive) => Some((disk.volume, drive)),
            DiskRole::Data | DiskRole::Firmware | DiskRole::Tpm => None,
        })
    }

    /// The volume with the variables of its UEFI firmware, if it boots by that.
    #[must_use]
    pub fn firmware(&self) -> Option<VolumeId> {
        self.disks.iter().find(|disk| disk.role == DiskRole::Firmware).map(|disk| disk.volume)
    }

    /// The volume with the state of its TPM, if it has one.
    #[must_use]
    pub fn tpm(&self) -> Option<VolumeId> {
        self.disks.iter().find(|disk| disk.role == DiskRole::Tpm).map(|disk| disk.volume)
    }
}
