//! A node's role for a VM: one file per role, each with only the data it needs.
//!
//! A role handles its events and then steps: it compares itself with the view, and stays or changes. Late events for an
//! earlier role (such as `RoundDelivered`) are dropped here.

mod committing_stop;
mod idle;
mod kept_guest;
mod lockstep_primary;
mod migration_source;
mod migration_target;
mod pair_change;
mod promotion_to_primary;
mod running;
mod secondary;
mod starting;

pub(crate) use committing_stop::ReleasingRole;
pub(crate) use idle::IdleRole;
pub(crate) use kept_guest::KeptGuestRole;
pub(crate) use migration_source::MigrationSourceRole;
pub(crate) use migration_target::MigrationTargetRole;
pub(crate) use promotion_to_primary::PromotedSuccessorRole;
pub(crate) use running::RunningRole;
pub(crate) use secondary::SecondaryRole;
pub(crate) use starting::StartingRole;

use crate::{Effects, Millis, VmCore, VmEvent, VmRoleActivityKind};

/// The role of a node in a VM.
#[derive(Debug)]
pub(crate) enum VmRole {
    /// The VM has no resources on this node.
    Idle(IdleRole),
    /// The VM was claimed; its machine is being created.
    Starting(StartingRole),
    /// The guest runs here.
    Running(RunningRole),
    /// The guest is migrating to another node, running or paused.
    MigrationSource(MigrationSourceRole),
    /// This node is the target of a migration.
    MigrationTarget(MigrationTargetRole),
    /// A copy is kept here for lockstep.
    Secondary(SecondaryRole),
    /// A lockstep migration has made that copy the primary; it is being loaded.
    PromotedSuccessor(PromotedSuccessorRole),
    /// The guest is paused: for the next incarnation of this daemon, or until its secondary runs it.
    KeptGuest(KeptGuestRole),
    /// The guest has stopped; that must be committed before its machine is destroyed.
    Releasing(ReleasingRole),
    /// The machine is being destroyed.
    Discarding(DestroyingMachineRole),
}

/// The machine is being destroyed; nothing else happens until it is gone (safety rule 18).
#[derive(Debug)]
pub(crate) struct DestroyingMachineRole;

/// The result of a step.
#[derive(Debug)]
pub(crate) enum RoleTransition {
    /// The role stays.
    Stay(VmRole),
    /// Another role, which steps immediately.
    Switch(VmRole),
}

impl VmRole {
    pub(crate) fn activity(&self) -> VmRoleActivityKind {
        match self {
            Self::Idle(_) => VmRoleActivityKind::Idle,
            Self::Starting(_) => VmRoleActivityKind::Starting,
            Self::Running(running) => running.activity(),
            Self::MigrationSource(source) => source.activity(),
            Self::MigrationTarget(sink) => sink.activity(),
            Self::Secondary(secondary) => secondary.activity(),
            Self::PromotedSuccessor(_) => VmRoleActivityKind::Resuming,
            Self::KeptGuest(_) => VmRoleActivityKind::WaitingForDaemon,
            Self::Releasing(_) => VmRoleActivityKind::Stopping,
            Self::Discarding(_) => VmRoleActivityKind::Ending,
        }
    }

    /// Lets the current role compare itself with the log and add its actions to `fx`. Returns the role that follows.
    pub(crate) fn step(self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        match self {
            Self::Idle(idle) => idle.step(core, fx),
            Self::Starting(starting) => starting.step(core, fx),
            Self::Running(running) => running.step(core, fx),
            Self::MigrationSource(source) => source.step(core, fx),
            Self::MigrationTarget(sink) => sink.step(core, fx),
            Self::Secondary(secondary) => secondary.step(core, fx),
            Self::PromotedSuccessor(successor) => successor.step(core, fx),
            Self::KeptGuest(keeping) => keeping.step(core, fx),
            Self::Releasing(releasing) => releasing.step(core, fx),
            // Nothing may begin until the machine is gone. The event `Discarded` ends this role.
            Self::Discarding(DestroyingMachineRole) => RoleTransition::Stay(Self::Discarding(DestroyingMachineRole)),
        }
    }

    /// Lets the current role record an event. It acts on it in its next step.
    pub(crate) fn handle(&mut self, now: Millis, event: VmEvent) {
        match self {
            Self::Starting(starting) => starting.handle(event),
            Self::Running(running) => running.handle(event),
            Self::MigrationSource(source) => source.handle(now, event),
            Self::MigrationTarget(sink) => sink.handle(event),
            Self::Secondary(secondary) => secondary.handle(now, event),
            Self::Discarding(DestroyingMachineRole) => {
                // The machine is gone, so the VM may use this node again. Other events are late reports from it.
                if event == VmEvent::Discarded {
                    *self = Self::Idle(IdleRole::new(now));
                }
            }
            Self::PromotedSuccessor(successor) => successor.handle(event),
            Self::KeptGuest(keeping) => keeping.handle(event),
            Self::Releasing(releasing) => releasing.handle(&event),
            // An idle node has no machine or connection, so the event belongs to an earlier role.
            Self::Idle(_) => {}
        }
    }

    /// A read of the log has ended, after this time in milliseconds.
    pub(crate) fn on_confirmed(&mut self, took_ms: u32) {
        if let Self::MigrationSource(source) = self {
            source.on_confirmed(took_ms);
        }
    }

    /// The time at which the role must step even without an event. `None` if it waits only for events.
    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        match self {
            Self::Idle(idle) => idle.deadline(core),
            Self::MigrationSource(source) => source.deadline(core),
            Self::MigrationTarget(sink) => sink.deadline(core),
            Self::Secondary(secondary) => secondary.deadline(core),
            Self::Running(running) => running.deadline(core),
            Self::KeptGuest(keeping) => keeping.deadline(),
            Self::Starting(_) | Self::PromotedSuccessor(_) | Self::Releasing(_) | Self::Discarding(_) => None,
        }
    }
}
