//! A simulated node's peer service. It dispatches RPCs and streams as the daemon does.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_link::{
    AllowedPeerRoles, JoinReply, JoinRequest, PeerRequestHandler, RecvStream, RpcErrorReply, SendStream, TrafficClass,
    VerifiedPeer,
};
use pollux_state::id::NodeId;
use pollux_wire::{
    cbor_record,
    limits::EncodedSizeLimit,
    rpc_error_codes,
    rpc_method_numbers::{CONSENSUS, FORWARD, REPLICA, VM_CONTROL, VM_PAGES},
};

use super::{ClusterSimNegativeControl, host::SimHost, replicas::SimReplicaWrite, storage::write_local};

/// The service of one incarnation. It looks the daemon up on its host, where a crash removes it.
pub(super) struct SimPeerService(pub(super) Arc<SimHost>);

impl PeerRequestHandler for SimPeerService {
    fn allowed(&self, method: u16) -> AllowedPeerRoles {
        match method {
            FORWARD | REPLICA => AllowedPeerRoles::Members,
            _ if CONSENSUS.contains(&method) => AllowedPeerRoles::All,
            _ => AllowedPeerRoles::None,
        }
    }

    fn allowed_session(&self, kind: u16) -> AllowedPeerRoles {
        match kind {
            VM_CONTROL | VM_PAGES => AllowedPeerRoles::Members,
            _ => AllowedPeerRoles::None,
        }
    }

    fn admits(&self, node: NodeId) -> bool {
        self.0.daemon().is_none_or(|daemon| daemon.consensus.admits(node))
    }

    fn call(
        &self,
        peer: VerifiedPeer,
        _class: TrafficClass,
        method: u16,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, RpcErrorReply>> {
        Box::pin(async move {
            let recorder = &self.0.recorder;
            let busy = |reason: &'static str| RpcErrorReply::new(rpc_error_codes::BUSY, reason);
            if recorder.control == Some(ClusterSimNegativeControl::FailedLogUnheard)
                && recorder.has_log_fault(peer.node)
            {
                return Err(busy("ignored by a negative control"));
            }
            if method == REPLICA {
                let written = write_local(&self.0, SimReplicaWrite::decode(&body)).await;
                return written.then(Bytes::new).ok_or_else(|| busy("the replica write failed"));
            }
            match self.0.daemon() {
                // Another node asks whether this one takes a guest.
                Some(daemon) if method == FORWARD && daemon.incarnation.is_some() => Ok(Bytes::new()),
                Some(daemon) if method != FORWARD => daemon.consensus.serve(peer, method, body).await,
                Some(_) | None => Err(busy("the daemon is starting; try again")),
            }
        })
    }

    fn session(
        &self,
        peer: VerifiedPeer,
        kind: u16,
        header: Bytes,
        mut send: SendStream,
        recv: RecvStream,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(vms) = self.0.daemon().and_then(|daemon| Some(daemon.incarnation?.vms)) else { return };
            match kind {
                VM_CONTROL => {
                    if let Ok(greeting) = cbor_record::decode(&header, EncodedSizeLimit::Control) {
                        vms.accept_control_stream(peer, greeting, send, recv).await;
                    }
                }
                VM_PAGES => {
                    if let Ok(greeting) = cbor_record::decode(&header, EncodedSizeLimit::Control) {
                        let _ = send.finish();
                        vms.accept_page_stream(peer, greeting, recv).await;
                    }
                }
                _ => {}
            }
        })
    }

    fn join(&self, _from: SocketAddr, _request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async move {
            Err(RpcErrorReply::new(rpc_error_codes::TRY_ANOTHER_NODE, "nodes are members from the start here"))
        })
    }
}
