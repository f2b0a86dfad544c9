//! Publishes the current leader.
//!
//! openraft names a leader until it knows of another one: a node that is cut off, such as the old leader, keeps naming
//! the last one for as long as the partition lasts. Here a leader counts only while there is contact: a follower has
//! heard it, or the leader has heard a majority, within its lease.
//!
//! One task per node, from start to shutdown.

pub(crate) mod beating;

use pollux_state::id::NodeId;

use crate::{
    consensus::Consensus,
    knowledge::{CoreState, Knowledge},
};

/// Publishes the leader until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let leadership = consensus.leadership();
    let mut core = consensus.core();
    loop {
        let state = core.borrow_and_update().clone();
        let leader = match state {
            CoreState::Known(knowledge) if is_heard(&consensus, &knowledge) => {
                leadership.borrow().current_leader.map(NodeId)
            }
            CoreState::Known(_) | CoreState::Unknown | CoreState::Ended => None,
        };
        consensus.leads(leader);
        tokio::select! {
            () = consensus.stopping() => break,
            changed = core.changed() => if changed.is_err() { break },
        }
    }
    consensus.leads(None);
}

/// True if this node is in contact with the current leader.
fn is_heard(consensus: &Consensus, knowledge: &Knowledge) -> bool {
    if !knowledge.leading {
        return knowledge.hears_leader;
    }
    hears_a_majority(consensus)
}

/// True if this node leads and a majority has answered it within its lease.
pub(crate) fn hears_a_majority(consensus: &Consensus) -> bool {
    let acknowledged_ms = consensus.raft().metrics().borrow().millis_since_quorum_ack;
    acknowledged_ms.is_some_and(|ms| u128::from(ms) <= consensus.timing().lease().as_millis())
}
