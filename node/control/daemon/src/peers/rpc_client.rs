//! Sends RPCs to other daemons on a user's behalf: only a VM's owner knows the state of its QEMU, and only a pool's
//! node knows its contents.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_agent::VmNetworkWarnings;
use pollux_api::{AddPool, ApiError, CloneVm, ErrorCode, FaultView, ImportExportJobView, VerificationView};
use pollux_http::caller;
use pollux_link::{PeerAddress, QuicEndpoint, RpcCallError, TrafficClass};
use pollux_replication::ConsoleLog;
use pollux_state::feature_level::UNSAFE_POOLS_SINCE;
use pollux_state::{
    feature_level::UPLINK_CHECK_SINCE,
    id::{NodeId, PoolId, VmId, VolumeId},
    vm::{HotpluggableDevice, VmSpec},
};
use pollux_volume::ReplicaRepair;
use pollux_wire::{
    cbor_record,
    limits::EncodedSizeLimit,
    rpc_error_codes::RemoteError,
    rpc_method_numbers::{FORWARD, FORWARD_FOR},
};
use tokio::time::Instant;

use crate::{
    cluster_handle::{ClusterHandle, DownNodes},
    peers::rpc::{
        HotplugAction, InjectFaultRpcRequest, RpcMethod, RpcRequest, RpcRetryPolicy, SnapshotOutcome,
        SnapshotVolumesRpcRequest, ask,
    },
};

/// The failure of an RPC to the node that runs a VM.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VmOwnerRpcError {
    #[error("the node that runs the VM does not respond")]
    NoResponse,
    #[error(transparent)]
    Transport(#[from] RpcTransportError),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error(transparent)]
    Remote(#[from] RemoteError),
}

/// Texts for the error shown if a command gets no response.
struct RpcNoResponseErrorTexts<'a> {
    /// The action, completing "was asked to".
    what: &'a str,
    /// The remedy if the node was not reached.
    if_unreachable: &'a str,
    /// The remedy if it did not respond.
    if_no_response: &'a str,
}

/// An RPC got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RpcTransportError {
    /// The request was certainly not executed.
    #[error("{0}")]
    NotSent(String),
    /// The request may have been executed.
    #[error("{0}")]
    Unknown(String),
}

/// Serves the RPCs that a daemon sends to its own node.
pub(crate) trait LocalRpcHandler: Send + Sync {
    /// Handles an RPC without checking the caller.
    fn handle_rpc(&self, rpc: RpcRequest) -> BoxFuture<'_, Result<Bytes, RemoteError>>;
}

/// Sends RPCs to the daemon of any node, including this one.
pub(crate) struct PeerClient {
    pub(crate) cluster: Arc<ClusterHandle>,
    pub(crate) endpoint: QuicEndpoint,
    /// Weak, because the handler holds the services, which hold this client.
    pub(crate) local_handler: Weak<dyn LocalRpcHandler>,
}

impl PeerClient {
    /// Queries `node`, which may be this one; `None` if it does not respond in time.
    pub(crate) async fn query<Q: RpcMethod>(&self, node: NodeId, request: Q) -> Option<Q::Response> {
        serde_json::from_slice(&self.try_send(node, request.into_request()).await?).ok()
    }

    /// The same, without waiting for a node that is known to be down: lists must be quick during an outage.
    pub(crate) async fn query_unless_down<Q: RpcMethod>(
        &self,
        node: NodeId,
        down: &DownNodes,
        request: Q,
    ) -> Option<Q::Response> {
        if down.contains(&node) { None } else { self.query(node, request).await }
    }

    /// Sends a fallible query to the node that runs a VM.
    pub(crate) async fn query_owner<T, Q: RpcMethod<Response = Result<T, RemoteError>>>(
        &self,
        node: NodeId,
        request: Q,
    ) -> Result<T, VmOwnerRpcError> {
        Ok(self.query(node, request).await.ok_or(VmOwnerRpcError::NoResponse)??)
    }

    /// Fetches a guest's console output from `node`, starting at offset `from`.
    pub(crate) async fn console_log(&self, node: NodeId, vm: VmId, from: u64) -> Option<ConsoleLog> {
        let body = self.try_send(node, ask::ConsoleLog(vm, from).into_request()).await?;
        let (start, bytes): <ask::ConsoleLog as RpcMethod>::Response =
            cbor_record::decode(&body, EncodedSizeLimit::Control).ok()?;
        // Reject a response whose end offset overflows.
        start.checked_add(bytes.len() as u64)?;
        Some(ConsoleLog { start, bytes })
    }

    /// Asks `node` whether such a VM could reach the external network. A node that cannot tell reports no problems.
    pub(crate) async fn check_uplinks(&self, node: NodeId, spec: &VmSpec) -> VmNetworkWarnings {
        if spec.nics.is_empty() || self.cluster.applied().level < UPLINK_CHECK_SINCE {
            return VmNetworkWarnings::default();
        }
        self.query(node, ask::CheckUplinks(spec.clone())).await.unwrap_or_default()
    }

    /// Sends `node` a command concerning a lockstep VM.
    pub(crate) async fn lockstep_command<Q: RpcMethod<Response = Result<(), RemoteError>>>(
        &self,
        node: NodeId,
        request: Q,
        what: &str,
    ) -> Result<(), ApiError> {
        let hints = RpcNoResponseErrorTexts {
            what,
            if_unreachable: "if that node is dead, the secondary takes over automatically; see `pollux vm list`",
            if_no_response: "see `pollux vm list` for the current state",
        };
        let result = self.execute(node, request, hints).await?;
        result.map_err(|RemoteError(reason)| {
            let hint = "nothing was done; see the state of the protection with `pollux vm show`";
            ApiError::new(ErrorCode::FailedPrecondition, reason).node(self.cluster.name_of(node)).hint(hint)
        })
    }

    /// Sends `node` a command concerning the cluster's CA key.
    pub(crate) async fn ca_key_command<Q: RpcMethod<Response = Result<(), RemoteError>>>(
        &self,
        node: NodeId,
        request: Q,
        what: &str,
    ) -> Result<(), ApiError> {
        let hint = "check with `pollux node list` that the node is alive, and try again";
        let hints = RpcNoResponseErrorTexts { what, if_unreachable: hint, if_no_response: hint };
        let result = self.execute(node, request, hints).await?;
        result.map_err(|RemoteError(reason)| {
            ApiError::new(ErrorCode::FailedPrecondition, reason).node(self.cluster.name_of(node))
        })
    }

    /// Runs a command on `node` and returns its response.
    async fn execute<Q: RpcMethod>(
        &self,
        node: NodeId,
        request: Q,
        RpcNoResponseErrorTexts { what, if_unreachable, if_no_response }: RpcNoResponseErrorTexts<'_>,
    ) -> Result<Q::Response, ApiError> {
        let node_name = self.cluster.name_of(node);
        // The user must know whether the command certainly did not run, or may have (safety rule 2).
        let response = self.send(node, request.into_request()).await.map_err(|failure| match failure {
            RpcTransportError::NotSent(reason) => ApiError::new(
                ErrorCode::NodeUnreachable,
                format!("the daemon of {node_name} cannot be reached: {reason}"),
            )
            .node(&node_name)
            .hint(if_unreachable),
            RpcTransportError::Unknown(reason) => {
                ApiError::unknown(format!("{node_name} was asked to {what}, but did not respond: {reason}"))
                    .node(&node_name)
                    .hint(if_no_response)
            }
        })?;
        serde_json::from_slice(&response).map_err(|error| {
            ApiError::internal(format!("{node_name} sent a malformed response: {error}")).node(&node_name)
        })
    }

    /// Adds a directory of `node` as a pool. Returns the pool and the log index of the change.
    pub(crate) async fn add_pool(&self, node: NodeId, request: AddPool) -> Result<(PoolId, u64), ApiError> {
        let AddPool { name, path, allow_unsafe_storage, .. } = request;
        let hints = RpcNoResponseErrorTexts {
            what: &format!("add pool {}:{name}", self.cluster.name_of(node)),
            if_unreachable: "a pool can only be added by its own node; check with `pollux node list` that the node is \
                             alive",
            if_no_response: "check with `pollux pool list` whether the pool exists; repeating the request does no harm",
        };
        // The proposal ID is chosen here, so that a retried RPC adds the pool only once.
        let op = self.cluster.ids.next_id();
        if allow_unsafe_storage && self.cluster.applied().has_level(node, UNSAFE_POOLS_SINCE) {
            return self.execute(node, ask::AddUnsafePool(op, name, path), hints).await?;
        }
        self.execute(node, ask::AddPool(op, name, path), hints).await?
    }

    /// Has `node` compare the replicas of a volume.
    pub(crate) async fn verify_volume(
        &self,
        node: NodeId,
        volume: VolumeId,
        repair: ReplicaRepair,
    ) -> Result<VerificationView, ApiError> {
        let hints = RpcNoResponseErrorTexts {
            what: "compare the replicas",
            if_unreachable: "only the node that writes to a volume can compare its replicas; check with \
                             `pollux node list` that it is alive",
            if_no_response: "repeat the request; it is refused if the comparison is already running",
        };
        // The ID is chosen here, so that a retried RPC names the same comparison.
        let op = self.cluster.ids.next_id();
        match repair {
            ReplicaRepair::Off => self.execute(node, ask::Verify(op, volume, false), hints).await?,
            ReplicaRepair::Majority => self.execute(node, ask::Verify(op, volume, true), hints).await?,
            ReplicaRepair::From(source) => self.execute(node, ask::RepairFrom(op, volume, source), hints).await?,
        }
    }

    /// Has `node` notify a guest that its volume has grown.
    pub(crate) async fn grow_disk(&self, node: NodeId, vm: VmId, volume: VolumeId) -> Result<(), VmOwnerRpcError> {
        let response = self.send(node, ask::Grow(vm, volume).into_request()).await?;
        Ok(serde_json::from_slice::<<ask::Grow as RpcMethod>::Response>(&response)??)
    }

    /// Hotplugs or unplugs a device of a VM on `node`. Returns the log index of the change.
    pub(crate) async fn hotplug(
        &self,
        node: NodeId,
        vm: VmId,
        device: HotpluggableDevice,
        action: HotplugAction,
    ) -> Result<u64, ApiError> {
        let hints = RpcNoResponseErrorTexts {
            what: if action == HotplugAction::Add { "plug it in" } else { "unplug it" },
            if_unreachable: "the VM runs there; check with `pollux node list` that the node is alive",
            if_no_response: "see `pollux vm show` for what the VM has now; if the guest lacks a device that is listed, \
                             rescan its PCI bus",
        };
        match action {
            HotplugAction::Add => self.execute(node, ask::Plug(vm, device, true), hints).await?,
            HotplugAction::Remove => self.execute(node, ask::Plug(vm, device, false), hints).await?,
            HotplugAction::ForceEject => self.execute(node, ask::Eject(vm, device), hints).await?,
        }
    }

    /// Has `node` take a snapshot of the disks of a VM that it runs.
    pub(crate) async fn take_snapshot(
        &self,
        node: NodeId,
        request: SnapshotVolumesRpcRequest,
    ) -> Result<SnapshotOutcome, ApiError> {
        let hints = RpcNoResponseErrorTexts {
            what: "take the snapshot",
            if_unreachable: "the VM runs there; check with `pollux node list` that the node is alive",
            if_no_response: "see `pollux snapshot list`; delete a snapshot that is not usable",
        };
        self.execute(node, ask::Snapshot(request), hints).await?
    }

    /// Has `node` start the job that clones a VM.
    pub(crate) async fn clone_vm(
        &self,
        node: NodeId,
        vm: &str,
        request: CloneVm,
    ) -> Result<ImportExportJobView, ApiError> {
        let hints = RpcNoResponseErrorTexts {
            what: "clone the VM",
            if_unreachable: "the VM is there; check with `pollux node list` that the node is alive",
            if_no_response: "see `pollux events` for whether the clone has begun",
        };
        self.execute(node, ask::CloneVm(vm.to_owned(), request), hints).await?
    }

    /// Injects a fault into `node`. Its response is authoritative: if it is the leader, others learn of the fault only
    /// after an election.
    pub(crate) async fn inject_fault(&self, node: NodeId, fault: InjectFaultRpcRequest) -> Result<FaultView, ApiError> {
        let hints = RpcNoResponseErrorTexts {
            what: "inject a fault",
            if_unreachable: "nothing was done; check with `pollux node list` that the node is alive",
            if_no_response: "check with `pollux chaos list` whether the fault has begun; it expires automatically",
        };
        self.execute(node, ask::Inject(fault), hints).await?
    }

    /// Sends a read-only RPC, and only logs a failure.
    async fn try_send(&self, node: NodeId, request: RpcRequest) -> Option<Bytes> {
        let log_failure = |error: RpcTransportError| tracing::debug!(%node, %error, "a daemon did not respond");
        self.send(node, request).await.map_err(log_failure).ok()
    }

    /// Sends an RPC over the link, or handles it locally if `node` is this one.
    async fn send(&self, node: NodeId, request: RpcRequest) -> Result<Bytes, RpcTransportError> {
        let (ms_max, repeat) = request.policy();
        let deadline = Duration::from_millis(ms_max);
        if node == self.cluster.identity.node() {
            let Some(handler) = self.local_handler.upgrade() else {
                return Err(RpcTransportError::NotSent("the daemon has stopped".to_owned()));
            };
            // The handler may have had an effect before it failed or timed out, so the outcome is then unknown.
            let handled = tokio::time::timeout(deadline, handler.handle_rpc(request)).await;
            let response = handled.map_err(|_| RpcTransportError::Unknown("timed out".to_owned()))?;
            return response.map_err(|RemoteError(reason)| RpcTransportError::Unknown(reason));
        }

        let address = self.cluster.applied().nodes.get(&node).map(|node| node.address);
        let address = address.ok_or_else(|| RpcTransportError::NotSent(format!("{node} is not in the cluster")))?;
        let to = PeerAddress { node, address };

        // A request of a logged-in user carries that user, so that the other node acts in their name.
        // Users exist only if all daemons support `FORWARD_FOR`.
        let (method, body) = match caller::current() {
            None => (FORWARD, cbor_record::encode(&request, EncodedSizeLimit::Control)),
            Some(user) => (FORWARD_FOR, cbor_record::encode(&(user, request), EncodedSizeLimit::Control)),
        };
        let body = body.map_err(|error| RpcTransportError::NotSent(error.to_string()))?;
        let body = Bytes::from(body);

        let until = Instant::now() + deadline;
        let call = || {
            let left = until.saturating_duration_since(Instant::now());
            self.endpoint.call(&to, TrafficClass::Bulk, method, body.clone(), left)
        };
        // The first attempt may use a stale connection to a daemon that has restarted.
        // A request that may have been executed is repeated only if its policy allows that.
        let result = match call().await {
            Err(RpcCallError::NotSent { .. }) if Instant::now() < until => call().await,
            Err(RpcCallError::Unknown { .. }) if Instant::now() < until && repeat == RpcRetryPolicy::Again => {
                call().await
            }
            result => result,
        };

        result.map_err(|error| {
            let reason = self.cluster.applied().resolve_ids(&error.to_string());
            if error.is_definitely_not_executed() {
                RpcTransportError::NotSent(reason)
            } else {
                RpcTransportError::Unknown(reason)
            }
        })
    }
}
