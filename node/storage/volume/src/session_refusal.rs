//! The reasons why a session with a replica is refused.

use pollux_wire::id::{Generation, Owner, ReplicaId};
use serde::{Deserialize, Serialize};

/// The reason why a replica session is refused. Sent between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SessionRefusal {
    /// The replica has seen a newer generation: another writer has taken over permanently (safety rule 4).
    #[error("{replica} has seen {seen} of its volume, and {generation} is older: another writer has taken over")]
    Fenced {
        replica: ReplicaId,
        /// The session's generation.
        generation: Generation,
        /// The highest generation that the replica has seen.
        seen: Generation,
    },
    /// Another owner used the same generation, which must not happen.
    #[error("{generation} of the volume of {replica} belongs to {owner}, which had a session before")]
    NotTheOwner {
        replica: ReplicaId,
        generation: Generation,
        /// The owner that used it before.
        owner: Owner,
    },
    /// The same owner has begun a newer session.
    #[error("a newer session with {replica} has begun")]
    Overtaken { replica: ReplicaId },
    /// The replica's node does not admit the session.
    #[error("{why}")]
    NotAdmitted { why: String },
    /// The replica cannot be used again and has to be replaced by a copy of another one.
    #[error("{replica} is unusable: {why}")]
    OutOfUse { replica: ReplicaId, why: String },
    /// It cannot be opened now.
    #[error("{replica} cannot be opened: {why}")]
    Unavailable { replica: ReplicaId, why: String },
}
