//! Carries outgoing and incoming consensus RPCs over pollux-link.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_link::{
    DialError, PeerAddress, QuicEndpoint, RpcCallError as LinkError, RpcErrorReply, RpcNotSentReason, TrafficClass,
    VerifiedPeer,
};
use pollux_state::id::NodeId;
use pollux_wire::{
    handshake::HandshakeVerdict,
    rpc_error_codes::{self, error_chain},
    rpc_method_numbers,
};

use crate::{
    consensus::{Consensus, ConsensusConfig, ConsensusStartError},
    rpc_messages::{ConsensusNetwork, RaftRpcError},
    rpc_server::RaftRpcRefusal,
};

/// The fault for a valid request that is not allowed, whichever node is asked.
pub const FAULT_NOT_ALLOWED: u16 = rpc_error_codes::SERVICE_FIRST;

#[async_trait]
impl ConsensusNetwork for QuicEndpoint {
    async fn call(
        &self,
        node: NodeId,
        address: SocketAddr,
        method: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, RaftRpcError> {
        let to = PeerAddress { node, address };
        Self::call(self, &to, TrafficClass::Consensus, method, body, deadline).await.map_err(classify)
    }
}

/// Sorts a failed call by whether the peer may have acted on it (safety rule 2).
fn classify(error: LinkError) -> RaftRpcError {
    let text = error_chain(&error);
    if not_admitted(&error) {
        return RaftRpcError::NotAdmitted(text);
    }
    match error {
        LinkError::NotSent { .. } | LinkError::TooLarge { .. } | LinkError::Refused { .. } => {
            RaftRpcError::NotSent(text)
        }
        LinkError::Fault { fault, .. } if is_permanent_rejection(fault.code) => RaftRpcError::Fault(text),
        // Any other failure may have happened after the entry was in the log.
        LinkError::Fault { .. } | LinkError::Unknown { .. } => RaftRpcError::Unknown(text),
    }
}

/// True if the other side reports that this node has left the cluster.
fn not_admitted(error: &LinkError) -> bool {
    match error {
        LinkError::Refused { fault, .. } => fault.code == rpc_error_codes::NOT_ADMITTED,
        LinkError::NotSent { reason: RpcNotSentReason::Dial(dialled), .. } => {
            let cause = if let DialError::BackingOff { last } = dialled { last } else { dialled };
            matches!(cause, DialError::Refused { verdict: HandshakeVerdict::NotAdmitted, .. })
        }
        LinkError::NotSent { .. }
        | LinkError::TooLarge { .. }
        | LinkError::Fault { .. }
        | LinkError::Unknown { .. } => false,
    }
}

/// True if a fault means that nothing was done, and that repeating the request would not help.
fn is_permanent_rejection(code: u16) -> bool {
    matches!(code, FAULT_NOT_ALLOWED | rpc_error_codes::MALFORMED | rpc_error_codes::METHOD)
}

impl From<RaftRpcRefusal> for RpcErrorReply {
    fn from(refusal: RaftRpcRefusal) -> Self {
        let code = match refusal {
            RaftRpcRefusal::NoSuchMethod(_) => rpc_error_codes::METHOD,
            RaftRpcRefusal::Malformed(_) => rpc_error_codes::MALFORMED,
            RaftRpcRefusal::NotAllowed(_) => FAULT_NOT_ALLOWED,
            RaftRpcRefusal::Stopped(_) => rpc_error_codes::INTERNAL,
        };
        Self::new(code, refusal.to_string())
    }
}

impl Consensus {
    /// Starts this node's consensus layer. Outgoing calls use `endpoint`. The endpoint's service must pass incoming
    /// calls of class [`TrafficClass::Consensus`] to [`serve`](Self::serve), and answer [`rpc_error_codes::CLOSING`]
    /// until it can.
    ///
    /// # Errors
    /// [`ConsensusStartError`].
    pub async fn start(config: ConsensusConfig, endpoint: QuicEndpoint) -> Result<Self, ConsensusStartError> {
        Self::start_on(config, Arc::new(endpoint)).await
    }

    /// Answers a call of another node's consensus layer: the methods in [`pollux_wire::rpc_method_numbers::CONSENSUS`].
    ///
    /// # Errors
    /// An [`RpcErrorReply`] if the request is malformed or not allowed to this peer, or this node has stopped.
    pub async fn serve(&self, peer: VerifiedPeer, kind: u16, body: Bytes) -> Result<Bytes, RpcErrorReply> {
        // Recorded before the call is handled: a node whose log has failed rejects it, yet needs the leader's address
        // (safety rule 23).
        if kind == rpc_method_numbers::APPEND {
            self.set_calling_leader(peer.node, peer.address);
        }
        Ok(self.handle_rpc(peer.node, kind, &body).await?)
    }
}
