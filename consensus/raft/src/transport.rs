//! Carries outgoing and incoming consensus RPCs over pollux-link.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_link::{
    CallError as LinkError, DialError, Endpoint, NotSent, PeerAddress, RpcFault, TrafficClass, VerifiedPeer,
};
use pollux_state::id::NodeId;
use pollux_wire::{
    fault::{self, error_chain},
    handshake::HandshakeVerdict,
    method,
};

use crate::{
    consensus::{Config, Consensus, StartError},
    message::{CallError, Network},
    rpc_server::RpcRefusal,
};

/// The fault for a valid request that is not allowed, whichever node is asked.
pub const FAULT_NOT_ALLOWED: u16 = fault::SERVICE_FIRST;

#[async_trait]
impl Network for Endpoint {
    async fn call(
        &self,
        node: NodeId,
        address: SocketAddr,
        method: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let to = PeerAddress { node, address };
        Self::call(self, &to, TrafficClass::Consensus, method, body, deadline).await.map_err(|error| {
            let text = error_chain(&error);
            match error {
                _ if not_admitted(&error) => CallError::NotAdmitted(text),
                LinkError::NotSent { .. } | LinkError::TooLarge { .. } | LinkError::Refused { .. } => {
                    CallError::NotSent(text)
                }
                LinkError::Fault { fault, .. } if is_permanent_rejection(fault.code) => CallError::Fault(text),
                // Any other failure may have happened after the entry was in the log.
                LinkError::Fault { .. } | LinkError::Unknown { .. } => CallError::Unknown(text),
            }
        })
    }
}

/// True if the other side reports that this node has left the cluster.
fn not_admitted(error: &LinkError) -> bool {
    match error {
        LinkError::Refused { fault, .. } => fault.code == fault::NOT_ADMITTED,
        LinkError::NotSent { reason: NotSent::Dial(dialled), .. } => {
            let first = if let DialError::BackingOff { last } = dialled { last } else { dialled };
            matches!(first, DialError::Refused { verdict: HandshakeVerdict::NotAdmitted, .. })
        }
        LinkError::NotSent { .. }
        | LinkError::TooLarge { .. }
        | LinkError::Fault { .. }
        | LinkError::Unknown { .. } => false,
    }
}

/// True if a fault means that nothing was done, and that repeating the request would not help.
fn is_permanent_rejection(code: u16) -> bool {
    matches!(code, FAULT_NOT_ALLOWED | fault::MALFORMED | fault::METHOD)
}

impl From<RpcRefusal> for RpcFault {
    fn from(refusal: RpcRefusal) -> Self {
        let code = match refusal {
            RpcRefusal::NoSuchMethod(_) => fault::METHOD,
            RpcRefusal::Malformed(_) => fault::MALFORMED,
            RpcRefusal::NotAllowed(_) => FAULT_NOT_ALLOWED,
            RpcRefusal::Stopped(_) => fault::INTERNAL,
        };
        Self::new(code, refusal.to_string())
    }
}

impl Consensus {
    /// Starts this node's consensus layer. Outgoing calls use `endpoint`. The endpoint's service must pass incoming
    /// calls of class [`TrafficClass::Consensus`] to [`serve`](Self::serve), and answer [`fault::CLOSING`] until it can.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(config: Config, endpoint: Endpoint) -> Result<Self, StartError> {
        Self::start_on(config, Arc::new(endpoint)).await
    }

    /// Answers a call of another node's consensus layer: the methods in [`pollux_wire::method::CONSENSUS`].
    ///
    /// # Errors
    /// A [`Fault`] if the request is malformed or not allowed to this peer, or this node has stopped.
    pub async fn serve(&self, peer: VerifiedPeer, kind: u16, body: Bytes) -> Result<Bytes, RpcFault> {
        if kind == method::APPEND {
            self.set_calling_leader(peer.node, peer.address);
        }
        Ok(self.handle_rpc(peer.node, kind, &body).await?)
    }
}
