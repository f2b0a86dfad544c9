//! Ceph as the storage of a shared pool. Each open image has a worker process.

use std::{path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use pollux_disk::{BlockBackend as _, DiskOp, SidecarKind};
use pollux_gateway::GatewayClaim;
use pollux_rbd::{CephAccess, CephKey, CephPoolSpace, RbdControl, RbdError, RbdReplica, RbdWorker};
use pollux_state::{
    backup::SecretsId,
    id::{Generation, NodeId},
    notifications::Secret,
    shared_pool::CephPool,
};
use tokio::{process::Command, sync::OnceCell, time::Instant};

use super::{
    error::SharedPoolError,
    storage_client::{ForeignImage, IfMissing, ImageControl, ImageData, OpenRequest, StorageClient, TakenImage},
};
use crate::PoolCapacity;

/// The argument that makes `pollux` a worker for one RBD image.
pub const RBD_WORKER_ARGUMENT: &str = "--rbd-worker";
/// The longest wait for a gateway that is expected to release an image.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// It supersedes every gateway for good. All hosts use the same, so that one can finish what another has begun.
const DELETION_CLAIM: GatewayClaim = GatewayClaim { generation: Generation(u64::MAX), node: NodeId(0) };

/// The keys of the shared pools, which the hosts keep outside the log.
#[async_trait]
pub trait PoolKeySource: Send + Sync {
    /// `None`: no reachable host has it.
    async fn key(&self, id: SecretsId) -> Option<Secret>;
}

pub(super) struct CephClient {
    pool: CephPool,
    /// This build of `pollux`.
    program: PathBuf,
    keys: Arc<dyn PoolKeySource>,
    /// The hosts delete a key with its pool, whose last images are yet to be deleted then.
    key: OnceCell<Secret>,
    is_unfenced: bool,
    /// The worker of the last probe. A takeover that uses it spares a waiting guest the time for connecting.
    idle_worker: Mutex<Option<RbdWorker>>,
}

impl CephClient {
    pub(super) fn new(pool: CephPool, program: PathBuf, keys: Arc<dyn PoolKeySource>, is_unfenced: bool) -> Self {
        Self { pool, program, keys, key: OnceCell::new(), is_unfenced, idle_worker: Mutex::default() }
    }

    async fn worker(&self) -> Result<RbdWorker, SharedPoolError> {
        let idle = self.idle_worker.lock().take();
        if let Some(worker) = idle {
            return Ok(worker);
        }

        let fetch_key = || async { self.keys.key(self.pool.key).await.ok_or(SharedPoolError::NoKey) };
        let Secret(key) = self.key.get_or_try_init(fetch_key).await?;
        let access = CephAccess {
            monitors: self.pool.monitors.clone(),
            user: self.pool.user.clone(),
            key: CephKey(key.clone()),
            pool: self.pool.pool.clone(),
            namespace: self.pool.namespace.clone(),
            is_unfenced: self.is_unfenced,
        };
        let mut command = Command::new(&self.program);
        // In a group of its own, a Ctrl-C in the daemon's terminal does not end it before it has released its image.
        command.arg0("pollux").arg(RBD_WORKER_ARGUMENT).process_group(0);
        Ok(RbdWorker::start(command, access).await?)
    }

    /// Call this only for a worker that has just had a response.
    fn keep_worker(&self, worker: RbdWorker) {
        *self.idle_worker.lock() = Some(worker);
    }

    async fn delete_existing(&self, image: &str) -> Result<(), SharedPoolError> {
        let worker = self.worker().await?;
        wait_for_release(&worker, image, DELETION_CLAIM).await?;
        let (_, control) = worker.open(image, DELETION_CLAIM).await?;
        let Err(error) = control.delete().await else { return Ok(()) };

        // Ceph needs space to delete an image, but none to discard its data.
        if error.is_pool_full() {
            let (mut data, control) = self.worker().await?.open(image, DELETION_CLAIM).await?;
            let everything = DiskOp::Trim { offset: 0, bytes: data.size(), durable: true };
            if let Err(error) = pollux_disk::perform(&mut data, everything).await {
                tracing::warn!(image, %error, "cannot discard the data of a removed replica");
            }
            control.release().await?;
        }
        Err(error.into())
    }
}

#[async_trait]
impl StorageClient for CephClient {
    async fn probe(&self) -> Result<PoolCapacity, SharedPoolError> {
        let worker = self.worker().await?;
        let space = worker.probe().await?;
        self.keep_worker(worker);
        Ok(space.map(|CephPoolSpace { stored, free }| PoolCapacity::of_shared_pool(stored, free)).unwrap_or_default())
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, SharedPoolError> {
        let worker = self.worker().await?;
        let mut images = worker.list().await?;
        self.keep_worker(worker);
        images.retain(|image| image.starts_with(prefix));
        Ok(images)
    }

    async fn inspect(&self, foreign_image: &str) -> Result<ForeignImage, SharedPoolError> {
        let (size, first_bytes) = self.worker().await?.inspect(foreign_image).await?;
        Ok(ForeignImage { size, first_bytes })
    }

    async fn open(&self, request: OpenRequest<'_>) -> Result<TakenImage, SharedPoolError> {
        let OpenRequest { image, claim, size, if_missing, expects_release } = request;
        let worker = self.worker().await?;
        match if_missing {
            IfMissing::Fail => {}
            IfMissing::Create => match worker.create(image, size).await {
                // An earlier attempt ended before it could report that.
                Ok(()) | Err(RbdError::ImageExists) => {}
                Err(error) => return Err(error.into()),
            },
            IfMissing::Adopt(foreign_image) => worker.adopt(foreign_image, image).await?,
        }
        if expects_release {
            wait_for_release(&worker, image, claim).await?;
        }

        let (data, control) = worker.open(image, claim).await?;
        if let Err(error) = control.grow(size).await {
            // If this fails too, the next attempt fences the worker.
            let _ = control.release().await;
            return Err(error.into());
        }
        Ok(TakenImage { data: Box::new(data), control: Arc::new(control) })
    }

    async fn delete(&self, image: &str) -> Result<(), SharedPoolError> {
        match self.delete_existing(image).await {
            Err(error) if error.is_missing() => Ok(()),
            deleted => deleted,
        }
    }
}

/// Gives the gateway before `successor` a moment to release an image, which saves an entry in Ceph's blocklist.
async fn wait_for_release(worker: &RbdWorker, image: &str, successor: GatewayClaim) -> Result<(), RbdError> {
    let until = Instant::now() + RELEASE_TIMEOUT;
    // A holder with the same claim is a worker that has died.
    while worker.holder(image).await?.is_some_and(|holder| holder.generation < successor.generation)
        && Instant::now() < until
    {
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
    Ok(())
}

impl ImageData for RbdReplica {
    fn is_lost(&self) -> bool {
        self.is_lost()
    }
}

#[async_trait]
impl ImageControl for RbdControl {
    /// librbd does that by itself. The loss of a worker shows at the next request.
    async fn keep_alive(&self) {
        std::future::pending().await
    }

    async fn grow(&self, size: u64) -> Result<(), SharedPoolError> {
        Ok(self.grow(size).await?)
    }

    async fn read_sidecar(&self, sidecar: SidecarKind) -> Result<Option<Vec<u8>>, SharedPoolError> {
        Ok(self.read_sidecar(sidecar).await?)
    }

    async fn write_sidecar(&self, sidecar: SidecarKind, offset: usize, data: Bytes) -> Result<(), SharedPoolError> {
        Ok(self.write_sidecar(sidecar, offset, &data).await?)
    }

    async fn replace_sidecar(&self, sidecar: SidecarKind, data: Bytes) -> Result<(), SharedPoolError> {
        Ok(self.replace_sidecar(sidecar, &data).await?)
    }

    async fn remove_sidecar(&self, sidecar: SidecarKind) -> Result<(), SharedPoolError> {
        Ok(self.remove_sidecar(sidecar).await?)
    }

    async fn release(&self) -> Result<(), SharedPoolError> {
        Ok(self.clone().release().await?)
    }

    fn abort(&self) {
        self.kill();
    }
}
