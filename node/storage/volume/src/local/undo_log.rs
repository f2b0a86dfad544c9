//! Data that recent writes to a replica have replaced, kept for as long as the writes may have to be undone ([`UndoLog`]).
//!
//! It belongs to the replica, not to a session: it is needed after the owner, and the session with it, has died.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pollux_disk::ReadSegment;
use pollux_mirror::UndoLog;

/// A handle: all clones share the data.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedUndoLog(Arc<Mutex<UndoLog<Vec<ReadSegment>>>>);

impl SharedUndoLog {
    /// Hold the lock only briefly.
    pub(crate) fn lock(&self) -> MutexGuard<'_, UndoLog<Vec<ReadSegment>>> {
        self.0.lock()
    }
}
