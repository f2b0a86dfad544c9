//! Adding and removing replicas.

use pollux_mirror::{
    EXTENT_BYTES, ExtentSet, MirrorEffect, MirrorGuestIoKind, MirrorInput, MirrorLimits, ReplicaOp, VolumeChunkSet,
};
use pollux_wire::id::ReplicaId;

use crate::harness::*;

impl MirrorHarness {
    fn has_bitmap_update(&self, by: ReplicaId, about: ReplicaId, range: std::ops::Range<u64>) -> bool {
        self.has_pending(by, |op| *op == ReplicaOp::RecordMissing(about, VolumeChunkSet::covering(&range)))
    }
}

#[test]
fn added_replica_is_recorded_as_empty_before_resync() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.send(MirrorInput::Added { replica: R3 });
    assert!(harness.mirror.can_resync(R3));
    harness.start_resync(R3, 0..0);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    assert!(harness.has_bitmap_update(R1, R3, 0..SIZE) && harness.has_bitmap_update(R2, R3, 0..SIZE));
    harness.succeed(&[R1]);
    assert!(!harness.has_pending(R1, |op| *op == ReplicaOp::Read), "the other member has not recorded it");
    harness.succeed(&[R2]);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    for _ in 0..200 {
        harness.succeed(&[R1, R2, R3]);
        harness.send(MirrorInput::CopyCredit(u64::MAX));
    }
    assert_eq!(harness.effects, [MirrorEffect::ProposeJoin { replica: R3, version: 1 }]);
}

#[test]
fn a_large_piece_in_which_a_guest_writes_is_copied_in_small_ones() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness.start_resync(R2, 0..EXTENT_BYTES);
    harness.succeed(&[R1]);
    (0..8).for_each(|_| harness.send(MirrorInput::Holes { total_bytes: 1, bytes: 1 }));
    harness.write(EXTENT_BYTES - 512..EXTENT_BYTES);

    harness.send(MirrorInput::CopyCredit(u64::MAX));

    assert!(harness.has_pending(R1, |op| *op == ReplicaOp::Read), "{:?}", harness.pending);
}

#[test]
fn resync_is_rate_limited_even_with_little_credit() {
    const TICK_BYTES: u64 = 20_000;
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness.start_resync(R2, 0..SIZE);
    harness.succeed(&[R1]);
    let lacked = |harness: &MirrorHarness| {
        harness.mirror.status().replicas.iter().map(|replica| replica.missing_bytes).sum::<u64>()
    };
    let piece = MirrorLimits::default().copy_bytes;
    for ticks in 1..=200 {
        harness.send(MirrorInput::CopyCredit(TICK_BYTES));
        for _ in 0..3 {
            harness.complete(R1, |op| !matches!(op, ReplicaOp::Flush));
            harness.complete(R2, |op| !matches!(op, ReplicaOp::Flush));
        }
        let copied = SIZE - lacked(&harness);
        let credit = ticks * TICK_BYTES;
        assert!((credit..credit + piece).contains(&copied), "{copied} bytes after {ticks} ticks");
    }
}

#[test]
fn nothing_settles_during_a_bitmap_update() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.send(MirrorInput::Added { replica: R2 });
    harness.write(0..4_096);
    harness.succeed(&[R1]);
    harness.start_resync(R2, 0..0);
    let update = harness.pending.pop().expect("a bitmap update is pending");
    assert!(matches!(update.2, ReplicaOp::RecordMissing(..)));
    let settle = |harness: &mut MirrorHarness| {
        for _ in 0..12 {
            harness.tick(1_000);
            harness.complete(R1, |op| *op == ReplicaOp::Flush);
        }
        harness.has_pending(R1, |op| *op == ReplicaOp::Settled(ExtentSet::covering(&(0..1))))
    };
    assert!(!settle(&mut harness), "writes before the update are covered only by active extents");
    harness.send(MirrorInput::ReplicaOpDone { tag: update.1, outcome: Ok(()) });
    assert!(settle(&mut harness));
}

#[test]
fn failed_bitmap_update_prevents_resync() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.send(MirrorInput::Added { replica: R2 });
    harness.start_resync(R2, 0..0);
    harness.complete_all(R1, &io_failure());
    assert!(harness.mirror.can_resync(R2));
    let fx = &harness.effects[..];
    assert!(matches!(fx, [MirrorEffect::Disconnect { .. }, MirrorEffect::ResyncFailed { .. }]), "{fx:?}");
    harness.start_resync(R2, 0..0);
    assert!(harness.has_bitmap_update(R1, R2, 0..SIZE));
}

#[test]
fn new_member_receives_the_bitmaps() {
    let missing = [(R2, VolumeChunkSet::default()), (R3, VolumeChunkSet::covering(&(0..EXTENT_BYTES)))];
    let mut harness = MirrorHarness::new(&[R1], &missing);
    harness.start_resync(R2, 0..0);
    for _ in 0..4 {
        harness.succeed(&[R1, R2]);
    }
    harness.commit_set(2, &[R1, R2]);
    assert!(!harness.has_bitmap_update(R2, R3, 0..EXTENT_BYTES), "it does not know yet that it is in");
    harness.complete_first(|op| matches!(op, ReplicaOp::Joined(_)));
    assert!(harness.has_bitmap_update(R2, R3, 0..EXTENT_BYTES), "{:?}", harness.pending);
}

#[test]
fn released_replica_leaves_and_does_not_rejoin() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.send(MirrorInput::Release { replica: R1 });
    assert!(harness.has_pending(R2, |op| *op == ReplicaOp::RecordLeave(R1)), "as if it had failed");
    harness.succeed(&[R2]);
    assert!(harness.proposed_leave(R1));
    harness.commit_set(2, &[R2]);
    assert!(!harness.mirror.can_resync(R1));
    harness.start_resync(R1, 0..0);
    assert!(harness.pending.is_empty(), "{:?}", harness.pending);

    harness.send(MirrorInput::Added { replica: R1 });
    assert!(harness.mirror.can_resync(R1), "it stays after all");
}

#[test]
fn last_complete_replica_is_not_released() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::covering(&(0..1)))]);
    harness.send(MirrorInput::Release { replica: R1 });
    assert!(harness.mirror.is_healthy(R1) && harness.effects.is_empty() && harness.pending.is_empty());
}

#[test]
fn members_drop_bitmap_of_removed_replica() {
    let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
    let write = harness.write(0..4_096);
    harness.succeed(&[R1, R2]);
    assert!(harness.replies.is_empty());
    harness.commit_set(2, &[R1, R2]);
    assert_eq!(harness.replies[&write], Ok(()));
    harness.send(MirrorInput::Removed { replica: R3 });
    assert!([R1, R2].iter().all(|id| harness.has_pending(*id, |op| *op == ReplicaOp::RemoveBitmap(R3))));
    assert_eq!(harness.mirror.status().replicas.len(), 2);

    // A replica unknown to the mirror, for which a member has a bitmap.
    let gone = ReplicaId(9);
    harness.send(MirrorInput::Removed { replica: gone });
    harness.send(MirrorInput::Added { replica: ReplicaId(4) });
    harness.start_resync(ReplicaId(4), 0..0);
    assert!(!harness.has_bitmap_update(R1, ReplicaId(4), 0..SIZE), "a bitmap slot must be freed first");
    harness.succeed(&[R1]);
    harness.pending.retain(|(_, _, op, _)| !matches!(op, ReplicaOp::RecordMissing(..)));
    harness.succeed(&[R2]);
    assert!(harness.has_bitmap_update(R1, ReplicaId(4), 0..SIZE));
}

#[test]
fn proposal_for_removed_replica_is_abandoned() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[(R3, VolumeChunkSet::default())]);
    harness.start_resync(R3, 0..0);
    for _ in 0..4 {
        harness.succeed(&[R1, R2, R3]);
    }
    assert_eq!(harness.effects, [MirrorEffect::ProposeJoin { replica: R3, version: 1 }]);
    harness.send(MirrorInput::Removed { replica: R3 });
    harness.send(MirrorInput::Disconnected { replica: R2, reason: "gone".into() });
    harness.succeed(&[R1]);
    assert!(harness.proposed_leave(R2));
}

#[test]
fn removing_last_complete_replica_stops_the_mirror() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.send(MirrorInput::Disconnected { replica: R2, reason: "gone".into() });
    harness.effects.clear();
    harness.commit_set(2, &[R2]);
    assert!(harness.has_stopped(), "{:?}", harness.effects);

    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.commit_set(2, &[R2]);
    assert!(!harness.has_stopped(), "the other has everything");
}

#[test]
fn reads_are_cut_over() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.request(MirrorGuestIoKind::Read, 0..4_096);
    assert!(harness.has_pending(R1, |op| *op == ReplicaOp::Read));
    harness.send(MirrorInput::SetReadPreference(vec![R2]));
    harness.request(MirrorGuestIoKind::Read, 4_096..8_192);
    assert!(harness.has_pending(R2, |op| *op == ReplicaOp::Read));
}
