//! This node's consensus status, for display and metrics. Never use it for ownership decisions.

use openraft::ServerState;
use pollux_state::{id::NodeId, whole_ms};
use serde::Serialize;

use crate::{consensus::Consensus, election_stats::ElectionStats};

/// A node's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    /// Receives the log without a vote.
    Learner,
    /// Votes.
    Follower,
    /// Stands for election.
    Candidate,
    /// Leads.
    Leader,
    /// No longer takes part: it was shut down, or its store failed.
    Stopped,
}

/// The status of a node's consensus layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ConsensusStatus {
    /// This node.
    pub node: NodeId,
    pub role: RaftRole,
    /// The leader, as far as it knows.
    pub leader: Option<NodeId>,
    /// Its current term.
    pub term: u64,
    pub voters: Vec<NodeId>,
    /// Nodes that receive the log without a vote.
    pub learners: Vec<NodeId>,
    /// Index of its last log entry.
    pub last_log: Option<u64>,
    /// Index of the last entry applied.
    pub applied: Option<u64>,
    /// Index of the last entry in its snapshot.
    pub snapshot: Option<u64>,
    /// Index of the last entry removed from the beginning of its log.
    pub purged: Option<u64>,
    /// On the leader: time since a majority last answered, in milliseconds.
    pub quorum_seen_ms: Option<u64>,
    /// Time since this node's last contact with the current leader, in milliseconds; `null` before the first:
    /// [`Consensus::since_leader_contact`]. The metric is `pollux_raft_touched_seconds`.
    #[serde(rename = "touched_ms")]
    pub leader_contact_ms: Option<u64>,
    /// Counters of changes of leadership.
    pub counts: ElectionStats,
    /// Free bytes on the file system of its log, without the reserve; `None`: not known yet.
    pub log_free_bytes: Option<u64>,
    /// The reason why its log cannot be written, if so: until then it takes no part.
    pub failure: Option<String>,
}

impl Consensus {
    /// The status, from the last report of openraft.
    #[must_use]
    pub fn status(&self) -> ConsensusStatus {
        let metrics = self.raft().metrics().borrow().clone();
        let members = metrics.membership_config.membership();
        ConsensusStatus {
            node: self.node(),
            role: match metrics.state {
                ServerState::Learner => RaftRole::Learner,
                ServerState::Follower => RaftRole::Follower,
                ServerState::Candidate => RaftRole::Candidate,
                ServerState::Leader => RaftRole::Leader,
                ServerState::Shutdown => RaftRole::Stopped,
            },
            leader: self.followed_leader().borrow().or(metrics.current_leader.map(NodeId)),
            term: metrics.current_term,
            voters: members.voter_ids().map(NodeId).collect(),
            learners: members.learner_ids().map(NodeId).collect(),
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            purged: metrics.purged.map(|id| id.index),
            quorum_seen_ms: metrics.millis_since_quorum_ack,
            leader_contact_ms: self.since_leader_contact().map(whole_ms),
            counts: self.counts(),
            log_free_bytes: self.log_free_bytes(),
            failure: self.log_health().failure().map(str::to_owned),
        }
    }
}
