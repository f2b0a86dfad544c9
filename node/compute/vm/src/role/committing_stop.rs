//! The guest has stopped. That must be committed before its machine is destroyed, so that a stop is never mistaken for
//! a failure (safety rule 1).

use pollux_state::{
    VmCommand,
    id::Generation,
    vm::{DesiredVmState, VmOwnershipPhase, VmStopCause},
};

use crate::{
    Effects, VmCore, VmEffect, VmEvent,
    role::{RoleTransition, VmRole},
};

#[derive(Debug)]
pub(crate) struct ReleasingRole {
    generation: Generation,
    cause: VmStopCause,
    disks: VmReleaseDiskFlushState,
}

/// Whether the disks are ready for their next user. After [`VmCommand::Release`] any node may open them immediately.
#[derive(Debug, PartialEq, Eq)]
enum VmReleaseDiskFlushState {
    Dirty,
    Flushing,
    /// Ready, or not worth waiting for: an operation in progress might never end.
    Flushed,
}

impl ReleasingRole {
    /// For a guest in any state.
    pub(crate) fn enter(generation: Generation, cause: VmStopCause) -> RoleTransition {
        RoleTransition::Switch(VmRole::Releasing(Self { generation, cause, disks: VmReleaseDiskFlushState::Flushed }))
    }

    /// For a guest that has powered itself off.
    pub(crate) fn enter_powered_off(generation: Generation, cause: VmStopCause) -> RoleTransition {
        RoleTransition::Switch(VmRole::Releasing(Self { generation, cause, disks: VmReleaseDiskFlushState::Dirty }))
    }

    pub(crate) fn handle(&mut self, event: &VmEvent) {
        if *event == VmEvent::DisksFlushed {
            self.disks = VmReleaseDiskFlushState::Flushed;
        }
    }

    /// Proposes `Release`, which gives up ownership of a stopped guest, and destroys its machine only once that is
    /// committed. In the other order, the stop could be mistaken for a crash (safety rule 1).
    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        // The guest may still be executing, as in a forced stop, and must send nothing once the VM is released.
        core.close_gate(fx);
        let me = core.me;
        let Some(record) = core.view.vm.as_ref() else { return core.discard_machine(fx) };
        let generation = record.generation;

        match &record.phase {
            // A switchover was committed meanwhile: the target owns the VM, unless it hands it back.
            VmOwnershipPhase::SwitchedOver { from, .. } if *from == me => {
                return RoleTransition::Stay(VmRole::Releasing(self));
            }
            // The VM was handed back, but the local guest has stopped. The log accepts the release only under the new
            // generation.
            VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. }
                if *owner == me && generation > self.generation =>
            {
                self.generation = generation;
            }
            VmOwnershipPhase::Stopped { .. }
            | VmOwnershipPhase::Running { .. }
            | VmOwnershipPhase::Migrating { .. }
            | VmOwnershipPhase::SwitchedOver { .. } => {}
        }

        // The release is committed, or another node owns the VM: only now may the machine go.
        if core.record_if_owned(self.generation).is_none() {
            return core.discard_machine(fx);
        }

        // A forced stop does not wait for a disk.
        if record.desired == (DesiredVmState::Stopped { force: true }) {
            self.disks = VmReleaseDiskFlushState::Flushed;
        }
        // After the release, any node may open the disks. Flushing them first spares it a resync.
        match self.disks {
            VmReleaseDiskFlushState::Dirty => {
                self.disks = VmReleaseDiskFlushState::Flushing;
                fx.push(VmEffect::FlushDisks);
            }
            VmReleaseDiskFlushState::Flushing => {}
            VmReleaseDiskFlushState::Flushed => {
                let incarnation = me.incarnation;
                let cause = self.cause.clone();
                core.propose(fx, VmCommand::Release { vm: core.vm, expect: self.generation, incarnation, cause });
            }
        }
        RoleTransition::Stay(VmRole::Releasing(self))
    }
}
