//! Errors between two nodes. The error of a call shows whether the call may have been executed.

use std::{io, net::SocketAddr, time::Duration};

use pollux_wire::{
    handshake::HandshakeVerdict,
    id::{ClusterId, NodeId},
};

use crate::{service_trait::RpcErrorReply, stream::PeerLinkStreamError, tls::TlsConfigBuildError};

/// An endpoint could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum EndpointBindError {
    /// The address is in use, or not an address of this host.
    #[error("cannot listen on {address} (UDP)")]
    Socket { address: SocketAddr, source: io::Error },
    /// The identity cannot be used for TLS.
    #[error(transparent)]
    Tls(#[from] TlsConfigBuildError),
}

/// A connection could not be opened. Nothing was sent over it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DialError {
    /// Nobody answered.
    #[error("no response from {address} (UDP, waited {waited:?}): is pollux running there, and is the port open?")]
    Unreachable { address: SocketAddr, waited: Duration },
    /// The last attempt failed recently; the next one is not due yet.
    #[error("the last attempt failed and the next is not due yet: {last}")]
    BackingOff { last: Box<DialError> },
    /// The node there belongs to another cluster.
    #[error(
        "the node at {address} belongs to {}, this node to cluster {ours}",
        theirs.map_or("another cluster".to_owned(), |id| format!("cluster {id}"))
    )]
    WrongCluster { address: SocketAddr, ours: ClusterId, theirs: Option<ClusterId> },
    /// Another node answers at that address.
    #[error(
        "found {} at {address} instead of {expected}: was the address reassigned to another host?",
        found.map_or("an unknown peer".to_owned(), |id| id.to_string())
    )]
    WrongNode { address: SocketAddr, expected: NodeId, found: Option<NodeId> },
    /// The other side speaks another version.
    #[error("the node at {address} speaks protocol version {theirs}, this node speaks {ours}: upgrade the older one")]
    Version { address: SocketAddr, ours: u8, theirs: u8 },
    /// The other side refuses this node.
    #[error("the node at {address} refuses this node: {verdict}")]
    Refused { address: SocketAddr, verdict: HandshakeVerdict },
    /// The other side does not speak the protocol.
    #[error("the service at {address} does not speak the Pollux protocol: {detail}")]
    NotPollux { address: SocketAddr, detail: String },
    /// The connection broke during its setup.
    #[error("the connection to {address} failed during setup: {detail}")]
    Broken { address: SocketAddr, detail: String },
    /// The limit on peers is reached.
    #[error("this node is already connected to {max} peers, the maximum: forget one first")]
    TooManyPeers { max: usize },
    /// The caller's deadline passed first.
    #[error("timed out connecting to {address}")]
    Deadline { address: SocketAddr },
    /// The endpoint is closed.
    #[error("this endpoint is closed")]
    Closing,
}

/// A call ended without an answer.
#[derive(Debug, thiserror::Error)]
pub enum RpcCallError {
    /// Definitely not executed: it was never sent completely.
    #[error("call {method} did not reach {node}")]
    NotSent {
        node: NodeId,
        method: u16,
        #[source]
        reason: RpcNotSentReason,
    },
    /// Definitely not executed: larger than the method permits.
    #[error("call {method} has {size_bytes} bytes, the limit is {limit_bytes}")]
    TooLarge { method: u16, size_bytes: usize, limit_bytes: usize },
    /// Definitely not executed: the receiver refused it before the service saw it.
    #[error("{node} refused call {method}: {fault}")]
    Refused { node: NodeId, method: u16, fault: RpcErrorReply },
    /// Sent without an answer: it may have been executed, or may still be.
    #[error("the outcome of call {method} to {node} is unknown")]
    Unknown {
        node: NodeId,
        method: u16,
        #[source]
        reason: RpcUnknownOutcomeReason,
    },
    /// The service reported a failure.
    #[error("call {method} failed on {node}: {fault}")]
    Fault { node: NodeId, method: u16, fault: RpcErrorReply },
}

impl RpcCallError {
    /// True if it may have been executed although there was no answer.
    #[must_use]
    pub const fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }

    /// True if the call was definitely not executed. False for a fault: the service was called, and the fault code has
    /// to show what it did before it failed.
    #[must_use]
    pub const fn is_definitely_not_executed(&self) -> bool {
        matches!(self, Self::NotSent { .. } | Self::TooLarge { .. } | Self::Refused { .. })
    }
}

/// The reason why a call was not sent.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RpcNotSentReason {
    /// There is no connection.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// It was not sent completely before the deadline.
    #[error("it was not sent completely within {0:?}")]
    Deadline(Duration),
    /// The connection was lost before it was sent completely.
    #[error("the connection was lost before it was sent completely")]
    Lost(#[source] PeerLinkStreamError),
}

/// The reason why an outcome is unknown.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RpcUnknownOutcomeReason {
    /// There was no answer before the deadline.
    #[error("no response within {0:?}")]
    Deadline(Duration),
    /// The connection was lost, or the receiver gave up, before the answer arrived.
    #[error("the connection was lost before the response arrived")]
    Lost(#[source] PeerLinkStreamError),
    /// The answer is malformed.
    #[error("the response is malformed")]
    Malformed,
    /// The answer is too large.
    #[error("the response has {size_bytes} bytes, the limit is {limit_bytes}")]
    TooLarge {
        /// Its size, in bytes.
        size_bytes: usize,
        /// The limit, in bytes.
        limit_bytes: usize,
    },
}

/// A session could not be opened. The service at the other side may have seen it begin and end, unless it was refused.
#[derive(Debug, thiserror::Error)]
pub enum PeerSessionOpenError {
    /// There is no connection.
    #[error("session {kind} did not reach {node}")]
    Dial { node: NodeId, kind: u16, source: DialError },
    /// The header is too large.
    #[error("the header of session {kind} has {size_bytes} bytes, the limit is {limit_bytes}")]
    TooLarge { kind: u16, size_bytes: usize, limit_bytes: usize },
    /// The receiver refused it before the service saw it.
    #[error("{node} refused session {kind}: {fault}")]
    Refused { node: NodeId, kind: u16, fault: RpcErrorReply },
    /// It was not open before the deadline.
    #[error("session {kind} to {node} did not open within {deadline:?}")]
    Deadline { node: NodeId, kind: u16, deadline: Duration },
    /// The connection was lost while the session was opened.
    #[error("session {kind} to {node} was lost while opening")]
    Lost { node: NodeId, kind: u16, source: PeerLinkStreamError },
    /// The answer is malformed.
    #[error("{node} sent a malformed response to session {kind}")]
    Malformed { node: NodeId, kind: u16 },
}
