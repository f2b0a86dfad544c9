//! Lets the changes that take memory go from their check to their commit one at a time, in the whole cluster. Otherwise
//! two of them could count on the same spare memory (ADR 0087). The leader keeps the queue.

use std::sync::Arc;

use pollux_state::{
    feature_level::REHEARSAL_SINCE,
    id::{NodeId, OpId},
};
use tokio_util::task::TaskTracker;

use crate::{
    peers::{rpc::ask, rpc_client::PeerClient},
    services::HealingService,
};

/// A place in the leader's queue, which is given up when this is dropped.
pub(crate) struct Turn {
    peers: Arc<PeerClient>,
    leader: NodeId,
    id: OpId,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (peers, leader, id) = (self.peers.clone(), self.leader, self.id);
        // Nothing needs to wait for this, since the turn expires.
        TaskTracker::new().spawn(async move { peers.query(leader, ask::EndTurn(id)).await });
    }
}

impl HealingService {
    /// Waits until no other change is between its check and its commit, and this node has applied those before.
    /// `None`: no leader answers, which the commit will report, or the leader is too old.
    pub(crate) async fn take_turn(&self) -> Option<Turn> {
        if self.cluster.applied().level < REHEARSAL_SINCE {
            return None;
        }
        // Waiting RPCs must not take the streams that the ends of turns need.
        let _asking = self.asking_for_turn.lock().await;
        let mut leaders = self.cluster.consensus.leader();
        loop {
            let leader = (*leaders.borrow_and_update())?;
            let turn = Turn { peers: self.peers.clone(), leader, id: self.cluster.ids.next_id() };
            tokio::select! {
                granted = self.peers.query(leader, ask::TakeTurn(turn.id)) => granted?,
                Ok(_) = leaders.wait_for(|now| *now != Some(leader)) => continue,
            }
            self.cluster.current_state().await;
            return Some(turn);
        }
    }
}
