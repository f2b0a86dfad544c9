//! The actor's part in a change of its pair (safety rule 25): it passes the guest, or its copy, from the sessions of one pair to those of the next.

use bytes::Bytes;
use pollux_replication::{Kept, Primary, Sink, Stand, Successor};
use pollux_state::id::{Generation, NodeId, OpId, Owner};
use pollux_vm::Event;
use tokio::time::Instant;

use super::{Actor, Mail};
use crate::host::Origin;

impl Actor {
    /// Begins to copy the guest to a successor.
    pub(super) fn prepare(&mut self, op: OpId, to: Owner, generation: Generation, bandwidth: Option<u64>) {
        // If it cannot even begin, the pair ends.
        let Some((guest, greeting, to)) = self.greet(op, to, generation) else { return };
        let (services, limits) = (self.shared.services(), (self.terms, bandwidth));
        self.successor = Some(Successor::start(services, guest, (greeting, to), self.reporter.clone(), limits));
    }

    pub(super) fn stand(&self, op: OpId, owner: NodeId, secondary: NodeId) {
        match &self.primary {
            Some(primary) => primary.stand(Stand { op, owner, secondary, successor: self.successor.clone() }),
            None => self.fail_later(Event::SuccessorLost { op, why: "the connection to the secondary is gone".into() }),
        }
    }

    pub(super) fn call_off(&mut self) {
        self.primary.iter().for_each(Primary::call_off);
        self.end_successor(Some("the log has called it off"));
    }

    /// Ends the session with a successor. `reason`: it has not taken its place, because of this.
    pub(super) fn end_successor(&mut self, reason: Option<&str>) {
        if let Some(successor) = self.successor.take() {
            successor.end(reason);
            self.progress = None;
        }
    }

    /// This node is the owner of a new pair.
    pub(super) fn pair_on(&mut self, op: OpId, to: Owner, generation: Generation) {
        self.end_successor(None);
        let reporter = self.begin_session();
        // If this fails the pair ends, and the old session lets the guest go on then.
        let Some((guest, greeting, to)) = self.greet(op, to, generation) else { return };
        let base = self.primary.take().and_then(Primary::pass_on).or(self.base.take());
        let Some(base) = base else { return self.fail_later(Event::SessionLost("the last epoch is unknown".into())) };
        let primary = Primary::go_on(self.shared.services(), guest, (greeting, to), reporter, base);
        primary.keep_to(self.terms);
        self.primary = Some(primary);
    }

    /// Another node is the owner of a new pair. Returns the state with which this one can be its secondary.
    pub(super) fn end_old_pair(&mut self) -> Option<Bytes> {
        self.end_successor(None);
        self.primary.take()?.step_down()
    }

    /// This node has been the owner, and is the secondary now.
    pub(super) async fn step_down(&mut self, op: OpId, from: Owner, generation: Generation) {
        let memory = self.guest.borrow().as_ref().map(|guest| guest.memory());
        let kept = memory.zip(self.end_old_pair()).map(|(memory, state)| Kept { memory, state, since: Instant::now() });
        if self.admit_kept(op, from, generation, kept) {
            self.launch(Origin::Own, generation).await;
        }
    }

    /// This node is the secondary of a new pair, with the copy that it has.
    pub(super) async fn admit_pair_on(&mut self, op: OpId, from: Owner, generation: Generation) {
        let kept = match self.sink.take() {
            Some(sink) => sink.keep().await,
            None => None,
        };
        let standby = self.guest.borrow().clone();
        // Its next epochs may come from another node.
        standby.iter().for_each(|standby| standby.vouch(None));
        self.admit_kept(op, from, generation, kept);
        if let (Some(sink), Some(standby)) = (&mut self.sink, standby) {
            sink.guest_is_ready(standby);
        }
    }

    /// `false`: nothing was kept, and the core is told.
    fn admit_kept(&mut self, op: OpId, from: Owner, generation: Generation, kept: Option<Kept>) -> bool {
        let reporter = self.begin_session();
        let Some(kept) = kept else {
            self.fail_later(Event::MachineFailed("its copy is not whole".into()));
            return false;
        };
        self.sink = Some(Sink::of_next_pair(self.shared.services(), (self.vm, op, from, generation), reporter, kept));
        std::mem::take(&mut self.early).into_iter().for_each(|stream| self.stream(stream));
        true
    }

    /// This node has become the owner, as a successor.
    pub(super) async fn step_up(&mut self) {
        drop(self.begin_session());
        let Some(sink) = &self.sink else { return };
        // Otherwise there is nothing to load, which fails.
        if let Some((base, received)) = sink.step_up().await {
            self.base = Some(base);
            self.post_later(Mail::Event(received));
        }
    }

    /// The state to load, with the time since which its guest stands still. The sink of a successor ends with that.
    pub(super) fn device_state(&mut self) -> Option<(Bytes, Instant)> {
        let state = self.sink.as_mut()?.device_state();
        if self.core.view().vm.as_ref().is_some_and(|seen| seen.succeeded_by(self.me).is_some()) {
            self.sink.take().into_iter().for_each(|sink| sink.end("this node has become the owner"));
        }
        state
    }
}
