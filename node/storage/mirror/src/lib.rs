//! Pure mirroring protocol for one volume: keeps every acknowledged write on all of its replicas.
//!
//! It must never depend on a clock, I/O or tasks; `no_std` enforces that. A shell applies one event at a time with
//! [`Mirror::on`] and executes the [`MirrorEffect`]s. Data never passes through here; the shell looks it up by request
//! ID.
//!
//! ```text
//!   guest's device                Mirror                      replica 1 ... replica 3      Raft log
//!     write request ------------>  no conflicts?
//!                                  submit write -------------> mark extents active on disk,
//!                                                              then write the data
//!                                  <------------------ done
//!     <----------------- reply     the whole committed set has it
//!                                  if a replica failed:
//!                                  record it as missing -----> activity log, on disk
//!                                  propose leave -------------------------------------->  compare generation, version
//!                                  <----------------------------------------- set committed
//!     <----------------- reply     the whole *new* set has it
//! ```
//!
//! Components:
//! - [`Mirror`], where the guest runs: decides which replicas get a request, and when it is acknowledged (safety rule
//!   12; `mirror/guest_io.rs`).
//! - [`ReplicaDirtyBitmaps`], one per replica: the extents that may differ from other replicas, and the data that each
//!   out-of-sync replica lacks (rule 14). It is persisted before the data diverges. [`ExtentPremarker`] pre-marks
//!   extents for sequential writers.
//! - [`plan_resync`]: determines what to resync, and from where, after a crash or when a replica returns (rules 14 and
//!   15). [`take_over`] does so after a clean handover to another mirror; with a [`MirrorHandoverSeal`] nothing has to
//!   be copied.
//! - [`ChangedBlocks`]: the chunks written since a backup, on each replica and in the mirror (rule 31).
//! - [`UndoLog`]: the writes that a replica rolls back when a lockstep guest resumes there from the end of an epoch.
//!
//! **Two replicas differ** at most within the union of their active extents. An extent is active on a replica from
//! before the first write to it until the mirror reports that it has *settled*: every in-sync replica has all of it on
//! stable storage. An out-of-sync replica also lacks whatever the members have recorded for it.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod bitmap;
mod changed_blocks;
mod dirty_map;
mod extent_premarking;
mod handover_seal;
mod hot_extent_limit;
mod hot_extents;
mod inputs_and_effects;
mod mirror;
mod range_locks;
mod request;
mod resync_plan;
mod undo_log;
mod verdict;

pub use bitmap::{DIRTY_CHUNK_BYTES, EXTENT_BYTES, ExtentSet, VolumeChunkSet};
pub use changed_blocks::{CHANGE_IDS_MAX, ChangeId, ChangedBlocks, ChangedBlocksUpdate};
pub use dirty_map::{DirtyMapError, DirtyMapRecord, ReplicaDirtyBitmaps};
pub use extent_premarking::ExtentPremarker;
pub use handover_seal::{MirrorHandoverSeal, VolumeTakeoverError, take_over};
pub use inputs_and_effects::{
    MirrorEffect, MirrorInput, MirrorStatus, MirrorStopReason, ReplicaCompareError, ReplicaStatus,
};
pub use mirror::{Mirror, MirrorLimits};
pub use request::{
    DiskRangeDigest, GuestIoId, GuestIoRequest, MirrorGuestIoKind, RangeDigestAlgorithm, ReplicaOp, ReplicaOpError,
    ReplicaOpTag, RequestResult, WriteKind,
};
pub use resync_plan::{InheritedChanges, ReplicaDirtyMap, ResyncPlan, plan_resync};
pub use undo_log::{DiskWriteUndoStep, EpochBoundary, UNDO_BYTES_MAX, UndoLog, UndoLogError, concurrent_writes};
pub use verdict::ReplicaRepair;

/// Milliseconds since an arbitrary point in this daemon incarnation.
pub type Millis = u64;
