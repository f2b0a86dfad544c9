//! The leader's failure detector.
//!
//! The leader's consensus layer owns it from its election until it steps down; every node sends it heartbeats, and
//! anybody may ask for its verdicts. A verdict is a *suspicion*, for display and for choosing the order in which to ask
//! nodes: only the log decides who may act. Pure: times are milliseconds of the leader's own monotonic clock, passed
//! in.

use alloc::{collections::BTreeMap, string::String, vec::Vec};

use serde::{Deserialize, Serialize};

use crate::id::{Incarnation, NodeId};

/// Time without heartbeats after which a node is suspect, in milliseconds: four intervals of 250 ms, more than a lost
/// packet or a busy moment explains.
pub const SUSPECT_AFTER_MS: u64 = 1_000;
/// The same for counting as down: three times as long, well beyond an election.
pub const DOWN_AFTER_MS: u64 = 3_000;

/// The leader's verdict on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LivenessVerdict {
    /// Sent a heartbeat recently.
    Alive,
    /// No heartbeat for [`SUSPECT_AFTER_MS`].
    Suspect,
    /// No heartbeat for [`DOWN_AFTER_MS`].
    Down,
}

/// The health of a node's log, as the node reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftLogHealth {
    /// Written normally, with enough free space.
    #[default]
    #[serde(rename = "Well")]
    Healthy,
    /// Written normally; its file system is nearly full.
    Low {
        /// Free bytes on that file system.
        free_bytes: u64,
    },
    /// Not writable: the node takes no part in decisions, and its guests continue.
    Failed {
        /// The operating system's error, or the time for which it has not answered.
        why: String,
    },
}

impl RaftLogHealth {
    /// The reason why the log cannot be written, if it cannot.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        match self {
            Self::Failed { why } => Some(why),
            Self::Healthy | Self::Low { .. } => None,
        }
    }
}

/// The health of a node, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHealth {
    pub node: NodeId,
    /// The leader's verdict on it.
    pub verdict: LivenessVerdict,
    /// Milliseconds since its last heartbeat, or since this leader's election if none has arrived.
    pub silent_ms: u64,
    /// The incarnation that sent the last heartbeat; `None`: this leader has received none.
    pub incarnation: Option<Incarnation>,
    /// The health of its log, from the last heartbeat.
    pub log: RaftLogHealth,
}

/// The leader's failure detector.
#[derive(Debug, Clone)]
pub struct FailureDetector {
    now_ms: u64,
    nodes: BTreeMap<NodeId, LastHeartbeat>,
}

#[derive(Debug, Clone)]
struct LastHeartbeat {
    at_ms: u64,
    incarnation: Option<Incarnation>,
    log: RaftLogHealth,
}

impl FailureDetector {
    /// For a newly elected leader. All timeouts start now: heartbeats to the previous leader say nothing about this
    /// one's links.
    #[must_use]
    pub fn new(now_ms: u64, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let mut detector = Self { now_ms, nodes: BTreeMap::new() };
        detector.set_nodes(nodes, now_ms);
        detector
    }

    /// Updates the members: timeouts of new ones start now, and former ones are dropped.
    pub fn set_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>, now_ms: u64) {
        let at_ms = self.advance_clock(now_ms);
        let mut known = core::mem::take(&mut self.nodes);
        for node in nodes {
            let last =
                known.remove(&node).unwrap_or(LastHeartbeat { at_ms, incarnation: None, log: RaftLogHealth::Healthy });
            self.nodes.insert(node, last);
        }
    }

    /// Records a heartbeat. It is ignored if the sender is no member or an earlier incarnation.
    pub fn record_heartbeat(&mut self, node: NodeId, incarnation: Incarnation, log: RaftLogHealth, now_ms: u64) {
        let at_ms = self.advance_clock(now_ms);
        if let Some(last) = self.nodes.get_mut(&node)
            && last.incarnation.is_none_or(|latest| incarnation >= latest)
        {
            *last = LastHeartbeat { at_ms, incarnation: Some(incarnation), log };
        }
    }

    /// The health of each member now, by id.
    #[must_use]
    pub fn health(&self, now_ms: u64) -> Vec<NodeHealth> {
        // A clock that goes back counts as stopped at the latest time seen.
        let now_ms = now_ms.max(self.now_ms);
        let mut health = Vec::with_capacity(self.nodes.len());
        for (node, last) in &self.nodes {
            let LastHeartbeat { at_ms, incarnation, log } = last.clone();
            let silent_ms = now_ms.saturating_sub(at_ms);
            health.push(NodeHealth { node: *node, verdict: verdict(silent_ms), silent_ms, incarnation, log });
        }
        health
    }

    /// Treats a clock that goes back as stopped, which neither advances nor resets a timeout.
    fn advance_clock(&mut self, now_ms: u64) -> u64 {
        self.now_ms = self.now_ms.max(now_ms);
        self.now_ms
    }
}

fn verdict(silent_ms: u64) -> LivenessVerdict {
    if silent_ms >= DOWN_AFTER_MS {
        LivenessVerdict::Down
    } else if silent_ms >= SUSPECT_AFTER_MS {
        LivenessVerdict::Suspect
    } else {
        LivenessVerdict::Alive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);
    const INCARNATION: Incarnation = Incarnation(3);

    fn health_of(detector: &FailureDetector, node: NodeId, now_ms: u64) -> NodeHealth {
        detector.health(now_ms).into_iter().find(|health| health.node == node).expect("a member")
    }

    #[test]
    fn node_is_suspect_then_down_until_next_heartbeat() {
        let mut detector = FailureDetector::new(0, [N1, N2]);
        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 500);
        assert_eq!(health_of(&detector, N1, 500 + SUSPECT_AFTER_MS - 1).verdict, LivenessVerdict::Alive);
        assert_eq!(health_of(&detector, N1, 500 + SUSPECT_AFTER_MS).verdict, LivenessVerdict::Suspect);
        assert_eq!(health_of(&detector, N1, 500 + DOWN_AFTER_MS - 1).verdict, LivenessVerdict::Suspect);
        let down = health_of(&detector, N1, 500 + DOWN_AFTER_MS);
        let expected = NodeHealth {
            node: N1,
            verdict: LivenessVerdict::Down,
            silent_ms: DOWN_AFTER_MS,
            incarnation: Some(INCARNATION),
            log: RaftLogHealth::Healthy,
        };
        assert_eq!(down, expected);

        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 9_000);
        assert_eq!(health_of(&detector, N1, 9_100).verdict, LivenessVerdict::Alive);
    }

    #[test]
    fn node_with_failed_log_is_alive_and_reports_it() {
        let mut detector = FailureDetector::new(0, [N1]);
        let failed = RaftLogHealth::Failed { why: "no space left on device".into() };
        detector.record_heartbeat(N1, INCARNATION, failed.clone(), 100);
        let health = health_of(&detector, N1, 200);
        assert_eq!((health.verdict, health.log), (LivenessVerdict::Alive, failed));

        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 300);
        assert_eq!(health_of(&detector, N1, 300).log, RaftLogHealth::Healthy);
    }

    #[test]
    fn new_leader_counts_from_its_election() {
        let detector = FailureDetector::new(1_000_000, [N1]);
        assert_eq!(health_of(&detector, N1, 1_000_000).verdict, LivenessVerdict::Alive);
        let silent = health_of(&detector, N1, 1_000_000 + DOWN_AFTER_MS);
        assert_eq!((silent.verdict, silent.incarnation), (LivenessVerdict::Down, None));
    }

    #[test]
    fn heartbeat_of_earlier_incarnation_is_ignored() {
        let mut detector = FailureDetector::new(0, [N1]);
        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 100);
        detector.record_heartbeat(N1, Incarnation(2), RaftLogHealth::Healthy, 2_000);
        assert_eq!(health_of(&detector, N1, 2_000).silent_ms, 1_900);
    }

    #[test]
    fn detector_follows_membership_changes() {
        let mut detector = FailureDetector::new(0, [N1]);
        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 50);
        detector.set_nodes([N1, N2], 5_000);
        assert_eq!(health_of(&detector, N1, 5_000).silent_ms, 4_950);
        assert_eq!(health_of(&detector, N2, 5_000).silent_ms, 0);

        detector.set_nodes([N2], 6_000);
        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 6_000);
        assert_eq!(detector.health(6_000).len(), 1);
    }

    #[test]
    fn backward_clock_jump_is_harmless() {
        let mut detector = FailureDetector::new(10_000, [N1]);
        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 20_000);
        detector.record_heartbeat(N1, INCARNATION, RaftLogHealth::Healthy, 3);
        assert_eq!(health_of(&detector, N1, 0).silent_ms, 0);
        assert_eq!(health_of(&detector, N1, 20_500).silent_ms, 500);
        assert_eq!(health_of(&detector, N1, u64::MAX).verdict, LivenessVerdict::Down);
    }
}
