//! Communication between nodes: QUIC with mutual TLS from the cluster's own authority. The only package that uses
//! quinn.
//!
//! A [`QuicEndpoint`] is a UDP socket for each link, with the connections that this node opened, those that its peers
//! opened, and the tasks that serve them. The daemon binds one when it starts and closes it when it ends. Calls and
//! sessions to peers go through it; calls, sessions and joins from peers reach the daemon through the
//! [`PeerRequestHandler`]. A verified certificate identifies each peer. Each call has a deadline and each message a
//! size limit; each refusal is an error for the peer and is counted here.
//!
//! ```text
//!   Endpoint ── call ────> dial: one connection per peer and lane ───> frame ──> peer
//!       │      └ open ──┘   (consensus, guests and copies apart, opened when needed)
//!       └── accept ──> handshake: TLS, then version, cluster, identity ──> serve: one task per stream ──> Service
//! ```
//!
//! A node that has no certificate yet uses [`join()`] with a [`JoinToken`].
//!
//! It must never depend on what travels, such as the log or a VM's pages: those who send it know.

mod bandwidth;
mod bulk_stream_session;
mod ca;
mod certificate;
mod congestion;
mod connection_id;
mod copy_ports;
mod copy_window;
mod datagram_filter;
mod dial;
mod dial_errors;
mod endpoint;
mod endpoint_counters;
mod error;
mod fault_injection;
mod framing;
mod hello;
mod identity;
mod join_client;
mod join_server;
mod join_token;
mod lane;
mod listener;
mod log_limiter;
mod multilink;
mod node_key_pair;
mod peer_role;
mod quic_config;
mod rpc_call;
mod secret_file;
mod send_batch;
mod send_batching;
mod service_trait;
pub mod simulated_socket;
mod stream;
mod stream_allowance;
mod stream_dispatch;
mod tls;

pub use bandwidth::BandwidthBudget;
pub use ca::{CA_KEY_FILE, ClusterCa, ClusterCaError};
pub use certificate::{CertificateError, CertificateFingerprint};
pub use dial::{PeerAddress, QuicPathStats};
pub use endpoint::{QuicEndpoint, QuicEndpointLimits, QuicEndpointOptions};
pub use endpoint_counters::Counters;
pub use error::{
    DialError, EndpointBindError, PeerSessionOpenError, RpcCallError, RpcNotSentReason, RpcUnknownOutcomeReason,
};
pub use fault_injection::{LinkFault, LinkFaultDirection, LinkFaultKind};
pub use identity::{IDENTITY_FILE, NodeIdentityError, NodeTlsIdentity};
pub use join_client::{ClusterJoinError, JoinedNode, join};
pub use lane::COPY_CONNECTIONS;
pub use multilink::NodeAddresses;
pub use node_key_pair::{NodeKeyPair, NodeKeyPairError, csr_public_key};
pub use peer_role::{AllowedPeerRoles, PeerMembershipRole};
pub use pollux_wire::join::{JoinReply, JoinRequest};
pub use pollux_wire::links::LinkPurpose;
pub use service_trait::{PeerRequestHandler, RpcErrorReply, TrafficClass, VerifiedPeer};

pub use join_token::{JoinToken, JoinTokenParseError};
pub use quic_config::{
    BULK_DIAL_TIMEOUT, BULK_IDLE, BULK_KEEP_ALIVE, CONSENSUS_DIAL_TIMEOUT, CONSENSUS_IDLE, CONSENSUS_KEEP_ALIVE,
};
pub use stream::{PeerLinkStreamError, RecvStream, SendStream};
pub use tls::TlsConfigBuildError;
