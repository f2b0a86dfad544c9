//! Input events and output effects of the mirror.

use alloc::{collections::BTreeSet, string::String, vec::Vec};
use core::ops::Range;

use pollux_wire::id::{Generation, ReplicaId};

use crate::{
    bitmap::{ExtentSet, VolumeChunkSet},
    changed_blocks::ChangeId,
    handover_seal::MirrorHandoverSeal,
    request::{DiskRangeDigest, GuestIoId, GuestIoRequest, ReplicaOp, ReplicaOpError, ReplicaOpTag, RequestResult},
};

/// The reason why a piece was not compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaCompareError {
    #[error("a replica did not send its digest in time")]
    DigestTimeout,
    #[error("guest I/O to that range took too long")]
    GuestBusy,
    #[error("no in-sync replica sent its digest")]
    NoDigest,
    #[error("the new replica failed, and may have lost data that was compared")]
    NewReplicaFailed,
    #[error("it was copied to the new replica again after its comparison")]
    CopiedAgain,
}

/// An event for the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MirrorInput {
    /// A request of the guest's device.
    Request(GuestIoRequest),
    /// A request to a replica has ended. Ignored if the replica has been dropped since.
    ReplicaOpDone {
        /// The tag from [`MirrorEffect::Submit`].
        tag: ReplicaOpTag,
        outcome: Result<(), ReplicaOpError>,
    },
    /// The session with a replica has ended: none of its open requests will be answered.
    Disconnected {
        replica: ReplicaId,
        /// Human-readable reason.
        reason: String,
    },
    /// The host of a replica has rebooted since its last request, and the replica has lost every write that was not on
    /// stable storage. Must precede all other events of the new session.
    Rebooted { replica: ReplicaId },
    /// These extents are active on a member that has a new session. It may have [pre-marked](crate::ExtentPremarker)
    /// some and lost track of that; they settle like the others.
    ActiveExtents(ExtentSet),
    /// A change of the in-sync set was committed.
    SetCommitted {
        /// The set's version, which rises with each entry about it.
        version: u64,
        members: BTreeSet<ReplicaId>,
    },
    /// An out-of-sync replica is reachable in a new session, and the old one has drained. `missing` holds the extents
    /// that its own log, read in that session, shows as active; the mirror knows the rest. The members record all of it
    /// before resync starts ([`ReplicaOp::RecordMissing`]).
    StartResync {
        replica: ReplicaId,
        /// The active extents, from its log.
        missing: VolumeChunkSet,
    },
    /// This many more bytes may be copied or compared. A piece begins while credit is positive; the debt that it leaves
    /// is paid off before the next one.
    CopyCredit(u64),
    /// A piece was read for a copy, or compared. Holes cost little credit, and pieces grow while they have nothing
    /// else.
    Holes {
        /// The length of the piece, in bytes.
        total_bytes: u64,
        /// The part of it that was holes.
        bytes: u64,
    },
    /// Time has passed.
    Tick,
    /// The guest is paused, has no outstanding I/O, and is about to resume elsewhere. Yields [`MirrorEffect::Sealed`]
    /// or [`MirrorEffect::NotSealed`]. The latter changes nothing, and the caller may retry. After the former the
    /// mirror only follows the log, and the sessions may be closed.
    Seal {
        /// The generation of this mirror.
        generation: Generation,
    },
    /// The guest resumes here after all, whether or not the mirror was sealed. All healthy replicas have new sessions,
    /// and the old ones have drained. [`MirrorInput::Disconnected`] follows, before any request, for each replica
    /// without a session, and for each whose host has rebooted since; for the latter [`MirrorInput::Rebooted`] follows
    /// once its session is open.
    Unseal,
    /// The guest has stopped cleanly and has no outstanding I/O. Yields [`MirrorEffect::Finished`].
    Finish,
    /// The log has added a replica, which exists and is empty. It stays outside the set until
    /// [`MirrorInput::StartResync`]. For a released replica, this cancels the release.
    Added { replica: ReplicaId },
    /// Takes a replica out of the set permanently, once another one has all data ([`MirrorEffect::ProposeLeave`]). It
    /// can then be removed without loss.
    Release { replica: ReplicaId },
    /// The log has removed a replica from the volume, and so from the set. If it was in the set,
    /// [`MirrorInput::SetCommitted`] precedes this. Also sent for replicas that this mirror does not know
    /// ([`crate::ResyncPlan::removed`]).
    Removed { replica: ReplicaId },
    /// The log has given the right to write to another generation. Answer: [`MirrorEffect::Stopped`], unless the mirror
    /// is sealed.
    Fenced,
    /// The replicas to read from, in order of preference.
    SetReadPreference(Vec<ReplicaId>),
    /// The volume has this size now, in bytes; the new part is a hole on every replica.
    Grown(u64),
    /// Track the chunks that change from now on, in [`crate::Mirror::changes`] and on the replicas. Every node must
    /// have level 7. Ignored while the mirror is sealed.
    TrackChanges(ChangeId),
    /// Stop tracking changes for all other IDs, under the same conditions.
    RetainChanges(BTreeSet<ChangeId>),
    /// Compare all members in this range, piece by piece, as far as credit allows: one [`MirrorEffect::Compared`] for
    /// each piece, in order. Replaces a comparison in progress; an empty range only stops that. A comparison ends
    /// silently when the mirror is sealed or finishes.
    Compare {
        /// The range, in bytes; chunk-aligned.
        range: Range<u64>,
        /// The authoritative replica, according to the log.
        authority: ReplicaId,
        /// Members stay in the set while they are repaired.
        repair: crate::ReplicaRepair,
    },
    /// Like [`Self::Compare`] for the whole volume and without repair, but includes a replica that is still being
    /// filled. Each piece is compared once it is copied, and the last once the replica is a member. If the replica
    /// fails, the comparison ends with [`ReplicaCompareError::NewReplicaFailed`].
    CompareBehindCopy {
        /// The authoritative replica, according to the log.
        authority: ReplicaId,
        /// The replica that is being filled, or is about to be.
        new: ReplicaId,
    },
    /// A [`ReplicaOp::Digest`] has succeeded.
    Digest {
        /// The tag from [`MirrorEffect::Submit`].
        tag: ReplicaOpTag,
        /// The digest of the range.
        digest: DiskRangeDigest,
    },
}

/// An action for the shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MirrorEffect {
    /// Send a request to a replica. Answer: [`MirrorInput::ReplicaOpDone`].
    Submit {
        replica: ReplicaId,
        /// Identifies the answer.
        tag: ReplicaOpTag,
        /// The guest request that it serves, if any, which supplies or receives the data.
        request: Option<GuestIoId>,
        op: ReplicaOp,
        /// The range, in bytes.
        range: Range<u64>,
    },
    /// Complete a guest request.
    Reply { request: GuestIoId, result: RequestResult },
    /// End the session with a replica. Whatever it still does there affects a copy outside the set.
    Disconnect { replica: ReplicaId },
    /// Ask the log to take a replica out of the set, if the set is still at this version. The version rises even if the
    /// replica was not in the set.
    ProposeLeave {
        replica: ReplicaId,
        /// The set's version.
        version: u64,
        /// Human-readable reason.
        reason: String,
    },
    /// Ask the log to take a replica into the set, if the set is still at this version.
    ProposeJoin {
        replica: ReplicaId,
        /// The set's version.
        version: u64,
    },
    /// A replica that was catching up has failed.
    ResyncFailed {
        replica: ReplicaId,
        /// Human-readable reason.
        reason: String,
    },
    /// All members are equal; the seal tells the next mirror. No requests are made from here on, until
    /// [`MirrorInput::Unseal`].
    Sealed(MirrorHandoverSeal),
    /// The members are not known to be equal, or not yet.
    NotSealed {
        /// Human-readable reason.
        reason: &'static str,
    },
    /// The preparations for the next start are complete.
    Finished {
        /// Everything is on stable storage and no extent is active, so the next start will have nothing to copy.
        /// `false`: that took longer than a request may ([`crate::MirrorLimits::io_timeout_ms`]).
        settled: bool,
    },
    /// A piece was compared.
    Compared {
        /// The range, in bytes.
        range: Range<u64>,
        /// Members that differ from the majority. Without one, from the source of the repair, or else the authority.
        outcome: Result<BTreeSet<ReplicaId>, ReplicaCompareError>,
        /// The digest of the others, if the piece was compared.
        digest: Option<DiskRangeDigest>,
        /// True if most replicas have that digest.
        has_majority: bool,
    },
    /// No requests are made and none succeeds from here on.
    Stopped { reason: MirrorStopReason },
}

/// The reason why a mirror can no longer be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MirrorStopReason {
    /// Another generation has replaced this one. The guest may still be needed as it is (safety rule 17).
    #[error("stale generation: another writer has taken over")]
    Stale,
    /// Another node has removed the last complete replica from the set.
    #[error("the last replica with every acknowledged write was removed from the in-sync set")]
    Evicted,
    /// The last replica has lost acknowledged writes.
    #[error("the host of the last replica has rebooted and lost unflushed writes")]
    Rebooted,
}

impl MirrorStopReason {
    /// True if acknowledged writes are lost. The guest has to be restarted, as after a power failure.
    #[must_use]
    pub fn loses_writes(self) -> bool {
        match self {
            Self::Stale => false,
            Self::Evicted | Self::Rebooted => true,
        }
    }
}

/// The state of a mirror, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorStatus {
    /// The state of each replica.
    pub replicas: Vec<ReplicaStatus>,
    /// Number of outstanding requests.
    pub pending_requests: usize,
    /// Number of extents that may differ.
    pub hot_extents: usize,
}

/// The state of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub replica: ReplicaId,
    /// It is in the set, and has not failed.
    pub healthy: bool,
    pub missing_bytes: u64,
}
