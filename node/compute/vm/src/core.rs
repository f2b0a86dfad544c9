//! The VM state machine: its state, event handling, and the invariants checked after every step.

use alloc::{string::String, vec, vec::Vec};
use core::mem;

use pollux_state::{
    ApplyOutcome, Command, VmCommand,
    failure_detector::DOWN_AFTER_MS,
    id::{Generation, OpId, Owner, VmId},
    limits::{LOST_AFTER_MS, PAIR_FENCE_MS},
    text_sanitizing::sanitize,
    vm::{DesiredVmState, TakeoverAwaitingLease, VmOwnershipPhase, VmStopCause},
};

use crate::{
    Millis, VmRoleActivityKind,
    events_and_effects::{Effects, VmEffect, VmEffectTicket, VmEvent},
    replicated_state_view::{VmRecordForActor, VmReplicatedState},
    role::{DestroyingMachineRole, IdleRole, RoleTransition, VmRole},
};

/// Minimum time between a refused proposal and the next one, in milliseconds; the view must have caught up, too. Every
/// proposal is an entry in everybody's log.
const REFUSAL_BACKOFF_MS: u64 = 500;
/// Maximum number of role changes for one event; more would be a defect.
const TRANSITIONS_MAX: usize = 8;
/// Time for a guest to finish powering off after the shutdown that asked for it has ended, in milliseconds. A later
/// power-off counts as the guest's own decision.
const LATE_POWER_OFF_MS: u64 = 600_000;

/// Timeouts for waiting on other nodes. They only decide when those count as lost; none lets a guest run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VmTimeouts {
    /// For the target to be ready, and for the source to connect, in milliseconds.
    pub connect_ms: u64,
    /// How long a confirmation stays valid, in milliseconds from the request. Longer than one read attempt (1 s), and
    /// shorter than it takes to declare this node lost.
    pub confirmation_ttl_ms: u64,
    /// Time from handing over until the source proposes to abort, in milliseconds.
    pub switchover_ms: u64,
    /// Delay after the first failed start, in milliseconds; doubled after each further one.
    pub start_backoff_ms: u64,
    /// Maximum of that delay, in milliseconds.
    pub start_backoff_ms_max: u64,
    /// Time after its last acknowledged epoch before which a secondary proposes no takeover, in milliseconds: until
    /// then the owner's kernel may let frames pass (safety rule 11).
    pub pair_fence_ms: u64,
    /// Time for the owner of a new pair to connect to its secondary, in milliseconds; after that the secondary takes
    /// over.
    pub pair_connect_ms: u64,
    /// How long a kept guest waits for resources such as its disks, in milliseconds, before it is rebooted.
    pub kept_guest_ms: u64,
    /// How long a secondary has to take over a guest lost here, in milliseconds, before it is rebooted.
    pub take_over_ms: u64,
    /// Maximum time for which a VM lets others of higher priority start before it, in milliseconds.
    pub priority_wait_ms: u64,
    /// How long a guest must have run unstalled before a watchdog expiry counts, in milliseconds: longer than most
    /// watchdog periods.
    pub watchdog_grace_ms: u64,
}

impl VmTimeouts {
    /// The limits for real hosts.
    pub const DEFAULT: Self = Self {
        connect_ms: 60_000,
        confirmation_ttl_ms: 1_100,
        switchover_ms: 5_000,
        start_backoff_ms: 1_000,
        start_backoff_ms_max: 60_000,
        pair_fence_ms: 2 * PAIR_FENCE_MS,
        pair_connect_ms: 1_000,
        kept_guest_ms: 600_000,
        take_over_ms: 10_000,
        priority_wait_ms: 10_000,
        watchdog_grace_ms: 60_000,
    };
}

// A secondary reports its copy lost only long after the primary's kernel has fenced the guest.
const _: () = assert!(VmTimeouts::DEFAULT.pair_fence_ms < VmTimeouts::DEFAULT.take_over_ms);
// A confirmation expires before its node could be declared lost.
const _: () = assert!(VmTimeouts::DEFAULT.confirmation_ttl_ms < DOWN_AFTER_MS && DOWN_AFTER_MS < LOST_AFTER_MS);

impl Default for VmTimeouts {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// State that an earlier incarnation of the daemon certainly left behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PreviousDaemonLeftovers {
    /// The incoming migration whose standby never ran.
    pub unused_standby: Option<OpId>,
    /// The generation at which it kept the paused guest: see [`VmEffect::KeepGuest`].
    pub kept_generation: Option<Generation>,
    /// The takeover by this node after which the guest never ran here: see [`VmEffect::CommitToTakeOver`].
    pub failed_takeover: Option<OpId>,
}

/// The progress of keeping a guest for the daemon's next incarnation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum GuestPreservationStatus {
    /// Not requested, or there is no guest.
    #[default]
    NotRequested,
    InProgress,
    /// The next incarnation will find everything that it needs.
    Done,
    /// Impossible; the guest runs for as long as this daemon does.
    Refused,
}

/// A proposal without an answer: its outcome is unknown (safety rule 2).
#[derive(Debug, Clone, PartialEq, Eq)]
struct PendingProposal {
    ticket: VmEffectTicket,
    command: Command,
    since: Millis,
}

/// A quorum confirmation of the view, valid as of the request time `since` or later.
#[derive(Debug, Clone, PartialEq, Eq)]
struct QuorumViewConfirmation {
    generation: Generation,
    phase: VmOwnershipPhase,
    since: Millis,
    ticket: VmEffectTicket,
}

/// One node's state machine for one VM. Created when the VM first involves the node, dropped when nothing of it is left
/// there.
#[derive(Debug)]
pub struct VmCore {
    pub(crate) me: Owner,
    pub(crate) vm: VmId,
    pub(crate) timeouts: VmTimeouts,
    pub(crate) now: Millis,
    pub(crate) view: VmReplicatedState,
    pub(crate) role: VmRole,
    /// The generation for which the gate is open, according to the effects so far.
    gate_open_for: Option<Generation>,
    /// True if the kernel's fence has expired while the gate was open.
    fenced: bool,
    proposals: Vec<PendingProposal>,
    /// The view was advanced by an outcome while `CommitToLease` was in flight, and may lack it until the log catches
    /// up.
    view_may_lack_lease: bool,
    last_ticket: VmEffectTicket,
    /// No proposal before this time, because one was refused.
    backoff_until: Millis,
    /// The read in progress that will confirm the view.
    pending_read: Option<VmEffectTicket>,
    /// Proof that the view is current, from a read or a proposal's result (safety rule 3). It expires, because after a
    /// process stall or a retried proposal it may be old.
    confirmation: Option<QuorumViewConfirmation>,
    /// Duration of the last read, which estimates that of a commit, in milliseconds.
    pub(crate) last_read_ms: u32,
    /// Throttling of the guest in percent, according to the effects so far.
    throttle_percent: u8,
    /// The migration, pair or succession whose copy on this node failed before its guest could run, with the reason.
    pub(crate) failed_op: Option<(OpId, String)>,
    /// The incoming migration whose guest an earlier incarnation definitely never resumed.
    pub(crate) unused_standby: Option<OpId>,
    /// The time at which a leader was last lost or found. Before that, others may have had nobody to send their
    /// proposals to.
    pub(crate) leader_changed_at: Millis,
    /// The pair whose guest certainly never ran here. If its takeover is committed, this node may report it as failed.
    pub(crate) failed_takeover: Option<OpId>,
    /// The generation of the kept guest: from the previous incarnation, or from this one after a failed takeover.
    pub(crate) kept_generation: Option<Generation>,
    /// True while this daemon is exiting and keeps its guests for the next incarnation.
    pub(crate) keeps_guests_on_exit: bool,
    /// True if the guest could not be kept.
    pub(crate) keep_failed: bool,
    /// Number of attempts to restore the kept guest.
    pub(crate) restore_attempts: u32,
    /// True if the guest hangs, until its machine is gone.
    pub(crate) hung: bool,
    /// When the guest was last stalled: throttled, paused, or waiting for its disks.
    stalled_at: Option<Millis>,
    /// True if this daemon exits once its guests have stopped.
    pub(crate) powering_off: bool,
    /// The last time at which a shutdown of other hosts wanted the local guest off.
    shutdown_seen_at: Option<Millis>,
    /// True if this daemon is about to exit.
    pub(crate) exiting: bool,
    /// True if the exiting daemon has waited in vain for a secondary to take the guest over and run it.
    pub(crate) handoff_timed_out: bool,
}

impl VmCore {
    /// A core for `vm` in the incarnation `me`, with the state that earlier ones left behind.
    #[must_use]
    pub fn new(me: Owner, vm: VmId, timeouts: VmTimeouts, inherited: PreviousDaemonLeftovers) -> Self {
        let PreviousDaemonLeftovers { unused_standby, kept_generation, failed_takeover } = inherited;
        Self {
            me,
            vm,
            timeouts,
            now: 0,
            view: VmReplicatedState::EMPTY,
            role: VmRole::Idle(IdleRole::new(0)),
            gate_open_for: None,
            fenced: false,
            proposals: vec![],
            view_may_lack_lease: false,
            last_ticket: VmEffectTicket(0),
            backoff_until: 0,
            pending_read: None,
            confirmation: None,
            last_read_ms: 0,
            throttle_percent: 0,
            failed_op: None,
            unused_standby,
            leader_changed_at: 0,
            failed_takeover,
            kept_generation,
            keeps_guests_on_exit: false,
            keep_failed: false,
            restore_attempts: 0,
            hung: false,
            stalled_at: None,
            powering_off: false,
            shutdown_seen_at: None,
            exiting: false,
            handoff_timed_out: false,
        }
    }

    /// Handles one event and returns the resulting actions.
    ///
    /// # Panics
    /// If a safety rule is about to be broken: that is a defect, and stopping is safe while continuing is not.
    #[must_use]
    pub fn on(&mut self, now: Millis, event: VmEvent) -> Effects {
        let mut fx = Effects::new();
        // Time never goes back here, so that an expired confirmation cannot become valid again.
        self.now = self.now.max(now);
        // A guest that is slowed down or paused may miss its watchdog, so an expiry soon after this time is ignored.
        if self.is_stalling_guest() {
            self.stalled_at = Some(self.now);
        }
        // A host shutdown wants this running guest off. If it powers off later, that is not its own decision, and it
        // may start again. This is noted before the event, which may be the end of the shutdown.
        if self.gate_open_for.is_some() && self.view.vm.as_ref().is_some_and(|record| record.stops_for_shutdown) {
            self.shutdown_seen_at = Some(self.now);
        }

        // The event only updates the state. Then `reconcile` compares that state with the log and chooses the actions.
        self.handle(event);
        self.reconcile(&mut fx);
        self.report_hang(&mut fx);
        self.check_invariants();
        fx
    }

    /// The time at which [`VmEvent::Tick`] is due, if no event comes earlier.
    #[must_use]
    pub fn deadline(&self) -> Option<Millis> {
        let role = self.role.deadline(self);
        // A refused proposal is repeated only after a delay, and nothing else would wake the core then.
        [role, Some(self.backoff_until)].into_iter().flatten().filter(|at| *at > self.now).min()
    }

    /// True if nothing of the VM is on this node and nothing is in progress.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        matches!(self.role, VmRole::Idle(_)) && self.proposals.is_empty()
    }

    /// True if this incarnation must wait for a commit before it exits: for an incoming migration whose guest has not
    /// resumed or a failed takeover, which only it can confirm; or for a secondary that is to take over the local guest
    /// and does not run it yet.
    #[must_use]
    pub fn blocks_exit(&self) -> bool {
        let Some(record) = &self.view.vm else { return false };

        // A lockstep guest goes to its secondary. The paused copy here is the fallback until the guest runs there, so
        // the daemon may exit earlier only if that copy is saved for its next incarnation.
        let awaits_secondary =
            self.is_protected() || (self.is_taken_over() && self.keep_status() != GuestPreservationStatus::Done);

        // This node took the VM over, but the guest never ran here. The former primary may resume its copy only once
        // the log records that (`guest_never_ran`).
        let has_unreported_failure = record.is_owned_by(self.me)
            && record
                .takeover
                .is_some_and(|takeover| !takeover.guest_never_ran && Some(takeover.op) == self.failed_takeover);

        // The source of a migration may be paused, and waits for this target (role `MigrationTarget`) to abort or hand
        // the VM back.
        let is_target = matches!(
            record.phase,
            VmOwnershipPhase::Migrating { to, .. } | VmOwnershipPhase::SwitchedOver { to, .. } if to == self.me
        );
        let has_not_resumed = matches!(self.role, VmRole::MigrationTarget(_) | VmRole::Discarding(_) | VmRole::Idle(_));

        awaits_secondary || has_unreported_failure || (is_target && has_not_resumed)
    }

    /// True if the guest runs here and a secondary has everything up to its last output. The secondary's
    /// acknowledgements then release its frames, not the log.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        let protects = |record: &VmRecordForActor| record.is_owned_by(self.me) && record.protecting_pair().is_some();
        matches!(self.role, VmRole::Running(_)) && self.view.vm.as_ref().is_some_and(protects)
    }

    /// True if the guest is paused here because its secondary has taken it over, and has not yet reported it running.
    fn is_taken_over(&self) -> bool {
        let Some(record) = &self.view.vm else { return false };
        let was_taken_from_me = record.takeover.is_some_and(|takeover| takeover.previous_owner == self.me);
        matches!(self.role, VmRole::KeptGuest(_)) && was_taken_from_me && !record.is_owned_by(self.me)
    }

    /// True if the guest runs here and may be started elsewhere once the leader has not answered for a while (safety
    /// rule 6).
    #[must_use]
    pub fn needs_lease(&self) -> bool {
        let Some(record) = &self.view.vm else { return false };
        // A migration source and a kept guest count too: their guest is still running, or may resume.
        let has_guest = matches!(self.role, VmRole::Running(_) | VmRole::MigrationSource(_) | VmRole::KeptGuest(_));
        // `CommitToLease` is this node's promise to obey the lease. It binds once it may be in the log: while it is in
        // flight, or the view may have skipped it. It may even count for a protection that this node has not seen yet.
        let may_have_promised = self.is_proposing_lease() || self.view_may_lack_lease;
        has_guest && record.is_owned_by(self.me) && (may_have_promised || record.needs_lease())
    }

    fn is_proposing_lease(&self) -> bool {
        self.has_pending_proposal(|command| matches!(command, Command::Vm(VmCommand::CommitToLease { .. })))
    }

    /// The progress of keeping the guest for the daemon's next incarnation.
    #[must_use]
    pub fn keep_status(&self) -> GuestPreservationStatus {
        // After a takeover, the paused copy here is still worth keeping: the secondary may fail before it runs the
        // guest.
        let is_mine = self.is_taken_over() || self.view.vm.as_ref().is_some_and(|record| record.is_owned_by(self.me));
        match &self.role {
            VmRole::KeptGuest(keeping) if keeping.is_done() => GuestPreservationStatus::Done,
            // These roles have at most a standby, and only a guest that has run here is kept.
            VmRole::Idle(_) | VmRole::MigrationTarget(_) | VmRole::Secondary(_) | VmRole::PromotedSuccessor(_) => {
                GuestPreservationStatus::NotRequested
            }
            VmRole::Starting(_)
            | VmRole::Running(_)
            | VmRole::MigrationSource(_)
            | VmRole::KeptGuest(_)
            | VmRole::Releasing(_)
            | VmRole::Discarding(_) => {
                if self.keep_failed {
                    GuestPreservationStatus::Refused
                } else if self.keeps_guests_on_exit && is_mine && !self.is_protected() {
                    // A protected guest does not count: it is handed to its secondary first (safety rule 22).
                    GuestPreservationStatus::InProgress
                } else {
                    GuestPreservationStatus::NotRequested
                }
            }
        }
    }

    /// Its current activity.
    #[must_use]
    pub fn activity(&self) -> VmRoleActivityKind {
        self.role.activity()
    }

    /// The generation whose frames may leave this node now.
    #[must_use]
    pub fn gate_open_for(&self) -> Option<Generation> {
        self.gate_open_for
    }

    /// True if the gate is open but the kernel drops all frames until the view is confirmed again.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.fenced
    }

    /// The request that confirmed the view. It unlocks the kernel fence.
    #[must_use]
    pub fn confirming_ticket(&self) -> Option<VmEffectTicket> {
        self.confirmation.as_ref().map(|confirmation| confirmation.ticket)
    }

    /// The newest known state.
    #[must_use]
    pub fn view(&self) -> &VmReplicatedState {
        &self.view
    }

    /// Records an event in the core, or passes it to the current role. Actions follow afterwards, in `reconcile`. The
    /// view is this node's newest knowledge of the VM from the log. A guest may resume only while a recent reply from
    /// the quorum confirms that view (safety rule 3).
    #[expect(clippy::wildcard_enum_match_arm, reason = "the role handles all other events")]
    fn handle(&mut self, event: VmEvent) {
        match event {
            VmEvent::ViewUpdated(view) => {
                // An answer may have been ahead of the local copy of the log; the view never goes back.
                if view.index >= self.view.index {
                    self.update_view(view);
                }
            }
            VmEvent::ProposalApplied { ticket, index, outcome } => self.handle_outcome(ticket, index, &outcome),
            VmEvent::ViewConfirmed { ticket, began, took_ms } => {
                // The reply to an abandoned read proves nothing: see `LeaderLost` and `FenceExpired`.
                if self.pending_read == Some(ticket) {
                    self.pending_read = None;
                    self.last_read_ms = took_ms;
                    self.mark_confirmed(began, ticket);
                    self.role.on_confirmed(took_ms);
                }
            }
            // A read that began before proves nothing about the time afterwards.
            VmEvent::LeaderLost => {
                self.confirmation = None;
                self.pending_read = None;
                self.leader_changed_at = self.now;
            }
            // The daemon is about to exit. The roles read these flags in their next step.
            VmEvent::KeepRequested => self.keeps_guests_on_exit = true,
            VmEvent::PowerOffGuests => self.powering_off = true,
            VmEvent::DaemonExiting => self.exiting = true,
            VmEvent::TakeoverTimedOut => self.handoff_timed_out = true,
            // The daemon stalled, and the kernel now drops the guest's frames. The VM may have a new owner by now, so
            // only a read that begins after the stall may lift the fence (safety rule 5).
            VmEvent::FenceExpired => {
                self.confirmation = None;
                self.pending_read = None;
                self.fenced = self.gate_open_for.is_some();
            }
            VmEvent::Tick => {}
            VmEvent::DiskStalled => self.stalled_at = Some(self.now),
            // The watchdog has expired. After a recent stall that is ignored: a healthy guest may have had no time to
            // reset it.
            VmEvent::GuestHung => {
                let grace_ms = self.timeouts.watchdog_grace_ms;
                let stalled_recently = self.stalled_at.is_some_and(|at| self.now.saturating_sub(at) < grace_ms);
                if !stalled_recently {
                    self.hung = true;
                }
            }
            other => {
                // The machine is gone, and the VM's next guest must not inherit what was noted about this one.
                if other == VmEvent::Discarded {
                    self.hung = false;
                    self.stalled_at = None;
                    self.shutdown_seen_at = None;
                }
                self.role.handle(self.now, other);
            }
        }
    }

    /// Replaces this node's knowledge of the VM with a state from the local log.
    fn update_view(&mut self, view: VmReplicatedState) {
        self.view = view;
        // Unlike a view patched with a proposal's result, this one skips no entry, so it shows a committed
        // `CommitToLease`.
        self.view_may_lack_lease = false;

        // A confirmation vouches only for the generation and phase that it saw.
        if let Some(confirmation) = &self.confirmation
            && !self.view.vm.as_ref().is_some_and(|record| confirmation.matches(record))
        {
            self.confirmation = None;
        }
    }

    /// Handles the log's answer to the proposal `ticket`, which was committed at `index`.
    fn handle_outcome(&mut self, ticket: VmEffectTicket, index: u64, outcome: &ApplyOutcome) {
        // A withdrawn proposal may still be applied; the view then brings its result.
        let Some(position) = self.proposals.iter().position(|proposal| proposal.ticket == ticket) else { return };
        let proposal = self.proposals.remove(position);
        match outcome {
            // The entry was accepted, and the VM has this generation after it.
            ApplyOutcome::NewGeneration(generation) => self.advance_view(&proposal, index, *generation),
            // The role would propose the same again at once, and even a refused proposal is an entry in every node's
            // log.
            ApplyOutcome::Refused(_) => self.backoff_until = self.now + REFUSAL_BACKOFF_MS,
            // These outcomes carry no generation, so the view waits for the local log.
            ApplyOutcome::Done
            | ApplyOutcome::Joined(_)
            | ApplyOutcome::Incarnation(_)
            | ApplyOutcome::VmCreated(_)
            | ApplyOutcome::OperationAccepted(_)
            | ApplyOutcome::PoolAdded(_)
            | ApplyOutcome::VolumeCreated(_)
            | ApplyOutcome::TaskQueued(_)
            | ApplyOutcome::ReplicaAdded(_)
            | ApplyOutcome::NewSetVersion(_) => {}
        }
    }

    /// Applies a proposal that was committed at `index` to the view, so that a paused guest need not wait for the local
    /// copy of the log.
    fn advance_view(&mut self, proposal: &PendingProposal, index: u64, generation: Generation) {
        // The local log is past this entry, so the view includes it already.
        if index < self.view.index {
            return;
        }
        let Some(mut record) = self.view.vm.clone() else { return };
        // An entry that does not fit this record is left to the local log.
        if !record.apply_committed(self.me, generation, &proposal.command) {
            return;
        }
        // A view at the same index may include later proposals of the same log entry, which must not be undone. If it
        // lacks this one, the complete view follows.
        if index == self.view.index && self.view.vm.as_ref() != Some(&record) {
            return;
        }

        // The view jumps to `index` without the entries in between. One of them may be this node's pending
        // `CommitToLease`, its promise to obey a lease, so it must act as if bound. A pair that protects the VM ends
        // that promise.
        let is_paired = record.protecting_pair().is_some();
        self.view_may_lack_lease = !is_paired && (self.view_may_lack_lease || self.is_proposing_lease());
        self.view = VmReplicatedState { index, vm: Some(record) };

        // The answer also proves that the view is current, which saves a read before the guest resumes. But under a
        // lease, a restart elsewhere may have been on its way into the log, and only a new generation keeps that from
        // following this entry (safety rule 7).
        let is_new_generation = proposal.command.expected_generation().is_some_and(|(_, expect)| expect != generation);
        if is_new_generation || !self.needs_lease() {
            // From the time of the first attempt: the answer to a repeated proposal describes the time at which that
            // took effect.
            self.mark_confirmed(proposal.since, proposal.ticket);
        }
    }

    /// Changes roles according to the view until none is left to change.
    fn reconcile(&mut self, fx: &mut Effects) {
        // First, because an obsolete proposal would block the next one.
        self.withdraw_obsolete(fx);
        // A new role steps at once, and may change again. The limit turns a cycle, which is a defect, into a panic.
        for _ in 0..TRANSITIONS_MAX {
            // A step consumes its role and borrows the core, so `self.role` is only a placeholder meanwhile.
            let role = mem::replace(&mut self.role, VmRole::Discarding(DestroyingMachineRole));
            match role.step(self, fx) {
                RoleTransition::Stay(role) => {
                    self.role = role;
                    // Lift the throttle however the migration ended.
                    if !matches!(self.role, VmRole::MigrationSource(_)) {
                        self.throttle(fx, 0);
                    }
                    // After a daemon stall, the kernel fence drops the guest's frames until ownership is confirmed
                    // again. Lifting it comes last, because a role may just have closed the gate or changed the
                    // generation.
                    self.unlock(fx);
                    return;
                }
                RoleTransition::Switch(role) => self.role = role,
            }
        }
        panic!("{} is stuck in a loop of role changes: {:?} with {:?}", self.vm, self.role, self.view);
    }

    /// True while the guest runs here with less than its full speed, or does not run although it may.
    fn is_stalling_guest(&self) -> bool {
        self.throttle_percent > 0 || matches!(&self.role, VmRole::Running(running) if running.is_stalled())
    }

    /// Proposes to restart a hung guest. The rest works like a forced restart: a migration is aborted, and the
    /// secondary does not take over a guest that hangs there, too.
    fn report_hang(&mut self, fx: &mut Effects) {
        let runs_here = matches!(self.role, VmRole::Running(_) | VmRole::MigrationSource(_));
        // `hung` means that the guest's watchdog has expired. In other roles the guest is paused or gone.
        if !self.hung || !runs_here {
            return;
        }
        let Some(record) = &self.view.vm else { return };
        // A committed `ReportHang` shows in the view as a forced stop, so it is not proposed again.
        let is_being_stopped = record.desired == DesiredVmState::Stopped { force: true };
        if !record.is_owned_by(self.me) || is_being_stopped {
            return;
        }
        self.propose(
            fx,
            VmCommand::ReportHang { vm: self.vm, expect: record.generation, incarnation: self.me.incarnation },
        );
    }

    /// Withdraws proposals that expect an old generation, or belong to a finished migration, takeover or succession:
    /// they can only be refused.
    fn withdraw_obsolete(&mut self, fx: &mut Effects) {
        let record = self.view.vm.as_ref();
        let generation = record.map(|record| record.generation);
        let migration = record.and_then(|record| record.phase.migration()).map(|(op, _, _)| op);
        // `guest_never_ran` means that the takeover's failure is already in the log, so nothing is left to propose for
        // it.
        let takeover = record.and_then(|record| record.takeover).filter(|takeover| !takeover.guest_never_ran);
        let successor = record.and_then(|record| record.successor);
        let open_ops = [migration, takeover.map(|takeover| takeover.op), successor.map(|successor| successor.op)];

        self.proposals.retain(|proposal| {
            let command = &proposal.command;
            // Despite its name, `migration_op` also gives the operation of an entry about a takeover or a succession.
            let obsolete = command.expected_generation().is_some_and(|(_, expect)| Some(expect) != generation)
                || command.migration_op().is_some_and(|op| !open_ops.contains(&Some(op)));
            if obsolete {
                fx.push(VmEffect::Withdraw { ticket: proposal.ticket });
            }
            !obsolete
        });
    }

    /// The invariants after every step, checked in release builds, too.
    fn check_invariants(&self) {
        let vm = self.vm;
        let throttle = self.throttle_percent;
        let is_source = matches!(self.role, VmRole::MigrationSource(_));
        // Only a migration slows a guest down. A throttle that outlived it would never be lifted.
        assert!(throttle == 0 || is_source, "{vm} is throttled by {throttle} % but is not migrating");

        // An open gate lets the guest's frames out, which only the owner at the current generation may do.
        if let Some(generation) = self.gate_open_for {
            let record = self.view.vm.as_ref();
            assert!(
                record.is_some_and(|record| record.is_owned_by(self.me) && record.generation == generation),
                "the gate of {vm} is open for {generation} on {}, but the committed state is {record:?} (rule 1)",
                self.me,
            );
        }
    }

    /// Records that the request `ticket`, sent at `since`, confirmed the view.
    fn mark_confirmed(&mut self, since: Millis, ticket: VmEffectTicket) {
        self.confirmation = self.view.vm.as_ref().map(|record| QuorumViewConfirmation {
            generation: record.generation,
            phase: record.phase.clone(),
            since,
            ticket,
        });
    }

    /// Unfences a guest that the kernel fenced during a process stall, once its ownership is confirmed.
    fn unlock(&mut self, fx: &mut Effects) {
        // A closed gate has nothing to unlock, and reopening it takes a confirmation of its own.
        if self.gate_open_for.is_none() {
            self.fenced = false;
        }
        // The VM may have got another owner during the stall. `ensure_confirmed` asks the quorum if it has no recent
        // reply.
        if self.fenced && self.ensure_confirmed(fx) {
            self.fenced = false;
            fx.push(VmEffect::Unlock);
        }
    }

    /// True if the quorum has recently confirmed the VM's present generation and phase. An older reply does not count,
    /// because the VM may have been given to another node since (safety rule 3).
    fn is_confirmed(&self) -> bool {
        let Some(confirmation) = &self.confirmation else { return false };
        let Some(record) = &self.view.vm else { return false };
        let age_ms = self.now.saturating_sub(confirmation.since);
        confirmation.matches(record) && age_ms <= self.timeouts.confirmation_ttl_ms
    }

    // The methods that roles use.

    /// Proposes `command`, unless the same proposal is open already or one was refused recently.
    pub(crate) fn propose(&mut self, fx: &mut Effects, command: VmCommand) {
        let command = Command::Vm(truncate_reason(command));
        // Roles propose again in every step until the log has answered. The reason text may differ between steps, so
        // only the kind of command and its operation are compared.
        let is_duplicate = |proposal: &PendingProposal| {
            proposal.command.is_same_kind(&command) && proposal.command.migration_op() == command.migration_op()
        };
        if self.now < self.backoff_until || self.proposals.iter().any(is_duplicate) {
            return;
        }

        // The ticket matches the log's answer to this proposal.
        let ticket = self.next_ticket();
        self.proposals.push(PendingProposal { ticket, command: command.clone(), since: self.now });
        fx.push(VmEffect::Propose { ticket, command: command.into() });
    }

    /// Proposes `CommitToLease`, this node's promise to run the VM only under a lease (safety rule 6), if that is due:
    /// the VM needs a lease and the log lacks the promise, or a takeover has yet to be reported as complete.
    pub(crate) fn commit_to_lease(&mut self, fx: &mut Effects, record: &VmRecordForActor, generation: Generation) {
        if record.must_commit_to_lease() {
            self.propose(
                fx,
                VmCommand::CommitToLease { vm: self.vm, expect: generation, incarnation: self.me.incarnation },
            );
        }
    }

    /// Proposes to abort the migration `op`.
    pub(crate) fn abort_migration(&mut self, fx: &mut Effects, op: OpId, expect: Generation, reason: String) {
        self.propose(fx, VmCommand::AbortMigration { vm: self.vm, op, expect, reason });
    }

    /// Proposes to end the pair `op`.
    pub(crate) fn end_pair(&mut self, fx: &mut Effects, op: OpId, expect: Generation, reason: impl Into<String>) {
        self.propose(fx, VmCommand::EndPair { vm: self.vm, op, expect, reason: reason.into() });
    }

    /// Proposes to end the succession `op`.
    pub(crate) fn cancel_succession(&mut self, fx: &mut Effects, op: OpId, expect: Generation, reason: String) {
        self.propose(fx, VmCommand::AbortSuccession { vm: self.vm, op, expect, reason });
    }

    /// Why the migration or pair `op` failed on this node before its guest could run, if it did.
    pub(crate) fn failure_reason(&self, op: OpId) -> Option<String> {
        self.failed_op.as_ref().filter(|(failed, _)| *failed == op).map(|(_, reason)| reason.clone())
    }

    /// True if a proposal of this kind is waiting for its answer.
    pub(crate) fn has_pending_proposal(&self, predicate: impl Fn(&Command) -> bool) -> bool {
        self.proposals.iter().any(|proposal| predicate(&proposal.command))
    }

    /// Stops repeating proposals of this kind.
    pub(crate) fn withdraw_proposals(&mut self, fx: &mut Effects, predicate: impl Fn(&Command) -> bool) {
        for proposal in self.proposals.extract_if(.., |proposal| predicate(&proposal.command)) {
            fx.push(VmEffect::Withdraw { ticket: proposal.ticket });
        }
    }

    /// True if the view is certainly current. Otherwise begins a read that confirms it.
    pub(crate) fn ensure_confirmed(&mut self, fx: &mut Effects) -> bool {
        if !self.is_confirmed() {
            self.start_confirming_read(fx);
        }
        self.is_confirmed()
    }

    /// Begins a read, unless one is in progress.
    pub(crate) fn start_confirming_read(&mut self, fx: &mut Effects) {
        if self.pending_read.is_none() {
            let ticket = self.next_ticket();
            self.pending_read = Some(ticket);
            fx.push(VmEffect::ConfirmView { ticket });
        }
    }

    /// Resumes the guest. The only place that opens the gate.
    pub(crate) fn resume(&mut self, fx: &mut Effects, generation: Generation) {
        assert!(self.is_confirmed(), "resuming {} on a stale view (rule 3)", self.vm);
        self.gate_open_for = Some(generation);
        self.fenced = false;
        fx.push(VmEffect::Resume { generation });
    }

    /// Moves a running guest's gate to a new generation when only its pair has changed.
    pub(crate) fn advance_generation(&mut self, generation: Generation) {
        if let Some(gate) = &mut self.gate_open_for {
            *gate = generation;
        }
    }

    /// Sets or lifts the throttle.
    pub(crate) fn throttle(&mut self, fx: &mut Effects, percent: u8) {
        if self.throttle_percent != percent {
            self.throttle_percent = percent;
            fx.push(VmEffect::Throttle { percent });
        }
    }

    /// Call this after [`VmEffect::Pause`] is done.
    pub(crate) fn mark_gate_closed(&mut self) {
        self.gate_open_for = None;
    }

    /// Isolates the guest from its network immediately.
    pub(crate) fn close_gate(&mut self, fx: &mut Effects) {
        if self.gate_open_for.take().is_some() {
            fx.push(VmEffect::CloseGate);
        }
    }

    /// Destroys the machine, whatever its state.
    pub(crate) fn discard_machine(&mut self, fx: &mut Effects) -> RoleTransition {
        self.close_gate(fx);
        fx.push(VmEffect::DiscardMachine);
        RoleTransition::Switch(VmRole::Discarding(DestroyingMachineRole))
    }

    /// True if nothing new may begin here.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.powering_off || self.exiting || self.keeps_guests_on_exit
    }

    /// True if this incarnation's ownership directly follows that under which the guest was kept.
    pub(crate) fn can_restore_kept_guest(&self, record: &VmRecordForActor) -> bool {
        self.kept_generation.is_some_and(|kept| record.nobody_ran_since(kept))
    }

    /// The cause to record for a guest that has powered itself off. The log decides by this cause whether the VM stays
    /// off: it does if the guest itself chose to stop, unless a reboot is pending.
    pub(crate) fn power_off_cause(&self, record: &VmRecordForActor) -> VmStopCause {
        // A recent host shutdown asked the guest to power off. A power button that was pressed cannot be taken back,
        // even if the shutdown has been cancelled.
        let was_asked = self.shutdown_seen_at.is_some_and(|at| self.now < at + LATE_POWER_OFF_MS);
        match record.desired {
            DesiredVmState::Stopped { .. } if record.stops_for_shutdown => VmStopCause::Shutdown,
            DesiredVmState::Stopped { .. } => VmStopCause::Operator,
            DesiredVmState::Running if was_asked => VmStopCause::Shutdown,
            // The daemon shut it down, and it should run again afterwards.
            DesiredVmState::Running if self.powering_off => VmStopCause::DaemonEnded,
            DesiredVmState::Running => VmStopCause::GuestPowerOff,
        }
    }

    /// The VM's record, if this daemon owns it at `generation`.
    pub(crate) fn record_if_owned(&self, generation: Generation) -> Option<&VmRecordForActor> {
        self.view.vm.as_ref().filter(|record| record.is_owned_by(self.me) && record.generation == generation)
    }

    fn next_ticket(&mut self) -> VmEffectTicket {
        self.last_ticket.0 += 1;
        self.last_ticket
    }
}

impl QuorumViewConfirmation {
    fn matches(&self, record: &VmRecordForActor) -> bool {
        self.generation == record.generation && self.phase == record.phase
    }
}

impl VmRecordForActor {
    /// Applies the effect of the committed `command` of `me` before the local log has it. Returns `false` if it does
    /// not fit this record, as when the local log is newer: a retried proposal gets its original result, however late.
    fn apply_committed(&mut self, me: Owner, generation: Generation, command: &Command) -> bool {
        let Command::Vm(entry) = command else { return false };
        // The command was decided for one generation, and says nothing about a record at another.
        if command.expected_generation().is_none_or(|(_, expect)| expect != self.generation) {
            return false;
        }

        match (entry, &self.phase) {
            // A lockstep pair changes nodes without leaving `Running`. Its successor has finished or was called off.
            (
                VmCommand::CompleteMigration { op, .. } | VmCommand::AbortSuccession { op, .. },
                VmOwnershipPhase::Running { .. },
            ) => self.successor.take_if(|successor| successor.op == *op).is_some(),
            // The secondary has a complete copy, and may take over from now on.
            (VmCommand::ActivatePair { op, .. }, _) => {
                let Some(pair) = self.pair.as_mut().filter(|pair| pair.op == *op) else { return false };
                pair.is_protecting = true;
                // A healthy pair needs no lease (safety rule 6).
                self.committed_to_lease = false;
                self.generation = generation;
                true
            }
            // The owner has promised to run the guest only under a lease.
            (VmCommand::CommitToLease { .. }, _) => {
                self.committed_to_lease = true;
                // After a takeover, this entry also reports that the guest runs on its new owner.
                self.takeover = None;
                true
            }
            // The guest never ran on the secondary that took it over, so the former primary may resume its copy.
            (VmCommand::HandBack { op, .. }, VmOwnershipPhase::Running { .. }) => {
                let Some(takeover) = self.takeover.as_mut().filter(|takeover| takeover.op == *op) else { return false };
                takeover.guest_never_ran = true;
                true
            }
            // The restart of a hung guest begins with a forced stop.
            (VmCommand::ReportHang { .. }, _) => {
                self.desired = DesiredVmState::Stopped { force: true };
                true
            }
            (VmCommand::EndPair { op, .. }, _) => self.apply_end_of_pair(*op, generation),
            _ => self.apply_phase_change(me, generation, entry),
        }
    }

    /// The part of [`Self::apply_committed`] for `EndPair`. Returns `false` if this record does not have the pair `op`.
    fn apply_end_of_pair(&mut self, op: OpId, generation: Generation) -> bool {
        if self.pair.take_if(|pair| pair.op == op).is_none() {
            return false;
        }
        // A successor that has not taken its place yet has no pair left to join (safety rule 25).
        if self.pending_successor().is_some() {
            self.successor = None;
        }
        // A successor that is left is the new owner. The entry commits it to a lease, whatever protection this older
        // copy of the log knows.
        if self.successor.is_some() {
            self.committed_to_lease = true;
        }
        self.generation = generation;
        true
    }

    /// The part of [`Self::apply_committed`] for entries that change the phase or the owner. Predicts the record after
    /// `entry`, which `me` proposed. Returns `false` if the entry does not fit this record.
    fn apply_phase_change(&mut self, me: Owner, generation: Generation, entry: &VmCommand) -> bool {
        // A new generation clears the takeover, except after `ResumeKeptGuest` and `TakeOver`.
        let mut next_takeover = None;
        let phase = match (entry, &self.phase) {
            (VmCommand::Claim { .. }, _) => {
                // It was granted, so the VM was wanted running and at home then, whatever this older copy of the log
                // says.
                self.desired = DesiredVmState::Running;
                self.home = me.node;
                VmOwnershipPhase::Running { owner: me }
            }
            // This node resumes a guest that it kept paused. If a failed takeover (`guest_never_ran`) gave it back,
            // that stays on record: it proves that the guest ran nowhere else in between.
            (VmCommand::ResumeKeptGuest { .. }, _) => {
                self.home = me.node;
                next_takeover = self
                    .takeover
                    .filter(|takeover| takeover.guest_never_ran && takeover.previous_owner.node == me.node);
                VmOwnershipPhase::Running { owner: me }
            }
            (VmCommand::Release { cause, .. }, _) => VmOwnershipPhase::Stopped { cause: cause.clone() },
            (VmCommand::Switchover { op: requested, .. }, VmOwnershipPhase::Migrating { op, from, to })
                if op == requested =>
            {
                // The source may have committed to a lease during the migration, after this view. That binds this node.
                self.committed_to_lease = true;
                VmOwnershipPhase::SwitchedOver { op: *op, from: *from, to: *to }
            }
            (VmCommand::CompleteMigration { op: requested, .. }, VmOwnershipPhase::SwitchedOver { op, .. })
                if op == requested =>
            {
                self.home = me.node;
                VmOwnershipPhase::Running { owner: me }
            }
            // The migration failed, before or after its switchover, and the source owns the VM again.
            (VmCommand::AbortMigration { op: requested, .. }, VmOwnershipPhase::Migrating { op, from, .. })
            | (VmCommand::HandBack { op: requested, .. }, VmOwnershipPhase::SwitchedOver { op, from, .. })
                if op == requested =>
            {
                VmOwnershipPhase::Running { owner: *from }
            }
            (VmCommand::TakeOver { op, .. }, VmOwnershipPhase::Running { owner }) => {
                // The entry commits this node to a lease, whatever protection this older copy of the log knows.
                self.home = me.node;
                self.pair = None;
                self.committed_to_lease = true;
                // An older cluster records no takeover; the next view corrects this.
                next_takeover = Some(TakeoverAwaitingLease { op: *op, previous_owner: *owner, guest_never_ran: false });
                VmOwnershipPhase::Running { owner: me }
            }
            _ => return false,
        };

        // If one of these entries raises the generation, it also ends the pair and removes the successor.
        if generation != self.generation {
            self.pair = None;
            self.successor = None;
            self.takeover = next_takeover;
        }
        self.generation = generation;
        self.phase = phase;
        true
    }
}

/// Truncates reasons to the length that the log stores: error output from QEMU or a peer could otherwise make a
/// proposal too large.
fn truncate_reason(mut command: VmCommand) -> VmCommand {
    if let VmCommand::AbortMigration { reason, .. }
    | VmCommand::HandBack { reason, .. }
    | VmCommand::AbortSuccession { reason, .. }
    | VmCommand::EndPair { reason, .. }
    | VmCommand::TakeOver { reason, .. }
    | VmCommand::Release { cause: VmStopCause::QemuEnded(reason) | VmStopCause::StartFailed(reason), .. } =
        &mut command
    {
        *reason = sanitize(reason);
    }
    command
}
