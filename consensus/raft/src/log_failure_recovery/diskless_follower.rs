//! Lets a node whose log has failed follow the cluster in memory, so that its VMs can still be stopped and migrated.
//!
//! The node fetches entries that a peer has applied, and applies them to its own copy of the state. It acknowledges
//! nothing and does not vote, so no entry's durability depends on it. Its reads are confirmed by the leader as usual.

use std::time::Duration;

use openraft::{ServerState, metrics::RaftDataMetrics};
use pollux_state::{AppliedState, ClusterState, feature_level::LEVEL, id::NodeId};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    consensus::Consensus,
    openraft_types::{Entry, Leadership, StorageError},
    rpc_messages::{Committed, CommittedReply},
};

/// How long a peer waits for a new entry before it replies without one.
const LONG_POLL: Duration = Duration::from_millis(250);
/// Delay before another peer is asked.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Follows the cluster whenever the log has failed, until the consensus layer stops.
pub(crate) async fn run(consensus: Consensus) {
    let mut health = consensus.watch_log_health();
    while health.wait_for(|log| log.failure().is_some()).await.is_ok() {
        tokio::select! {
            () = follow(&consensus) => {}
            _ = health.wait_for(|log| log.failure().is_none()) => {}
        }

        // The log works again, so openraft's view of the leader replaces the one from `publish_leader`.
        consensus.followed_leader().send_replace(None);
        let leadership = consensus.raft().server_metrics().borrow().clone();
        consensus.set_leadership(leadership);
    }
}

/// Fetches and applies entries until it is dropped: from the leader if a peer names one, else from each node in turn.
async fn follow(consensus: &Consensus) {
    let me = consensus.node();
    let mut source: Option<NodeId> = None;
    loop {
        let AppliedState { applied, state } = consensus.watch().borrow().clone();
        let caller = consensus.calling_leader();
        let node = source.or(caller.map(|(node, _)| node)).unwrap_or(me);
        // The calling leader may have joined after the last entry that this node has applied.
        let address = match caller {
            Some((caller, address)) if caller == node => Some(address),
            Some(_) | None => None,
        };

        let mut leader = None;
        if node != me {
            // The timeout must exceed the peer's long poll, or an idle cluster would look unreachable.
            let reply = consensus.peers().call::<Committed>(node, address, &applied, 3 * LONG_POLL).await;
            if let Ok(reply) = reply
                && apply(consensus, applied, &reply.entries)
            {
                leader = reply.leader.filter(|leader| *leader != me);
            }
        }
        publish_leader(consensus, leader);

        if leader.is_some() {
            source = leader;
        } else {
            source = next_node(&state, node);
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The member after `node`, by id. The first follows the last.
fn next_node(state: &ClusterState, node: NodeId) -> Option<NodeId> {
    let next = state.nodes.keys().find(|id| **id > node);
    next.or_else(|| state.nodes.keys().next()).copied()
}

/// Applies the entries that follow `applied`. False if there is a gap, or this version cannot apply them.
fn apply(consensus: &Consensus, applied: u64, entries: &[Entry]) -> bool {
    let mut view = consensus.watch().borrow().clone();
    // If the state has advanced since the request, the next request continues from there.
    if view.applied != applied || entries.is_empty() {
        return true;
    }

    let shared = consensus.shared();
    for entry in entries {
        if entry.log_id.index != view.applied + 1 {
            return false;
        }
        view.applied = entry.log_id.index;
        if shared.config.poison_guard.apply(entry, &mut view.state, &shared.config.safety_checks, &shared.view).is_err()
        {
            return false;
        }
    }

    // At a level that this version does not know, entries may have had a different effect here.
    if view.state.level > LEVEL {
        return false;
    }
    shared.view.publish(view);
    true
}

/// Directs this node's proposals and reads to `leader`. A core that hangs on its disk may still believe that it leads.
fn publish_leader(consensus: &Consensus, leader: Option<NodeId>) {
    if let Some(leader) = leader {
        let last = consensus.leadership().borrow().clone();
        let state = if last.state == ServerState::Shutdown { last.state } else { ServerState::Learner };
        consensus.set_leadership(Leadership { state, current_leader: Some(leader.0), ..last });
        consensus.record_contact(Instant::now());
    }
    consensus.followed_leader().send_if_modified(|known| std::mem::replace(known, leader) != leader);
}

impl Consensus {
    /// Entries after `index` that this node's log has, and that it has applied. Applied entries are committed.
    pub(crate) async fn committed_after(&self, index: u64) -> Result<CommittedReply, StorageError> {
        let mut metrics = self.raft().data_metrics();
        let last_applied = |metrics: &RaftDataMetrics<u64>| metrics.last_applied.map_or(0, |id| id.index);
        // Without new entries, the reply still names the leader.
        let _ = timeout(LONG_POLL, metrics.wait_for(|metrics| last_applied(metrics) > index)).await;

        // Not the published state, which may be ahead of this node's own log.
        let last = last_applied(&metrics.borrow());
        let entries = if last > index { self.log().read_some(index + 1..=last).await? } else { Vec::new() };

        let known_leader = *self.leader().borrow();
        // A node whose own log has failed knows the leader only from its peers.
        let has_failed = self.log_health().failure().is_some();
        let leader = if has_failed { None } else { known_leader };
        Ok(CommittedReply { leader, entries })
    }
}
