//! Types for opening a replica session: the writer's claim, and the session's initial state.

use std::sync::atomic::{AtomicU64, Ordering};

use pollux_mirror::ReplicaDirtyBitmaps;
use pollux_wire::id::{Generation, Owner, ReplicaId, VolumeId};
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
    /// For a shared replica, the generation of its gateway as the writer knows it. No earlier one serves the session.
    pub gateway: Option<Generation>,
}

impl ReplicaClaim {
    /// A claim by a new session, newer than all earlier ones of this process.
    #[must_use]
    pub fn new(volume: VolumeId, replica: ReplicaId, generation: Generation, owner: Owner, size: u64) -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let session = ReplicaSessionId(LAST.fetch_add(1, Ordering::Relaxed) + 1);
        Self { volume, replica, generation, owner, session, size, gateway: None }
    }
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
    /// That of its claim.
    pub gateway: Option<Generation>,
}
