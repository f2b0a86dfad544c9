//! VMs, and requests about them.

use serde::{Deserialize, Serialize};

use crate::{
    Blocker, CreateNic, DiskView, GuestWatchdogAction, Protection, SecondaryView, SetVm, SetVmAffinity,
    VmPlacementPriority,
};

/// Desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Desired {
    /// It should run.
    Running,
    /// It should be stopped.
    Stopped,
}

/// Ownership of a VM: the node that has the right to run it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Phase", rename_all = "lowercase")]
pub enum VmOwnershipPhaseView {
    /// No node owns it.
    Stopped,
    /// One node owns it; its QEMU may still be starting.
    Running,
    /// The migration source owns it while the target receives a copy.
    Moving,
    /// The migration target owns it, but has not yet reported that the guest runs.
    Arriving,
}

/// Current activity of the owning node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "Runtime", rename_all = "lowercase")]
pub enum VmRunStateView {
    /// There is no QEMU for it.
    None,
    /// QEMU is being started.
    Starting,
    /// The guest runs.
    Running,
    /// The guest runs, but its output is held back until its node has confirmed with the cluster that it still owns the
    /// VM.
    Fenced,
    /// The guest is paused by a disk error, or briefly for a migration or a daemon restart.
    Paused,
    /// The guest is paused until its node has confirmed with the cluster that it still owns the VM.
    Waiting,
    /// The guest runs while its memory is copied to another node.
    Sending,
    /// The guest is paused for the switchover.
    Saving,
    /// The node receives or loads a copy.
    Receiving,
    /// The guest is shutting down, or QEMU is being stopped.
    Stopping,
    /// The owning node does not respond.
    #[serde(other)]
    Unknown,
}

/// A VM's network interface, and the bridge and VLANs to which it is connected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct NicView {
    /// MAC address; it never changes automatically.
    pub mac: String,
    /// Bridge to which the NIC is attached on every node.
    pub bridge: String,
    /// MTU in bytes.
    pub mtu: u32,
    /// VLAN of the frames that the guest sends and receives without a tag, 1 to 4094. Without this and `trunk`, the
    /// bridge decides.
    #[serde(default)]
    pub vlan: Option<u16>,
    /// VLANs that the guest tags itself, such as `10-30,40`. Without `vlan`, frames without a tag are then dropped.
    #[serde(default)]
    pub trunk: Option<String>,
    /// Device model.
    #[serde(default)]
    pub model: crate::NicModel,
    /// Its guard; `null` until all nodes are upgraded.
    #[serde(default)]
    pub guard: Option<crate::NicGuardView>,
}

impl From<NicView> for CreateNic {
    fn from(NicView { mac, bridge, mtu, vlan, trunk, model, guard }: NicView) -> Self {
        let nic = Self { bridge, mac: Some(mac), mtu: Some(mtu), vlan, trunk, model: Some(model), ..Self::default() };
        match guard {
            Some(guard) => Self { guard: Some(guard.mode), allow: Some(guard.allow), ips: Some(guard.ips), ..nic },
            None => nic,
        }
        .without_defaults()
    }
}

/// A VM's settings, its desired state and the node that owns it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct VmView {
    /// Its number, never reused.
    pub id: u64,
    pub name: String,
    /// Desired state.
    pub desired: Desired,
    /// Ownership of the VM.
    pub phase: VmOwnershipPhaseView,
    /// Node that owns it.
    pub node: Option<String>,
    /// Peer in the current migration: the target while `moving`, the source while `arriving`.
    pub peer: Option<String>,
    /// Node on which it starts.
    pub home: String,
    /// Generation of its ownership, used for fencing.
    pub generation: u64,
    /// Current activity of the owning node.
    pub runtime: VmRunStateView,
    /// Why the guest is paused, such as a disk error. It resumes automatically, and repeats any failed requests.
    #[serde(default)]
    pub trouble: Option<String>,
    /// Reason why its UEFI variables or TPM state cannot be saved, and exist only in its node's memory. The guest keeps
    /// running. They are saved once the cause is fixed, and migrate with the VM, but a cold boot before then loses
    /// them.
    #[serde(default)]
    pub unsaved: Option<String>,
    /// Disconnected NICs, each with its address and the reason. The guest keeps running; they reconnect once the cause
    /// is fixed.
    #[serde(default)]
    pub cut_off: Option<String>,
    /// The frames that the guards of its NICs have dropped, or would drop.
    #[serde(default)]
    pub guard_drops: Vec<crate::GuardDropView>,
    /// A risk of its CPU setting, with the remedy.
    #[serde(default)]
    pub cpu_warning: Option<String>,
    /// Its first 16 IP addresses, as reported by QEMU's guest agent; `null`: no agent responds.
    #[serde(default)]
    pub addresses: Option<Vec<String>>,
    /// Time at which QEMU's guest agent stopped responding: the guest may be hung. `null`: it responds, or never did.
    #[serde(default)]
    pub agent_silent_since: Option<u64>,
    /// Number of its other addresses.
    #[serde(default)]
    pub more_addresses: u64,
    /// Guest memory in MiB.
    pub memory_mib: u64,
    /// Number of vCPUs.
    pub vcpus: u32,
    pub nics: Vec<NicView>,
    /// Volumes, in the order of the guest's disks.
    #[serde(default)]
    pub disks: Vec<DiskView>,
    /// True if it has a screen and CD-ROM drives.
    #[serde(default)]
    pub screen: bool,
    /// The ISOs in those drives.
    #[serde(default)]
    pub discs: Vec<crate::IsoView>,
    /// Volume with the variables of its UEFI firmware; `null`: it boots by a BIOS or from a kernel.
    #[serde(default)]
    pub firmware: Option<String>,
    /// True if Secure Boot is enabled.
    #[serde(default)]
    pub secure_boot: bool,
    /// Volume with the state of its TPM; `null`: it has no TPM.
    #[serde(default)]
    pub tpm: Option<String>,
    /// True if it has a local-time clock and, under KVM, Hyper-V enlightenments.
    #[serde(default)]
    pub windows: bool,
    /// Path of the kernel image, the same on every node; empty: the firmware boots the first of `disks`.
    pub kernel: String,
    /// Initial RAM disk; empty: none.
    pub initrd: String,
    /// Kernel command line.
    pub append: String,
    /// QEMU machine type.
    pub machine: String,
    /// QEMU CPU model.
    pub cpu: String,
    /// UUID of its machine, as the guest finds it in the firmware's tables (SMBIOS); `null`: it gets one at its next
    /// start.
    #[serde(default)]
    pub uuid: Option<String>,
    /// The number of vCPUs to which it can grow while it runs; `null`: it cannot.
    #[serde(default)]
    pub max_vcpus: Option<u32>,
    /// The memory in MiB to which it can grow while it runs; `null`: it cannot.
    #[serde(default)]
    pub max_memory_mib: Option<u64>,
    /// Limits on its resources.
    #[serde(default)]
    pub limits: crate::VmLimits,
    /// True if it has a virtio random number generator.
    #[serde(default)]
    pub rng: bool,
    /// Its VM generation ID; `null`: it has no such device, or gets a new ID at its next start.
    #[serde(default)]
    pub generation_id: Option<String>,
    /// True if volumes and NICs can be hotplugged.
    #[serde(default)]
    pub hotplug: bool,
    /// Action when the guest hangs.
    #[serde(default)]
    pub watchdog: GuestWatchdogAction,
    /// Priority among VMs that need placement on another node, or start on the same one.
    #[serde(default)]
    pub priority: VmPlacementPriority,
    /// True if it starts automatically when its node's daemon restarts.
    pub autostart: bool,
    /// Time at which `phase` last changed.
    pub since: u64,
    /// Time at which it was created.
    pub created: u64,
    /// Reason why it is stopped.
    pub stop_cause: Option<String>,
    /// Number of consecutive failed starts.
    pub failed_starts: u32,
    /// Missing prerequisites on its home, such as a bridge or the kernel image; it starts once they exist. Only
    /// returned when creating a VM that should start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<Vec<Blocker>>,
    /// Current operation.
    pub operation: Option<String>,
    /// Protection against the loss of its host.
    #[serde(default)]
    pub protection: Protection,
    /// True if it is to be protected, but would not survive the loss of a host now. The response to a change does not
    /// wait for the rehearsal, and knows only of a missing secondary, lease or replica.
    #[serde(default)]
    pub at_risk: bool,
    /// True if it is at risk although it lacks none of these: another host lacks something, or restarts are suspended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails_rehearsal: bool,
    /// Time spent without its secondary, lease or replicas. Absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected: Option<crate::UnprotectedTimeView>,
    /// Affinity rules.
    #[serde(default)]
    pub placement: SetVmAffinity,
    /// In lockstep, limit for the delay of its output, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_latency_ms: Option<u32>,
    /// In lockstep, limit in percent for the share of time in which the link may pause it; above it, the protection is
    /// suspended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_held_back_percent: Option<u8>,
    /// In lockstep, the preferred secondary.
    #[serde(rename = "second_node", default, skip_serializing_if = "Option::is_none")]
    pub preferred_secondary: Option<String>,
    /// Current secondary.
    #[serde(default)]
    pub secondary: Option<SecondaryView>,
    /// True if a user has requested a restart, and the VM has not stopped yet.
    #[serde(default)]
    pub restarting: bool,
    /// As `pending`, without the settings that were added after 0.3.0, whose CLI rejects them.
    #[serde(default)]
    pub next: Option<Box<SetVm>>,
    /// Changes that apply at its next start; `null`: none.
    #[serde(default)]
    pub pending: Option<Box<SetVm>>,
    /// The moment that its newest backup shows, as far as the cluster remembers.
    #[serde(default)]
    pub last_backup: Option<u64>,
    /// Tags, sorted.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Free text.
    #[serde(default)]
    pub notes: String,
    /// The site whose files define it; empty: none.
    #[serde(default)]
    pub managed_by: String,
    /// The devices that its firmware tries before the others.
    #[serde(default)]
    pub boot_order: Vec<String>,
}

impl VmView {
    /// The changes that apply at its next start, from a daemon of any version.
    #[must_use]
    pub fn pending_changes(&self) -> Option<&SetVm> {
        self.pending.as_deref().or(self.next.as_deref())
    }
}

/// Output of a VM on its serial console.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmSerialConsoleLog {
    /// Position of the end of `bytes` in the whole output.
    pub next: u64,
    /// The output, unchanged.
    pub bytes: Vec<u8>,
}

/// Request to run a stopped VM, optionally on another node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StartVm {
    /// Node that runs it from now on; by default the node that ran it last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Without `node`: if the node that ran it last is down or has no room, start it on the best other one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_node: bool,
}

/// Request to shut a guest down, or to cut its power.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StopVm {
    /// Cut the power instead of pressing the power button.
    #[serde(default)]
    pub force: bool,
}

/// Query parameters for deleting a VM. Unknown ones are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct DeleteVm {
    /// Comma-separated names of all its volumes, including the firmware's, to delete with it. If it has others, nothing
    /// is deleted. Without this parameter the volumes are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<String>,
    /// Delete permanently. Otherwise it can be undeleted for a day.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
}

/// Return a VM to its migration source, because the target is dead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TakeBack {
    /// Name of the operator who asserts that the target is dead; recorded.
    pub operator: String,
    /// Generation that the operator saw. The request is refused if it has changed since.
    pub generation: u64,
}

/// Release a VM whose host is lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename = "ReleaseVm", deny_unknown_fields)]
pub struct ReleaseLostVmRequest {
    /// Name of the operator who asserts that the host is off; recorded.
    pub operator: String,
    /// Generation that the operator saw. The request is refused if it has changed since.
    pub generation: u64,
}
