//! The node's address at startup. It may appear late, or differ from the one in the cluster state.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, UdpSocket},
    path::Path,
    time::Duration,
};

use pollux_api::{ApiError, ErrorCode};
use pollux_raft::{Consensus, LivenessVerdict};
use pollux_state::id::NodeId;
use pollux_state_dir::dir::{self, NodeConfigFile};
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;

use crate::{cluster_handle::ClusterHandle, lifecycle::unavailable_api::reject_requests_while, services::NodeService};

/// Interval between checks for an address that this host does not have yet, in milliseconds.
const POLL_MS: u64 = 500;
/// Time limit for one request to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the host has the node's address, unless the node has other links: the network may come up late after a
/// boot. Until then, requests on `socket` fail with an explanation. Returns `false` if `stop` comes first.
pub(crate) async fn wait_until_reachable(
    address: SocketAddr,
    consensus: &Consensus,
    stop: &CancellationToken,
    socket: &Path,
) -> bool {
    if !is_missing(address) {
        return true;
    }
    let has_links = || {
        let state = consensus.watch().borrow().state.clone();
        state.nodes.get(&consensus.node()).is_some_and(|node| !node.links.is_empty())
    };
    if has_links() {
        tracing::warn!(
            %address,
            "no network interface has the address of link 0; using the other links until one does"
        );
        return true;
    }

    let why = missing_address_error(address);
    tracing::warn!("{}; {}", why.message, why.todo);
    let waiting = stop.run_until_cancelled(async {
        while is_missing(address) && !has_links() {
            tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
        }
    });
    reject_requests_while(socket, "the startup status", why, waiting).await.is_some()
}

/// Listens on a TCP address, even if that belongs to a link that is down.
pub(crate) fn listen_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    const BACKLOG: u32 = 1_024;
    if is_missing(address) {
        tracing::warn!(%address, "no network interface has this address yet; listening on it anyway");
    }

    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // A restarted daemon must not wait for the closed connections of its predecessor to expire.
    socket.set_reuseaddr(true)?;
    // This allows binding an address that no interface has.
    rustix::net::sockopt::set_ip_freebind(&socket, true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// True if no interface of this host has the IP address.
fn is_missing(mut address: SocketAddr) -> bool {
    address.set_port(0);
    UdpSocket::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// The API error while the host lacks the node's address.
fn missing_address_error(address: SocketAddr) -> ApiError {
    let ip = address.ip();
    let message = format!("the daemon is waiting for its address: no network interface of this host has {ip}");
    ApiError::new(ErrorCode::DaemonNotReady, message).hint(
        "list the host's addresses with `ip address`; the daemon continues once this one appears. To give the node \
         another address: `systemctl stop pollux`, `pollux node readdress --listen ADDRESS:PORT`, `systemctl start \
         pollux`",
    )
}

/// True if the log certainly has the current address of every node that may have moved.
///
/// An old address in the log proves nothing, since another node may have it now. But a daemon sends heartbeats only
/// after it has committed its address.
async fn has_current_addresses(cluster: &ClusterHandle, moved: &BTreeMap<SocketAddr, SocketAddr>) -> bool {
    // Liveness is read first, so the state read afterwards has the address of every node that was seen alive.
    let Ok(health) = cluster.consensus.liveness(LEADER_TIMEOUT).await else { return false };
    if cluster.consensus.linearizable_read(LEADER_TIMEOUT).await.is_err() {
        return false;
    }

    // A new leader counts every node as alive at first. Only an incarnation proves a heartbeat.
    let is_alive = |node: NodeId| {
        health
            .iter()
            .any(|seen| seen.node == node && seen.verdict == LivenessVerdict::Alive && seen.incarnation.is_some())
    };
    // The keys of `moved` are the old addresses.
    cluster.applied().nodes.values().all(|node| !moved.contains_key(&node.address) || is_alive(node.id))
}

/// Deletes the recorded addresses of other nodes as soon as the log has all of them.
pub(crate) async fn prune_old_addresses(service: &NodeService, mut node: NodeConfigFile) {
    while !has_current_addresses(&service.cluster, &node.moved).await {
        tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
    }
    node.moved.clear();
    match pollux_qemu::in_place(|| dir::write_json(&service.dir.node_file(), &node)) {
        Ok(()) => service.peers.endpoint.forget_moved(),
        Err(error) => tracing::warn!(%error, "the old addresses of moved nodes could not be removed from node.json"),
    }
}
