//! The events that a mirror handles, and the effects that it asks for.

use alloc::{collections::BTreeSet, string::String, vec::Vec};
use core::ops::Range;

use pollux_wire::id::{Generation, ReplicaId};

use crate::{
    grains::{Extents, Grains},
    request::{Answer, Digest, Failure, Part, Request, RequestId, Tag},
    seal::Seal,
};

/// The reason why a piece was not compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum CompareError {
    #[error("a replica did not send its digest in time")]
    DigestTimeout,
    #[error("requests of the guest there took too long")]
    GuestBusy,
    #[error("no in-sync replica sent its digest")]
    NoDigest,
}

/// An event for the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A request of the guest's device.
    Request(Request),
    /// A request to a replica has ended. Ignored if the replica has been dropped since.
    Done {
        /// The tag from [`Effect::Ask`].
        tag: Tag,
        /// The result.
        outcome: Result<(), Failure>,
    },
    /// The session with a replica has ended: none of its open requests will be answered.
    Lost {
        /// The replica.
        replica: ReplicaId,
        /// The reason, for people.
        why: String,
    },
    /// The host of a replica has rebooted since its last request, and the replica has lost every write that was not on
    /// stable storage. Must precede all other events of the new session.
    Forgot {
        /// The replica.
        replica: ReplicaId,
    },
    /// These extents are active on a member with which there is a new session. It may have marked some [ahead](crate::Ahead)
    /// and forgotten that since: they settle like the others.
    Active(Extents),
    /// The log has decided on the set.
    Decided {
        /// The set's version, which rises with each entry about it.
        version: u64,
        /// The members.
        members: BTreeSet<ReplicaId>,
    },
    /// A replica outside the set can be reached in a new session, after the old one has drained. `lacks` has the
    /// extents that are active according to the replica's own log, read in that session; the mirror knows the rest. The
    /// members note all of it before anything is copied ([`Part::Lacks`]).
    Catch {
        /// The replica.
        replica: ReplicaId,
        /// The active extents, from its log.
        lacks: Grains,
    },
    /// This many more bytes may be copied or compared. A piece begins while credit is positive; the debt that it leaves
    /// is paid off before the next one.
    Credit(u64),
    /// A piece was read for a copy, or compared. Holes cost little credit, and pieces grow while they have nothing else.
    Holes {
        /// The length of the piece, in bytes.
        of_bytes: u64,
        /// The part of it that was holes.
        bytes: u64,
    },
    /// Time has passed.
    Tick,
    /// The guest is paused, has all of its answers, and is about to continue elsewhere. Answer: [`Effect::Sealed`] or
    /// [`Effect::NotSealed`]. The latter changes nothing, and the caller may try again. After the former the mirror
    /// only follows the log, and the sessions may be ended.
    Seal {
        /// The generation of this mirror.
        generation: Generation,
    },
    /// The guest continues here after all, whether or not the mirror was sealed. New sessions with all sound replicas
    /// are open, and the old ones have drained. [`Event::Lost`] follows, before any request, for each replica without a
    /// session, and for each whose host has rebooted since; for the latter [`Event::Forgot`] follows once its session
    /// is open.
    Unseal,
    /// The guest has ended in an orderly way and has all of its answers. Answer: [`Effect::Finished`].
    Finish,
    /// The log has added a replica, which is made and empty. It stays outside the set until [`Event::Catch`]. For a
    /// released replica: it stays after all.
    Added {
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica is to leave the set for good, once another one has everything: [`Effect::Leave`]. After that it can be
    /// removed without loss.
    Release {
        /// The replica.
        replica: ReplicaId,
    },
    /// The log has removed a replica from the volume, and so from the set. If it was in the set, [`Event::Decided`]
    /// precedes this. Also sent for replicas that this mirror does not know ([`crate::Plan::gone`]).
    Removed {
        /// The replica.
        replica: ReplicaId,
    },
    /// The log has given the right to write to another generation. Answer: [`Effect::Over`], unless the mirror is sealed.
    Fenced,
    /// The replicas to read from, in order of preference.
    Prefer(Vec<ReplicaId>),
    /// The volume has this size now, in bytes; the new part is a hole on every replica.
    Grown(u64),
    /// Compare all members in this range, piece by piece, as far as credit allows: one [`Effect::Compared`] for each
    /// piece, in order. Replaces a comparison in progress; an empty range only stops that. A comparison ends silently
    /// when the mirror is sealed or finishes.
    Compare {
        /// The range, in bytes; whole grains.
        range: Range<u64>,
        /// The replica whose content counts, according to the log.
        authority: ReplicaId,
        /// Copy differing pieces from `authority`. Members stay in the set meanwhile.
        repair: bool,
    },
    /// A [`Part::Digest`] has succeeded.
    Digest {
        /// The tag from [`Effect::Ask`].
        tag: Tag,
        /// The digest of the range.
        digest: Digest,
    },
}

/// An action for the shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send a request to a replica. Answer: [`Event::Done`].
    Ask {
        /// The replica.
        replica: ReplicaId,
        /// Identifies the answer.
        tag: Tag,
        /// The guest's request for which it is, if any: the data comes from there or goes there.
        of: Option<RequestId>,
        /// The operation.
        part: Part,
        /// The range, in bytes.
        range: Range<u64>,
    },
    /// Answer the guest's device.
    Answer {
        /// The request.
        request: RequestId,
        /// The result.
        answer: Answer,
    },
    /// End the session with a replica. Whatever it still does there affects a copy outside the set.
    Drop {
        /// The replica.
        replica: ReplicaId,
    },
    /// Ask the log to take a replica out of the set, if the set is still at this version. The version rises even if the
    /// replica was not in the set.
    Leave {
        /// The replica.
        replica: ReplicaId,
        /// The set's version.
        version: u64,
        /// The reason, for people.
        why: String,
    },
    /// Ask the log to take a replica into the set, if the set is still at this version.
    Join {
        /// The replica.
        replica: ReplicaId,
        /// The set's version.
        version: u64,
    },
    /// A replica that was catching up has failed.
    Behind {
        /// The replica.
        replica: ReplicaId,
        /// The reason, for people.
        why: String,
    },
    /// All members are equal; the seal tells the next mirror. No requests are made from here on, until
    /// [`Event::Unseal`].
    Sealed(Seal),
    /// The members are not known to be equal, or not yet.
    NotSealed {
        /// The reason, for people.
        why: &'static str,
    },
    /// The preparations for the next start are complete.
    Finished {
        /// Everything is on stable storage and no extent is active, so the next start will have nothing to copy.
        /// `false`: that took longer than a request may ([`crate::Limits::hold_ms`]).
        settled: bool,
    },
    /// A piece was compared.
    Compared {
        /// The range, in bytes.
        range: Range<u64>,
        /// Members that differ from the authority; or, if the authority is not in the set, from another member, and
        /// then nothing is repaired.
        outcome: Result<BTreeSet<ReplicaId>, CompareError>,
        /// The digest that counts, if the piece was compared.
        digest: Option<Digest>,
    },
    /// No requests are made and none succeeds from here on.
    Over {
        /// The reason.
        why: Over,
    },
}

/// The reason why a mirror can no longer be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Over {
    /// Another generation has replaced this one. The guest may still be needed as it is (safety rule 17).
    #[error("stale generation: another writer has taken over")]
    Stale,
    /// Another node has taken out of the set whoever had everything.
    #[error("the last replica with every acknowledged write was taken out of the set")]
    TakenOut,
    /// The last replica has lost acknowledged writes.
    #[error("the host of the last replica has rebooted and lost what was not flushed")]
    Forgot,
}

impl Over {
    /// True if acknowledged writes are lost. The guest has to be restarted, as after a power failure.
    #[must_use]
    pub fn loses_writes(self) -> bool {
        match self {
            Self::Stale => false,
            Self::TakenOut | Self::Forgot => true,
        }
    }
}

/// The state of a mirror, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The state of each replica.
    pub replicas: Vec<ReplicaStatus>,
    /// Number of requests without an answer.
    pub open: usize,
    /// Number of extents that may differ.
    pub hot: usize,
}

/// The state of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The replica.
    pub replica: ReplicaId,
    /// It is in the set, and has not failed.
    pub sound: bool,
    /// The missing bytes.
    pub lacks: u64,
}
