//! Lets the changes that take memory go from their check to their commit one at a time, in the whole cluster. Otherwise
//! two of them could count on the same spare memory (ADR 0087). A change queues on its own node, and then on the leader.

use std::time::Duration;

use pollux_state::{
    feature_level::REHEARSAL_SINCE,
    id::{NodeId, OpId},
};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::{peers::rpc::ask, services::HealingService};

/// How long a change waits for an election, before it goes on to a commit that will most likely fail.
const ELECTION_MAX: Duration = Duration::from_secs(2);

/// A place in the queues, which is given up when this is dropped.
pub(crate) struct Turn<'a> {
    service: &'a HealingService,
    id: OpId,
    /// The leader that was asked.
    leader: Option<NodeId>,
}

impl Turn<'_> {
    /// Waits for the changes of other nodes, and applies them. It gives up if no leader answers.
    async fn queue_on_leader(&mut self) {
        let HealingService { cluster, peers, .. } = self.service;
        let mut leaders = cluster.consensus.leader();
        loop {
            let elected = timeout(ELECTION_MAX, leaders.wait_for(Option::is_some)).await.is_ok();
            let Some(leader) = leaders.borrow().filter(|_| elected) else { return };
            self.leader = Some(leader);
            let is_granted = tokio::select! {
                granted = peers.query(leader, ask::TakeTurn(self.id)) => granted.is_some(),
                Ok(_) = leaders.wait_for(|now| *now != Some(leader)) => continue,
            };
            if is_granted {
                cluster.current_state().await;
            }
            return;
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let id = self.id;
        self.service.own_turns.end(id);
        if let Some(leader) = self.leader {
            let peers = self.service.peers.clone();
            // Nothing needs to wait for this, since the turn expires.
            TaskTracker::new().spawn(async move { peers.query(leader, ask::EndTurn(id)).await });
        }
    }
}

impl HealingService {
    /// Waits until no other change is between its check and its commit.
    pub(crate) async fn take_turn(&self) -> Turn<'_> {
        let mut turn = Turn { service: self, id: self.cluster.ids.next_id(), leader: None };
        self.own_turns.wait_for(turn.id).await;
        if self.cluster.applied().level >= REHEARSAL_SINCE {
            turn.queue_on_leader().await;
        }
        turn
    }

    /// The same for a change that may take no memory.
    pub(crate) async fn take_turn_if(&self, is_needed: bool) -> Option<Turn<'_>> {
        if is_needed { Some(self.take_turn().await) } else { None }
    }
}
