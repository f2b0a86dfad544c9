//! The migration target: receives a copy, proposes the switchover, and hands the VM back if it cannot run it.

use alloc::{format, string::String};

use pollux_state::{
    VmCommand,
    id::{Generation, OpId, Owner},
    operation::MigrationReport,
    vm::VmOwnershipPhase,
};

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent, VmRoleActivityKind,
    role::{RoleTransition, RunningRole, VmRole},
};

/// Why an exiting daemon refuses a migration.
pub(super) const TARGET_EXITING: &str = "the daemon of the target node is shutting down";

#[derive(Debug)]
pub(crate) struct MigrationTargetRole {
    op: OpId,
    from: Owner,
    /// The generation at which the source owns the VM.
    generation: Generation,
    since: Millis,
    standby_ready: bool,
    connected: bool,
    /// The source's measurements, and the time at which the last byte arrived.
    received: Option<(MigrationReport, Millis)>,
    loading: bool,
    loaded: bool,
    /// True while it is being recorded that the guest may act.
    committing_to_run: bool,
    committed_to_run: bool,
    failure: Option<String>,
}

impl MigrationTargetRole {
    pub(crate) fn new(op: OpId, from: Owner, generation: Generation, since: Millis) -> Self {
        Self {
            op,
            from,
            generation,
            since,
            standby_ready: false,
            connected: false,
            received: None,
            loading: false,
            loaded: false,
            committing_to_run: false,
            committed_to_run: false,
            failure: None,
        }
    }

    pub(crate) fn activity(&self) -> VmRoleActivityKind {
        match (self.received.is_some(), self.loaded) {
            (false, _) => VmRoleActivityKind::Receiving,
            (true, false) => VmRoleActivityKind::Loading,
            (true, true) => VmRoleActivityKind::Deciding,
        }
    }

    /// Records the progress or the failure of an incoming migration. The next step acts on it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events do not apply to a target")]
    pub(crate) fn handle(&mut self, event: VmEvent) {
        match event {
            VmEvent::MachineReady => self.standby_ready = true,
            VmEvent::SourceConnected => self.connected = true,
            VmEvent::MachineFailed(why) => self.failure = Some(format!("the target could not create a standby: {why}")),
            VmEvent::MachineExited(why) => self.failure = Some(format!("the target's standby exited: {why}")),
            VmEvent::LoadFailed(why) => {
                self.failure = Some(format!("the target could not load the device state: {why}"))
            }
            VmEvent::DeviceStateLoaded => self.loaded = true,
            // This host has recorded that the guest may run, so a restarted daemon will not return the VM to its
            // source.
            VmEvent::CommittedToRun => self.committed_to_run = true,
            VmEvent::CommitToRunFailed(why) => {
                self.failure = Some(format!("the target could not record that the guest runs: {why}"));
            }
            VmEvent::AllReceived { report, at } => self.received = Some((report, at)),
            // Once everything has arrived, the source is no longer needed.
            VmEvent::SessionLost(reason) if self.received.is_none() => {
                self.failure = Some(format!("the connection to the source was lost: {reason}"));
            }
            VmEvent::PeerAbandoned(reason) if self.received.is_none() => self.failure = Some(reason),
            _ => {}
        }
    }

    /// Advances an incoming migration. The phase is `Migrating` before its switchover, and `SwitchedOver` after it.
    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        let me = core.me;
        let Some(record) = core.view.vm.clone() else { return self.leave(core, fx, "the VM was deleted") };

        if self.setup_deadline(core).is_some_and(|due| core.now >= due) {
            let late =
                if self.standby_ready { "the source did not connect" } else { "the target's standby was not ready" };
            self.failure.get_or_insert_with(|| format!("{late} in time"));
        }
        // The standby would die with this daemon. Giving up now lets the source continue with its copy.
        if core.exiting {
            self.failure.get_or_insert_with(|| TARGET_EXITING.into());
        }

        match record.phase {
            VmOwnershipPhase::Migrating { op, from, to } if op == self.op && to == me => {
                assert_eq!((from, record.generation), (self.from, self.generation), "a migration keeps its source");
                // The source aborts a cancelled migration, but it may no longer be there to do so. Once everything has
                // arrived, this may be the last copy, so the switchover goes ahead.
                if record.cancel_requested && self.received.is_none() {
                    self.failure.get_or_insert_with(|| "cancelled".into());
                }
                self.step_before_switchover(core, fx)
            }
            VmOwnershipPhase::SwitchedOver { op, to, .. } if op == self.op && to == me => {
                assert_eq!(record.generation, self.generation.next(), "a switchover raises the generation by one");
                self.step_after_switchover(core, fx, record.generation)
            }
            VmOwnershipPhase::Stopped { .. }
            | VmOwnershipPhase::Running { .. }
            | VmOwnershipPhase::Migrating { .. }
            | VmOwnershipPhase::SwitchedOver { .. } => self.leave(core, fx, "the migration is over"),
        }
    }

    /// Proposes the switchover once everything has arrived.
    fn step_before_switchover(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        if let Some(reason) = self.failure.take() {
            return self.fail(core, fx, reason);
        }

        // The load and the commit overlap, since both are part of the blackout. If the load fails after the commit,
        // the VM is handed back.
        if self.received.is_some() {
            if !self.loading {
                self.loading = true;
                fx.push(VmEffect::LoadDeviceState);
            }
            let incarnation = core.me.incarnation;
            core.propose(fx, VmCommand::Switchover { vm: core.vm, op: self.op, expect: self.generation, incarnation });
        }
        RoleTransition::Stay(VmRole::MigrationTarget(self))
    }

    /// Resumes the guest under the new `generation`, once it is loaded and the view is confirmed.
    fn step_after_switchover(mut self, core: &mut VmCore, fx: &mut Effects, generation: Generation) -> RoleTransition {
        // The guest has not run here, so after a failure the VM is handed back to its source, which is still paused.
        if let Some(reason) = self.failure.take() {
            return self.fail(core, fx, reason);
        }
        let (report, received_at) = self.received.clone().expect("nobody but this core proposes its switchover");
        // The switchover's reply may be old by the time the load ends, and stale state must not start a guest (rule 3).
        if !self.loaded || !core.ensure_confirmed(fx) {
            return RoleTransition::Stay(VmRole::MigrationTarget(self));
        }

        // After a restart, the daemon hands the VM back only if this copy certainly never ran (safety rule 17). So it
        // records that the guest may run before it does.
        if !self.committing_to_run {
            self.committing_to_run = true;
            fx.push(VmEffect::CommitToRun { op: self.op });
        }
        if !self.committed_to_run {
            return RoleTransition::Stay(VmRole::MigrationTarget(self));
        }

        core.resume(fx, generation);
        fx.push(VmEffect::Disconnect { reason: "the guest is running on the target".into() });
        let running = RunningRole::arrived(generation, self.op, report, received_at, self.since);
        RoleTransition::Switch(VmRole::Running(running))
    }

    /// The target failed before its guest could run. Depending on the log, the idle role then aborts the migration or
    /// hands the VM back.
    fn fail(self, core: &mut VmCore, fx: &mut Effects, reason: String) -> RoleTransition {
        core.failed_op = Some((self.op, reason.clone()));
        self.leave(core, fx, &reason)
    }

    fn leave(self, core: &mut VmCore, fx: &mut Effects, reason: &str) -> RoleTransition {
        fx.push(VmEffect::Disconnect { reason: reason.into() });
        core.discard_machine(fx)
    }

    /// The time by which the standby must be ready and its source connected. A connection that is lost later is
    /// reported to the core.
    fn setup_deadline(&self, core: &VmCore) -> Option<Millis> {
        if self.received.is_some() || (self.standby_ready && self.connected) {
            return None;
        }
        Some(self.since + core.timeouts.connect_ms)
    }

    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        if self.failure.is_some() {
            return None;
        }
        self.setup_deadline(core)
    }
}
