//! This node's services for its peers: each call and stream goes to the part of the daemon that handles it.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_link::{Class, Fault, Peer, RecvStream, Roles, SendStream, Service};
use pollux_replication::sample;
use pollux_state::id::NodeId;
use pollux_vm::message::{Greeting, ProbeGreeting, StreamGreeting};
use pollux_wire::{
    fault,
    join::{JoinReply, JoinRequest},
    limits::Limit,
    method::{CONSENSUS, CONSOLE, FORWARD, FORWARD_FOR, REPLICA, SCREEN, VM_CONTROL, VM_PAGES, VM_PROBE},
    record,
};

use super::{admission, clocks, console, screen};
use crate::{answers, daemon::Daemon};

/// The service of a daemon. The endpoint is bound before the rest of the daemon exists; until then, peers are told to
/// try again.
#[derive(Default)]
pub(super) struct Reception {
    daemon: OnceLock<Arc<Daemon>>,
}

impl Reception {
    pub(super) fn open(&self, daemon: Arc<Daemon>) {
        // Only the daemon's start opens it.
        let _ = self.daemon.set(daemon);
    }

    fn daemon(&self) -> Result<&Arc<Daemon>, Fault> {
        self.daemon.get().ok_or_else(|| Fault::new(fault::BUSY, "the daemon is starting; try again"))
    }
}

impl Service for Reception {
    fn allowed(&self, method: u16) -> Roles {
        match method {
            FORWARD => Roles::All,
            FORWARD_FOR => Roles::Members,
            method if CONSENSUS.contains(&method) => Roles::All,
            _ => Roles::None,
        }
    }

    fn allowed_session(&self, kind: u16) -> Roles {
        match kind {
            // A witness runs no VMs.
            VM_CONTROL | VM_PAGES | VM_PROBE | CONSOLE | SCREEN | REPLICA => Roles::Members,
            _ => Roles::None,
        }
    }

    fn admits(&self, node: NodeId) -> bool {
        self.daemon.get().is_none_or(|daemon| daemon.consensus.admits(node))
    }

    fn call(&self, peer: Peer, _class: Class, method: u16, body: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async move {
            let daemon = self.daemon()?;
            match method {
                FORWARD | FORWARD_FOR => answers::answer(daemon, peer.role, method, &body).await,
                method => daemon.consensus.serve(peer, method, body).await,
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
            let Some(daemon) = self.daemon.get() else { return };
            let (Some(vms), Some(volumes)) = (daemon.vms(), daemon.volumes()) else { return };
            match kind {
                REPLICA => volumes.session(peer, &header, send, recv).await,
                CONSOLE => console::answer(daemon.clone(), &header, recv, send).await,
                SCREEN => screen::answer(daemon.clone(), &header, recv, send).await,
                VM_CONTROL => match record::decode::<Greeting>(&header, Limit::Control) {
                    Ok(greeting) => vms.control(peer, greeting, send, recv).await,
                    Err(error) => {
                        tracing::warn!(peer = %peer.node, %error, "another daemon sent a malformed request for a move")
                    }
                },
                VM_PAGES => match record::decode::<StreamGreeting>(&header, Limit::Control) {
                    Ok(greeting) => {
                        // A page stream carries no replies. It ends in an orderly way, because a reset would also discard
                        // the acceptance.
                        let _ = send.finish();
                        vms.pages(peer, greeting, recv).await;
                    }
                    Err(error) => {
                        tracing::warn!(peer = %peer.node, %error, "another daemon sent a malformed header of a memory stream")
                    }
                },
                VM_PROBE => match record::decode::<ProbeGreeting>(&header, Limit::Control) {
                    Ok(greeting) => sample::drop_all(greeting, send, recv).await,
                    Err(error) => {
                        tracing::warn!(peer = %peer.node, %error, "another daemon sent a malformed request for a bandwidth probe")
                    }
                },
                _ => {}
            }
        })
    }

    fn join(&self, from: SocketAddr, request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, Fault>> {
        Box::pin(async move {
            let daemon = self.daemon()?;
            tracing::info!(%from, name = request.name, "a node asks to join");
            let at = clocks::of_token(daemon, &request.secret).await;
            admission::admit(daemon, at, request).await
        })
    }
}
