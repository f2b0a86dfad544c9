//! Dispatches calls and streams from peers to the daemon's components.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pollux_link::{
    AllowedPeerRoles, PeerRequestHandler, RecvStream, RpcErrorReply, SendStream, TrafficClass, VerifiedPeer,
};
use pollux_panics::{WorkKind, contain};
use pollux_raft::{PoisonGuard, entry_drop};
use pollux_replication::migration_forecast_sample;
use pollux_state::id::NodeId;
use pollux_vm::migration_messages::{BandwidthProbeHeader, ControlStreamHeader, PageStreamHeader};
use pollux_wire::{
    cbor_record,
    join::{JoinReply, JoinRequest},
    limits::EncodedSizeLimit,
    rpc_error_codes,
    rpc_method_numbers::{
        CHECK_RESERVATION, CONSENSUS, CONSOLE, DROP_ENTRY, FORWARD, FORWARD_FOR, LINK_DISCARD, LINK_ECHO, REPLICA,
        REPLICA_COPY, SCREEN, VM_CONTROL, VM_PAGES, VM_PROBE,
    },
};

use crate::{
    daemon::Daemon,
    nodes::{clock_skew, join_admission, peer_check},
    peers::rpc_handlers,
    vms::{console, screen},
};

/// Maximum time for which a migration waits for this daemon to finish starting.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// The service of a daemon. The endpoint is bound before the rest of the daemon exists; until then, peers are told to
/// try again.
#[derive(Default)]
pub(crate) struct PeerService {
    daemon: OnceLock<Arc<Daemon>>,
    poison_guard: Arc<PoisonGuard>,
}

impl PeerService {
    pub(crate) fn new(poison_guard: Arc<PoisonGuard>) -> Self {
        Self { daemon: OnceLock::new(), poison_guard }
    }

    pub(crate) fn open(&self, daemon: Arc<Daemon>) {
        // Only the daemon's start opens it.
        let _ = self.daemon.set(daemon);
    }

    fn daemon(&self) -> Result<&Arc<Daemon>, RpcErrorReply> {
        self.daemon.get().ok_or_else(|| RpcErrorReply::new(rpc_error_codes::BUSY, "the daemon is starting; try again"))
    }
}

impl PeerRequestHandler for PeerService {
    /// The nodes that may call `method`. Members are the nodes other than witnesses.
    fn allowed(&self, method: u16) -> AllowedPeerRoles {
        match method {
            // A witness may be the leader and query hosts, so `check_role` restricts these RPCs one by one.
            FORWARD => AllowedPeerRoles::All,
            // The same RPCs in the name of a user. A witness must not act as one.
            FORWARD_FOR => AllowedPeerRoles::Members,
            method if CONSENSUS.contains(&method) => AllowedPeerRoles::All,
            _ => AllowedPeerRoles::None,
        }
    }

    fn allowed_session(&self, kind: u16) -> AllowedPeerRoles {
        match kind {
            // A witness runs no VMs.
            VM_CONTROL | VM_PAGES | VM_PROBE | CONSOLE | SCREEN | REPLICA | REPLICA_COPY | LINK_ECHO | LINK_DISCARD
            | CHECK_RESERVATION => AllowedPeerRoles::Members,
            _ => AllowedPeerRoles::None,
        }
    }

    fn admits(&self, node: NodeId) -> bool {
        self.daemon.get().is_none_or(|daemon| daemon.cluster.consensus.admits(node))
    }

    fn call(
        &self,
        peer: VerifiedPeer,
        _class: TrafficClass,
        method: u16,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, RpcErrorReply>> {
        Box::pin(async move {
            // A daemon that is stuck at a poisonous entry never finishes starting, but must answer this.
            if method == DROP_ENTRY {
                return entry_drop::serve(&self.poison_guard, peer.node, &body).await;
            }
            let daemon = self.daemon()?;
            match method {
                FORWARD | FORWARD_FOR => rpc_handlers::handle_peer_rpc(daemon, peer.role, method, &body).await,
                method => daemon.cluster.consensus.serve(peer, method, body).await,
            }
        })
    }

    /// Hands a peer's stream to the component that serves its `kind`. Returning early closes the stream, as happens
    /// while this daemon is still starting.
    fn session(
        &self,
        peer: VerifiedPeer,
        kind: u16,
        header: Bytes,
        mut send: SendStream,
        recv: RecvStream,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(daemon) = self.daemon.get() else { return };
            // Other nodes see the new incarnation, and may migrate a VM to it, before it manages VMs.
            if matches!(kind, VM_CONTROL | VM_PAGES) {
                let _ = tokio::time::timeout(START_TIMEOUT, daemon.local.vms.wait()).await;
            }
            let Some(vms) = daemon.local.vms() else { return };
            let Some(volumes) = daemon.local.volumes() else { return };

            let node = peer.node;
            let malformed =
                |what: &str, error| tracing::warn!(peer = %node, %error, "another daemon sent a malformed {what}");
            match kind {
                REPLICA => volumes.serve_session(peer, &header, send, recv).await,
                REPLICA_COPY => volumes.accept_copy_stream(peer, &header, send, recv),
                CHECK_RESERVATION => peer_check::serve_reservation(send, recv).await,
                LINK_ECHO => peer_check::serve_echo(send, recv).await,
                LINK_DISCARD => peer_check::serve_discard(send, recv).await,
                CONSOLE => {
                    let _ =
                        contain(WorkKind::Console, console::serve_peer(daemon.consoles.clone(), &header, recv, send))
                            .await;
                }
                SCREEN => {
                    let _ =
                        contain(WorkKind::Console, screen::serve_peer(daemon.consoles.clone(), &header, recv, send))
                            .await;
                }
                VM_CONTROL => match cbor_record::decode::<ControlStreamHeader>(&header, EncodedSizeLimit::Control) {
                    Ok(greeting) => vms.accept_control_stream(peer, greeting, send, recv).await,
                    Err(error) => malformed("migration request", error),
                },
                VM_PAGES => match cbor_record::decode::<PageStreamHeader>(&header, EncodedSizeLimit::Control) {
                    Ok(greeting) => {
                        // A page stream carries no replies. It ends in an orderly way, because a reset would also
                        // discard the acceptance.
                        let _ = send.finish();
                        vms.accept_page_stream(peer, greeting, recv).await;
                    }
                    Err(error) => malformed("header of a memory stream", error),
                },
                VM_PROBE => match cbor_record::decode::<BandwidthProbeHeader>(&header, EncodedSizeLimit::Control) {
                    Ok(greeting) => migration_forecast_sample::serve_probe(greeting, send, recv).await,
                    Err(error) => malformed("request for a bandwidth probe", error),
                },
                _ => {}
            }
        })
    }

    fn join(&self, from: SocketAddr, request: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async move {
            let daemon = self.daemon()?;
            tracing::info!(%from, name = request.name, "a node asks to join");
            // A token expires by the clock of the node that made it, so clock skew does not change its lifetime.
            let at = clock_skew::token_issuer_time(&daemon.peers, &request.secret).await;
            join_admission::admit(&daemon.ca_key, at, request).await
        })
    }
}
