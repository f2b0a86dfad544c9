//! The primary's side of a change of the lockstep pair (safety rule 25).
//!
//! ```text
//!           SuccessorCopied,
//!           view confirmed
//!   Copying --------------------> Pausing --paused--> PromoteSuccessor proposed --committed--> see `lockstep_primary`
//!      '----------------------------'-----------------------'--successor removed--> the guest resumes
//! ```
//! The current secondary needs no copy. Once paused, the guest resumes only after a commit: otherwise the old
//! secondary's acknowledgements could release output while another node is entitled to take over.

use alloc::string::String;

use pollux_state::{
    Command, VmCommand,
    id::{Generation, OpId, Owner},
    vm::{PairReplacementNode, PairRole},
};

use crate::{
    Effects, Millis, VmCore, VmEffect, VmEvent, VmRoleActivityKind, events_and_effects::MigrationProgress,
    replicated_state_view::VmRecordForActor,
};

/// How long a complete copy waits for a quorum, in milliseconds. Pages dirtied meanwhile are sent during the pause.
const QUORUM_TIMEOUT_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct LockstepPairChange {
    successor: PairReplacementNode,
    stage: PairChangeStage,
    /// Progress not yet reported.
    progress: Option<MigrationProgress>,
    /// When the copy completed.
    copied_at: Option<Millis>,
}

#[derive(Debug, PartialEq, Eq)]
enum PairChangeStage {
    Copying,
    Copied,
    Pausing,
    Paused,
    Proposed,
    Failed(String),
}

impl LockstepPairChange {
    /// Starts a change of the pair by copying the running guest to the successor.
    pub(super) fn begin(
        fx: &mut Effects,
        record: &VmRecordForActor,
        successor: PairReplacementNode,
        secondary: Owner,
    ) -> Self {
        let PairReplacementNode { op, to, .. } = successor;
        let stage = if to == secondary {
            // The secondary has a copy already.
            PairChangeStage::Copied
        } else {
            let bandwidth = record.migration_options.and_then(|options| options.bandwidth);
            fx.push(VmEffect::CopyToSuccessor { op, to, generation: record.generation, bandwidth });
            PairChangeStage::Copying
        };
        Self { successor, stage, progress: None, copied_at: None }
    }

    pub(super) fn op(&self) -> OpId {
        self.successor.op
    }

    /// True once the log may have put the successor in its place.
    pub(super) fn is_proposed(&self) -> bool {
        self.stage == PairChangeStage::Proposed
    }

    /// The activity of a primary that is paused for a migration.
    pub(super) fn activity(&self) -> Option<VmRoleActivityKind> {
        let paused = matches!(self.stage, PairChangeStage::Paused | PairChangeStage::Proposed);
        (paused && self.successor.role == PairRole::Owner).then_some(VmRoleActivityKind::HandedOver)
    }

    /// Records the progress of the successor's copy and of the guest's pause. Events of an earlier change are ignored.
    pub(super) fn handle(&mut self, event: &VmEvent) {
        let current = self.successor.op;
        match (event, &self.stage) {
            // Only a change of the owner is a migration, whose progress users see.
            (VmEvent::SuccessorProgress(progress), PairChangeStage::Copying)
                if self.successor.role == PairRole::Owner =>
            {
                self.progress = Some(*progress)
            }
            (VmEvent::SuccessorCopied { op }, PairChangeStage::Copying) if *op == current => {
                self.stage = PairChangeStage::Copied
            }
            (VmEvent::PausedAtEpoch { op }, PairChangeStage::Pausing) if *op == current => {
                self.stage = PairChangeStage::Paused
            }
            // The change can be called off even while the guest is paused, but not once the new pair is proposed: it
            // may be committed already. After that the secondary takes over from a lost successor.
            (VmEvent::SuccessorLost { op, reason }, _) if *op == current && !self.is_proposed() => {
                self.stage = PairChangeStage::Failed(reason.clone());
            }
            _ => {}
        }
    }

    /// Takes the next step, while the log has this successor and `secondary` protects the guest. Once the successor has
    /// a copy, the guest is paused and `PromoteSuccessor` is proposed: the entry that puts the successor into the pair.
    /// The pause keeps all copies identical until the log has decided (safety rule 25).
    pub(super) fn advance(&mut self, core: &mut VmCore, fx: &mut Effects, secondary: Owner, expect: Generation) {
        let op = self.successor.op;
        if let Some(progress) = self.progress.take() {
            fx.push(VmEffect::MigrationProgress(progress));
        }

        if (core.exiting || core.keeps_guests_on_exit) && !self.is_proposed() {
            // The other nodes' daemons may exit too, and only an owner can keep a guest for its next incarnation.
            self.stage = PairChangeStage::Failed("the daemon of its node is shutting down".into());
        }
        // A secondary gets every epoch, but any other successor's copy grows stale while it waits.
        if self.stage == PairChangeStage::Copied && self.successor.to != secondary {
            let copied_at = *self.copied_at.get_or_insert(core.now);
            if core.now - copied_at > QUORUM_TIMEOUT_MS {
                let why = "the cluster had no quorum when its copy was complete; try again";
                self.stage = PairChangeStage::Failed(why.into());
            }
        }

        match &self.stage {
            // Without a quorum the guest would stay paused until there is one (safety rule 6).
            PairChangeStage::Copied if core.ensure_confirmed(fx) => {
                let (owner, secondary) = self.successor.resulting_pair(core.me, secondary);
                fx.push(VmEffect::PauseAtEpoch { op, owner: owner.node, secondary: secondary.node });
                self.stage = PairChangeStage::Pausing;
            }
            PairChangeStage::Paused => {
                // Only once: the log refuses it only if the successor is gone, which the view is about to show.
                core.propose(fx, VmCommand::PromoteSuccessor { vm: core.vm, op, expect });
                // `propose` does nothing during the backoff after a refusal.
                if core
                    .has_pending_proposal(|command| matches!(command, Command::Vm(VmCommand::PromoteSuccessor { .. })))
                {
                    self.stage = PairChangeStage::Proposed;
                }
            }
            // A paused guest resumes only once this entry has removed the successor from the log.
            PairChangeStage::Failed(reason) => core.cancel_succession(fx, op, expect, reason.clone()),
            PairChangeStage::Copying
            | PairChangeStage::Copied
            | PairChangeStage::Pausing
            | PairChangeStage::Proposed => {}
        }
    }
}
