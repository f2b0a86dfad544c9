//! Counters that a node's successive stores keep for the rest of the consensus layer.

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::EntryPayload;

use crate::openraft_types::Entry;

/// Counts of the entries that the store has appended, and the proposals that it has applied.
#[derive(Debug, Default)]
pub(crate) struct StoreActivity {
    node: u64,
    own_appends: AtomicU64,
    proposals_since_snapshot: AtomicU64,
}

impl StoreActivity {
    pub(crate) fn new(node: u64) -> Self {
        Self { node, ..Self::default() }
    }

    /// The number of entries with proposals that the store has got from this node as the leader.
    pub(crate) fn own_appends(&self) -> u64 {
        self.own_appends.load(Ordering::Acquire)
    }

    /// The number of proposals that a restart would have to apply again.
    pub(crate) fn proposals_since_snapshot(&self) -> u64 {
        self.proposals_since_snapshot.load(Ordering::Relaxed)
    }

    pub(super) fn record_append(&self, entry: &Entry) {
        if matches!(entry.payload, EntryPayload::Normal(_)) && entry.log_id.leader_id.node_id == self.node {
            self.own_appends.fetch_add(1, Ordering::Release);
        }
    }

    pub(super) fn record_applied(&self, proposals: usize) {
        self.proposals_since_snapshot.fetch_add(proposals as u64, Ordering::Relaxed);
    }

    pub(super) fn record_snapshot(&self) {
        self.proposals_since_snapshot.store(0, Ordering::Relaxed);
    }
}
