//! Claims to a replica: the claimant's right, the replica's place, and the state that a new session gets.

use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use pollux_disk::{EngineKind, Pool};
use pollux_mirror::Marks;
use pollux_wire::{
    fault::BoxError,
    id::{Generation, NodeId, Owner, ReplicaId, VolumeId},
};
use serde::{Deserialize, Serialize};

/// Numbers the sessions that one incarnation of a daemon opens. Of two with the same right, the later one wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionId(pub u64);

/// A request for a replica, with the right to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// The volume.
    pub volume: VolumeId,
    /// The replica.
    pub replica: ReplicaId,
    /// The volume's generation: the fencing number of the right to write it.
    pub generation: Generation,
    /// The incarnation that has the right.
    pub owner: Owner,
    /// The owner's session.
    pub session: SessionId,
    /// The volume's size, in bytes.
    pub size: u64,
}

impl Claim {
    /// A claim by a new session, newer than all earlier ones of this process.
    #[must_use]
    pub fn new(volume: VolumeId, replica: ReplicaId, generation: Generation, owner: Owner, size: u64) -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let session = SessionId(LAST.fetch_add(1, Ordering::Relaxed) + 1);
        Self { volume, replica, generation, owner, session, size }
    }
}

/// The place of a replica on this node.
#[derive(Debug, Clone)]
pub struct Place {
    /// Its pool.
    pub pool: Pool,
    /// Its name in the pool.
    pub name: String,
    /// The way in which its data is written to the file.
    pub engine: EngineKind,
    /// The generation of the undo journal that the log has committed for it, if any. Other journals are discarded.
    pub rewind: Option<Generation>,
}

/// A new session with a replica.
#[derive(Debug)]
pub struct Opened<S> {
    /// The replica.
    pub client: S,
    /// The marks in its log.
    pub report: Marks,
    /// The boot id of its host. If it differs from the last one, the replica has lost every write that was not on
    /// stable storage.
    pub boot: String,
    /// The highest generation under which a guest may have written to it. `None`: its node runs an older version, which
    /// does not say.
    pub written: Option<Generation>,
}

/// Admits sessions of other nodes. The daemon implements this, since it knows the replicated state.
#[async_trait]
pub trait Door: Send + Sync {
    /// Returns the place of the replica, or the reason why `from` may not have it. `claim.owner.node` is `from`.
    async fn admit(&self, from: NodeId, claim: &Claim) -> Result<Place, BoxError>;
}
