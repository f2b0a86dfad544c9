//! Starting a changed block bitmap while the guest writes.

use pollux_mirror::{ChangeId, EXTENT_BYTES, MirrorInput, ReplicaOp, VolumeChunkSet};

use crate::harness::*;

const BACKUP: ChangeId = ChangeId { target: 1, nonce: 1 };

fn is_tracking(op: &ReplicaOp) -> bool {
    matches!(op, ReplicaOp::TrackChanges(_))
}

#[test]
fn new_bitmap_has_unfinished_writes_and_later_ones_wait_for_it() {
    let mut it = MirrorHarness::new(&[R1, R2], &[]);
    it.write(0..512);
    let waits_for_the_first = 0..200 << 10;
    it.write(waits_for_the_first.clone());
    it.send(MirrorInput::TrackChanges(BACKUP));
    assert_eq!(it.mirror.changes().since(BACKUP), Some(&VolumeChunkSet::covering(&waits_for_the_first)));

    let later = it.write(EXTENT_BYTES..EXTENT_BYTES + 512);
    it.complete(R2, is_write);
    it.succeed(&[R1]);
    assert!(!it.has_pending(R2, is_write), "it could overtake the bitmap");
    it.succeed(&[R2, R1]);
    assert_eq!(it.replies[&later], Ok(()));
    assert!(it.mirror.changes().since(BACKUP).unwrap().overlaps(&(EXTENT_BYTES..EXTENT_BYTES + 1)));
}

#[test]
fn member_that_does_not_take_a_bitmap_is_evicted() {
    let mut it = MirrorHarness::new(&[R1, R2], &[]);
    it.send(MirrorInput::TrackChanges(BACKUP));
    let write = it.write(0..512);
    it.wait(6_000);
    assert!(it.effects.is_empty(), "either may be the one that survives: {:?}", it.effects);
    it.complete(R1, is_tracking);
    it.tick(20);
    it.succeed(&[R1]);
    assert!(it.proposed_leave(R2));
    it.commit_set(2, &[R1]);
    assert_eq!(it.replies[&write], Ok(()));
}
