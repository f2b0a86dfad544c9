//! The mirror's interface to one replica, local or remote.
//!
//! ```text
//!   Volume --- submit(request) ---> ReplicaClient   any number of times, without blocking
//!          --- poll(cx) ---------->                 starts submitted requests
//!          <-- reply{tag} ---------                 in any order
//!          <-- session lost -------                 once: no more replies follow
//! ```

use std::{
    ops::Range,
    task::{Context, Poll},
    time::Duration,
};

use pollux_disk::ReadSegment;
use pollux_mirror::{ReplicaOp, ReplicaOpError, ReplicaOpTag};

/// A request to a replica.
#[derive(Debug, Clone)]
pub struct ReplicaRequest {
    /// Identifies the answer; unique among the requests in flight.
    pub tag: ReplicaOpTag,
    pub op: ReplicaOp,
    /// The range, in bytes.
    pub range: Range<u64>,
    /// Data to write, as long as the range, for [`pollux_mirror::WriteKind::Write`] and [`ReplicaOp::Copy`]; otherwise
    /// empty. Zeros become holes.
    pub data: Vec<ReadSegment>,
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaReply {
    /// The tag of the request.
    pub tag: ReplicaOpTag,
    /// The result. [`ReplicaOp::Read`] returns pieces in order, without gaps, as long as the range;
    /// [`ReplicaOp::Digest`] returns one piece of 32 bytes; others return none.
    pub outcome: Result<Vec<ReadSegment>, ReplicaOpError>,
}

/// No request will be answered any more. Those in flight may have been done, or may still be: the next session with the
/// replica begins when they are over.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ReplicaSessionLost {
    /// Human-readable reason.
    pub reason: String,
}

/// A replica in one session. Dropping it ends the session; requests in flight are completed or not done at all, without
/// an answer.
pub trait ReplicaClient: Send {
    /// Submits a request. It begins at the next [`ReplicaClient::poll`] at the latest.
    ///
    /// The owner limits the number of requests in flight and the bytes of their data.
    fn submit(&mut self, request: ReplicaRequest);

    /// Like [`Self::submit`], for the reads and writes that copy data from one replica to another. They should not
    /// delay the others.
    fn submit_copy(&mut self, request: ReplicaRequest) {
        self.submit(request);
    }

    /// Begins submitted requests and appends answers to `done`: `Ready(Ok)` if there was at least one. `Pending`: the
    /// task is woken when there may be more, even if nothing is in flight.
    ///
    /// # Errors
    /// [`ReplicaSessionLost`], once. After that it stays pending.
    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<ReplicaReply>) -> Poll<Result<(), ReplicaSessionLost>>;

    /// True if requests go over a link.
    fn is_remote(&self) -> bool {
        false
    }

    /// The time that a request spent on the link, if the last [`Self::poll`] has answered it. Zero if that is unknown.
    fn link_time(&self, _tag: ReplicaOpTag) -> Duration {
        Duration::ZERO
    }

    /// False if its node has an older version, which computes digests by SHA-256 alone.
    fn supports_blake3(&self) -> bool {
        true
    }
}
