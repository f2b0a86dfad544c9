//! VMs: specification, protection and ownership.

mod nesting;
mod spec;

use alloc::{boxed::Box, collections::BTreeSet, string::String};
use core::fmt;

use serde::{Deserialize, Serialize};

pub use self::spec::{VmSpec, VmSpecChange};
use crate::{
    UnixMs,
    backup_ids::{BackupIdentity, RepositoryId},
    failure_detector::DOWN_AFTER_MS,
    hot_add::{DimmSlots, VmSize},
    id::{Generation, MacAddr, NodeId, OpId, Owner, VmId, VolumeId},
    limits::{NIC_MTU_DEFAULT, TAKEOVER_MS_MAX},
    nic_guard::NicGuard,
    unprotected_time::UnprotectedTime,
    vlan::VlanTrunk,
    vm_generation_id::VmGenerationId,
    vm_limits::VmLimits,
};

/// The action when a guest's watchdog expires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GuestWatchdogAction {
    /// The cluster takes no action.
    #[default]
    None,
    /// The VM restarts.
    Restart,
}

impl GuestWatchdogAction {
    /// True for the default.
    #[must_use]
    pub const fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }
}

/// The priority of a VM. Higher ones are placed first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VmPlacementPriority {
    /// Before all others.
    High,
    /// The default.
    #[default]
    Normal,
    /// After all others.
    Low,
}

impl VmPlacementPriority {
    /// All priorities, the highest first.
    pub const ALL: [Self; 3] = [Self::High, Self::Normal, Self::Low];

    /// True for the default.
    #[must_use]
    pub const fn is_normal(&self) -> bool {
        matches!(self, Self::Normal)
    }
}

/// A disk, NIC or other resource that can be added to a running guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HotpluggableDevice {
    /// A volume, as a disk.
    Disk(VolumeId),
    /// A NIC. For unplugging, it is identified by its MAC address.
    Nic(Nic),
    /// A volume, as the ISO in this CD-ROM drive.
    #[serde(rename = "disc")]
    Iso(VolumeId, u8),
    /// More vCPUs or memory. They are removed only if the guest never got them.
    Growth {
        /// The size without them.
        from: VmSize,
        /// The size with them.
        to: VmSize,
    },
}

impl HotpluggableDevice {
    /// Its volume, if it has one.
    #[must_use]
    pub const fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Disk(volume) | Self::Iso(volume, _) => Some(*volume),
            Self::Nic(_) | Self::Growth { .. } => None,
        }
    }
}

/// The settings of a VM that compare-and-set covers. The log carries them rather than a hash, whose input would have
/// to be encoded identically by every version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CasGuardedVmSettings {
    spec: VmSpec,
    placement: AffinityRules,
    protection: Protection,
}

impl From<&Vm> for CasGuardedVmSettings {
    fn from(vm: &Vm) -> Self {
        // The first start assigns the UUID, which is not a user's change.
        let spec = VmSpec { uuid: None, ..vm.next_start_spec().clone() };
        Self { spec, placement: vm.placement.clone(), protection: vm.protection }
    }
}

/// A volume attached to a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedDisk {
    /// The volume. No other VM has it.
    pub volume: VolumeId,
    pub role: DiskRole,
}

/// The purpose of a VM's volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskRole {
    /// A disk that the guest sees.
    Data,
    /// The variables of its UEFI firmware. A VM without such a volume boots by a BIOS or from a kernel.
    Firmware,
    /// The read-only ISO in this CD-ROM drive, counted from 0.
    #[serde(rename = "disc")]
    Iso(u8),
    /// The state of its TPM. A VM without such a volume has no TPM.
    Tpm,
}

impl AttachedDisk {
    /// A volume as a disk that the guest sees.
    #[must_use]
    pub const fn data(volume: VolumeId) -> Self {
        Self { volume, role: DiskRole::Data }
    }

    /// A volume for the firmware's variables.
    #[must_use]
    pub const fn firmware(volume: VolumeId) -> Self {
        Self { volume, role: DiskRole::Firmware }
    }

    /// A volume for the state of a TPM.
    #[must_use]
    pub const fn tpm(volume: VolumeId) -> Self {
        Self { volume, role: DiskRole::Tpm }
    }

    /// A volume as the ISO in a CD-ROM drive.
    #[must_use]
    pub const fn iso(volume: VolumeId, drive: u8) -> Self {
        Self { volume, role: DiskRole::Iso(drive) }
    }
}

/// The device that a guest sees as its NIC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NicModel {
    /// virtio-net.
    #[default]
    Virtio,
    /// Intel 82574L, for guests without virtio drivers.
    E1000e,
}

impl NicModel {
    /// True for the default.
    #[must_use]
    pub const fn is_virtio(&self) -> bool {
        matches!(self, Self::Virtio)
    }
}

/// One NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// Stays the same for the life of the VM.
    pub mac: MacAddr,
    /// Name of the bridge to which it is attached, on every node.
    pub bridge: String,
    /// Largest frame without its header, in bytes: 1,280 to 9,000.
    pub mtu: u32,
    /// The VLAN of the frames that its guest sends and receives without a tag. `None`: with a trunk there are no such
    /// frames; without one the bridge decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// The VLANs that its guest tags itself.
    #[serde(default, skip_serializing_if = "VlanTrunk::is_empty")]
    pub trunk: VlanTrunk,
    /// It is on no bridge, as in a restore test, so another VM may have the same address.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub disconnected: bool,
    /// Its device model.
    #[serde(default, skip_serializing_if = "NicModel::is_virtio")]
    pub model: NicModel,
    /// The rules for the frames that its guest sends.
    #[serde(default, skip_serializing_if = "NicGuard::is_unset")]
    pub guard: Box<NicGuard>,
}

impl Nic {
    /// A NIC that leaves its VLAN to the bridge.
    #[must_use]
    pub fn new(mac: MacAddr, bridge: String, mtu: u32) -> Self {
        Self {
            mac,
            bridge,
            mtu,
            vlan: None,
            trunk: VlanTrunk::default(),
            disconnected: false,
            model: NicModel::Virtio,
            guard: Box::default(),
        }
    }

    /// True if both are the same NIC on the same network.
    #[must_use]
    pub fn is_same_connection(&self, other: &Self) -> bool {
        self.mac == other.mac && self.bridge == other.bridge && self.vlan == other.vlan && self.trunk == other.trunk
    }

    /// True if it needs a bridge that filters VLANs.
    #[must_use]
    pub fn has_vlans(&self) -> bool {
        self.vlan.is_some() || !self.trunk.is_empty()
    }

    /// The MTU that the NIC advertises to the guest. `None` for Ethernet's default: advertising it would change the
    /// guest's hardware, and a bridge with a smaller MTU has always been the guest's own concern.
    #[must_use]
    pub fn advertised_mtu(&self) -> Option<u32> {
        (self.mtu != NIC_MTU_DEFAULT).then_some(self.mtu)
    }
}

/// The state that the user wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DesiredVmState {
    /// The VM should run, on its `home`.
    Running,
    /// The VM should not run.
    Stopped {
        /// Pull the plug instead of pressing the power button.
        force: bool,
    },
}

/// A user's limits for lockstep.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockstepPolicy {
    /// Longest delay of output by the secondary, in milliseconds. `None`: long enough for the guest to keep most of its
    /// speed.
    #[serde(default)]
    pub max_latency_ms: Option<u32>,
    /// The VM leaves lockstep and continues alone if it is throttled for more than this percentage of its time because
    /// it writes or sends more than the link carries. `None`: it stays in lockstep.
    #[serde(rename = "max_held_back_percent", default)]
    pub max_throttle_percent: Option<u8>,
    /// The preferred secondary. `None`: any node.
    #[serde(rename = "second_node", default)]
    pub preferred_secondary: Option<NodeId>,
}

/// The kind of failure that a VM is to survive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protection {
    /// None: if its host dies, the VM waits for a person.
    #[default]
    None,
    /// Loss of its host without interruption: a secondary holds a copy as of the last output, and continues.
    Lockstep,
    /// Loss of its host, with a reboot: the VM is started on another node.
    Restart,
}

/// The affinity rules of a VM. The default allows any node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffinityRules {
    /// Only on one of these nodes.
    #[serde(default)]
    pub nodes: BTreeSet<NodeId>,
    /// Only on nodes that have all of these labels.
    #[serde(default)]
    pub labels: BTreeSet<String>,
    /// Never on the same node as one of these VMs.
    #[serde(default)]
    pub apart_from: BTreeSet<VmId>,
    /// Only on the same node as these VMs.
    #[serde(default)]
    pub together_with: BTreeSet<VmId>,
}

/// The secondary of a VM in lockstep.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockstepPair {
    /// The proposal that began the pair.
    pub op: OpId,
    /// The incarnation that holds the copy, or is still making it.
    pub secondary: Owner,
    /// True once the secondary holds everything up to the owner's last output. Only then may it take over.
    #[serde(rename = "protects")]
    pub is_protecting: bool,
    /// The time at which `is_protecting` last changed.
    pub since: UnixMs,
}

/// A node that will replace the owner or the secondary, while the pair keeps protecting the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairReplacementNode {
    /// The migration, or the proposal that requested another secondary.
    pub op: OpId,
    /// The role that it assumes.
    #[serde(rename = "of")]
    pub role: PairRole,
    /// The incarnation that had this role at the start.
    pub from: Owner,
    /// The incarnation that assumes it. For the owner's role that may be the secondary: the two then swap roles.
    pub to: Owner,
}

/// A role in a lockstep pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PairRole {
    /// It runs the guest.
    Owner,
    /// It holds the copy.
    Secondary,
}

impl PairReplacementNode {
    /// The owner and the secondary after this succession.
    #[must_use]
    pub fn resulting_pair(&self, owner: Owner, secondary: Owner) -> (Owner, Owner) {
        match self.role {
            PairRole::Owner if self.to == secondary => (secondary, owner),
            PairRole::Owner => (self.to, secondary),
            PairRole::Secondary => (owner, self.to),
        }
    }
}

/// A takeover, until the VM's owner has committed to a lease. The previous owner keeps its paused copy of the guest
/// that long: the new one may be lost before the guest runs there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverAwaitingLease {
    /// The pair whose secondary took the VM over.
    pub op: OpId,
    #[serde(rename = "from")]
    pub previous_owner: Owner,
    /// The guest certainly never ran at the secondary, and its disks were not written to there: the previous owner's
    /// node may continue with its copy.
    #[serde(rename = "in_vain")]
    pub guest_never_ran: bool,
}

/// The ownership state of a VM. The crate's documentation has the state diagram.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VmOwnershipPhase {
    /// Nobody may run it.
    Stopped {
        /// The reason why it does not run.
        cause: VmStopCause,
    },
    /// `owner` alone may run it. Its QEMU may still be starting.
    Running { owner: Owner },
    /// `from` runs it while `to` copies it.
    #[serde(rename = "moving")]
    Migrating { op: OpId, from: Owner, to: Owner },
    /// `to` owns it: it has every byte but has not reported yet that the guest runs. `from` keeps its copy, paused and
    /// complete.
    #[serde(rename = "arriving")]
    SwitchedOver { op: OpId, from: Owner, to: Owner },
}

impl VmOwnershipPhase {
    /// The incarnation that may let the VM act, if any.
    #[must_use]
    pub fn owner(&self) -> Option<Owner> {
        match self {
            Self::Stopped { .. } => None,
            Self::Running { owner } => Some(*owner),
            Self::Migrating { from, .. } => Some(*from),
            Self::SwitchedOver { to, .. } => Some(*to),
        }
    }

    /// The migration in progress, if any: operation, source, target.
    #[must_use]
    pub fn migration(&self) -> Option<(OpId, Owner, Owner)> {
        match self {
            Self::Migrating { op, from, to } | Self::SwitchedOver { op, from, to } => Some((*op, *from, *to)),
            Self::Stopped { .. } | Self::Running { .. } => None,
        }
    }
}

/// The reason why a VM does not run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VmStopCause {
    /// Created and never started.
    #[serde(rename = "new")]
    NeverStarted,
    /// The guest powered itself off.
    GuestPowerOff,
    /// A user asked for it.
    Operator,
    /// Its node's daemon or the whole host went down, and QEMU with it.
    DaemonEnded,
    /// QEMU exited unexpectedly, for this reason.
    QemuEnded(String),
    /// QEMU could not be started, for this reason.
    StartFailed(String),
    /// An operator declared its host lost: the names of both.
    HostLost(String),
    /// It shut down with the cluster, or with a host that it depends on.
    Shutdown,
}

impl fmt::Display for VmOwnershipPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped { cause } => write!(f, "stopped: {cause}"),
            Self::Running { owner } => write!(f, "running on {owner}"),
            Self::Migrating { from, to, .. } => write!(f, "migrating from {from} to {to}"),
            Self::SwitchedOver { from, to, .. } => write!(f, "arriving on {to} from {from}"),
        }
    }
}

impl fmt::Display for VmStopCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeverStarted => f.write_str("it never ran"),
            Self::GuestPowerOff => f.write_str("the guest powered itself off"),
            Self::Operator => f.write_str("a user asked for it"),
            Self::DaemonEnded => f.write_str("its node's daemon exited"),
            Self::QemuEnded(detail) => write!(f, "QEMU exited unexpectedly: {detail}"),
            Self::StartFailed(detail) => write!(f, "it could not be started: {detail}"),
            Self::HostLost(who) => write!(f, "its host was lost: {who}"),
            Self::Shutdown => f.write_str("the hosts that it needs are being shut down"),
        }
    }
}

/// A virtual machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    /// Minted at creation, never reused.
    pub id: VmId,
    /// The current specification.
    pub spec: VmSpec,
    /// The state that the user wants.
    pub desired: DesiredVmState,
    /// The node on which it starts; follows completed migrations.
    pub home: NodeId,
    /// The fencing token.
    pub generation: Generation,
    /// Its ownership state.
    pub phase: VmOwnershipPhase,
    /// Number of consecutive failed starts, which determines the backoff before the next one.
    /// [`VmStopCause::StartFailed`] counts, and so does [`VmStopCause::QemuEnded`] within
    /// [`crate::limits::STEADY_RUN_MS`]. A user's start, a steady run, an orderly stop and a completed migration reset
    /// it to 0. A claim alone proves nothing and leaves it.
    pub failed_starts: u32,
    /// The time at which `phase` last changed.
    #[serde(rename = "since")]
    pub phase_changed_at: UnixMs,
    /// The time of its creation.
    #[serde(rename = "created")]
    pub created_at: UnixMs,
    /// The requested protection mode.
    #[serde(default)]
    pub protection: Protection,
    /// Limits to lockstep.
    #[serde(rename = "terms", default)]
    pub lockstep_policy: LockstepPolicy,
    /// The pair whose secondary has to go without a successor: the owner ends it.
    #[serde(default)]
    pub unwanted_pair: Option<OpId>,
    /// The last time at which a user requested protection: a new request makes the leader retry immediately.
    #[serde(rename = "protection_asked", default)]
    pub protection_requested_at: UnixMs,
    /// Its pair, if it has one. Only in [`VmOwnershipPhase::Running`].
    #[serde(default)]
    pub pair: Option<LockstepPair>,
    /// Its owner has committed to stopping the guest without a lease, and so has every later owner: once the lease has
    /// expired, the VM may be started elsewhere (safety rule 6).
    #[serde(rename = "leased", default)]
    pub committed_to_lease: bool,
    #[serde(default)]
    pub placement: AffinityRules,
    /// The specification for after this run. Only while it has an owner.
    #[serde(rename = "next", default)]
    pub next_spec: Option<Box<VmSpec>>,
    /// A user wants it to reboot: this run ends and the next begins. Only while it has an owner.
    #[serde(rename = "reboot", default)]
    pub pending_reboot: Option<PendingReboot>,
    /// The takeover in progress. Only while it runs; no pair or migration starts meanwhile.
    #[serde(rename = "taken", default, skip_serializing_if = "Option::is_none")]
    pub takeover: Option<TakeoverAwaitingLease>,
    /// The node that is to become its owner or its secondary. Only while a secondary protects it; a new owner stays
    /// here until it has said that the guest runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<PairReplacementNode>,
    /// The time for which it lacked its protection.
    #[serde(rename = "exposure", default, skip_serializing_if = "UnprotectedTime::is_none")]
    pub unprotected_time: UnprotectedTime,
    /// Assigned when it starts with [`VmSpec::vmgenid`]. Unrelated to `generation`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation_id: Option<VmGenerationId>,
    /// The memory that its guest booted with, in MiB, if the VM has grown since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_memory_mib: Option<u64>,
    /// The frequency of its guest's TSC in kHz, which is that of the host on which the guest has booted. `None`: it is
    /// stopped or emulated, or has booted below [`GUEST_TSC_SINCE`](crate::feature_level::GUEST_TSC_SINCE).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tsc_khz: Option<u32>,
    /// The repository and the time of a backup that none of its tasks reports: the one that it was restored from, or
    /// its newest when it went to the recycle bin.
    #[serde(rename = "backup_before_deletion", default, skip_serializing_if = "Option::is_none")]
    pub earlier_backup: Option<(RepositoryId, UnixMs)>,
    /// Its identity in backups, unless that consists of its own ID and creation time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assigned_backup_identity: Option<BackupIdentity>,
    /// The limits that users with limits cannot lift. `None`: all that it has, since no such user has set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imposed_limits: Option<Box<VmLimits>>,
}

/// A requested reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingReboot {
    /// Pull the plug instead of pressing the power button.
    pub force: bool,
}

impl Vm {
    /// The identity that its backups carry.
    #[must_use]
    pub fn backup_identity(&self) -> BackupIdentity {
        self.assigned_backup_identity.unwrap_or(BackupIdentity(self.id, self.created_at))
    }

    /// The node that runs it, or else its home.
    #[must_use]
    pub fn location(&self) -> NodeId {
        self.phase.owner().map_or(self.home, |owner| owner.node)
    }

    /// True if the migration `op` has switched over: the target owns the VM and has not reported yet that it runs.
    #[must_use]
    pub fn has_switched_over(&self, op: OpId) -> bool {
        matches!(self.display_phase(), VmOwnershipPhase::SwitchedOver { op: arriving, .. } if arriving == op)
    }

    /// The phase shown to users. Internally, a VM that migrates in lockstep keeps [`VmOwnershipPhase::Running`], with
    /// all of its rules.
    #[must_use]
    pub fn display_phase(&self) -> VmOwnershipPhase {
        match self.successor {
            // The owner's successor is the migration's target. Once it owns the VM, it stays listed until the guest
            // runs.
            Some(PairReplacementNode { op, role: PairRole::Owner, from, to }) if self.phase.owner() == Some(to) => {
                VmOwnershipPhase::SwitchedOver { op, from, to }
            }
            Some(PairReplacementNode { op, role: PairRole::Owner, from, to }) => {
                VmOwnershipPhase::Migrating { op, from, to }
            }
            Some(PairReplacementNode { role: PairRole::Secondary, .. }) | None => self.phase.clone(),
        }
    }

    /// The successor that has not assumed its role yet.
    #[must_use]
    pub fn pending_successor(&self) -> Option<PairReplacementNode> {
        self.successor.filter(|successor| self.phase.owner() != Some(successor.to))
    }

    /// True if `node` holds a copy of its guest, or is making one, as the secondary or as a successor.
    #[must_use]
    pub fn has_copy_on(&self, node: NodeId) -> bool {
        let is_secondary = self.pair.as_ref().is_some_and(|pair| pair.secondary.node == node);
        is_secondary || self.pending_successor().is_some_and(|successor| successor.to.node == node)
    }

    /// The owner, and the secondary that may take over. The generation rises by one exactly when this changes.
    #[must_use]
    pub fn owner_and_secondary(&self) -> (Option<Owner>, Option<Owner>) {
        let secondary = self.pair.as_ref().filter(|pair| pair.is_protecting).map(|pair| pair.secondary);
        (self.phase.owner(), secondary)
    }

    /// Sets the VM's phase, which ends its pair. The caller also raises the generations of its volumes.
    pub(crate) fn enter_phase(&mut self, phase: VmOwnershipPhase, at: UnixMs) -> Generation {
        self.phase_changed_at = at;
        self.transition(phase, None)
    }

    /// True if a secondary holds a complete copy and may take over.
    #[must_use]
    pub fn has_synced_secondary(&self) -> bool {
        self.pair.as_ref().is_some_and(|pair| pair.is_protecting)
    }

    /// True if users want it back when its node is lost.
    #[must_use]
    pub fn must_survive(&self) -> bool {
        self.protection != Protection::None && self.desired == DesiredVmState::Running
    }

    /// True if the VM should survive the loss of its host, runs, and would not: no secondary holds a complete copy, or
    /// its owner has not committed to a lease yet.
    #[must_use]
    pub fn is_at_risk(&self) -> bool {
        let runs = self.phase.owner().is_some() && self.desired == DesiredVmState::Running;
        let survives = match self.protection {
            // No protection was asked for, so none is lacking.
            Protection::None => true,
            Protection::Lockstep => self.has_synced_secondary(),
            Protection::Restart => self.committed_to_lease,
        };
        runs && !survives
    }

    /// The state that its owner has to bring about now.
    #[must_use]
    pub fn effective_desired(&self) -> DesiredVmState {
        self.pending_reboot.map_or(self.desired, |PendingReboot { force }| DesiredVmState::Stopped { force })
    }

    /// The slots for more memory in its current run.
    #[must_use]
    pub fn dimm_slots(&self) -> DimmSlots {
        DimmSlots::new(self.boot_memory_mib.unwrap_or(self.spec.memory_mib), self.spec.max_memory_mib.unwrap_or(0))
    }

    /// Ends this run: changes that waited for that take effect.
    pub(crate) fn end_run(&mut self) {
        self.pending_reboot = None;
        self.boot_memory_mib = None;
        self.tsc_khz = None;
        if let Some(next) = self.next_spec.take() {
            self.spec = *next;
        }
    }

    /// True if its owner may run it only while it has a lease from the leader, so that the VM can be started elsewhere
    /// afterwards. False while a secondary could take over: losing the leader must not stop such a VM.
    #[must_use]
    pub fn needs_lease(&self) -> bool {
        self.protection != Protection::None && !self.has_synced_secondary()
    }

    /// The settings with which its guest boots next: those with the pending changes, if it has any.
    #[must_use]
    pub fn next_start_spec(&self) -> &VmSpec {
        self.next_spec.as_deref().unwrap_or(&self.spec)
    }

    /// How long its owner's host may be unresponsive before it is started elsewhere, in milliseconds.
    #[must_use]
    pub fn lost_after_ms(&self) -> u64 {
        if self.takeover.is_some() { TAKEOVER_MS_MAX } else { DOWN_AFTER_MS }
    }

    /// True if it is started again after its node's daemon exited while it ran.
    #[must_use]
    pub fn restarts_with_daemon(&self) -> bool {
        self.spec.autostart || self.protection != Protection::None
    }

    /// Sets, changes or removes its pair.
    pub(crate) fn set_pair(&mut self, pair: Option<LockstepPair>) -> Generation {
        self.transition(self.phase.clone(), pair)
    }

    /// Gives it another owner and keeps it protected. The caller also raises the generations of its volumes.
    pub(crate) fn transfer_to(&mut self, owner: Owner, pair: LockstepPair, at: UnixMs) -> Generation {
        // `transition` ends the succession, but a new owner stays the successor until it reports that the guest runs.
        let successor = self.successor;
        let generation = self.transition(VmOwnershipPhase::Running { owner }, Some(pair));
        self.successor = successor;
        self.home = owner.node;
        self.phase_changed_at = at;
        // Like any completed migration, this resets the backoff after failed starts.
        self.failed_starts = 0;
        generation
    }

    /// The only code that writes `phase`, `pair` and `generation`. A change of owner ends a takeover, and a change of
    /// owner or secondary ends a pending succession.
    fn transition(&mut self, phase: VmOwnershipPhase, pair: Option<LockstepPair>) -> Generation {
        let (old_owner, old_secondary) = self.owner_and_secondary();
        let had_pending_successor = self.pending_successor().is_some();
        self.phase = phase;
        self.pair = pair;
        let (owner, secondary) = self.owner_and_secondary();
        let owner_changed = owner != old_owner;
        let secondary_changed = secondary != old_secondary;

        // A successor that already owns the VM stays listed until it reports that the guest runs, even if the pair
        // ends.
        if owner_changed || (secondary_changed && had_pending_successor) {
            self.successor = None;
        }
        if owner_changed {
            // `takeover` makes a previous owner keep its paused copy. The new owner has a guest of its own, or boots
            // one.
            self.takeover = None;
        }
        if owner.is_none() {
            // The VM has stopped, so the settings that waited for that take effect.
            self.end_run();
        }
        // The new generation fences whoever could run the guest, or take it over, until now (safety rule 1).
        if owner_changed || secondary_changed {
            self.generation = self.generation.next();
        }
        self.generation
    }
}
