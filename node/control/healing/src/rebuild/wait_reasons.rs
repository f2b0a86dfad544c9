//! The reasons why a volume is not being rebuilt, as users read them.

use alloc::string::String;
use core::fmt;

use pollux_state::{ha_settings::HaSuspension, limits::REPLICAS_MAX, text_sanitizing::duration};

use crate::replica_placement::NoPool;

/// The reason why a volume that needs a new replica does not get it now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RebuildWait {
    /// Automatic rebuilds are off.
    Off {
        /// What is wrong with the volume.
        why: String,
    },
    /// The lost replica may still come back.
    Delay {
        /// What is wrong with it.
        why: String,
        /// The remaining time, in milliseconds.
        left_ms: u64,
    },
    /// Healing is suspended.
    Suspended(HaSuspension),
    /// Other copies come first.
    Queued,
    /// The last attempt did not succeed.
    Backoff {
        /// True if a user cancelled it.
        cancelled: bool,
        /// The time until the next attempt, in milliseconds.
        left_ms: u64,
    },
    /// Something has to change first.
    Blocked(RebuildBlocker),
}

/// Something that prevents a rebuild.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RebuildBlocker {
    /// No in-sync replica can be read.
    NoSource,
    /// One of its first replicas was never created, so nothing can open the volume.
    NotCreated,
    /// The node of this name has the right to write to the volume, and is down.
    WriterDown(String),
    /// Its VM is about to start, or fails to.
    VmStarting,
    /// Its replicas are known to differ.
    Mismatch,
    /// It has the maximum number of replicas.
    TooManyReplicas,
    /// No pool can take the new replica.
    NoPool(NoPool),
}

impl fmt::Display for RebuildWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off { why } => write!(f, "{why}, and automatic rebuilds are off"),
            Self::Delay { why, left_ms } => write!(f, "{why}; the rebuild starts in {}", duration(*left_ms)),
            Self::Suspended(HaSuspension::Paused(_)) => f.write_str("a user has paused healing"),
            Self::Suspended(HaSuspension::Shutdown) => f.write_str("the cluster is shut down"),
            Self::Suspended(HaSuspension::Storm { .. }) => {
                f.write_str("healing is suspended, because many nodes failed together")
            }
            Self::Queued => f.write_str("queued behind other copies"),
            Self::Backoff { cancelled, left_ms } => {
                let how = if *cancelled { "was cancelled" } else { "failed" };
                write!(f, "the last attempt {how}; the next starts in {}", duration(*left_ms))
            }
            Self::Blocked(blocker) => blocker.fmt(f),
        }
    }
}

impl fmt::Display for RebuildBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSource => f.write_str("no in-sync replica can be read"),
            Self::NotCreated => f.write_str("one of the first replicas was never created"),
            Self::WriterDown(node) => write!(f, "the volume is in use on {node}, which is down"),
            Self::VmStarting => f.write_str("the volume's VM has not started yet"),
            Self::Mismatch => f.write_str("the replicas are known to differ, and a copy could come from the wrong one"),
            Self::TooManyReplicas => write!(f, "a volume can have at most {REPLICAS_MAX} replicas"),
            Self::NoPool(why) => why.fmt(f),
        }
    }
}
