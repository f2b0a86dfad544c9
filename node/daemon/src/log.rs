//! The cluster's log for the agents of this node.

use std::time::Duration;

use async_trait::async_trait;
use pollux_agent::Log;
use pollux_hooks::late_words;
use pollux_raft::Consensus;
use pollux_state::{
    Applied, Outcome, Proposal, View,
    id::{Generation, NodeId, VmId},
};
use pollux_wire::fault::BoxError;
use tokio::{sync::watch, time::Instant};

use crate::metrics::{self, Proposed};

/// This daemon's consensus, with its answers counted.
pub struct ClusterLog(pub Consensus);

#[async_trait]
impl Log for ClusterLog {
    fn watch(&self) -> watch::Receiver<View> {
        self.0.watch()
    }

    fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.0.leader()
    }

    async fn insist(&self, proposal: Proposal) -> Applied {
        let asked = Instant::now();
        let applied = self.0.insist(proposal.clone()).await;
        let refused = matches!(applied.outcome, Outcome::Refused(_));
        metrics::proposed(asked.elapsed(), if refused { Proposed::Refused } else { Proposed::Applied });
        if !refused && !late_words::pauses().is_empty() {
            #[expect(clippy::disallowed_methods, reason = "nobody waits for what a test has said again")]
            tokio::spawn(say_again(self.0.clone(), proposal));
        }
        applied
    }

    async fn lease(&self, vms: Vec<(VmId, Generation)>, deadline: Duration) -> Result<Vec<VmId>, BoxError> {
        Ok(self.0.lease(vms, deadline).await?)
    }

    async fn catch_up(&self, deadline: Duration) -> Result<(), BoxError> {
        self.0.linearizable(deadline).await.map(drop).map_err(BoxError::from)
    }
}

/// For tests: says it again, under other ids, by which the log cannot know it.
async fn say_again(log: Consensus, mut proposal: Proposal) {
    for pause in late_words::pauses() {
        tokio::time::sleep(*pause).await;
        proposal.id.0[0] = proposal.id.0[0].wrapping_add(1);
        let outcome = log.insist(proposal.clone()).await.outcome;
        tracing::info!(?proposal.command, ?outcome, "said again on purpose");
    }
}
