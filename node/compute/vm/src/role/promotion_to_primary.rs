//! A successor that has become the primary, until its guest runs (safety rule 25).
//!
//! ```text
//!   Beginning --> Pairing: output is held, writes are tracked --> Loading --> view confirmed --> Running, in lockstep
//! ```
//! Its secondary has an identical copy, so on any failure this one is discarded and the secondary takes over.

use alloc::{format, string::String};

use pollux_state::{id::OpId, operation::MigrationReport};

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent,
    replicated_state_view::VmRecordForActor,
    role::{RoleTransition, RunningRole, VmRole, lockstep_primary::PrimaryPairing},
};

#[derive(Debug)]
pub(crate) struct PromotedSuccessorRole {
    /// The migration.
    op: OpId,
    /// The time at which this node first knew of it.
    began_at: Millis,
    /// Its measurements, and the time at which they arrived.
    received: Option<(MigrationReport, Millis)>,
    stage: SuccessorPromotionStage,
    /// The pair for which a session was begun.
    pair: Option<OpId>,
    /// That session holds the guest's output and tracks its writes.
    holds_output: bool,
    /// The reason why the secondary cannot be kept.
    secondary_loss_reason: Option<String>,
    failure: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SuccessorPromotionStage {
    Beginning,
    Pairing,
    Loading,
    Loaded,
}

impl PromotedSuccessorRole {
    /// The role of a successor that the migration `op` has made the primary. `from_epoch` is `None` unless this node
    /// had suspected the old primary and begun to load its last epoch, to take over; `Some(true)` if that load is done.
    pub(super) fn new(op: OpId, began_at: Millis, from_epoch: Option<bool>) -> Self {
        let stage = match from_epoch {
            None => SuccessorPromotionStage::Beginning,
            Some(false) => SuccessorPromotionStage::Loading,
            Some(true) => SuccessorPromotionStage::Loaded,
        };
        // That load's memory writes were not tracked, so no epoch could bring them to the secondary: the pair must end.
        let secondary_loss_reason = from_epoch.map(|_| "its new owner had considered the old one lost".into());
        Self {
            op,
            began_at,
            received: None,
            stage,
            pair: None,
            holds_output: false,
            secondary_loss_reason,
            failure: None,
        }
    }

    /// Records the progress of a new primary that has yet to run its guest. The next step acts on it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events do not apply to a successor")]
    pub(crate) fn handle(&mut self, event: VmEvent) {
        match event {
            VmEvent::AllReceived { report, at } => self.received = Some((report, at)),
            // The session with the secondary now holds the guest's output. That does not count if the secondary was
            // lost before: the end of the pair is then proposed, and the guest waits for that.
            VmEvent::PairCopied => self.holds_output |= self.secondary_loss_reason.is_none(),
            VmEvent::SessionLost(why) | VmEvent::PeerRefused(why) => self.secondary_loss_reason = Some(why),
            VmEvent::DeviceStateLoaded => self.stage = SuccessorPromotionStage::Loaded,
            VmEvent::LoadFailed(why) => {
                self.failure = Some(format!("the target could not load the device state: {why}"))
            }
            VmEvent::MachineExited(why) => self.failure = Some(format!("the target's standby exited: {why}")),
            _ => {}
        }
    }

    /// Prepares a successor that has become the primary: connects to its secondary, loads the device state, and resumes
    /// the guest. After a failure this copy is discarded, and the secondary, if there still is one, takes over.
    pub(crate) fn step(mut self, core: &mut VmCore, fx: &mut Effects) -> RoleTransition {
        let Some(record) = core.view.vm.clone() else { return core.discard_machine(fx) };
        // The VM has moved on, for example because the secondary has taken it over.
        if record.promotion_of(core.me) != Some(self.op) {
            return core.discard_machine(fx);
        }
        if let Some(why) = self.failure {
            // The idle role reports this reason. `HandOff` tells the secondary to take over.
            core.failed_op = Some((self.op, why.clone()));
            fx.push(VmEffect::HandOff { reason: why });
            return core.discard_machine(fx);
        }

        if self.stage == SuccessorPromotionStage::Beginning {
            // Accept no more data from the old primary, and start a session with the new pair's secondary.
            fx.push(VmEffect::Promote);
            self.stage = SuccessorPromotionStage::Pairing;
            if let Some(pair) = record.protecting_pair() {
                self.pair = Some(pair.op);
                fx.push(VmEffect::ContinuePair { op: pair.op, to: pair.secondary, generation: record.generation });
            }
        }

        // Loading writes to the guest's memory, so the session must track writes by then (safety rule 25).
        let awaits_session = self.pair.is_some() && !self.holds_output && self.secondary_loss_reason.is_none();
        if self.stage == SuccessorPromotionStage::Pairing && !awaits_session {
            self.stage = SuccessorPromotionStage::Loading;
            fx.push(VmEffect::LoadDeviceState);
        }

        // The secondary was lost before the session could hold output, so the guest's frames would leave at once. That
        // is allowed only once the end of the pair is committed (safety rule 10).
        if let Some(pair) = record.protecting_pair()
            && let Some(why) = &self.secondary_loss_reason
            && !self.holds_output
        {
            core.end_pair(fx, pair.op, record.generation, why.clone());
            return RoleTransition::Stay(VmRole::PromotedSuccessor(self));
        }

        // The guest resumes only after the quorum has confirmed the ownership (safety rule 3). The confirmation is
        // asked for first, so that the read runs beside the load.
        if !core.ensure_confirmed(fx) || self.stage != SuccessorPromotionStage::Loaded {
            return RoleTransition::Stay(VmRole::PromotedSuccessor(self));
        }
        self.run(core, fx, &record)
    }

    /// Resumes the loaded guest on its new primary, and changes to the running role.
    fn run(self, core: &mut VmCore, fx: &mut Effects, record: &VmRecordForActor) -> RoleTransition {
        core.resume(fx, record.generation);

        // The migration's measurements are only for display, so the guest does not wait for them.
        let (report, received) = self.received.unwrap_or((MigrationReport::default(), core.now));
        // A lost secondary without a session means that this node had begun to take over, and has loaded its last
        // epoch. The guest's disks must then be rolled back to that epoch.
        let as_of_epoch = self.pair.is_none() && self.secondary_loss_reason.is_some();
        let pairing = match self.pair {
            Some(op) => PrimaryPairing::after_promotion(op, self.secondary_loss_reason),
            None => PrimaryPairing::default(),
        };
        let running = RunningRole::arrived(record.generation, self.op, report, received.min(core.now), self.began_at);
        // If no secondary can take over, this is the last copy, and a failed resume is retried until this time.
        let deadline = core.now + 2 * core.timeouts.take_over_ms;
        RoleTransition::Switch(VmRole::Running(running.in_lockstep(pairing, deadline, as_of_epoch)))
    }
}
