//! A mirrored volume under faults: the real [`pollux_mirror::Mirror`], the dirty bitmaps of three replicas and
//! [`pollux_mirror::plan_resync`], single-threaded, in simulated time.
//!
//! ```text
//!   guest model --- requests ---> Mirror --- I/O ----> link model ---> store model: bitmap, log, and a disk that loses
//!     ^ |                          real                (cut, slow)     unsynced data, tears writes and fills up
//!     | +-- oracle: what each unit may hold ---------------------------+ sees all disks at once
//!     +--- replies                  | ^ decisions
//!                                   v |
//!                                log model: the set, its version, the generation
//! ```
//!
//! Occasionally the guest migrates to another host, whose mirror starts with or without the first one's seal, or it
//! returns to the first. Replicas are added and removed, and incremental backups are taken.
//!
//! For each unit the oracle knows the values a correct disk could return: the last acknowledged one; that of a failed
//! or interrupted request; after a power failure, anything no older than the last flush. A read must return one of
//! them, which then stays fixed. After faults stop, all replicas must be in sync, identical and legal.

mod backup_model;
mod guest_io_model;
mod guest_migration;
mod milestone;
mod mirror_host;
mod negative_control;
mod oracle;
mod replica_set_changes;
mod replica_store_model;
mod run;
mod scrub;
mod world;

pub use milestone::{VolumeSimFaultKind, VolumeSimMilestone};
pub use negative_control::VolumeNegativeControl;
pub use run::{VolumeSimOutcome, VolumeSimSettings, run};

/// Milliseconds of model time.
type Time = u64;

/// The model's unit of content: a quarter of a chunk, so that chunks can be torn.
const UNIT_BYTES: u64 = pollux_mirror::DIRTY_CHUNK_BYTES / 4;
/// Extents of the volume.
const EXTENTS: u64 = 8;
/// Units by which the volume is shorter than its extents. It then ends on an extent boundary, within an extent's last
/// chunk, on a chunk boundary, or early in its last extent.
const SHORT_BY: [u64; 4] = [0, 3, 4 * 37, 4 * 60 + 1];
/// Replicas in the beginning.
const REPLICAS: usize = 3;
/// Bounds on the number of replicas.
const REPLICAS_MAX: usize = 4;
const REPLICAS_MIN: usize = 2;
