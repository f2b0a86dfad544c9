//! Membership of the in-sync set: how replicas fail, leave, resync and join.

use alloc::{
    collections::BTreeSet,
    string::{String, ToString as _},
    vec::Vec,
};

use pollux_wire::id::ReplicaId;

use self::ReplicaSyncState::{Failing, Joining, Member, OutOfSync, RecordingMissing, Resyncing};
use super::{Mirror, ReplicaOpPurpose};
use crate::{
    bitmap::{ExtentSet, VolumeChunkSet},
    inputs_and_effects::{MirrorEffect, MirrorStopReason},
    request::{ReplicaOp, ReplicaOpError, ReplicaOpTag},
};

/// The mirror's view of a replica.
#[derive(Debug)]
pub(super) struct MirrorPeer {
    pub(super) state: ReplicaSyncState,
    /// Its missing data. For a member: copied before anybody reads or writes it.
    pub(super) missing: VolumeChunkSet,
    /// Extents with data that was copied to it since the last request for a flush.
    pub(super) copied: ExtentSet,
    /// Extents that were written or copied since then, which a flush in flight may not cover.
    pub(super) unflushed: ExtentSet,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReplicaSyncState {
    /// In the set.
    Member,
    /// Possibly still in the set; it gets no more requests, and awaits removal through the log.
    Failing { reason: String },
    /// Outside the set, without requests.
    OutOfSync,
    /// Outside the set; the members are recording its missing data, or will be asked to.
    RecordingMissing { sent: bool },
    /// Outside the set; it receives new writes, and its missing data is being copied.
    Resyncing,
    /// Fully synced, and its replies are required; it awaits admission through the log.
    Joining(InSyncJoinStep),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum InSyncJoinStep {
    /// Requests from before its answers were needed have to end first, so that a flush covers them.
    Draining(BTreeSet<ReplicaOpTag>),
    /// All of its data is being put on stable storage.
    Flushing(ReplicaOpTag),
    /// The change is proposed to the log, or about to be.
    Proposed,
}

impl MirrorPeer {
    pub(super) fn new(state: ReplicaSyncState, missing: VolumeChunkSet) -> Self {
        Self { state, missing, copied: ExtentSet::default(), unflushed: ExtentSet::default() }
    }

    pub(super) fn is_member_or_joining(&self) -> bool {
        matches!(self.state, Member | Joining(_))
    }

    /// True if changes are sent to it.
    pub(super) fn receives_writes(&self) -> bool {
        matches!(self.state, Member | Resyncing | Joining(_))
    }
}

impl Mirror {
    pub(super) fn on_disconnect(&mut self, replica: ReplicaId, reason: &str, fx: &mut Vec<MirrorEffect>) {
        let failure = ReplicaOpError::Io(reason.to_string());
        self.fail_replica(replica, &failure, fx);
        // `fail_replica` spares the last member with all data, but its open requests will not be answered either.
        self.abort_ops(replica, &failure, fx);
    }

    /// Evicts members that may differ from the authority: they would miss data flushed from now on, yet could become
    /// authoritative if the authority were lost.
    pub(super) fn evict_diverged(&mut self, fx: &mut Vec<MirrorEffect>) {
        for replica in self.replicas_where(|peer| peer.state == Member && !peer.missing.is_empty()) {
            let failure = ReplicaOpError::Io("requests were in flight when the volume was last in use".into());
            self.fail_replica(replica, &failure, fx);
        }
    }

    /// A replica's host has rebooted. If the replica is still healthy it was the last one; otherwise it left the set
    /// when its session broke. So there is no other replica to recover from, and the mirror stops if acknowledged
    /// writes may be lost.
    pub(super) fn on_reboot(&mut self, replica: ReplicaId, fx: &mut Vec<MirrorEffect>) {
        if !self.is_healthy(replica) {
            return;
        }
        // The guest can go on only if no acknowledged write was lost. A write without an answer can still fail.
        // `stable_clock` counts the changes that a flush has covered, and `change_clock()` all that have ended. Writes
        // that are still in flight are in neither count, so the second check covers them.
        let had_unflushed_writes = self.stable_clock < self.hot_extents.change_clock();
        if had_unflushed_writes || !self.retract_acknowledgements(replica) {
            self.stop(MirrorStopReason::Rebooted, fx);
        }
    }

    /// Takes a replica out of service, unless it is the last member with all data. A member of the in-sync set only
    /// becomes `Failing` here: it counts as a member until the log has removed it (safety rule 12).
    pub(super) fn fail_replica(&mut self, replica: ReplicaId, failure: &ReplicaOpError, fx: &mut Vec<MirrorEffect>) {
        let survivors: Vec<ReplicaId> = self.healthy_replicas().into_iter().filter(|id| *id != replica).collect();
        let has_all_data = |id: &ReplicaId| self.peers.get(id).is_some_and(|peer| peer.missing.is_empty());
        let is_replaceable = survivors.iter().any(has_all_data);
        // Hot extents are the 4 MiB regions whose recent writes may not be durable on every replica.
        let hot = self.hot_chunks();
        let Some(peer) = self.peers.get_mut(&replica) else { return };
        let reason = failure.to_string();

        match peer.state {
            // The last replica with all data stays, since there is no other. The request fails and is retried later.
            Member if !is_replaceable => return,
            Member => {
                // It may lose whatever it has not flushed, and all of that lies in the hot extents.
                peer.missing.union(&hot);
                peer.state = Failing { reason };
                fx.push(MirrorEffect::Disconnect { replica });
                // The others record on disk what it misses, so that its return needs no full copy.
                for survivor in survivors {
                    self.record_leave(survivor, replica, fx);
                }
            }
            // Its join may have been committed, or still may be, so another entry must remove it. The members keep
            // their bitmaps until notified of its return.
            Joining(InSyncJoinStep::Proposed) => {
                peer.state = Failing { reason };
                fx.push(MirrorEffect::Disconnect { replica });
            }
            // It was still catching up and is not in the set, so no log entry is needed.
            RecordingMissing { .. } | Resyncing | Joining(_) => {
                peer.state = OutOfSync;
                fx.push(MirrorEffect::Disconnect { replica });
                fx.push(MirrorEffect::ResyncFailed { replica, reason });
            }
            // Its failure has been handled already.
            Failing { .. } | OutOfSync => return,
        }
        self.abort_ops(replica, failure, fx);
    }

    /// Asks the member `recorder` to track what `leaving` misses. No write is acknowledged until it has answered.
    fn record_leave(&mut self, recorder: ReplicaId, leaving: ReplicaId, fx: &mut Vec<MirrorEffect>) {
        let tag = self.submit(recorder, ReplicaOpPurpose::RecordLeave, ReplicaOp::RecordLeave(leaving), 0..0, fx);
        self.leave_records.insert(tag, (recorder, leaving));
    }

    /// Fails all requests to a replica, and records the data that it lacks as a result.
    pub(super) fn abort_ops(&mut self, replica: ReplicaId, failure: &ReplicaOpError, fx: &mut Vec<MirrorEffect>) {
        let ops = self.pending_ops.iter().filter(|(_, op)| op.replica == replica);
        let aborted: Vec<(ReplicaOpTag, ReplicaOpPurpose)> = ops.map(|(tag, op)| (*tag, op.purpose)).collect();
        for (tag, purpose) in aborted {
            self.pending_ops.remove(&tag);
            // If this was a write that the mirror had stopped waiting for, it no longer blocks copies to its range.
            self.abandoned_writes.remove(&tag);
            // No answer will be accepted any more, so each operation's cleanup runs here, as if it had failed.
            match purpose {
                ReplicaOpPurpose::Request(request) => self.on_request_part_done(request, replica, Err(failure.clone())),
                ReplicaOpPurpose::RecordLeave => self.on_record_failed(tag),
                ReplicaOpPurpose::Copy(copy) => self.advance_copy(copy, tag, false, fx),
                ReplicaOpPurpose::InternalFlush => self.on_flush_done(tag, false, fx),
                ReplicaOpPurpose::Settling => self.on_settling_failed(replica, tag),
                ReplicaOpPurpose::JoinNotice => self.on_join_notice_failed(replica, tag),
                ReplicaOpPurpose::ResyncFlush => {
                    self.resync_flushes.remove(&tag);
                }
                ReplicaOpPurpose::UpdateBitmap => self.on_bitmap_stored(tag, Some(failure), fx),
                ReplicaOpPurpose::RemoveBitmap => {
                    self.bitmap_removals.remove(&tag);
                }
                ReplicaOpPurpose::TrackChanges => {
                    self.change_updates.remove(&tag);
                }
                ReplicaOpPurpose::Digest => self.finish_digest(replica, tag, None, fx),
                // Nothing tracks these apart from `pending_ops` and the replica's state.
                ReplicaOpPurpose::JoinFlush | ReplicaOpPurpose::Detached => {}
            }
        }
        // Guest requests may have waited for these operations, so the queue is examined again.
        self.may_unblock_queue = true;
        self.end_copies(replica);
    }

    /// A member failed to record a missing replica. This is retried unless the member leaves. Writes are not
    /// acknowledged until every healthy member tracks what the leaving replica misses.
    pub(super) fn on_record_failed(&mut self, tag: ReplicaOpTag) {
        if let Some((recorder, missing)) = self.leave_records.remove(&tag)
            && self.is_healthy(recorder)
        {
            self.leave_record_retries.insert((recorder, missing));
        }
    }

    /// Asks members again to track what a leaving replica misses, after they failed to store that. Called periodically.
    pub(super) fn retry_leave_records(&mut self, fx: &mut Vec<MirrorEffect>) {
        for (recorder, leaving) in core::mem::take(&mut self.leave_record_retries) {
            // A member that has failed since is leaving too, so its record is no longer needed.
            if self.is_healthy(recorder) {
                self.record_leave(recorder, leaving, fx);
            }
        }
    }

    /// A replica may have missed the message to clear the dirty marks of some extents (4 MiB regions). The mirror
    /// tracks them as marked again, so that a later flush repeats the message. A replica that has left the in-sync set
    /// needs no retry: its marks are reset when it rejoins.
    pub(super) fn on_settling_failed(&mut self, replica: ReplicaId, tag: ReplicaOpTag) {
        if let Some(extents) = self.settling.remove(&tag)
            && self.is_healthy(replica)
        {
            self.hot_extents.add_diverged(&extents);
            // Otherwise the flush that settles them again would count as redundant.
            self.last_flush_coverage = None;
        }
    }

    /// Adopts an in-sync set that the log has committed, and reconciles each replica's local state with it.
    pub(super) fn on_set_committed(&mut self, version: u64, members: BTreeSet<ReplicaId>, fx: &mut Vec<MirrorEffect>) {
        // Ignore a repeated or outdated notice. The log never commits an empty set.
        if version <= self.set_version || members.is_empty() {
            return;
        }
        self.set_version = version;
        self.members = members;
        // An open proposal compares the old version, so it has either won or can only be refused.
        self.proposed_replica = None;
        // A member that this mirror has never seen counts as lacking everything, so the loop below makes it leave.
        let unknown: Vec<ReplicaId> = self.members.iter().copied().filter(|id| !self.peers.contains_key(id)).collect();
        for member in unknown {
            self.add_replica(member);
        }
        // Requests may have waited only for a replica that has left.
        self.must_poll_all = true;
        self.may_unblock_queue = true;

        // The regions with writes that may not be durable everywhere. A replica that leaves may lose those.
        let hot = self.hot_chunks();
        let mut evicted_elsewhere = false;
        for replica in self.replicas_where(|_| true) {
            let is_in_set = self.members.contains(&replica);
            let Some(peer) = self.peers.get_mut(&replica) else { continue };
            match (&peer.state, is_in_set) {
                // This mirror's proposal has won. The new member is told which dirty marks to keep, and is queued to
                // get the bitmaps for incremental backups.
                (Joining(InSyncJoinStep::Proposed), true) => {
                    peer.state = Member;
                    self.send_join_notice(replica, fx);
                    self.members_lacking_changes.insert(replica);
                }
                // Its removal is committed, so writes no longer wait for it.
                (Failing { .. }, false) => {
                    peer.state = OutOfSync;
                    self.release_flushes_from(replica);
                }
                // Another node took it out of the set.
                (Member, false) => {
                    evicted_elsewhere = true;
                    peer.state = OutOfSync;
                    peer.missing.union(&hot);
                    fx.push(MirrorEffect::Disconnect { replica });
                    self.abort_ops(replica, &ReplicaOpError::Io("it was removed from the in-sync set".into()), fx);
                }
                // Another node took it into the set before it was complete.
                (OutOfSync | RecordingMissing { .. } | Resyncing | Joining(_), true) => {
                    let reason = "it joined the in-sync set before it had all data";
                    peer.state = Failing { reason: reason.into() };
                    fx.push(MirrorEffect::Disconnect { replica });
                    self.abort_ops(replica, &ReplicaOpError::Io(reason.into()), fx);
                }
                // The local state already agrees with the log, or its change is still to come.
                (Member | Failing { .. }, true)
                | (OutOfSync | RecordingMissing { .. } | Resyncing | Joining(_), false) => {}
            }
        }

        // This mirror never evicts the last replica with all data, but another node cannot know which that is.
        if evicted_elsewhere {
            self.stop_if_data_lost(fx);
        }
    }

    /// If the replica stays, the notice must be resent, or everything copied to it would stay active there forever.
    pub(super) fn on_join_notice_failed(&mut self, replica: ReplicaId, tag: ReplicaOpTag) {
        self.join_notices.remove(&tag);
        if self.is_healthy(replica) {
            self.join_notice_retries.insert(replica);
        }
    }

    pub(super) fn retry_join_notices(&mut self, fx: &mut Vec<MirrorEffect>) {
        for replica in core::mem::take(&mut self.join_notice_retries) {
            if self.is_healthy(replica) {
                self.send_join_notice(replica, fx);
            }
        }
    }

    /// Tells a new member which extents are still active, and the others that they need no bitmap for it. Active (hot)
    /// extents are the 4 MiB regions in which replicas may differ. The new member clears all other marks, which its
    /// resync has left behind.
    fn send_join_notice(&mut self, replica: ReplicaId, fx: &mut Vec<MirrorEffect>) {
        let hot = self.hot_extents.extents();
        let tag = self.submit(replica, ReplicaOpPurpose::JoinNotice, ReplicaOp::Joined(hot.clone()), 0..0, fx);
        // Until it answers, writes to other extents wait: the notice could arrive later and erase their marks.
        self.join_notices.insert(tag, hot);
        // Nobody waits for these answers. A leftover bitmap costs extra copying at worst.
        for member in self.healthy_replicas().into_iter().filter(|id| *id != replica) {
            self.submit(member, ReplicaOpPurpose::Detached, ReplicaOp::RemoveBitmap(replica), 0..0, fx);
        }
    }

    /// Starts to bring back a replica that is outside the in-sync set. `missing` has the regions that its own records
    /// mark as dirty. Ignored if it is already catching up, is being removed (`retired`), or the mirror is shutting
    /// down.
    pub(super) fn start_resync(&mut self, replica: ReplicaId, missing: &VolumeChunkSet) {
        if let Some(peer) = self.peers.get_mut(&replica)
            && peer.state == OutOfSync
            && self.finishing_since.is_none()
            && !self.retired.contains(&replica)
        {
            // Writes since this mirror began, or since the replica left, are counted already.
            peer.missing.union(missing);
            peer.missing.clip(self.size);
            // Before copying starts, the members must record on disk what it lacks. `send_bitmaps` asks them to.
            peer.state = RecordingMissing { sent: false };
        }
    }

    /// From time to time, puts copied data on stable storage on replicas that are catching up, and records it as
    /// settled there. If the connection breaks after that, the data is not copied again. To settle is to clear the
    /// replica's dirty marks; `on_resync_flush_done` does that after the flush.
    pub(super) fn flush_resyncing_replicas(&mut self, fx: &mut Vec<MirrorEffect>) {
        let is_flushing = |id: ReplicaId| {
            self.pending_ops.values().any(|op| op.replica == id && op.purpose == ReplicaOpPurpose::ResyncFlush)
        };
        let mut due = self.replicas_where(|peer| peer.state == Resyncing && !peer.copied.is_empty());
        // One flush at a time for each replica, since `unflushed` can only track the writes since one flush.
        due.retain(|id| !is_flushing(*id));

        for id in due {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            // The flush covers what was copied so far. From here on, `unflushed` collects the regions that it may miss.
            let copied = core::mem::take(&mut peer.copied);
            peer.unflushed = ExtentSet::default();
            let tag = self.submit(id, ReplicaOpPurpose::ResyncFlush, ReplicaOp::Flush, 0..0, fx);
            self.resync_flushes.insert(tag, copied);
        }
    }

    /// A resyncing replica has flushed the data copied to it. Tells it to clear the dirty marks of those extents (4 MiB
    /// regions), so that they are not copied again if the resync is interrupted.
    pub(super) fn on_resync_flush_done(&mut self, id: ReplicaId, tag: ReplicaOpTag, fx: &mut Vec<MirrorEffect>) {
        let Some(copied) = self.resync_flushes.remove(&tag) else { return };
        // If it has failed since, its marks must stay. If it is joining, the join resets them anyway.
        let Some(peer) = self.peers.get(&id).filter(|peer| peer.state == Resyncing) else { return };

        // An extent keeps its mark if it may still differ between replicas (hot), was written since the flush began, or
        // is not completely copied.
        let hot = self.hot_extents.extents();
        let mut settled = ExtentSet::default();
        for extent in copied.without(&hot).without(&peer.unflushed).iter() {
            let range = ExtentSet::range_of(extent);
            let copying = self.copies.values().any(|copy| copy.overlaps(id, &range));
            if !copying && !peer.missing.overlaps(&range) {
                settled.insert(extent);
            }
        }

        if !settled.is_empty() {
            let tag = self.submit(id, ReplicaOpPurpose::Settling, ReplicaOp::Settled(settled.clone()), 0..0, fx);
            // Guest writes to these extents wait for the answer. One that overtook the message would lose its mark.
            self.settling.insert(tag, settled);
        }
    }

    /// Replicas that are catching up and lack nothing more join the set, step by step. Each drains its earlier
    /// operations, is flushed, and is then proposed to the log.
    pub(super) fn advance_joins(&mut self, fx: &mut Vec<MirrorEffect>) {
        for replica in self.replicas_where(|_| true) {
            let Some(peer) = self.peers.get_mut(&replica) else { continue };
            let copying = self.copies.values().any(|copy| copy.to == replica);
            if peer.state == Resyncing && peer.missing.is_empty() && !copying {
                // From here on its answers are required, so it misses no write that the guest sees succeed.
                let earlier_ops = self.pending_ops.iter().filter(|(_, op)| op.replica == replica).map(|(tag, _)| *tag);
                peer.state = Joining(InSyncJoinStep::Draining(earlier_ops.collect()));
            }

            // The guest's earlier flushes did not reach it, so it needs one of its own before it counts.
            if let Joining(InSyncJoinStep::Draining(earlier_ops)) = &peer.state
                && !earlier_ops.iter().any(|tag| self.pending_ops.contains_key(tag))
            {
                let tag = self.submit(replica, ReplicaOpPurpose::JoinFlush, ReplicaOp::Flush, 0..0, fx);
                if let Some(peer) = self.peers.get_mut(&replica) {
                    peer.state = Joining(InSyncJoinStep::Flushing(tag));
                }
            }
        }
    }

    /// A joining replica has all of its data on stable storage, so its join may be proposed to the log. The tag must
    /// match: a flush from an earlier attempt does not cover data that was copied since.
    pub(super) fn on_join_flushed(&mut self, replica: ReplicaId, tag: ReplicaOpTag) {
        if let Some(peer) = self.peers.get_mut(&replica)
            && peer.state == Joining(InSyncJoinStep::Flushing(tag))
        {
            peer.state = Joining(InSyncJoinStep::Proposed);
        }
    }

    /// True once the other members have on stable storage what `replica` misses. It may leave the set only then.
    fn is_leave_recorded(&self, replica: ReplicaId) -> bool {
        let mut unrecorded = self.leave_records.values().chain(&self.leave_record_retries);
        !unrecorded.any(|(_, leaving)| *leaving == replica)
    }

    /// Proposes one change of the set at a time: each compares the version that the previous one made.
    pub(super) fn propose_set_change(&mut self, fx: &mut Vec<MirrorEffect>) {
        if self.proposed_replica.is_some() {
            return;
        }

        // Removals come first, because the guest's writes wait for them.
        for (&replica, peer) in &self.peers {
            // The other members must first have recorded on disk what it misses, for its later resync.
            if let Failing { reason } = &peer.state
                && self.is_leave_recorded(replica)
            {
                self.proposed_replica = Some(replica);
                fx.push(MirrorEffect::ProposeLeave { replica, version: self.set_version, reason: reason.clone() });
                return;
            }
        }

        // `Proposed` also covers a replica that is copied and flushed, and only waits for its turn here.
        let joining = self.peers.iter().find(|(_, peer)| peer.state == Joining(InSyncJoinStep::Proposed));
        if let Some((&replica, _)) = joining {
            self.proposed_replica = Some(replica);
            fx.push(MirrorEffect::ProposeJoin { replica, version: self.set_version });
        }
    }
}
