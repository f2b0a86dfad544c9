//! Types for opening a replica session: the writer's claim, the replica's location, and the session's initial state.

use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use pollux_disk::{IoEngineKind, Pool};
use pollux_mirror::ReplicaDirtyBitmaps;
use pollux_wire::{
    id::{Generation, NodeId, Owner, ReplicaId, VolumeId},
    rpc_error_codes::BoxError,
};
use serde::{Deserialize, Serialize};

/// Numbers the sessions of one daemon incarnation. Within a generation, the later one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaSessionId(pub u64);

/// A writer's request to open a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaClaim {
    pub volume: VolumeId,
    pub replica: ReplicaId,
    /// The volume's generation, which is its fencing token.
    pub generation: Generation,
    /// The incarnation that may write.
    pub owner: Owner,
    /// The owner's session.
    pub session: ReplicaSessionId,
    /// The volume's size, in bytes.
    pub size: u64,
}

impl ReplicaClaim {
    /// A claim by a new session, newer than all earlier ones of this process.
    #[must_use]
    pub fn new(volume: VolumeId, replica: ReplicaId, generation: Generation, owner: Owner, size: u64) -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let session = ReplicaSessionId(LAST.fetch_add(1, Ordering::Relaxed) + 1);
        Self { volume, replica, generation, owner, session, size }
    }
}

/// The location of a local replica, and how to open it.
#[derive(Debug, Clone)]
pub struct LocalReplicaOpenParams {
    pub pool: Pool,
    /// Its name in the pool.
    pub name: String,
    /// The I/O engine.
    pub engine: IoEngineKind,
    /// The generation of the undo journal that the log has committed for it, if any. Other journals are discarded.
    pub rewind: Option<Generation>,
}

/// A new session with a replica.
#[derive(Debug)]
pub struct OpenedReplicaSession<S> {
    /// The replica.
    pub client: S,
    /// The dirty map from its activity log.
    pub dirty_map: ReplicaDirtyBitmaps,
    /// The boot id of its host, extended after each failure of its pool. If it differs from the last one, the replica
    /// has lost every write that was not on stable storage.
    pub boot_id: String,
    /// The highest generation under which a guest may have written to it. `None`: its node runs an older version, which
    /// does not say.
    pub written_generation: Option<Generation>,
}

/// Admits sessions of other nodes. The daemon implements this, since it knows the replicated state.
#[async_trait]
pub trait ReplicaSessionAuthorizer: Send + Sync {
    /// Returns the replica's location, or the reason why `from` may not open it. `claim.owner.node` is `from`.
    async fn admit(&self, from: NodeId, claim: &ReplicaClaim) -> Result<LocalReplicaOpenParams, BoxError>;
}
