//! The common part of all verbs of the API: they read the applied state, or put a command to the log, and say in words why not.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pollux_agent::host_ms;
use pollux_api::{ApiError, ErrorCode, Health, NodeView, UserRole};
use pollux_http::caller;
use pollux_pools::HoldError;
use pollux_raft::{Consensus, NodeHealth, ProposeError, View};
use pollux_state::{
    ClusterState, Command, Outcome, Proposal, Refusal,
    id::{Incarnation, NodeId, OpId},
};

use crate::{
    daemon::Daemon,
    metrics::{self, Proposed},
};

/// Longest time for a change to be agreed on, in milliseconds.
pub(super) const PROPOSE_MS_MAX: u64 = 8_000;
/// Longest time that a read waits for a quorum before the answering node's own state has to do, in milliseconds.
pub(super) const READ_MS_MAX: u64 = 2_000;
/// Longest time for the leader to say which nodes live, in milliseconds.
const HEALTH_MS_MAX: u64 = 1_000;

/// The daemon as the API sees it.
pub(super) struct Api(pub(super) Arc<Daemon>);

impl Api {
    pub(super) fn consensus(&self) -> &Consensus {
        &self.0.consensus
    }

    /// The state, current if a quorum can be had. That of a new cluster waits until its nodes are known.
    pub(super) async fn state(&self) -> Arc<ClusterState> {
        if let Err(error) = self.consensus().linearizable(Duration::from_millis(READ_MS_MAX)).await {
            tracing::debug!(%error, "answering from the state this node has");
        }
        if !self.has_begun(READ_MS_MAX).await {
            tracing::debug!("no node of this cluster has begun its life yet");
        }
        self.applied()
    }

    /// Waits until the first daemon of the cluster has started, for up to `ms_max`: before that nobody knows what its nodes can do and understand.
    /// False: none has.
    pub(super) async fn has_begun(&self, ms_max: u64) -> bool {
        let begun = |view: &View| view.state.nodes.values().any(|node| node.incarnation != Incarnation::default());
        let mut applied = self.consensus().watch();
        tokio::time::timeout(Duration::from_millis(ms_max), applied.wait_for(begun)).await.is_ok_and(|it| it.is_ok())
    }

    pub(super) fn applied(&self) -> Arc<ClusterState> {
        self.0.applied()
    }

    pub(super) async fn health(&self) -> Option<BTreeMap<NodeId, NodeHealth>> {
        let health = self.consensus().liveness(Duration::from_millis(HEALTH_MS_MAX)).await.ok()?;
        Some(health.into_iter().map(|health| (health.node, health)).collect())
    }

    pub(super) async fn propose(&self, command: Command) -> Result<(OpId, Outcome), ApiError> {
        let id = self.0.minter().mint();
        let (outcome, index) = propose(&self.0, id, command).await?;
        self.caught_up(index).await;
        Ok((id, outcome))
    }

    /// The leader answers as soon as it has applied a change; what this node shows afterwards should have it, too.
    pub(super) async fn caught_up(&self, index: u64) {
        caught_up(&self.0, index).await;
    }
}

/// Waits until this node has applied the log up to `index`, within reason.
pub(super) async fn caught_up(daemon: &Daemon, index: u64) {
    let mut applied = daemon.consensus.watch();
    let there = applied.wait_for(|view| view.applied >= index);
    if tokio::time::timeout(Duration::from_millis(READ_MS_MAX), there).await.is_err() {
        tracing::warn!(index, "this node is slow to apply the cluster's log");
    }
}

/// A command as a proposal of this node.
pub(super) fn proposal(daemon: &Daemon, id: OpId, command: Command) -> Proposal {
    // Faults on purpose go by a clock that none of them changes.
    let at = if matches!(command, Command::Chaos(_)) { host_ms() } else { daemon.wall.now() };
    Proposal { id, by: daemon.identity.node(), at, user: caller::current().map(|user| user.name), command }
}

/// Returns the state after these commands, none of which is put to the log, or the first refusal.
pub(super) fn try_out<'a>(
    daemon: &Daemon,
    state: &ClusterState,
    commands: impl IntoIterator<Item = &'a Command>,
) -> Result<ClusterState, ApiError> {
    let mut tried = state.clone();
    for command in commands {
        let applied = tried.apply(0, &proposal(daemon, daemon.minter().mint(), command.clone()));
        applied.outcome.done().map_err(|refusal| in_names(state, refused(&refusal)))?;
    }
    Ok(tried)
}

/// Puts a command to the log as this node's, and tells from which place in it on its effect is there.
pub(super) async fn propose(daemon: &Daemon, id: OpId, command: Command) -> Result<(Outcome, u64), ApiError> {
    put(daemon, proposal(daemon, id, command)).await
}

/// Puts a [`proposal`] to the log, and tells from which place in it on its effect is there.
pub(super) fn put(daemon: &Daemon, proposal: Proposal) -> impl Future<Output = Result<(Outcome, u64), ApiError>> {
    put_while_lost(daemon, proposal, None)
}

/// The same, but only while the leader does not hear the node `lost`.
pub(super) async fn put_while_lost(
    daemon: &Daemon,
    proposal: Proposal,
    lost: Option<NodeId>,
) -> Result<(Outcome, u64), ApiError> {
    let asked = tokio::time::Instant::now();
    let deadline = Duration::from_millis(PROPOSE_MS_MAX);
    let answer = daemon.consensus.propose_while_lost(proposal, lost, deadline).await;
    metrics::proposed(
        asked.elapsed(),
        match &answer {
            Ok(applied) if matches!(applied.outcome, Outcome::Refused(_)) => Proposed::Refused,
            Ok(_) => Proposed::Applied,
            Err(_) => Proposed::Unknown,
        },
    );
    let named = |error| in_names(&daemon.consensus.watch().borrow().state, error);
    let applied = answer.map_err(|error| named(not_proposed(&error)))?;
    let outcome = applied.outcome.done().map_err(|refusal| named(refused(&refusal)))?;
    Ok((outcome, applied.index))
}

/// Refuses work that needs a connection to the guests or replicas of other nodes, which a witness does not get.
pub(super) fn reaches_hosts(daemon: &Daemon, what: &str) -> Result<(), ApiError> {
    if !daemon.is_witness() {
        return Ok(());
    }
    let name = daemon.identity.name();
    Err(ApiError::new(ErrorCode::NodeIsWitness, format!("{name} is a witness, and cannot {what}"))
        .node(name)
        .todo("nothing was done; run the command on a node that runs VMs (`pollux node list`)"))
}

/// Refuses a user from afar who is no admin and gives one of these paths: the daemon reads any file.
pub(super) fn may_name_files<'a>(paths: impl IntoIterator<Item = &'a String>) -> Result<(), ApiError> {
    if paths.into_iter().all(String::is_empty) {
        return Ok(());
    }
    caller::needs(UserRole::Admin, "name a file of a host")
}

/// The nodes that the leader counts as down; none when it cannot be asked.
pub(super) type Down = BTreeSet<NodeId>;

/// The nodes that the leader counts as down, as users see them.
pub(super) fn down_among(nodes: &[NodeView]) -> Down {
    nodes.iter().filter(|node| node.health == Health::Down).map(|node| NodeId(node.id)).collect()
}

/// The nodes among these that cannot be expected to answer.
pub(super) fn down_in(health: Option<&BTreeMap<NodeId, NodeHealth>>) -> Down {
    pollux_leader::restarting::silent(health.into_iter().flat_map(BTreeMap::values))
}

/// The refusal of a daemon that does not manage its VMs yet.
pub(super) fn starting() -> ApiError {
    ApiError::new(ErrorCode::DaemonNotReady, "the daemon is starting").todo("try again in a moment")
}

pub(super) fn refused(refusal: &Refusal) -> ApiError {
    let error = |code| ApiError::new(code, refusal.to_string());
    match refusal {
        // These four carry only the id of an object that was deleted after its name was resolved.
        Refusal::NoSuchNode(_) => error(ErrorCode::NodeNotFound),
        Refusal::NoSuchVm(_) => error(ErrorCode::VmNotFound),
        Refusal::NoSuchPool(_) => error(ErrorCode::PoolNotFound),
        Refusal::NoSuchVolume(_) => error(ErrorCode::VolumeNotFound),
        Refusal::NoSuchOperation(_) => error(ErrorCode::OperationNotFound),
        Refusal::NoSuchUser(_) => error(ErrorCode::UserNotFound),
        Refusal::NoSuchReplica { volume, .. } => error(ErrorCode::ReplicaNotFound).volume(volume),
        Refusal::Invalid { .. } => error(ErrorCode::InvalidArgument),
        Refusal::Founding(_) => error(ErrorCode::FailedPrecondition),
        Refusal::NameTaken(_) => error(ErrorCode::AlreadyExists),
        Refusal::Token(_) => error(ErrorCode::JoinTokenRejected),
        Refusal::Generation { vm, .. } | Refusal::StaleIncarnation { vm, .. } | Refusal::VmModified(vm) => {
            error(ErrorCode::ConcurrentModification).vm(vm)
        }
        Refusal::AnotherLife { node, .. } => error(ErrorCode::ConcurrentModification).node(node),
        Refusal::VolumeGeneration { volume, .. } | Refusal::VolumeVersion { volume, .. } => {
            error(ErrorCode::ConcurrentModification).volume(volume)
        }
        Refusal::NotYours { vm, .. } | Refusal::WrongPhase { vm, .. } => error(ErrorCode::InvalidVmState).vm(vm),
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

pub(super) fn hold_failed(error: HoldError) -> ApiError {
    ApiError::new(ErrorCode::InvalidVolumeState, error.to_string())
}

/// An error from a part of the daemon that knows only ids.
fn in_names(state: &ClusterState, error: ApiError) -> ApiError {
    ApiError { message: state.in_names(&error.message), todo: state.in_names(&error.todo), ..error }
}

fn not_proposed(error: &ProposeError) -> ApiError {
    if let ProposeError::Refused { why, .. } = error {
        ApiError::new(ErrorCode::FailedPrecondition, why)
    } else if error.is_unknown() {
        ApiError::unknown(format!("it is unknown whether the change was made: {error}"))
            .todo("check the state before you try again: `pollux vm show`, `pollux volume show`, `pollux op list`")
    } else {
        ApiError::new(ErrorCode::NoQuorum, format!("the change was not made: {error}"))
            .todo("see `pollux cluster status` for the cause")
    }
}
