//! Our servers as standalone processes, set up as in a daemon: a bare replica, a volume with local and remote replicas,
//! and a remote replica. On SIGTERM they shut down gracefully and check that every replica is in sync, nothing was
//! resynced and no change of the set was requested.

use std::{
    collections::BTreeSet,
    fs,
    future::poll_fn,
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures::future::BoxFuture;
use pollux_disk::{
    BlockBackend, IoEngineKind, Pool,
    nbd::{NbdServeOptions, serve},
};
use pollux_link::{
    AllowedPeerRoles, JoinReply, JoinRequest, NodeTlsIdentity, PeerAddress, PeerRequestHandler, QuicEndpoint,
    QuicEndpointOptions, RecvStream, RpcErrorReply, SendStream, TrafficClass, VerifiedPeer,
};
use pollux_mirror::MirrorLimits;
use pollux_volume::{
    ConnectedReplica, DriveHandle, InSyncSet, InSyncSetChange, LocalReplicaOpenParams, OpenedReplicaSession,
    QemuFacingDrive, RemoteReplica, ReplicaClaim, ReplicaClient, ReplicaConnector, ReplicaRegistry,
    ReplicaSessionAuthorizer, Volume, VolumeHandle, VolumeStartParams, boot_id,
};
use pollux_wire::rpc_error_codes::BoxError;
use pollux_wire::{
    id::{Generation, Incarnation, NodeId, Owner, ReplicaId, VolumeId},
    rpc_error_codes,
    rpc_method_numbers::REPLICA,
};
use tokio::{
    net::UnixListener,
    signal::unix::{SignalKind, signal},
    sync::watch,
};
use tokio_util::sync::CancellationToken;

use crate::workspace::NAME;

/// Longest time for a volume to put everything on stable storage.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(15);
const VOLUME: VolumeId = VolumeId(1);
/// The node on which the guest would be.
const LOCAL_NODE: NodeId = NodeId(1);
/// Each replica has the number of its node.
const LOCAL_REPLICA: ReplicaId = ReplicaId(1);
const ME: Owner = Owner { node: LOCAL_NODE, incarnation: Incarnation(1) };

#[derive(Args)]
pub(crate) struct ServeBareReplicaArgs {
    /// The pool's directory.
    #[arg(long)]
    pool: PathBuf,
    /// The socket to create.
    #[arg(long)]
    socket: PathBuf,
    /// The replica's size, in bytes.
    #[arg(long)]
    size: u64,
    /// The I/O engine.
    #[arg(long, value_enum, default_value_t = IoEngineArg::Best)]
    engine: IoEngineArg,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum IoEngineArg {
    Best,
    Ring,
    Threads,
    Direct,
}

#[derive(Args)]
pub(crate) struct ServeBenchVolumeArgs {
    /// The pool directory of the local replica.
    #[arg(long)]
    pool: PathBuf,
    /// The socket to create.
    #[arg(long)]
    socket: PathBuf,
    /// The volume's size, in bytes.
    #[arg(long)]
    size: u64,
    /// The writer's generation; higher than any before.
    #[arg(long)]
    generation: u64,
    /// The directory of this node's certificate, if there are others.
    #[arg(long)]
    identity: Option<PathBuf>,
    /// The address on which this node listens, and then those of the others, from node 2 on.
    #[arg(long = "node")]
    nodes: Vec<SocketAddr>,
}

#[derive(Args)]
pub(crate) struct ServeRemoteReplicaArgs {
    /// The pool's directory.
    #[arg(long)]
    pool: PathBuf,
    /// The directory of this node's certificate.
    #[arg(long)]
    identity: PathBuf,
    /// The address to listen on.
    #[arg(long)]
    node: SocketAddr,
    /// A file to create once it is reachable.
    #[arg(long)]
    ready: PathBuf,
}

/// Serves a bare replica to one client after the other.
pub(crate) async fn bare(options: ServeBareReplicaArgs) -> Result<()> {
    let kind = match options.engine {
        IoEngineArg::Best => IoEngineKind::Best,
        IoEngineArg::Ring => IoEngineKind::Ring,
        IoEngineArg::Threads => IoEngineKind::Threads,
        IoEngineArg::Direct => IoEngineKind::Direct,
    };
    let mut replica = Pool::open(&options.pool)?.open_replica(NAME, options.size, kind).await?;
    serve_clients(&mut replica, &options.socket).await
}

/// Serves a volume to one client after the other.
pub(crate) async fn mirrored(options: ServeBenchVolumeArgs) -> Result<()> {
    let registry = ReplicaRegistry::new(boot_id()?);
    let endpoint = match (&options.identity, options.nodes.first()) {
        (Some(identity), Some(address)) => Some(listen(*address, identity, &registry, None)?),
        (None, _) | (_, None) => None,
    };
    let replicas: BTreeSet<ReplicaId> = (1..=options.nodes.len().max(1) as u64).map(ReplicaId).collect();
    let size = options.size;
    let generation = Generation(options.generation);
    let connector = Arc::new(BenchReplicaConnector {
        registry: registry.clone(),
        endpoint: endpoint.clone(),
        local: replica_location(&options.pool)?,
        nodes: options.nodes,
        size,
        generation,
        set_changed: AtomicBool::new(false),
    });

    let set = watch::Sender::new(InSyncSet {
        version: 1,
        members: replicas.clone(),
        replicas: replicas.clone(),
        retiring: BTreeSet::new(),
    });
    let plan = VolumeStartParams {
        name: NAME.into(),
        size,
        generation,
        handover: None,
        authoritative_replica: LOCAL_REPLICA,
        read_preference: vec![LOCAL_REPLICA],
        limits: MirrorLimits::default(),
        resync_slots: pollux_volume::ResyncSlots::default(),
    };
    let (volume, handle) = Volume::start(plan, connector.clone(), set.subscribe()).await?;
    check_in_sync(&handle, replicas.len())?;

    let (mut drive, drive_handle) = QemuFacingDrive::empty(size);
    insert_volume(&mut drive, &drive_handle, volume).await?;
    serve_clients(&mut drive, &options.socket).await?;

    ensure!(drive.finish(FLUSH_TIMEOUT).await, "not everything is on stable storage");
    check_in_sync(&handle, replicas.len())?;
    ensure!(!connector.set_changed.load(Ordering::Acquire), "a change of the in-sync set was requested");
    drop(drive);
    registry.close().await;
    if let Some(endpoint) = endpoint {
        endpoint.close().await;
    }
    Ok(())
}

async fn insert_volume(drive: &mut QemuFacingDrive, handle: &DriveHandle, volume: Volume) -> Result<()> {
    let mut inserting = pin!(handle.insert(volume));
    let mut completions = Vec::new();
    // The drive takes the volume only when it is polled, and no NBD server polls it yet.
    let inserted = poll_fn(|cx| {
        let _ = drive.poll(cx, &mut completions);
        inserting.as_mut().poll(cx)
    });
    ensure!(inserted.await, "the drive is gone");
    Ok(())
}

/// Hosts a replica for another node's volume.
pub(crate) async fn remote_replica(options: ServeRemoteReplicaArgs) -> Result<()> {
    let registry = ReplicaRegistry::new(boot_id()?);
    let endpoint = listen(options.node, &options.identity, &registry, Some(replica_location(&options.pool)?))?;
    let mut sigterm = signal(SignalKind::terminate())?;
    fs::write(&options.ready, "")?;
    sigterm.recv().await;
    endpoint.close().await;
    registry.close().await;
    Ok(())
}

/// Binds a node's endpoint, which serves the `hosted` replica to other nodes.
fn listen(
    at: SocketAddr,
    identity: &Path,
    registry: &ReplicaRegistry,
    hosted: Option<LocalReplicaOpenParams>,
) -> Result<QuicEndpoint> {
    let service = Arc::new(BenchReplicaService { registry: registry.clone(), hosted });
    Ok(QuicEndpoint::bind(QuicEndpointOptions::new(at, NodeTlsIdentity::load(identity)?), service)?)
}

fn replica_location(pool: &Path) -> Result<LocalReplicaOpenParams> {
    Ok(LocalReplicaOpenParams {
        pool: Pool::open(pool)?,
        name: NAME.to_owned(),
        engine: IoEngineKind::default(),
        rewind: None,
    })
}

/// Serves clients until SIGTERM.
async fn serve_clients(disk: &mut impl BlockBackend, socket: &Path) -> Result<()> {
    let listener = UnixListener::bind(socket).context("cannot create the socket")?;
    let mut sigterm = signal(SignalKind::terminate())?;
    let serve_options = NbdServeOptions { name: String::new(), read_only: false };
    let stop = CancellationToken::new();
    loop {
        let (stream, _) = tokio::select! {
            accepted = listener.accept() => accepted.context("cannot accept")?,
            _ = sigterm.recv() => return Ok(()),
        };
        let mut serving = pin!(serve(stream, disk, &serve_options, &stop));
        let end = tokio::select! {
            end = &mut serving => end,
            _ = sigterm.recv() => {
                stop.cancel();
                serving.await;
                return Ok(());
            }
        };
        eprintln!("pollux-bench-volume: {end}");
    }
}

/// Every replica is in the set, is reached, and had nothing copied to it.
fn check_in_sync(handle: &VolumeHandle, count: usize) -> Result<()> {
    let status = handle.status().borrow().clone();
    ensure!(status.replicas.len() == count, "there are {} replicas of {count}", status.replicas.len());
    for replica in &status.replicas {
        let healthy = replica.healthy && replica.reachable && replica.missing_bytes == 0 && replica.copied_bytes == 0;
        ensure!(healthy, "a replica is unhealthy: {replica:?}");
    }
    Ok(())
}

/// Connects to replicas as a daemon does, but without a Raft log, since the set must not change.
struct BenchReplicaConnector {
    registry: ReplicaRegistry,
    endpoint: Option<QuicEndpoint>,
    local: LocalReplicaOpenParams,
    nodes: Vec<SocketAddr>,
    size: u64,
    generation: Generation,
    set_changed: AtomicBool,
}

impl ReplicaConnector for BenchReplicaConnector {
    fn open(&self, replica: ReplicaId) -> BoxFuture<'static, Result<ConnectedReplica, BoxError>> {
        let claim = ReplicaClaim::new(VOLUME, replica, self.generation, ME, self.size);
        if replica == LOCAL_REPLICA {
            let registry = self.registry.clone();
            let local = self.local.clone();
            return Box::pin(async move { registry.open(&claim, &local).await.map(connected).map_err(Into::into) });
        }
        let address = usize::try_from(replica.0 - 1).ok().and_then(|index| self.nodes.get(index)).copied();
        let endpoint = self.endpoint.clone();
        Box::pin(async move {
            let (endpoint, address) = endpoint.zip(address).ok_or_else(|| format!("{replica} has no address"))?;
            let to = PeerAddress { node: NodeId(replica.0), address };
            RemoteReplica::open(&endpoint, &to, &claim).await.map(connected).map_err(Into::into)
        })
    }

    fn propose_change(&self, change: InSyncSetChange) -> BoxFuture<'static, ()> {
        self.set_changed.store(true, Ordering::Release);
        eprintln!("pollux-bench-volume: {change:?}");
        // There is no log that could decide; the run is void.
        Box::pin(std::future::pending())
    }

    fn acquire_bandwidth(&self, bytes: u64) -> BoxFuture<'static, u64> {
        Box::pin(std::future::ready(bytes))
    }
}

fn connected<S: ReplicaClient + 'static>(opened: OpenedReplicaSession<S>) -> ConnectedReplica {
    let OpenedReplicaSession { client, dirty_map, boot_id, written_generation, .. } = opened;
    ConnectedReplica { client: Box::new(client), dirty_map, boot_id, written_generation, gateway: None }
}

struct BenchReplicaService {
    registry: ReplicaRegistry,
    hosted: Option<LocalReplicaOpenParams>,
}

/// Admits any cluster member; the replica's log still fences.
#[async_trait]
impl ReplicaSessionAuthorizer for BenchReplicaService {
    async fn admit(&self, _: NodeId, _: &ReplicaClaim) -> Result<Box<dyn pollux_volume::ReplicaStorage>, BoxError> {
        Ok(Box::new(self.hosted.clone().ok_or("this node hosts no replica")?))
    }
}

impl PeerRequestHandler for BenchReplicaService {
    fn allowed(&self, _: u16) -> AllowedPeerRoles {
        AllowedPeerRoles::None
    }

    fn allowed_session(&self, kind: u16) -> AllowedPeerRoles {
        if kind == REPLICA && self.hosted.is_some() { AllowedPeerRoles::Members } else { AllowedPeerRoles::None }
    }

    fn call(&self, _: VerifiedPeer, _: TrafficClass, _: u16, _: Bytes) -> BoxFuture<'_, Result<Bytes, RpcErrorReply>> {
        Box::pin(async move { Err(RpcErrorReply::new(rpc_error_codes::METHOD, "RPCs are not supported")) })
    }

    fn session(
        &self,
        peer: VerifiedPeer,
        _: u16,
        header: Bytes,
        send: SendStream,
        recv: RecvStream,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let end = pollux_volume::serve(&self.registry, self, &peer, &header, send, recv).await;
            eprintln!("pollux-bench-volume: {end}");
        })
    }

    fn join(&self, _: SocketAddr, _: JoinRequest) -> BoxFuture<'_, Result<JoinReply, RpcErrorReply>> {
        Box::pin(async move { Err(RpcErrorReply::new(rpc_error_codes::TOKEN_UNKNOWN, "joining is not supported")) })
    }
}
