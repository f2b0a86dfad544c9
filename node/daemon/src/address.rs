//! A node's address while its daemon starts: it may come later than the daemon, and be another than the log has.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use pollux_api::{ApiError, ErrorCode};
use pollux_home::dir::{self, NodeFile};
use pollux_http::server;
use pollux_link::{BindError, Binding, Endpoint, Service};
use tokio_util::sync::CancellationToken;

use crate::daemon::Daemon;

/// Interval between checks for an address that this host does not have yet, in milliseconds.
const AGAIN_MS: u64 = 500;

/// Binds the node's address as soon as this host has it: after a boot the network may come up later. Until then whoever
/// asks on the API's `socket` is told what the daemon waits for. `None`: `stop` came first.
pub(super) async fn bind(
    binding: Binding,
    service: Arc<dyn Service>,
    stop: &CancellationToken,
    socket: &Path,
) -> Result<Option<Endpoint>, BindError> {
    let address = match Endpoint::bind(binding.clone(), service.clone()) {
        Err(BindError::Socket { address, source }) if is_missing(&source) => address,
        bound => return bound.map(Some),
    };
    let why = lacks(address);
    tracing::warn!("{}; {}", why.message, why.todo);
    let over = CancellationToken::new();
    let answering = async {
        if let Err(error) = server::refuse(why, socket, over.clone()).await {
            tracing::warn!(%error, "nobody can be told what this daemon waits for");
        }
    };
    let binding = async {
        let bound = loop {
            if stop.run_until_cancelled(tokio::time::sleep(Duration::from_millis(AGAIN_MS))).await.is_none() {
                break Ok(None);
            }
            match Endpoint::bind(binding.clone(), service.clone()) {
                Err(BindError::Socket { source, .. }) if is_missing(&source) => {}
                bound => break bound.map(Some),
            }
        };
        over.cancel();
        bound
    };
    // The socket is free again for the whole API.
    let ((), bound) = tokio::join!(answering, binding);
    bound
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
}

/// The answer of a daemon whose host does not have its address.
fn lacks(address: SocketAddr) -> ApiError {
    let ip = address.ip();
    ApiError::new(ErrorCode::DaemonNotReady, format!("the daemon waits for its address: no network interface of this host has {ip}")).todo(
        "see the host's addresses with `ip address`; once it has this one, the daemon goes on by itself. To give the node another address: \
         `systemctl stop pollux`, `pollux node readdress --listen ADDRESS:PORT`, `systemctl start pollux`",
    )
}

/// Deletes the recorded addresses of other nodes as soon as the log has all of them.
pub(super) async fn settle(daemon: &Daemon, mut node: NodeFile) {
    let mut applied = daemon.consensus.watch();
    let known =
        applied.wait_for(|view| !view.state.nodes.values().any(|other| node.moved.contains_key(&other.address)));
    if known.await.is_err() {
        return;
    }
    node.moved.clear();
    match pollux_qemu::in_place(|| dir::write_json(&daemon.dir.node_file(), &node)) {
        Ok(()) => daemon.endpoint.forget_moved(),
        Err(error) => tracing::warn!(%error, "the old addresses of moved nodes could not be removed from node.json"),
    }
}
