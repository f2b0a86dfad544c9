//! In-memory replica state that outlives sessions. The registry keeps it, and the server updates it.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use pollux_disk::ReadSegment;
use pollux_mirror::UndoLog;
use pollux_wire::id::Generation;
use tokio::sync::Notify;

use super::space_backoff::NoSpaceBackoff;

/// A handle: all clones share the data.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedReplicaState {
    /// Replaced data, kept for undoing writes. It is needed after the owner, and the session with it, has died.
    /// Hold the lock only briefly.
    pub(crate) undo_log: Arc<Mutex<UndoLog<Vec<ReadSegment>>>>,
    /// Notified when a write is refused because the undo log is full.
    pub(crate) undo_overflow: Arc<Notify>,
    /// Set if its last write ran out of space.
    pub(crate) space_backoff: NoSpaceBackoff,
    written: Arc<AtomicU64>,
}

impl SharedReplicaState {
    /// The highest generation under which a guest may have written to the replica.
    pub(crate) fn written(&self) -> Generation {
        Generation(self.written.load(Ordering::Acquire))
    }

    /// A guest writes under this generation, or may have done so before the daemon started.
    pub(crate) fn record_write(&self, generation: Generation) {
        self.written.fetch_max(generation.0, Ordering::AcqRel);
    }
}
