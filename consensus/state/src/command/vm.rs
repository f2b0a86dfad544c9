//! Proposed changes of one VM.

use alloc::{string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    failover::{OutageParts, Silence},
    id::{Generation, Incarnation, NodeId, OpId, VmId},
    level::{
        FAILOVERS_SINCE, LONG_CPUS_SINCE, PRIORITIES_SINCE, REVISIONS_SINCE, SCREENS_SINCE, SUCCESSORS_SINCE,
        VLANS_SINCE, WATCHDOGS_SINCE, WINDOWS_SINCE,
    },
    limits::CPU_MAX_BEFORE,
    operation::{Along, MoveReport, MoveWishes},
    vm::{Change, Desired, Device, DiskRole, Nic, Placement, Protection, StopCause, Terms},
};

/// A change of one VM. Commands that change who may run it compare its generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum VmCommand {
    /// A user wants the VM running or stopped. `home` moves it, which is possible only while it is stopped.
    SetDesired {
        /// The VM.
        vm: VmId,
        /// The state that the user wants.
        desired: Desired,
        /// The new home, if it is to change.
        home: Option<NodeId>,
    },
    /// Forget a stopped VM.
    DeleteVm {
        /// The VM.
        vm: VmId,
    },
    /// `by` starts the VM from nothing: generation + 1. Allowed on its home, if it is wanted running and is either
    /// stopped or owned by an earlier incarnation of `by`. A move in progress has then failed.
    Claim {
        /// The VM.
        vm: VmId,
        /// The generation the claimant knows.
        expect: Generation,
        /// The claimant's incarnation; must be the node's current one.
        incarnation: Incarnation,
    },
    /// The next incarnation of the owner continues with the guest that the previous one left paused (safety rule 22):
    /// generation + 1. A move in progress has then failed. After a takeover in vain, the previous owner's node continues
    /// in the same way.
    Continue {
        /// The VM.
        vm: VmId,
        /// The current generation, at which the guest was left.
        expect: Generation,
        /// The new incarnation; must be the node's current one.
        incarnation: Incarnation,
    },
    /// The owner gives up the right to run: generation + 1. Committed before QEMU is ended, so that a stop is never
    /// mistaken for a failure. After a guest's power-off the VM is wanted stopped, too. While the VM is arriving, its
    /// owner is the target: the move has then failed, and the source's older copy is not used.
    Release {
        /// The VM.
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owning incarnation, or a later one of the same node (the guest is gone with the earlier one).
        incarnation: Incarnation,
        /// The reason why it stops.
        cause: StopCause,
    },
    /// Move a VM once the volumes in `along` are at the target and both nodes have fewer than
    /// [`crate::limits::MOVES_PER_NODE_MAX`] moves in progress: live, or only its home if it is stopped. The proposal's
    /// id becomes the operation's. Outcome: [`super::Outcome::Accepted`].
    BeginMove {
        /// The VM.
        vm: VmId,
        /// The generation the user saw.
        expect: Generation,
        /// The target node.
        to: NodeId,
        /// The user's wishes.
        wishes: MoveWishes,
        /// Volumes that move with it. The others stay where they are and are accessed from the target.
        along: Vec<Along>,
    },
    /// The target has every byte and wants the right to run: generation + 1.
    Switchover {
        /// The VM.
        vm: VmId,
        /// The operation it belongs to.
        op: OpId,
        /// The generation the target knows.
        expect: Generation,
        /// The target's incarnation.
        incarnation: Incarnation,
    },
    /// The target runs the guest: the move is complete. The generation stays.
    Arrived {
        /// The VM.
        vm: VmId,
        /// The operation it belongs to.
        op: OpId,
        /// The generation its switchover made.
        expect: Generation,
        /// The measurements of the move.
        report: MoveReport,
    },
    /// The target won but cannot run the VM: the source may run it again, generation + 1. Also proposed by a later
    /// incarnation of the target, whose copy died with the earlier one. The same by a secondary whose takeover was in
    /// vain: the generation stays, and the previous owner's node may [`Self::Continue`].
    GiveBack {
        /// The VM.
        vm: VmId,
        /// The operation it belongs to, or the pair.
        op: OpId,
        /// The generation its switchover made, or its takeover.
        expect: Generation,
        /// The reason.
        reason: String,
    },
    /// The move is aborted; the source keeps the right to run, which it never lost. Proposed by source or target.
    AbortMove {
        /// The VM.
        vm: VmId,
        /// The operation it belongs to.
        op: OpId,
        /// The generation both know.
        expect: Generation,
        /// The reason.
        reason: String,
    },
    /// A named operator declares dead a target that switched over and then fell silent: the source may run the VM
    /// again, generation + 1.
    TakeBack {
        /// The VM.
        vm: VmId,
        /// The generation the operator saw.
        expect: Generation,
        /// The name of the operator.
        operator: String,
    },
    /// A named operator declares that the owner's host is off and the guest with it: nobody has the right to run the VM
    /// any more, generation + 1. The VM is then wanted stopped, and a person decides where to start it next. The leader
    /// accepts this only while it counts that host's daemon as dead.
    ReleaseLost {
        /// The VM.
        vm: VmId,
        /// The generation the operator saw.
        expect: Generation,
        /// The name of the operator.
        operator: String,
    },
    /// A user sets the failure that the VM is to survive.
    Protect {
        /// The VM.
        vm: VmId,
        /// The protection.
        protection: Protection,
        /// Limits to lockstep.
        #[serde(default)]
        terms: Terms,
    },
    /// The leader gives a VM a secondary for lockstep, which begins to copy it. The proposal's id becomes the pair's. If a
    /// secondary protects the VM, `to` becomes its successor.
    BeginPair {
        /// The VM.
        vm: VmId,
        /// The generation the leader knows.
        expect: Generation,
        /// The second node.
        to: NodeId,
    },
    /// The secondary has a complete epoch, and the owner holds the guest's output since then: generation + 1. From here
    /// on no output leaves before the secondary has its epoch, and the secondary may take over.
    Paired {
        /// The VM.
        vm: VmId,
        /// The pair.
        op: OpId,
        /// The generation the owner knows.
        expect: Generation,
    },
    /// The secondary continues with the VM from the last epoch that it acknowledged: generation + 1.
    TakeOver {
        /// The VM.
        vm: VmId,
        /// The pair.
        op: OpId,
        /// The generation the secondary knows.
        expect: Generation,
        /// The secondary's incarnation.
        incarnation: Incarnation,
        /// The reason.
        reason: String,
    },
    /// The owner continues alone: generation + 1 if the VM was protected. The secondary may end the pair, too, before the
    /// VM is protected, and later if it has lost its copy: the VM can then be started elsewhere.
    EndPair {
        /// The VM.
        vm: VmId,
        /// The pair.
        op: OpId,
        /// The generation both know.
        expect: Generation,
        /// The reason.
        reason: String,
    },
    /// The guest stands still, all of its output has left, and the secondary and the successor have all of it: the successor takes
    /// its place, generation + 1. Proposed by the owner. The proposal's id becomes that of the new pair, which protects at once.
    Regroup {
        /// The VM.
        vm: VmId,
        /// The succession.
        op: OpId,
        /// The generation the owner knows.
        expect: Generation,
    },
    /// The successor does not take its place; the pair stays as it is. Proposed by the owner or the successor.
    CallOff {
        /// The VM.
        vm: VmId,
        /// The succession.
        op: OpId,
        /// The generation both know.
        expect: Generation,
        /// The reason.
        reason: String,
    },
    /// The secondary has to go, and the leader finds no successor for it: the owner is to end the pair. One that does not protect yet
    /// goes at once, for a node that has a remnant of the guest.
    DismissSecondary {
        /// The VM.
        vm: VmId,
        /// The generation the leader knows.
        expect: Generation,
    },
    /// The owner of a VM that is to survive its host runs it under a lease from here on (safety rule 6). After a takeover
    /// every new owner says this, once the guest runs: the previous one discards its copy then.
    Leased {
        /// The VM.
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
    },
    /// The host of the owner, or of the home of a VM that is to be started, is silent, and its lease has expired: the
    /// VM is started on `to`. The generation rises by one if the VM had an owner. The leader accepts this only once no
    /// lease that it granted to the owner holds any more.
    Restart {
        /// The VM.
        vm: VmId,
        /// The generation the leader knows.
        expect: Generation,
        /// Its new home.
        to: NodeId,
        /// The term in which the leader waited for the lease to expire. The leader fills this in itself.
        term: u64,
        /// The time that passed until then, for people.
        #[serde(default, skip_serializing_if = "Silence::is_unknown")]
        silence: Silence,
    },
    /// A user sets wishes for the VM's place. They take effect when it is next started, moved or balanced.
    Place {
        /// The VM.
        vm: VmId,
        /// The wishes for its place.
        placement: Placement,
    },
    /// A user changes the VM's specification. The current run keeps the settings that it began with.
    ChangeVm {
        /// The VM.
        vm: VmId,
        /// The change.
        change: Change,
    },
    /// A user wants the VM to reboot: this run ends and the next begins.
    Reboot {
        /// The VM.
        vm: VmId,
        /// Pull the plug instead of pressing the power button.
        force: bool,
    },
    /// The guest hangs: its watchdog has expired. The owner says so, and the VM restarts as by a forced [`Self::Reboot`].
    Hung {
        /// The VM.
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
    },
    /// The VM has another device from here on. If it runs, its owner says so, and then plugs that in.
    Plug {
        /// The VM.
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
        /// The device.
        device: Device,
    },
    /// The VM has this device no more. If it runs, its owner says so, after its guest has let go of that.
    Unplug {
        /// The VM.
        vm: VmId,
        /// The generation the owner knows.
        expect: Generation,
        /// The owner's incarnation.
        incarnation: Incarnation,
        /// The device.
        device: Device,
    },
    /// `by`, which took the VM over or was to start it in place of a silent host, has heard its guest. For people: nothing
    /// depends on it, so it compares no generation.
    Survived {
        /// The VM.
        vm: VmId,
        /// The parts of the outage.
        parts: OutageParts,
    },
}

impl VmCommand {
    /// The VM and the generation that the command compares, if it changes who may run the VM or comes from its owner
    /// (safety rule 1).
    pub(super) fn compares(&self) -> Option<(VmId, Generation)> {
        match self {
            Self::Claim { vm, expect, .. }
            | Self::Continue { vm, expect, .. }
            | Self::Release { vm, expect, .. }
            | Self::BeginMove { vm, expect, .. }
            | Self::Switchover { vm, expect, .. }
            | Self::Arrived { vm, expect, .. }
            | Self::GiveBack { vm, expect, .. }
            | Self::AbortMove { vm, expect, .. }
            | Self::TakeBack { vm, expect, .. }
            | Self::ReleaseLost { vm, expect, .. }
            | Self::BeginPair { vm, expect, .. }
            | Self::Paired { vm, expect, .. }
            | Self::TakeOver { vm, expect, .. }
            | Self::EndPair { vm, expect, .. }
            | Self::Regroup { vm, expect, .. }
            | Self::CallOff { vm, expect, .. }
            | Self::DismissSecondary { vm, expect }
            | Self::Leased { vm, expect, .. }
            | Self::Restart { vm, expect, .. }
            | Self::Hung { vm, expect, .. }
            | Self::Plug { vm, expect, .. }
            | Self::Unplug { vm, expect, .. } => Some((*vm, *expect)),
            Self::SetDesired { .. }
            | Self::DeleteVm { .. }
            | Self::Protect { .. }
            | Self::Place { .. }
            | Self::ChangeVm { .. }
            | Self::Reboot { .. }
            | Self::Survived { .. } => None,
        }
    }

    /// The cluster level that the command needs.
    pub(crate) fn level(&self) -> u32 {
        match self {
            Self::ChangeVm {
                change:
                    Change { placement: Some(_), .. } | Change { protection: Some(_), .. } | Change { expect: Some(_), .. },
                ..
            } => REVISIONS_SINCE,
            Self::ChangeVm { change, .. } if change.screen.is_some() => SCREENS_SINCE,
            Self::ChangeVm { change, .. } if change.nics.iter().flatten().any(Nic::has_vlans) => VLANS_SINCE,
            Self::Plug { device: Device::Nic(nic), .. } if nic.has_vlans() => VLANS_SINCE,
            Self::ChangeVm { change, .. } if change.secure_boot.or(change.windows).is_some() => WINDOWS_SINCE,
            Self::ChangeVm { change, .. } if change.disks.iter().flatten().any(|disk| disk.role == DiskRole::Tpm) => {
                WINDOWS_SINCE
            }
            Self::Plug { device: Device::Disc(..), .. } | Self::Unplug { device: Device::Disc(..), .. } => {
                SCREENS_SINCE
            }
            Self::ChangeVm { change, .. } if matches!(&change.cpu, Some(cpu) if cpu.len() > CPU_MAX_BEFORE) => {
                LONG_CPUS_SINCE
            }
            Self::Regroup { .. } | Self::CallOff { .. } | Self::DismissSecondary { .. } => SUCCESSORS_SINCE,
            Self::Hung { .. } => WATCHDOGS_SINCE,
            Self::Survived { .. } => FAILOVERS_SINCE,
            Self::ChangeVm { change, .. } if change.watchdog.is_some() => WATCHDOGS_SINCE,
            Self::ChangeVm { change, .. } if change.priority.is_some() => PRIORITIES_SINCE,
            Self::ChangeVm { .. } | Self::Reboot { .. } | Self::Plug { .. } | Self::Unplug { .. } => 4,
            Self::Protect { protection: Protection::Restart, .. }
            | Self::Leased { .. }
            | Self::Restart { .. }
            | Self::Continue { .. }
            | Self::Place { .. } => 3,
            Self::Protect { .. }
            | Self::BeginPair { .. }
            | Self::Paired { .. }
            | Self::TakeOver { .. }
            | Self::EndPair { .. } => 2,
            Self::SetDesired { .. }
            | Self::DeleteVm { .. }
            | Self::Claim { .. }
            | Self::Release { .. }
            | Self::BeginMove { .. }
            | Self::Switchover { .. }
            | Self::Arrived { .. }
            | Self::GiveBack { .. }
            | Self::AbortMove { .. }
            | Self::TakeBack { .. }
            | Self::ReleaseLost { .. } => 0,
        }
    }

    /// The move or succession that this is a step of, if any; or the pair whose takeover was in vain.
    pub(super) fn move_of(&self) -> Option<OpId> {
        let (Self::Switchover { op, .. }
        | Self::Arrived { op, .. }
        | Self::GiveBack { op, .. }
        | Self::AbortMove { op, .. }
        | Self::Regroup { op, .. }
        | Self::CallOff { op, .. }) = self
        else {
            return None;
        };
        Some(*op)
    }
}
