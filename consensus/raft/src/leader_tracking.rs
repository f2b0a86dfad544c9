//! Publishes the current leader.
//!
//! openraft reports a leader until it learns of another, so a partitioned node, including the old leader, keeps
//! reporting a stale one. Here a leader counts only if there was contact within its lease: between a follower and the
//! leader, or between the leader and a majority.
//!
//! One task per node, from start to shutdown.

pub(crate) mod heartbeat_sender;

use pollux_state::id::NodeId;

use crate::{
    consensus::Consensus,
    election_state::{LeaderAndVoters, PolledRaftElectionState},
};

/// Publishes the leader until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let leadership = consensus.leadership();
    let mut core = consensus.core();
    let mut followed = consensus.followed_leader().subscribe();
    loop {
        let state = core.borrow_and_update().clone();
        let leader = match state {
            PolledRaftElectionState::Known(election) if has_leader_contact(&consensus, &election) => {
                leadership.borrow().current_leader.map(NodeId)
            }
            PolledRaftElectionState::Known(_) | PolledRaftElectionState::Unknown | PolledRaftElectionState::Stopped => {
                None
            }
        };
        // While the log has failed, the core cannot track the leader, and the diskless follower does.
        consensus.set_leader(followed.borrow_and_update().or(leader));
        tokio::select! {
            () = consensus.stopping() => break,
            changed = core.changed() => if changed.is_err() { break },
            Ok(()) = followed.changed() => {}
        }
    }
    // A stopped node has no leader, so observers must not act on earlier reads (safety rule 3).
    consensus.set_leader(None);
}

/// True if this node is in contact with the current leader.
fn has_leader_contact(consensus: &Consensus, election: &LeaderAndVoters) -> bool {
    if election.leading { has_quorum_contact(consensus) } else { election.has_leader_contact }
}

/// True if this node leads and a majority has answered it within its lease.
pub(crate) fn has_quorum_contact(consensus: &Consensus) -> bool {
    let acknowledged_ms = consensus.raft().metrics().borrow().millis_since_quorum_ack;
    acknowledged_ms.is_some_and(|ms| u128::from(ms) <= consensus.timing().lease().as_millis())
}
