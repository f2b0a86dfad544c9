//! Sends the leader's heartbeats, and suppresses them when they only block the election of a better leader.
//!
//! openraft uses one setting for both the heartbeat interval and the RPC timeout. It is set to the latter
//! ([`Timing::rpc_timeout`](crate::Timing)), and heartbeats are triggered here.
//!
//! A leader with even higher latency commits nothing and renews no lease, yet its followers receive its heartbeats and
//! vote for nobody else. It detects this because their heartbeats still arrive, and mutes itself until they have had
//! time for an election. Safety does not depend on this: to the others it looks like message loss.
//!
//! One task per node, from start to shutdown.

use std::collections::BTreeSet;

use futures::future::join_all;
use openraft::ServerState;
use pollux_state::id::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    consensus::Consensus, election_state::PolledRaftElectionState, leader_tracking::has_quorum_contact,
    liveness::HEARTBEAT_INTERVAL_MS,
};

/// Sends heartbeats while this node leads, until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let timing = *consensus.timing();
    let mut late_since = None;
    loop {
        tokio::select! {
            () = consensus.stopping() => return,
            () = sleep(timing.heartbeat * 3 / 2) => {}
        }
        let leadership = consensus.leadership().borrow().clone();
        let term = (leadership.state == ServerState::Leader).then_some(leadership.vote.leader_id.term);
        let is_late = |term: &u64| !consensus.peers().is_muted(*term) && quorum_replies_late(&consensus, *term);
        late_since = term.filter(is_late).map(|_| late_since.unwrap_or_else(Instant::now));
        let Some(term) = term else { continue };
        let is_due = late_since.take_if(|since: &mut Instant| since.elapsed() >= timing.election_min).is_some();
        if is_due && !has_low_latency(&consensus).await {
            tracing::warn!(
                "the other nodes are alive, but their replies arrive too late: letting them elect another leader"
            );
            consensus.peers().mute(term, Instant::now() + timing.lease() + timing.election_max);
        }
        // A stopped core is detected elsewhere.
        let _ = consensus.raft().trigger().heartbeat().await;
    }
}

/// True if no majority replies in time, although the other voters that send heartbeats form a majority.
fn quorum_replies_late(consensus: &Consensus, term: u64) -> bool {
    if has_quorum_contact(consensus) {
        return false;
    }
    let health = consensus.heartbeats().health(term).unwrap_or_default();
    let reporting = health.iter().filter(|it| it.silent_ms <= 2 * HEARTBEAT_INTERVAL_MS && it.node != consensus.node());
    let reporting: BTreeSet<u64> = reporting.map(|it| it.node.0).collect();
    let core = consensus.core().borrow().clone();
    matches!(&core, PolledRaftElectionState::Known(election) if election.is_majority(&reporting))
}

/// True if a majority replies in time to an RPC that needs no disk I/O. Then their disks are slow, and another leader
/// would do no better.
async fn has_low_latency(consensus: &Consensus) -> bool {
    let core = consensus.core().borrow().clone();
    let (PolledRaftElectionState::Known(election), Some(_)) = (core, consensus.incarnation()) else {
        return true;
    };
    let wait = consensus.timing().rpc_timeout();
    let answers = async |voter| {
        let node = NodeId(voter);
        (node == consensus.node() || consensus.answers_ping(node, wait).await).then_some(voter)
    };
    let responsive = join_all(election.voters.iter().flatten().copied().map(answers)).await;
    election.is_majority(&responsive.into_iter().flatten().collect())
}
