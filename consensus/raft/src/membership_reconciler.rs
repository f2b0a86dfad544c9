//! The leader's task that reconciles Raft membership.
//!
//! Level-triggered: it compares the nodes in the applied state with openraft's membership and takes one step at a time
//! until they agree. If a leader dies halfway, the next one continues. Nodes become learners on joining;
//! [`voter_selection`] selects the voters; removed nodes are dropped once they no longer vote.
//! A node is promoted only when it is caught up and responsive: an absent voter would count against every majority.

use std::{collections::BTreeMap, collections::BTreeSet, time::Duration};

use openraft::{ChangeMembers, ServerState};
use pollux_state::{
    ClusterState,
    failure_detector::{LivenessVerdict, NodeHealth},
    id::{Incarnation, NodeId},
};
use tokio::time::{Instant, timeout};

use crate::{
    consensus::Consensus,
    openraft_types::{Membership, Metrics, RaftMember},
    rpc_messages::{PreVote, PreVoteRequest},
    voter_selection::{self, VoterCandidate, VoterHealth},
};

/// Maximum number of entries that a learner may lack to become a voter. In a busy cluster, learners get them late.
const VOTER_LAG_MAX: u64 = 256;
/// Maximum time for one change of membership before the situation is examined again.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between examinations if nothing has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum delay between two replacements of dead voters, as a multiple of the minimum.
const BACKOFF_FACTOR_MAX: u32 = 32;

/// One step towards the desired membership.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MembershipStep {
    AddLearner(u64, RaftMember),
    SetVoters(BTreeSet<u64>),
    /// Gives a dead voter's vote to another node.
    ReplaceVoter(BTreeSet<u64>),
    RemoveNodes(BTreeSet<u64>),
}

/// The next step, if there is one. `candidates` come from the function [`candidates`]; `me` is the leader.
fn next_step(
    state: &ClusterState,
    membership: &Membership,
    me: u64,
    candidates: &[VoterCandidate],
    may_replace_dead: bool,
) -> Option<MembershipStep> {
    let unknown = state.nodes.values().find(|node| membership.get_node(&node.id.0).is_none());
    if let Some(node) = unknown {
        let member = RaftMember { name: node.name.clone(), address: node.address };
        return Some(MembershipStep::AddLearner(node.id.0, member));
    }

    let configs = membership.get_joint_config();
    let voters = configs.last()?;
    if configs.len() > 1 {
        // A node died between the two halves of a change.
        return Some(MembershipStep::SetVoters(voters.clone()));
    }

    // A leader that was removed has no claim to a vote.
    let leader = if state.is_removed(NodeId(me)) { None } else { Some(me) };
    if let Some(new_voters) = voter_selection::next(voters, leader, candidates, false) {
        return Some(MembershipStep::SetVoters(new_voters));
    }

    let can_be_dropped = |id: &u64| state.is_removed(NodeId(*id)) && !voters.contains(id);
    let removed: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).filter(can_be_dropped).collect();
    if !removed.is_empty() {
        return Some(MembershipStep::RemoveNodes(removed));
    }

    // Every other change of voters was found above, so this can only be a replacement.
    voter_selection::next(voters, leader, candidates, may_replace_dead).map(MembershipStep::ReplaceVoter)
}

/// Every member, as the leader `me` sees it. Without `health` (just after an election) no other node counts as healthy.
pub(crate) fn candidates(
    state: &ClusterState,
    metrics: &Metrics,
    me: NodeId,
    health: Option<&[NodeHealth]>,
    dead_after: Duration,
) -> Vec<VoterCandidate> {
    let racks = state.racks();
    let mut candidates = Vec::with_capacity(state.nodes.len());
    for (id, node) in state.nodes.iter() {
        let reported = health.and_then(|all| all.iter().find(|health| health.node == *id));
        let first_in_rack = node.rack.as_deref().and_then(|rack| racks.get(rack)?.first());
        candidates.push(VoterCandidate {
            id: id.0,
            health: if *id == me { VoterHealth::Healthy } else { voter_health(reported, dead_after) },
            // A node that has joined and never started may never do so.
            eligible: node.incarnation != Incarnation::default() && is_caught_up(metrics, id.0),
            witness: node.witness,
            rack: first_in_rack.unwrap_or(id).0,
        });
    }
    candidates
}

fn voter_health(health: Option<&NodeHealth>, dead_after: Duration) -> VoterHealth {
    let Some(health) = health else { return VoterHealth::Overdue };
    // It reports that it cannot take part in consensus (safety rule 23).
    if health.log.failure().is_some() {
        return VoterHealth::Dead;
    }
    match health.verdict {
        // Without an incarnation, this leader has had no heartbeat from it yet.
        LivenessVerdict::Alive if health.incarnation.is_some() => VoterHealth::Healthy,
        LivenessVerdict::Down if u128::from(health.silent_ms) >= dead_after.as_millis() => VoterHealth::Dead,
        LivenessVerdict::Alive | LivenessVerdict::Suspect | LivenessVerdict::Down => VoterHealth::Overdue,
    }
}

fn is_caught_up(metrics: &Metrics, id: u64) -> bool {
    let Some(replication) = &metrics.replication else { return false };
    let Some(Some(matched)) = replication.get(&id) else { return false };
    metrics.last_log_index.is_some_and(|last| matched.index + VOTER_LAG_MAX >= last)
}

/// Limits the rate at which dead voters are replaced. If hosts kept failing in turns, the votes would otherwise be
/// passed round for ever: each replacement doubles the delay before the next, and a quiet period resets it.
#[derive(Debug)]
struct VoterReplacementBackoff {
    first: Duration,
    delay: Duration,
    /// The earliest time for the next replacement.
    due: Option<Instant>,
}

impl VoterReplacementBackoff {
    fn new(first: Duration) -> Self {
        Self { first, delay: first, due: None }
    }

    fn allows(&self, now: Instant) -> bool {
        self.due.is_none_or(|due| now >= due)
    }

    fn record_replacement(&mut self, now: Instant) {
        let delay_max = self.first * BACKOFF_FACTOR_MAX;
        let was_quiet = self.due.is_some_and(|due| now >= due + delay_max);
        if was_quiet {
            self.delay = self.first;
        }
        self.due = Some(now + self.delay);
        self.delay = (self.delay * 2).min(delay_max);
    }
}

/// Runs on every node until the consensus stops, and acts only on the leader.
pub(crate) async fn run(consensus: Consensus) {
    let mut view = consensus.watch();
    let mut leadership = consensus.leadership();
    let mut backoff = VoterReplacementBackoff::new(consensus.timing().voter_timeout);
    loop {
        if leadership.borrow_and_update().state == ServerState::Leader {
            tokio::select! {
                () = consensus.stopping() => return,
                () = reconcile(&consensus, &mut backoff) => {}
            }
        }
        tokio::select! {
            () = consensus.stopping() => return,
            // A failed core returns an error immediately every time, and never changes again.
            Ok(()) = view.changed() => {}
            Ok(()) = leadership.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Takes steps until none is left.
async fn reconcile(consensus: &Consensus, backoff: &mut VoterReplacementBackoff) {
    loop {
        let metrics = consensus.raft().metrics().borrow().clone();
        let state = consensus.watch().borrow().state.clone();
        let me = consensus.node();
        let dead_after = consensus.timing().voter_timeout;
        let health = consensus.heartbeats().health(metrics.current_term);
        let candidates = candidates(&state, &metrics, me, health.as_deref(), dead_after);
        let may_replace_dead = backoff.allows(Instant::now());
        let membership = metrics.membership_config.membership();
        let Some(step) = next_step(&state, membership, me.0, &candidates, may_replace_dead) else { return };

        tracing::info!(?step, "changing the membership");
        let replaces_dead = matches!(step, MembershipStep::ReplaceVoter(_));
        // With `retain`, a node that loses its vote stays as a learner.
        let (change, retain) = match step {
            MembershipStep::AddLearner(id, member) => (ChangeMembers::AddNodes(BTreeMap::from([(id, member)])), true),
            MembershipStep::SetVoters(voters) | MembershipStep::ReplaceVoter(voters) => {
                if !new_voters_respond(consensus, &metrics, &voters).await {
                    return;
                }
                (ChangeMembers::ReplaceAllVoters(voters), true)
            }
            MembershipStep::RemoveNodes(nodes) => (ChangeMembers::RemoveNodes(nodes), false),
        };

        match timeout(STEP_TIMEOUT, consensus.raft().change_membership(change, retain)).await {
            Ok(Ok(_)) => {
                if replaces_dead {
                    backoff.record_replacement(Instant::now());
                }
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "the membership change failed; will retry");
                return;
            }
            Err(_) => {
                tracing::warn!("the membership change timed out; will retry");
                return;
            }
        }
    }
}

/// True if every node that would gain a vote answers now. An absent voter would count against every majority.
async fn new_voters_respond(consensus: &Consensus, metrics: &Metrics, voters: &BTreeSet<u64>) -> bool {
    let request = PreVoteRequest { last_log: metrics.last_applied };
    let current: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
    for id in voters.difference(&current) {
        let address = consensus.known_address(NodeId(*id));
        let wait = consensus.timing().election_min;
        // Only the fact that it answers matters.
        if consensus.peers().call::<PreVote>(NodeId(*id), address, &request, wait).await.is_err() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use pollux_state::node::{HostCapabilities, Node};

    use super::*;

    fn state(ids: &[u64], last: u64) -> ClusterState {
        let node = |id: &u64| Node {
            id: NodeId(*id),
            name: format!("n{id}"),
            address: "127.0.0.1:1".parse().unwrap(),
            key_hash: [0; 32],
            incarnation: Incarnation(1),
            capabilities: HostCapabilities::default(),
            joined_at: 0,
            holds_ca_key: false,
            labels: Default::default(),
            drain: None,
            witness: false,
            rack: None,
            memory_budget_mib: None,
            lost_uplinks: Default::default(),
            uplinked_bridges: Default::default(),
            links: Default::default(),
        };
        let nodes = ids.iter().map(|id| (NodeId(*id), node(id))).collect();
        ClusterState { nodes, last_node_id: NodeId(last), ..ClusterState::default() }
    }

    fn membership(configs: &[&[u64]], learners: &[u64]) -> Membership {
        let sets: Vec<BTreeSet<u64>> = configs.iter().map(|set| set.iter().copied().collect()).collect();
        let known: BTreeSet<u64> = sets.iter().flatten().copied().chain(learners.iter().copied()).collect();
        Membership::new(sets, known)
    }

    fn step(state: &ClusterState, membership: &Membership) -> Option<MembershipStep> {
        let healthy = |id: &NodeId| VoterCandidate {
            id: id.0,
            health: VoterHealth::Healthy,
            eligible: true,
            witness: false,
            rack: id.0,
        };
        let candidates: Vec<VoterCandidate> = state.nodes.keys().map(healthy).collect();
        next_step(state, membership, 1, &candidates, true)
    }

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    #[test]
    fn a_joined_node_first_learns_and_then_votes() {
        let state = state(&[1, 2, 3], 3);
        assert!(matches!(step(&state, &membership(&[&[1]], &[2])), Some(MembershipStep::AddLearner(3, _))));
        assert_eq!(step(&state, &membership(&[&[1]], &[2, 3])), Some(MembershipStep::SetVoters(set(&[1, 2, 3]))));
        assert_eq!(step(&state, &membership(&[&[1, 2, 3]], &[])), None);
    }

    #[test]
    fn a_change_that_was_left_half_done_is_finished() {
        let half = membership(&[&[1], &[1, 2, 3]], &[]);
        assert_eq!(step(&state(&[1, 2, 3], 3), &half), Some(MembershipStep::SetVoters(set(&[1, 2, 3]))));
    }

    #[test]
    fn removed_node_is_demoted_then_dropped() {
        let state = state(&[1, 2, 4], 4);
        let first = step(&state, &membership(&[&[1, 2, 3]], &[4]));
        assert_eq!(first, Some(MembershipStep::SetVoters(set(&[1, 2, 4]))));
        assert_eq!(step(&state, &membership(&[&[1, 2, 4]], &[3])), Some(MembershipStep::RemoveNodes(set(&[3]))));
        assert_eq!(step(&state, &membership(&[&[1, 2, 4]], &[])), None);
    }

    #[test]
    fn unknown_node_is_not_treated_as_removed() {
        let young = state(&[], 0);
        assert_eq!(step(&young, &membership(&[&[1]], &[])), None, "before the first entry is applied");
    }

    #[test]
    fn replacement_backoff_grows_and_resets() {
        let start = Instant::now();
        let first = Duration::from_secs(1);
        let mut backoff = VoterReplacementBackoff::new(first);
        assert!(backoff.allows(start));
        backoff.record_replacement(start);
        assert!(!backoff.allows(start + first / 2) && backoff.allows(start + first));
        backoff.record_replacement(start + first);
        assert!(!backoff.allows(start + first * 2) && backoff.allows(start + first * 3));
        backoff.record_replacement(start + first * 3 + first * BACKOFF_FACTOR_MAX);
        assert!(backoff.allows(start + first * 4 + first * BACKOFF_FACTOR_MAX), "the backoff was reset");
    }
}
