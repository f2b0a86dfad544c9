//! The service of a simulated node for its peers: it hands calls and streams on as the daemon does.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_link::{Class, Fault, JoinReply, JoinRequest, Peer, RecvStream, Roles, SendStream, Service};
use pollux_state::id::NodeId;
use pollux_wire::{
    fault,
    limits::Limit,
    method::{CONSENSUS, FORWARD, REPLICA, VM_CONTROL, VM_PAGES},
    record,
};

use super::{Control, node::Place, replicas::Write, storage::take};

/// The service of one life of a node. It finds the daemon in its place, from where a crash takes it.
pub(super) struct Reception(pub(super) Arc<Place>);

impl Service for Reception {
    fn allowed(&self, method: u16) -> Roles {
        match method {
            FORWARD | REPLICA => Roles::Members,
            _ if CONSENSUS.contains(&method) => Roles::All,
            _ => Roles::None,
        }
    }

    fn allowed_session(&self, kind: u16) -> Roles {
        match kind {
            VM_CONTROL | VM_PAGES => Roles::Members,
            _ => Roles::None,
        }
    }

    fn admits(&self, node: NodeId) -> bool {
        self.0.daemon().is_none_or(|daemon| daemon.consensus.admits(node))
    }

    fn call(&self, peer: Peer, _class: Class, method: u16, body: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async move {
            let recorder = &self.0.recorder;
            if recorder.control == Some(Control::FailedLogUnheard) && recorder.spoils_log(peer.node) {
                return Err(Fault::new(fault::BUSY, "nobody listens to you"));
            }
            if method == REPLICA {
                let taken = take(&self.0, Write::decode(&body)).await;
                return if taken {
                    Ok(Bytes::new())
                } else {
                    Err(Fault::new(fault::BUSY, "the replica has not taken it"))
                };
            }
            match self.0.daemon() {
                // Another node asks whether this one takes a guest.
                Some(daemon) if method == FORWARD && daemon.life.is_some() => Ok(Bytes::new()),
                Some(daemon) if method != FORWARD => daemon.consensus.serve(peer, method, body).await,
                Some(_) | None => Err(Fault::new(fault::BUSY, "the daemon is starting; try again")),
            }
        })
    }

    fn session(
        &self,
        peer: Peer,
        kind: u16,
        header: Bytes,
        mut send: SendStream,
        recv: RecvStream,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(vms) = self.0.daemon().and_then(|daemon| Some(daemon.life?.vms)) else { return };
            match kind {
                VM_CONTROL => {
                    if let Ok(greeting) = record::decode(&header, Limit::Control) {
                        vms.control(peer, greeting, send, recv).await;
                    }
                }
                VM_PAGES => {
                    if let Ok(greeting) = record::decode(&header, Limit::Control) {
                        let _ = send.finish();
                        vms.pages(peer, greeting, recv).await;
                    }
                }
                _ => {}
            }
        })
    }

    fn join(&self, _from: SocketAddr, _request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, Fault>> {
        Box::pin(async move { Err(Fault::new(fault::ASK_ANOTHER, "nodes are members from the start here")) })
    }
}
