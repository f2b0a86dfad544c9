//! Changes the members of a pair (safety rule 25): passes the guest, or its copy, from one pair's sessions to the next.

use bytes::Bytes;
use pollux_link::LinkPurpose;
use pollux_replication::{
    ExpectedSourceSession, LockstepPrimary, PairChangePauseRequest, PairSuccessorSession, PreviousPairGuestCopy,
    ReplicationSink,
};
use pollux_state::id::{Generation, NodeId, OpId, Owner};
use pollux_vm::VmEvent;
use tokio::time::Instant;

use super::{VmActor, VmActorMessage};
use crate::hypervisor_traits::GuestInitialState;

impl VmActor {
    /// Begins to copy the guest to a successor.
    pub(super) fn prepare_successor(&mut self, op: OpId, to: Owner, generation: Generation, bandwidth: Option<u64>) {
        // If it cannot even begin, the pair ends.
        let Some(params) = self.source_params(op, to, generation, LinkPurpose::Lockstep) else { return };
        self.successor = Some(PairSuccessorSession::start(params, self.lockstep_policy, bandwidth));
    }

    pub(super) fn pause_for_regroup(&self, op: OpId, owner: NodeId, secondary: NodeId) {
        let Some(primary) = &self.primary else {
            let reason = "the connection to the secondary was lost".into();
            return self.fail_later(VmEvent::SuccessorLost { op, reason });
        };
        primary.pause_at_epoch(PairChangePauseRequest { op, owner, secondary, successor: self.successor.clone() });
    }

    pub(super) fn cancel_regroup(&mut self) {
        if let Some(primary) = &self.primary {
            primary.cancel_succession();
        }
        self.end_successor(Some("the cluster cancelled it"));
    }

    /// Ends the session with a successor. `reason` says why it did not join the pair.
    pub(super) fn end_successor(&mut self, reason: Option<&str>) {
        if let Some(successor) = self.successor.take() {
            successor.end(reason);
            self.progress = None;
        }
    }

    /// This node is the owner of a new pair.
    pub(super) fn start_next_pair(&mut self, op: OpId, to: Owner, generation: Generation) {
        self.end_successor(None);
        self.begin_session();
        // On failure the pair ends, and the old session resumes the guest.
        let Some(params) = self.source_params(op, to, generation, LinkPurpose::Lockstep) else { return };

        // This node either was the owner of the old pair, too, or got the last epoch when it stepped up.
        let from_old_pair = self.primary.take().and_then(LockstepPrimary::into_base_epoch);
        let from_promotion = self.base.take();
        let Some(base) = from_old_pair.or(from_promotion) else {
            return self.fail_later(VmEvent::SessionLost("the last epoch is unknown".into()));
        };

        let primary = self.primary.insert(LockstepPrimary::continue_from(params, base));
        primary.set_policy(self.lockstep_policy);
    }

    /// Another node is the owner of a new pair. Returns the state with which this one can be its secondary.
    pub(super) fn end_old_pair(&mut self) -> Option<Bytes> {
        self.end_successor(None);
        self.primary.take()?.demote()
    }

    /// This node has been the owner, and is the secondary now.
    pub(super) async fn step_down(&mut self, op: OpId, from: Owner, generation: Generation) {
        let memory = self.guest.borrow().as_ref().map(|guest| guest.memory());
        let state = self.end_old_pair();
        let kept = match (memory, state) {
            (Some(memory), Some(state)) => Some(PreviousPairGuestCopy { memory, state, paused_at: Instant::now() }),
            _ => None,
        };

        if self.admit_kept(op, from, generation, kept) {
            self.launch(GuestInitialState::SameMemory, generation).await;
        }
    }

    /// This node is the secondary of a new pair, with the copy that it has.
    pub(super) async fn admit_next_pair(&mut self, op: OpId, from: Owner, generation: Generation) {
        let kept = match self.sink.take() {
            Some(sink) => sink.into_copy().await,
            None => None,
        };
        let standby = self.guest();
        if let Some(standby) = &standby {
            // Its next epochs may come from another node.
            standby.mark_synced(None);
        }

        self.admit_kept(op, from, generation, kept);
        if let Some(sink) = &mut self.sink
            && let Some(standby) = standby
        {
            sink.attach_standby(standby);
        }
    }

    /// Admits the next pair's owner to the copy from the old pair. `false`: nothing was kept, and the core is told.
    fn admit_kept(
        &mut self,
        op: OpId,
        from: Owner,
        generation: Generation,
        kept: Option<PreviousPairGuestCopy>,
    ) -> bool {
        let Some(kept) = kept else {
            self.begin_session();
            self.fail_later(VmEvent::MachineFailed("its copy is incomplete".into()));
            return false;
        };
        let expected = ExpectedSourceSession { vm: self.vm, op, from, generation };
        self.admit(expected, |services, expected, events| {
            ReplicationSink::for_next_pair(services, expected, events, kept)
        });
        true
    }

    /// This node has become the owner, as a successor.
    pub(super) async fn step_up(&mut self) {
        self.begin_session();
        let Some(sink) = &self.sink else { return };
        // Otherwise there is nothing to load, which fails.
        if let Some((base, received)) = sink.promote().await {
            self.base = Some(base);
            self.send_to_self(VmActorMessage::Event(received));
        }
    }

    /// The state to load, and when its guest was paused. Also closes a successor's sink.
    pub(super) fn device_state(&mut self) -> Option<(Bytes, Instant)> {
        let state = self.sink.as_mut()?.device_state();

        let is_promoted = self.core.view().vm.as_ref().is_some_and(|seen| seen.promotion_of(self.me).is_some());
        if is_promoted && let Some(sink) = self.sink.take() {
            sink.end("this node has become the owner");
        }
        state
    }
}
