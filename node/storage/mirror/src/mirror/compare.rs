//! Online verification: compares the in-sync replicas by a digest of each piece while the guest runs.
//!
//! A few consecutive pieces are compared concurrently, and reported in order. As with a copy, a piece is not written
//! meanwhile. Guest writes do not wait long: the comparison yields and retries with half the size. If the guest writes
//! there constantly, its writes are eventually blocked briefly, one chunk at a time; otherwise the comparison would
//! never finish. In a repair, a member that is wrong counts as lacking the piece, which is then copied to it.
//!
//! In a storage migration the comparison follows the copy, while both sides still have the data in their page caches.

use alloc::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};
use core::ops::Range;

use pollux_wire::id::ReplicaId;

use super::{Mirror, MirrorPeer, PendingReplicaOp, ReplicaOpPurpose};
use crate::{
    Millis,
    bitmap::{DIRTY_CHUNK_BYTES, ExtentSet},
    inputs_and_effects::{MirrorEffect, ReplicaCompareError},
    range_locks::overlap,
    request::{DiskRangeDigest, RangeDigestAlgorithm, ReplicaOp, ReplicaOpTag},
    verdict::{ReplicaRepair, Verdict},
};

/// Time without progress after which writes to a busy chunk are blocked, in milliseconds.
const BUSY_MS: Millis = 1_000;
/// Maximum time for which they are held back, in milliseconds, counted from the request for the digests: as long as a
/// guest may wait for anything else here. If it was too short, it doubles for the next attempt.
const WRITE_BLOCK_MS: Millis = 20;
/// Limit for that doubling, in milliseconds. A slow disk between two seeks, or a link around half of the world, sends
/// the digest of 64 KiB sooner. A guest's own disk may take as long without being noticed; anything longer would look
/// like a stall.
const WRITE_BLOCK_MS_MAX: Millis = 8 * WRITE_BLOCK_MS;
/// Number of attempts after which the chunk is skipped. Occasional disk delays do not affect every attempt.
const WRITE_BLOCK_ATTEMPTS: u32 = 8;

/// A comparison in progress.
#[derive(Debug)]
pub(super) struct ReplicaCompareState {
    remaining: Range<u64>,
    authoritative_replica: ReplicaId,
    repair: ReplicaRepair,
    new_replica: Option<NewReplica>,
    /// The time since which its first piece has waited, or at which writes to it were last held back.
    since: Millis,
    /// Maximum size of that piece, in bytes.
    piece_bytes: u64,
    /// True if its first chunk can only be compared by blocking writes.
    must_block: bool,
    blocked: Option<WriteBlockedRange>,
    /// Maximum time for which changes are held back once the digests are requested, and the number of failed attempts.
    block_ms: Millis,
    block_attempts: u32,
    /// The pieces with which `remaining` begins, as far as their digests were requested.
    rounds: VecDeque<ReplicaDigestRound>,
}

impl ReplicaCompareState {
    /// The beginning of the remaining range, at most `bytes` long.
    fn first_piece(&self, bytes: u64) -> Range<u64> {
        prefix(&self.remaining, bytes)
    }
}

/// A replica that takes part although it is still being filled.
#[derive(Debug, Clone, Copy)]
struct NewReplica {
    id: ReplicaId,
    /// True once it has been seen to receive writes.
    has_begun: bool,
}

/// The range in which changes are held back.
#[derive(Debug, Clone)]
struct WriteBlockedRange {
    piece: Range<u64>,
    since: Millis,
    /// The time at which earlier requests there had ended and the digests were requested.
    requested_at: Option<Millis>,
}

/// A piece, and the answers for it.
#[derive(Debug)]
struct ReplicaDigestRound {
    range: Range<u64>,
    /// Once this is empty, the piece may be written again.
    pending: BTreeSet<ReplicaOpTag>,
    digests: BTreeMap<ReplicaId, DiskRangeDigest>,
}

/// The first `bytes` of `range`, or all of it.
fn prefix(range: &Range<u64>, bytes: u64) -> Range<u64> {
    range.start..range.end.min(range.start + bytes)
}

/// The report of a piece that was compared or skipped.
fn compared(range: Range<u64>, verdict: Result<Verdict, ReplicaCompareError>) -> MirrorEffect {
    let digest = verdict.as_ref().ok().map(|verdict| verdict.reference);
    let has_majority = verdict.as_ref().is_ok_and(|verdict| verdict.has_majority);
    MirrorEffect::Compared { range, outcome: verdict.map(|verdict| verdict.differing), digest, has_majority }
}

impl Mirror {
    /// Begins to compare the members' digests in `range`, replacing any running comparison. An empty range only stops
    /// that one.
    pub(super) fn compare(&mut self, range: Range<u64>, authoritative_replica: ReplicaId, repair: ReplicaRepair) {
        self.stop_comparing();
        // Align to chunks, the unit of missing data.
        let end = range.end.min(self.size).next_multiple_of(DIRTY_CHUNK_BYTES).min(self.size);
        let remaining = range.start - range.start % DIRTY_CHUNK_BYTES..end;
        if !remaining.is_empty() {
            self.comparison = Some(ReplicaCompareState {
                remaining,
                authoritative_replica,
                repair,
                new_replica: None,
                since: self.now,
                piece_bytes: self.piece_bytes_max(),
                // Guest writes are held back only as a last resort, if they keep a chunk busy all the time.
                must_block: false,
                blocked: None,
                block_ms: WRITE_BLOCK_MS,
                block_attempts: 0,
                rounds: VecDeque::new(),
            });
        }
    }

    /// Begins a comparison that follows the copy to `new`.
    pub(super) fn compare_behind_copy(&mut self, authority: ReplicaId, new: ReplicaId) {
        self.compare(0..self.size, authority, ReplicaRepair::Off);
        if let Some(comparison) = &mut self.comparison {
            comparison.new_replica = Some(NewReplica { id: new, has_begun: false });
        }
    }

    fn new_replica(&self) -> Option<ReplicaId> {
        self.comparison.as_ref()?.new_replica.map(|new| new.id)
    }

    /// True if a comparison follows the copy to a replica that has not joined yet.
    #[must_use]
    pub fn is_comparing_behind_copy(&self) -> bool {
        self.new_replica().is_some_and(|new| !self.is_healthy(new))
    }

    /// Reports a copy behind the compared position. A replica that is being filled may miss a guest's write there. The
    /// earlier result for that range says nothing about the new data, so the caller learns that it is unverified.
    pub(super) fn on_copied(&self, to: ReplicaId, range: &Range<u64>, fx: &mut Vec<MirrorEffect>) {
        let Some(comparison) = &self.comparison else { return };
        // This matters only to a comparison that follows the copy to a storage migration's new replica.
        if self.new_replica() != Some(to) {
            return;
        }

        // A round is a piece whose digests have been requested. It counts as compared, since they may predate the copy.
        let reached = comparison.rounds.back().map_or(comparison.remaining.start, |round| round.range.end);
        if range.start < reached {
            let range = range.start..range.end.min(reached);
            fx.push(compared(range, Err(ReplicaCompareError::CopiedAgain)));
        }
    }

    /// True if the range cannot be compared yet, because of the new replica. That is the target of a storage migration.
    /// It would differ in any range that has not been copied to it yet.
    fn awaits_copy(&self, range: &Range<u64>) -> bool {
        let Some(new) = self.new_replica() else { return false };
        let is_last = self.comparison.as_ref().is_some_and(|comparison| range.end >= comparison.remaining.end);
        let has_range =
            self.peers.get(&new).is_some_and(|peer| peer.receives_writes() && !peer.missing.overlaps(range));
        // The comparison lasts until the replica is a member, so that it reports every copy or failure before that.
        !has_range || (is_last && !self.is_healthy(new))
    }

    /// Ends a comparison whose new replica has failed: it is filled again, partly behind the compared position.
    fn stop_if_new_replica_failed(&mut self, fx: &mut Vec<MirrorEffect>) {
        let Some(comparison) = &mut self.comparison else { return };
        let Some(new) = &mut comparison.new_replica else { return };
        // The comparison may start before the copy does. So a replica that gets no writes has failed only if it got
        // them earlier.
        if self.peers.get(&new.id).is_some_and(MirrorPeer::receives_writes) {
            new.has_begun = true;
        } else if new.has_begun {
            let range = comparison.remaining.clone();
            self.stop_comparing();
            fx.push(compared(range, Err(ReplicaCompareError::NewReplicaFailed)));
        }
    }

    /// The largest piece to compare now, in bytes: whole chunks, and at least one.
    fn piece_bytes_max(&self) -> u64 {
        (self.piece_bytes - self.piece_bytes % DIRTY_CHUNK_BYTES).max(DIRTY_CHUNK_BYTES)
    }

    /// Stops the comparison. Answers to its requests are ignored.
    pub(super) fn stop_comparing(&mut self) {
        // Drop every piece in flight, from index 0 on, to release their locks.
        self.abandon_rounds(0);
        self.comparison = None;
    }

    /// Digests that are requested from here on are of this kind.
    pub fn set_hash(&mut self, hash: RangeDigestAlgorithm) {
        self.hash = hash;
    }

    /// True if a piece is being compared.
    pub(super) fn is_comparing_a_piece(&self) -> bool {
        self.comparison.as_ref().is_some_and(|comparison| !comparison.rounds.is_empty())
    }

    /// True if changes of this range are held back for a comparison.
    pub(super) fn comparison_blocks_writes(&self, range: &Range<u64>) -> bool {
        let blocked = self.comparison.as_ref().and_then(|comparison| comparison.blocked.as_ref());
        blocked.is_some_and(|blocked| overlap(&blocked.piece, range))
    }

    /// A request of the guest has waited for too long. Returns `true` if the comparison has got out of its way.
    pub(super) fn yield_to_guest(&mut self, range: &Range<u64>, fx: &mut Vec<MirrorEffect>) -> bool {
        let Some(comparison) = &mut self.comparison else { return false };
        // Writes to this chunk are held back on purpose, or it would never be compared. Only a timeout ends that.
        if let Some(blocked) = comparison.blocked.clone() {
            return overlap(&blocked.piece, range) && self.end_overdue_block(blocked, fx);
        }

        // A round compares one piece, and locks it against writes until all of its digests have arrived.
        let is_in_the_way = |round: &ReplicaDigestRound| !round.pending.is_empty() && overlap(&round.range, range);
        let Some(position) = comparison.rounds.iter().position(is_in_the_way) else { return false };
        // Only the first piece decides the size of the retry. A later one is simply requested again.
        if position == 0 {
            // The retry is half as long. A single chunk cannot shrink, so writes to it have to be blocked.
            let piece = &comparison.rounds[0].range;
            let bytes = piece.end - piece.start;
            if bytes <= DIRTY_CHUNK_BYTES {
                comparison.must_block = true;
            }
            comparison.piece_bytes = (bytes / 2).next_multiple_of(DIRTY_CHUNK_BYTES);
        }
        // Pieces are reported in order, so the later ones go too.
        self.abandon_rounds(position);
        true
    }

    /// Lets the guest write again if it has been blocked for too long, and returns `true` then. The chunk is tried
    /// again, or skipped after [`WRITE_BLOCK_ATTEMPTS`]. A comparison blocks writes to a chunk that is otherwise never
    /// idle for long enough to get its digests.
    fn end_overdue_block(&mut self, blocked: WriteBlockedRange, fx: &mut Vec<MirrorEffect>) -> bool {
        let now = self.now;
        let Some(comparison) = &mut self.comparison else { return false };
        // One limit covers the whole block, including the wait for earlier writes to end. The other covers the digests.
        let is_block_overdue = now.saturating_sub(blocked.since) >= WRITE_BLOCK_MS_MAX;
        let are_digests_overdue = blocked.requested_at.is_some_and(|at| now.saturating_sub(at) >= comparison.block_ms);
        if !is_block_overdue && !are_digests_overdue {
            return false;
        }

        // If no digest was requested, the guest's own requests took too long, and the limit is not at fault.
        if blocked.requested_at.is_some() {
            comparison.block_ms = (comparison.block_ms * 2).min(WRITE_BLOCK_MS_MAX);
        }
        comparison.block_attempts += 1;
        let is_last_attempt = comparison.block_attempts >= WRITE_BLOCK_ATTEMPTS;
        comparison.blocked = None;
        // The next block waits from now, so that the guest's queued writes get their turn.
        comparison.since = now;
        // Drop every piece in flight, from index 0 on. That releases their locks.
        self.abandon_rounds(0);

        if is_last_attempt {
            let reason = match blocked.requested_at {
                Some(_) => ReplicaCompareError::DigestTimeout,
                None => ReplicaCompareError::GuestBusy,
            };
            self.finish_piece(blocked.piece, Err(reason), fx);
        }
        true
    }

    /// Abandons the pieces from the `first` on; they are compared again if they still have to be. A round is the
    /// request for all replicas' digests of one piece; `first` is an index into those in flight.
    fn abandon_rounds(&mut self, first: usize) {
        let Some(comparison) = &mut self.comparison else { return };
        // Guest writes may be waiting for these pieces, so the queue is examined again.
        self.may_unblock_queue = true;
        // A round that has all its answers has unlocked its range already.
        for round in comparison.rounds.drain(first..).filter(|round| !round.pending.is_empty()) {
            // `false`: it was a read lock, which kept writes out.
            self.range_locks.unlock(&round.range, false);
            for tag in &round.pending {
                // The request cannot be recalled. `Detached` means that nobody waits for its answer.
                if let Some(op) = self.pending_ops.get_mut(tag) {
                    op.purpose = ReplicaOpPurpose::Detached;
                }
            }
        }
    }

    /// Lets the guest write again to the chunk that a comparison had blocked.
    fn unblock_writes(&mut self) {
        if let Some(comparison) = &mut self.comparison
            && comparison.blocked.is_some()
        {
            comparison.blocked = None;
            // Makes the mirror examine the waiting requests again.
            self.may_unblock_queue = true;
        }
    }

    /// Begins with as many pieces as is possible now.
    pub(super) fn compare_next(&mut self, fx: &mut Vec<MirrorEffect>) {
        self.stop_if_new_replica_failed(fx);
        self.compare_first(fx);
        while let Some(range) = self.next_piece() {
            self.begin_round(range, fx);
        }
    }

    /// The piece after those in flight. It never blocks writes: a busy piece waits until it is the first. Returns
    /// `None` if it cannot be compared now, or if nothing is in flight: `compare_first` starts the first piece.
    fn next_piece(&self) -> Option<Range<u64>> {
        let comparison = self.comparison.as_ref()?;
        let start = comparison.rounds.back()?.range.end;
        let range = prefix(&(start..comparison.remaining.end), comparison.piece_bytes.min(self.piece_bytes_max()));

        // Pieces shrink when they are in the guest's way, and then go one at a time.
        let is_contended = comparison.must_block || comparison.piece_bytes < self.limits.copy_bytes;
        // Credit is the byte budget for background work. `finishing_since` means that the mirror is shutting down.
        let has_capacity =
            self.copy_credit > 0 && self.finishing_since.is_none() && comparison.rounds.len() < self.pieces_max();
        if is_contended || !has_capacity || range.is_empty() {
            return None;
        }
        // The digests would differ without any corruption if a write is in flight there, or a replica still awaits a
        // copy.
        if self.range_locks.conflicts(&range, false)
            || !self.members_lacking(&range).is_empty()
            || self.awaits_copy(&range)
        {
            return None;
        }
        Some(range)
    }

    /// Requests the replicas' digests for the first piece that is left to compare, unless they are requested already or
    /// that is impossible now. If the guest keeps the piece busy, this eventually holds back its writes to one chunk.
    fn compare_first(&mut self, fx: &mut Vec<MirrorEffect>) {
        let Some(comparison) = &self.comparison else { return };
        if !comparison.rounds.is_empty() {
            return;
        }
        let awaits_copy = self.awaits_copy(&comparison.first_piece(comparison.piece_bytes));

        let Some(comparison) = &mut self.comparison else { return };
        // The byte budget is spent, the mirror is shutting down, or a new replica has not received the piece yet.
        if self.copy_credit <= 0 || self.finishing_since.is_some() || awaits_copy {
            // This wait is not the guest's doing, so it does not count towards blocking writes. And the comparison may
            // not resume soon, so writes do not stay blocked.
            comparison.since = self.now;
            return self.unblock_writes();
        }

        let waited_ms = self.now.saturating_sub(comparison.since);
        if waited_ms >= BUSY_MS {
            comparison.must_block = true;
        }
        // Requests in flight there end, and no new ones begin. Between two attempts the waiting requests get as much
        // time.
        if comparison.must_block && comparison.blocked.is_none() && waited_ms >= comparison.block_ms {
            let piece = comparison.first_piece(DIRTY_CHUNK_BYTES);
            comparison.blocked = Some(WriteBlockedRange { piece, since: self.now, requested_at: None });
        }

        let bytes = if comparison.must_block { DIRTY_CHUNK_BYTES } else { comparison.piece_bytes };
        let remaining = comparison.remaining.clone();
        // A write in flight would make the digests differ, so only the part before it is compared.
        let Some(range) = self.idle_prefix(&remaining, bytes.min(self.piece_bytes_max())) else { return };

        // A member that is known to lack data there is brought up to date first, or it would be reported as corrupt.
        let lacking = self.members_lacking(&range);
        if !lacking.is_empty() {
            for member in lacking {
                self.copy_now(member, &range, fx);
            }
            return self.unblock_writes();
        }
        self.begin_round(range, fx);
    }

    /// The members that lack data in this range.
    pub(super) fn members_lacking(&self, range: &Range<u64>) -> Vec<ReplicaId> {
        let lacks = |id: &ReplicaId| self.peers.get(id).is_some_and(|peer| peer.missing.overlaps(range));
        self.healthy_replicas().into_iter().filter(lacks).collect()
    }

    /// Asks every member for the digest of a piece.
    fn begin_round(&mut self, range: Range<u64>, fx: &mut Vec<MirrorEffect>) {
        // Comparisons share the rate limit with resync copies.
        self.charge_credit(range.end - range.start);
        let mut replicas = self.healthy_replicas();
        // The target of a storage migration takes part even before it is a member.
        if let Some(new) = self.new_replica()
            && !self.is_healthy(new)
        {
            replicas.push(new);
        }

        let mut pending = BTreeSet::new();
        for replica in replicas {
            pending.insert(self.submit(
                replica,
                ReplicaOpPurpose::Digest,
                ReplicaOp::Digest(self.hash),
                range.clone(),
                fx,
            ));
        }
        // The last answer unlocks the range, so a round without requests must not lock it.
        if !pending.is_empty() {
            // A read lock (`false`) keeps writes out, so that all replicas hash the same content.
            self.range_locks.lock(&range, false);
        }
        if let Some(comparison) = &mut self.comparison {
            comparison.rounds.push_back(ReplicaDigestRound { range, pending, digests: BTreeMap::new() });
            if let Some(blocked) = &mut comparison.blocked {
                // Guest writes are being held back for this piece. The time limit for its digests starts now.
                blocked.requested_at = Some(self.now);
            }
        }
    }

    /// The longest chunk-aligned prefix of `rest` without writes in flight, at most `bytes` long.
    fn idle_prefix(&self, rest: &Range<u64>, mut bytes: u64) -> Option<Range<u64>> {
        loop {
            let range = prefix(rest, bytes);
            // `false` asks as a reader: the guest's reads do not disturb a comparison.
            if !self.range_locks.conflicts(&range, false) {
                return Some(range);
            }
            // A chunk is the smallest unit that can be recorded as missing and repaired.
            if bytes <= DIRTY_CHUNK_BYTES {
                return None;
            }
            bytes = (bytes / 2).next_multiple_of(DIRTY_CHUNK_BYTES);
        }
    }

    /// A replica has sent a digest.
    pub(super) fn on_digest(&mut self, tag: ReplicaOpTag, digest: DiskRangeDigest, fx: &mut Vec<MirrorEffect>) {
        // An unknown tag was aborted. `Detached` marks the request for an abandoned piece: it still has to leave
        // `pending_ops`, and `finish_digest` then ignores it.
        if let Some(&PendingReplicaOp { replica, purpose, .. }) = self.pending_ops.get(&tag)
            && matches!(purpose, ReplicaOpPurpose::Digest | ReplicaOpPurpose::Detached)
        {
            self.pending_ops.remove(&tag);
            self.finish_digest(replica, tag, Some(digest), fx);
        }
    }

    /// Records a replica's digest for a piece under comparison, or its failure (`None`), and reports completed pieces.
    pub(super) fn finish_digest(
        &mut self,
        replica: ReplicaId,
        tag: ReplicaOpTag,
        digest: Option<DiskRangeDigest>,
        fx: &mut Vec<MirrorEffect>,
    ) {
        let mut rounds = self.comparison.iter_mut().flat_map(|comparison| &mut comparison.rounds);
        // A round collects the digests of one piece. It is gone if the comparison has stopped or yielded to the guest.
        let Some(round) = rounds.find(|round| round.pending.contains(&tag)) else { return };
        round.pending.remove(&tag);
        if let Some(digest) = digest {
            round.digests.insert(replica, digest);
        }
        // All replicas have read the piece. Release its read lock, and examine the waiting guest requests again.
        if round.pending.is_empty() {
            self.may_unblock_queue = true;
            self.range_locks.unlock(&round.range, false);
        }

        // Pieces are reported in order, so a finished one waits for those before it.
        while let Some(comparison) = &mut self.comparison
            && let Some(round) = comparison.rounds.pop_front_if(|round| round.pending.is_empty())
        {
            self.evaluate_round(round, fx);
        }
    }

    /// Compares the replicas' digests of one piece, reports those that differ, and repairs them if that was requested.
    fn evaluate_round(&mut self, round: ReplicaDigestRound, fx: &mut Vec<MirrorEffect>) {
        let ReplicaDigestRound { range, mut digests, .. } = round;
        // Ignore replicas that have left meanwhile.
        digests.retain(|id, _| self.is_healthy(*id) || self.new_replica() == Some(*id));
        let Some(&ReplicaCompareState { authoritative_replica, repair, .. }) = self.comparison.as_ref() else { return };

        // The new replica of a storage migration is verified only if both it and a member have sent a digest. The last
        // member stays in the set when it fails, so nothing else would show that it took no part.
        let has_both_sides = self.new_replica().is_none_or(|new| digests.contains_key(&new) && digests.len() > 1);
        let verdict = Verdict::of(&digests, authoritative_replica, repair).filter(|_| has_both_sides);
        if let Some(verdict) = verdict.as_ref().filter(|verdict| verdict.repairs) {
            self.repair(&range, &verdict.differing, fx);
        }
        self.finish_piece(range, verdict.ok_or(ReplicaCompareError::NoDigest), fx);
    }

    /// Copies `range` to the members in which it is wrong.
    fn repair(&mut self, range: &Range<u64>, differing: &BTreeSet<ReplicaId>, fx: &mut Vec<MirrorEffect>) {
        // Mark all of them first, so that no differing replica becomes the source of a copy.
        for id in differing {
            if let Some(peer) = self.peers.get_mut(id) {
                peer.missing.insert(range);
            }
        }
        // The extent becomes active there with the first copy, and settles after a flush. The mirror tracks that dirty
        // mark here, or it would never tell the replica to clear it.
        self.hot_extents.add_diverged(&ExtentSet::covering(range));
        for id in differing {
            self.copy_now(*id, range, fx);
        }
    }

    /// Reports a piece as compared or skipped, and moves the comparison past it.
    fn finish_piece(
        &mut self,
        range: Range<u64>,
        verdict: Result<Verdict, ReplicaCompareError>,
        fx: &mut Vec<MirrorEffect>,
    ) {
        self.unblock_writes();
        let max = self.piece_bytes_max();
        if let Some(comparison) = &mut self.comparison {
            comparison.remaining.start = range.end;
            // The next piece starts afresh: whether to hold back the guest's writes is decided for each piece.
            comparison.since = self.now;
            comparison.must_block = false;
            comparison.block_ms = WRITE_BLOCK_MS;
            comparison.block_attempts = 0;
            // Pieces are halved when they delay the guest, and grow back here.
            comparison.piece_bytes = (comparison.piece_bytes * 2).min(max);
            if comparison.remaining.is_empty() {
                self.comparison = None;
            }
        }
        fx.push(compared(range, verdict));
    }

    /// True if another member has answered and this one has not.
    pub(super) fn is_digest_late(&self, tag: ReplicaOpTag) -> bool {
        let mut rounds = self.comparison.iter().flat_map(|comparison| &comparison.rounds);
        rounds.any(|round| round.pending.contains(&tag) && !round.digests.is_empty())
    }
}
