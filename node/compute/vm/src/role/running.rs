//! The role of the node that runs the guest.

use alloc::{format, string::String};

use pollux_state::{
    VmCommand,
    id::{Generation, OpId},
    operation::MigrationReport,
    vm::{DesiredVmState, VmOwnershipPhase, VmStopCause},
};

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent, VmRoleActivityKind,
    replicated_state_view::VmRecordForActor,
    role::{
        KeptGuestRole, MigrationSourceRole, ReleasingRole, RoleTransition, SecondaryRole, VmRole,
        lockstep_primary::{self, PrimaryPairing},
    },
};

/// Delay before the power button is pressed again, in milliseconds: a guest that is still booting may miss it.
const POWER_BUTTON_RETRY_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(crate) struct RunningRole {
    generation: Generation,
    /// The last resume has succeeded. Stays true during a later pause, until the next resume is requested.
    resumed: bool,
    /// The result of the last resume is known.
    resume_answered: bool,
    /// The guest has run here: even if resuming it fails, no older copy may run.
    has_run: bool,
    /// The guest is new here, and the bridges have to learn that.
    must_announce_nics: bool,
    /// The incoming migration, whose completion must be reported.
    arrival: Option<MigrationArrival>,
    /// The time at which the power button was last pressed, if a stop is in progress.
    button_pressed_at: Option<Millis>,
    powered_off: bool,
    exit_reason: Option<String>,
    /// The reason why it could not be resumed, if it certainly did not run.
    resume_error: Option<String>,
    /// True if the cause of `resume_error` is an outage of shared storage.
    awaits_storage: bool,
    pairing: PrimaryPairing,
    /// The time at which it was handed to its secondary.
    handed_off_at: Option<Millis>,
    /// Set while the guest waits to be resumed: its lease has expired, a resume has failed and is retried, or it could
    /// not be kept.
    lease_pause: Option<ExpiredLeasePause>,
    /// The deadline for retrying the resume. Set if there is no other copy and the guest has not run here yet.
    resume_deadline: Option<Millis>,
    /// The earliest time for the next attempt.
    retry_at: Option<Millis>,
    /// It resumes from a lockstep epoch. Until it has run here, only this incarnation can roll its disks back to that
    /// epoch.
    resumes_from_epoch: bool,
    /// It came with a pair, which may end before it runs.
    promoted: bool,
}

/// A guest without a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpiredLeasePause {
    /// It is being paused.
    Pausing,
    /// It is paused until the log confirms that it still belongs to this node.
    Paused,
}

#[derive(Debug)]
struct MigrationArrival {
    op: OpId,
    report: MigrationReport,
    /// The time at which the last byte arrived, until the rest of the pause has been measured.
    received_at: Option<Millis>,
    began_at: Millis,
}

impl RunningRole {
    /// Freshly booted.
    pub(crate) fn started(generation: Generation) -> Self {
        Self { generation, ..Self::default() }
    }

    /// Arrived by a migration that has targeted this node since `began_at`.
    pub(crate) fn arrived(
        generation: Generation,
        op: OpId,
        report: MigrationReport,
        received: Millis,
        began_at: Millis,
    ) -> Self {
        let arrival = Some(MigrationArrival { op, report, received_at: Some(received), began_at });
        Self { must_announce_nics: true, arrival, ..Self::started(generation) }
    }

    /// This node was the successor and is now the primary. The resume is retried until `resume_deadline` only if no
    /// node can take over.
    pub(super) fn in_lockstep(
        self,
        pairing: PrimaryPairing,
        resume_deadline: Millis,
        resumes_from_epoch: bool,
    ) -> Self {
        Self { pairing, resume_deadline: Some(resume_deadline), resumes_from_epoch, promoted: true, ..self }
    }

    /// Paused here; it is resumed once the log confirms that it may run.
    pub(crate) fn paused(generation: Generation) -> Self {
        Self {
            resumed: true,
            lease_pause: Some(ExpiredLeasePause::Paused),
            retry_at: Some(0),
            ..Self::after_failed_migration(generation, false)
        }
    }

    /// Kept by the previous incarnation. Its resources may be unavailable until `resume_deadline`, as other hosts may
    /// have restarted too.
    pub(crate) fn restored(generation: Generation, resume_deadline: Millis) -> Self {
        Self { resume_deadline: Some(resume_deadline), must_announce_nics: true, ..Self::started(generation) }
    }

    /// Taken over from an unresponsive primary. Its disks may not be ready until `resume_deadline`: writes after the
    /// last epoch must be undone, and other hosts may just have died.
    pub(crate) fn taken_over(generation: Generation, resume_deadline: Millis) -> Self {
        Self { resumes_from_epoch: true, ..Self::restored(generation, resume_deadline) }
    }

    /// Continues here after a failed migration; `resumed`: it was never paused.
    pub(crate) fn after_failed_migration(generation: Generation, resumed: bool) -> Self {
        Self { resumed, has_run: true, must_announce_nics: !resumed, ..Self::started(generation) }
    }

    /// True while the guest is paused, not yet resumed on its new host, or slowed down for a memory copy.
    pub(crate) fn is_stalled(&self) -> bool {
        // The NICs are announced as soon as the guest has resumed, so a pending announcement means that it has not.
        self.must_announce_nics || self.lease_pause.is_some() || self.pairing.is_copying()
    }

    pub(crate) fn activity(&self) -> VmRoleActivityKind {
        match (self.lease_pause, self.resumed) {
            // The guest is paused until the next attempt to resume it, not for lack of a lease.
            (Some(_), _) if self.retry_at.is_some() => VmRoleActivityKind::Resuming,
            (Some(_), _) => VmRoleActivityKind::WaitingForLease,
            (None, true) => self.pairing.activity().unwrap_or(VmRoleActivityKind::Running),
            (None, false) => VmRoleActivityKind::Resuming,
        }
    }

    /// Records an event of the local guest; the next step acts on it. A failed resume sets `resume_error` only if the
    /// guest certainly executed nothing, because only then may it be retried or an older copy continue.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events do not apply to a running guest")]
    pub(crate) fn handle(&mut self, event: VmEvent) {
        self.pairing.handle(&event);
        match event {
            VmEvent::Resumed => {
                self.resumed = true;
                self.resume_answered = true;
                self.has_run = true;
            }
            VmEvent::NotResumed(reason) => {
                self.resume_error = Some(reason);
                self.resume_answered = true;
            }
            VmEvent::StorageUnavailable(reason) => {
                self.resume_error = Some(reason);
                self.resume_answered = true;
                self.awaits_storage = true;
            }
            VmEvent::NeverRan(reason) => {
                self.resume_error = Some(reason);
                self.resume_answered = true;
                // The machine has exited, so nothing is left to try again with.
                self.resume_deadline = None;
            }
            // The guest may have run, so this is an exit, and no older copy gets the VM back.
            VmEvent::ResumeUnknown(reason) => {
                self.exit_reason = Some(reason);
                self.resume_answered = true;
            }
            VmEvent::GuestOff => self.powered_off = true,
            // This role requests a pause only when the lease has expired.
            VmEvent::Paused if self.lease_pause.is_some() => self.lease_pause = Some(ExpiredLeasePause::Paused),
            VmEvent::MachineExited(reason) | VmEvent::GuestFailed(reason) => self.exit_reason = Some(reason),
            _ => {}
        }
    }

    /// The time at which the role must step without an event: to retry a resume, to press the power button again, or to
    /// stop waiting for the secondary's takeover.
    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        if self.retry_at.is_some() {
            return self.retry_at;
        }
        if let Some(pressed_at) = self.button_pressed_at {
            return Some(pressed_at + POWER_BUTTON_RETRY_MS);
        }
        self.handed_off_at.map(|at| lockstep_primary::takeover_deadline(core, at))
    }

    /// Decides what happens to the guest that this node runs. This part covers the ways to lose it: another owner, a
    /// failed resume, a failed machine or an exiting daemon. `exit_reason` is set if the machine or its guest has
    /// failed; `core.keeps_guests_on_exit` means that the daemon keeps its guests for its next incarnation.
    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        // A change of the pair raises the generation, which must not be mistaken for a loss of ownership below.
        self.follow_generation(core);
        let Some(record) = core.record_if_owned(self.generation).cloned() else {
            return self.on_ownership_lost(core, fx);
        };
        if let Some(reason) = self.resume_error.take()
            && let Some(transition) = self.on_resume_failed(core, fx, &record, reason)
        {
            return transition;
        }

        let is_protected = record.protecting_pair().is_some();
        // The exiting daemon offered the guest to its secondary, which did not take over in time or was lost. A healthy
        // guest is then kept for the next incarnation instead.
        let handoff_failed = core.handoff_timed_out || (core.exiting && self.handed_off_at.is_some() && !is_protected);
        if handoff_failed && core.keeps_guests_on_exit && self.resumed && self.is_intact() {
            return RoleTransition::Switch(VmRole::KeptGuest(KeptGuestRole::running(self.generation)));
        }

        // If the machine has failed or the daemon exits, ask the secondary to take over, and wait a limited time for
        // that. A guest that has powered itself off is stopped, not continued on its secondary.
        if is_protected
            && !self.powered_off
            && let Some(reason) = self.handoff_reason(core)
            && self.hand_off(core, fx, reason)
        {
            return RoleTransition::Stay(VmRole::Running(self));
        }

        if self.exit_reason.is_some() && is_protected && core.keeps_guests_on_exit && core.exiting && !core.hung {
            // Its secondary has the last copy, which a release would throw away. This daemon exits, and the next one
            // waits for the takeover. A hung guest is excepted: it hangs in that copy, too.
            return core.discard_machine(fx);
        }
        if self.exit_reason.is_some() && !is_protected && core.has_pending_proposal(lockstep_primary::is_paired_command)
        {
            // `ActivatePair` is in flight. If it commits, the secondary may continue the guest, so the VM is not
            // released yet (safety rule 8).
            core.close_gate(fx);
            return RoleTransition::Stay(VmRole::Running(self));
        }
        // Record the failed guest as stopped, unless it has just migrated here and its source may still get it back.
        if !self.may_be_handed_back(&record)
            && let Some(reason) = self.exit_reason.take()
        {
            return ReleasingRole::enter(self.generation, VmStopCause::QemuEnded(reason));
        }

        self.step_live_guest(core, fx, &record)
    }

    /// The rest of a step, once it is settled that the guest neither goes to its secondary nor is released as exited.
    /// `core.keeps_guests_on_exit` means that the daemon is exiting and keeps its guests. Here, a guest is kept only
    /// once it is neither migrating nor paired.
    fn step_live_guest(mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) -> RoleTransition {
        let is_paused = self.lease_pause == Some(ExpiredLeasePause::Paused);
        // A guest that is already paused is kept as it is, unless it was taken over and has not run yet: the next
        // incarnation could not roll the disks back to the epoch.
        let needs_disk_rollback = self.resumes_from_epoch && !self.has_run;
        if core.keeps_guests_on_exit && is_paused && !needs_disk_rollback && self.is_standalone(record) {
            return RoleTransition::Switch(VmRole::KeptGuest(KeptGuestRole::paused(self.generation)));
        }
        // A lost secondary stays the gateway until the pair ends, and the guest cannot resume without one.
        if self.promoted && !self.has_run && self.retry_at.is_some() {
            self.pairing.end_if_lost(core, fx, record, self.generation);
        }
        // Nothing below happens while the guest is paused for lack of a lease, or waits for another attempt to resume
        // it. A guest that is off needs neither.
        if !self.powered_off && self.pause_without_lease(core, fx) {
            return RoleTransition::Stay(VmRole::Running(self));
        }

        // Tell the network where the guest's NICs are, after a move or a pause.
        if self.resumed && self.must_announce_nics {
            self.must_announce_nics = false;
            fx.push(VmEffect::AnnounceNics);
        }
        // If the guest came by a migration, tell the log once it runs here.
        self.report_arrival(core, fx, record);
        // Not before the guest runs: after a takeover, `CommitToLease` lets the former primary discard its copy.
        if self.resumed {
            self.pairing.reconcile(core, fx, record, self.generation);
            core.commit_to_lease(fx, record, self.generation);
        }

        if self.powered_off {
            return ReleasingRole::enter_powered_off(self.generation, core.power_off_cause(record));
        }
        if core.keeps_guests_on_exit && self.resumed && self.is_standalone(record) {
            return RoleTransition::Switch(VmRole::KeptGuest(KeptGuestRole::running(self.generation)));
        }
        match record.desired {
            // If a secondary takes over when this daemon exits, the guest need not stop.
            DesiredVmState::Running if !core.powering_off || record.protecting_pair().is_some() => {
                self.button_pressed_at = None;
            }
            DesiredVmState::Stopped { force: true } => {
                return ReleasingRole::enter(self.generation, VmStopCause::Operator);
            }
            // An orderly stop was requested, or the daemon is powering its guests off before it exits.
            DesiredVmState::Running | DesiredVmState::Stopped { force: false } => self.press_power_button(core, fx),
        }

        // The log has begun a migration, and this node becomes its source once the guest runs.
        if let VmOwnershipPhase::Migrating { op, to, .. } = record.phase
            && self.resumed
            // Output held for a secondary is released before the migration.
            && self.pairing.is_unpaired()
        {
            let bandwidth = record.migration_options.and_then(|options| options.bandwidth);
            fx.push(VmEffect::Connect { op, to, generation: self.generation, bandwidth });
            let source = MigrationSourceRole::new(op, to, self.generation, record, core.now);
            return RoleTransition::Switch(VmRole::MigrationSource(source));
        }
        RoleTransition::Stay(VmRole::Running(self))
    }

    /// True if the guest has neither failed nor powered itself off.
    fn is_intact(&self) -> bool {
        self.exit_reason.is_none() && !self.powered_off
    }

    /// True if the guest is neither migrating nor paired, and no output waits for a secondary.
    fn is_standalone(&self, record: &VmRecordForActor) -> bool {
        matches!(record.phase, VmOwnershipPhase::Running { .. }) && record.pair.is_none() && self.pairing.is_unpaired()
    }

    /// True while the first resume after a migration has no result. If the guest did not run, its source still has a
    /// complete copy, which a release would throw away (safety rule 17).
    fn may_be_handed_back(&self, record: &VmRecordForActor) -> bool {
        let is_arriving = self.arrival.is_some() && matches!(record.phase, VmOwnershipPhase::SwitchedOver { .. });
        is_arriving && !self.resume_answered && !self.has_run
    }

    /// The reason why the guest cannot continue on this node, or `None` if it can.
    fn handoff_reason(&self, core: &VmCore) -> Option<String> {
        match &self.exit_reason {
            Some(reason) => Some(reason.clone()),
            None if core.exiting => Some("the daemon of its node is shutting down".into()),
            None => None,
        }
    }

    /// Presses the power button once the guest runs, and again every [`POWER_BUTTON_RETRY_MS`].
    fn press_power_button(&mut self, core: &VmCore, fx: &mut Effects) {
        if self.resumed && self.button_pressed_at.is_none_or(|at| core.now >= at + POWER_BUTTON_RETRY_MS) {
            self.button_pressed_at = Some(core.now);
            fx.push(VmEffect::PowerButton);
        }
    }

    /// Handles a failed resume: hands the guest back to its source, retries later, or treats it as stopped. Returns
    /// `None` if the role stays.
    fn on_resume_failed(
        &mut self,
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        reason: String,
    ) -> Option<RoleTransition> {
        // The guest has just migrated here, and has never run on this node.
        if let VmOwnershipPhase::SwitchedOver { op, .. } = &record.phase
            && self.arrival.is_some()
            && !self.has_run
        {
            // The source still has its copy, and nothing newer has run: the VM is handed back after local cleanup.
            core.failed_op = Some((*op, format!("the target could not resume the guest: {reason}")));
            return Some(core.discard_machine(fx));
        }

        // The guest could not boot without its storage either, so it keeps its memory however long the outage lasts.
        if core::mem::take(&mut self.awaits_storage)
            && let Some(deadline) = &mut self.resume_deadline
        {
            *deadline = core.now + 2 * core.timeouts.take_over_ms;
        }

        // Retrying is for the last copy. A secondary with the same guest takes over instead, unless it is a gateway: the
        // resume may then have failed because that secondary has died.
        let hands_off = self.promoted && record.protecting_pair().is_some() && !record.has_shared_volume;
        if !self.has_run && !hands_off && self.resume_deadline.is_some_and(|until| core.now < until) {
            // This state makes `pause_without_lease` resume the guest at `retry_at`, after a fresh confirmation.
            self.lease_pause = Some(ExpiredLeasePause::Paused);
            self.retry_at = Some(core.now + core.timeouts.start_backoff_ms);
        } else {
            // The caller treats this like a failed machine: the secondary takes over, or the VM is recorded as stopped.
            self.exit_reason.get_or_insert(reason);
        }
        None
    }

    /// Hands the guest to its secondary, once. True while the secondary may still report its takeover.
    fn hand_off(&mut self, core: &mut VmCore, fx: &mut Effects, reason: String) -> bool {
        // The secondary continues from its last epoch, so no later output of this guest may leave.
        let since = *self.handed_off_at.get_or_insert_with(|| {
            core.close_gate(fx);
            fx.push(VmEffect::HandOff { reason });
            core.now
        });
        core.now < lockstep_primary::takeover_deadline(core, since)
    }

    /// Adopts a higher generation that still belongs to this guest.
    fn follow_generation(&mut self, core: &mut VmCore) {
        // Only a guest that has run here, or came here with its pair (`promoted`), can have a pair that changes.
        let may_have_pair = self.resumed || self.has_run || self.promoted;
        if may_have_pair
            && let Some(record) = &core.view.vm
            && record.is_owned_by(core.me)
            && record.generation > self.generation
        {
            // No other node owned it in between, or this node would have released it: only its pair has changed.
            self.generation = record.generation;
            core.advance_generation(self.generation);
        }
    }

    /// After an incoming migration, completes its measurements and proposes `CompleteMigration`: the guest runs on its
    /// new host.
    fn report_arrival(&mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) {
        if self.resumed
            && let Some(arrival) = &mut self.arrival
            && let Some(received) = arrival.received_at.take()
        {
            // The source measured the pause only up to its last byte.
            let loading_ms = u32::try_from(core.now - received).unwrap_or(u32::MAX);
            arrival.report.pause_ms = arrival.report.pause_ms.saturating_add(loading_ms);
            arrival.report.total_ms = core.now - arrival.began_at;
        }

        // An ordinary migration shows in the phase. One in lockstep stays `Running`, with this node as its successor.
        let arriving = if let VmOwnershipPhase::SwitchedOver { op, .. } = record.phase {
            Some(op)
        } else {
            record.promotion_of(core.me)
        };
        match (arriving, &self.arrival) {
            (Some(op), Some(arrival)) => {
                assert_eq!(op, arrival.op, "{} arrived by another migration", core.vm);
                if self.resumed {
                    // Only once the guest runs: this entry lets the source discard its copy (safety rule 17).
                    let report = arrival.report.clone();
                    core.propose(fx, VmCommand::CompleteMigration { vm: core.vm, op, expect: self.generation, report });
                }
            }
            (Some(op), None) => panic!("{} runs here but arrives by {op}", core.vm),
            // The arrival is committed, or there was none.
            (None, _) => self.arrival = None,
        }
    }

    /// This incarnation no longer owns the VM, so its copy is discarded, with two exceptions. After a lockstep
    /// migration it may become the secondary's. After a takeover it is kept until the guest runs on the new owner
    /// (safety rule 17).
    fn on_ownership_lost(self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        // In a planned migration of a lockstep VM, this node may stay in the pair as the secondary.
        if let Some(transition) = self.on_pair_changed(core, fx) {
            return transition;
        }

        let Some(record) = &core.view.vm else { return core.discard_machine(fx) };
        let was_taken_over =
            record.takeover_from(core.me.node).is_some_and(|takeover| takeover.previous_owner == core.me);
        // The copy is a fallback only after a takeover from this very incarnation, and only if its guest was running
        // here and has neither failed nor powered off.
        if !was_taken_over || !self.resumed || !self.is_intact() {
            return core.discard_machine(fx);
        }

        // The takeover has a generation of its own, so the guest last ran here under the one before.
        let generation = Generation(record.generation.0.saturating_sub(1));
        core.close_gate(fx);
        fx.push(VmEffect::Disconnect { reason: "the secondary has taken over".into() });
        // A guest that is not certainly paused yet is paused by the next role.
        let kept = match self.lease_pause {
            Some(ExpiredLeasePause::Paused) => KeptGuestRole::paused(generation),
            Some(ExpiredLeasePause::Pausing) | None => KeptGuestRole::running(generation),
        };
        RoleTransition::Switch(VmRole::KeptGuest(kept))
    }

    /// The successor that this node proposed has become the owner. This node becomes its secondary if the new pair
    /// names it and its copy is still of use. Returns `None` if the VM was lost in another way.
    fn on_pair_changed(&self, core: &mut VmCore, fx: &mut Effects) -> Option<RoleTransition> {
        // Unless this node has proposed a new pair (`PromoteSuccessor`), the loss of ownership has another cause.
        if !self.pairing.may_have_new_pair() {
            return None;
        }
        let record = core.view.vm.as_ref()?;
        let from = record.phase.owner()?;
        let pair = record.protecting_pair()?.clone();
        let generation = record.generation;

        core.close_gate(fx);
        // The paused guest's memory becomes the secondary's copy. That needs a healthy guest that was not given up for
        // a takeover, and a daemon that stays.
        let can_be_secondary = self.is_intact() && self.handed_off_at.is_none() && !core.exiting;
        if pair.secondary == core.me && can_be_secondary {
            fx.push(VmEffect::Demote { op: pair.op, from, generation });
            return Some(RoleTransition::Switch(VmRole::Secondary(SecondaryRole::demoted(pair.op, core.now))));
        }
        // Tell the other nodes that this departure is planned, so that they do not take it for a failure.
        fx.push(VmEffect::LeavePair);
        Some(core.discard_machine(fx))
    }

    /// Pauses a guest without a lease, and resumes it when the log confirms that it still belongs to this node:
    /// restarting a network switch then costs a pause, not a reboot (safety rule 6). Also retries a failed resume.
    /// Returns `true` while the guest is paused, or is being paused.
    fn pause_without_lease(&mut self, core: &mut VmCore, fx: &mut Effects) -> bool {
        let needs_lease = core.record_if_owned(self.generation).is_some_and(VmRecordForActor::needs_lease);
        match self.lease_pause {
            // The kernel fence expires with the lease. An unfinished copy to a secondary is abandoned for the pause.
            None if self.resumed && core.is_fenced() && needs_lease => {
                self.pairing.abandon_initial_copy(fx);
                fx.push(VmEffect::Pause);
                self.lease_pause = Some(ExpiredLeasePause::Pausing);
                true
            }
            None => false,
            Some(ExpiredLeasePause::Pausing) => true,
            Some(ExpiredLeasePause::Paused) => {
                // The pause has closed the gate, so this only updates the core's record of it.
                core.mark_gate_closed();
                if core.has_pending_proposal(lockstep_primary::is_paired_command) {
                    // The log is deciding whether a secondary protects it, and under which generation it runs.
                    return true;
                }
                // Stay paused if the daemon is exiting, a failed resume is not due for its retry, or the quorum has not
                // confirmed the ownership yet (safety rule 3).
                let is_too_early = self.retry_at.is_some_and(|at| core.now < at);
                if core.exiting || is_too_early || !core.ensure_confirmed(fx) {
                    return true;
                }

                self.retry_at = None;
                core.resume(fx, self.generation);
                self.lease_pause = None;
                // The resume's result comes as an event. After it, the guest's NICs are announced to the network again.
                self.resumed = false;
                self.resume_answered = false;
                self.must_announce_nics = true;
                false
            }
        }
    }
}
