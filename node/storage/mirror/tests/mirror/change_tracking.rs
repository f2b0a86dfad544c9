//! Starting a changed block bitmap while the guest writes.

use pollux_mirror::{ChangeId, EXTENT_BYTES, MirrorInput, ReplicaOp, VolumeChunkSet};

use crate::harness::*;

const BACKUP: ChangeId = ChangeId { target: 1, nonce: 1 };

fn is_tracking(op: &ReplicaOp) -> bool {
    matches!(op, ReplicaOp::TrackChanges(_))
}

#[test]
fn new_bitmap_has_unfinished_writes_and_later_ones_wait_for_it() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.write(0..512);
    let waits_for_the_first = 0..200 << 10;
    harness.write(waits_for_the_first.clone());
    harness.send(MirrorInput::TrackChanges(BACKUP));
    assert_eq!(harness.mirror.changes().since(BACKUP), Some(&VolumeChunkSet::covering(&waits_for_the_first)));

    let later = harness.write(EXTENT_BYTES..EXTENT_BYTES + 512);
    harness.complete(R2, is_write);
    harness.succeed(&[R1]);
    assert!(!harness.has_pending(R2, is_write), "it could overtake the bitmap");
    harness.succeed(&[R2, R1]);
    assert_eq!(harness.replies[&later], Ok(()));
    assert!(harness.mirror.changes().since(BACKUP).unwrap().overlaps(&(EXTENT_BYTES..EXTENT_BYTES + 1)));
}

#[test]
fn member_that_does_not_take_a_bitmap_is_evicted() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.send(MirrorInput::TrackChanges(BACKUP));
    let write = harness.write(0..512);
    harness.wait(6_000);
    assert!(harness.effects.is_empty(), "either may be the one that survives: {:?}", harness.effects);
    harness.complete(R1, is_tracking);
    harness.tick(20);
    harness.succeed(&[R1]);
    assert!(harness.proposed_leave(R2));
    harness.commit_set(2, &[R1]);
    assert_eq!(harness.replies[&write], Ok(()));
}
