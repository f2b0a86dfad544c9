//! The mirror's part in changed block tracking (safety rule 31).
//!
//! It keeps the bitmaps in memory, starts new ones on the members, and hands them to a replica that joins. No guest
//! write begins while a bitmap is on its way: it might arrive first, and be missing from the bitmap that replaces the
//! old one.

use alloc::{collections::BTreeSet, vec::Vec};
use core::ops::Range;

use pollux_wire::id::ReplicaId;

use super::{Mirror, ReplicaOpPurpose, add_remove_replicas::BITMAP_RUNS_MAX};
use crate::{
    bitmap::VolumeChunkSet,
    changed_blocks::{ChangeId, ChangedBlocks, ChangedBlocksUpdate},
    inputs_and_effects::MirrorEffect,
    request::ReplicaOp,
    resync_plan::InheritedChanges,
};

impl Mirror {
    /// Continues the change tracking of earlier mirrors. Call it before the first event.
    #[must_use]
    pub fn with_changes(mut self, InheritedChanges { changes, lacking }: InheritedChanges) -> Self {
        assert!(!self.has_begun, "writes would be missing from the bitmaps");
        self.changes = changes;
        self.members_lacking_changes = lacking;
        self
    }

    /// The chunks that may have changed since each tracked moment. They may reach beyond the end of the volume.
    #[must_use]
    pub fn changes(&self) -> &ChangedBlocks {
        &self.changes
    }

    /// Starts a bitmap of the chunks that change from now on, for a later incremental backup (safety rule 31).
    pub(super) fn track_changes(&mut self, id: ChangeId, fx: &mut Vec<MirrorEffect>) {
        // A read returns what earlier writes leave behind, but a member that fails first never gets them. So the bitmap
        // starts with the ranges of all unfinished writes.
        let mut unsettled = VolumeChunkSet::default();
        let waiting = self.queued_requests.iter().map(|(request, _)| request);
        for request in self.in_flight.values().map(|io| &io.request).chain(waiting) {
            if request.kind.is_write() {
                unsettled.insert(&request.range);
            }
        }
        // Data that has yet to be copied to a member counts as changed, too.
        for peer in self.peers.values().filter(|peer| peer.is_member_or_joining()) {
            unsettled.union(&peer.missing);
        }

        // `coarsen` rounds the bitmap up to fit in one message. Extra chunks only make the backup read more.
        self.update_changes(&ChangedBlocksUpdate::Set(id, unsettled.coarsen(BITMAP_RUNS_MAX)), fx);
    }

    pub(super) fn retain_changes(&mut self, ids: BTreeSet<ChangeId>, fx: &mut Vec<MirrorEffect>) {
        self.update_changes(&ChangedBlocksUpdate::Retain(ids), fx);
    }

    /// A backup may have read the data that a repair replaces, so it counts as changed on the other members too.
    pub(super) fn record_repair(&mut self, range: &Range<u64>, fx: &mut Vec<MirrorEffect>) {
        if !self.changes.is_empty() {
            let repaired = self.changes.map(|_| VolumeChunkSet::covering(range));
            self.update_changes(&ChangedBlocksUpdate::Add(repaired), fx);
        }
    }

    /// True if some healthy member has answered every update of its changed blocks.
    pub(super) fn has_updated_member(&self) -> bool {
        let updates = self.change_updates.iter().filter_map(|tag| self.pending_ops.get(tag));
        self.healthy_replicas().iter().any(|member| updates.clone().all(|update| update.replica != *member))
    }

    fn update_changes(&mut self, update: &ChangedBlocksUpdate, fx: &mut Vec<MirrorEffect>) {
        self.changes.apply(update);
        for member in self.healthy_replicas() {
            self.send_update(member, update.clone(), fx);
        }
    }

    /// Sends all bitmaps to the members that lack some. These bitmaps have the chunks changed since each backup. Every
    /// member needs them, since any may be the last one left.
    pub(super) fn send_changes(&mut self, fx: &mut Vec<MirrorEffect>) {
        while let Some(replica) = self.members_lacking_changes.pop_first() {
            // Without bitmaps nothing is sent: the replica's node may be too old to understand it.
            if self.is_healthy(replica) && !self.changes.is_empty() {
                // `coarsen` rounds each bitmap up to fit in one message. Extra chunks only make a backup read more.
                let bitmaps = self.changes.map(|chunks| chunks.coarsen(BITMAP_RUNS_MAX));
                let ids = bitmaps.iter().map(|(id, _)| id).collect();
                // Drop the replica's obsolete bitmaps, since it has room for only a few.
                self.send_update(replica, ChangedBlocksUpdate::Retain(ids), fx);
                for (id, chunks) in bitmaps.iter() {
                    self.send_update(replica, ChangedBlocksUpdate::Set(id, chunks.clone()), fx);
                }
            }
        }
    }

    fn send_update(&mut self, replica: ReplicaId, update: ChangedBlocksUpdate, fx: &mut Vec<MirrorEffect>) {
        let tag = self.submit(replica, ReplicaOpPurpose::TrackChanges, ReplicaOp::TrackChanges(update), 0..0, fx);
        self.change_updates.insert(tag);
    }
}
