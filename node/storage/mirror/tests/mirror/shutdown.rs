//! Clean shutdown: sealing for another mirror, or settling all extents.

use pollux_mirror::{
    EXTENT_BYTES, ExtentSet, MirrorEffect, MirrorGuestIoKind, MirrorHandoverSeal, MirrorInput, MirrorLimits, ReplicaOp,
    VolumeChunkSet,
};
use pollux_wire::id::Generation;

use crate::harness::*;

const G7: Generation = Generation(7);

impl MirrorHarness {
    /// Requests a seal and returns the result.
    fn seal(&mut self) -> Result<MirrorHandoverSeal, &'static str> {
        self.send(MirrorInput::Seal { generation: G7 });
        match self.effects.pop() {
            Some(MirrorEffect::Sealed(seal)) => Ok(seal),
            Some(MirrorEffect::NotSealed { reason }) => Err(reason),
            other => panic!("expected a seal result: {other:?}"),
        }
    }

    fn is_finished(&self) -> Option<bool> {
        self.effects
            .iter()
            .find_map(|effect| if let MirrorEffect::Finished { settled } = effect { Some(*settled) } else { None })
    }
}

#[test]
fn seal_requires_completion_on_all_members() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.write(0..4_096);
    harness.succeed(&[R1]);
    assert_eq!(harness.seal(), Err("requests are outstanding"));
    harness.succeed(&[R2]);
    let seal = harness.seal().unwrap();
    assert_eq!((seal.generation, seal.version, seal.members.len()), (G7, 1, 2));
    assert_eq!(seal.active, ExtentSet::covering(&(0..1)), "it was not flushed");
}

#[test]
fn abandoned_write_in_flight_blocks_seal() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    let write = harness.write(0..4_096);
    harness.wait(MirrorLimits::default().io_timeout_ms);
    assert!(harness.replies[&write].is_err());
    assert_eq!(harness.seal(), Err("a failed request is still in flight"));
    harness.succeed(&[R1, R2]);
    assert!(harness.seal().is_ok());
}

#[test]
fn diverged_members_block_the_seal() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.write(0..4_096);
    harness.complete_all(R2, &io_failure());
    assert_eq!(harness.seal(), Err("requests are outstanding"));
    harness.succeed(&[R1]);
    harness.effects.clear();
    assert_eq!(harness.seal(), Err("requests are outstanding"), "its removal is not committed");
    harness.commit_set(2, &[R1]);
    assert_eq!(harness.seal().unwrap().members, [R1].into());

    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.request(MirrorGuestIoKind::Read, 0..4_096);
    harness.send(MirrorInput::Disconnected { replica: R2, reason: "gone".into() });
    harness.succeed(&[R1]);
    assert_eq!(harness.seal(), Err("the in-sync set is changing"));
}

#[test]
fn seal_drops_non_members_without_waiting() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness.start_resync(R2, 0..EXTENT_BYTES);
    harness.succeed(&[R1]);
    harness.send(MirrorInput::CopyCredit(u64::MAX));
    let write = harness.write(EXTENT_BYTES..EXTENT_BYTES + 4_096);
    harness.succeed(&[R1]);
    assert_eq!(harness.replies[&write], Ok(()));
    harness.seal().expect("all members are synced");
    assert!(harness.effects.contains(&MirrorEffect::Disconnect { replica: R2 }) && harness.mirror.can_resync(R2));
}

#[test]
fn sealed_mirror_is_idle_until_unsealed() {
    let mut harness = MirrorHarness::new(&[R1, R2, R3], &[]);
    harness.write(0..4_096);
    harness.succeed(&[R1, R2, R3]);
    harness.seal().unwrap();
    harness.now += 60_000;
    let lost = |replica| MirrorInput::Disconnected { replica, reason: "the other mirror has its session".into() };
    let rebooted = MirrorInput::Rebooted { replica: R1 };
    for event in [MirrorInput::Tick, lost(R1), rebooted, MirrorInput::CopyCredit(1), MirrorInput::Finish] {
        harness.send(event);
    }
    harness.commit_set(2, &[R1, R2]);
    assert!(harness.pending.is_empty(), "{:?}", harness.pending);
    assert_eq!(harness.effects, [MirrorEffect::Disconnect { replica: R3 }], "the other mirror had it taken out");

    let write = harness.write(4_096..8_192);
    assert!(harness.pending.is_empty());
    harness.send(MirrorInput::Unseal);
    harness.succeed(&[R1, R2]);
    assert_eq!(harness.replies[&write], Ok(()));
}

/// A proposal from a stale generation is never committed.
#[test]
fn unseal_without_seal_proposes_again() {
    let mut harness = MirrorHarness::new(&[R1], &[(R2, VolumeChunkSet::default())]);
    harness.start_resync(R2, 0..0);
    for _ in 0..4 {
        harness.succeed(&[R1, R2]);
    }
    assert_eq!(harness.effects, [MirrorEffect::ProposeJoin { replica: R2, version: 1 }]);
    let write = harness.write(0..4_096);
    assert_eq!(harness.seal(), Err("requests are outstanding"));
    harness.send(MirrorInput::Unseal);
    assert!(harness.replies[&write].is_err(), "nobody knows whether it arrived");
    harness.pending.clear();
    let later = &harness.effects[1..];
    assert!(matches!(
        later,
        [MirrorEffect::Disconnect { .. }, MirrorEffect::ProposeLeave { replica: R2, version: 1, .. }]
    ));
    harness.commit_set(2, &[R1]);
    let next = harness.write(0..4_096);
    harness.succeed(&[R1]);
    assert_eq!(harness.replies[&next], Ok(()));
}

#[test]
fn replica_unreachable_after_unseal_is_evicted() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.seal().unwrap();
    harness.send(MirrorInput::Unseal);
    harness.send(MirrorInput::Disconnected { replica: R2, reason: "its host has rebooted".into() });
    harness.succeed(&[R1]);
    assert!(harness.proposed_leave(R2));
}

#[test]
fn last_replica_reboot_while_sealed_stops_unflushed_mirror() {
    for flushed in [true, false] {
        let mut harness = MirrorHarness::new(&[R1], &[]);
        harness.write(0..4_096);
        harness.succeed(&[R1]);
        if flushed {
            harness.request(MirrorGuestIoKind::Flush, 0..0);
            harness.succeed(&[R1]);
        }
        harness.seal().unwrap();
        harness.send(MirrorInput::Unseal);
        harness.send(MirrorInput::Disconnected { replica: R1, reason: "its host has rebooted".into() });
        harness.send(MirrorInput::Rebooted { replica: R1 });
        assert_eq!(harness.has_stopped(), !flushed);
    }
}

/// The guest has read data from before this mirror began.
#[test]
fn inherited_unflushed_writes_can_be_lost() {
    let mut harness = MirrorHarness::with_active(&[R1], &ExtentSet::covering(&(0..1)));
    harness.request(MirrorGuestIoKind::Read, 0..4_096);
    harness.succeed(&[R1]);
    harness.send(MirrorInput::Rebooted { replica: R1 });
    assert!(matches!(harness.effects[..], [MirrorEffect::Stopped { .. }]), "{:?}", harness.effects);
}

#[test]
fn clean_shutdown_leaves_nothing_to_resync() {
    let mut harness = MirrorHarness::new(&[R1, R2], &[]);
    harness.write(0..4_096);
    harness.succeed(&[R1]);
    harness.send(MirrorInput::Finish);
    assert!(!harness.has_pending(R1, |op| *op == ReplicaOp::Flush), "a write is in flight");
    harness.succeed(&[R2, R1]);
    assert_eq!(harness.is_finished(), None, "the other replica has not settled yet");
    harness.succeed(&[R2]);
    assert_eq!((harness.is_finished(), harness.mirror.status().hot_extents), (Some(true), 0));
}

#[test]
fn finish_times_out_when_flushes_fail() {
    let mut harness = MirrorHarness::new(&[R1], &[]);
    harness.write(0..4_096);
    harness.succeed(&[R1]);
    harness.send(MirrorInput::Finish);
    for _ in 0..MirrorLimits::default().io_timeout_ms / 1_000 {
        assert_eq!(harness.is_finished(), None);
        // At most one failed flush per tick.
        harness.complete_all(R1, &io_failure());
        harness.tick(1_000);
    }
    assert_eq!(harness.is_finished(), Some(false));
}
