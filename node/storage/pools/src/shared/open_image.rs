//! An image of which this node is the gateway, as the storage of a replica.
//!
//! It outlasts sessions, so that a guest's migration needs no takeover. Each session borrows its data.

use std::{
    io,
    sync::Arc,
    task::{Context, Poll},
};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use pollux_disk::{BlockBackend, DiskOp, DiskOpCompletion, DiskOpTag, SidecarKind};
use pollux_state::id::Generation;
use pollux_volume::{OpenReplica, ReplicaClaim, ReplicaSidecars, ReplicaStorage, SessionRefusal, SidecarError};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    error::SharedPoolError,
    storage_client::{ImageControl, ImageData, TakenImage},
};

/// Every write is durable when it completes, so no change of gateway and no reboot loses one (safety rule 12).
const BOOT_ID: &str = "shared";

/// Clones share the image.
#[derive(Debug, Clone)]
pub(super) struct OpenImage {
    /// That of this node as its gateway.
    pub(super) generation: Generation,
    /// See [`ReplicaStorage::rewind`].
    pub(super) rewind: Option<Generation>,
    pub(super) control: Arc<dyn ImageControl>,
    /// `None` while it is lent.
    data: Arc<Mutex<Option<Box<dyn ImageData>>>>,
    /// Cancelled once it is of no more use, and has to be taken over again.
    pub(super) lost: CancellationToken,
}

/// The data of an image, until it is dropped.
struct LentData {
    data: Option<Box<dyn ImageData>>,
    in_flight: usize,
    image: OpenImage,
}

impl OpenImage {
    pub(super) fn new(generation: Generation, TakenImage { data, control }: TakenImage) -> Self {
        Self {
            generation,
            rewind: None,
            control,
            data: Arc::new(Mutex::new(Some(data))),
            lost: CancellationToken::new(),
        }
    }

    fn sidecar_error(&self, error: SharedPoolError) -> SidecarError {
        if error.is_pool_full() {
            return SidecarError::Full(io::Error::other(error));
        }
        self.lost.cancel();
        SidecarError::Interrupted(io::Error::other(error))
    }
}

#[async_trait]
impl ReplicaStorage for OpenImage {
    async fn open(&self, claim: &ReplicaClaim) -> Result<OpenReplica, SessionRefusal> {
        let unavailable = |why: &str| SessionRefusal::Unavailable { replica: claim.replica, why: why.to_owned() };
        let data = self.data.lock().take().ok_or_else(|| unavailable("its gateway is still closing it"))?;
        let mut data = LentData { data: Some(data), in_flight: 0, image: self.clone() };
        if data.refresh_size() < claim.size {
            return Err(unavailable("its image has not grown yet"));
        }
        Ok(OpenReplica { data: Box::new(data), sidecars: Arc::new(self.clone()) })
    }

    fn boot_id(&self, _host_boot_id: &str) -> String {
        BOOT_ID.to_owned()
    }

    fn rewind(&self) -> Option<Generation> {
        self.rewind
    }

    fn gateway_generation(&self) -> Option<Generation> {
        Some(self.generation)
    }
}

#[async_trait]
impl ReplicaSidecars for OpenImage {
    /// The storage's client has a limit of its own.
    async fn read(&self, sidecar: SidecarKind, _bytes_max: u64) -> Result<Option<Vec<u8>>, SidecarError> {
        // A writer may give up the session that this is for. Abandoning the request would lose the image.
        let control = self.control.clone();
        let reading = TaskTracker::new().spawn(async move { control.read_sidecar(sidecar).await });
        let content = reading.await.map_err(|error| SidecarError::Interrupted(error.into()))?;
        content.map_err(|error| self.sidecar_error(error))
    }

    async fn write_log(&self, offset: usize, bytes: Bytes, _sync: bool) -> Result<(), SidecarError> {
        let log = SidecarKind::ActivityLog;
        self.control.write_sidecar(log, offset, bytes).await.map_err(|error| self.sidecar_error(error))
    }

    async fn replace(&self, sidecar: SidecarKind, bytes: Bytes) -> Result<(), SidecarError> {
        self.control.replace_sidecar(sidecar, bytes).await.map_err(|error| self.sidecar_error(error))
    }

    async fn remove(&self, sidecar: SidecarKind) -> Result<(), SidecarError> {
        self.control.remove_sidecar(sidecar).await.map_err(|error| self.sidecar_error(error))
    }

    /// Shared storage loses no write silently, so the only cause is a damaged log, which the next session finds again.
    async fn mark_failed(&self, _reason: String) -> Result<(), SidecarError> {
        Ok(())
    }
}

impl LentData {
    fn data(&mut self) -> &mut dyn ImageData {
        self.data.as_deref_mut().expect("it is returned only when dropped")
    }
}

impl BlockBackend for LentData {
    fn size(&self) -> u64 {
        self.data.as_ref().map_or(0, |data| data.size())
    }

    fn refresh_size(&mut self) -> u64 {
        self.data().refresh_size()
    }

    fn fast_zeroes(&self) -> bool {
        self.data.as_ref().is_some_and(|data| data.fast_zeroes())
    }

    fn submit(&mut self, tag: DiskOpTag, operation: DiskOp) {
        self.in_flight += 1;
        self.data().submit(tag, operation);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<DiskOpCompletion>) -> Poll<()> {
        let before = done.len();
        let polled = self.data().poll(cx, done);
        self.in_flight -= done.len() - before;
        if self.data().is_lost() {
            self.image.lost.cancel();
        }
        polled
    }
}

impl Drop for LentData {
    fn drop(&mut self) {
        // A request that is still in flight could land after those of the next session (safety rule 4).
        if self.in_flight > 0 || self.data().is_lost() {
            self.image.lost.cancel();
        } else {
            *self.image.data.lock() = self.data.take();
        }
    }
}
