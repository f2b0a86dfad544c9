//! The small files that a replica has beside its data, on any kind of storage.

use serde::{Deserialize, Serialize};

/// A file that belongs to a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SidecarKind {
    /// See safety rule 14.
    ActivityLog,
    /// See safety rule 13.
    UndoJournal,
}
