//! This node's election state, according to openraft's core.
//!
//! One task per node polls the core once per heartbeat and on every leadership change, until shutdown. It publishes the
//! result to [`leader_tracking`](crate::leader_tracking), [`pre_vote`](crate::pre_vote), and reads that report their
//! age.

use std::{collections::BTreeSet, time::Duration};

use openraft::ServerState;
use tokio::time::{Instant, timeout};

use crate::{
    consensus::Consensus,
    openraft_types::{Fatal, LogId, Raft},
    rpc_messages::PreVoteRequest,
    store::log::RaftLogStore,
    timing::RaftTiming,
};

/// A node's view of the leader and the voters.
#[derive(Debug, Clone)]
pub(crate) struct LeaderAndVoters {
    pub(crate) leading: bool,
    /// True if it has accepted a leader and had contact with it within the leader lease.
    pub(crate) has_leader_contact: bool,
    /// The accepted leader and the time of last contact.
    leader_contact: Option<(u64, Instant)>,
    /// The time of its last vote, if the election has no winner as far as it knows.
    voted_at: Option<Instant>,
    pub(crate) last_log: Option<LogId>,
    /// The voters; two sets during a change of membership.
    pub(crate) voters: Vec<BTreeSet<u64>>,
}

impl LeaderAndVoters {
    pub(crate) async fn query(raft: &Raft, log: &RaftLogStore, lease: Duration) -> Result<Self, Fatal> {
        let last_log = log.last();
        // openraft's core answers this itself: a node whose core hangs does not answer, and so does not support an
        // election.
        raft.with_raft_state(move |state| {
            let vote = state.vote_ref();
            // A vote is committed once its candidate has won.
            let leader = if vote.is_committed() { vote.leader_id().voted_for() } else { None };
            let leader_contact = leader.zip(state.vote_last_modified());
            let has_leader_contact =
                leader_contact.is_some_and(|(_, at)| Instant::now().saturating_duration_since(at) <= lease);
            let voted_at = if leader.is_none() { state.vote_last_modified() } else { None };
            Self {
                leading: state.server_state == ServerState::Leader,
                has_leader_contact,
                leader_contact,
                voted_at,
                last_log,
                voters: state.membership_state.effective().membership().get_joint_config().clone(),
            }
        })
        .await
    }

    /// True if this node has no live leader either, and the candidate's log is not behind its own.
    pub(crate) fn grants_pre_vote(&self, candidate: &PreVoteRequest) -> bool {
        !self.leading && !self.has_leader_contact && candidate.last_log >= self.last_log
    }

    /// The earliest time to start an election if the leader stays unresponsive or none is elected. Voters take turns to
    /// avoid a split vote. Witnesses come last: every commit waits for the leader's disk and network, and theirs are
    /// often slower than a host's.
    pub(crate) fn campaign_time(&self, me: u64, witnesses: &BTreeSet<u64>, timing: &RaftTiming) -> Option<Instant> {
        let (silent_leader, first_turn) = match (self.leader_contact, self.voted_at) {
            (Some((leader, contact_at)), _) => (Some(leader), contact_at + timing.lease()),
            // A winner with a slow disk needs time to announce itself.
            (None, Some(voted_at)) => (None, voted_at + timing.election_max),
            (None, None) => return None,
        };

        let rank = |id: u64| (witnesses.contains(&id), id);
        let goes_earlier = |id: &u64| Some(*id) != silent_leader && rank(*id) < rank(me);
        let earlier_voters: BTreeSet<u64> = self.voters.iter().flatten().copied().filter(goes_earlier).collect();
        Some(first_turn + timing.heartbeat * u32::try_from(earlier_voters.len()).unwrap_or(u32::MAX))
    }

    /// True if `agreeing` is a majority of each set of voters. A node outside any cluster has none.
    pub(crate) fn is_majority(&self, agreeing: &BTreeSet<u64>) -> bool {
        !self.voters.is_empty()
            && self.voters.iter().all(|voters| voters.intersection(agreeing).count() * 2 > voters.len())
    }
}

/// The last polled state of openraft's core.
#[derive(Debug, Clone, Default)]
pub(crate) enum PolledRaftElectionState {
    /// Not polled yet, or no response within a lease: the node has no contact with peers.
    #[default]
    Unknown,
    /// Running, with this state.
    Known(LeaderAndVoters),
    /// This node is shutting down, or its log has failed.
    Stopped,
}

/// Publishes the core's state until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let mut leadership = consensus.leadership();
    let lease = consensus.timing().lease();
    loop {
        // Marked as seen before the query, so that a change during it causes another poll.
        leadership.borrow_and_update();
        match timeout(lease, LeaderAndVoters::query(&consensus.raft(), &consensus.log(), lease)).await {
            Ok(Ok(election)) => {
                if let Some(at) = last_leader_contact(&consensus, &election) {
                    consensus.record_contact(at);
                }
                consensus.set_core_state(PolledRaftElectionState::Known(election));
            }
            Ok(Err(error)) => {
                // `log_failure_recovery` reports the reason, and the recovery.
                tracing::debug!(%error, "the consensus core has stopped");
                consensus.set_core_state(PolledRaftElectionState::Stopped);
            }
            Err(_) => consensus.set_core_state(PolledRaftElectionState::Unknown),
        }
        tokio::select! {
            () = consensus.stopping() => return consensus.set_core_state(PolledRaftElectionState::Stopped),
            Ok(()) = leadership.changed() => {}
            () = tokio::time::sleep(consensus.timing().heartbeat) => {}
        }
    }
}

/// The time of a follower's last contact with the leader, or of the leader's with a majority.
fn last_leader_contact(consensus: &Consensus, election: &LeaderAndVoters) -> Option<Instant> {
    if !election.leading {
        return election.leader_contact.map(|(_, at)| at);
    }
    let since_ack_ms = consensus.raft().metrics().borrow().millis_since_quorum_ack?;
    Instant::now().checked_sub(Duration::from_millis(since_ack_ms))
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;

    fn state_with(last: u64, voters: &[&[u64]]) -> LeaderAndVoters {
        LeaderAndVoters {
            leading: false,
            has_leader_contact: false,
            leader_contact: None,
            voted_at: None,
            last_log: Some(LogId::new(CommittedLeaderId::new(1, 1), last)),
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
        }
    }

    #[test]
    fn pre_vote_is_denied_with_a_live_leader_or_longer_log() {
        let me = state_with(5, &[&[1, 2, 3]]);
        let candidate = PreVoteRequest { last_log: me.last_log };
        let behind = PreVoteRequest { last_log: Some(LogId::new(CommittedLeaderId::new(1, 1), 4)) };

        assert!(me.grants_pre_vote(&candidate));
        assert!(!me.grants_pre_vote(&behind));
        assert!(!LeaderAndVoters { has_leader_contact: true, ..me.clone() }.grants_pre_vote(&candidate));
        assert!(!LeaderAndVoters { leading: true, ..me }.grants_pre_vote(&candidate));
    }

    #[test]
    fn witness_campaigns_after_all_hosts() {
        let leader_contact = Instant::now();
        let me = LeaderAndVoters { leader_contact: Some((1, leader_contact)), ..state_with(5, &[&[1, 2, 3]]) };
        let timing = &RaftTiming::DEFAULT;
        let turn = |id, witnesses: &[u64]| {
            me.campaign_time(id, &witnesses.iter().copied().collect(), timing)
                .map(|at| at - leader_contact - timing.lease())
        };
        assert_eq!((turn(2, &[]), turn(3, &[])), (Some(Duration::ZERO), Some(timing.heartbeat)));
        assert_eq!((turn(2, &[2]), turn(3, &[2])), (Some(timing.heartbeat), Some(Duration::ZERO)));
    }

    #[test]
    fn after_an_election_without_a_winner_the_voters_take_turns_again() {
        let voted_at = Instant::now();
        let timing = &RaftTiming::DEFAULT;
        let me = LeaderAndVoters { voted_at: Some(voted_at), ..state_with(5, &[&[1, 2, 3]]) };
        let turn = |id| me.campaign_time(id, &BTreeSet::new(), timing).map(|at| at - voted_at - timing.election_max);
        assert_eq!((turn(1), turn(3)), (Some(Duration::ZERO), Some(2 * timing.heartbeat)));
    }

    #[test]
    fn a_change_of_membership_needs_both_majorities() {
        let simple = state_with(1, &[&[1, 2, 3]]);
        assert!(!simple.is_majority(&BTreeSet::from([1])));
        assert!(simple.is_majority(&BTreeSet::from([1, 3])));

        let joint = state_with(1, &[&[1], &[1, 2]]);
        assert!(!joint.is_majority(&BTreeSet::from([1])));
        assert!(joint.is_majority(&BTreeSet::from([1, 2])));

        assert!(!state_with(1, &[]).is_majority(&BTreeSet::from([1])), "a node outside any cluster never campaigns");
    }
}
