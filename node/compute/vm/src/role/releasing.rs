//! The guest has stopped. That must be committed before its machine is destroyed, so that a stop is never mistaken for
//! a failure (safety rule 1).

use pollux_state::{
    Command, VmCommand,
    id::Generation,
    vm::{DesiredState, StopCause, VmOwnershipPhase},
};

use crate::{
    core::VmCore,
    events_and_effects::{Effects, VmEffect, VmEvent},
    role::{VmRole, VmRoleTransition},
};

#[derive(Debug)]
pub(crate) struct ReleasingRole {
    generation: Generation,
    cause: StopCause,
    disks: DiskFlushState,
}

/// Whether the disks are ready for their next user. After [`VmCommand::Release`] any node may open them immediately.
#[derive(Debug, PartialEq, Eq)]
enum DiskFlushState {
    Dirty,
    Flushing,
    /// Ready, or not worth waiting for: an operation in progress might never end.
    Flushed,
}

impl ReleasingRole {
    /// For a guest in any state.
    pub(crate) fn new(generation: Generation, cause: StopCause) -> Self {
        Self { generation, cause, disks: DiskFlushState::Flushed }
    }

    /// For a guest that has powered itself off.
    pub(crate) fn powered_off(generation: Generation, cause: StopCause) -> Self {
        Self { generation, cause, disks: DiskFlushState::Dirty }
    }

    pub(crate) fn handle(&mut self, event: &VmEvent) {
        if *event == VmEvent::DisksFlushed {
            self.disks = DiskFlushState::Flushed;
        }
    }

    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> VmRoleTransition {
        core.close_gate(fx);
        let me = core.me;
        let Some(record) = core.view.vm.as_ref() else { return core.discard(fx) };
        let generation = record.generation;
        match &record.phase {
            // A switchover was committed meanwhile: the target owns the VM, unless it hands it back.
            VmOwnershipPhase::Arriving { from, .. } if *from == me => {
                return VmRoleTransition::Stay(VmRole::Releasing(self));
            }
            // Handed back, but the local guest has stopped.
            VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Moving { from: owner, .. }
                if *owner == me && generation > self.generation =>
            {
                self.generation = generation;
            }
            VmOwnershipPhase::Stopped { .. }
            | VmOwnershipPhase::Running { .. }
            | VmOwnershipPhase::Moving { .. }
            | VmOwnershipPhase::Arriving { .. } => {}
        }
        if core.owned(self.generation).is_none() {
            return core.discard(fx);
        }
        // A forced stop does not wait for a disk.
        if record.desired == (DesiredState::Stopped { force: true }) {
            self.disks = DiskFlushState::Flushed;
        }
        match self.disks {
            DiskFlushState::Dirty => {
                self.disks = DiskFlushState::Flushing;
                fx.push(VmEffect::FlushDisks);
                return VmRoleTransition::Stay(VmRole::Releasing(self));
            }
            DiskFlushState::Flushing => return VmRoleTransition::Stay(VmRole::Releasing(self)),
            DiskFlushState::Flushed => {}
        }
        let (incarnation, cause) = (me.incarnation, self.cause.clone());
        core.propose(fx, Command::Vm(VmCommand::Release { vm: core.vm, expect: self.generation, incarnation, cause }));
        VmRoleTransition::Stay(VmRole::Releasing(self))
    }
}
