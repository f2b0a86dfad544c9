//! Guest I/O requests, and the replica operations that result from them.

use alloc::string::String;
use core::ops::Range;

use pollux_wire::{frozen_reason_texts::POOL_FULL, id::ReplicaId};

use crate::{
    bitmap::{ExtentSet, VolumeChunkSet},
    changed_blocks::ChangedBlocksUpdate,
    undo_log::EpochBoundary,
};

/// Identifies a guest request. Unique within a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GuestIoId(pub u64);

/// Identifies a request to one replica. Unique within a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaOpTag(pub u64);

/// A request of the guest's device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestIoRequest {
    /// Identifies it.
    pub id: GuestIoId,
    /// The operation.
    pub kind: MirrorGuestIoKind,
    /// The range, in bytes; empty for a flush.
    pub range: Range<u64>,
}

/// A collision-resistant digest of the content of a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskRangeDigest(pub [u8; 32]);

/// The function by which a [`DiskRangeDigest`] is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeDigestAlgorithm {
    /// Supported by every version.
    Sha256,
    /// More than twice as fast.
    Blake3,
}

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorGuestIoKind {
    /// Read the range.
    Read,
    /// Change the range.
    Modify {
        /// The kind of change.
        change: WriteKind,
        /// The change has to be on stable storage before the answer (NBD's FUA).
        durable: bool,
    },
    /// Put everything that has been answered on stable storage.
    Flush,
}

/// A kind of change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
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
pub enum ReplicaOp {
    /// Read a range, for a request or for a copy.
    Read,
    /// Change a range, as in the request. Extents that are not active on the replica are marked first.
    Modify {
        /// The kind of change.
        change: WriteKind,
        /// Put it on stable storage first.
        durable: bool,
    },
    /// Write the data that another operation has read.
    Copy {
        /// The tag of the read.
        read: ReplicaOpTag,
    },
    /// Put everything that has ended on stable storage.
    Flush,
    /// Record on stable storage that a replica is about to leave the set: it lacks the active extents and all later
    /// writes.
    RecordLeave(ReplicaId),
    /// A replica outside the set no longer lacks this range, until something is written to it again.
    Resynced(ReplicaId),
    /// A replica has rejoined the set, or was removed from the volume: drop its bitmap.
    RemoveBitmap(ReplicaId),
    /// For the new member itself: only these extents may still differ from others.
    Joined(ExtentSet),
    /// These extents have settled.
    Settled(ExtentSet),
    /// Note on stable storage that a replica outside the set lacks this data and the active extents
    /// ([`crate::ReplicaDirtyBitmaps::record_missing`]).
    RecordMissing(ReplicaId, VolumeChunkSet),
    /// Update the changed blocks. The reply does not wait for stable storage: the earlier state is valid, too.
    TrackChanges(ChangedBlocksUpdate),
    /// Return the digest of a range; holes count as zeros. Ends with [`crate::MirrorInput::Digest`].
    Digest(RangeDigestAlgorithm),
    /// Later requests belong to the next epoch of a guest in lockstep; `None`: lockstep has ended. It does not come
    /// from a mirror: the shell sends it between two requests of the guest.
    Epoch(Option<EpochBoundary>),
}

impl ReplicaOp {
    /// True for the operations that carry a guest's data.
    #[must_use]
    pub const fn is_read_or_write(&self) -> bool {
        matches!(self, Self::Read | Self::Modify { .. })
    }
}

/// The result of a guest request.
pub type RequestResult = Result<(), ReplicaOpError>;

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaOpError {
    /// The replica's pool is full.
    #[error("{POOL_FULL}")]
    NoSpace,
    /// Its storage or the connection failed.
    #[error("{0}")]
    Io(String),
    /// It did not answer in time.
    #[error("no response for {0} ms")]
    Timeout(u64),
    /// Another generation, or another session, has replaced this one.
    #[error("stale generation: another writer has taken over")]
    Fenced,
}

impl MirrorGuestIoKind {
    /// True if it changes data.
    #[must_use]
    pub fn is_write(self) -> bool {
        matches!(self, Self::Modify { .. })
    }
}
