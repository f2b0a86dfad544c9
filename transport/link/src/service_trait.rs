//! The interface through which an endpoint passes calls, sessions and joins to the daemon, each from a peer with a
//! verified certificate.

use std::net::SocketAddr;

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_wire::{
    id::NodeId,
    join::{JoinReply, JoinRequest},
    rpc_error_codes,
};

use crate::{
    peer_role::{AllowedPeerRoles, PeerMembershipRole},
    stream::{RecvStream, SendStream},
};

/// The class of a connection. Each class has its own connections, so that a bulk transfer cannot delay a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum TrafficClass {
    /// Consensus calls: small, frequent, urgent.
    Consensus,
    /// VM sessions and calls between daemons.
    Bulk,
}

/// The peer, according to its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerifiedPeer {
    pub node: NodeId,
    pub role: PeerMembershipRole,
    /// The source address of this connection; the node may listen on another one.
    pub address: SocketAddr,
}

/// A failure that a service reports. `code` is one of [`pollux_wire::rpc_error_codes`] or the service's own.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct RpcErrorReply {
    /// The kind of failure.
    pub code: u16,
    /// A human-readable message that names the object and the remedy.
    pub text: String,
}

impl RpcErrorReply {
    /// A fault with its code.
    #[must_use]
    pub fn new(code: u16, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    /// A failure that has no code of its own.
    #[must_use]
    pub fn internal(text: impl Into<String>) -> Self {
        Self::new(rpc_error_codes::INTERNAL, text)
    }

    /// The body could not be decoded.
    #[must_use]
    pub fn malformed(what: impl std::fmt::Display) -> Self {
        Self::new(rpc_error_codes::MALFORMED, format!("the body of the call is malformed: {what}"))
    }
}

/// The daemon's services for its peers. The endpoint checks role, size and admission before it calls any of these.
///
/// Each call and session runs on a task of the endpoint. A call's future is dropped at the caller's deadline, and all
/// futures are dropped when the endpoint closes; work that must not stop half-way belongs to an actor.
///
/// Its futures are boxed by hand, because `async_trait` is slow to compile for a type as large as the daemon
/// (ADR 0044).
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// The roles that may make this call.
    fn allowed(&self, method: u16) -> AllowedPeerRoles;

    /// The roles that may open this kind of session.
    fn allowed_session(&self, kind: u16) -> AllowedPeerRoles;

    /// True while the node is part of the cluster. A certificate stays valid after its node's removal; this does not.
    fn admits(&self, node: NodeId) -> bool {
        let _ = node;
        true
    }

    /// Handles a call.
    fn call(
        &self,
        peer: VerifiedPeer,
        class: TrafficClass,
        method: u16,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, RpcErrorReply>>;

    /// Serves a session until it ends. Returning, or dropping a stream unfinished, resets it.
    fn session(
        &self,
        peer: VerifiedPeer,
        kind: u16,
        header: Bytes,
        send: SendStream,
        recv: RecvStream,
    ) -> BoxFuture<'_, ()>;

    /// Admits a node that holds a token, or refuses it with one of the token faults. The cluster state validates the
    /// token, its expiry and its single use.
    fn join(&self, from: SocketAddr, request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>>;
}
