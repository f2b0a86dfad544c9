//! Binds the node's address at startup. The address may appear late, or differ from the one in the cluster state.

use std::{collections::BTreeMap, io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_link::{EndpointBindError, PeerRequestHandler, QuicEndpoint, QuicEndpointOptions};
use pollux_raft::LivenessVerdict;
use pollux_state::id::NodeId;
use pollux_state_dir::dir::{self, NodeConfigFile};
use tokio_util::sync::CancellationToken;

use crate::{api_helpers::reject_requests_while, daemon_context::DaemonContext};

/// Interval between checks for an address that this host does not have yet, in milliseconds.
const POLL_MS: u64 = 500;
/// Time limit for one request to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Binds the node's address once the host has it: the network may come up late after a boot. Until then, requests on
/// `socket` fail with an explanation. Returns `None` if `stop` comes first.
pub(crate) async fn bind(
    binding: QuicEndpointOptions,
    service: Arc<dyn PeerRequestHandler>,
    stop: &CancellationToken,
    socket: &Path,
) -> Result<Option<QuicEndpoint>, EndpointBindError> {
    let address = match QuicEndpoint::bind(binding.clone(), service.clone()) {
        Err(EndpointBindError::Socket { address, source }) if is_missing(&source) => address,
        bound => return bound.map(Some),
    };
    let why = missing_address_error(address);
    tracing::warn!("{}; {}", why.message, why.todo);
    let retrying = async {
        while stop.run_until_cancelled(tokio::time::sleep(Duration::from_millis(POLL_MS))).await.is_some() {
            match QuicEndpoint::bind(binding.clone(), service.clone()) {
                Err(EndpointBindError::Socket { source, .. }) if is_missing(&source) => {}
                bound => return bound.map(Some),
            }
        }
        Ok(None)
    };
    reject_requests_while(socket, "the startup status", why, retrying).await
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
}

/// The API error while the host lacks the node's address.
fn missing_address_error(address: SocketAddr) -> ApiError {
    let ip = address.ip();
    let message = format!("the daemon is waiting for its address: no network interface of this host has {ip}");
    ApiError::new(ErrorCode::DaemonNotReady, message).todo(
        "list the host's addresses with `ip address`; the daemon continues once this one appears. To give the node \
         another address: `systemctl stop pollux`, `pollux node readdress --listen ADDRESS:PORT`, `systemctl start \
         pollux`",
    )
}

/// True if the log certainly has the current address of every node that may have moved.
///
/// An old address in the log proves nothing, since another node may have it now. But a daemon sends heartbeats only
/// after it has committed its address.
async fn has_current_addresses(daemon: &DaemonContext, moved: &BTreeMap<SocketAddr, SocketAddr>) -> bool {
    let Ok(health) = daemon.consensus.liveness(LEADER_TIMEOUT).await else { return false };
    if daemon.consensus.linearizable(LEADER_TIMEOUT).await.is_err() {
        return false;
    }

    let is_alive = |node: NodeId| {
        health.iter().any(|seen| seen.node == node && seen.verdict == LivenessVerdict::Alive && seen.incarnation.is_some())
    };
    daemon.applied().nodes.values().all(|node| !moved.contains_key(&node.address) || is_alive(node.id))
}

/// Deletes the recorded addresses of other nodes as soon as the log has all of them.
pub(crate) async fn prune_old_addresses(daemon: &DaemonContext, mut node: NodeConfigFile) {
    while !has_current_addresses(daemon, &node.moved).await {
        tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
    }
    node.moved.clear();
    match pollux_qemu::in_place(|| dir::write_json(&daemon.dir.node_file(), &node)) {
        Ok(()) => daemon.endpoint.forget_moved(),
        Err(error) => tracing::warn!(%error, "the old addresses of moved nodes could not be removed from node.json"),
    }
}
