//! An NFS server as the storage of a shared pool. An image is a raw file and its metadata file.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use pollux_disk::SidecarKind;
use pollux_nfs::{ForeignFile, NfsClient, NfsControl, NfsOpenRequest, NfsReplica, NfsSpace};

use super::{
    error::SharedPoolError,
    storage_client::{ForeignImage, IfMissing, ImageControl, ImageData, OpenRequest, StorageClient, TakenImage},
};
use crate::PoolCapacity;

#[async_trait]
impl StorageClient for NfsClient {
    async fn probe(&self) -> Result<PoolCapacity, SharedPoolError> {
        let space = self.probe().await?;
        self.check_directory().await?;
        let space = space.map(|NfsSpace { used, free }| PoolCapacity::of_shared_pool(used, free)).unwrap_or_default();
        // Other refusals of the marker, as by a full server, say nothing about the files that are open.
        let is_in_grace_period = self.is_in_grace_period().await.unwrap_or(false);
        Ok(PoolCapacity { is_in_grace_period, server: Some(self.server_owner().await?), ..space })
    }

    async fn set_marked(&self, is_marked: bool) -> Result<(), SharedPoolError> {
        Ok(if is_marked { self.create_marker().await } else { self.remove_marker().await }?)
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, SharedPoolError> {
        Ok(self.list(prefix).await?)
    }

    async fn inspect(&self, foreign_image: &str) -> Result<ForeignImage, SharedPoolError> {
        let ForeignFile { size, first_bytes } = self.inspect(foreign_image).await?;
        Ok(ForeignImage { size, first_bytes })
    }

    /// There is no wait for a release, since fencing leaves nothing behind on the server.
    async fn open(&self, request: OpenRequest<'_>) -> Result<TakenImage, SharedPoolError> {
        let OpenRequest { image, claim, size, if_missing, .. } = request;
        self.check_directory().await?;
        if let IfMissing::Adopt(foreign_image) = if_missing {
            self.adopt(foreign_image, image).await?;
        }
        let creates = if_missing == IfMissing::Create;
        let (data, control) = self.open(NfsOpenRequest { name: image, claim, size, creates }).await?;
        Ok(TakenImage { data: Box::new(data), control: Arc::new(control) })
    }

    async fn delete(&self, image: &str) -> Result<(), SharedPoolError> {
        Ok(self.delete(image).await?)
    }
}

impl ImageData for NfsReplica {
    fn is_lost(&self) -> bool {
        self.is_lost()
    }
}

#[async_trait]
impl ImageControl for NfsControl {
    async fn keep_alive(&self) {
        self.keep_alive().await;
    }

    async fn grow(&self, size: u64) -> Result<(), SharedPoolError> {
        Ok(self.grow(size).await?)
    }

    async fn read_sidecar(&self, sidecar: SidecarKind) -> Result<Option<Vec<u8>>, SharedPoolError> {
        Ok(self.read_sidecar(sidecar).await?)
    }

    async fn write_sidecar(&self, sidecar: SidecarKind, offset: usize, data: Bytes) -> Result<(), SharedPoolError> {
        Ok(self.write_sidecar(sidecar, offset, data).await?)
    }

    async fn replace_sidecar(&self, sidecar: SidecarKind, data: Bytes) -> Result<(), SharedPoolError> {
        Ok(self.replace_sidecar(sidecar, data).await?)
    }

    async fn remove_sidecar(&self, sidecar: SidecarKind) -> Result<(), SharedPoolError> {
        Ok(self.remove_sidecar(sidecar).await?)
    }

    async fn release(&self) -> Result<(), SharedPoolError> {
        Ok(self.release().await?)
    }

    fn abort(&self) {
        self.abort();
    }
}
