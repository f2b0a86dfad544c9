//! Turns observations of failed hosts and lost quorums into events, once each.

use alloc::format;

use super::{About, Step};
use crate::{
    availability::Observation,
    command::{Outcome, Refusal},
};

impl Step<'_> {
    pub(super) fn observed(&mut self, what: Observation) -> Result<Outcome, Refusal> {
        let node = match what {
            Observation::Down(node) | Observation::Up(node) => node,
            Observation::QuorumRestored { .. } => self.proposal.by,
        };
        let name = self.node(node)?.name.clone();
        let (known, members) = (&mut self.state.availability, &self.state.nodes);
        known.down.retain(|node| members.contains_key(node));
        known.went_down.retain(|node, _| members.contains_key(node));
        let text = match what {
            Observation::Down(_) => known.down.insert(node).then(|| {
                known.went_down.insert(node, self.place.index);
                format!("node {name} is down: its heartbeats have stopped")
            }),
            Observation::Up(_) => known.down.remove(&node).then(|| format!("node {name} is up again")),
            Observation::QuorumRestored { lost_ms, applied } => {
                // If the others could record this node as down meanwhile, they had a quorum.
                let was_isolated = known.went_down.get(&node).is_some_and(|index| *index > applied);
                (!was_isolated && known.quorum_restored <= applied).then(|| {
                    known.quorum_restored = self.place.index;
                    format!("the quorum is restored; it was lost for {} s, as seen from {name}", lost_ms / 1_000)
                })
            }
        };
        if let Some(text) = text {
            self.event(About { node: Some(node), ..About::default() }, text);
        }
        Ok(Outcome::Done)
    }
}
