//! Imports and exports that are under way. The log keeps them, so that a node's next daemon can run them again.

use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::id::Owner;

/// Work on a node's files, which only that node can do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeJob {
    /// The daemon that last started it.
    pub owner: Owner,
    /// What it does, for events: `the import of volume data`.
    pub title: String,
    /// The request, in a format that only the daemon reads.
    pub request: String,
    /// The number of daemons that have started it.
    pub attempts: u32,
}
