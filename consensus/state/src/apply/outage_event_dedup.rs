//! Turns observations of failed hosts and lost quorums into events, once each.

use alloc::format;

use super::{ApplyResult, EventSubject, LogEntryApplier};
use crate::{command::ApplyOutcome, outage_event_dedup::NodeOrQuorumChange};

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
        }
        Ok(ApplyOutcome::Done)
    }
}
