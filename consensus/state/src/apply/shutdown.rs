//! Records exiting daemons, and the phases of a cluster's shutdown.

use alloc::{collections::BTreeSet, format};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::{Incarnation, NodeId, OpId},
    node::Node,
    shutdown::{ClusterShutdown, ShutdownPhase},
    vm::VmPlacementPriority,
};

impl LogEntryApplier<'_> {
    pub(super) fn announce_exit(&mut self, incarnation: Incarnation) -> ApplyResult {
        let node = self.current_proposer(incarnation)?;
        let id = node.id;
        let text = format!("{} is shutting down", node.name);
        if self.state.shutdowns.exiting.insert(id) {
            self.record_event(EventSubject::node(id), text);
        }
        Ok(ApplyOutcome::Done)
    }

    /// An exiting daemon reports that too few voters will be left. The guests that need a quorum then shut down while
    /// there still is one.
    pub(super) fn announce_quorum_end(&mut self, incarnation: Incarnation) -> ApplyResult {
        let node = self.current_proposer(incarnation)?;
        let id = node.id;
        let text =
            format!("the quorum ends with the shutdown of {}: the guests that need it shut down first", node.name);
        // A shutdown that is already stopping guests keeps its phase.
        if !self.state.shutdowns.is_cluster_stopping() {
            self.enter_shutdown_phase(ShutdownPhase::QuorumEnding);
            self.record_event(EventSubject::node(id), text);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Asks all guests to shut down, and records the hosts whose restart the cluster then waits for.
    pub(super) fn shut_down_cluster(&mut self) -> ApplyResult {
        // Every host may ask when its UPS runs low, and a later request must not await fewer hosts. But after some have
        // restarted, the power has failed again: they have to restart once more, and the wait for the others starts
        // over.
        let mut hosts = match self.state.shutdowns.phase() {
            Some(ShutdownPhase::Requested { restarted, .. }) if restarted.is_empty() => return Ok(ApplyOutcome::Done),
            Some(ShutdownPhase::Requested { hosts, .. }) => hosts.clone(),
            Some(ShutdownPhase::QuorumEnding | ShutdownPhase::Starting { .. }) | None => BTreeSet::new(),
        };

        let down = &self.state.recorded_availability.down;
        let is_up = |node: &&Node| node.incarnation != Incarnation::default() && !down.contains(&node.id);
        hosts.extend(self.state.hosts().filter(is_up).map(|node| node.id));
        self.enter_shutdown_phase(ShutdownPhase::Requested { hosts, restarted: BTreeSet::new() });
        self.record_event(EventSubject::default(), "the cluster is being shut down: all guests shut down");
        Ok(ApplyOutcome::Done)
    }

    /// Lets VMs start again after a cluster shutdown: those down to `priority`, or all if that is `None`. `after`
    /// identifies the phase that the proposer saw, so that a late proposal cannot end a newer shutdown.
    pub(super) fn resume_vms(&mut self, after: OpId, priority: Option<VmPlacementPriority>) -> ApplyResult {
        if self.state.shutdowns.cluster.as_ref().is_none_or(|shutdown| shutdown.id != after) {
            return Err(Refusal::invalid("shutdown", "it has entered another phase meanwhile; try again"));
        }

        if self.state.shutdowns.is_cluster_stopping() {
            self.record_event(EventSubject::default(), "the shutdown is over: the VMs start again, by priority");
        }
        match priority {
            Some(priority) => self.enter_shutdown_phase(ShutdownPhase::Starting { priority }),
            None => self.state.shutdowns.cluster = None,
        }
        Ok(ApplyOutcome::Done)
    }

    /// Records that a new daemon runs on `node`.
    pub(super) fn record_daemon_return(&mut self, node: NodeId) {
        let shutdowns = &mut self.state.shutdowns;
        shutdowns.exiting.remove(&node);
        if let Some(ClusterShutdown { phase: ShutdownPhase::Requested { restarted, .. }, .. }) = &mut shutdowns.cluster
        {
            restarted.insert(node);
        }
    }

    /// Stops waiting for a node that was removed.
    pub(super) fn forget_exit(&mut self, node: NodeId) {
        let shutdowns = &mut self.state.shutdowns;
        shutdowns.exiting.remove(&node);
        if let Some(ShutdownPhase::Requested { hosts, restarted }) =
            shutdowns.cluster.as_mut().map(|shutdown| &mut shutdown.phase)
        {
            hosts.remove(&node);
            restarted.remove(&node);
        }
    }

    fn enter_shutdown_phase(&mut self, phase: ShutdownPhase) {
        self.state.shutdowns.cluster = Some(ClusterShutdown { id: self.proposal.id, phase });
    }

    /// The proposer, if `incarnation` is still its daemon. The last proposal of an exiting daemon may arrive late, and
    /// must not stop guests after its host is back.
    fn current_proposer(&self, incarnation: Incarnation) -> Result<&Node, Refusal> {
        let node = self.node(self.proposal.proposer)?;
        if self.safety_checks.compare_incarnation && node.incarnation != incarnation {
            return Err(Refusal::IncarnationChanged {
                node: node.name.clone(),
                after: incarnation,
                current: node.incarnation,
            });
        }
        Ok(node)
    }
}
