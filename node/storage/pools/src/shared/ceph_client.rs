//! Starts workers for a shared pool, and names its images.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use pollux_gateway::GatewayClaim;
use pollux_rbd::{CephAccess, CephKey, RbdError, RbdWorker};
use pollux_state::{
    backup::SecretsId,
    id::{ReplicaId, VolumeId},
    notifications::Secret,
    shared_pool::CephPool,
};
use tokio::{process::Command, time::Instant};

use crate::{parse_replica_name, replica_name};

/// The argument that makes `pollux` a worker for one RBD image.
pub const RBD_WORKER_ARGUMENT: &str = "--rbd-worker";
/// The longest wait for a gateway that is expected to release an image.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The keys of the shared pools, which the hosts keep outside the log.
#[async_trait]
pub trait PoolKeySource: Send + Sync {
    /// `None`: no reachable host has it.
    async fn key(&self, id: SecretsId) -> Option<Secret>;
}

/// The reason why this host cannot use a shared pool, or a replica in it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SharedPoolError {
    #[error("no reachable host has the key of the Ceph user")]
    NoKey,
    #[error("Ceph has not responded for {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("this node is not its gateway")]
    NotGateway,
    #[error("Ceph has accepted a write from a host that was fenced")]
    FenceFailed,
    #[error("{}", pollux_wire::rpc_error_codes::error_chain(.0))]
    Io(pollux_disk::DiskError),
    #[error(transparent)]
    Rbd(#[from] RbdError),
}

pub(crate) struct CephClient {
    /// This build of `pollux`.
    program: PathBuf,
    keys: Arc<dyn PoolKeySource>,
    /// The hosts delete a key with its pool, whose last images are yet to be deleted then.
    known_keys: Mutex<BTreeMap<SecretsId, Secret>>,
}

impl CephClient {
    pub(crate) fn new(program: PathBuf, keys: Arc<dyn PoolKeySource>) -> Self {
        Self { program, keys, known_keys: Mutex::default() }
    }

    async fn key(&self, id: SecretsId) -> Option<Secret> {
        if let Some(known) = self.known_keys.lock().get(&id) {
            return Some(known.clone());
        }
        let key = self.keys.key(id).await?;
        self.known_keys.lock().insert(id, key.clone());
        Some(key)
    }

    pub(super) async fn connect(&self, ceph: &CephPool) -> Result<RbdWorker, SharedPoolError> {
        let Secret(key) = self.key(ceph.key).await.ok_or(SharedPoolError::NoKey)?;
        let access = CephAccess {
            monitors: ceph.monitors.clone(),
            user: ceph.user.clone(),
            key: CephKey(key),
            pool: ceph.pool.clone(),
            namespace: ceph.namespace.clone(),
        };
        let mut command = Command::new(&self.program);
        // In a group of its own, a Ctrl-C in the daemon's terminal does not end it before it has released its image.
        command.arg0("pollux").arg(RBD_WORKER_ARGUMENT).process_group(0);
        Ok(RbdWorker::start(command, access).await?)
    }
}

/// Gives the gateway before `successor` a moment to release an image. Safety does not depend on that.
pub(super) async fn wait_for_release(worker: &RbdWorker, image: &str, successor: GatewayClaim) -> Result<(), RbdError> {
    let until = Instant::now() + RELEASE_TIMEOUT;
    // A holder with the same claim is a worker that has died.
    while worker.holder(image).await?.is_some_and(|holder| holder.generation < successor.generation)
        && Instant::now() < until
    {
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The start of the names of this cluster's images.
pub(super) fn image_prefix(ceph: &CephPool) -> String {
    format!("pollux-{:08x}-", ceph.image_tag)
}

pub(super) fn image_name(ceph: &CephPool, volume: VolumeId, replica: ReplicaId) -> String {
    image_prefix(ceph) + &replica_name(volume, replica)
}

/// The replica in an image; `None` if that is not one of this cluster's.
pub(super) fn parse_image_name(ceph: &CephPool, image: &str) -> Option<ReplicaId> {
    parse_replica_name(image.strip_prefix(&image_prefix(ceph))?)
}
