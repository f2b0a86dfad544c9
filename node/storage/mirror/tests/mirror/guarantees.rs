//! One test for each guarantee of the mirror.

use pollux_mirror::{
    DIRTY_CHUNK_BYTES, EXTENT_BYTES, GuestIoKind, MirrorEffect, MirrorInput, MirrorLimits, ReplicaFailure, ReplicaOp,
    VolumeChunkSet,
};

use crate::harness::{MirrorHarness, R1, R2, R3, io_failure};

#[test]
fn a_write_is_acknowledged_when_all_of_the_set_have_it() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.complete_all(R1, &Ok(()));
    assert!(harness.replies.is_empty(), "the other does not have it");
    harness.complete_all(R2, &Ok(()));
    assert_eq!(harness.replies[&write], Ok(()));
}

#[test]
fn write_is_acknowledged_only_after_failed_replica_is_evicted() {
    let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
    let write = harness.write(0..4_096);
    harness.complete_all(R2, &io_failure());
    assert!(harness.effects.contains(&MirrorEffect::Disconnect { replica: R2 }));
    assert!(
        !harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Leave { .. })),
        "no member has recorded it yet"
    );
    harness.complete_all(R1, &Ok(()));
    harness.complete_all(R3, &Ok(()));
    let leave =
        |effect: &MirrorEffect| matches!(effect, MirrorEffect::Leave { replica, version: 1, .. } if *replica == R2);
    assert!(harness.effects.iter().any(leave), "{:?}", harness.effects);
    assert!(harness.replies.is_empty(), "the removal is not committed");

    harness.commit_set(2, &[R1, R3]);
    assert_eq!(harness.replies[&write], Ok(()));
    let next = harness.write(0..4_096);
    assert!(!harness.has_pending(R2, |_| true));
    harness.complete_all(R1, &Ok(()));
    harness.complete_all(R3, &Ok(()));
    assert_eq!(harness.replies[&next], Ok(()));
}

#[test]
fn last_replica_stays_and_request_fails() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    let write = harness.write(0..4_096);
    harness.complete_all(R1, &Err(ReplicaFailure::NoSpace));
    assert_eq!(harness.replies[&write], Err(ReplicaFailure::NoSpace));
    assert!(harness.effects.is_empty(), "{:?}", harness.effects);
    let again = harness.write(0..4_096);
    harness.complete_all(R1, &Ok(()));
    assert_eq!(harness.replies[&again], Ok(()), "there is free space now");
}

#[test]
fn overlapping_requests_are_serialized() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.write(0..8_192);
    let second = harness.write(4_096..12_288);
    let read = harness.request(GuestIoKind::Read, 8_192..16_384);
    let elsewhere = harness.request(GuestIoKind::Read, 0x10_0000..0x10_1000);
    let begun = harness.pending.iter().filter(|(target, ..)| *target == R1).count();
    assert_eq!(begun, 2, "the first write and the read elsewhere: {:?}", harness.pending);
    harness.complete_all(R1, &Ok(()));
    assert!(harness.replies.contains_key(&elsewhere) && !harness.replies.contains_key(&second));
    for _ in 0..3 {
        harness.complete_all(R2, &Ok(()));
        harness.complete_all(R1, &Ok(()));
    }
    assert_eq!((harness.replies.get(&second), harness.replies.get(&read)), (Some(&Ok(())), Some(&Ok(()))));
}

#[test]
fn returning_replica_resyncs_then_joins() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness
        .send(MirrorInput::StartResync { replica: R2, missing: VolumeChunkSet::covering(&(0..3 * DIRTY_CHUNK_BYTES)) });
    assert!(
        harness.has_pending(R1, |op| matches!(op, ReplicaOp::RecordMissing(id, _) if *id == R2)),
        "{:?}",
        harness.pending
    );
    harness.complete_all(R1, &Ok(()));
    harness.send(MirrorInput::Credit(u64::MAX));
    let meanwhile = harness.write(EXTENT_BYTES..EXTENT_BYTES + 4_096);
    assert!(
        harness.has_pending(R2, |op| matches!(op, ReplicaOp::Modify { .. })),
        "it receives writes to synced ranges"
    );
    for _ in 0..8 {
        harness.complete_all(R1, &Ok(()));
        harness.complete_all(R2, &Ok(()));
    }
    assert_eq!(harness.replies[&meanwhile], Ok(()));
    assert_eq!(harness.effects, [MirrorEffect::Join { replica: R2, version: 1 }]);
    let write = harness.write(0..4_096);
    harness.complete_all(R1, &Ok(()));
    assert!(!harness.replies.contains_key(&write), "it may be in the set by now");
    harness.complete_all(R2, &Ok(()));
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
    harness.complete_all(R1, &Ok(()));
    let copies_one = |harness: &mut MirrorHarness| {
        harness.send(MirrorInput::Credit(DIRTY_CHUNK_BYTES));
        harness.complete_all(R1, &Ok(()));
        let at = harness
            .pending
            .iter()
            .position(|(_, _, op, _)| matches!(op, ReplicaOp::Copy { .. }))
            .expect("it is copied");
        let (_, tag, ..) = harness.pending.remove(at);
        harness.send(MirrorInput::Done { tag, outcome: Ok(()) });
        harness.complete_all(R1, &Ok(()));
    };
    copies_one(&mut harness);
    harness.send(MirrorInput::Tick);
    assert!(harness.has_pending(R2, |op| *op == ReplicaOp::Flush));
    let flush = harness.pending.pop().expect("the flush alone");
    copies_one(&mut harness);
    harness.pending.retain(|(_, _, op, _)| *op != ReplicaOp::Flush);
    harness.send(MirrorInput::Done { tag: flush.1, outcome: Ok(()) });
    assert!(!harness.has_pending(R2, |op| matches!(op, ReplicaOp::Settled(_))), "{:?}", harness.pending);
}

#[test]
fn members_that_may_differ_leave_before_anything_is_acknowledged() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[(R2, VolumeChunkSet::covering(&(0..1)))]);
    let flush = harness.request(GuestIoKind::Flush, 0..0);
    harness.complete_all(R1, &Ok(()));
    assert!(harness.replies.is_empty());
    assert!(
        harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Leave { replica, .. } if *replica == R2))
    );
    harness.commit_set(2, &[R1]);
    assert_eq!(harness.replies[&flush], Ok(()));
}

#[test]
fn rebooted_host_loses_unflushed_writes() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.write(0..4_096);
    harness.complete_all(R1, &Ok(()));
    let flush = harness.request(GuestIoKind::Flush, 0..0);
    harness.complete_all(R1, &Ok(()));
    assert_eq!(harness.replies[&flush], Ok(()));
    harness.send(MirrorInput::Rebooted { replica: R1 });
    assert!(harness.effects.is_empty(), "nothing is lost");

    harness.write(0..4_096);
    harness.complete_all(R1, &Ok(()));
    harness.send(MirrorInput::Rebooted { replica: R1 });
    assert!(matches!(harness.effects[..], [MirrorEffect::Stopped { .. }]), "{:?}", harness.effects);
    let late = harness.write(0..4_096);
    assert_eq!(harness.replies[&late], Err(ReplicaFailure::Fenced));
}

#[test]
fn redundant_flush_skips_the_replicas() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let asks = |harness: &MirrorHarness| {
        harness.has_pending(R1, |op| *op == ReplicaOp::Flush) || harness.has_pending(R2, |op| *op == ReplicaOp::Flush)
    };
    let flush = |harness: &mut MirrorHarness| harness.request(GuestIoKind::Flush, 0..0);
    let first = flush(&mut harness);
    assert!(asks(&harness) && !harness.replies.contains_key(&first), "the earlier state is unknown");
    harness.complete_all(R1, &Ok(()));
    harness.complete_all(R2, &Ok(()));
    let again = flush(&mut harness);
    assert!(!asks(&harness) && harness.replies[&again] == Ok(()));

    // A write needs a flush whether it is in flight, on one replica or on both.
    harness.write(0..4_096);
    let early = flush(&mut harness);
    assert!(asks(&harness) && !harness.replies.contains_key(&early));
    harness.complete_all(R1, &Ok(()));
    harness.complete_all(R2, &Ok(()));
    let late = flush(&mut harness);
    assert!(
        asks(&harness) && !harness.replies.contains_key(&late),
        "the flush before began before the change had ended"
    );
    harness.complete_all(R1, &Ok(()));
    harness.complete_all(R2, &Ok(()));
    let again = flush(&mut harness);
    assert!(!asks(&harness) && harness.replies[&again] == Ok(()));

    // A failed flush guarantees nothing.
    harness.write(0..4_096);
    harness.complete_all(R1, &Ok(()));
    harness.complete_all(R2, &Ok(()));
    flush(&mut harness);
    harness.complete_all(R1, &io_failure());
    flush(&mut harness);
    assert!(asks(&harness));
}

#[test]
fn newer_generation_fences_the_mirror() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.complete_all(R1, &Err(ReplicaFailure::Fenced));
    assert_eq!(harness.replies[&write], Err(ReplicaFailure::Fenced));
    assert!(matches!(harness.effects[..], [MirrorEffect::Stopped { .. }]));

    // The log reports the new generation before a replica does.
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.send(MirrorInput::Fenced);
    assert_eq!(harness.replies[&write], Err(ReplicaFailure::Fenced));
    assert!(matches!(harness.effects[..], [MirrorEffect::Stopped { .. }]));
}

#[test]
fn stalled_requests_time_out() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let (write, behind) = (harness.write(0..4_096), harness.write(0..4_096));
    // Time during which the process slept does not count.
    harness.now += MirrorLimits::default().io_timeout_ms;
    harness.send(MirrorInput::Tick);
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
    for _ in 0..MirrorLimits::default().io_timeout_ms / 1_000 {
        harness.now += 1_000;
        harness.send(MirrorInput::Tick);
    }
    for request in [write, behind] {
        assert!(matches!(harness.replies[&request], Err(ReplicaFailure::Timeout(_))), "{:?}", harness.replies);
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
        harness.complete_all(R1, &Ok(()));
        let began = harness.now;
        while !harness.effects.iter().any(|effect| matches!(effect, MirrorEffect::Leave { replica: R2, .. })) {
            assert!(harness.now < began + 2 * lag_ms, "nobody left");
            harness.now += 100;
            harness.send(MirrorInput::Tick);
            harness.complete_all(R1, &Ok(()));
        }
        harness.now - began
    };
    assert_eq!(waits(&[]), lag_ms);
    assert_eq!(waits(&[true]), lockstep_lag_ms);
    assert_eq!(waits(&[true, false]), lockstep_lag_ms, "its host may be lost with the secondary");
    assert_eq!(waits(&[false]), lag_ms);
}
