//! The lockstep primary's side of a running guest: reconciles the session to its secondary with the log.

use alloc::string::String;

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId},
    vm::{DesiredVmState, LockstepPair, Protection},
};

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent, VmRoleActivityKind, replicated_state_view::VmRecordForActor,
    role::pair_change::LockstepPairChange,
};

/// The owner's sessions with secondaries.
#[derive(Debug, Default)]
pub(crate) struct PrimaryPairing {
    session: Option<LockstepPairSession>,
    /// Only with a session.
    succession: Option<LockstepPairChange>,
    /// Ended sessions whose output has not been released yet.
    unreleased_sessions: u32,
}

/// One session with a secondary, from the entry that begins the pair to the one that ends it.
#[derive(Debug)]
struct LockstepPairSession {
    op: OpId,
    /// The secondary has a complete epoch, and later output is held.
    is_copied: bool,
    /// Protection is committed, and the session was notified.
    is_protecting: bool,
    loss_reason: Option<String>,
}

impl LockstepPairSession {
    fn new(op: OpId) -> Self {
        Self { op, is_copied: false, is_protecting: false, loss_reason: None }
    }

    /// The reason to end the pair, or `None` if it stays.
    fn reason_to_end(&self, record: &VmRecordForActor) -> Option<String> {
        if let Some(why) = &self.loss_reason {
            return Some(why.clone());
        }
        // Lockstep was turned off, or the guest is to be killed. During an orderly stop it still runs, and stays
        // protected.
        if record.protection != Protection::Lockstep || record.desired == (DesiredVmState::Stopped { force: true }) {
            return Some("a user requested it".into());
        }
        // The secondary's node is being drained, or a user wants the secondary elsewhere.
        if record.unwanted_pair == Some(self.op) {
            return Some("its secondary must be replaced".into());
        }
        // A queued migration cannot preserve this pair, and starts only once the owner has ended it (safety rule 8).
        if record.migration_pending {
            return Some("it is about to migrate".into());
        }
        None
    }
}

/// True for the proposal that records that the secondary has a complete copy.
pub(crate) fn is_paired_command(command: &Command) -> bool {
    matches!(command, Command::Vm(VmCommand::ActivatePair { .. }))
}

impl PrimaryPairing {
    /// For a successor that has become the primary: output is held for the secondary of the pair `op`. `loss_reason` is
    /// set if that secondary is lost.
    pub(super) fn after_promotion(op: OpId, loss_reason: Option<String>) -> Self {
        Self {
            session: Some(LockstepPairSession { op, is_copied: true, is_protecting: false, loss_reason }),
            ..Self::default()
        }
    }

    /// True if the guest is paused and a new pair may have been committed.
    pub(super) fn may_have_new_pair(&self) -> bool {
        self.succession.as_ref().is_some_and(LockstepPairChange::is_proposed)
    }

    /// The activity of a primary that is paused for a migration or has lost its secondary.
    pub(super) fn activity(&self) -> Option<VmRoleActivityKind> {
        if let Some(activity) = self.succession.as_ref().and_then(LockstepPairChange::activity) {
            return Some(activity);
        }
        // Without its secondary, nothing releases the guest's output until the end of the pair is committed.
        let is_held =
            self.session.as_ref().is_some_and(|session| session.is_protecting && session.loss_reason.is_some());
        is_held.then_some(VmRoleActivityKind::OutputHeld)
    }

    /// Records news about the secondary and any successor. `reconcile` acts on it.
    pub(crate) fn handle(&mut self, event: &VmEvent) {
        if let Some(succession) = &mut self.succession {
            succession.handle(event);
        }
        match (event, &mut self.session) {
            // `unreleased_sessions` counts the ended pairs whose held output has yet to be released. A migration waits
            // for them.
            (VmEvent::Unpaired, _) => self.unreleased_sessions = self.unreleased_sessions.saturating_sub(1),
            (VmEvent::PairCopied, Some(session)) => session.is_copied = true,
            (VmEvent::SessionLost(why) | VmEvent::PeerRefused(why), Some(session)) => {
                session.loss_reason = Some(why.clone())
            }
            _ => {}
        }
    }

    /// True if there is no secondary and no output waits for one.
    pub(crate) fn is_unpaired(&self) -> bool {
        self.session.is_none() && self.unreleased_sessions == 0
    }

    /// True until the secondary protects the guest.
    pub(super) fn is_copying(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.is_protecting)
    }

    /// The guest is about to be paused for another reason: an unfinished copy is abandoned, and begun again afterwards.
    pub(super) fn abandon_initial_copy(&mut self, fx: &mut Effects) {
        if let Some(session) = &mut self.session {
            // Only a guest without a protecting pair needs a lease, so ending its session costs no protection.
            let why = "its owner temporarily lost its lease";
            session.loss_reason.get_or_insert_with(|| why.into());
            fx.push(VmEffect::Disconnect { reason: why.into() });
        }
    }

    /// Proposes the end of the pair if its secondary is lost. Once the guest runs, [`Self::reconcile`] does that.
    pub(super) fn end_if_lost(
        &self,
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        generation: Generation,
    ) {
        if let Some(LockstepPairSession { op, loss_reason: Some(why), .. }) = &self.session
            && record.pair.as_ref().is_some_and(|pair| pair.op == *op)
        {
            core.end_pair(fx, *op, generation, why.clone());
        }
    }

    /// Ends the session. The entry is committed before any output is released (safety rule 10).
    fn unpair(&mut self, fx: &mut Effects, generation: Generation) {
        self.succession = None;
        if self.session.take().is_some() {
            // The held output takes time to leave. The event `Unpaired` reports that, and lowers the count.
            self.unreleased_sessions += 1;
            fx.push(VmEffect::Unpair { generation });
        }
    }

    /// Brings the session in line with the log, and proposes the next step of the pair. The session is the primary's
    /// connection to its secondary. `pair.is_protecting` means that the log lets the secondary take over;
    /// `session.is_protecting` means that the session has been told so.
    pub(crate) fn reconcile(
        &mut self,
        core: &mut VmCore,
        fx: &mut Effects,
        record: &VmRecordForActor,
        generation: Generation,
    ) {
        // The log has no pair, so any session ends and its held output may leave (safety rule 10).
        let Some(pair) = &record.pair else { return self.unpair(fx, generation) };
        let op = pair.op;
        if core.keeps_guests_on_exit && !pair.is_protecting {
            // The daemon is exiting and keeps its guests. This secondary cannot take over yet, and the guest is kept
            // only once the pair has ended.
            return core.end_pair(fx, op, generation, "the daemon of its node is being restarted");
        }
        let session = match &mut self.session {
            Some(session) if session.op == op => session,
            Some(_) | None => return self.begin_session(core, fx, pair, generation),
        };

        // Acknowledgements release output only once the log lets the secondary take over (safety rule 8).
        if pair.is_protecting && session.is_copied && !session.is_protecting {
            session.is_protecting = true;
            fx.push(VmEffect::BeginProtection { generation });
        }

        // A guest that was paused for a successor resumes only once the log no longer lists it (safety rule 25).
        let successor = record.pending_successor();
        if let Some(succession) = &self.succession
            && successor.is_none_or(|successor| successor.op != succession.op())
        {
            self.succession = None;
            fx.push(VmEffect::CancelSuccession);
        }

        if let Some(reason) = session.reason_to_end(record) {
            core.end_pair(fx, op, generation, reason);
        } else if session.is_copied && !pair.is_protecting {
            // The secondary has a complete epoch and output is held, so the log may now let it take over.
            core.propose(fx, VmCommand::ActivatePair { vm: core.vm, op, expect: generation });
        } else if session.is_protecting
            && let Some(successor) = successor
        {
            // A successor is to replace the primary or the secondary. Only an established pair can change nodes.
            let succession =
                self.succession.get_or_insert_with(|| LockstepPairChange::begin(fx, record, successor, pair.secondary));
            succession.advance(core, fx, pair.secondary, generation);
        }
    }

    /// Handles a pair in the log for which there is no session.
    fn begin_session(&mut self, core: &mut VmCore, fx: &mut Effects, pair: &LockstepPair, generation: Generation) {
        let op = pair.op;
        if !pair.is_protecting {
            // A new pair begins with a copy of the guest. The previous pair's session may still be open, if this node
            // saw its end and the new beginning at once.
            self.unpair(fx, generation);
            fx.push(VmEffect::CopyToSecondary { op, to: pair.secondary, generation });
            self.session = Some(LockstepPairSession::new(op));
        } else if self.may_have_new_pair() {
            // This node's `PromoteSuccessor`, the entry that puts a successor into the pair, is committed. The new
            // secondary has an identical guest, and needs no copy.
            fx.push(VmEffect::ContinuePair { op, to: pair.secondary, generation });
            self.succession = None;
            self.session = Some(LockstepPairSession::new(op));
        } else {
            // The log lets this secondary take over, but without a session its copy gets no more epochs.
            core.end_pair(fx, op, generation, "the connection to the secondary is gone");
        }
    }
}

/// The deadline for a secondary to report its takeover. It cannot do so without a leader.
pub(super) fn takeover_deadline(core: &VmCore, handed_off: Millis) -> Millis {
    handed_off.max(core.leader_changed_at) + core.timeouts.take_over_ms
}
