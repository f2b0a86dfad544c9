//! Proposed changes of one VM.

use alloc::{boxed::Box, string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    failover_history::{MeasuredHaRestartDelays, OutageBreakdown},
    feature_level::{
        FAILOVERS_SINCE, GUARDS_SINCE, IMPORTS_SINCE, LARGE_GUESTS_SINCE, OUTAGE_EVENTS_SINCE, SCREENS_SINCE,
        SHUTDOWN_SINCE, SUCCESSORS_SINCE, VLANS_SINCE, WATCHDOGS_SINCE, spec_change_level,
    },
    id::{Generation, Incarnation, MacAddr, NodeId, OpId, VmId},
    nic_guard::NicGuardChange,
    operation::{MigrationOptions, MigrationReport, VolumeMigratingWithVm},
    vm::{AffinityRules, DesiredVmState, HotpluggableDevice, LockstepPolicy, Protection, VmSpecChange, VmStopCause},
};

/// A change of one VM. Commands that change who may run it compare its generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum VmCommand {
    /// A user wants the VM running or stopped. `home` moves it, which is possible only while it is stopped.
    SetDesired {
        vm: VmId,
        /// The state that the user wants.
        desired: DesiredVmState,
        /// The new home, if it is to change.
        home: Option<NodeId>,
    },
    /// Delete a stopped VM.
    DeleteVm { vm: VmId },
    /// `by` boots the VM: generation + 1. Allowed on its home, if its desired state is running and it is either stopped
    /// or owned by an earlier incarnation of `by`. A migration in progress then fails.
    Claim {
        vm: VmId,
        /// The generation the claimant knows.
        expect: Generation,
        /// The claimant's incarnation; must be the node's current one.
        incarnation: Incarnation,
    },
    /// The owner's next incarnation resumes the guest that the previous one left paused (safety rule 22):
    /// generation + 1. A migration in progress then fails. After a failed takeover, the previous owner's node resumes
    /// in the same way.
    #[serde(rename = "Continue")]
    #[strum(serialize = "Continue")]
    ResumeKeptGuest {
        vm: VmId,
        /// The current generation, at which the guest was left.
        expect: Generation,
        /// The new incarnation; must be the node's current one.
        incarnation: Incarnation,
    },
    /// The owner releases the VM: generation + 1. Committed before QEMU is stopped, so that a stop is never mistaken
    /// for a failure. A guest's power-off also sets the desired state to stopped. While the VM is arriving, its owner
    /// is the target: the migration then fails, and the source's older copy is not used.
    Release {
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owning incarnation, or a later one of the same node (the guest is gone with the earlier one).
        incarnation: Incarnation,
        /// The reason why it stops.
        cause: VmStopCause,
    },
    /// Migrate a VM once the volumes in `migrating_volumes` are on the target and both nodes have fewer than
    /// [`crate::limits::MIGRATIONS_PER_NODE_MAX`] active migrations: live, or only its home if it is stopped. The
    /// proposal's ID becomes the operation's. Outcome: [`super::ApplyOutcome::OperationAccepted`].
    #[serde(rename = "BeginMove")]
    #[strum(serialize = "BeginMove")]
    BeginMigration {
        vm: VmId,
        /// The generation the user saw.
        expect: Generation,
        to: NodeId,
        #[serde(rename = "wishes")]
        options: MigrationOptions,
        /// Volumes that migrate with it. The others stay where they are and are accessed from the target.
        #[serde(rename = "along")]
        migrating_volumes: Vec<VolumeMigratingWithVm>,
    },
    /// The target has every byte and requests ownership: generation + 1.
    Switchover {
        vm: VmId,
        /// The operation it belongs to.
        op: OpId,
        /// The generation the target knows.
        expect: Generation,
        /// The target's incarnation.
        incarnation: Incarnation,
    },
    /// The target runs the guest: the migration is complete. The generation stays.
    #[serde(rename = "Arrived")]
    #[strum(serialize = "Arrived")]
    CompleteMigration {
        vm: VmId,
        /// The operation it belongs to.
        op: OpId,
        /// The generation after its switchover.
        expect: Generation,
        /// The migration's statistics.
        report: MigrationReport,
    },
    /// The target owns the VM but cannot run it, and hands it back to the source: generation + 1. Also proposed by a
    /// later incarnation of the target, whose copy died with the earlier one. If a secondary proposes it after a failed
    /// takeover, the generation stays, and the previous owner's node may [`Self::ResumeKeptGuest`].
    #[serde(rename = "GiveBack")]
    #[strum(serialize = "GiveBack")]
    HandBack {
        vm: VmId,
        /// The operation it belongs to, or the pair.
        op: OpId,
        /// The generation after its switchover or takeover.
        expect: Generation,
        reason: String,
    },
    /// Abort the migration; the source remains the owner. Proposed by source or target.
    #[serde(rename = "AbortMove")]
    #[strum(serialize = "AbortMove")]
    AbortMigration {
        vm: VmId,
        /// The operation it belongs to.
        op: OpId,
        /// The generation both know.
        expect: Generation,
        reason: String,
    },
    /// A named operator declares dead a target that stopped responding after the switchover: the source may run the VM
    /// again, generation + 1.
    TakeBack {
        vm: VmId,
        /// The generation the operator saw.
        expect: Generation,
        /// The name of the operator.
        operator: String,
    },
    /// A named operator declares that the owner's host is off, and the guest with it: the VM has no owner,
    /// generation + 1. Its desired state becomes stopped, and a person decides where to start it next. The leader
    /// accepts this only while it considers that host's daemon dead.
    #[serde(rename = "ReleaseLost")]
    #[strum(serialize = "ReleaseLost")]
    ReleaseFromLostHost {
        vm: VmId,
        /// The generation the operator saw.
        expect: Generation,
        /// The name of the operator.
        operator: String,
    },
    /// Set the VM's protection mode.
    #[serde(rename = "Protect")]
    #[strum(serialize = "Protect")]
    SetProtection {
        vm: VmId,
        protection: Protection,
        /// Limits to lockstep.
        #[serde(rename = "terms", default)]
        policy: LockstepPolicy,
    },
    /// The leader gives a VM a secondary for lockstep, which begins to copy it. The proposal's id becomes the pair's.
    /// If a secondary protects the VM, `to` becomes its successor.
    BeginPair {
        vm: VmId,
        /// The generation the leader knows.
        expect: Generation,
        /// The secondary.
        to: NodeId,
    },
    /// The secondary has a complete epoch, and the owner holds the guest's output since then: generation + 1. From here
    /// on no output leaves before the secondary has its epoch, and the secondary may take over.
    #[serde(rename = "Paired")]
    #[strum(serialize = "Paired")]
    ActivatePair {
        vm: VmId,
        /// The pair.
        op: OpId,
        /// The generation the owner knows.
        expect: Generation,
    },
    /// The secondary continues with the VM from the last epoch that it acknowledged: generation + 1.
    TakeOver {
        vm: VmId,
        /// The pair.
        op: OpId,
        /// The generation the secondary knows.
        expect: Generation,
        /// The secondary's incarnation.
        incarnation: Incarnation,
        reason: String,
    },
    /// The owner continues alone: generation + 1 if the VM was protected. The secondary may end the pair, too, before
    /// the VM is protected, and later if it has lost its copy: the VM can then be started elsewhere.
    EndPair {
        vm: VmId,
        /// The pair.
        op: OpId,
        /// The generation both know.
        expect: Generation,
        reason: String,
    },
    /// The guest is paused, all its output is released, and both secondary and successor have its complete state: the
    /// successor assumes its role, generation + 1. Proposed by the owner. The proposal's ID becomes that of the new
    /// pair, which protects immediately.
    #[serde(rename = "Regroup")]
    #[strum(serialize = "Regroup")]
    PromoteSuccessor {
        vm: VmId,
        /// The succession.
        op: OpId,
        /// The generation the owner knows.
        expect: Generation,
    },
    /// Abort the succession; the pair stays as it is. Proposed by the owner or the successor.
    #[serde(rename = "CallOff")]
    #[strum(serialize = "CallOff")]
    AbortSuccession {
        vm: VmId,
        /// The succession.
        op: OpId,
        /// The generation both know.
        expect: Generation,
        reason: String,
    },
    /// The secondary must leave, and the leader finds no successor: the owner should end the pair. A secondary that
    /// does not protect yet is dropped immediately, in favour of a node with retained memory of the guest.
    DismissSecondary {
        vm: VmId,
        /// The generation the leader knows.
        expect: Generation,
    },
    /// The owner of a protected VM runs it under a lease from here on (safety rule 6). After a takeover every new owner
    /// proposes this once the guest runs; the previous one then discards its copy.
    #[serde(rename = "Leased")]
    #[strum(serialize = "Leased")]
    CommitToLease {
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
    },
    /// The owner's host, or the home of a VM due to start, is unresponsive and its lease has expired: the VM is started
    /// on `to`. The generation rises by one if the VM had an owner. The leader accepts this only once all leases that
    /// it granted to the owner have expired.
    #[serde(rename = "Restart")]
    #[strum(serialize = "Restart")]
    RestartElsewhere {
        vm: VmId,
        /// The generation the leader knows.
        expect: Generation,
        /// Its new home.
        to: NodeId,
        /// The term in which the leader waited for the lease to expire. The leader fills this in itself.
        term: u64,
        /// The time that passed until then, for display.
        #[serde(rename = "silence", default, skip_serializing_if = "MeasuredHaRestartDelays::is_unknown")]
        delays: MeasuredHaRestartDelays,
    },
    /// Set the VM's affinity rules. They take effect when it is next started, migrated or balanced.
    #[serde(rename = "Place")]
    #[strum(serialize = "Place")]
    SetAffinity { vm: VmId, placement: AffinityRules },
    /// A user changes the VM's specification. The current run keeps the settings that it began with.
    ChangeVm { vm: VmId, change: VmSpecChange },
    /// A user changes the guard of a NIC. That takes effect at once.
    ChangeNicGuard { vm: VmId, mac: MacAddr, change: Box<NicGuardChange> },
    /// A user wants the VM to reboot: this run ends and the next begins.
    Reboot {
        vm: VmId,
        /// Pull the plug instead of pressing the power button.
        force: bool,
    },
    /// The owner reports that the guest's watchdog has expired. The VM restarts as by a forced [`Self::Reboot`].
    #[serde(rename = "Hung")]
    #[strum(serialize = "Hung")]
    ReportHang {
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
    },
    /// Add a device. If the VM is running, its owner proposes this and then hotplugs the device.
    Plug {
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
        device: HotpluggableDevice,
    },
    /// Remove a device. If the VM is running, its owner proposes this after the guest has released the device.
    Unplug {
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
        device: HotpluggableDevice,
    },
    /// `by`, which took over or restarted the VM of a failed host, has seen output from the guest. Informational only,
    /// so it compares no generation.
    #[serde(rename = "Survived")]
    #[strum(serialize = "Survived")]
    EndOutage {
        vm: VmId,
        /// The breakdown of the outage.
        #[serde(rename = "parts")]
        breakdown: OutageBreakdown,
    },
    /// The owner reports that a disk error has paused the guest, or that this is over. Informational only.
    ReportDiskPause {
        vm: VmId,
        /// The error; `None`: the disks work again.
        reason: Option<String>,
    },
}

impl VmCommand {
    /// The VM and the generation that the command compares, if it changes who may run the VM or comes from its owner
    /// (safety rule 1).
    pub(super) fn expected_generation(&self) -> Option<(VmId, Generation)> {
        match self {
            Self::Claim { vm, expect, .. }
            | Self::ResumeKeptGuest { vm, expect, .. }
            | Self::Release { vm, expect, .. }
            | Self::BeginMigration { vm, expect, .. }
            | Self::Switchover { vm, expect, .. }
            | Self::CompleteMigration { vm, expect, .. }
            | Self::HandBack { vm, expect, .. }
            | Self::AbortMigration { vm, expect, .. }
            | Self::TakeBack { vm, expect, .. }
            | Self::ReleaseFromLostHost { vm, expect, .. }
            | Self::BeginPair { vm, expect, .. }
            | Self::ActivatePair { vm, expect, .. }
            | Self::TakeOver { vm, expect, .. }
            | Self::EndPair { vm, expect, .. }
            | Self::PromoteSuccessor { vm, expect, .. }
            | Self::AbortSuccession { vm, expect, .. }
            | Self::DismissSecondary { vm, expect }
            | Self::CommitToLease { vm, expect, .. }
            | Self::RestartElsewhere { vm, expect, .. }
            | Self::ReportHang { vm, expect, .. }
            | Self::Plug { vm, expect, .. }
            | Self::Unplug { vm, expect, .. } => Some((*vm, *expect)),
            Self::SetDesired { .. }
            | Self::DeleteVm { .. }
            | Self::SetProtection { .. }
            | Self::SetAffinity { .. }
            | Self::ChangeVm { .. }
            | Self::ChangeNicGuard { .. }
            | Self::Reboot { .. }
            | Self::ReportDiskPause { .. }
            | Self::EndOutage { .. } => None,
        }
    }

    /// The cluster level from which every daemon understands the command; 0 if all versions do. An option that is newer
    /// than its command has its own arm, before the general one.
    pub(crate) fn level(&self) -> u32 {
        match self {
            Self::Release { cause: VmStopCause::Shutdown, .. } => SHUTDOWN_SINCE,
            Self::ChangeVm { change, .. } => spec_change_level(change),
            Self::ChangeNicGuard { .. } => GUARDS_SINCE,
            Self::Plug { device: HotpluggableDevice::Nic(nic), .. } if !nic.guard.is_unset() => GUARDS_SINCE,
            Self::Plug { device: HotpluggableDevice::Growth { .. }, .. }
            | Self::Unplug { device: HotpluggableDevice::Growth { .. }, .. } => LARGE_GUESTS_SINCE,
            Self::Plug { device: HotpluggableDevice::Nic(nic), .. } if !nic.model.is_virtio() => IMPORTS_SINCE,
            Self::Plug { device: HotpluggableDevice::Nic(nic), .. } if nic.has_vlans() => VLANS_SINCE,
            Self::Plug { device: HotpluggableDevice::Iso(..), .. }
            | Self::Unplug { device: HotpluggableDevice::Iso(..), .. } => SCREENS_SINCE,
            Self::PromoteSuccessor { .. } | Self::AbortSuccession { .. } | Self::DismissSecondary { .. } => {
                SUCCESSORS_SINCE
            }
            Self::ReportHang { .. } => WATCHDOGS_SINCE,
            Self::EndOutage { .. } => FAILOVERS_SINCE,
            Self::ReportDiskPause { .. } => OUTAGE_EVENTS_SINCE,
            // Level 4 brought reboots and hotplug, level 3 restart protection and affinity rules, and level 2 lockstep.
            Self::Reboot { .. } | Self::Plug { .. } | Self::Unplug { .. } => 4,
            Self::SetProtection { protection: Protection::Restart, .. }
            | Self::CommitToLease { .. }
            | Self::RestartElsewhere { .. }
            | Self::ResumeKeptGuest { .. }
            | Self::SetAffinity { .. } => 3,
            Self::SetProtection { .. }
            | Self::BeginPair { .. }
            | Self::ActivatePair { .. }
            | Self::TakeOver { .. }
            | Self::EndPair { .. } => 2,
            Self::SetDesired { .. }
            | Self::DeleteVm { .. }
            | Self::Claim { .. }
            | Self::Release { .. }
            | Self::BeginMigration { .. }
            | Self::Switchover { .. }
            | Self::CompleteMigration { .. }
            | Self::HandBack { .. }
            | Self::AbortMigration { .. }
            | Self::TakeBack { .. }
            | Self::ReleaseFromLostHost { .. } => 0,
        }
    }

    /// The migration or succession that this is a step of, if any; or the pair whose takeover failed.
    pub(super) fn migration_op(&self) -> Option<OpId> {
        let (Self::Switchover { op, .. }
        | Self::CompleteMigration { op, .. }
        | Self::HandBack { op, .. }
        | Self::AbortMigration { op, .. }
        | Self::PromoteSuccessor { op, .. }
        | Self::AbortSuccession { op, .. }) = self
        else {
            return None;
        };
        Some(*op)
    }
}
