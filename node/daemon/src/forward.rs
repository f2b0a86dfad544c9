//! Questions of one daemon to another on behalf of a user: only the owner of a VM knows what its QEMU is doing, and only a pool's node what
//! is in it.

use std::time::Duration;

use bytes::Bytes;
use pollux_agent::Reach;
use pollux_api::{ApiError, ErrorCode, FaultView, VerificationView};
use pollux_http::caller;
use pollux_link::{CallError, Class, To};
use pollux_replication::ConsoleLog;
use pollux_state::{
    id::{NodeId, PoolId, VmId, VolumeId},
    level::REACH_SINCE,
    vm::{Device, VmSpec},
};
use pollux_wire::{
    fault::RemoteError,
    limits::Limit,
    method::{FORWARD, FORWARD_FOR},
    record,
};
use tokio::time::Instant;

use crate::{
    daemon::Daemon,
    question::{Ask, FaultOrder, Question, Repeat, Taken, Taking, Way, ask},
};

/// The failure of an RPC to the node that runs a VM.
#[derive(Debug, thiserror::Error)]
pub(super) enum RpcError {
    #[error("the node that runs the VM does not respond")]
    NoResponse,
    #[error(transparent)]
    Transport(#[from] Silence),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

/// Asks `node`, which may be this one; `None` when it does not answer in time.
pub(super) async fn ask<Q: Ask>(daemon: &Daemon, node: NodeId, question: Q) -> Option<Q::Answer> {
    serde_json::from_slice(&heard(daemon, node, question.question()).await?).ok()
}

/// Asks the node that runs a VM for something that it may not be able to tell.
pub(super) async fn ask_owner<T, Q: Ask<Answer = Result<T, RemoteError>>>(
    daemon: &Daemon,
    node: NodeId,
    question: Q,
) -> Result<T, RpcError> {
    Ok(ask(daemon, node, question).await.ok_or(RpcError::NoResponse)??)
}

/// Asks `node` what a guest wrote to its console from place `from` on.
pub(super) async fn log(daemon: &Daemon, node: NodeId, vm: VmId, from: u64) -> Option<ConsoleLog> {
    let body = heard(daemon, node, ask::Log(vm, from).question()).await?;
    let (start, bytes): <ask::Log as Ask>::Answer = record::decode(&body, Limit::Control).ok()?;
    // A log that ends nowhere is no answer.
    start.checked_add(bytes.len() as u64)?;
    Some(ConsoleLog { start, bytes })
}

/// Asks `node` whether such a VM would be heard outside of its host. One that cannot tell knows of nothing that is in the way.
pub(super) async fn reach(daemon: &Daemon, node: NodeId, spec: &VmSpec) -> Reach {
    if spec.nics.is_empty() || daemon.applied().level < REACH_SINCE {
        return Reach::default();
    }
    ask(daemon, node, ask::Reach(spec.clone())).await.unwrap_or_default()
}

/// Has `node` do something about a VM in lockstep, as far as it can.
pub(super) async fn order<Q: Ask<Answer = Result<(), RemoteError>>>(
    daemon: &Daemon,
    node: NodeId,
    question: Q,
    what: &str,
) -> Result<(), ApiError> {
    let order = Order {
        what,
        if_unreached: "if that node is dead, the second node takes over automatically; see `pollux vm list`",
        if_silent: "see `pollux vm list` for the current state",
    };
    let told = have(daemon, node, question, order).await?;
    told.map_err(|RemoteError(why)| {
        ApiError::new(ErrorCode::FailedPrecondition, why)
            .node(daemon.name_of(node))
            .todo("nothing was done; see the state of the protection with `pollux vm show`")
    })
}

/// An order in words, for the user if there is no answer to it.
struct Order<'a> {
    /// The deed, as in "was asked to".
    what: &'a str,
    /// The remedy if the node was not reached.
    if_unreached: &'a str,
    /// The remedy if it did not respond.
    if_silent: &'a str,
}

/// Has `node` do something, and returns its answer.
async fn have<Q: Ask>(
    daemon: &Daemon,
    node: NodeId,
    question: Q,
    Order { what, if_unreached, if_silent }: Order<'_>,
) -> Result<Q::Answer, ApiError> {
    let of = daemon.name_of(node);
    let answer = put(daemon, node, question.question()).await.map_err(|silence| match silence {
        Silence::NotAsked(why) => {
            ApiError::new(ErrorCode::NodeUnreachable, format!("the daemon of {of} cannot be reached: {why}"))
                .node(&of)
                .todo(if_unreached)
        }
        Silence::Unknown(why) => {
            ApiError::unknown(format!("{of} was asked to {what}, but did not respond: {why}")).node(&of).todo(if_silent)
        }
    })?;
    serde_json::from_slice(&answer)
        .map_err(|error| ApiError::internal(format!("{of} sent an answer that does not decode: {error}")).node(&of))
}

/// Has `node` make a directory of its own a pool. Returns the pool, and the place in the log from which on it is known.
pub(super) async fn add_pool(
    daemon: &Daemon,
    node: NodeId,
    name: String,
    path: String,
) -> Result<(PoolId, u64), ApiError> {
    let order = Order {
        what: &format!("add pool {}:{name}", daemon.name_of(node)),
        if_unreached: "a pool can only be added by its own node; check with `pollux node list` that the node is alive",
        if_silent: "check with `pollux pool list` whether the pool exists; repeating the request does no harm",
    };
    have(daemon, node, ask::AddPool(daemon.minter().mint(), name, path), order).await?
}

/// Has `node` compare the replicas of a volume.
pub(super) async fn verify(
    daemon: &Daemon,
    node: NodeId,
    volume: VolumeId,
    repair: bool,
) -> Result<VerificationView, ApiError> {
    let order = Order {
        what: "compare the replicas",
        if_unreached: "only the node that writes to a volume can compare its replicas; check with `pollux node list` that it is alive",
        if_silent: "repeat the request; it is refused if the comparison is already running",
    };
    have(daemon, node, ask::Verify(daemon.minter().mint(), volume, repair), order).await?
}

/// Has `node` tell the guest of a VM that a volume of it has grown.
pub(super) async fn grow(daemon: &Daemon, node: NodeId, vm: VmId, volume: VolumeId) -> Result<(), RpcError> {
    let answer = put(daemon, node, ask::Grow(vm, volume).question()).await?;
    Ok(serde_json::from_slice::<<ask::Grow as Ask>::Answer>(&answer)??)
}

/// Has `node` give a VM that it runs another device, or take one from it. Returns the place in the log from which on it is so.
pub(super) async fn plug(daemon: &Daemon, node: NodeId, vm: VmId, device: Device, way: Way) -> Result<u64, ApiError> {
    let order = Order {
        what: if way == Way::Comes { "plug it in" } else { "unplug it" },
        if_unreached: "the VM runs there; check with `pollux node list` that the node is alive",
        if_silent: "see `pollux vm show` for what the VM has now",
    };
    match way {
        Way::Comes | Way::Goes => have(daemon, node, ask::Plug(vm, device, way == Way::Comes), order).await?,
        Way::IsTaken => have(daemon, node, ask::Eject(vm, device), order).await?,
    }
}

/// Has `node` take a snapshot of the disks of a VM that it runs.
pub(super) async fn take_snapshot(daemon: &Daemon, node: NodeId, taking: Taking) -> Result<Taken, ApiError> {
    let order = Order {
        what: "take the snapshot",
        if_unreached: "the VM runs there; check with `pollux node list` that the node is alive",
        if_silent: "see `pollux snapshot list`; delete a snapshot that is not usable",
    };
    have(daemon, node, ask::Snapshot(taking), order).await?
}

/// Has `node` break on purpose. Its word counts: if it leads, others learn of the fault once they have another leader.
pub(super) async fn inject(daemon: &Daemon, node: NodeId, fault: FaultOrder) -> Result<FaultView, ApiError> {
    let order = Order {
        what: "break on purpose",
        if_unreached: "nothing was done; check with `pollux node list` that the node is alive",
        if_silent: "see `pollux chaos list` for whether the fault has begun; it ends by itself",
    };
    have(daemon, node, ask::Inject(fault), order).await?
}

/// There is no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum Silence {
    /// It surely was not asked.
    #[error("{0}")]
    NotAsked(String),
    /// It may have been.
    #[error("{0}")]
    Unknown(String),
}

/// The same for those who only look.
async fn heard(daemon: &Daemon, node: NodeId, question: Question) -> Option<Bytes> {
    let silent = |error: Silence| tracing::debug!(%node, %error, "a daemon did not answer");
    put(daemon, node, question).await.map_err(silent).ok()
}

/// The one place that knows whether a question goes over the link or is answered here.
async fn put(daemon: &Daemon, node: NodeId, question: Question) -> Result<Bytes, Silence> {
    let (ms_max, repeat) = question.terms();
    let deadline = Duration::from_millis(ms_max);
    if node == daemon.identity.node() {
        let answered = tokio::time::timeout(deadline, (daemon.reply)(daemon, question)).await;
        let answer = answered.map_err(|_| Silence::Unknown("no answer in time".to_owned()))?;
        answer.map_err(|RemoteError(why)| Silence::Unknown(why))
    } else {
        let address = daemon.applied().nodes.get(&node).map(|node| node.address);
        let address = address.ok_or_else(|| Silence::NotAsked(format!("{node} is not in the cluster")))?;
        let to = To { node, address };
        // There are users only where all daemons know the second method.
        let (method, body) = match caller::current() {
            None => (FORWARD, record::encode(&question, Limit::Control)),
            Some(user) => (FORWARD_FOR, record::encode(&(user, question), Limit::Control)),
        };
        let body = body.map_err(|error| Silence::NotAsked(error.to_string()))?;
        let (body, until) = (Bytes::from(body), Instant::now() + deadline);
        let call = || {
            let left = until.saturating_duration_since(Instant::now());
            daemon.endpoint.call(&to, Class::Bulk, method, body.clone(), left)
        };
        // The first may meet the connection of a daemon that has been started again since.
        let asked = match call().await {
            Err(CallError::NotSent { .. }) if Instant::now() < until => call().await,
            Err(CallError::Unknown { .. }) if Instant::now() < until && repeat == Repeat::Again => call().await,
            asked => asked,
        };
        asked.map_err(|error| {
            let why = daemon.applied().in_names(&error.to_string());
            if error.is_surely_not_executed() { Silence::NotAsked(why) } else { Silence::Unknown(why) }
        })
    }
}
