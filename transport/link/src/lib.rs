//! Communication between nodes: QUIC with mutual TLS from the cluster's own authority. The only package that uses
//! quinn.
//!
//! An [`Endpoint`] is one UDP socket with the connections that this node opened, those that its peers opened, and the
//! tasks that serve them. The daemon binds one when it starts and closes it when it ends. Calls and sessions to peers
//! go through it; calls, sessions and joins from peers reach the daemon through the [`LinkService`]. A verified certificate
//! identifies each peer. Each call has a deadline and each message a size limit; each refusal is an error for the peer
//! and is counted here.
//!
//! ```text
//!   Endpoint ── call ────> dial: one connection per peer and class ──> frame ──> peer
//!       │      └ open ──┘   (consensus and bulk apart, opened when needed)
//!       └── accept ──> handshake: TLS, then version, cluster, identity ──> serve: one task per stream ──> Service
//! ```
//!
//! A node that has no certificate yet uses [`join()`] with a [`JoinToken`].
//!
//! It must never depend on what travels, such as the log or a VM's pages: those who send it know.

mod ca;
mod call;
mod certificate;
mod congestion;
mod connection_id;
mod counters;
mod dial;
mod dial_errors;
mod dispatch;
mod endpoint;
mod error;
mod fault_injection;
mod framing;
mod hello;
mod identity;
mod join;
mod join_server;
mod key;
mod listener;
mod log_limiter;
mod quic_config;
mod role;
mod secret_file;
mod service;
mod session;
pub mod simulation;
mod socket;
mod stream;
mod tls;
mod token;

pub use ca::{CA_KEY_FILE, ClusterCa, ClusterCaError};
pub use certificate::{CertificateError, Fingerprint};
pub use counters::Counters;
pub use dial::{PathStats, PeerAddress};
pub use endpoint::{Endpoint, EndpointLimits, EndpointOptions};
pub use error::{BindError, CallError, DialError, NotSent, OpenError, Unknown};
pub use fault_injection::{LinkFault, LinkFaultKind, TrafficDirection};
pub use identity::{IDENTITY_FILE, IdentityError, NodeIdentity};
pub use join::{JoinError, JoinedNode, join};
pub use key::{KeyError, NodeKey, csr_public_key};
pub use pollux_wire::join::{JoinReply, JoinRequest};
pub use role::{AllowedRoles, PeerRole};
pub use service::{LinkService, RpcFault, TrafficClass, VerifiedPeer};

pub use quic_config::{
    BULK_DIAL_TIMEOUT, BULK_IDLE, BULK_KEEP_ALIVE, CONSENSUS_DIAL_TIMEOUT, CONSENSUS_IDLE, CONSENSUS_KEEP_ALIVE,
};
pub use stream::{RecvStream, SendStream, StreamError};
pub use tls::TlsError;
pub use token::{JoinToken, TokenError};
