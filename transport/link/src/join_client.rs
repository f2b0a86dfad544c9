//! Client side of a join. The order matters: first the server proves that it belongs to the cluster, with a chain that
//! ends in the token's CA; then the secret is sent; then the reply is verified before use.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pollux_wire::{
    VERSION, cbor_record,
    handshake::{ConnectionPurpose, PeerHandshakeHello},
    id::NodeId,
    join::{JoinReply, JoinRequest},
    limits::{EncodedSizeLimit, JOIN_BYTES_MAX},
    rpc_error_codes,
    rpc_headers::RpcStreamKind,
};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;

use crate::{
    certificate::CertificateFingerprint,
    congestion::EndpointCongestion,
    dial::verified_claims,
    dial_errors::{DialTarget, check_handshake, classify_error},
    endpoint::TaskTrackingQuinnRuntime,
    error::DialError,
    framing::{self, RpcResponse, RpcResponseReadError},
    hello,
    identity::{NodeIdentityError, NodeTlsIdentity},
    join_token::JoinToken,
    lane::Lane,
    node_key_pair::{NodeKeyPair, NodeKeyPairError},
    peer_role::PeerMembershipRole,
    quic_config,
    service_trait::{RpcErrorReply, TrafficClass},
    stream,
    tls::{self, RejectionSlot},
};

/// Minimum time for an address of the token before the next one is tried.
const ATTEMPT_MIN: Duration = Duration::from_secs(2);
/// Refusals after which another node may still admit this one.
const TRY_ELSEWHERE: [u16; 3] = [rpc_error_codes::TRY_ANOTHER_NODE, rpc_error_codes::BUSY, rpc_error_codes::CLOSING];

/// A new member of the cluster.
#[derive(Debug, Clone)]
pub struct JoinedNode {
    /// The identity of this node. Not yet on disk.
    pub identity: NodeTlsIdentity,
    pub members: Vec<(NodeId, SocketAddr)>,
}

/// The node was not admitted.
#[derive(Debug, thiserror::Error)]
pub enum ClusterJoinError {
    /// The token is for another name.
    #[error("the token was issued for a node named {expected:?}, not {found:?}: ask for one with the right name")]
    WrongName { expected: String, found: String },
    /// No address of the token led to the cluster. The secret was not sent.
    #[error("cannot reach the cluster at any address in the token; last error: {last}")]
    Unreachable {
        #[source]
        last: DialError,
    },
    /// The service at the address is not the cluster that the token names. The secret was not sent.
    #[error(
        "the service at {address} is not the cluster that issued the token (it has a different CA); the secret was \
         not sent"
    )]
    WrongCa { address: SocketAddr },
    /// The cluster speaks another version of the protocol. The secret was not sent.
    #[error("the cluster speaks protocol version {theirs}, this node speaks {ours}: upgrade the older one")]
    Version { ours: u8, theirs: u8 },
    /// The cluster never issued the token, or withdrew it.
    #[error("the cluster does not know this token: ask for a new one")]
    TokenUnknown,
    /// The token has expired.
    #[error("the token has expired: ask for a new one")]
    TokenExpired,
    /// The token has been used.
    #[error("the token has been used: each admits one node once, so ask for a new one")]
    TokenUsed,
    /// The cluster refused for another reason.
    #[error("the cluster refused: {0}")]
    Refused(RpcErrorReply),
    /// The request got no response, so the node may have been admitted. Retrying with the same token and key resolves
    /// that, and returns the lost response.
    #[error(
        "no response to the join request, so this node may or may not have been admitted: run the same command again"
    )]
    Unknown,
    /// The cluster's answer is inconsistent.
    #[error("the cluster's response is invalid: {0}")]
    BadReply(&'static str),
    /// The issued certificate is not a valid identity.
    #[error("the issued certificate is unusable")]
    Identity(#[from] NodeIdentityError),
    /// The key cannot be used.
    #[error(transparent)]
    Key(#[from] NodeKeyPairError),
}

/// Joins the cluster that issued the token, as the node named `name`, which will listen on `listen` and authenticate
/// with `key`. Tries the token's addresses in order until one of them decides, for at most `deadline` in total.
///
/// # Errors
/// Each error shows whether the token may have been used: only [`ClusterJoinError::Unknown`] leaves that open.
pub async fn join(
    token: &JoinToken,
    name: &str,
    listen: SocketAddr,
    key: &NodeKeyPair,
    deadline: Duration,
) -> Result<JoinedNode, ClusterJoinError> {
    if token.node_name != name {
        return Err(ClusterJoinError::WrongName { expected: token.node_name.clone(), found: name.to_owned() });
    }
    let until = Instant::now() + deadline;
    let signing_request = key.signing_request(name)?;
    let request = JoinRequest { secret: token.secret, name: name.to_owned(), address: listen, signing_request };

    let mut error_to_report = None;
    for (tried, &address) in token.addresses.iter().enumerate() {
        let dial_until = dial_deadline(until, token.addresses.len() - tried);
        let tasks = TaskTracker::new();
        let result = exchange(token, address, &request, dial_until, until, &tasks).await;
        // The endpoint is gone by now; its tasks end once the server knows of that.
        tasks.close();
        let _ = timeout_at(Instant::now() + ATTEMPT_MIN, tasks.wait()).await;

        let error = match result {
            Ok(reply) => return verify_reply(token, name, key, reply),
            Err(error) => error,
        };
        tracing::warn!(%address, %error, "could not join through this address");
        if !is_worth_trying_elsewhere(&error) {
            return Err(error);
        }
        // A CA mismatch is more important than an unreachable address.
        if !matches!(error_to_report, Some(ClusterJoinError::WrongCa { .. })) {
            error_to_report = Some(error);
        }
    }
    Err(error_to_report.unwrap_or(ClusterJoinError::BadReply("the token contains no address")))
}

/// Shares the remaining time among the remaining addresses, so that a silent one leaves time for the others.
fn dial_deadline(until: Instant, addresses_left: usize) -> Instant {
    let time_left = until.saturating_duration_since(Instant::now());
    let share = time_left / u32::try_from(addresses_left).unwrap_or(1);
    until.min(Instant::now() + share.max(ATTEMPT_MIN))
}

/// Other addresses are worth trying only if nothing was decided.
fn is_worth_trying_elsewhere(error: &ClusterJoinError) -> bool {
    if let ClusterJoinError::Refused(fault) = error {
        return TRY_ELSEWHERE.contains(&fault.code);
    }
    matches!(error, ClusterJoinError::Unreachable { .. } | ClusterJoinError::WrongCa { .. })
}

/// Sends the request to one address, and waits for the cluster's decision.
async fn exchange(
    token: &JoinToken,
    address: SocketAddr,
    request: &JoinRequest,
    dial_until: Instant,
    until: Instant,
    tasks: &TaskTracker,
) -> Result<JoinReply, ClusterJoinError> {
    let unreachable = |last| ClusterJoinError::Unreachable { last };
    let dialled = timeout_at(dial_until, dial(token, address, tasks)).await;
    let connection = match dialled.unwrap_or(Err(DialError::Deadline { address })) {
        Ok(connection) => connection,
        Err(DialError::WrongCluster { address, .. }) => return Err(ClusterJoinError::WrongCa { address }),
        Err(DialError::Version { ours, theirs, .. }) => return Err(ClusterJoinError::Version { ours, theirs }),
        Err(error) => return Err(unreachable(error)),
    };
    let broken = |detail: String| unreachable(DialError::Broken { address, detail });

    let body = cbor_record::encode(request, EncodedSizeLimit::Small).map_err(|error| broken(error.to_string()))?;
    let header = framing::request_header(RpcStreamKind::Join, 0, &body, until);
    let (mut send, mut recv) = stream::wrap(connection.open_bi().await.map_err(|error| broken(error.to_string()))?);
    match timeout_at(until, framing::write_request(&mut send, header, Bytes::from(body))).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return Err(broken(error.to_string())),
        Err(_) => return Err(unreachable(DialError::Deadline { address })),
    }
    let _ = send.finish();

    // The request is out. From here on, silence leaves open whether the node was admitted (safety rule 2).
    let response = timeout_at(until, framing::read_response(&mut recv, JOIN_BYTES_MAX)).await;
    connection.close(0_u32.into(), b"done");
    match response {
        Ok(Ok(RpcResponse::Done(bytes))) => cbor_record::decode(&bytes, EncodedSizeLimit::Small)
            .map_err(|_| ClusterJoinError::BadReply("not a join reply")),
        Ok(Ok(RpcResponse::Fault(fault) | RpcResponse::Refused(fault))) => Err(refusal_error(fault)),
        Ok(Err(RpcResponseReadError::Malformed | RpcResponseReadError::TooLarge { .. })) => {
            Err(ClusterJoinError::BadReply("not a join reply"))
        }
        Ok(Err(RpcResponseReadError::Stream(_))) | Err(_) => Err(ClusterJoinError::Unknown),
    }
}

fn refusal_error(fault: RpcErrorReply) -> ClusterJoinError {
    match fault.code {
        rpc_error_codes::TOKEN_UNKNOWN => ClusterJoinError::TokenUnknown,
        rpc_error_codes::TOKEN_EXPIRED => ClusterJoinError::TokenExpired,
        rpc_error_codes::TOKEN_USED => ClusterJoinError::TokenUsed,
        rpc_error_codes::JOIN_UNDECIDED => ClusterJoinError::Unknown,
        _ => ClusterJoinError::Refused(fault),
    }
}

/// Connects to a node of the token's cluster and completes TLS and the handshake, without revealing the secret.
async fn dial(token: &JoinToken, address: SocketAddr, tasks: &TaskTracker) -> Result<quinn::Connection, DialError> {
    let broken = |detail: String| DialError::Broken { address, detail };
    let rejection = RejectionSlot::default();
    let destination = DialTarget { address, cluster: token.cluster, node: None, rejection: rejection.clone() };

    let any_local_address = match address {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = std::net::UdpSocket::bind(any_local_address).map_err(|error| broken(error.to_string()))?;
    let runtime = Arc::new(TaskTrackingQuinnRuntime { tasks: tasks.clone() });
    let endpoint = quinn::Endpoint::new(quic_config::plain_endpoint(&rand::random(), None), None, socket, runtime)
        .map_err(|error| broken(error.to_string()))?;

    let crypto = tls::join_config(token.pinned_ca(), rejection).map_err(|error| broken(error.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(quic_config::client(EndpointCongestion::new(), TrafficClass::Bulk, Lane::Requests));
    let connection = endpoint
        .connect_with(config, address, &format!("join.{}.pollux", token.cluster))
        .map_err(|error| broken(error.to_string()))?
        .await
        .map_err(|error| classify_error(&error, &destination))?;

    // The certificate must be issued by the right authority, for a node that may admit others.
    let is_member = verified_claims(&connection)
        .is_some_and(|claims| claims.cluster == token.cluster && claims.role == PeerMembershipRole::Member);
    if !is_member {
        connection.close(1_u32.into(), b"not a member");
        return Err(DialError::NotPollux { address, detail: "its certificate is not a member's".to_owned() });
    }

    // A joining node has no ID yet, and says so with 0.
    let purpose = ConnectionPurpose::Join;
    let hello = PeerHandshakeHello { version: VERSION, purpose, cluster: token.cluster, node: NodeId(0) };
    let response = hello::send_hello(&connection, hello).await;
    check_handshake(response, &connection, &destination)?;
    Ok(connection)
}

/// Checks that the issued identity is the one that was asked for, from the cluster that the token names.
fn verify_reply(
    token: &JoinToken,
    name: &str,
    key: &NodeKeyPair,
    reply: JoinReply,
) -> Result<JoinedNode, ClusterJoinError> {
    if CertificateFingerprint::compute(&reply.ca) != token.pinned_ca() {
        return Err(ClusterJoinError::BadReply("its CA does not match the token"));
    }
    let identity = NodeTlsIdentity::new(reply.certificate, reply.ca, key.clone())?;
    if identity.cluster() != token.cluster || identity.cluster() != reply.cluster {
        return Err(ClusterJoinError::BadReply("the certificate is for another cluster"));
    }
    if identity.node() != reply.node || identity.name() != name {
        return Err(ClusterJoinError::BadReply("the certificate is for another node"));
    }
    Ok(JoinedNode { identity, members: reply.members })
}
