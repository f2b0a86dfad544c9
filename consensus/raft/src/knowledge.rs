//! This node's knowledge of the leadership, according to openraft's core.
//!
//! One task per node, from start to shutdown, asks the core once per heartbeat and at every change of leadership. It
//! publishes the answer to its users: [`leader`](crate::leader), [`elections`](crate::elections), and reads that report
//! their age.

use std::{collections::BTreeSet, time::Duration};

use openraft::ServerState;
use tokio::time::{Instant, timeout};

use crate::{
    consensus::Consensus,
    message::Standing,
    store::log::LogStore,
    timing::Timing,
    types::{Fatal, LogId, Raft},
};

/// A node's knowledge of the leadership.
#[derive(Debug, Clone)]
pub(crate) struct Knowledge {
    pub(crate) leading: bool,
    /// True if it has accepted a leader whose last sign of life is younger than its lease.
    pub(crate) hears_leader: bool,
    /// The leader that it has accepted, and the last sign of life.
    heard: Option<(u64, Instant)>,
    /// The time of its last vote, if the election has no winner as far as it knows.
    voted: Option<Instant>,
    pub(crate) last_log: Option<LogId>,
    /// The voters; two sets during a change of membership.
    pub(crate) voters: Vec<BTreeSet<u64>>,
}

impl Knowledge {
    pub(crate) async fn of(raft: &Raft, log: &LogStore, lease: Duration) -> Result<Self, Fatal> {
        let last_log = log.last();
        // openraft's core answers this itself: a node whose core hangs does not answer, and so does not support an
        // election.
        raft.with_raft_state(move |state| {
            let vote = state.vote_ref();
            let leader = vote.leader_id().voted_for().filter(|_| vote.is_committed());
            let heard = leader.zip(state.vote_last_modified());
            Self {
                leading: state.server_state == ServerState::Leader,
                hears_leader: heard.is_some_and(|(_, at)| Instant::now().saturating_duration_since(at) <= lease),
                heard,
                voted: state.vote_last_modified().filter(|_| leader.is_none()),
                last_log,
                voters: state.membership_state.effective().membership().get_joint_config().clone(),
            }
        })
        .await
    }

    pub(crate) fn grants(&self, asker: &Standing) -> bool {
        !self.leading && !self.hears_leader && asker.last_log >= self.last_log
    }

    /// The time from which this node may stand for election if its leader stays silent, or none is elected. The voters take turns: two that
    /// stand at the same time would split the votes. Witnesses come last: every decision waits for the leader's disk and
    /// its network, and theirs are often slower than those of hosts.
    pub(crate) fn turn(&self, me: u64, witnesses: &BTreeSet<u64>, timing: &Timing) -> Option<Instant> {
        let silent = self.heard.map(|(leader, at)| (Some(leader), at + timing.lease()));
        // A winner with a slow disk needs its time to be heard.
        let (leader, first) = silent.or_else(|| self.voted.map(|at| (None, at + timing.election_max)))?;
        let rank = |id: u64| (witnesses.contains(&id), id);
        let before = self.voters.iter().flatten().filter(|id| Some(**id) != leader && rank(**id) < rank(me));
        let before = before.collect::<BTreeSet<_>>();
        Some(first + timing.heartbeat * u32::try_from(before.len()).unwrap_or(u32::MAX))
    }

    pub(crate) fn is_majority(&self, agreeing: &BTreeSet<u64>) -> bool {
        !self.voters.is_empty()
            && self.voters.iter().all(|voters| voters.intersection(agreeing).count() * 2 > voters.len())
    }
}

/// The state of openraft's core, as it was asked last.
#[derive(Debug, Clone, Default)]
pub(crate) enum CoreState {
    /// It was not asked yet, or did not answer within a lease: the node is in contact with nobody.
    #[default]
    Unknown,
    /// It runs, and knows this.
    Known(Knowledge),
    /// It has ended: this node stops, or its log has failed.
    Ended,
}

/// Publishes the core's knowledge until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let mut leadership = consensus.leadership();
    let lease = consensus.timing().lease();
    loop {
        leadership.borrow_and_update();
        match timeout(lease, Knowledge::of(&consensus.raft(), &consensus.log(), lease)).await {
            Ok(Ok(knowledge)) => {
                if let Some(at) = in_touch(&consensus, &knowledge) {
                    consensus.in_touch(at);
                }
                consensus.core_is(CoreState::Known(knowledge));
            }
            Ok(Err(error)) => {
                // `log_care` reports the reason, and the recovery.
                tracing::debug!(%error, "the consensus core has ended");
                consensus.core_is(CoreState::Ended);
            }
            Err(_) => consensus.core_is(CoreState::Unknown),
        }
        tokio::select! {
            () = consensus.stopping() => return consensus.core_is(CoreState::Ended),
            Ok(()) = leadership.changed() => {}
            () = tokio::time::sleep(consensus.timing().heartbeat) => {}
        }
    }
}

/// The last contact of this node with the current leader: a follower heard it, or the leader heard a majority.
fn in_touch(consensus: &Consensus, knowledge: &Knowledge) -> Option<Instant> {
    if !knowledge.leading {
        return knowledge.heard.map(|(_, at)| at);
    }
    let acknowledged = consensus.raft().metrics().borrow().millis_since_quorum_ack?;
    Instant::now().checked_sub(Duration::from_millis(acknowledged))
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;

    fn knows(last: u64, voters: &[&[u64]]) -> Knowledge {
        Knowledge {
            leading: false,
            hears_leader: false,
            heard: None,
            voted: None,
            last_log: Some(LogId::new(CommittedLeaderId::new(1, 1), last)),
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
        }
    }

    #[test]
    fn a_node_that_hears_its_leader_or_knows_more_does_not_agree() {
        let me = knows(5, &[&[1, 2, 3]]);
        let asker = Standing { last_log: me.last_log };
        let behind = Standing { last_log: Some(LogId::new(CommittedLeaderId::new(1, 1), 4)) };

        assert!(me.grants(&asker));
        assert!(!me.grants(&behind));
        assert!(!Knowledge { hears_leader: true, ..me.clone() }.grants(&asker));
        assert!(!Knowledge { leading: true, ..me }.grants(&asker));
    }

    #[test]
    fn a_witness_stands_after_all_members() {
        let heard = Instant::now();
        let me = Knowledge { heard: Some((1, heard)), ..knows(5, &[&[1, 2, 3]]) };
        let timing = &Timing::USUAL;
        let turn = |id, witnesses: &[u64]| {
            me.turn(id, &witnesses.iter().copied().collect(), timing).map(|at| at - heard - timing.lease())
        };
        assert_eq!((turn(2, &[]), turn(3, &[])), (Some(Duration::ZERO), Some(timing.heartbeat)));
        assert_eq!((turn(2, &[2]), turn(3, &[2])), (Some(timing.heartbeat), Some(Duration::ZERO)));
    }

    #[test]
    fn after_an_election_without_a_winner_the_voters_take_turns_again() {
        let (voted, timing) = (Instant::now(), &Timing::USUAL);
        let me = Knowledge { voted: Some(voted), ..knows(5, &[&[1, 2, 3]]) };
        let turn = |id| me.turn(id, &BTreeSet::new(), timing).map(|at| at - voted - timing.election_max);
        assert_eq!((turn(1), turn(3)), (Some(Duration::ZERO), Some(2 * timing.heartbeat)));
    }

    #[test]
    fn a_change_of_membership_needs_both_majorities() {
        let simple = knows(1, &[&[1, 2, 3]]);
        assert!(!simple.is_majority(&BTreeSet::from([1])));
        assert!(simple.is_majority(&BTreeSet::from([1, 3])));

        let joint = knows(1, &[&[1], &[1, 2]]);
        assert!(!joint.is_majority(&BTreeSet::from([1])));
        assert!(joint.is_majority(&BTreeSet::from([1, 2])));

        assert!(!knows(1, &[]).is_majority(&BTreeSet::from([1])), "a node outside any cluster never stands");
    }
}
