//! Adding and removing replicas.

use pollux_mirror::{
    EXTENT_BYTES, ExtentSet, GuestIoKind, MirrorEffect, MirrorInput, MirrorLimits, ReplicaOp, VolumeChunkSet,
};
use pollux_wire::id::ReplicaId;

use crate::harness::{MirrorHarness, R1, R2, R3, SIZE, io_failure};

impl MirrorHarness {
    fn has_bitmap_update(&self, by: ReplicaId, about: ReplicaId, range: std::ops::Range<u64>) -> bool {
        self.has_pending(
            by,
            |op| matches!(op, ReplicaOp::RecordMissing(id, missing) if *id == about && *missing == VolumeChunkSet::covering(&range)),
        )
    }

    fn start_resync(&mut self, replica: ReplicaId) {
        self.send(MirrorInput::StartResync { replica, missing: VolumeChunkSet::default() });
    }
}

#[test]
fn added_replica_is_recorded_as_empty_before_resync() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.send(MirrorInput::Added { replica: R3 });
    assert!(harness.mirror.can_resync(R3));
    harness.start_resync(R3);
    harness.send(MirrorInput::Credit(u64::MAX));
    assert!(harness.has_bitmap_update(R1, R3, 0..SIZE) && harness.has_bitmap_update(R2, R3, 0..SIZE));
    harness.complete_all(R1, &Ok(()));
    assert!(!harness.has_pending(R1, |op| *op == ReplicaOp::Read), "the other member has not recorded it");
    harness.complete_all(R2, &Ok(()));
    harness.send(MirrorInput::Credit(u64::MAX));
    for _ in 0..200 {
        [R1, R2, R3].iter().for_each(|id| harness.complete_all(*id, &Ok(())));
        harness.send(MirrorInput::Credit(u64::MAX));
    }
    assert_eq!(harness.effects, [MirrorEffect::Join { replica: R3, version: 1 }]);
}

#[test]
fn a_large_piece_in_which_a_guest_writes_is_copied_in_small_ones() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness.send(MirrorInput::StartResync { replica: R2, missing: VolumeChunkSet::covering(&(0..EXTENT_BYTES)) });
    harness.complete_all(R1, &Ok(()));
    (0..8).for_each(|_| harness.send(MirrorInput::Holes { total_bytes: 1, bytes: 1 }));
    harness.write(EXTENT_BYTES - 512..EXTENT_BYTES);

    harness.send(MirrorInput::Credit(u64::MAX));

    assert!(harness.has_pending(R1, |op| *op == ReplicaOp::Read), "{:?}", harness.pending);
}

#[test]
fn resync_is_rate_limited_even_with_little_credit() {
    const TICK_BYTES: u64 = 20_000;
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness.send(MirrorInput::StartResync { replica: R2, missing: VolumeChunkSet::covering(&(0..SIZE)) });
    harness.complete_all(R1, &Ok(()));
    let lacked = |harness: &MirrorHarness| harness.mirror.status().replicas.iter().map(|it| it.missing).sum::<u64>();
    let piece = MirrorLimits::default().copy_bytes;
    for ticks in 1..=200 {
        harness.send(MirrorInput::Credit(TICK_BYTES));
        for _ in 0..3 {
            harness.complete(R1, |op| !matches!(op, ReplicaOp::Flush));
            harness.complete(R2, |op| !matches!(op, ReplicaOp::Flush));
        }
        let copied = SIZE - lacked(&harness);
        assert!(
            (ticks * TICK_BYTES..ticks * TICK_BYTES + piece).contains(&copied),
            "{copied} bytes after {ticks} ticks"
        );
    }
}

#[test]
fn nothing_settles_during_a_bitmap_update() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.send(MirrorInput::Added { replica: R2 });
    harness.write(0..4_096);
    harness.complete_all(R1, &Ok(()));
    harness.start_resync(R2);
    let update = harness.pending.pop().expect("a bitmap update is pending");
    assert!(matches!(update.2, ReplicaOp::RecordMissing(..)));
    let settle = |harness: &mut MirrorHarness| {
        for _ in 0..12 {
            harness.now += 1_000;
            harness.send(MirrorInput::Tick);
            let flush = harness.pending.iter().position(|(_, _, op, _)| *op == ReplicaOp::Flush);
            if let Some((_, tag, ..)) = flush.map(|at| harness.pending.remove(at)) {
                harness.send(MirrorInput::Done { tag, outcome: Ok(()) });
            }
        }
        harness.has_pending(R1, |op| *op == ReplicaOp::Settled(ExtentSet::covering(&(0..1))))
    };
    assert!(!settle(&mut harness), "writes before the update are covered only by active extents");
    harness.send(MirrorInput::Done { tag: update.1, outcome: Ok(()) });
    assert!(settle(&mut harness));
}

#[test]
fn failed_bitmap_update_prevents_resync() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.send(MirrorInput::Added { replica: R2 });
    harness.start_resync(R2);
    harness.complete_all(R1, &io_failure());
    assert!(harness.mirror.can_resync(R2));
    assert!(
        matches!(harness.effects[..], [MirrorEffect::Disconnect { .. }, MirrorEffect::ResyncFailed { .. }]),
        "{:?}",
        harness.effects
    );
    harness.start_resync(R2);
    assert!(harness.has_bitmap_update(R1, R2, 0..SIZE));
}

#[test]
fn new_member_receives_the_bitmaps() {
    let mut harness = MirrorHarness::new(
        &[R1],
        &[(R2, VolumeChunkSet::default()), (R3, VolumeChunkSet::covering(&(0..EXTENT_BYTES)))],
    );
    harness.start_resync(R2);
    for _ in 0..4 {
        harness.complete_all(R1, &Ok(()));
        harness.complete_all(R2, &Ok(()));
    }
    harness.commit_set(2, &[R1, R2]);
    assert!(!harness.has_bitmap_update(R2, R3, 0..EXTENT_BYTES), "it does not know yet that it is in");
    let at = harness
        .pending
        .iter()
        .position(|(_, _, op, _)| matches!(op, ReplicaOp::Joined(_)))
        .expect("a join notice is pending");
    let (_, tag, ..) = harness.pending.remove(at);
    harness.send(MirrorInput::Done { tag, outcome: Ok(()) });
    assert!(harness.has_bitmap_update(R2, R3, 0..EXTENT_BYTES), "{:?}", harness.pending);
}

#[test]
fn released_replica_leaves_and_does_not_rejoin() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.send(MirrorInput::Release { replica: R1 });
    assert!(harness.has_pending(R2, |op| *op == ReplicaOp::RecordLeave(R1)), "as if it had failed");
    harness.complete_all(R2, &Ok(()));
    assert!(
        harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Leave { replica, .. } if *replica == R1))
    );
    harness.commit_set(2, &[R2]);
    assert!(!harness.mirror.can_resync(R1));
    harness.start_resync(R1);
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
    harness.complete_all(R1, &Ok(()));
    harness.complete_all(R2, &Ok(()));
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
    harness.start_resync(ReplicaId(4));
    assert!(!harness.has_bitmap_update(R1, ReplicaId(4), 0..SIZE), "a bitmap slot must be freed first");
    harness.complete_all(R1, &Ok(()));
    harness.pending.retain(|(_, _, op, _)| !matches!(op, ReplicaOp::RecordMissing(..)));
    harness.complete_all(R2, &Ok(()));
    assert!(harness.has_bitmap_update(R1, ReplicaId(4), 0..SIZE));
}

#[test]
fn proposal_for_removed_replica_is_abandoned() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[(R3, VolumeChunkSet::default())]);
    harness.start_resync(R3);
    for _ in 0..4 {
        [R1, R2, R3].iter().for_each(|id| harness.complete_all(*id, &Ok(())));
    }
    assert_eq!(harness.effects, [MirrorEffect::Join { replica: R3, version: 1 }]);
    harness.send(MirrorInput::Removed { replica: R3 });
    harness.send(MirrorInput::Disconnected { replica: R2, reason: "gone".into() });
    harness.complete_all(R1, &Ok(()));
    assert!(
        harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Leave { replica, .. } if *replica == R2))
    );
}

#[test]
fn removing_last_complete_replica_stops_the_mirror() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.send(MirrorInput::Disconnected { replica: R2, reason: "gone".into() });
    harness.effects.clear();
    harness.commit_set(2, &[R2]);
    assert!(
        harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Stopped { .. })),
        "{:?}",
        harness.effects
    );

    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.commit_set(2, &[R2]);
    assert!(
        !harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Stopped { .. })),
        "the other has everything"
    );
}

#[test]
fn reads_are_cut_over() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.request(GuestIoKind::Read, 0..4_096);
    assert!(harness.has_pending(R1, |op| *op == ReplicaOp::Read));
    harness.send(MirrorInput::Prefer(vec![R2]));
    harness.request(GuestIoKind::Read, 4_096..8_192);
    assert!(harness.has_pending(R2, |op| *op == ReplicaOp::Read));
}
