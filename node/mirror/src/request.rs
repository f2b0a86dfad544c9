//! Requests of the guest's device, and the resulting requests to replicas.

use alloc::string::String;
use core::ops::Range;

use pollux_wire::{frozen::POOL_FULL, id::ReplicaId};

use crate::{
    grains::{Extents, Grains},
    tail::Epoch,
};

/// A request of the guest's device. Unique in the life of a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request to one replica. Unique in the life of a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub u64);

/// A request of the guest's device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Identifies it.
    pub id: RequestId,
    /// The operation.
    pub kind: Kind,
    /// The range, in bytes; empty for a flush.
    pub range: Range<u64>,
}

/// A collision-resistant digest of the content of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest(pub [u8; 32]);

/// The function by which a [`Digest`] is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hash {
    /// Every version knows it.
    Sha256,
    /// More than twice as fast.
    Blake3,
}

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Read the range.
    Read,
    /// Change the range.
    Change {
        /// The kind of change.
        change: Change,
        /// The change has to be on stable storage before the answer (NBD's FUA).
        durable: bool,
    },
    /// Put everything that has been answered on stable storage.
    Flush,
}

/// A kind of change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Write data, which the shell has.
    Write,
    /// Write zeros.
    Zero {
        /// The range may become a hole.
        punch: bool,
    },
    /// The content is no longer needed.
    Trim,
}

/// An operation of a replica. Within a session the order is undefined; an operation that depends on another one is
/// requested after that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// Read a range, for a request or for a copy.
    Read,
    /// Change a range, as in the request. Extents that are not active on the replica are marked first.
    Change {
        /// The kind of change.
        change: Change,
        /// Put it on stable storage first.
        durable: bool,
    },
    /// Write the data that another operation has read.
    Copy {
        /// The tag of the read.
        read: Tag,
    },
    /// Put everything that has ended on stable storage.
    Flush,
    /// Note on stable storage that a replica is about to leave the set: it lacks active extents, and everything written
    /// from here on.
    Miss(ReplicaId),
    /// A replica outside the set no longer lacks this range, until something is written to it again.
    Regained(ReplicaId),
    /// A replica is in the set again, or has been removed from the volume: drop the note about it.
    Returned(ReplicaId),
    /// For the new member itself: only these extents may still differ from others.
    Welcome(Extents),
    /// These extents have settled.
    Settled(Extents),
    /// Note on stable storage that a replica outside the set lacks this data and the active extents
    /// ([`crate::Marks::note`]).
    Lacks(ReplicaId, Grains),
    /// Return the digest of a range; holes count as zeros. Ends with [`crate::Event::Digest`].
    Digest(Hash),
    /// Later requests belong to the next epoch of a guest in lockstep; `None`: lockstep has ended. It does not come
    /// from a mirror: the shell sends it between two requests of the guest.
    Epoch(Option<Epoch>),
}

/// The answer to the guest's device.
pub type Answer = Result<(), Failure>;

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The replica's pool is full.
    #[error("{POOL_FULL}")]
    NoSpace,
    /// Its storage or the connection failed.
    #[error("{0}")]
    Io(String),
    /// It did not answer in time.
    #[error("no answer for {0} ms")]
    Silent(u64),
    /// Another generation, or another session, has replaced this one.
    #[error("stale generation: another writer has taken over")]
    Fenced,
}

impl Kind {
    /// True if it changes data.
    #[must_use]
    pub fn changes(self) -> bool {
        matches!(self, Self::Change { .. })
    }
}
