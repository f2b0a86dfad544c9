//! The mirror's view of one replica, on this node or another.
//!
//! ```text
//!   Volume --- submit(ask) ---> ReplicaClient   any number of times, without waiting
//!          --- poll(cx) ------>                 begins submitted requests
//!          <-- Done{tag} ------                 answers, in any order
//!          <-- Broken{why} ----                 once: there will be no more answers
//! ```

use std::{
    ops::Range,
    task::{Context, Poll},
};

use pollux_disk::Piece;
use pollux_mirror::{Failure, Part, Tag};

/// A request to a replica.
#[derive(Debug, Clone)]
pub struct Ask {
    /// Identifies the answer; unique among the requests in flight.
    pub tag: Tag,
    /// The operation.
    pub part: Part,
    /// The range, in bytes.
    pub range: Range<u64>,
    /// Data to write, as long as the range, for [`pollux_mirror::Change::Write`] and [`Part::Copy`]; otherwise empty.
    /// Zeros become holes.
    pub data: Vec<Piece>,
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Done {
    /// The tag of the request.
    pub tag: Tag,
    /// The result. [`Part::Read`] returns pieces in order, without gaps, as long as the range; [`Part::Digest`] returns
    /// one piece of 32 bytes; others return none.
    pub outcome: Result<Vec<Piece>, Failure>,
}

/// No request will be answered any more. Those in flight may have been done, or may still be: the next session with the
/// replica begins when they are over.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Broken {
    /// The reason, for people.
    pub why: String,
}

/// A replica in one session. Dropping it ends the session; requests in flight are completed or not done at all, without
/// an answer.
pub trait ReplicaClient: Send {
    /// Submits a request. It begins at the next [`ReplicaClient::poll`] at the latest.
    ///
    /// The owner limits the number of requests in flight and the bytes of their data.
    fn submit(&mut self, ask: Ask);

    /// Begins submitted requests and appends answers to `done`: `Ready(Ok)` if there was at least one. `Pending`: the
    /// task is woken when there may be more, even if nothing is in flight.
    ///
    /// # Errors
    /// [`Broken`], once. After that it stays pending.
    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Done>) -> Poll<Result<(), Broken>>;

    /// True if requests go over a link.
    fn is_far(&self) -> bool {
        false
    }

    /// False if its node has an older version, which computes digests by SHA-256 alone.
    fn knows_blake3(&self) -> bool {
        true
    }
}

impl<S: ReplicaClient + ?Sized> ReplicaClient for Box<S> {
    fn submit(&mut self, ask: Ask) {
        (**self).submit(ask);
    }

    fn poll(&mut self, cx: &mut Context<'_>, done: &mut Vec<Done>) -> Poll<Result<(), Broken>> {
        (**self).poll(cx, done)
    }

    fn is_far(&self) -> bool {
        (**self).is_far()
    }

    fn knows_blake3(&self) -> bool {
        (**self).knows_blake3()
    }
}
