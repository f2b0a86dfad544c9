//! Gives this node's agents access to the Raft log.

use std::{path::Path, time::Duration};

use async_trait::async_trait;
use pollux_agent::ReplicatedLog;
use pollux_failpoints::{consensus_hooks::ConsensusHooks, replayed_proposals};
use pollux_raft::Consensus;
use pollux_state::{
    AppliedEntry, AppliedState, ApplyOutcome, Proposal,
    id::{Generation, NodeId, VmId},
};
use pollux_wire::rpc_error_codes::BoxError;
use tokio::{sync::watch, time::Instant};

use crate::metrics::{self, ProposalOutcomeMetricLabel};

/// This daemon's consensus, with proposal metrics.
pub struct ConsensusWithMetrics(pub Consensus);

#[async_trait]
impl ReplicatedLog for ConsensusWithMetrics {
    fn watch(&self) -> watch::Receiver<AppliedState> {
        self.0.watch()
    }

    fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.0.leader()
    }

    /// Retries a proposal until the log has accepted or refused it, and records the latency. A test can have the
    /// proposal replayed later, to show that a repetition does no harm.
    async fn propose_until_decided(&self, proposal: Proposal) -> AppliedEntry {
        // First, because the caller drops this future if it sees the new state before the outcome.
        if !replayed_proposals::pauses().is_empty() {
            #[expect(clippy::disallowed_methods, reason = "nothing waits for a test's replayed proposal")]
            tokio::spawn(replay_proposal(self.0.clone(), proposal.clone()));
        }

        let started = Instant::now();
        let applied = self.0.propose_until_committed(proposal).await;
        let refused = matches!(applied.outcome, ApplyOutcome::Refused(_));
        let outcome = if refused { ProposalOutcomeMetricLabel::Refused } else { ProposalOutcomeMetricLabel::Applied };
        metrics::record_proposal(started.elapsed(), outcome);
        applied
    }

    async fn renew_leases(&self, vms: Vec<(VmId, Generation)>, deadline: Duration) -> Result<Vec<VmId>, BoxError> {
        Ok(self.0.renew_leases(vms, deadline).await?)
    }

    async fn catch_up(&self, deadline: Duration) -> Result<(), BoxError> {
        self.0.linearizable_read(deadline).await.map(drop).map_err(BoxError::from)
    }
}

/// Test hook: replays an accepted proposal under new IDs, which defeats deduplication.
async fn replay_proposal(log: Consensus, mut proposal: Proposal) {
    let first = proposal.id;
    for pause in replayed_proposals::pauses() {
        tokio::time::sleep(*pause).await;
        // Under its own ID it only returns its outcome.
        if proposal.id == first && log.propose_until_applied(proposal.clone()).await.outcome.into_result().is_err() {
            return;
        }
        // With another ID, the log cannot recognise the repetition, so the entry's own checks must refuse it.
        proposal.id.0[0] = proposal.id.0[0].wrapping_add(1);
        let outcome = log.propose_until_applied(proposal.clone()).await.outcome;
        tracing::info!(?proposal.command, ?outcome, "replayed a proposal for a test");
    }
}

/// Test hook: applies entries late, and starts elections, as a test asks. Returns at once in a release build.
pub(crate) async fn follow_test_hooks(log: &Consensus, state_dir: &Path) {
    const POLL_INTERVAL: Duration = Duration::from_millis(100);
    /// A lost election deposes the leader, too. Its successor grants no vote until it has led for a lease.
    const CAMPAIGN_INTERVAL: Duration = Duration::from_secs(4);

    let mut next_campaign = Instant::now();
    let Some(hooks) = ConsensusHooks::of(state_dir) else { return };
    loop {
        log.delay_applying(hooks.apply_delay());
        // An election makes sense only while another node leads. Until then the test's request stays pending.
        let follows_another = log.leader().borrow().is_some_and(|leader| leader != log.node());
        if follows_another && Instant::now() >= next_campaign && hooks.take_campaign_request() {
            log.campaign().await;
            next_campaign = Instant::now() + CAMPAIGN_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
