//! Proves on a real pool that a former gateway cannot write (safety rule 39), and other checks before the log changes.
//!
//! ```text
//!   this host:   create an image, open it ---------------------> write: refused --> read, delete
//!   another:                              '--> take over, write --'
//! ```

use std::sync::Arc;

use bytes::Bytes;
use pollux_disk::{BLOCK_BYTES, DiskOp, ReadSegment, SidecarKind, perform};
use pollux_gateway::GatewayClaim;
use pollux_nfs::NfsError;
use pollux_state::{
    id::{Generation, NodeId},
    shared_pool::SharedStorage,
};

use super::{
    error::SharedPoolError,
    image_names::{image_prefix, parse_image_name},
    storage_client::{ForeignImage, IfMissing, OpenRequest, StorageClient, TakenImage},
};
use crate::NodeStorage;

const IMAGE_BYTES: u64 = 1 << 20;
const FIRST: u8 = b'1';
const SUCCESSOR: u8 = b'2';

/// One host's part in the test.
pub struct FenceTest {
    me: NodeId,
    client: Arc<dyn StorageClient>,
    image: String,
    /// As its first gateway, which does not learn that another host takes it over.
    first: Option<TakenImage>,
}

impl NodeStorage {
    /// The test of this storage. No step has been taken yet.
    #[must_use]
    pub fn fence_test(&self, storage: &SharedStorage) -> FenceTest {
        // Each attempt has a new tag, or stores its key under a new name, so no two tests share an image.
        let attempt = storage.as_ceph().map_or(0, |ceph| ceph.key.0);
        let image = format!("{}fence-test-{attempt:x}", image_prefix(storage));
        FenceTest { me: self.inner.me.node, client: self.inner.shared_clients.get(storage), image, first: None }
    }

    /// Marks storage as that of a new pool, or removes the mark. Only NFS needs one.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn set_pool_marked(&self, storage: &SharedStorage, is_marked: bool) -> Result<(), SharedPoolError> {
        self.inner.shared_clients.get(storage).set_marked(is_marked).await
    }

    /// True if the storage has any of this pool's images, so that it is the one in which they were created.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn has_own_images(&self, storage: &SharedStorage) -> Result<bool, SharedPoolError> {
        let images = self.inner.shared_clients.get(storage).list(&image_prefix(storage)).await?;
        Ok(images.iter().any(|image| parse_image_name(storage, image).is_some()))
    }

    /// Checks that another program's image can be adopted, and is not in use.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn inspect_foreign_image(
        &self,
        storage: &SharedStorage,
        image: &str,
    ) -> Result<ForeignImage, SharedPoolError> {
        self.inner.shared_clients.get(storage).inspect(image).await
    }
}

impl FenceTest {
    /// Creates the test's image, and opens it. Call [`Self::end`] whatever the result.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn begin(&mut self) -> Result<(), SharedPoolError> {
        self.first = Some(self.open(1, IfMissing::Create).await?);
        Ok(())
    }

    /// The part of the other host.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn take_over(mut self) -> Result<(), SharedPoolError> {
        let TakenImage { mut data, control } = match self.open(2, IfMissing::Fail).await {
            // The server takes the two hosts for different clients.
            Err(SharedPoolError::Nfs(NfsError::InUse(_))) => return Err(SharedPoolError::FenceFailed),
            opened => opened?,
        };
        perform(&mut data, write_of(SUCCESSOR)).await.map_err(SharedPoolError::Io)?;
        control.replace_sidecar(SidecarKind::ActivityLog, vec![SUCCESSOR].into()).await?;
        control.release().await
    }

    /// Writes after the other host's takeover, and checks that nothing of it has arrived.
    ///
    /// # Errors
    /// [`SharedPoolError::FenceFailed`], or any other if the test could not be carried out.
    pub async fn write_late(&mut self) -> Result<(), SharedPoolError> {
        let TakenImage { mut data, control } = self.first.take().ok_or(SharedPoolError::NotGateway)?;
        // librbd may refuse a write to the image by itself. A write to a sidecar shows what the servers do.
        let sidecar_write = control.replace_sidecar(SidecarKind::ActivityLog, vec![FIRST].into()).await;
        let image_write = perform(&mut data, write_of(FIRST)).await;
        control.abort();
        if sidecar_write.is_ok() || image_write.is_ok() {
            return Err(SharedPoolError::FenceFailed);
        }

        let TakenImage { mut data, control } = self.open(3, IfMissing::Fail).await?;
        let block = pollux_disk::read(&mut data, 0, BLOCK_BYTES).await.map_err(SharedPoolError::Io)?;
        let sidecar = control.read_sidecar(SidecarKind::ActivityLog).await?;
        control.release().await?;
        let is_unchanged = ReadSegment::concat(&block) == block_of(SUCCESSOR) && sidecar == Some(vec![SUCCESSOR]);
        if is_unchanged { Ok(()) } else { Err(SharedPoolError::FenceFailed) }
    }

    /// Deletes the test's image, if it exists.
    ///
    /// # Errors
    /// See [`SharedPoolError`].
    pub async fn end(mut self) -> Result<(), SharedPoolError> {
        if let Some(first) = self.first.take() {
            // The user may lack the right to fence, without which nobody could delete an image that is still held.
            let _ = first.control.release().await;
        }
        self.client.delete(&self.image).await
    }

    async fn open(&mut self, generation: u64, if_missing: IfMissing<'_>) -> Result<TakenImage, SharedPoolError> {
        let claim = GatewayClaim { generation: Generation(generation), node: self.me };
        let request = OpenRequest { image: &self.image, claim, size: IMAGE_BYTES, if_missing, expects_release: false };
        self.client.open(request).await
    }
}

fn block_of(byte: u8) -> Bytes {
    vec![byte; BLOCK_BYTES as usize].into()
}

fn write_of(byte: u8) -> DiskOp {
    DiskOp::Write { offset: 0, data: block_of(byte), durable: true }
}
