//! Clean shutdown of a mirror: either seals it for the mirror that takes over elsewhere (docs/adr/0017), or settles all
//! extents for the next start.

use alloc::{string::ToString as _, vec::Vec};

use pollux_wire::id::{Generation, ReplicaId};

use super::{
    Mirror,
    guest_io::FLUSH_INTERVAL_MS,
    in_sync_set::{
        InSyncJoinStep::{Draining, Flushing, Proposed},
        MirrorPeer,
        ReplicaSyncState::{self, Failing, Joining, Member, OutOfSync, RecordingMissing, Resyncing},
    },
};
use crate::{
    handover_seal::MirrorHandoverSeal,
    inputs_and_effects::{MirrorEffect, MirrorInput},
    request::ReplicaOpError,
};

/// Maximum number of runs of each changed block bitmap in a seal, which travels during the guest's pause.
const SEAL_RUNS_MAX: usize = 4_096;

impl Mirror {
    /// True from a successful [`MirrorInput::Seal`] until [`MirrorInput::Unseal`]. Requests wait meanwhile, until that
    /// or [`MirrorInput::Finish`].
    #[must_use]
    pub const fn is_sealed(&self) -> bool {
        self.sealed
    }

    /// Confirms that all members are equal, if they are. From then on no replica gets a request. The seal goes to the
    /// mirror on the node that takes over the paused guest, which then need not resync the members.
    pub(super) fn seal(&mut self, generation: Generation, fx: &mut Vec<MirrorEffect>) {
        if let Some(reason) = self.seal_blocker() {
            fx.push(MirrorEffect::NotSealed { reason });
            return;
        }

        // Only background work is left. It ends here, because the replicas are about to get another writer.
        self.stop_comparing();
        self.drop_non_members(fx);
        self.abort_all_ops(fx);
        // Acknowledged writes that waited only for a dropped replica end here.
        self.poll_requests(fx);
        assert!(self.in_flight.is_empty() && self.pending_ops.is_empty(), "sealed with requests in flight");

        // The seal replaces a clean shutdown that may be in progress.
        self.finishing_since = None;
        self.sealed = true;
        let version = self.set_version;
        let members = self.members.clone();
        // The members are equal, but these regions may be unflushed. A member whose host reboots can lose them.
        let active = self.hot_extents.extents();
        // The bitmaps for incremental backups travel while the guest is paused, so they are rounded up to stay small.
        let changes = self.changes.map(|chunks| chunks.coarsen(SEAL_RUNS_MAX));
        fx.push(MirrorEffect::Sealed(MirrorHandoverSeal { generation, version, members, active, changes }));
    }

    /// The reason why two members may differ, or come to differ. `None` means that all members of the in-sync set are
    /// equal, so another node can take over without a resync.
    fn seal_blocker(&self) -> Option<&'static str> {
        if !self.queued_requests.is_empty() || self.in_flight.values().any(|io| io.result.is_none()) {
            return Some("requests are outstanding");
        }
        // Until it has ended everywhere, it is unknown which replicas have it.
        if self.in_flight.values().any(|io| io.result.as_ref().is_some_and(Result::is_err)) {
            return Some("a failed request is still in flight");
        }
        // A request that the guest no longer waits for could still change a member after the handover.
        let needed = self.required_replicas();
        if self.in_flight.values().any(|io| io.is_pending_on(&needed)) {
            return Some("an abandoned write may still reach a replica");
        }

        // The seal names the members, so no join or removal may be undecided. `leave_records` are unfinished requests
        // to members to track what a leaving replica misses.
        let in_transition = |state: &ReplicaSyncState| matches!(state, Failing { .. } | Joining(Proposed));
        let recording = !self.leave_records.is_empty() || !self.leave_record_retries.is_empty();
        if self.proposed_replica.is_some() || recording || self.peers.values().any(|peer| in_transition(&peer.state)) {
            return Some("the in-sync set is changing");
        }

        // A member can lack data after a failed write, or a mismatch found by a scrub, until the repair is complete.
        let has_all_data =
            |id: &ReplicaId| self.peers.get(id).is_some_and(|peer| peer.state == Member && peer.missing.is_empty());
        if !self.members.iter().all(has_all_data) {
            return Some("a replica in the in-sync set is missing data");
        }
        None
    }

    /// Stops writes and resync to replicas outside the set, when the mirror is sealed, unsealed or finishing. A later
    /// mirror learns what they lack from the members' bitmaps.
    fn drop_non_members(&mut self, fx: &mut Vec<MirrorEffect>) {
        // These states all precede the proposal to join. After it a replica may be a member, and only the log can
        // remove it.
        let outside = |peer: &MirrorPeer| {
            matches!(peer.state, RecordingMissing { .. } | Resyncing | Joining(Draining(_) | Flushing(_)))
        };
        for replica in self.replicas_where(outside) {
            if let Some(peer) = self.peers.get_mut(&replica) {
                peer.state = OutOfSync;
            }
            fx.push(MirrorEffect::Disconnect { replica });
            self.abort_ops(replica, &ReplicaOpError::Io("the guest is stopping on this node".to_string()), fx);
        }
    }

    /// Counts every open request to any replica as failed. When the mirror is being sealed, none of them changes data.
    fn abort_all_ops(&mut self, fx: &mut Vec<MirrorEffect>) {
        let ended = ReplicaOpError::Io("the guest was about to resume on another node".to_string());
        for replica in self.replicas_where(|_| true) {
            self.abort_ops(replica, &ended, fx);
        }
    }

    /// All sessions are new. Changes of the set that were proposed under an earlier generation may never be decided:
    /// they are proposed again, and the version shows whether they took effect. This runs when a handover is called off
    /// and the guest resumes on this node.
    pub(super) fn unseal(&mut self, fx: &mut Vec<MirrorEffect>) {
        self.proposed_replica = None;
        // The guest continues, so a clean shutdown is off. Comparisons and resyncs ended with the old sessions.
        self.finishing_since = None;
        self.stop_comparing();
        self.drop_non_members(fx);
        // Only replicas whose join was proposed are left. It may have been committed, so they leave through the log.
        for replica in self.replicas_where(|peer| matches!(peer.state, Joining(_))) {
            let failure = ReplicaOpError::Io("its session ended while it was joining the in-sync set".to_string());
            self.fail_replica(replica, &failure, fx);
        }
        // Requests from the old sessions will never be answered.
        self.abort_all_ops(fx);
    }

    /// The guest is elsewhere, or will be. Only decisions of the log and the guest's return matter. A sealed mirror has
    /// promised the next writer that all members are equal, so it sends nothing to any replica.
    pub(super) fn on_while_sealed(&mut self, event: MirrorInput, fx: &mut Vec<MirrorEffect>) {
        match event {
            // A repeated request gets a seal again.
            MirrorInput::Seal { generation } => self.seal(generation, fx),
            MirrorInput::Unseal => {
                self.sealed = false;
                self.unseal(fx);
                self.advance(fx);
            }
            // Only queued: it runs if the guest resumes here, and fails on `Finish`.
            MirrorInput::Request(request) => self.queue_request(request, fx),
            MirrorInput::SetCommitted { version, members } => self.on_set_committed(version, members, fx),
            // From sessions that have ended, or from another mirror.
            MirrorInput::ReplicaOpDone { .. }
            | MirrorInput::Digest { .. }
            | MirrorInput::Disconnected { .. }
            | MirrorInput::Rebooted { .. }
            | MirrorInput::ActiveExtents(_)
            | MirrorInput::StartResync { .. } => {}
            // `Fenced` is expected, since the handover changes the writer. The rest would lead to requests to replicas.
            MirrorInput::Compare { .. } | MirrorInput::CompareBehindCopy { .. } | MirrorInput::Fenced => {}
            MirrorInput::CopyCredit(_)
            | MirrorInput::Holes { .. }
            | MirrorInput::Tick
            | MirrorInput::Release { .. } => {}
            MirrorInput::TrackChanges(_) | MirrorInput::RetainChanges(_) => {}
            // The guest will not return.
            MirrorInput::Finish => {
                for (request, _) in self.queued_requests.drain(..) {
                    fx.push(MirrorEffect::Reply { request: request.id, result: Err(ReplicaOpError::Fenced) });
                }
                // It counts blocked requests in the queue, which is empty now.
                self.blocked_count = 0;
            }
            MirrorInput::Added { replica } => self.add_replica(replica),
            MirrorInput::Removed { replica } => self.remove_replica(replica, fx),
            MirrorInput::SetReadPreference(prefer) => self.read_preference = prefer,
            MirrorInput::Grown(size) => self.size = self.size.max(size),
        }
    }

    /// Prepares for the next start, so that it has nothing to copy.
    pub(super) fn finish(&mut self, fx: &mut Vec<MirrorEffect>) {
        self.stop_comparing();
        self.drop_non_members(fx);
        self.finishing_since = Some(self.now);
    }

    /// Flushes until every extent has settled, or the time is up. This is the clean shutdown after the guest has
    /// stopped. An extent (a 4 MiB region) settles when its dirty mark is cleared; the next start has to copy those
    /// that are still marked.
    pub(super) fn advance_finish(&mut self, fx: &mut Vec<MirrorEffect>) {
        let Some(since) = self.finishing_since else { return };
        // Until the replicas have answered these messages, they may still have marks that the mirror has dropped.
        let notifying =
            !self.settling.is_empty() || !self.join_notices.is_empty() || !self.join_notice_retries.is_empty();
        // No blocker means that no request is outstanding, the in-sync set is stable, and all members are equal.
        let idle = self.seal_blocker().is_none() && !notifying;
        let settled = idle && self.hot_extents.len() == 0;

        // Giving up is safe: the remaining marks only cost a resync.
        if settled || self.now.saturating_sub(since) >= self.limits.io_timeout_ms {
            self.finishing_since = None;
            fx.push(MirrorEffect::Finished { settled });
            return;
        }

        // Without a pause, a flush that fails at once would be retried in a tight loop.
        let pause_ms = if self.flush_failed { FLUSH_INTERVAL_MS } else { 0 };
        // The 0 is the number of extents that may stay marked.
        if idle && self.flush_may_settle(pause_ms, 0) {
            self.start_flush(0, fx);
        }
    }
}
