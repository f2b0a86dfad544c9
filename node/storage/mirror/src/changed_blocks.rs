//! Changed block tracking: the chunks that have been written since a backup (safety rule 31).
//!
//! A [`ChangeId`] names the content that a volume had at one moment. Outside the bitmap for that ID, a replica still
//! has that content. Each replica keeps this true by itself: it records all of its writes, also those of a resync or an
//! undo. So any in-sync replica's bitmap is enough, and losing one only costs a full read.

use alloc::collections::{BTreeMap, BTreeSet};
use core::ops::Range;

use serde::{Deserialize, Serialize};

use crate::bitmap::{ExtentSet, VolumeChunkSet};

/// Maximum number of bitmaps of a volume: for four repositories, the last backup and a running one.
pub const CHANGE_IDS_MAX: usize = 8;

/// Identifies the content of a volume at one moment. It must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ChangeId {
    /// The receiver of that content, such as a repository.
    pub target: u64,
    /// A random number for the moment.
    #[serde(rename = "point")]
    pub nonce: u64,
}

/// The chunks that may have changed since each of some moments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedBlocks(BTreeMap<ChangeId, VolumeChunkSet>);

/// An update to [`ChangedBlocks`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangedBlocksUpdate {
    /// Starts or replaces a bitmap. If there are too many, one is dropped, preferably another target's.
    Set(ChangeId, VolumeChunkSet),
    /// Adds chunks to those of these bitmaps that exist.
    Add(ChangedBlocks),
    /// Drops all other bitmaps.
    Retain(BTreeSet<ChangeId>),
}

impl ChangedBlocks {
    /// The chunks that may have changed since that moment. `None`: any may have.
    #[must_use]
    pub fn since(&self, id: ChangeId) -> Option<&VolumeChunkSet> {
        self.0.get(&id)
    }

    /// All bitmaps.
    pub fn iter(&self) -> impl Iterator<Item = (ChangeId, &VolumeChunkSet)> {
        self.0.iter().map(|(id, chunks)| (*id, chunks))
    }

    /// True if nothing is tracked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The same IDs, each with a bitmap derived from its own.
    #[must_use]
    pub fn map(&self, derive: impl Fn(&VolumeChunkSet) -> VolumeChunkSet) -> Self {
        Self(self.iter().map(|(id, chunks)| (id, derive(chunks))).collect())
    }

    /// Updates the bitmaps of chunks changed since each backup. Dropping one is safe: that backup then reads
    /// everything.
    pub(crate) fn apply(&mut self, update: &ChangedBlocksUpdate) {
        match update {
            ChangedBlocksUpdate::Set(id, chunks) => {
                self.0.remove(id);
                // By the IDs alone: a replay of the log has other chunks at this point, and must drop the same one.
                // `false` sorts first, so another repository's bitmap goes before one that this backup may build on.
                while self.0.len() >= CHANGE_IDS_MAX
                    && let Some(dropped) = self.0.keys().copied().min_by_key(|other| other.target == id.target)
                {
                    self.0.remove(&dropped);
                }
                self.0.insert(*id, chunks.clone());
            }
            ChangedBlocksUpdate::Add(more) => {
                for (id, chunks) in more.iter() {
                    // An absent bitmap stays absent. A new one would lack the earlier changes, and a backup would skip
                    // them.
                    self.0.entry(id).and_modify(|known| known.union(chunks));
                }
            }
            ChangedBlocksUpdate::Retain(ids) => self.0.retain(|id, _| ids.contains(id)),
        }
    }

    /// Adds a range to every bitmap.
    pub(crate) fn record(&mut self, range: &Range<u64>) {
        for chunks in self.0.values_mut() {
            chunks.insert(range);
        }
    }

    /// Adds chunks to every bitmap.
    pub(crate) fn record_all(&mut self, changed: &VolumeChunkSet) {
        for chunks in self.0.values_mut() {
            chunks.union(changed);
        }
    }

    /// The changes in these extents; `None` if there are none.
    pub(crate) fn within(&self, extents: &ExtentSet) -> Option<Self> {
        let within = self.map(|chunks| chunks.within(extents));
        let has_changes = within.iter().any(|(_, chunks)| !chunks.is_empty());
        has_changes.then_some(within)
    }

    /// Combines the bitmaps of two identical replicas. Each has every change, so their intersection has it too.
    pub(crate) fn combine(&mut self, other: &Self) {
        for (id, chunks) in other.iter() {
            match self.0.get_mut(&id) {
                Some(known) => known.intersect(chunks),
                // Only the other replica tracks this backup, and one complete bitmap is enough.
                None => self.apply(&ChangedBlocksUpdate::Set(id, chunks.clone())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;
    use crate::bitmap::DIRTY_CHUNK_BYTES;

    fn id(nonce: u64) -> ChangeId {
        ChangeId { target: 1, nonce }
    }

    fn chunks(numbers: Range<u64>) -> VolumeChunkSet {
        VolumeChunkSet::covering(&(numbers.start * DIRTY_CHUNK_BYTES..numbers.end * DIRTY_CHUNK_BYTES))
    }

    fn tracking(bitmaps: impl IntoIterator<Item = (u64, Range<u64>)>) -> ChangedBlocks {
        let mut changes = ChangedBlocks::default();
        for (point, numbers) in bitmaps {
            changes.apply(&ChangedBlocksUpdate::Set(id(point), chunks(numbers)));
        }
        changes
    }

    #[test]
    fn dropped_bitmap_does_not_depend_on_the_chunks() {
        let kept = |written| {
            let changes = tracking((0..=CHANGE_IDS_MAX as u64).map(|point| (point, 0..u64::from(point == written))));
            changes.iter().map(|(id, _)| id).collect::<Vec<_>>()
        };
        assert_eq!(kept(3).len(), CHANGE_IDS_MAX);
        assert_eq!(kept(3), kept(5));
    }

    #[test]
    fn added_chunks_do_not_revive_a_dropped_bitmap() {
        let mut changes = tracking([(1, 0..1), (2, 0..1)]);
        changes.apply(&ChangedBlocksUpdate::Retain([id(2)].into()));
        changes.apply(&ChangedBlocksUpdate::Add(tracking([(1, 1..2), (2, 1..2)])));
        assert_eq!(changes, tracking([(2, 0..2)]));
    }

    #[test]
    fn identical_replicas_narrow_each_others_bitmaps() {
        let mut changes = tracking([(1, 0..4), (2, 0..1)]);
        changes.combine(&tracking([(1, 2..6), (3, 5..6)]));
        assert_eq!(changes, tracking([(1, 2..4), (2, 0..1), (3, 5..6)]));
    }
}
