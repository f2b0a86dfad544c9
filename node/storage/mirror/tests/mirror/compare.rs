//! Comparison and repair of the members' content.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use pollux_mirror::{
    DIRTY_CHUNK_BYTES, DiskRangeDigest, EXTENT_BYTES, GuestIoId, MirrorEffect, MirrorGuestIoKind, MirrorInput,
    MirrorLimits, RangeDigestAlgorithm, ReplicaCompareError, ReplicaOp, ReplicaOpTag, ReplicaRepair, VolumeChunkSet,
};
use pollux_wire::id::ReplicaId;

use crate::harness::*;

const COPY: u64 = 512 * 1024;
const DIGEST: ReplicaOp = ReplicaOp::Digest(RangeDigestAlgorithm::Blake3);

type CompareResult = Result<BTreeSet<ReplicaId>, ReplicaCompareError>;

impl MirrorHarness {
    fn compare(&mut self, range: Range<u64>, authority: ReplicaId, repair: ReplicaRepair) {
        self.send(MirrorInput::Compare { range, authority, repair });
        self.send(MirrorInput::CopyCredit(u64::MAX));
    }

    /// Replies to a replica's pending digest request, and returns its range.
    fn send_digest(&mut self, replica: ReplicaId, what: u8) -> Range<u64> {
        let asked = self.pending.iter().position(|(target, _, op, _)| *target == replica && *op == DIGEST);
        let (_, tag, _, range) = self.pending.remove(asked.expect("it is asked for a digest"));
        self.send(MirrorInput::Digest { tag, digest: DiskRangeDigest([what; 32]) });
        range
    }

    fn take_results(&mut self) -> Vec<(Range<u64>, CompareResult)> {
        let mut compared = Vec::new();
        self.effects.retain(|effect| {
            let MirrorEffect::Compared { range, outcome, .. } = effect else { return true };
            compared.push((range.clone(), outcome.clone()));
            false
        });
        compared
    }
}

#[test]
fn all_members_are_compared_piece_by_piece() {
    let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
    harness.compare(1..COPY + 1, R1, ReplicaRepair::Off);
    let ranges = [R1, R2, R3].map(|id| harness.send_digest(id, 7));
    assert_eq!(ranges, [(); 3].map(|()| 0..COPY), "starts at a chunk boundary");
    assert_eq!(harness.take_results(), [(0..COPY, Ok(BTreeSet::new()))]);
    for (id, what) in [(R1, 7), (R2, 8), (R3, 7)] {
        harness.send_digest(id, what);
    }
    assert_eq!(harness.take_results(), [(COPY..COPY + DIRTY_CHUNK_BYTES, Ok([R2].into()))]);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    assert!(harness.pending.is_empty(), "finished without repair: {:?}", harness.pending);
}

/// A mirror that fills R2 from R1, with a comparison behind the copy.
fn filling() -> MirrorHarness {
    filling_with_credit(u64::MAX)
}

fn filling_with_credit(bytes: u64) -> MirrorHarness {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.send(MirrorInput::CompareBehindCopy { authority: R1, new: R2 });
    harness.send(MirrorInput::Added { replica: R2 });
    harness.send(MirrorInput::CopyCredit(bytes));
    harness.start_resync(R2, 0..0);
    harness.complete_first(|op| matches!(op, ReplicaOp::RecordMissing(..)));
    assert!(pieces(&harness).is_empty(), "nothing is copied yet");
    harness
}

/// Completes the oldest request. R2 has other data in the piece at `corrupt`.
fn complete_next(harness: &mut MirrorHarness, corrupt: u64) {
    let (replica, _, op, range) = harness.pending[0].clone();
    if op == DIGEST {
        harness.send_digest(replica, u8::from(replica == R2 && range.contains(&corrupt)));
    } else {
        harness.complete_first(|_| true);
    }
}

fn run_until_idle(harness: &mut MirrorHarness, corrupt: u64) {
    while !harness.pending.is_empty() {
        complete_next(harness, corrupt);
    }
}

#[test]
fn comparison_follows_the_copy_and_ends_after_the_join() {
    let mut harness = filling();
    run_until_idle(&mut harness, COPY);
    let results = harness.take_results();
    assert_eq!(results.last().map(|(range, _)| range.end), Some(SIZE - COPY));
    let differing: Vec<_> = results.into_iter().filter(|(_, outcome)| *outcome != Ok(BTreeSet::new())).collect();
    assert_eq!(differing, [(COPY..2 * COPY, Ok([R2].into()))]);
    assert_eq!(harness.effects, [MirrorEffect::ProposeJoin { replica: R2, version: 1 }]);

    harness.commit_set(2, &[R1, R2]);
    run_until_idle(&mut harness, COPY);
    assert_eq!(harness.take_results(), [(SIZE - COPY..SIZE, Ok(BTreeSet::new()))]);
}

#[test]
fn range_that_is_copied_again_no_longer_counts_as_compared() {
    let mut harness = filling_with_credit(SIZE / 2);
    run_until_idle(&mut harness, SIZE);
    assert_eq!(harness.take_results().first(), Some(&(0..COPY, Ok(BTreeSet::new()))));

    // R2 does not get a write that reaches into what it lacks.
    harness.write(0..SIZE);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    run_until_idle(&mut harness, SIZE);

    let results = harness.take_results();
    assert!(results.contains(&(0..COPY, Err(ReplicaCompareError::CopiedAgain))), "{results:?}");
}

#[test]
fn new_replica_is_not_compared_with_itself() {
    let mut harness = filling();
    run_until_idle(&mut harness, SIZE);
    harness.take_results();
    harness.commit_set(2, &[R1, R2]);

    harness.send(MirrorInput::Disconnected { replica: R1, reason: "its disk failed".into() });
    harness.pending.retain(|(replica, ..)| *replica != R1);
    harness.send_digest(R2, 0);

    assert_eq!(harness.take_results(), [(SIZE - COPY..SIZE, Err(ReplicaCompareError::NoDigest))]);
}

#[test]
fn comparison_behind_the_copy_is_void_if_the_new_replica_fails() {
    let mut harness = filling();
    run_until_idle(&mut harness, SIZE);
    harness.take_results();

    harness.send(MirrorInput::Disconnected { replica: R2, reason: "its host rebooted".into() });

    assert_eq!(harness.take_results(), [(SIZE - COPY..SIZE, Err(ReplicaCompareError::NewReplicaFailed))]);
}

/// The pieces of which a replica's digest is awaited, by their numbers.
fn pieces(harness: &MirrorHarness) -> Vec<u64> {
    harness.pending.iter().filter(|asked| asked.2 == DIGEST).map(|asked| asked.3.start / COPY).collect()
}

#[test]
fn several_pieces_are_compared_at_once_and_reported_in_order() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.compare(0..SIZE, R1, ReplicaRepair::Off);
    assert_eq!(pieces(&harness), [0, 1, 2, 3]);

    harness.pending.swap(0, 1);
    assert_eq!(harness.send_digest(R1, 7), COPY..2 * COPY);
    assert!(harness.take_results().is_empty(), "the first one is not over");
    harness.write(COPY..COPY + 4_096);
    assert!(harness.has_pending(R1, is_write), "the second one may be written again");

    harness.send_digest(R1, 7);
    assert_eq!(harness.take_results(), [(0..COPY, Ok(BTreeSet::new())), (COPY..2 * COPY, Ok(BTreeSet::new()))]);
    assert_eq!(pieces(&harness), [2, 3, 4, 5]);
}

#[test]
fn later_piece_yields_to_guest_and_earlier_ones_complete() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.compare(0..4 * COPY, R1, ReplicaRepair::Off);
    harness.write(2 * COPY..2 * COPY + 4_096);
    assert!(!harness.has_pending(R1, is_write));
    harness.tick(50);
    assert!(harness.has_pending(R1, is_write));

    for _ in 0..4 {
        harness.send_digest(R1, 7);
    }
    assert_eq!(harness.take_results().last().map(|(range, _)| range.end), Some(2 * COPY), "the others came too late");
}

#[test]
fn pieces_grow_in_a_hole_and_cost_little_there() {
    let mut harness = MirrorHarness::with_hot_max(&[R1], 8);
    harness.send(MirrorInput::Compare { range: 0..64 * EXTENT_BYTES, authority: R1, repair: ReplicaRepair::Off });
    harness.send(MirrorInput::CopyCredit(4 * COPY));
    let mut next = |is_hole| {
        let piece = harness.send_digest(R1, 0);
        let total_bytes = piece.end - piece.start;
        harness.send(MirrorInput::Holes { total_bytes, bytes: if is_hole { total_bytes } else { 0 } });
        total_bytes / COPY
    };
    let lengths: Vec<u64> = (0..10).map(|_| next(true)).collect();
    assert_eq!((lengths[0], lengths[9]), (1, 8), "{lengths:?}");
    assert!(lengths.iter().sum::<u64>() > 8 * 4, "on credit for four: {lengths:?}");

    next(false);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    let last = harness.pending.last().map(|asked| asked.3.end - asked.3.start);
    assert_eq!(last, Some(COPY), "data comes in small pieces again");
}

#[test]
fn comparison_is_rate_limited_by_credit() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.send(MirrorInput::Compare { range: 0..SIZE, authority: R1, repair: ReplicaRepair::Off });
    assert!(harness.pending.is_empty());
    harness.send(MirrorInput::CopyCredit(1));
    assert_eq!(harness.send_digest(R1, 7), 0..COPY);
    // A tick of 20 ms at 1 MB/s, again and again.
    for ticks in 1..=60 {
        harness.send(MirrorInput::CopyCredit(20_000));
        let paid_for = 1 + ticks * 20_000;
        if harness.has_pending(R1, |op| *op == DIGEST) {
            let compared = harness.send_digest(R1, 7).start;
            assert!((paid_for - 20_000..paid_for).contains(&compared), "{compared} of {paid_for} bytes");
        }
    }
    let reached = harness.take_results().last().map(|(range, _)| range.end);
    assert_eq!(reached, Some(3 * COPY), "of 1.2 million bytes");
    assert!(harness.pending.is_empty());
}

#[test]
fn comparison_blocks_writes_only_briefly() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.compare(0..COPY, R1, ReplicaRepair::Off);
    harness.write(0..4_096);
    let read = harness.request(MirrorGuestIoKind::Read, 4_096..8_192);
    assert!(harness.has_pending(R1, |op| *op == ReplicaOp::Read), "reads are not blocked");
    assert!(!harness.has_pending(R1, is_write));
    harness.tick(50);
    assert!(harness.has_pending(R1, is_write), "{:?}", harness.pending);
    for id in [R1, R2] {
        harness.send_digest(id, 7);
    }
    assert!(harness.take_results().is_empty(), "the digests came too late");

    for id in [R1, R2] {
        harness.complete(id, |op| *op == ReplicaOp::Read || matches!(op, ReplicaOp::Modify { .. }));
    }
    assert_eq!(harness.replies[&read], Ok(()));
    for id in [R1, R2] {
        harness.send_digest(id, 7);
    }
    assert_eq!(harness.take_results(), [(0..COPY / 2, Ok(BTreeSet::new()))], "the piece is halved");
}

/// A guest that always has writes to one range outstanding.
struct AlwaysWritingGuest {
    harness: MirrorHarness,
    outstanding: Vec<GuestIoId>,
    waited_ms_max: u64,
    /// Submission time of each request.
    submitted_at: BTreeMap<GuestIoId, u64>,
    /// Write latency on any replica; effectively at least ten milliseconds.
    write_ms: u64,
    /// Start time of each digest request.
    digests: BTreeMap<ReplicaOpTag, u64>,
    /// Start time of each replica operation.
    parts: BTreeMap<ReplicaOpTag, u64>,
}

impl AlwaysWritingGuest {
    const RANGE: Range<u64> = 4_096..8_192;

    fn new() -> Self {
        let harness = MirrorHarness::new(&[R1, R2], &[]);
        let (submitted_at, digests, parts) = Default::default();
        Self { harness, outstanding: Vec::new(), waited_ms_max: 0, submitted_at, write_ms: 0, digests, parts }
    }

    /// Advances ten milliseconds. Digests arrive after `digest_ms`, or never.
    fn step(&mut self, digest_ms: Option<u64>) {
        while self.outstanding.len() < 2 {
            let id = self.harness.write(Self::RANGE);
            self.submitted_at.insert(id, self.harness.now);
            self.outstanding.push(id);
        }
        self.harness.tick(10);
        self.harness.send(MirrorInput::CopyCredit(u64::MAX));
        let changes = |op: &ReplicaOp| is_write(op) || matches!(op, ReplicaOp::Flush | ReplicaOp::Settled(_));
        let now = self.harness.now;
        let mut is_due = |tag| now - *self.parts.entry(tag).or_insert(now) >= self.write_ms;
        while let Some(at) = self.harness.pending.iter().position(|(_, tag, op, _)| changes(op) && is_due(*tag)) {
            let (_, tag, ..) = self.harness.pending.remove(at);
            self.harness.send(MirrorInput::ReplicaOpDone { tag, outcome: Ok(()) });
        }
        let tags: Vec<ReplicaOpTag> =
            self.harness.pending.iter().filter(|asked| asked.2 == DIGEST).map(|asked| asked.1).collect();
        for tag in tags {
            let since = *self.digests.entry(tag).or_insert(self.harness.now);
            if digest_ms.is_some_and(|takes| self.harness.now - since >= takes) {
                self.harness.pending.retain(|asked| asked.1 != tag);
                self.harness.send(MirrorInput::Digest { tag, digest: DiskRangeDigest([7; 32]) });
            }
        }
        for id in self.outstanding.extract_if(.., |id| self.harness.replies.contains_key(&*id)) {
            assert_eq!(self.harness.replies[&id], Ok(()));
            self.waited_ms_max = self.waited_ms_max.max(self.harness.now - self.submitted_at[&id]);
        }
    }

    fn start_comparison(&mut self, digest_ms: Option<u64>) {
        self.step(digest_ms);
        self.harness.send(MirrorInput::Compare { range: 0..COPY, authority: R1, repair: ReplicaRepair::Off });
    }

    /// Compares one piece while the guest runs. Returns the results and the duration.
    fn compare(&mut self, digest_ms: Option<u64>) -> (Vec<(Range<u64>, CompareResult)>, u64) {
        let mut found = Vec::new();
        let since = self.harness.now;
        self.start_comparison(digest_ms);
        while found.last().is_none_or(|(range, _): &(Range<u64>, CompareResult)| range.end < COPY) {
            assert!(self.harness.now - since < 60_000, "it does not end: {found:?}");
            self.step(digest_ms);
            found.extend(self.harness.take_results());
        }
        (found, self.harness.now - since)
    }

    /// The first findings of a comparison in which no replica sends a digest.
    fn compare_without_digests(&mut self) -> Vec<(Range<u64>, CompareResult)> {
        let mut found = Vec::new();
        self.start_comparison(None);
        while found.is_empty() {
            assert!(self.harness.now < 10_000, "it does not end");
            self.step(None);
            found = self.harness.take_results();
        }
        found
    }
}

#[test]
fn comparison_finishes_under_constant_writes() {
    let mut guest = AlwaysWritingGuest::new();
    // Longer than a write normally waits, so every attempt is interrupted.
    let (found, took_ms) = guest.compare(Some(60));
    assert!(found.iter().all(|(_, outcome)| *outcome == Ok(BTreeSet::new())), "{found:?}");
    assert_eq!(found[0].0, 0..DIRTY_CHUNK_BYTES, "only one chunk is blocked");
    assert!(took_ms < 3_000, "{took_ms} ms");
    assert!(guest.waited_ms_max < 200, "the guest waited for {} ms", guest.waited_ms_max);
}

#[test]
fn slow_digests_extend_the_write_block() {
    let mut guest = AlwaysWritingGuest::new();
    let (found, _) = guest.compare(Some(130));
    assert!(found.iter().all(|(_, outcome)| *outcome == Ok(BTreeSet::new())), "{found:?}");
    assert!((130..250).contains(&guest.waited_ms_max), "the guest waited for {} ms", guest.waited_ms_max);
}

#[test]
fn slow_guest_io_does_not_extend_the_write_block() {
    let mut guest = AlwaysWritingGuest::new();
    guest.write_ms = 100;
    let (found, _) = guest.compare(Some(10));
    assert!(found.iter().all(|(_, outcome)| *outcome == Ok(BTreeSet::new())), "{found:?}");

    // Writes outlast any block, so several attempts request no digest.
    let mut guest = AlwaysWritingGuest::new();
    guest.write_ms = 20_000;
    guest.start_comparison(None);
    while guest.harness.now < 2_000 {
        guest.step(None);
        assert!(guest.digests.is_empty() && guest.harness.take_results().is_empty());
    }
    // When a digest is finally requested, under constant writes, the block is no longer than at first.
    guest.write_ms = 10;
    while guest.digests.is_empty() {
        assert!(guest.harness.now < 10_000, "it is never asked for a digest");
        guest.step(None);
    }
    let asked = guest.harness.now;
    let answered = guest.harness.replies.len();
    while guest.harness.replies.len() == answered {
        assert!(guest.harness.now < 10_000, "the guest is blocked forever");
        guest.step(None);
    }
    assert!(guest.harness.now - asked <= 60, "the guest was blocked for {} ms", guest.harness.now - asked);

    // The comparison ends even if no digest is ever requested.
    let mut guest = AlwaysWritingGuest::new();
    guest.write_ms = 20_000;
    assert_eq!(guest.compare_without_digests(), [(0..DIRTY_CHUNK_BYTES, Err(ReplicaCompareError::GuestBusy))]);
}

#[test]
fn pieces_are_chunk_aligned() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.compare(0..5 * DIRTY_CHUNK_BYTES, R1, ReplicaRepair::Off);
    harness.write(2 * DIRTY_CHUNK_BYTES..2 * DIRTY_CHUNK_BYTES + 4_096);
    harness.now += 50;
    // Half of five chunks is unaligned. Three would overlap the write, and half of that is unaligned too.
    harness.send(MirrorInput::Tick);
    harness.pending.retain(|(_, _, op, range)| *op != DIGEST || range.end < 5 * DIRTY_CHUNK_BYTES);
    assert_eq!(harness.send_digest(R1, 7), 0..2 * DIRTY_CHUNK_BYTES);
    assert_eq!(harness.take_results(), [(0..2 * DIRTY_CHUNK_BYTES, Ok(BTreeSet::new()))]);
}

#[test]
fn digest_timeout_skips_the_chunk() {
    let mut guest = AlwaysWritingGuest::new();
    assert_eq!(guest.compare_without_digests(), [(0..DIRTY_CHUNK_BYTES, Err(ReplicaCompareError::DigestTimeout))]);
    assert!(guest.waited_ms_max < 250, "the guest waited for {} ms", guest.waited_ms_max);
}

#[test]
fn cancelled_comparison_unblocks_writes() {
    let mut guest = AlwaysWritingGuest::new();
    guest.start_comparison(None);
    while !guest.harness.has_pending(R1, |op| *op == DIGEST) {
        assert!(guest.harness.now < 3_000, "it is never asked for a digest");
        guest.step(None);
    }
    // Cancelling releases blocked writes immediately.
    guest.harness.send(MirrorInput::Compare { range: 0..0, authority: R1, repair: ReplicaRepair::Off });
    guest.step(None);
    guest.step(None);
    let now = guest.harness.now;
    let submitted_at = &guest.submitted_at;
    assert!(guest.outstanding.iter().all(|id| now - submitted_at[id] <= 20), "{submitted_at:?} at {now}");
}

#[test]
fn mismatch_is_repaired_from_the_named_source() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.compare(0..COPY, R1, ReplicaRepair::From(R2));
    harness.send_digest(R1, 1);
    harness.send_digest(R2, 2);
    assert_eq!(harness.take_results(), [(0..COPY, Ok([R1].into()))]);
    assert_eq!(harness.mirror.status().hot_extents, 1, "it differs on stable storage until it was flushed");
    let read = harness.request(MirrorGuestIoKind::Read, 0..4_096);
    assert!(!harness.has_pending(R1, |op| *op == ReplicaOp::Read), "it is not read before the repair");
    harness.succeed(&[R2]);
    assert!(harness.has_pending(R1, |op| matches!(op, ReplicaOp::Copy { .. })));
    harness.succeed(&[R1, R2]);
    assert_eq!(harness.replies[&read], Ok(()));
    assert!(
        harness.mirror.is_healthy(R1)
            && harness.mirror.status().replicas.iter().all(|replica| replica.missing_bytes == 0)
    );
}

#[test]
fn mismatched_replica_is_never_a_copy_source() {
    for damaged in [R1, R2, R3] {
        let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
        harness.compare(0..COPY, damaged, ReplicaRepair::Majority);
        for id in [R1, R2, R3] {
            harness.send_digest(id, if id == damaged { 1 } else { 2 });
        }
        let read_from: BTreeSet<ReplicaId> =
            harness.pending.iter().filter(|(_, _, op, _)| *op == ReplicaOp::Read).map(|(id, ..)| *id).collect();
        assert!(!read_from.is_empty() && !read_from.contains(&damaged), "{:?}", harness.pending);
    }
}

#[test]
fn only_the_named_source_is_read_if_all_differ() {
    let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
    harness.compare(0..COPY, R1, ReplicaRepair::From(R3));
    for (id, content) in [(R1, 1), (R2, 2), (R3, 3)] {
        harness.send_digest(id, content);
    }
    let reads = harness.pending.iter().filter(|(_, _, op, _)| *op == ReplicaOp::Read);
    assert_eq!(reads.map(|(id, ..)| *id).collect::<BTreeSet<_>>(), [R3].into());
}

#[test]
fn no_repair_without_a_majority() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.compare(0..COPY, R1, ReplicaRepair::Majority);
    harness.send_digest(R1, 1);
    harness.send_digest(R2, 2);
    assert_eq!(harness.take_results(), [(0..COPY, Ok([R2].into()))]);
    assert!(harness.pending.is_empty(), "{:?}", harness.pending);
}

#[test]
fn failed_digest_evicts_only_that_replica() {
    let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
    harness.compare(0..COPY, R1, ReplicaRepair::Off);
    harness.send_digest(R1, 7);
    harness.complete_all(R2, &io_failure());
    harness.send_digest(R3, 7);
    assert!(!harness.mirror.is_healthy(R2));
    assert_eq!(harness.take_results(), [(0..COPY, Ok(BTreeSet::new()))]);

    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.compare(0..COPY, R1, ReplicaRepair::Off);
    harness.complete_all(R1, &io_failure());
    assert_eq!(harness.take_results(), [(0..COPY, Err(ReplicaCompareError::NoDigest))]);
}

#[test]
fn replica_with_late_digest_is_evicted() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.compare(0..COPY, R1, ReplicaRepair::Off);
    harness.send_digest(R1, 7);
    harness.wait(MirrorLimits::default().lag_ms);
    assert!(!harness.mirror.is_healthy(R2));
}

#[test]
fn missing_data_is_copied_before_comparing() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.succeed(&[R1]);
    // It stays in the set, since its session was only replaced; whether it has the write is unknown.
    harness.send(MirrorInput::Unseal);
    assert!(harness.replies[&write].is_err());
    harness.pending.clear();
    harness.compare(0..EXTENT_BYTES, R1, ReplicaRepair::Majority);
    assert!(harness.has_pending(R1, |op| *op == ReplicaOp::Read) && !harness.has_pending(R1, |op| *op == DIGEST));
}

#[test]
fn comparison_does_not_delay_a_seal() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[(R3, VolumeChunkSet::default())]);
    harness.compare(0..SIZE, R1, ReplicaRepair::Majority);
    harness.send(MirrorInput::Seal { generation: pollux_wire::id::Generation(1) });
    assert!(harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Sealed(_))), "{:?}", harness.effects);
    harness.send(MirrorInput::Unseal);
    harness.pending.clear();
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    assert!(harness.pending.is_empty());
}
