//! Adds and removes replicas of a running mirror, and maintains the members' bitmaps for out-of-sync replicas.
//!
//! A bitmap is either complete or absent: a replica for which no member has one lacks everything. So a member receives
//! all missing chunks in one message; writes until then are in extents that are active on it. Afterwards it maintains
//! the bitmap itself.

use alloc::{string::ToString as _, vec::Vec};

use pollux_wire::id::ReplicaId;

use super::{
    Mirror, ReplicaOpPurpose,
    in_sync_set::{MirrorPeer, ReplicaSyncState},
};
use crate::{
    bitmap::VolumeChunkSet,
    inputs_and_effects::{MirrorEffect, MirrorStopReason},
    request::{ReplicaOp, ReplicaOpError, ReplicaOpTag},
};

/// Maximum number of runs in a bitmap. A run takes at most ten bytes, and a control message at most one megabyte.
pub(super) const BITMAP_RUNS_MAX: usize = 65_536;

impl Mirror {
    /// Adds an empty replica, or keeps a known one that was about to be removed.
    pub(super) fn add_replica(&mut self, replica: ReplicaId) {
        self.retired.remove(&replica);
        let everything = VolumeChunkSet::covering(&(0..self.size));
        self.peers.entry(replica).or_insert_with(|| MirrorPeer::new(ReplicaSyncState::OutOfSync, everything));
    }

    /// Treats the replica like a failed one, except that it does not catch up again. This takes it out of the in-sync
    /// set before its removal from the volume. `retired` keeps it from resyncing.
    pub(super) fn retire_replica(&mut self, replica: ReplicaId, fx: &mut Vec<MirrorEffect>) {
        if self.peers.contains_key(&replica) {
            self.fail_replica(replica, &ReplicaOpError::Io("it is being removed".to_string()), fx);
            // `fail_replica` spares the last member with all data, so that one is not retired either.
            if !self.is_healthy(replica) {
                self.retired.insert(replica);
            }
        }
    }

    /// Forgets a replica that the log has removed from the volume, and everything that was waiting for it.
    pub(super) fn remove_replica(&mut self, replica: ReplicaId, fx: &mut Vec<MirrorEffect>) {
        if self.members.len() == 1 && self.members.contains(&replica) {
            // The log never removes the last one; an event about the set will follow.
            return;
        }

        let was_member = self.members.remove(&replica);
        if let Some(peer) = self.peers.get_mut(&replica) {
            if peer.state != ReplicaSyncState::OutOfSync {
                peer.state = ReplicaSyncState::OutOfSync;
                fx.push(MirrorEffect::Disconnect { replica });
            }
            self.abort_ops(replica, &ReplicaOpError::Io("it was removed from the volume".to_string()), fx);
            self.peers.remove(&replica);
        }

        self.retired.remove(&replica);
        self.read_preference.retain(|id| *id != replica);
        // It will never resync, so nothing has to wait for members to record what it misses.
        self.leave_records.retain(|_, (_, missing)| *missing != replica);
        self.leave_record_retries.retain(|(_, missing)| *missing != replica);
        self.bitmap_updates.retain(|_, (_, outside)| *outside != replica);
        if self.proposed_replica == Some(replica) {
            // The proposal is refused, or void.
            self.proposed_replica = None;
        }
        // Requests in flight or in the queue may have waited only for this replica, so all are examined again.
        self.must_poll_all = true;
        self.may_unblock_queue = true;

        // A sealed mirror sends nothing; the next one finds the leftover bitmaps in `ResyncPlan::removed`.
        if !self.sealed {
            // Each member has room for only a few bitmaps of other replicas' missing data. This frees one.
            for member in self.healthy_replicas() {
                let tag =
                    self.submit(member, ReplicaOpPurpose::RemoveBitmap, ReplicaOp::RemoveBitmap(replica), 0..0, fx);
                self.bitmap_removals.insert(tag);
            }
        }
        // It may have been the only member with some acknowledged write.
        if was_member {
            self.stop_if_data_lost(fx);
        }
    }

    /// If another node removed the last replica with every acknowledged write, acknowledged data is lost. The mirror
    /// then stops, because the guest must not continue on a disk that lacks its writes (safety rule 12).
    pub(super) fn stop_if_data_lost(&mut self, fx: &mut Vec<MirrorEffect>) {
        let mut members = self.peers.values().filter(|peer| peer.state == ReplicaSyncState::Member);
        let Some(first) = members.next() else { return self.stop(MirrorStopReason::Evicted, fx) };

        // What one member lacks can be copied from another, unless all of them lack it.
        let mut missing_everywhere = first.missing.clone();
        for member in members {
            missing_everywhere.intersect(&member.missing);
        }
        if !missing_everywhere.is_empty() {
            self.stop(MirrorStopReason::Evicted, fx);
        }
    }

    /// Sends the members the bitmaps of replicas that await resync, once they have a free slot. A bitmap has the data
    /// that such a replica lacks. The members store it before copying starts, so that it survives a crash of this node.
    pub(super) fn send_bitmaps(&mut self, fx: &mut Vec<MirrorEffect>) {
        // A member holds only as many bitmaps as a volume can have other replicas.
        if !self.bitmap_removals.is_empty() {
            return;
        }
        // `RecordingMissing` is the state before copying; `sent` keeps the request from being repeated.
        for outside in self.replicas_where(|peer| peer.state == ReplicaSyncState::RecordingMissing { sent: false }) {
            if let Some(peer) = self.peers.get_mut(&outside) {
                peer.state = ReplicaSyncState::RecordingMissing { sent: true };
            }
            for member in self.healthy_replicas() {
                self.send_bitmap(member, outside, fx);
            }
        }
    }

    fn send_bitmap(&mut self, member: ReplicaId, outside: ReplicaId, fx: &mut Vec<MirrorEffect>) {
        let Some(peer) = self.peers.get(&outside) else { return };
        let missing = peer.missing.coarsen(BITMAP_RUNS_MAX);
        let tag =
            self.submit(member, ReplicaOpPurpose::UpdateBitmap, ReplicaOp::RecordMissing(outside, missing), 0..0, fx);
        self.bitmap_updates.insert(tag, (member, outside));
    }

    /// Handles a member's reply to a bitmap update. The bitmap has the data that the replica `outside` lacks. Its
    /// resync starts once all members that remain healthy have stored it.
    pub(super) fn on_bitmap_stored(
        &mut self,
        tag: ReplicaOpTag,
        failure: Option<&ReplicaOpError>,
        fx: &mut Vec<MirrorEffect>,
    ) {
        let Some((member, outside)) = self.bitmap_updates.remove(&tag) else { return };
        // Nothing more to do unless that replica is waiting for this step: it may have failed, or be copying already.
        let recording = |peer: &MirrorPeer| peer.state == ReplicaSyncState::RecordingMissing { sent: true };
        if !self.peers.get(&outside).is_some_and(recording) {
            return;
        }

        // A member that stays without the bitmap would not record what the replica misses, so the resync fails.
        if let Some(failure) = failure
            && self.is_healthy(member)
        {
            return self.fail_replica(outside, failure, fx);
        }

        let all_stored = !self.bitmap_updates.values().any(|(_, other)| *other == outside);
        if all_stored && let Some(peer) = self.peers.get_mut(&outside) {
            peer.state = ReplicaSyncState::Resyncing;
        }
    }

    /// A new member has acknowledged its join. It now gets the bitmaps of out-of-sync replicas, like the other members.
    pub(super) fn on_join_notice_done(&mut self, replica: ReplicaId, tag: ReplicaOpTag, fx: &mut Vec<MirrorEffect>) {
        self.join_notices.remove(&tag);
        self.may_unblock_queue = true;
        for outside in self.replicas_where(|peer| !peer.is_member_or_joining()) {
            self.send_bitmap(replica, outside, fx);
        }
    }
}
