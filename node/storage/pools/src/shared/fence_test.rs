//! Proves on a real pool that a former gateway cannot write (safety rule 39).
//!
//! ```text
//!   this host:   create an image, open it ---------------------> write: refused --> read, delete
//!   another:                              '--> take over, write --'
//! ```

use bytes::Bytes;
use pollux_disk::{BLOCK_BYTES, DiskOp, ReadSegment, perform};
use pollux_gateway::GatewayClaim;
use pollux_rbd::{RbdControl, RbdError, RbdReplica, Sidecar};
use pollux_state::{id::Generation, shared_pool::CephPool};

use super::ceph_client::{SharedPoolError, image_prefix, parse_image_name};
use crate::NodeStorage;

const IMAGE_BYTES: u64 = 1 << 20;
const FIRST: u8 = b'1';
const SUCCESSOR: u8 = b'2';

/// The first gateway of the test's image, which does not learn that another host takes it over.
pub struct FenceTest {
    storage: NodeStorage,
    ceph: CephPool,
    data: RbdReplica,
    control: RbdControl,
}

impl NodeStorage {
    /// Creates the test's image, and opens it. Call [`Self::end_fence_test`] whatever the result.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn begin_fence_test(&self, ceph: &CephPool) -> Result<FenceTest, SharedPoolError> {
        let worker = self.inner.ceph.connect(ceph).await?;
        worker.create(&test_image(ceph), IMAGE_BYTES).await?;
        let (data, control) = worker.open(&test_image(ceph), self.test_claim(1)).await?;
        Ok(FenceTest { storage: self.clone(), ceph: ceph.clone(), data, control })
    }

    /// True if the pool has any of this cluster's images, so that it is the one in which they were created.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn has_own_images(&self, ceph: &CephPool) -> Result<bool, SharedPoolError> {
        let images = self.inner.ceph.connect(ceph).await?.list().await?;
        Ok(images.iter().any(|image| parse_image_name(ceph, image).is_some()))
    }

    /// The part of the other host.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn take_over_fence_test(&self, ceph: &CephPool) -> Result<(), SharedPoolError> {
        let (mut data, control) = self.open_test_image(ceph, 2).await?;
        perform(&mut data, write_of(SUCCESSOR)).await.map_err(SharedPoolError::Io)?;
        control.replace_sidecar(Sidecar::ActivityLog, &[SUCCESSOR]).await?;
        Ok(control.release().await?)
    }

    /// Deletes the test's image, if it exists.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn end_fence_test(&self, ceph: &CephPool) -> Result<(), SharedPoolError> {
        match self.delete_image(ceph, &test_image(ceph)).await {
            Err(SharedPoolError::Rbd(RbdError::NoSuchImage)) => Ok(()),
            deleted => deleted,
        }
    }

    async fn open_test_image(
        &self,
        ceph: &CephPool,
        generation: u64,
    ) -> Result<(RbdReplica, RbdControl), SharedPoolError> {
        let worker = self.inner.ceph.connect(ceph).await?;
        Ok(worker.open(&test_image(ceph), self.test_claim(generation)).await?)
    }

    fn test_claim(&self, generation: u64) -> GatewayClaim {
        GatewayClaim { generation: Generation(generation), node: self.inner.me.node }
    }
}

impl FenceTest {
    /// Releases the image, after the other host has failed to take it over.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn abandon(self) -> Result<(), SharedPoolError> {
        Ok(self.control.release().await?)
    }

    /// Writes after the other host's takeover, and checks that nothing of it has arrived.
    ///
    /// # Errors
    /// [`SharedPoolError::FenceFailed`], or any other if the test could not be carried out.
    pub async fn write_late(mut self) -> Result<(), SharedPoolError> {
        // librbd may refuse a write to the image by itself. A write to a plain object shows what the OSDs do.
        let object_write = self.control.replace_sidecar(Sidecar::ActivityLog, &[FIRST]).await;
        let image_write = perform(&mut self.data, write_of(FIRST)).await;
        self.control.kill();
        if object_write.is_ok() || image_write.is_ok() {
            return Err(SharedPoolError::FenceFailed);
        }

        let (mut data, control) = self.storage.open_test_image(&self.ceph, 3).await?;
        let block = pollux_disk::read(&mut data, 0, BLOCK_BYTES).await.map_err(SharedPoolError::Io)?;
        let object = control.read_sidecar(Sidecar::ActivityLog).await?;
        control.release().await?;
        let is_unchanged = ReadSegment::concat(&block) == block_of(SUCCESSOR) && object == Some(vec![SUCCESSOR]);
        if is_unchanged { Ok(()) } else { Err(SharedPoolError::FenceFailed) }
    }
}

/// Each attempt stores its key under a new name, so no two tests share an image.
fn test_image(ceph: &CephPool) -> String {
    format!("{}fence-test-{:016x}", image_prefix(ceph), ceph.key.0)
}

fn block_of(byte: u8) -> Bytes {
    vec![byte; BLOCK_BYTES as usize].into()
}

fn write_of(byte: u8) -> DiskOp {
    DiskOp::Write { offset: 0, data: block_of(byte), durable: true }
}
