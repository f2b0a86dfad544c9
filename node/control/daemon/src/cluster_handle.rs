//! Reads the cluster state and proposes changes to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pollux_api::{ApiError, ErrorCode, NodeHealthView, NodeView, UserView};
use pollux_http::caller;
use pollux_link::{NodeTlsIdentity, PeerMembershipRole};
use pollux_raft::{AppliedState, Consensus, NodeHealth};
use pollux_stamps::{IdGenerator, WallClock, host_ms};
use pollux_state::{
    ApplyOutcome, ClusterState, Command, Proposal,
    access_scope::AccessScope,
    id::{Incarnation, NodeId, OpId},
    whole_ms,
};
use tokio::time::timeout;

use crate::{
    api_errors::{behind_error, propose_error, refusal_error, resolve_ids},
    metrics::{self, ProposalOutcomeMetricLabel},
};

/// Timeout for committing a change, in milliseconds.
pub(crate) const PROPOSE_MS_MAX: u64 = 8_000;
/// How long a read waits for a quorum before it falls back to local state, in milliseconds.
pub(crate) const READ_MS_MAX: u64 = 2_000;
/// Timeout for fetching node health from the leader, in milliseconds.
const HEALTH_MS_MAX: u64 = 1_000;
/// Longest time to confirm that a read is current, in milliseconds: longer than an election.
const READ_TIMEOUT_MS: u64 = 5_000;

/// This node's access to the replicated log, with the identity, IDs and time that its proposals carry.
pub(crate) struct ClusterHandle {
    pub(crate) identity: NodeTlsIdentity,
    pub(crate) consensus: Consensus,
    pub(crate) ids: IdGenerator,
    /// The wall clock, for log entries and display.
    pub(crate) wall: WallClock,
}

impl ClusterHandle {
    /// The state that this node has applied. It may be outdated.
    pub(crate) fn applied(&self) -> Arc<ClusterState> {
        self.consensus.watch().borrow().state.clone()
    }

    /// The cluster state, current if there is a quorum. In a new cluster, waits until its nodes are known.
    pub(crate) async fn current_state(&self) -> Arc<ClusterState> {
        // The read waits until this node has every committed entry. An older state is safe to go on with: the log
        // checks each change again when it applies it.
        if let Err(error) = self.consensus.linearizable_read(Duration::from_millis(READ_MS_MAX)).await {
            tracing::debug!(%error, "responding from local state");
        }
        if !self.wait_initialized(READ_MS_MAX).await {
            tracing::debug!("no daemon of this cluster has started yet");
        }
        self.applied()
    }

    /// Waits until this node has applied every entry that was committed before the call. That needs a quorum.
    pub(crate) async fn ensure_current(&self) -> Result<(), ApiError> {
        let read = self.consensus.linearizable_read(Duration::from_millis(READ_TIMEOUT_MS)).await;
        read.map(drop).map_err(|error| {
            let name = self.identity.name();
            let error = self.applied().resolve_ids(&error.to_string());
            let contact = match self.leader_contact_age_ms() {
                Some(ms) => format!("its last contact with a leader was {} s ago", ms / 1000),
                None => "it has had no contact with a leader since its daemon started".to_owned(),
            };
            let message = format!("no quorum: {name} cannot confirm the current state; {contact} ({error})");
            let hint = "add --stale to see the state at that time; see the unreachable nodes with \
                `pollux cluster status`";
            ApiError::new(ErrorCode::NoQuorum, message).node(name).hint(hint)
        })
    }

    /// Waits up to `ms_max` for the cluster's first daemon to start; node capabilities are unknown until then. Returns
    /// false on timeout.
    pub(crate) async fn wait_initialized(&self, ms_max: u64) -> bool {
        // A node has the default incarnation until its daemon has committed its first start.
        let initialized =
            |view: &AppliedState| view.state.nodes.values().any(|node| node.incarnation != Incarnation::default());
        let mut applied = self.consensus.watch();
        timeout(Duration::from_millis(ms_max), applied.wait_for(initialized)).await.is_ok_and(|seen| seen.is_ok())
    }

    /// Waits until this node has applied an entry that another node has proposed for it.
    pub(crate) async fn wait_applied(&self, index: u64) -> Result<(), ApiError> {
        let applied = timeout(Duration::from_millis(PROPOSE_MS_MAX), self.consensus.wait_applied(index)).await;
        applied.map_err(|_| behind_error())
    }

    /// The time since this node last heard from a leader. `None`: it never has.
    pub(crate) fn leader_contact_age_ms(&self) -> Option<u64> {
        self.consensus.since_leader_contact().map(whole_ms)
    }

    /// The leader's view of each node. `None`: the leader cannot be asked.
    pub(crate) async fn health(&self) -> Option<BTreeMap<NodeId, NodeHealth>> {
        let health = self.consensus.liveness(Duration::from_millis(HEALTH_MS_MAX)).await.ok()?;
        Some(health.into_iter().map(|health| (health.node, health)).collect())
    }

    /// The nodes that cannot be expected to answer.
    pub(crate) async fn down_nodes(&self) -> DownNodes {
        down_nodes(self.health().await.as_ref())
    }

    /// The name of a node; its number, if it is not in the cluster any more.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.applied().node_name(node)
    }

    /// True if this node only votes.
    pub(crate) fn is_witness(&self) -> bool {
        self.identity.role() == PeerMembershipRole::Witness
    }

    /// Refuses work that needs a connection to the guests or replicas of other nodes, which a witness does not get.
    pub(crate) fn reject_on_witness(&self, what: &str) -> Result<(), ApiError> {
        if !self.is_witness() {
            return Ok(());
        }
        let name = self.identity.name();
        Err(ApiError::new(ErrorCode::NodeIsWitness, format!("{name} is a witness, and cannot {what}"))
            .node(name)
            .hint("nothing was done; run the command on a node that runs VMs (`pollux node list`)"))
    }

    /// Proposes a command, and waits until this node has applied it. Returns the proposal's ID and its outcome.
    pub(crate) async fn propose(&self, command: Command) -> Result<(OpId, ApplyOutcome), ApiError> {
        self.propose_because(command, None).await
    }

    /// With an `automatic_reason`, the cluster proposes it by itself, for that reason.
    pub(crate) async fn propose_because(
        &self,
        command: Command,
        automatic_reason: Option<String>,
    ) -> Result<(OpId, ApplyOutcome), ApiError> {
        let id = self.ids.next_id();
        let (outcome, _) =
            self.submit(Proposal { automatic_reason, ..self.proposal_with_id(id, command) }, None).await?;
        Ok((id, outcome))
    }

    /// Like [`propose`](Self::propose), but returns the outcome and the log index, for another node to wait for.
    pub(crate) async fn propose_for_index(&self, command: Command) -> Result<(ApplyOutcome, u64), ApiError> {
        self.submit(self.proposal(command), None).await
    }

    /// Like [`propose_for_index`](Self::propose_for_index), under an ID that the caller has chosen.
    pub(crate) async fn propose_with_id(&self, id: OpId, command: Command) -> Result<(ApplyOutcome, u64), ApiError> {
        self.submit(self.proposal_with_id(id, command), None).await
    }

    /// A command as a proposal of this node, with a new ID, in the name of the calling user.
    pub(crate) fn proposal(&self, command: Command) -> Proposal {
        self.proposal_with_id(self.ids.next_id(), command)
    }

    fn proposal_with_id(&self, id: OpId, command: Command) -> Proposal {
        // Fault injection uses the host clock, which injected faults do not skew.
        let at = if matches!(command, Command::Chaos(_)) { host_ms() } else { self.wall.now() };
        let user = caller::current();
        // There is no user for the daemon's own proposals, or for requests on the local socket.
        let name = user.as_ref().map(|user| user.name.clone());
        // The state machine enforces the limits of a user, independently of the handlers (safety rule 34).
        let scope = user.filter(UserView::is_limited).map(|UserView { tags, networks, .. }| {
            let networks = networks.iter().flat_map(|network| network.parse()).collect();
            Box::new(AccessScope { tags, networks })
        });
        Proposal { id, proposer: self.identity.node(), at, user: name, scope, automatic_reason: None, command }
    }

    /// Submits a [`proposal`](Self::proposal); returns its outcome and log index. With `lost`, it commits only
    /// while the leader finds that node unresponsive.
    pub(crate) async fn submit(
        &self,
        proposal: Proposal,
        lost: Option<NodeId>,
    ) -> Result<(ApplyOutcome, u64), ApiError> {
        let started = tokio::time::Instant::now();
        let deadline = Duration::from_millis(PROPOSE_MS_MAX);
        let result = self.consensus.propose_while_lost(proposal, lost, deadline).await;

        let outcome = match &result {
            Ok(applied) if matches!(applied.outcome, ApplyOutcome::Refused(_)) => ProposalOutcomeMetricLabel::Refused,
            Ok(_) => ProposalOutcomeMetricLabel::Applied,
            // Without a reply, the entry may still be committed (safety rule 2).
            Err(_) => ProposalOutcomeMetricLabel::Unknown,
        };
        metrics::record_proposal(started.elapsed(), outcome);

        // Errors from the log mention objects by ID, but users know them by name.
        let named = |error| resolve_ids(&self.consensus.watch().borrow().state, error);
        let applied = result.map_err(|error| named(propose_error(&error)))?;
        let outcome = applied.outcome.into_result().map_err(|refusal| named(refusal_error(&refusal)))?;
        Ok((outcome, applied.index))
    }

    /// Applies the commands to a copy of the state without proposing them. Fails with the first refusal.
    pub(crate) fn dry_run<'a>(
        &self,
        state: &ClusterState,
        commands: impl IntoIterator<Item = &'a Command>,
    ) -> Result<ClusterState, ApiError> {
        let mut simulated = state.clone();
        for command in commands {
            // The copy is never stored, so the entry's log index can be 0. Each command sees the effects of the earlier
            // ones.
            let applied = simulated.apply(0, &self.proposal(command.clone()));
            applied.outcome.into_result().map_err(|refusal| resolve_ids(state, refusal_error(&refusal)))?;
        }
        Ok(simulated)
    }
}

/// The nodes that the leader counts as down; none when it cannot be asked.
pub(crate) type DownNodes = BTreeSet<NodeId>;

/// The nodes that the leader counts as down, as users see them.
pub(crate) fn down_from_views(nodes: &[NodeView]) -> DownNodes {
    nodes.iter().filter(|node| node.health == NodeHealthView::Down).map(|node| NodeId(node.id)).collect()
}

/// The nodes among these that cannot be expected to answer.
pub(crate) fn down_nodes(health: Option<&BTreeMap<NodeId, NodeHealth>>) -> DownNodes {
    pollux_leader::ha_restart::down_nodes(health.into_iter().flat_map(BTreeMap::values))
}
