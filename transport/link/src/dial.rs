//! Outgoing connections: one per peer, class, lane and home link, opened on demand, cached, and reopened after a loss.
//! Callers share an attempt. It runs on an endpoint task, so that a caller with a short deadline does not keep
//! restarting it.
//!
//! ```text
//!              need                    opened
//!   (nothing) ──────> Dialling ─────────────────────> Open
//!       ^                │ ^  need, delay over          │ need, and the connection is gone
//!       │ forget  failed │ │                            │
//!       │                v │                            │
//!       └───────────── Backoff                Dialling <┘
//! ```

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use pollux_wire::{handshake::PeerHandshakeHello, id::NodeId};
use serde::Serialize;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use crate::{
    certificate::{CertificateClaims, server_name},
    copy_ports::SourcePort,
    dial_errors::{DialTarget, check_handshake, classify_error},
    endpoint::EndpointState,
    error::DialError,
    hello,
    lane::Lane,
    multilink::LinkRouter,
    quic_config,
    service_trait::TrafficClass,
    stream::ConnectionUse,
    tls::RejectionSlot,
};

/// Delay after the first failed attempt; it doubles with each further one.
const BACKOFF_INITIAL: Duration = Duration::from_millis(50);
/// Maximum delay between attempts at a consensus connection: well below an election timeout.
const BACKOFF_CONSENSUS_MAX: Duration = Duration::from_millis(400);
/// Maximum delay between attempts at a bulk connection.
const BACKOFF_BULK_MAX: Duration = Duration::from_secs(2);
/// A connection from a copy port has this long before one from the node's own port is tried as well.
const COPY_PORT_HEAD_START: Duration = Duration::from_millis(500);
/// A connection for guests or copies is closed after one to two such periods without a session. Otherwise each would
/// send keep-alives for good, to every host to which a VM has ever migrated.
const UNUSED_PERIOD: Duration = Duration::from_secs(30);

/// A peer and its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAddress {
    /// The node. The peer has to prove this identity.
    pub node: NodeId,
    /// The address at which it listens. An open connection is used even if it leads to another address, since it leads
    /// to this node.
    pub address: SocketAddr,
}

/// Statistics of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct QuicPathStats {
    /// The address of the peer.
    pub address: SocketAddr,
    /// Estimated round trip time, in microseconds.
    pub rtt_us: u64,
    /// Sent in UDP datagrams.
    pub sent_bytes: u64,
    /// Received in UDP datagrams.
    pub received_bytes: u64,
    pub sent_packets: u64,
    /// Packets that count as lost.
    pub lost_packets: u64,
    /// Bytes that count as lost.
    pub lost_bytes: u64,
    /// Congestion window, in bytes.
    pub window_bytes: u64,
    /// Size of the largest datagram that the path carries, in bytes.
    pub mtu_bytes: u16,
    /// The UDP port from which it sends.
    pub local_port: u16,
}

/// Identifies an outgoing connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionKey {
    pub(crate) node: NodeId,
    pub(crate) class: TrafficClass,
    pub(crate) lane: Lane,
    pub(crate) home: u8,
}

/// An outgoing connection.
#[derive(Clone)]
pub(crate) struct PeerConnection {
    pub(crate) quinn: quinn::Connection,
    /// Each holder of the connection has one, and so has each stream of its sessions.
    pub(crate) in_use: ConnectionUse,
    local_port: u16,
}

impl PeerConnection {
    fn is_open(&self) -> bool {
        self.quinn.close_reason().is_none()
    }
}

/// `None` while the attempt is in progress.
type DialOutcome = Option<Result<PeerConnection, DialError>>;

/// The state of the connection to one peer in one class.
pub(crate) enum DialState {
    Dialling { outcome: watch::Receiver<DialOutcome>, failures: u32 },
    Open(PeerConnection),
    Backoff { failures: u32, until: Instant, address: SocketAddr, last: DialError },
}

impl DialState {
    /// False if the next caller would dial again anyway.
    fn is_in_use(&self) -> bool {
        match self {
            Self::Dialling { .. } => true,
            Self::Open(connection) => connection.is_open(),
            Self::Backoff { until, .. } => *until > Instant::now(),
        }
    }
}

enum NextDialAction {
    Use(PeerConnection),
    /// Wait for the attempt that is in progress.
    Join(watch::Receiver<DialOutcome>),
    /// The last attempt failed, and the next one is not due yet.
    Wait {
        due: Instant,
        last: DialError,
    },
}

/// The connection to a peer. Opens it if necessary.
pub(crate) async fn connection(
    shared: &Arc<EndpointState>,
    to: &PeerAddress,
    key: ConnectionKey,
    until: Instant,
) -> Result<PeerConnection, DialError> {
    loop {
        match next_action(shared, to, key)? {
            NextDialAction::Use(connection) => return Ok(connection),
            NextDialAction::Join(outcome) => return await_attempt(outcome, to.address, until).await,
            // The caller's deadline comes before the next attempt, so waiting is pointless.
            NextDialAction::Wait { due, last } if due >= until => {
                return Err(DialError::BackingOff { last: Box::new(last) });
            }
            NextDialAction::Wait { due, .. } => tokio::select! {
                () = sleep_until(due) => {}
                () = shared.stop.cancelled() => return Err(DialError::Closing),
            },
        }
    }
}

/// Waits for a shared attempt. It continues if this caller gives up.
async fn await_attempt(
    mut outcome: watch::Receiver<DialOutcome>,
    address: SocketAddr,
    until: Instant,
) -> Result<PeerConnection, DialError> {
    match timeout_at(until, outcome.wait_for(Option::is_some)).await {
        Ok(Ok(finished)) => finished.clone().unwrap_or(Err(DialError::Closing)),
        // The sender is dropped without a result only when the endpoint closes.
        Ok(Err(_)) => Err(DialError::Closing),
        Err(_) => Err(DialError::Deadline { address }),
    }
}

/// Looks up the state of the connection, and starts an attempt if one is needed and due.
fn next_action(shared: &Arc<EndpointState>, to: &PeerAddress, key: ConnectionKey) -> Result<NextDialAction, DialError> {
    if shared.stop.is_cancelled() {
        return Err(DialError::Closing);
    }

    // One lock covers the lookup and the insertion, so that concurrent callers share a single attempt.
    let mut peers = shared.peers.lock();
    if !peers.contains_key(&key) && is_full(&peers, key.node, shared.limits.peers) {
        // Nodes that have left the cluster would otherwise keep their slots for as long as this daemon runs.
        peers.retain(|_, state| state.is_in_use());
    }
    let failures = match peers.get(&key) {
        Some(DialState::Open(connection)) if connection.is_open() => {
            return Ok(NextDialAction::Use(connection.clone()));
        }
        Some(DialState::Dialling { outcome, .. }) => return Ok(NextDialAction::Join(outcome.clone())),
        Some(DialState::Backoff { until, address, last, .. }) if *until > Instant::now() && *address == to.address => {
            return Ok(NextDialAction::Wait { due: *until, last: last.clone() });
        }
        Some(DialState::Backoff { failures, address, .. }) if *address == to.address => *failures,
        // The connection was lost, or the failures were at another address: neither is a reason to back off.
        Some(DialState::Open(_) | DialState::Backoff { .. }) => 0,
        None if is_full(&peers, key.node, shared.limits.peers) => {
            return Err(DialError::TooManyPeers { max: shared.limits.peers });
        }
        None => 0,
    };
    let (sender, outcome) = watch::channel(None);
    peers.insert(key, DialState::Dialling { outcome: outcome.clone(), failures });
    drop(peers);

    shared.tasks.spawn(attempt(shared.clone(), *to, key, failures, sender));
    Ok(NextDialAction::Join(outcome))
}

/// The address for the next attempt after `failures` in a row.
///
/// A peer may have moved away from its recorded address. But the record may also be current already, and name the
/// former address of another peer, as after a swap. Only the certificate can tell, so attempts alternate.
fn address_to_dial(shared: &EndpointState, recorded: SocketAddr, failures: u32) -> SocketAddr {
    let moved_to = shared.moved.lock().get(&recorded).copied();
    match moved_to {
        Some(address) if failures.is_multiple_of(2) => address,
        Some(_) | None => recorded,
    }
}

async fn attempt(
    shared: Arc<EndpointState>,
    to: PeerAddress,
    key: ConnectionKey,
    failures: u32,
    sender: watch::Sender<DialOutcome>,
) {
    let time_limit = quic_config::dial_timeout(key.class);
    let dialled = PeerAddress { address: address_to_dial(&shared, to.address, failures), ..to };
    let result = tokio::select! {
        () = shared.stop.cancelled() => return,
        result = timeout(time_limit, open_from_best_port(&shared, &dialled, key)) => {
            result.unwrap_or(Err(DialError::Unreachable { address: dialled.address, waited: time_limit }))
        }
    };

    record_attempt(&shared, &to, key, &sender.subscribe(), &result);
    sender.send_replace(Some(result));
}

fn record_attempt(
    shared: &EndpointState,
    to: &PeerAddress,
    key: ConnectionKey,
    attempt: &watch::Receiver<DialOutcome>,
    result: &Result<PeerConnection, DialError>,
) {
    let mut peers = shared.peers.lock();
    // The peer may have been forgotten meanwhile, and even be dialled again by a newer attempt.
    let Some(state) = peers.get_mut(&key) else { return };
    let earlier_failures = match state {
        DialState::Dialling { outcome, failures } if outcome.same_channel(attempt) => *failures,
        DialState::Dialling { .. } | DialState::Open(_) | DialState::Backoff { .. } => return,
    };

    match result {
        Ok(connection) => {
            shared.counters.connections_dialled.increment();
            *state = DialState::Open(connection.clone());
        }
        Err(error) => {
            shared.counters.dials_failed.increment();
            let failures = earlier_failures.saturating_add(1);
            tracing::debug!(node = %to.node, address = %to.address, ?key, failures, %error, "could not connect");
            let until = Instant::now() + backoff(key.class, failures);
            *state = DialState::Backoff { failures, until, address: to.address, last: error.clone() };
        }
    }
}

/// True if `node` would be one peer too many.
fn is_full(connections: &HashMap<ConnectionKey, DialState>, node: NodeId, peers_max: usize) -> bool {
    let mut peers: HashSet<NodeId> = connections.keys().map(|key| key.node).collect();
    peers.insert(node);
    peers.len() > peers_max
}

fn backoff(class: TrafficClass, failures: u32) -> Duration {
    let max = match class {
        TrafficClass::Consensus => BACKOFF_CONSENSUS_MAX,
        TrafficClass::Bulk => BACKOFF_BULK_MAX,
    };
    // The cap only keeps the shift from overflowing.
    let doublings = failures.saturating_sub(1).min(16);
    BACKOFF_INITIAL.saturating_mul(1 << doublings).min(max)
}

/// Connects from the lane's own port if it has one. A firewall that admits only the nodes' ports blocks that, so the
/// node's port is tried, too, if there is no answer soon.
async fn open_from_best_port(
    shared: &EndpointState,
    to: &PeerAddress,
    key: ConnectionKey,
) -> Result<PeerConnection, DialError> {
    let from_main_port = async { open(shared, &shared.main_port().ok_or(DialError::Closing)?, to, key).await };
    let Some(copy_port) = shared.copy_port(key.lane) else { return from_main_port.await };

    let mut from_copy_port = std::pin::pin!(open(shared, &copy_port, to, key));
    match timeout(COPY_PORT_HEAD_START, &mut from_copy_port).await {
        Ok(Ok(connection)) => Ok(connection),
        Ok(Err(_)) => from_main_port.await,
        Err(_) => tokio::select! {
            Ok(connection) = from_copy_port => Ok(connection),
            opened = from_main_port => opened,
        },
    }
}

/// Connects, checks that the peer is the intended node, and exchanges the hello.
async fn open(
    shared: &EndpointState,
    from: &SourcePort,
    to: &PeerAddress,
    key: ConnectionKey,
) -> Result<PeerConnection, DialError> {
    let cluster = shared.identity.cluster();
    let rejection = RejectionSlot::default();
    let destination = DialTarget { address: to.address, cluster, node: Some(to.node), rejection: rejection.clone() };
    let broken = |detail: String| DialError::Broken { address: to.address, detail };

    let crypto = shared.tls.client(rejection).map_err(|error| broken(error.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(quic_config::client(shared.congestion.clone(), key.class, key.lane));
    let connection = from
        .quinn
        .connect_with(
            config,
            LinkRouter::quic_address(to.node, key.home, to.address, from.local),
            &server_name(cluster, to.node),
        )
        .map_err(|error| broken(error.to_string()))?
        .await
        .map_err(|error| classify_error(&error, &destination))?;

    // TLS has compared the server name; this compares the identity itself.
    let claims = verified_claims(&connection);
    let is_intended_node = claims.as_ref().is_some_and(|claims| claims.node == to.node && claims.cluster == cluster);
    if !is_intended_node {
        connection.close(1_u32.into(), b"not the node that was meant");
        let found = claims.map(|claims| claims.node);
        return Err(DialError::WrongNode { address: to.address, expected: to.node, found });
    }

    let purpose = hello::purpose(key.class);
    let hello = PeerHandshakeHello { version: shared.version, purpose, cluster, node: shared.identity.node() };
    let answer = hello::send_hello(&connection, hello).await;
    check_handshake(answer, &connection, &destination)?;
    Ok(PeerConnection { quinn: connection, in_use: ConnectionUse::default(), local_port: from.local.port() })
}

/// The contents of the other side's certificate, which TLS has verified.
pub(crate) fn verified_claims(connection: &quinn::Connection) -> Option<CertificateClaims> {
    let chain = connection.peer_identity()?.downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>().ok()?;
    CertificateClaims::read(chain.first()?).ok()
}

pub(crate) fn path_stats(shared: &EndpointState, key: ConnectionKey) -> Option<QuicPathStats> {
    let peers = shared.peers.lock();
    let Some(DialState::Open(connection)) = peers.get(&key) else { return None };
    if !connection.is_open() {
        return None;
    }
    let stats = connection.quinn.stats();
    Some(QuicPathStats {
        address: shared.links.real_address(connection.quinn.remote_address()),
        rtt_us: u64::try_from(stats.path.rtt.as_micros()).unwrap_or(u64::MAX),
        sent_bytes: stats.udp_tx.bytes,
        received_bytes: stats.udp_rx.bytes,
        sent_packets: stats.path.sent_packets,
        lost_packets: stats.path.lost_packets,
        lost_bytes: stats.path.lost_bytes,
        window_bytes: stats.path.cwnd,
        mtu_bytes: stats.path.current_mtu,
        local_port: connection.local_port,
    })
}

pub(crate) fn is_connected(shared: &EndpointState, node: NodeId, class: TrafficClass) -> bool {
    let peers = shared.peers.lock();
    let mut states = peers.iter().filter(|(key, _)| key.node == node && key.class == class);
    states.any(|(_, state)| matches!(state, DialState::Open(connection) if connection.is_open()))
}

/// Closes the connections for guests and copies that are no longer used. Never returns.
pub(crate) async fn close_unused(shared: Arc<EndpointState>) {
    loop {
        sleep(UNUSED_PERIOD).await;
        // Quinn closes a connection with its last handle.
        shared.peers.lock().retain(|key, state| match state {
            DialState::Open(connection) => key.lane == Lane::Requests || connection.in_use.take_recent_use(),
            DialState::Dialling { .. } | DialState::Backoff { .. } => true,
        });
    }
}

pub(crate) fn forget(shared: &EndpointState, node: NodeId) {
    let mut peers = shared.peers.lock();
    for (_, state) in peers.extract_if(|key, _| key.node == node) {
        if let DialState::Open(connection) = state {
            connection.quinn.close(0_u32.into(), b"forgotten");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_and_stays_bounded() {
        assert_eq!(backoff(TrafficClass::Bulk, 1), Duration::from_millis(50));
        assert_eq!(backoff(TrafficClass::Bulk, 3), Duration::from_millis(200));
        assert_eq!(backoff(TrafficClass::Bulk, u32::MAX), BACKOFF_BULK_MAX);
        assert_eq!(backoff(TrafficClass::Consensus, 9), BACKOFF_CONSENSUS_MAX);
    }
}
