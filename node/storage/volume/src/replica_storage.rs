//! The interface to the storage of a replica that this node serves: a directory in a local pool, or shared storage of
//! which this node is the gateway.

use std::{fmt, io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use pollux_disk::{BlockBackend, SidecarKind};
use pollux_wire::{
    id::{Generation, NodeId},
    rpc_error_codes::BoxError,
};

use crate::{session_claim::ReplicaClaim, session_refusal::SessionRefusal};

/// The way to one replica, which [`crate::ReplicaRegistry`] opens as needed.
#[async_trait]
pub trait ReplicaStorage: Send + Sync {
    /// Opens the replica. It is open once at most.
    async fn open(&self, claim: &ReplicaClaim) -> Result<OpenReplica, SessionRefusal>;

    /// A text that changes whenever the storage may have lost writes that were not flushed (safety rule 12).
    fn boot_id(&self, host_boot_id: &str) -> String;

    /// The generation of the undo journal that the log has committed for it, if any. Other journals are discarded.
    fn rewind(&self) -> Option<Generation>;

    /// The generation of this node as its gateway. If that changes, another node may have served it meanwhile.
    fn gateway_generation(&self) -> Option<Generation> {
        None
    }
}

/// Admits sessions of other nodes. The daemon implements this, since it knows the replicated state.
#[async_trait]
pub trait ReplicaSessionAuthorizer: Send + Sync {
    /// Returns the replica's storage, or the reason why `from` may not open it. `claim.owner.node` is `from`.
    async fn admit(&self, from: NodeId, claim: &ReplicaClaim) -> Result<Box<dyn ReplicaStorage>, BoxError>;
}

/// The parts of an open replica. It is closed when both are dropped.
pub struct OpenReplica {
    pub data: Box<dyn BlockBackend>,
    pub sidecars: Arc<dyn ReplicaSidecars>,
}

/// The small files beside a replica's data.
#[async_trait]
pub trait ReplicaSidecars: fmt::Debug + Send + Sync {
    /// The whole content of a sidecar; `None` if it does not exist. One of more than `bytes_max` bytes is refused.
    async fn read(&self, sidecar: SidecarKind, bytes_max: u64) -> Result<Option<Vec<u8>>, SidecarError>;

    /// Overwrites a part of the activity log, which has been read before. With `sync`, this write and all earlier ones
    /// are on stable storage afterwards.
    async fn write_log(&self, offset: usize, bytes: Bytes, sync: bool) -> Result<(), SidecarError>;

    /// Creates or replaces a sidecar durably. After a crash, either the old or the new one is complete.
    async fn replace(&self, sidecar: SidecarKind, bytes: Bytes) -> Result<(), SidecarError>;

    /// Removes a sidecar durably.
    async fn remove(&self, sidecar: SidecarKind) -> Result<(), SidecarError>;

    /// Records that the replica must not be used again.
    async fn mark_failed(&self, reason: String) -> Result<(), SidecarError>;
}

/// The reason why a sidecar was not read or written.
#[derive(Debug, thiserror::Error)]
pub enum SidecarError {
    /// There is no space. The earlier content is intact.
    #[error(transparent)]
    Full(io::Error),
    /// The storage has failed, and the content is unknown.
    #[error(transparent)]
    Failed(io::Error),
    /// The outcome is unknown, as after a crash of the daemon. The replica is sound, and has to be opened again.
    #[error(transparent)]
    Interrupted(io::Error),
}
