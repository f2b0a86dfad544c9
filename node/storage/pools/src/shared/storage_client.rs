//! The interface that each kind of shared storage implements. An *image* is a replica there, with its sidecars.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_disk::{BlockBackend, SidecarKind};
use pollux_gateway::GatewayClaim;

use super::error::SharedPoolError;
use crate::PoolCapacity;

/// This host's client for one pool. While the storage is down, its requests may wait for good.
#[async_trait]
pub(super) trait StorageClient: Send + Sync {
    /// Waits for a response, and returns the pool's space; all zeros if the storage does not report it.
    async fn probe(&self) -> Result<PoolCapacity, SharedPoolError>;

    /// Marks the storage as this pool's, or removes the mark, if another could come to be in its place.
    async fn set_marked(&self, _is_marked: bool) -> Result<(), SharedPoolError> {
        Ok(())
    }

    /// The images whose names begin with `prefix`.
    async fn list(&self, prefix: &str) -> Result<Vec<String>, SharedPoolError>;

    /// Checks that another program's image can be adopted, and is not in use.
    async fn inspect(&self, foreign_image: &str) -> Result<ForeignImage, SharedPoolError>;

    /// Becomes the gateway of an image. No earlier gateway can change what is read or written from here on.
    async fn open(&self, request: OpenRequest<'_>) -> Result<TakenImage, SharedPoolError>;

    /// Deletes an image, if it exists, whoever has it open.
    async fn delete(&self, image: &str) -> Result<(), SharedPoolError>;
}

/// An image of another program.
#[derive(Debug)]
pub struct ForeignImage {
    /// In bytes.
    pub size: u64,
    /// Enough of its content to tell its format.
    pub first_bytes: Vec<u8>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct OpenRequest<'a> {
    pub(super) image: &'a str,
    pub(super) claim: GatewayClaim,
    /// A smaller image is grown to this size, in bytes.
    pub(super) size: u64,
    pub(super) if_missing: IfMissing<'a>,
    /// True if the previous gateway is about to release the image.
    pub(super) expects_release: bool,
}

/// The source of an image that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IfMissing<'a> {
    Fail,
    Create,
    /// This image of another program is renamed.
    Adopt(&'a str),
}

/// An image of which this node is the gateway. Whatever goes wrong with it, the remedy is to open it again.
pub(super) struct TakenImage {
    pub(super) data: Box<dyn ImageData>,
    pub(super) control: Arc<dyn ImageControl>,
}

/// Every change is durable when it completes.
pub(super) trait ImageData: BlockBackend + fmt::Debug {
    /// True once all operations fail. Those in flight may still take effect, until the image is opened again.
    fn is_lost(&self) -> bool;
}

/// The requests other than reads and writes. Dropping the future of one makes the image unusable.
#[async_trait]
pub(super) trait ImageControl: fmt::Debug + Send + Sync {
    /// Poll this while the image is open. It may return once that has been lost.
    async fn keep_alive(&self);

    /// Extends the image to at least `size` bytes.
    async fn grow(&self, size: u64) -> Result<(), SharedPoolError>;

    /// `None` if it does not exist.
    async fn read_sidecar(&self, sidecar: SidecarKind) -> Result<Option<Vec<u8>>, SharedPoolError>;

    /// Overwrites a part of a sidecar. A crash may tear the write.
    async fn write_sidecar(&self, sidecar: SidecarKind, offset: usize, data: Bytes) -> Result<(), SharedPoolError>;

    /// After a crash, either the old or the new one is complete.
    async fn replace_sidecar(&self, sidecar: SidecarKind, data: Bytes) -> Result<(), SharedPoolError>;

    async fn remove_sidecar(&self, sidecar: SidecarKind) -> Result<(), SharedPoolError>;

    /// Closes the image. The next gateway is safe without that.
    async fn release(&self) -> Result<(), SharedPoolError>;

    /// Makes all requests fail, also those that wait for the storage.
    fn abort(&self);
}
