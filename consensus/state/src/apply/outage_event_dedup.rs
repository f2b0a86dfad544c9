//! Turns observations of failed hosts, lost quorums and paused guests into events, once each.

use alloc::{format, vec::Vec};

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    feature_level::OUTAGE_EVENTS_SINCE,
    id::VmId,
    outage_event_dedup::NodeOrQuorumChange,
};

impl LogEntryApplier<'_> {
    /// Records that a node went down or came back, or that the quorum is restored. Several nodes may report the same
    /// change, and only the first report makes an event.
    pub(super) fn record_observation(&mut self, what: NodeOrQuorumChange) -> ApplyResult {
        let node = match what {
            NodeOrQuorumChange::Down(node) | NodeOrQuorumChange::Up(node) => node,
            NodeOrQuorumChange::QuorumRestored { .. } => self.proposal.proposer,
        };
        let name = self.node(node)?.name.clone();

        let known = &mut self.state.recorded_availability;
        let members = &self.state.nodes;
        // Nodes that were removed since the last report are forgotten.
        known.down.retain(|node| members.contains_key(node));
        known.down_at_index.retain(|node, _| members.contains_key(node));

        // `None`: there is nothing new to report.
        let text = match what {
            NodeOrQuorumChange::Down(_) if known.down.contains(&node) => None,
            NodeOrQuorumChange::Down(_) => {
                known.down.insert(node);
                known.down_at_index.insert(node, self.position.index);
                known.down_since.insert(node, self.proposal.at);
                Some(format!("node {name} is down: its heartbeats have stopped"))
            }
            NodeOrQuorumChange::Up(_) if !known.down.contains(&node) => None,
            NodeOrQuorumChange::Up(_) => {
                known.down.remove(&node);
                Some(format!("node {name} is up again"))
            }
            NodeOrQuorumChange::QuorumRestored { lost_ms, applied } => {
                // If the others could record this node as down meanwhile, they had a quorum.
                let was_isolated = known.down_at_index.get(&node).is_some_and(|index| *index > applied);
                // `applied` is the last entry that the reporter had before the outage. A later record is about the same
                // one.
                let is_recorded = known.quorum_restored_index > applied;
                if was_isolated || is_recorded {
                    None
                } else {
                    known.quorum_restored_index = self.position.index;
                    Some(format!("the quorum is restored; it was lost for {} s, as seen from {name}", lost_ms / 1_000))
                }
            }
        };
        known.down_since.retain(|node, _| known.down.contains(node));

        if let Some(text) = text {
            self.record_event(EventSubject::node(node), text);
            self.record_for_guests(what, &name);
        }
        Ok(ApplyOutcome::Done)
    }

    /// Gives each VM of a host that went down or came back an event of its own, for its page and its charts.
    fn record_for_guests(&mut self, what: NodeOrQuorumChange, host: &str) {
        let (node, change) = match what {
            _ if self.state.level < OUTAGE_EVENTS_SINCE => return,
            NodeOrQuorumChange::Down(node) => (node, format!("is down or cut off with its host {host}")),
            NodeOrQuorumChange::Up(node) => (node, format!("has its host {host} back")),
            NodeOrQuorumChange::QuorumRestored { .. } => return,
        };
        let events: Vec<_> =
            self.state.vms_owned_by(node).map(|vm| (vm.id, format!("VM {} {change}", vm.spec.name))).collect();
        for (vm, text) in events {
            self.record_event(EventSubject::vm(vm), text);
        }
    }

    /// Records that a disk error has paused a guest for this `reason`, or that the pause is over.
    pub(super) fn record_disk_pause(&mut self, id: VmId, reason: Option<&str>) -> ApplyResult {
        let vm = self.vm(id)?;
        if vm.phase.owner().is_none_or(|owner| owner.node != self.proposal.proposer) {
            return Err(Refusal::wrong_phase(vm, "only its owner knows whether it is paused"));
        }
        let text = match reason {
            Some(reason) => format!("VM {} is paused by a disk error: {reason}", vm.spec.name),
            None => format!("the disks of VM {} work again", vm.spec.name),
        };
        self.record_event(EventSubject::vm(id), text);
        Ok(ApplyOutcome::Done)
    }
}
