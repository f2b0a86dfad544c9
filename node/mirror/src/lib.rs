//! The mirror, pure: one volume and its replicas, and the protocol that keeps every acknowledged write on all of them.
//!
//! It must never depend on a clock, I/O or tasks; `no_std` makes the compiler check it. A shell applies one event at a time
//! with [`Mirror::on`] and carries out the [`Effect`]s. Data never passes through here; the shell finds it by the number of
//! the request.
//!
//! ```text
//!   guest's device                Mirror                      replica 1 ... replica 3      the log
//!     Request{write} ----------->  conflicts with nothing?
//!                                  Ask{write} ---------------> mark extents active (Marks)
//!                                                              on disk, then the data
//!                                  <------------------ Done
//!     <---------------- Answer     all of the committed set have it
//!                                  one has failed:
//!                                  Ask{note who is missing} -> its log, on disk
//!                                  Propose{leave} ------------------------------------->  compare generation, version
//!                                  <------------------------------------------ Decided{set}
//!     <---------------- Answer     all of the *new* set have it
//! ```
//!
//! The parts:
//! - [`Mirror`], where the guest runs: decides which replicas get a request, and when it is acknowledged (safety rule 12;
//!   `mirror/io.rs`).
//! - [`Marks`], beside each replica: the extents that may differ from other replicas, and the data that each replica
//!   outside the set lacks (rule 14). They are on disk before they become true. [`Ahead`] adds some for
//!   a writer that goes forward.
//! - [`reunite`]: after a crash, or when a replica returns: determines the data to copy, and its source (rules 14 and
//!   15). [`take_over`]: after an orderly end, when the guest continues with another mirror; with a [`Seal`] nothing
//!   has to be copied.
//! - [`Tail`]: the writes that a replica undoes when a guest in lockstep continues there from the end of an epoch.
//!
//! **Two replicas differ** at most within the union of their active extents. An extent is active on a replica from
//! before the first write to its data until the mirror reports that it has settled: every replica of the set has all of
//! it on stable storage. A replica outside the set also lacks whatever the members have noted.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod ahead;
mod conflict;
mod event;
mod grains;
mod heat;
mod marks;
mod mirror;
mod request;
mod reunite;
mod seal;
mod tail;

pub use ahead::Ahead;
pub use event::{CompareError, Effect, Event, Over, ReplicaStatus, Status};
pub use grains::{EXTENT_BYTES, Extents, GRAIN_BYTES, Grains};
pub use marks::{Marks, MarksError, Record};
pub use mirror::{Limits, Mirror};
pub use request::{Answer, Change, Digest, Failure, Hash, Kind, Part, Request, RequestId, Tag};
pub use reunite::{Plan, Report, reunite};
pub use seal::{Seal, Unfit, take_over};
pub use tail::{Epoch, TAIL_BYTES_MAX, Tail, TailError, Undo};

/// Milliseconds of elapsed time since some moment of this daemon's life.
pub type Millis = u64;
