//! Lockstep: the primary and the secondary, and what each does when the other fails.

use crate::rig::{lockstep::*, *};

#[test]
fn primary_continues_alone_only_after_commit() {
    let mut rig = protected();
    let fx = rig.send(session_lost());
    assert!(ends_pair(&fx) && fx.len() == 1, "nothing is released before it is committed: {fx:?}");
    assert_eq!(rig.reply(&fx, owned(7)), [VmEffect::Unpair { generation: Generation(7) }]);
    assert_eq!(rig.core.gate_open_for(), Some(Generation(7)));
}

#[test]
fn primary_releases_no_output_after_takeover() {
    let mut rig = protected();
    assert!(ends_pair(&rig.send(session_lost())));
    rig.record.pair = None;
    rig.record.home = OTHER.node;
    let fx = rig.commit(7, running(OTHER));
    assert!(fx.contains(&VmEffect::CloseGate) && fx.contains(&VmEffect::DiscardMachine), "{fx:?}");
    assert_eq!(rig.core.gate_open_for(), None);
}

#[test]
fn guest_without_lease_waits_for_pairing_result() {
    let mut rig = copying();
    let paired = rig.send(VmEvent::PairCopied);
    let fx = rig.send(VmEvent::FenceExpired);
    assert_contains(&fx, &VmEffect::Pause);
    rig.send(VmEvent::Paused);
    // The read may predate the `ActivatePair` entry.
    let fx = rig.confirm(&fx, 6);
    assert!(!resumes(&fx), "{fx:?}");
    assert_contains(&rig.reply(&paired, owned(6)), &VmEffect::Resume { generation: Generation(6) });
}

#[test]
fn failed_copy_does_not_affect_the_guest() {
    let mut rig = copying();
    let fx = rig.send(VmEvent::PeerRefused("the standby does not start".into()));
    assert!(ends_pair(&fx));
    assert_eq!(rig.reply(&fx, owned(5)), [VmEffect::Unpair { generation: Generation(5) }]);
    assert_eq!((rig.core.activity(), rig.core.gate_open_for()), (VmRoleActivityKind::Running, Some(Generation(5))));
}

#[test]
fn long_takeover_reason_is_truncated() {
    let mut rig = secondary_with_copy();
    rig.send(VmEvent::OwnerLost { reason: "x".repeat(100_000), acknowledged_at: rig.now });
    rig.send(VmEvent::DeviceStateLoaded);
    let fx = rig.wait(LIMITS.pair_fence_ms);
    let Some(VmCommand::TakeOver { reason, .. }) = proposed(&fx) else { panic!("{fx:?}") };
    assert_eq!(reason.len(), pollux_state::limits::TEXT_MAX);
}

#[test]
fn secondary_takes_over_once_primary_is_fenced() {
    let mut rig = secondary_with_copy();
    let fx = rig.send(owner_lost(&rig));
    assert_eq!(
        fx,
        [VmEffect::StopAcceptingEpochs, VmEffect::LoadDeviceState],
        "what is acknowledged from here on would be released"
    );
    assert!(proposed(&rig.send(VmEvent::DeviceStateLoaded)).is_none(), "the primary may not be fenced yet");

    let fx = rig.wait(LIMITS.pair_fence_ms);
    assert!(takes_over(&fx), "{fx:?}");
    assert!(!resumes(&fx));
    let fx = rig.reply(&fx, owned(7));
    assert_eq!(fx, [VmEffect::CommitToTakeOver { op: OP }], "until then the owner's copy may be the one that counts");
    let fx = rig.send(VmEvent::CommittedToRun);
    assert!(resumes(&fx), "{fx:?}");
    assert_eq!(rig.core.gate_open_for(), Some(Generation(7)));
    assert!(rig.send(VmEvent::Resumed).contains(&VmEffect::AnnounceNics));
}

#[test]
fn secondary_discards_copy_when_primary_continues_alone() {
    let mut rig = secondary_loaded();
    let fx = rig.wait(LIMITS.pair_fence_ms);
    assert!(takes_over(&fx));
    rig.record.pair = None;
    assert_contains(&rig.commit(7, running(OTHER)), &VmEffect::DiscardMachine);
}

/// Until then the VM could not restart elsewhere if the primary's host is dead too.
#[test]
fn a_secondary_that_has_lost_its_copy_ends_the_pair_if_the_owner_does_not() {
    let mut rig = secondary_with_copy();
    assert!(rig.send(qemu_killed()).contains(&VmEffect::DiscardMachine));
    assert!(rig.send(VmEvent::Discarded).is_empty());
    assert!(rig.wait(2 * LIMITS.take_over_ms - 1).is_empty(), "a live primary continues alone");
    assert_eq!(rig.core.deadline(), Some(rig.now + 1));
    assert!(ends_pair(&rig.wait(1)));
}

#[test]
fn secondary_without_copy_waits_for_restarted_primary() {
    let mut rig = secondary_with_copy();
    rig.send(qemu_killed());
    rig.send(VmEvent::Discarded);
    rig.wait(2 * LIMITS.take_over_ms - 1);

    rig.record.owner_incarnation = Some(Incarnation(9));
    assert!(rig.publish().is_empty());
    assert!(rig.wait(2 * LIMITS.take_over_ms - 1).is_empty(), "it may restore a kept guest");
    assert!(ends_pair(&rig.wait(1)));
}

#[test]
fn qemu_exit_hands_guest_to_secondary() {
    let mut rig = protected();
    assert_eq!(rig.send(qemu_killed()), [VmEffect::CloseGate, VmEffect::HandOff { reason: "signal 9".into() }]);
    assert!(rig.wait(LIMITS.take_over_ms - 1).is_empty(), "the log must not call it stopped");

    let fx = rig.wait(1);
    assert!(matches!(proposed(&fx), Some(VmCommand::Release { .. })), "nobody took it: {fx:?}");
}

#[test]
fn exiting_daemon_hands_off_protected_guests() {
    let mut rig = protected();
    assert!(rig.core.blocks_exit());
    let fx = rig.send(VmEvent::DaemonExiting);
    assert!(matches!(&fx[..], [VmEffect::CloseGate, VmEffect::HandOff { .. }]), "{fx:?}");
    rig.record.pair = None;
    rig.record.home = OTHER.node;
    rig.commit(7, running(OTHER));
    assert!(!rig.core.blocks_exit());
}

#[test]
fn a_guest_that_no_secondary_can_take_over_waits_for_the_next_daemon() {
    let mut rig = exiting();
    assert_eq!(rig.core.keep_status(), GuestPreservationStatus::NotRequested, "its secondary has everything, too");
    assert!(rig.send(VmEvent::TakeoverTimedOut).contains(&VmEffect::Pause));
    assert_eq!(rig.send(VmEvent::Paused), [VmEffect::KeepGuest { generation: rig.record.generation }]);
    rig.send(VmEvent::GuestKept);
    assert_eq!(rig.core.keep_status(), GuestPreservationStatus::Done);

    // Without a next daemon it ends with this one.
    let mut rig = protected();
    rig.send(VmEvent::DaemonExiting);
    assert!(rig.send(VmEvent::TakeoverTimedOut).is_empty());
}

#[test]
fn guest_is_kept_if_secondary_is_lost_during_exit() {
    // The secondary's replicas leave their sets, which ends the pair.
    let mut rig = exiting();
    rig.record.pair = None;
    assert_eq!(rig.commit(7, running(ME)), [VmEffect::Pause]);
    assert_eq!(rig.send(VmEvent::Paused), [VmEffect::KeepGuest { generation: Generation(7) }]);

    // The same while the guest is being paused, and while it is being saved.
    let mut rig = exiting();
    rig.send(VmEvent::TakeoverTimedOut);
    rig.record.pair = None;
    assert!(rig.commit(7, running(ME)).is_empty());
    assert_eq!(rig.send(VmEvent::Paused), [VmEffect::KeepGuest { generation: Generation(7) }]);
    let mut rig = exiting();
    rig.send(VmEvent::TakeoverTimedOut);
    rig.send(VmEvent::Paused);
    rig.record.pair = None;
    assert!(rig.commit(7, running(ME)).is_empty());
    rig.send(VmEvent::GuestKept);
    assert_eq!(rig.core.keep_status(), GuestPreservationStatus::Done);
}

#[test]
fn killed_daemon_waits_for_takeover_before_reboot() {
    let mut rig = VmCoreTestRig::new();
    rig.record.protection = Protection::Lockstep;
    rig.record.pair = pair(OTHER, true);
    assert!(rig.commit(6, running(ME_BEFORE)).is_empty());
    assert!(rig.wait(LIMITS.take_over_ms - 1).is_empty());
    let fx = rig.wait(1);
    assert!(claims(&fx), "{fx:?}");
}

#[test]
fn unprotect_ends_the_pair_and_stop_needs_no_secondary() {
    let mut rig = protected();
    rig.record.protection = Protection::None;
    assert!(ends_pair(&rig.publish()));

    let mut rig = protected();
    rig.record.desired = DesiredVmState::Stopped { force: false };
    rig.publish();
    assert_contains(&rig.send(VmEvent::GuestOff), &VmEffect::FlushDisks);
}

#[test]
fn copy_is_kept_while_it_may_be_the_last() {
    let mut rig = secondary_with_copy();
    rig.record.pair = pair(ME, false);
    rig.record.generation = Generation(7);
    rig.publish();
    // The primary committed `ActivatePair` and was lost before this node saw the entry.
    let fx = rig.send(owner_lost(&rig));
    assert!(ends_pair(&fx) && fx.len() == 1, "{fx:?}");
    rig.record.pair = pair(ME, true);
    let fx = rig.commit(8, running(OTHER));
    assert!(fx.contains(&VmEffect::LoadDeviceState) && !fx.contains(&VmEffect::DiscardMachine), "{fx:?}");
}

#[test]
fn qemu_exit_waits_for_pairing_result() {
    let mut rig = copying();
    let pending = rig.send(VmEvent::PairCopied);
    assert_eq!(rig.send(qemu_killed()), [VmEffect::CloseGate], "the log must not call it stopped yet");
    let fx = rig.reply(&pending, owned(6));
    assert!(fx.iter().any(|effect| matches!(effect, VmEffect::HandOff { .. })), "{fx:?}");

    let mut rig = copying();
    let pending = rig.send(VmEvent::PairCopied);
    rig.send(qemu_killed());
    rig.record.pair = None;
    let fx = rig.reply(&pending, too_late());
    let fx = if proposed(&fx).is_some() { fx } else { rig.wait(A_SECOND) };
    assert!(matches!(proposed(&fx), Some(VmCommand::Release { .. })), "{fx:?}");
}

#[test]
fn back_to_back_pairs_get_separate_sessions() {
    let mut rig = copying();
    rig.record.pair = Some(LockstepPair { op: NEXT_OP, secondary: OTHER, is_protecting: false, since: 1 });
    let fx = rig.publish();
    let next = VmEffect::CopyToSecondary { op: NEXT_OP, to: OTHER, generation: Generation(5) };
    assert_eq!(fx, [VmEffect::Unpair { generation: Generation(5) }, next]);
}

#[test]
fn primary_ends_an_unwanted_pair() {
    let mut rig = protected();
    rig.record.unwanted_pair = Some(OP);
    assert!(ends_pair(&rig.publish()));
}

#[test]
fn takeover_resumes_despite_a_new_migration() {
    let mut rig = secondary_loaded();
    assert!(takes_over(&rig.wait(LIMITS.pair_fence_ms)));
    rig.record.pair = None;
    rig.record.home = ME.node;
    let fx = rig.commit(7, migrating_out(NEXT_OP));
    assert!(!fx.contains(&VmEffect::DiscardMachine), "it is the only copy: {fx:?}");
    assert!(resumes(&rig.confirm(&fx, 2)));
}

#[test]
fn migration_waits_for_held_output() {
    let mut rig = protected();
    rig.record.migration_pending = true;
    let pending = rig.publish();
    assert!(ends_pair(&pending));
    let fx = rig.reply(&pending, owned(7));
    rig.record.migration_pending = false;
    rig.record.pair = None;
    rig.record.generation = Generation(7);
    assert!(rig.commit(7, migrating_out(NEXT_OP)).is_empty());
    assert_eq!(fx, [VmEffect::Unpair { generation: Generation(7) }], "no migration session while output is held");
    assert_eq!(rig.core.gate_open_for(), Some(Generation(7)));
    let fx = rig.send(VmEvent::Unpaired);
    assert!(matches!(&fx[..], [VmEffect::Connect { op: NEXT_OP, generation: Generation(7), .. }]), "{fx:?}");
}

#[test]
fn primary_survives_missing_a_short_lived_pair() {
    let mut rig = copying();
    rig.send(VmEvent::PairCopied);
    // It was protected at 6, and is not at 7: the secondary's disk has left the set.
    rig.record.pair = None;
    let fx = rig.commit(7, running(ME));
    assert!(!fx.contains(&VmEffect::DiscardMachine), "nobody else had it: {fx:?}");
    assert_eq!(rig.core.gate_open_for(), Some(Generation(7)));
}

/// It would hang there, too.
#[test]
fn a_guest_that_hangs_is_not_handed_to_its_secondary() {
    let mut rig = protected();
    assert!(rig.send(VmEvent::GuestHung).is_empty(), "it was just throttled for its copy");
    rig.wait(LIMITS.watchdog_grace_ms);
    let fx = rig.send(VmEvent::GuestHung);
    assert!(
        matches!(&fx[..], [VmEffect::Propose { command, .. }] if matches!(**command, Command::Vm(VmCommand::ReportHang { .. }))),
        "{fx:?}"
    );
    let fx = rig.reply(&fx, owned(6));
    assert!(!fx.iter().any(|effect| matches!(effect, VmEffect::HandOff { .. })), "{fx:?}");
    assert_eq!(rig.core.activity(), VmRoleActivityKind::Stopping);
}
