//! One test for each guarantee of the mirror.

use pollux_mirror::{
    DIRTY_CHUNK_BYTES, EXTENT_BYTES, MirrorEffect, MirrorGuestIoKind, MirrorInput, MirrorLimits, ReplicaOp,
    ReplicaOpError, VolumeChunkSet,
};

use crate::harness::*;

#[test]
fn a_write_is_acknowledged_when_all_of_the_set_have_it() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.succeed(&[R1]);
    assert!(harness.replies.is_empty(), "the other does not have it");
    harness.succeed(&[R2]);
    assert_eq!(harness.replies[&write], Ok(()));
}

#[test]
fn write_is_acknowledged_only_after_failed_replica_is_evicted() {
    let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
    let write = harness.write(0..4_096);
    harness.complete_all(R2, &io_failure());
    assert!(harness.effects.contains(&MirrorEffect::Disconnect { replica: R2 }));
    assert!([R1, R2, R3].iter().all(|id| !harness.proposed_leave(*id)), "no member has recorded it yet");
    harness.succeed(&[R1, R3]);
    let leave = |effect: &MirrorEffect| matches!(effect, MirrorEffect::ProposeLeave { replica: R2, version: 1, .. });
    assert!(harness.effects.iter().any(leave), "{:?}", harness.effects);
    assert!(harness.replies.is_empty(), "the removal is not committed");

    harness.commit_set(2, &[R1, R3]);
    assert_eq!(harness.replies[&write], Ok(()));
    let next = harness.write(0..4_096);
    assert!(!harness.has_pending(R2, |_| true));
    harness.succeed(&[R1, R3]);
    assert_eq!(harness.replies[&next], Ok(()));
}

#[test]
fn last_replica_stays_and_request_fails() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    let write = harness.write(0..4_096);
    harness.complete_all(R1, &Err(ReplicaOpError::NoSpace));
    assert_eq!(harness.replies[&write], Err(ReplicaOpError::NoSpace));
    assert!(harness.effects.is_empty(), "{:?}", harness.effects);
    let again = harness.write(0..4_096);
    harness.succeed(&[R1]);
    assert_eq!(harness.replies[&again], Ok(()), "there is free space now");
}

#[test]
fn overlapping_requests_are_serialized() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.write(0..8_192);
    let second = harness.write(4_096..12_288);
    let read = harness.request(MirrorGuestIoKind::Read, 8_192..16_384);
    let elsewhere = harness.request(MirrorGuestIoKind::Read, 0x10_0000..0x10_1000);
    let begun = harness.pending.iter().filter(|(target, ..)| *target == R1).count();
    assert_eq!(begun, 2, "the first write and the read elsewhere: {:?}", harness.pending);
    harness.succeed(&[R1]);
    assert!(harness.replies.contains_key(&elsewhere) && !harness.replies.contains_key(&second));
    for _ in 0..3 {
        harness.succeed(&[R2, R1]);
    }
    assert_eq!((harness.replies.get(&second), harness.replies.get(&read)), (Some(&Ok(())), Some(&Ok(()))));
}

#[test]
fn returning_replica_resyncs_then_joins() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness.start_resync(R2, 0..3 * DIRTY_CHUNK_BYTES);
    assert!(harness.has_pending(R1, |op| matches!(op, ReplicaOp::RecordMissing(R2, _))), "{:?}", harness.pending);
    harness.succeed(&[R1]);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    let meanwhile = harness.write(EXTENT_BYTES..EXTENT_BYTES + 4_096);
    assert!(harness.has_pending(R2, is_write), "it receives writes to synced ranges");
    for _ in 0..8 {
        harness.succeed(&[R1, R2]);
    }
    assert_eq!(harness.replies[&meanwhile], Ok(()));
    assert_eq!(harness.effects, [MirrorEffect::ProposeJoin { replica: R2, version: 1 }]);
    let write = harness.write(0..4_096);
    harness.succeed(&[R1]);
    assert!(!harness.replies.contains_key(&write), "it may be in the set by now");
    harness.succeed(&[R2]);
    assert_eq!(harness.replies[&write], Ok(()));

    harness.commit_set(2, &[R1, R2]);
    assert!(harness.has_pending(R2, |op| matches!(op, ReplicaOp::Joined(_))));
    assert!(harness.has_pending(R1, |op| *op == ReplicaOp::RemoveBitmap(R2)));
    assert!(harness.mirror.is_healthy(R2));
}

/// Later writes may be lost with its host, and must be copied again.
#[test]
fn resyncing_replica_settles_only_flushed_extents() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    let mut missing = VolumeChunkSet::covering(&(0..1));
    missing.insert(&(32 * DIRTY_CHUNK_BYTES..32 * DIRTY_CHUNK_BYTES + 1));
    missing.insert(&(EXTENT_BYTES..EXTENT_BYTES + 1));
    harness.send(MirrorInput::StartResync { replica: R2, missing });
    harness.succeed(&[R1]);
    let copies_one = |harness: &mut MirrorHarness| {
        harness.send(MirrorInput::CopyCredit(DIRTY_CHUNK_BYTES));
        harness.succeed(&[R1]);
        harness.complete_first(|op| matches!(op, ReplicaOp::Copy { .. }));
        harness.succeed(&[R1]);
    };
    copies_one(&mut harness);
    harness.send(MirrorInput::Tick);
    assert!(harness.has_pending(R2, |op| *op == ReplicaOp::Flush));
    let flush = harness.pending.pop().expect("the flush alone");
    copies_one(&mut harness);
    harness.pending.retain(|(_, _, op, _)| *op != ReplicaOp::Flush);
    harness.send(MirrorInput::ReplicaOpDone { tag: flush.1, outcome: Ok(()) });
    assert!(!harness.has_pending(R2, |op| matches!(op, ReplicaOp::Settled(_))), "{:?}", harness.pending);
}

#[test]
fn members_that_may_differ_leave_before_anything_is_acknowledged() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[(R2, VolumeChunkSet::covering(&(0..1)))]);
    let flush = harness.request(MirrorGuestIoKind::Flush, 0..0);
    harness.succeed(&[R1]);
    assert!(harness.replies.is_empty());
    assert!(harness.proposed_leave(R2));
    harness.commit_set(2, &[R1]);
    assert_eq!(harness.replies[&flush], Ok(()));
}

#[test]
fn slow_flush_does_not_wait_for_a_replica_that_has_left_and_rejoined() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[(R2, VolumeChunkSet::covering(&(0..1)))]);
    let flush = harness.request(MirrorGuestIoKind::Flush, 0..0);
    let slow = harness.pending.extract_if(.., |(_, _, op, _)| *op == ReplicaOp::Flush).collect::<Vec<_>>();
    harness.succeed(&[R1]);
    harness.commit_set(2, &[R1]);

    harness.start_resync(R2, 0..1);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    for _ in 0..10 {
        harness.tick(100);
        harness.succeed(&[R1, R2]);
    }
    harness.commit_set(3, &[R1, R2]);
    assert!(harness.mirror.is_healthy(R2) && !harness.replies.contains_key(&flush));

    harness.pending.extend(slow);
    harness.succeed(&[R1]);
    assert_eq!(harness.replies.get(&flush), Some(&Ok(())));
}

#[test]
fn rebooted_host_loses_unflushed_writes() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.write(0..4_096);
    harness.succeed(&[R1]);
    let flush = harness.request(MirrorGuestIoKind::Flush, 0..0);
    harness.succeed(&[R1]);
    assert_eq!(harness.replies[&flush], Ok(()));
    harness.send(MirrorInput::Rebooted { replica: R1 });
    assert!(harness.effects.is_empty(), "nothing is lost");

    harness.write(0..4_096);
    harness.succeed(&[R1]);
    harness.send(MirrorInput::Rebooted { replica: R1 });
    assert!(matches!(harness.effects[..], [MirrorEffect::Stopped { .. }]), "{:?}", harness.effects);
    let late = harness.write(0..4_096);
    assert_eq!(harness.replies[&late], Err(ReplicaOpError::Fenced));
}

#[test]
fn redundant_flush_skips_the_replicas() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let is_flushing = |harness: &MirrorHarness| harness.pending.iter().any(|(_, _, op, _)| *op == ReplicaOp::Flush);
    let flush = |harness: &mut MirrorHarness| harness.request(MirrorGuestIoKind::Flush, 0..0);
    let first = flush(&mut harness);
    assert!(is_flushing(&harness) && !harness.replies.contains_key(&first), "the earlier state is unknown");
    harness.succeed(&[R1, R2]);
    let again = flush(&mut harness);
    assert!(!is_flushing(&harness) && harness.replies[&again] == Ok(()));

    // A write needs a flush whether it is in flight, on one replica or on both.
    harness.write(0..4_096);
    let early = flush(&mut harness);
    assert!(is_flushing(&harness) && !harness.replies.contains_key(&early));
    harness.succeed(&[R1, R2]);
    let late = flush(&mut harness);
    assert!(is_flushing(&harness) && !harness.replies.contains_key(&late), "the last flush began during the write");
    harness.succeed(&[R1, R2]);
    let again = flush(&mut harness);
    assert!(!is_flushing(&harness) && harness.replies[&again] == Ok(()));

    // A failed flush guarantees nothing.
    harness.write(0..4_096);
    harness.succeed(&[R1, R2]);
    flush(&mut harness);
    harness.complete_all(R1, &io_failure());
    flush(&mut harness);
    assert!(is_flushing(&harness));
}

#[test]
fn newer_generation_fences_the_mirror() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.complete_all(R1, &Err(ReplicaOpError::Fenced));
    assert_eq!(harness.replies[&write], Err(ReplicaOpError::Fenced));
    assert!(matches!(harness.effects[..], [MirrorEffect::Stopped { .. }]));

    // The log reports the new generation before a replica does.
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.send(MirrorInput::Fenced);
    assert_eq!(harness.replies[&write], Err(ReplicaOpError::Fenced));
    assert!(matches!(harness.effects[..], [MirrorEffect::Stopped { .. }]));
}

#[test]
fn stalled_requests_time_out() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let (write, behind) = (harness.write(0..4_096), harness.write(0..4_096));
    // Time during which the process slept does not count.
    harness.tick(MirrorLimits::default().io_timeout_ms);
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
    harness.wait(MirrorLimits::default().io_timeout_ms);
    for request in [write, behind] {
        assert!(matches!(harness.replies[&request], Err(ReplicaOpError::Timeout(_))), "{:?}", harness.replies);
    }
}

#[test]
fn a_guest_in_lockstep_waits_less_for_a_replica_that_lags() {
    let MirrorLimits { lag_ms, lockstep_lag_ms, .. } = MirrorLimits::default();
    // The time until an unresponsive replica has left the set.
    let waits = |lockstep: &[bool]| {
        let mut harness = MirrorHarness::new(&[R1, R2], &[]);
        lockstep.iter().for_each(|enabled| harness.mirror.set_lockstep(*enabled));
        let _ = harness.write(0..4_096);
        harness.succeed(&[R1]);
        let began = harness.now;
        while !harness.proposed_leave(R2) {
            assert!(harness.now < began + 2 * lag_ms, "nobody left");
            harness.tick(100);
            harness.succeed(&[R1]);
        }
        harness.now - began
    };
    assert_eq!(waits(&[]), lag_ms);
    assert_eq!(waits(&[true]), lockstep_lag_ms);
    assert_eq!(waits(&[true, false]), lockstep_lag_ms, "its host may be lost with the secondary");
    assert_eq!(waits(&[false]), lag_ms);
}
