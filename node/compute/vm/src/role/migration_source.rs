//! The migration source: sends pre-copy rounds, pauses the guest and hands over, then waits for the log.
//!
//! ```text
//!   Connecting -> Sending <-> Scanning -> ProbingQuorum -> Pausing -> HandingOver -> Deciding
//!                     ^                         | quorum slow
//!                     `-------------------------'
//! ```
//! A warm migration pauses first: `Connecting -> ProbingQuorum -> Pausing -> Sending -> Scanning -> HandingOver`, with
//! one round.
//!
//! From `Pausing` on, the guest resumes here only after a committed abort or hand-back. This copy never runs elsewhere.
//! The migration may end in any stage; `MigrationSourceRole::roll_back` is the only way back.

use alloc::{format, string::String};

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId, Owner},
    operation::MigrationReport,
    vm::{DesiredVmState, VmOwnershipPhase, VmStopCause},
};
use pollux_wire::limits::PAGE_BYTES;

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent, VmRoleActivityKind, VmTimeouts,
    convergence::{self, ConvergenceTracker, PrecopyRoundVerdict},
    events_and_effects::{MigrationProgress, MigrationStage, PrecopyRoundReport},
    replicated_state_view::VmRecordForActor,
    role::{ReleasingRole, RoleTransition, RunningRole, VmRole},
};

/// Maximum number of attempts while the quorum is too slow, with a round between them.
const SLOW_QUORUM_ROUNDS_MAX: u32 = 10;

#[derive(Debug)]
pub(crate) struct MigrationSourceRole {
    op: OpId,
    to: Owner,
    generation: Generation,
    began_at: Millis,
    blackout_budget_ms: u64,
    /// True if the guest is paused from the beginning.
    pause_throughout: bool,
    /// True if the guest may be throttled.
    may_throttle: bool,
    throttle_percent: u8,
    throttle_error: Option<String>,
    stage: MigrationSourceStage,
    convergence: ConvergenceTracker,
    progress: MigrationProgress,
    report: MigrationReport,
    slow_quorum_rounds: u32,
    /// Progress of the current round that has not been reported yet: the part that was sent, and the number of pages
    /// left.
    round_progress: Option<(PrecopyRoundReport, u64)>,
    /// True once a pause was requested: the guest may be paused from here on.
    pause_requested: bool,
    paused: bool,
    /// True while the shell saves the device state; the guest cannot be resumed before that is done.
    handing_over: bool,
    disconnected: bool,
    powered_off: bool,
    exit_reason: Option<String>,
    /// Why the source wants to abort the migration.
    abort_reason: Option<String>,
}

/// The stages of the module's diagram. `ProbingQuorum` measures the current duration of a commit; in `Deciding` the
/// target has, or will have, every byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MigrationSourceStage {
    Connecting { connected: bool },
    Sending { round: u32, delivered: Option<PrecopyRoundReport> },
    Scanning { round: u32, sent: PrecopyRoundReport, pending: Option<u64> },
    ProbingQuorum { round: u32, took_ms: Option<u32> },
    Pausing,
    HandingOver { since: Millis },
    Deciding { since: Millis },
}

impl MigrationSourceRole {
    pub(crate) fn new(op: OpId, to: Owner, generation: Generation, record: &VmRecordForActor, now: Millis) -> Self {
        Self {
            op,
            to,
            generation,
            began_at: now,
            // The longest pause that the user accepts.
            blackout_budget_ms: record.migration_options.map_or(0, |options| u64::from(options.blackout_ms_max)),
            pause_throughout: record.migration_options.is_some_and(|options| options.pause_throughout),
            may_throttle: record.migration_options.is_some_and(|options| options.may_throttle),
            throttle_percent: 0,
            throttle_error: None,
            stage: MigrationSourceStage::Connecting { connected: false },
            convergence: ConvergenceTracker::default(),
            progress: MigrationProgress::default(),
            report: MigrationReport::default(),
            slow_quorum_rounds: 0,
            round_progress: None,
            pause_requested: false,
            paused: false,
            handing_over: false,
            disconnected: false,
            powered_off: false,
            exit_reason: None,
            abort_reason: None,
        }
    }

    pub(crate) fn activity(&self) -> VmRoleActivityKind {
        match self.stage {
            // A warm migration pauses the guest before it copies the memory.
            MigrationSourceStage::Sending { .. } | MigrationSourceStage::Scanning { .. } if self.pause_throughout => {
                VmRoleActivityKind::Suspended
            }
            MigrationSourceStage::Connecting { .. }
            | MigrationSourceStage::Sending { .. }
            | MigrationSourceStage::Scanning { .. }
            | MigrationSourceStage::ProbingQuorum { .. } => VmRoleActivityKind::Running,
            MigrationSourceStage::Pausing | MigrationSourceStage::HandingOver { .. } => VmRoleActivityKind::HandingOver,
            MigrationSourceStage::Deciding { .. } => VmRoleActivityKind::HandedOver,
        }
    }

    /// Records an event of an outgoing migration; the next step acts on it. Results for another stage are ignored.
    pub(crate) fn handle(&mut self, now: Millis, event: VmEvent) {
        match (event, &mut self.stage) {
            (VmEvent::PeerReady, MigrationSourceStage::Connecting { connected }) => *connected = true,
            (VmEvent::RoundDelivered(report), MigrationSourceStage::Sending { delivered, .. }) => {
                *delivered = Some(report)
            }
            (VmEvent::RoundProgress { sent, left_pages }, MigrationSourceStage::Sending { delivered: None, .. }) => {
                self.round_progress = Some((sent, left_pages));
            }
            (VmEvent::DirtyPagesScanned { pending_pages, took_ms }, MigrationSourceStage::Scanning { pending, .. }) => {
                self.convergence.record_scan(took_ms);
                *pending = Some(pending_pages);
            }
            (VmEvent::Paused, _) => self.paused = true,
            // The last pages and the device state are sent. Now the target proposes the switchover, and the log
            // decides.
            (VmEvent::HandedOver, stage) => {
                self.handing_over = false;
                *stage = MigrationSourceStage::Deciding { since: now };
            }
            (VmEvent::HandOverFailed(why), _) => {
                self.handing_over = false;
                self.fail(format!("the source could not hand over: {why}"));
            }
            (VmEvent::PeerRefused(why), _) => self.fail(why),
            (VmEvent::SessionLost(why), _) => self.fail(format!("the connection to the target was lost: {why}")),
            // The migration may still converge at full speed. If it does not, the user is told this reason.
            (VmEvent::ThrottleFailed(why), _) => {
                self.may_throttle = false;
                self.throttle_error = Some(why);
            }
            (VmEvent::GuestOff, _) => self.powered_off = true,
            (VmEvent::MachineExited(why) | VmEvent::GuestFailed(why), _) => self.exit_reason = Some(why),
            _ => {}
        }
    }

    pub(crate) fn on_confirmed(&mut self, read_took_ms: u32) {
        if let MigrationSourceStage::ProbingQuorum { took_ms, .. } = &mut self.stage {
            *took_ms = Some(read_took_ms);
        }
    }

    /// Asks for the migration to be aborted. The first reason is the one that is reported.
    fn fail(&mut self, why: String) {
        self.abort_reason.get_or_insert(why);
    }

    /// Follows the log's decision on an outgoing migration: continues it, waits for the target, takes the guest back,
    /// or discards the local copy.
    pub(crate) fn step(self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        if self.pause_requested && self.paused {
            // The pause has closed the gate, so this only updates the core's record of it.
            core.mark_gate_closed();
        }

        let me = core.me;
        let Some(record) = core.view.vm.clone() else { return self.on_ownership_lost(core, fx) };
        match &record.phase {
            VmOwnershipPhase::Migrating { op, .. } if *op == self.op && record.generation == self.generation => {
                self.drive(core, fx, &record)
            }
            VmOwnershipPhase::SwitchedOver { op, from, .. } if *op == self.op && *from == me => {
                // The switchover is committed. This copy stays paused and intact until the guest runs on the target or
                // is handed back (rule 17).
                assert!(self.paused, "{} switched over to {} while its source was running", core.vm, self.to);
                RoleTransition::Stay(VmRole::MigrationSource(self))
            }
            // This node owns the VM, so the migration was aborted or the target handed the VM back. Even if the next
            // migration has begun, this one ends first.
            VmOwnershipPhase::Running { owner } | VmOwnershipPhase::Migrating { from: owner, .. } if *owner == me => {
                self.roll_back(core, fx, record.generation)
            }
            VmOwnershipPhase::Stopped { .. }
            | VmOwnershipPhase::Running { .. }
            | VmOwnershipPhase::Migrating { .. }
            | VmOwnershipPhase::SwitchedOver { .. } => self.on_ownership_lost(core, fx),
        }
    }

    /// Discards this copy, because the VM has another owner, has stopped or was deleted.
    fn on_ownership_lost(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        self.disconnect(fx, "the migration is over");
        core.discard_machine(fx)
    }

    /// The migration is over and this node owns the VM: aborted (same generation) or handed back (a higher one).
    fn roll_back(mut self, core: &mut VmCore, fx: &mut Effects, generation: Generation) -> RoleTransition {
        self.disconnect(fx, "the migration was aborted");
        if let Some(transition) = self.release_if_stopped(core, generation) {
            return transition;
        }

        // The guest was never paused, and just keeps running. No switchover can have raised the generation.
        if !self.pause_requested {
            let vm = core.vm;
            assert_eq!(generation, self.generation, "{vm} was handed back to a source that was still running it");
            return RoleTransition::Switch(VmRole::Running(RunningRole::after_failed_migration(generation, true)));
        }

        // Operations in progress must end first: QEMU can resume only when it is paused and has finished saving. The
        // quorum must also have confirmed the ownership recently (safety rule 3).
        if self.paused && !self.handing_over && core.ensure_confirmed(fx) {
            core.resume(fx, generation);
            // `false`: the resume is only requested so far, and the running role waits for its result.
            return RoleTransition::Switch(VmRole::Running(RunningRole::after_failed_migration(generation, false)));
        }
        RoleTransition::Stay(VmRole::MigrationSource(self))
    }

    /// Returns the change to the releasing role if the guest has failed or powered itself off.
    fn release_if_stopped(&mut self, core: &VmCore, generation: Generation) -> Option<RoleTransition> {
        if let Some(why) = self.exit_reason.take() {
            return Some(ReleasingRole::enter(generation, VmStopCause::QemuEnded(why)));
        }
        if !self.powered_off {
            return None;
        }
        let cause = match &core.view.vm {
            Some(record) => core.power_off_cause(record),
            None => VmStopCause::GuestPowerOff,
        };
        Some(ReleasingRole::enter_powered_off(generation, cause))
    }

    /// Drives an outgoing migration before its switchover: aborts it if necessary, or else starts its next stage.
    /// Handing over means sending the paused guest's last pages and device state.
    fn drive(mut self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) -> RoleTransition {
        // Once the target has everything, the guest is alive there whatever happens to this machine. If the machine
        // ends at that moment, the result of handing over is still to come.
        let handed_over = matches!(self.stage, MigrationSourceStage::Deciding { .. });
        let result_pending =
            self.handing_over && matches!(self.stage, MigrationSourceStage::HandingOver { .. }) && !self.powered_off;
        let target_may_have_guest = handed_over || result_pending;
        // If the guest has stopped and the target cannot have it, the VM is recorded as stopped.
        if !target_may_have_guest && let Some(transition) = self.release_if_stopped(core, self.generation) {
            self.disconnect(fx, "the guest stopped on the source");
            return transition;
        }

        // If the VM needs a lease, promise to obey it. Without that, it could not restart elsewhere if this host died
        // during the migration.
        core.commit_to_lease(fx, record, self.generation);
        self.check_reasons_to_abort(core, record);

        // With the local machine gone, only the target can have the guest: abort only if it times out.
        if self.exit_reason.is_some() && target_may_have_guest {
            let target_timed_out = self.is_overdue(core) && core.ensure_confirmed(fx);
            // An abort proposed earlier would now destroy the last copy. And the timeout counts only with a quorum,
            // because the target cannot switch over without one.
            if !target_timed_out {
                core.withdraw_proposals(fx, |command| matches!(command, Command::Vm(VmCommand::AbortMigration { .. })));
                return RoleTransition::Stay(VmRole::MigrationSource(self));
            }
        }
        if let Some(reason) = self.abort_reason.clone() {
            // The target's switchover may still win, so a paused guest waits for the log (safety rule 2).
            self.disconnect(fx, &reason);
            core.abort_migration(fx, self.op, self.generation, reason);
            return RoleTransition::Stay(VmRole::MigrationSource(self));
        }

        self.advance(core, fx);
        if self.abort_reason.is_some() {
            // `advance` gave up on the migration. Switching steps this role again, which proposes the abort at once.
            return RoleTransition::Switch(VmRole::MigrationSource(self));
        }
        RoleTransition::Stay(VmRole::MigrationSource(self))
    }

    /// Marks the migration for abort if it is no longer wanted, or the target is late. The caller proposes the abort.
    fn check_reasons_to_abort(&mut self, core: &VmCore, record: &VmRecordForActor) {
        if record.cancel_requested {
            self.fail("cancelled".into());
        } else if matches!(record.desired, DesiredVmState::Stopped { .. }) {
            self.fail("the VM is to be stopped".into());
        } else if core.hung {
            // Its watchdog would not expire again at the target.
            self.fail("the guest hangs".into());
        } else if core.keeps_guests_on_exit {
            // A guest can be kept for the next incarnation only once its migration has ended.
            self.fail("the daemon of the source is being restarted".into());
        }

        if let Some((due, step)) = self.stage_deadline(core)
            && core.now >= due
        {
            self.fail(format!("the target did not {step} in time"));
        }
    }

    /// Continues with the next stage, if this one has ended. A live migration sends rounds, scans for dirty pages after
    /// each, times a quorum read (`ProbingQuorum`), pauses the guest and hands over the rest. A warm migration probes
    /// and pauses first, and then needs only one round.
    fn advance(&mut self, core: &mut VmCore, fx: &mut Effects) {
        match self.stage {
            MigrationSourceStage::Connecting { connected: true } if self.pause_throughout => {
                // Do not pause the guest without a quorum: only an entry could end the pause.
                self.stage = MigrationSourceStage::ProbingQuorum { round: 0, took_ms: None };
                core.start_confirming_read(fx);
            }
            MigrationSourceStage::Connecting { connected: true } => {
                // The read measures the quorum's round trip, which is part of the predicted blackout.
                core.start_confirming_read(fx);
                self.send_round(fx, 1);
            }
            MigrationSourceStage::Sending { round, delivered: Some(report) } => {
                self.add_to_totals(report);
                fx.push(VmEffect::ScanDirtyPages);
                self.stage = MigrationSourceStage::Scanning { round, sent: report, pending: None };
            }
            // The paused guest has written nothing: the few pages that its devices may have written go with the rest.
            MigrationSourceStage::Scanning { pending: Some(_), .. } if self.pause_throughout => {
                self.report_progress(fx, MigrationStage::SwitchingOver);
                self.hand_over(core, fx);
            }
            MigrationSourceStage::Scanning { round, sent, pending: Some(pending) } => {
                self.evaluate_round(core, fx, round, sent, pending)
            }
            MigrationSourceStage::ProbingQuorum { round, took_ms: Some(took_ms) } => {
                self.on_quorum_probed(core, fx, round, took_ms)
            }
            MigrationSourceStage::Pausing if self.paused && self.pause_throughout => self.send_round(fx, 1),
            MigrationSourceStage::Pausing if self.paused => self.hand_over(core, fx),
            MigrationSourceStage::Sending { delivered: None, .. } => self.report_round(fx),
            MigrationSourceStage::Connecting { .. }
            | MigrationSourceStage::Scanning { .. }
            | MigrationSourceStage::Pausing
            | MigrationSourceStage::HandingOver { .. } => {}
            // Nothing to do, unless the read was abandoned when the leader was lost.
            MigrationSourceStage::ProbingQuorum { took_ms: None, .. } => core.start_confirming_read(fx),
            MigrationSourceStage::Deciding { .. } => self.report_progress(fx, MigrationStage::Deciding),
        }
    }

    /// Pauses the guest. From here on, it resumes on this node only once the log records an abort or a hand-back.
    fn pause(&mut self, core: &mut VmCore, fx: &mut Effects, phase: MigrationStage) {
        self.stage = MigrationSourceStage::Pausing;
        self.pause_requested = true;
        self.report_progress(fx, phase);
        // A slow guest would take longer to stop; and if it comes back, it needs its full speed.
        core.throttle(fx, 0);
        fx.push(VmEffect::Pause);
    }

    fn hand_over(&mut self, core: &VmCore, fx: &mut Effects) {
        self.handing_over = true;
        self.stage = MigrationSourceStage::HandingOver { since: core.now };
        fx.push(VmEffect::SendFinalState { report: self.report.clone() });
    }

    fn send_round(&mut self, fx: &mut Effects, round: u32) {
        self.stage = MigrationSourceStage::Sending { round, delivered: None };
        self.round_progress = None;
        self.report.rounds = round;
        self.progress.round = round;
        self.report_progress(fx, MigrationStage::Copying);
        fx.push(VmEffect::SendRound { round });
    }

    /// Reports the progress of the current round. The totals follow when it has arrived.
    fn report_round(&mut self, fx: &mut Effects) {
        let Some((sent, left_pages)) = self.round_progress.take() else { return };
        self.progress.memory_bytes = (self.report.pages + sent.pages) * PAGE_BYTES as u64;
        self.progress.wire_bytes = self.report.wire_bytes + sent.wire_bytes;
        self.progress.pending_pages = left_pages;
        // Zero pages cost almost nothing to send, and would make the link look faster than it is.
        let nonzero_bytes = sent.pages.saturating_sub(sent.zero_pages) * PAGE_BYTES as u64;
        self.progress.bytes_per_s = (nonzero_bytes * 1000).checked_div(sent.took_ms).unwrap_or(0);
        self.report_progress(fx, MigrationStage::Copying);
    }

    fn add_to_totals(&mut self, sent: PrecopyRoundReport) {
        self.report.pages += sent.pages;
        self.report.zero_pages += sent.zero_pages;
        self.report.wire_bytes += sent.wire_bytes;
        self.progress.memory_bytes = self.report.pages * PAGE_BYTES as u64;
        self.progress.wire_bytes = self.report.wire_bytes;
    }

    /// Decides after a round, with `pending` pages dirty again: switch over, send another round, throttle or give up.
    fn evaluate_round(
        &mut self,
        core: &mut VmCore,
        fx: &mut Effects,
        round: u32,
        sent: PrecopyRoundReport,
        pending: u64,
    ) {
        // The guest stays paused while the switchover commits. The last quorum read estimates how long that takes.
        let commit_ms = u64::from(core.last_read_ms);
        let stall_limit = convergence::stall_limit(self.may_throttle, self.throttle_percent);
        let verdict =
            self.convergence.after_round(round, sent, pending, commit_ms, self.blackout_budget_ms, stall_limit);

        self.progress.pending_pages = pending;
        self.progress.dirty_pages_per_s = self.convergence.dirty_pages_per_s();
        self.progress.bytes_per_s = self.convergence.bytes_per_s();
        self.progress.predicted_blackout_ms = self.convergence.blackout_ms(pending, commit_ms);

        match verdict {
            PrecopyRoundVerdict::SwitchOver => {
                // Time a fresh read before pausing: with a slow or missing quorum, the pause would exceed its limit.
                self.stage = MigrationSourceStage::ProbingQuorum { round, took_ms: None };
                self.report_progress(fx, MigrationStage::Copying);
                core.start_confirming_read(fx);
            }
            PrecopyRoundVerdict::AnotherRound => self.send_round(fx, round + 1),
            PrecopyRoundVerdict::TooLarge(why) => self.fail(why),
            PrecopyRoundVerdict::Stalled(why) => {
                // The guest dirties memory about as fast as it is sent. Slow it down one more step, if that is allowed.
                if self.may_throttle
                    && let Some(percent) = convergence::next_throttle_step(self.throttle_percent)
                {
                    self.throttle_percent = percent;
                    self.progress.throttle_percent = percent;
                    self.report.throttle_percent = percent;
                    core.throttle(fx, percent);
                    self.send_round(fx, round + 1);
                } else {
                    self.fail(self.stall_advice(&why));
                }
            }
        }
    }

    /// Why the migration does not converge, with a remedy.
    fn stall_advice(&self, why: &str) -> String {
        let predicted = self.progress.predicted_blackout_ms;
        // Throttling was allowed but failed, so that failure is reported instead of a suggestion to allow it.
        if let Some(refused) = &self.throttle_error {
            return format!("{why}; {refused}");
        }
        match self.throttle_percent {
            0 => format!(
                "{why}; try again when the guest is less busy, or use --max-blackout {predicted}ms or --allow-throttle"
            ),
            percent => format!(
                "{why}, although it was throttled by {percent} %; try again when it is less busy, or use \
                 --max-blackout {predicted}ms"
            ),
        }
    }

    /// Pauses the guest if the quorum is fast enough: the guest stays paused while the switchover is committed.
    fn on_quorum_probed(&mut self, core: &mut VmCore, fx: &mut Effects, round: u32, took_ms: u32) {
        // A warm migration is paused for the whole copy, so any quorum is fast enough.
        if self.pause_throughout {
            return self.pause(core, fx, MigrationStage::Copying);
        }
        if u64::from(took_ms) <= convergence::commit_ms_max(self.blackout_budget_ms) {
            return self.pause(core, fx, MigrationStage::SwitchingOver);
        }

        // The delay may pass. Another round keeps the target's copy fresh until the next probe.
        self.slow_quorum_rounds += 1;
        if self.slow_quorum_rounds > SLOW_QUORUM_ROUNDS_MAX {
            self.fail(format!(
                "the cluster takes {took_ms} ms to commit, more than a quarter of the {} ms of blackout allowed",
                self.blackout_budget_ms
            ));
        } else {
            self.send_round(fx, round + 1);
        }
    }

    fn report_progress(&mut self, fx: &mut Effects, phase: MigrationStage) {
        self.progress.phase = phase;
        fx.push(VmEffect::MigrationProgress(self.progress));
    }

    fn disconnect(&mut self, fx: &mut Effects, reason: &str) {
        if !self.disconnected {
            self.disconnected = true;
            fx.push(VmEffect::Disconnect { reason: reason.into() });
        }
    }

    fn is_overdue(&self, core: &VmCore) -> bool {
        self.stage_deadline(core).is_some_and(|(due, _)| core.now >= due)
    }

    /// The deadline of this stage, with the step that the target must complete by then.
    fn stage_deadline(&self, core: &VmCore) -> Option<(Millis, &'static str)> {
        let VmTimeouts { connect_ms, switchover_ms, .. } = core.timeouts;
        match self.stage {
            MigrationSourceStage::Connecting { connected: false } => Some((self.began_at + connect_ms, "get ready")),
            // With the local machine gone, an abort would resume nothing. And a target without a leader cannot report
            // anything, so its time starts again with each leader.
            MigrationSourceStage::Deciding { since } if self.exit_reason.is_some() => {
                Some((since.max(core.leader_changed_at) + switchover_ms, "take over"))
            }
            MigrationSourceStage::Deciding { since } => Some((since + switchover_ms, "take over")),
            // Sending the last pages may itself take the whole allowed pause.
            MigrationSourceStage::HandingOver { since } => {
                Some((since + switchover_ms + self.blackout_budget_ms, "receive the last pages"))
            }
            // A round has no fixed duration, and the other stages do not wait for the target.
            MigrationSourceStage::Connecting { .. }
            | MigrationSourceStage::Sending { .. }
            | MigrationSourceStage::Scanning { .. }
            | MigrationSourceStage::ProbingQuorum { .. }
            | MigrationSourceStage::Pausing => None,
        }
    }

    pub(crate) fn deadline(&self, core: &VmCore) -> Option<Millis> {
        // An abort is proposed at once, unless the local machine is gone: then it waits for the deadline.
        if self.abort_reason.is_some() && self.exit_reason.is_none() {
            return None;
        }
        self.stage_deadline(core).map(|(due, _)| due)
    }
}
