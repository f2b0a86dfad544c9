//! Helpers shared by all API handlers: reading the applied state, proposing commands and mapping errors.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt as _, TryFutureExt as _};
use pollux_api::{ApiError, ErrorCode, NodeHealthView, NodeView, UserRole, UserView};
use pollux_http::{caller, server};
use pollux_pools::VolumeHoldError;
use pollux_raft::{AppliedState, Consensus, NodeHealth, ProposeError};
use pollux_stamps::host_ms;
use pollux_state::{
    ApplyOutcome, ClusterState, Command, Proposal, Refusal,
    access_scope::AccessScope,
    id::{Incarnation, NodeId, OpId},
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::{
    daemon_context::DaemonContext,
    metrics::{self, ProposalOutcomeMetricLabel},
    visibility,
};

/// Timeout for committing a change, in milliseconds.
pub(crate) const PROPOSE_MS_MAX: u64 = 8_000;
/// How long a read waits for a quorum before it falls back to local state, in milliseconds.
pub(crate) const READ_MS_MAX: u64 = 2_000;
/// Timeout for fetching node health from the leader, in milliseconds.
const HEALTH_MS_MAX: u64 = 1_000;

/// The daemon's implementation of the API.
pub(crate) struct DaemonApiService(pub(crate) Arc<DaemonContext>);

impl DaemonApiService {
    pub(crate) fn consensus(&self) -> &Consensus {
        &self.0.consensus
    }

    /// The cluster state, current if there is a quorum. In a new cluster, waits until its nodes are known.
    pub(crate) async fn state(&self) -> Arc<ClusterState> {
        // The read waits until this node has every committed entry. An older state is safe to go on with: the log
        // checks each change again when it applies it.
        if let Err(error) = self.consensus().linearizable(Duration::from_millis(READ_MS_MAX)).await {
            tracing::debug!(%error, "responding from local state");
        }
        if !self.wait_initialized(READ_MS_MAX).await {
            tracing::debug!("no daemon of this cluster has started yet");
        }
        self.applied()
    }

    /// Waits up to `ms_max` for the cluster's first daemon to start; node capabilities are unknown until then. Returns
    /// false on timeout.
    pub(crate) async fn wait_initialized(&self, ms_max: u64) -> bool {
        // A node has the default incarnation until its daemon has committed its first start.
        let initialized =
            |view: &AppliedState| view.state.nodes.values().any(|node| node.incarnation != Incarnation::default());
        let mut applied = self.consensus().watch();
        timeout(Duration::from_millis(ms_max), applied.wait_for(initialized)).await.is_ok_and(|seen| seen.is_ok())
    }

    pub(crate) fn applied(&self) -> Arc<ClusterState> {
        self.0.applied()
    }

    pub(crate) async fn health(&self) -> Option<BTreeMap<NodeId, NodeHealth>> {
        let health = self.consensus().liveness(Duration::from_millis(HEALTH_MS_MAX)).await.ok()?;
        Some(health.into_iter().map(|health| (health.node, health)).collect())
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<(OpId, ApplyOutcome), ApiError> {
        self.propose_because(command, None).await
    }

    /// With a `trigger`, the cluster proposes it by itself, for that reason.
    pub(crate) async fn propose_because(
        &self,
        command: Command,
        trigger: Option<String>,
    ) -> Result<(OpId, ApplyOutcome), ApiError> {
        let id = self.0.minter().next_id();
        let (outcome, _) = submit(&self.0, Proposal { trigger, ..proposal(&self.0, id, command) }, None).await?;
        Ok((id, outcome))
    }
}

/// Waits until this node has applied an entry that another node has proposed for it.
pub(crate) async fn wait_applied(daemon: &DaemonContext, index: u64) -> Result<(), ApiError> {
    let applied = timeout(Duration::from_millis(PROPOSE_MS_MAX), daemon.consensus.wait_applied(index)).await;
    applied.map_err(|_| behind_error())
}

fn behind_error() -> ApiError {
    ApiError::unknown("the change was committed, but this node is too far behind the cluster's log to continue")
        .hint("check the state on another node before you try again; `pollux cluster status` may name the cause")
}

/// A command as a proposal of this node.
pub(crate) fn proposal(daemon: &DaemonContext, id: OpId, command: Command) -> Proposal {
    // Fault injection uses the host clock, which injected faults do not skew.
    let at = if matches!(command, Command::Chaos(_)) { host_ms() } else { daemon.wall.now() };
    let user = caller::current();
    // There is no user for the daemon's own proposals, or for requests on the local socket.
    let name = user.as_ref().map(|user| user.name.clone());
    // The state machine enforces the limits of a user, independently of the handlers (safety rule 34).
    let scope = user.filter(UserView::is_limited).map(|UserView { tags, networks, .. }| {
        let networks = networks.iter().flat_map(|network| network.parse()).collect();
        Box::new(AccessScope { tags, networks })
    });
    Proposal { id, by: daemon.identity.node(), at, user: name, scope, trigger: None, command }
}

/// Applies the commands to a copy of the state without proposing them. Fails with the first refusal.
pub(crate) fn dry_run_commands<'a>(
    daemon: &DaemonContext,
    state: &ClusterState,
    commands: impl IntoIterator<Item = &'a Command>,
) -> Result<ClusterState, ApiError> {
    let mut simulated = state.clone();
    for command in commands {
        // The copy is never stored, so the entry's log index can be 0. Each command sees the effects of the earlier
        // ones.
        let applied = simulated.apply(0, &proposal(daemon, daemon.minter().next_id(), command.clone()));
        applied.outcome.into_result().map_err(|refusal| resolve_ids(state, refusal_error(&refusal)))?;
    }
    Ok(simulated)
}

/// Proposes a command, and waits until this node has applied it. Returns its outcome and log index.
pub(crate) async fn propose(
    daemon: &DaemonContext,
    id: OpId,
    command: Command,
) -> Result<(ApplyOutcome, u64), ApiError> {
    submit(daemon, proposal(daemon, id, command), None).await
}

/// Submits a [`proposal`]; returns its outcome and log index. With `lost`, it commits only while the leader finds that
/// node unresponsive.
pub(crate) async fn submit(
    daemon: &DaemonContext,
    proposal: Proposal,
    lost: Option<NodeId>,
) -> Result<(ApplyOutcome, u64), ApiError> {
    let started = tokio::time::Instant::now();
    let deadline = Duration::from_millis(PROPOSE_MS_MAX);
    let result = daemon.consensus.propose_while_lost(proposal, lost, deadline).await;

    let outcome = match &result {
        Ok(applied) if matches!(applied.outcome, ApplyOutcome::Refused(_)) => ProposalOutcomeMetricLabel::Refused,
        Ok(_) => ProposalOutcomeMetricLabel::Applied,
        // Without a reply, the entry may still be committed (safety rule 2).
        Err(_) => ProposalOutcomeMetricLabel::Unknown,
    };
    metrics::record_proposal(started.elapsed(), outcome);

    // Errors from the log mention objects by ID, but users know them by name.
    let named = |error| resolve_ids(&daemon.consensus.watch().borrow().state, error);
    let applied = result.map_err(|error| named(propose_error(&error)))?;
    let outcome = applied.outcome.into_result().map_err(|refusal| named(refusal_error(&refusal)))?;
    Ok((outcome, applied.index))
}

/// Refuses work that needs a connection to the guests or replicas of other nodes, which a witness does not get.
pub(crate) fn reject_on_witness(daemon: &DaemonContext, what: &str) -> Result<(), ApiError> {
    if !daemon.is_witness() {
        return Ok(());
    }
    let name = daemon.identity.name();
    Err(ApiError::new(ErrorCode::NodeIsWitness, format!("{name} is a witness, and cannot {what}"))
        .node(name)
        .hint("nothing was done; run the command on a node that runs VMs (`pollux node list`)"))
}

/// Requires remote users to be admins if any of these paths is set, since the daemon can read any file.
pub(crate) fn check_host_paths<'a>(paths: impl IntoIterator<Item = &'a String>) -> Result<(), ApiError> {
    if paths.into_iter().all(String::is_empty) {
        return Ok(());
    }
    caller::require_role(UserRole::Admin, "use a path on a host")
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

/// The error of a daemon that does not manage its VMs yet.
pub(crate) fn starting_error() -> ApiError {
    ApiError::new(ErrorCode::DaemonNotReady, "the daemon is starting").hint("try again in a moment")
}

/// Fails all requests on `socket` with `error`, which describes `what`, until `work` has finished.
pub(crate) async fn reject_requests_while<F: Future>(socket: &Path, what: &str, error: ApiError, work: F) -> F::Output {
    let done = CancellationToken::new();
    let rejecting = server::serve_error(error, socket, done.clone())
        .unwrap_or_else(|error| tracing::warn!(%error, "cannot report {what} on the API socket"));
    // Waits for both, so that the socket is free for the real API.
    let ((), output) = tokio::join!(rejecting, work.inspect(|_| done.cancel()));
    output
}

/// Converts the state machine's refusal of an entry to an API error, with a code and the object that it concerns.
pub(crate) fn refusal_error(refusal: &Refusal) -> ApiError {
    let error = |code| ApiError::new(code, refusal.to_string());
    match refusal {
        // These four carry only the id of an object that was deleted after its name was resolved.
        Refusal::NoSuchNode(_) => error(ErrorCode::NodeNotFound),
        Refusal::NoSuchVm(_) => error(ErrorCode::VmNotFound),
        Refusal::NoSuchPool(_) => error(ErrorCode::PoolNotFound),
        Refusal::NoSuchVolume(_) => error(ErrorCode::VolumeNotFound),
        Refusal::NoSuchOperation(_) => error(ErrorCode::OperationNotFound),
        Refusal::NoSuchUser(_) => error(ErrorCode::UserNotFound),
        Refusal::Forbidden(_) => error(ErrorCode::PermissionDenied),
        Refusal::NoSuchChannel(_) => error(ErrorCode::ChannelNotFound).hint("see `pollux notify list`"),
        Refusal::NoSuchImage(_) => error(ErrorCode::ImageNotFound).hint("see `pollux image list`"),
        Refusal::NoSuchRepository => error(ErrorCode::RepositoryNotFound),
        Refusal::NoSuchBackupJob => error(ErrorCode::BackupJobNotFound),
        Refusal::NoSuchBackupTask(_) => error(ErrorCode::OperationNotFound),
        Refusal::NoSuchReplica { volume, .. } => error(ErrorCode::ReplicaNotFound).volume(volume),
        Refusal::Invalid { .. } => error(ErrorCode::InvalidArgument),
        Refusal::Founding(_) | Refusal::Backup(_) => error(ErrorCode::FailedPrecondition),
        Refusal::NameTaken(_) => error(ErrorCode::AlreadyExists),
        Refusal::Token(_) => error(ErrorCode::JoinTokenRejected),
        Refusal::Generation { vm, .. } | Refusal::StaleIncarnation { vm, .. } | Refusal::VmModified(vm) => {
            error(ErrorCode::ConcurrentModification).vm(vm)
        }
        Refusal::IncarnationChanged { node, .. } => error(ErrorCode::ConcurrentModification).node(node),
        Refusal::VolumeGeneration { volume, .. } | Refusal::VolumeVersion { volume, .. } => {
            error(ErrorCode::ConcurrentModification).volume(volume)
        }
        Refusal::NotPermitted { vm, .. } | Refusal::WrongPhase { vm, .. } => error(ErrorCode::InvalidVmState).vm(vm),
        Refusal::QuotaExceeded(_) => {
            error(ErrorCode::QuotaExceeded).hint("see `pollux quota list`; an admin can raise it")
        }
        Refusal::Full { .. } => error(ErrorCode::LimitExceeded),
        Refusal::Ended(_) => error(ErrorCode::OperationFinished),
        Refusal::Removed(node) => error(ErrorCode::InvalidNodeState).node(node),
        Refusal::NodeInUse { node, .. } => error(ErrorCode::NodeInUse).node(node),
        Refusal::PoolInUse { pool, .. } => error(ErrorCode::PoolInUse).pool(pool),
        Refusal::NotTheWriter { volume, .. } | Refusal::Volume { volume, .. } => {
            error(ErrorCode::InvalidVolumeState).volume(volume)
        }
        Refusal::TooOld { node, .. } => error(ErrorCode::UpgradeRequired).node(node),
        Refusal::NotYet { .. } => error(ErrorCode::UpgradeRequired),
        Refusal::Fault(_) => error(ErrorCode::FaultRejected),
    }
}

pub(crate) fn hold_error(error: VolumeHoldError) -> ApiError {
    ApiError::new(ErrorCode::InvalidVolumeState, error.to_string())
}

/// Replaces the IDs in an error's text with names.
fn resolve_ids(state: &ClusterState, error: ApiError) -> ApiError {
    ApiError {
        message: visibility::resolve_ids(state, &error.message),
        todo: visibility::resolve_ids(state, &error.todo),
        ..error
    }
}

/// The API error for a proposal without an outcome. It tells the user whether the change may have been made.
fn propose_error(error: &ProposeError) -> ApiError {
    if let ProposeError::Refused { why, .. } = error {
        // The leader rejected it before it reached the log.
        ApiError::new(ErrorCode::FailedPrecondition, why)
    } else if matches!(error, ProposeError::Behind { .. }) {
        behind_error()
    } else if error.is_unknown() {
        // The entry may still be committed, so this must not be reported as a failure (safety rule 2).
        ApiError::unknown(format!("it is unknown whether the change was made: {error}"))
            .hint("check the state before you try again: `pollux vm show`, `pollux volume show`, `pollux op list`")
    } else {
        ApiError::new(ErrorCode::NoQuorum, format!("the change was not made: {error}"))
            .hint("see `pollux cluster status` for the cause")
    }
}
