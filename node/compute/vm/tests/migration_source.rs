//! The source's side of a migration: every transition of its role.

use crate::rig::*;

fn arriving_there() -> VmOwnershipPhase {
    VmOwnershipPhase::SwitchedOver { op: OP, from: ME, to: OTHER }
}

/// The migration is committed and the source is connecting to its target.
fn connecting() -> VmCoreTestRig {
    let mut rig = VmCoreTestRig::with_running_guest();
    let fx = rig.commit(5, migrating_out(OP));
    assert_eq!(fx, [VmEffect::Connect { op: OP, to: OTHER, generation: Generation(5), bandwidth: None }]);
    rig
}

/// The first round is in progress; the log has been read once.
fn copying() -> VmCoreTestRig {
    let mut rig = connecting();
    let fx = rig.send(VmEvent::PeerReady);
    assert_contains(&fx, &VmEffect::SendRound { round: 1 });
    rig.confirm(&fx, 2);
    rig
}

/// The remaining pages fit the budget, so the core measures how long a commit takes now.
fn probing() -> (VmCoreTestRig, Effects) {
    let mut rig = copying();
    assert_eq!(rig.send(VmEvent::RoundDelivered(round(10_000, 100))), [VmEffect::ScanDirtyPages]);
    let fx = rig.send(VmEvent::DirtyPagesScanned { pending_pages: 10, took_ms: 0 });
    assert!(matches!(fx[..], [VmEffect::ConfirmView { .. }]), "{fx:?}");
    (rig, fx)
}

fn pausing() -> VmCoreTestRig {
    let (mut rig, fx) = probing();
    assert_eq!(rig.confirm(&fx, 3), [VmEffect::Pause]);
    assert_eq!(rig.core.gate_open_for(), Some(Generation(5)), "frames sent before the pause may leave");
    rig
}

fn handing_over() -> VmCoreTestRig {
    let mut rig = pausing();
    let fx = rig.send(VmEvent::Paused);
    assert!(matches!(fx[..], [VmEffect::SendFinalState { .. }]), "{fx:?}");
    assert_eq!(rig.core.gate_open_for(), None);
    rig
}

fn handed_over() -> VmCoreTestRig {
    let mut rig = handing_over();
    assert!(rig.send(VmEvent::HandedOver).is_empty());
    assert_eq!(rig.core.activity(), VmRoleActivityKind::HandedOver);
    rig
}

#[test]
fn source_keeps_its_copy_until_the_target_runs() {
    let mut rig = handed_over();

    assert!(rig.commit(6, arriving_there()).is_empty(), "the target won; the copy here stays");
    assert!(rig.wait(3_600_000).is_empty(), "however long it takes");

    let fx = rig.commit(6, running(OTHER));
    assert!(matches!(fx[..], [VmEffect::Disconnect { .. }, VmEffect::DiscardMachine]), "{fx:?}");
    rig.send(VmEvent::Discarded);
    assert!(rig.core.is_idle());
}

#[test]
fn nothing_resumes_because_a_timer_fired() {
    let mut rig = handed_over();
    let fx = rig.wait(LIMITS.switchover_ms);
    assert_aborts(&fx, "in time");

    for _ in 0..100 {
        let fx = rig.wait(60_000);
        assert!(!resumes(&fx), "the outcome of the abort is unknown: {fx:?}");
    }
    assert_eq!(rig.core.gate_open_for(), None);
}

#[test]
fn committed_abort_resumes_the_guest() {
    let mut rig = handed_over();
    let fx = rig.wait(LIMITS.switchover_ms);
    assert_eq!(rig.reply(&fx, owned(5)), [VmEffect::Resume { generation: Generation(5) }]);
    assert_eq!(rig.send(VmEvent::Resumed), [VmEffect::AnnounceNics]);
    assert_eq!(rig.core.activity(), VmRoleActivityKind::Running);
}

#[test]
fn an_abort_that_came_too_late_leaves_the_guest_paused() {
    let mut rig = handed_over();
    let fx = rig.wait(LIMITS.switchover_ms);
    assert!(rig.reply(&fx, too_late()).is_empty());
    assert!(!resumes(&rig.commit(6, arriving_there())));
    assert_eq!((rig.core.activity(), rig.core.gate_open_for()), (VmRoleActivityKind::HandedOver, None));
}

#[test]
fn handed_back_guest_resumes_after_a_read() {
    let mut rig = handed_over();
    rig.commit(6, arriving_there());
    let fx = rig.commit(7, running(ME));
    assert!(!resumes(&fx), "{fx:?}");
    assert_eq!(rig.confirm(&fx, 2), [VmEffect::Resume { generation: Generation(7) }]);
    assert_eq!(rig.core.gate_open_for(), Some(Generation(7)));
}

#[test]
fn before_the_pause_an_abort_costs_the_guest_nothing() {
    let mut rig = copying();
    let fx = rig.send(VmEvent::SessionLost("timed out".into()));
    assert!(matches!(fx.first(), Some(VmEffect::Disconnect { .. })), "{fx:?}");
    assert_aborts(&fx, "connection to the target was lost");
    assert_eq!(rig.core.gate_open_for(), Some(Generation(5)));

    assert!(rig.reply(&fx, owned(5)).is_empty(), "it never stopped");
    assert_eq!(rig.core.activity(), VmRoleActivityKind::Running);
}

#[test]
fn resume_waits_for_pending_pause() {
    let mut rig = pausing();
    let fx = rig.send(VmEvent::SessionLost("timed out".into()));
    assert!(!resumes(&rig.reply(&fx, owned(5))), "QEMU has not confirmed the pause");
    assert_eq!(rig.send(VmEvent::Paused), [VmEffect::Resume { generation: Generation(5) }]);
}

#[test]
fn resume_waits_for_pending_handover() {
    let mut rig = handing_over();
    let fx = rig.send(VmEvent::SessionLost("timed out".into()));
    assert!(!resumes(&rig.reply(&fx, owned(5))), "the device state is being saved");
    let fx = rig.send(VmEvent::HandOverFailed("the connection is gone".into()));
    assert_eq!(fx, [VmEffect::Resume { generation: Generation(5) }]);
}

#[test]
fn target_refusal_or_timeout_aborts() {
    assert_aborts(&connecting().send(VmEvent::PeerRefused("no room".into())), "no room");

    let mut rig = connecting();
    assert_eq!(rig.core.deadline(), Some(rig.now + LIMITS.connect_ms));
    assert_aborts(&rig.wait(LIMITS.connect_ms), "in time");
}

#[test]
fn cancel_or_stop_aborts_the_migration() {
    let mut rig = copying();
    rig.record.cancel_requested = true;
    assert!(aborts_because(&rig.publish(), "cancelled"));

    let mut rig = copying();
    rig.record.desired = DesiredVmState::Stopped { force: false };
    let fx = rig.publish();
    assert_aborts(&fx, "stopped");
    assert_eq!(rig.reply(&fx, owned(5)), [VmEffect::PowerButton]);
}

#[test]
fn migration_that_does_not_converge_aborts() {
    let mut rig = copying();
    for _ in 0..100 {
        let fx = rig.send(VmEvent::RoundDelivered(round(10_000, 1_000)));
        if !fx.contains(&VmEffect::ScanDirtyPages) {
            break;
        }
        let fx = rig.send(VmEvent::DirtyPagesScanned { pending_pages: 10_000, took_ms: 0 });
        if proposed(&fx).is_some() {
            assert_aborts(&fx, "faster than the link");
            return;
        }
    }
    panic!("the migration never ends");
}

#[test]
fn slow_quorum_is_retried_for_limited_rounds() {
    let (mut rig, mut fx) = probing();
    for next in 2..100 {
        fx = rig.confirm(&fx, 200);
        if proposed(&fx).is_some() {
            assert_aborts(&fx, "200 ms to commit");
            return;
        }
        assert_eq!(fx, [VmEffect::SendRound { round: next }]);
        rig.send(VmEvent::RoundDelivered(round(10, 1)));
        fx = rig.send(VmEvent::DirtyPagesScanned { pending_pages: 0, took_ms: 0 });
    }
    panic!("the migration never ends");
}

#[test]
fn read_that_was_slow_once_does_not_doom_the_migration() {
    let (mut rig, fx) = probing();
    assert_eq!(rig.confirm(&fx, 1_000), [VmEffect::SendRound { round: 2 }]);
    rig.send(VmEvent::RoundDelivered(round(10, 1)));
    let fx = rig.send(VmEvent::DirtyPagesScanned { pending_pages: 0, took_ms: 0 });
    assert_eq!(rig.confirm(&fx, 2), [VmEffect::Pause]);
}

#[test]
fn leader_loss_restarts_the_quorum_probe() {
    let (mut rig, old) = probing();
    let fx = rig.send(VmEvent::LeaderLost);
    assert!(rig.confirm(&old, 2).is_empty(), "that read proves nothing now");
    assert_eq!(rig.confirm(&fx, 2), [VmEffect::Pause]);
}

#[test]
fn machine_exit_before_handover_releases_the_vm() {
    for ends in [VmEvent::MachineExited, VmEvent::GuestFailed] {
        for mut rig in [connecting(), copying(), probing().0, pausing()] {
            let fx = rig.send(ends("signal 9".into()));
            assert!(
                releases_because(&fx, &VmStopCause::QemuEnded("signal 9".into())),
                "{}: {fx:?}",
                rig.core.activity()
            );
            assert_eq!(rig.core.gate_open_for(), None);
        }
    }
}

/// It cannot continue on the node that took it over either.
#[test]
fn failed_guest_is_not_resumed_after_hand_back() {
    let mut rig = handing_over();
    rig.send(VmEvent::GuestFailed("KVM gave up".into()));
    rig.send(VmEvent::HandedOver);
    rig.commit(6, arriving_there());

    let fx = rig.commit(7, running(ME));
    assert!(!resumes(&fx) && releases_because(&fx, &VmStopCause::QemuEnded("KVM gave up".into())), "{fx:?}");
}

/// Its final message may be in flight, in which case the guest survives on the target.
#[test]
fn machine_exit_during_handover_waits_for_its_result() {
    let mut rig = handing_over();
    let fx = rig.send(qemu_killed());
    assert_eq!(proposed(&fx), None, "{fx:?}");
    let fx = rig.send(VmEvent::HandOverFailed("no device state".into()));
    assert_releases(&fx, &VmStopCause::QemuEnded("signal 9".into()));

    let mut rig = handing_over();
    rig.send(qemu_killed());
    let fx = rig.send(VmEvent::HandedOver);
    assert_eq!(proposed(&fx), None, "the target has everything: {fx:?}");
}

/// Only the target can have the guest: an abort would lose it.
#[test]
fn source_without_machine_aborts_only_on_target_timeout() {
    let reasons: [fn(&mut VmCoreTestRig) -> Effects; 4] = [
        |rig| rig.send(VmEvent::SessionLost("timed out".into())),
        |rig| rig.send(VmEvent::PeerRefused("no such move".into())),
        |rig| {
            rig.record.cancel_requested = true;
            rig.publish()
        },
        |rig| {
            rig.record.desired = DesiredVmState::Stopped { force: false };
            rig.publish()
        },
    ];
    for reason in reasons {
        let mut rig = handed_over();
        rig.send(qemu_killed());
        let fx = reason(&mut rig);
        assert_eq!(proposed(&fx), None, "{fx:?}");
        assert!(!fx.iter().any(|effect| matches!(effect, VmEffect::Disconnect { .. })), "{fx:?}");
        assert_eq!(rig.core.deadline(), Some(rig.now + LIMITS.switchover_ms));
        let read = rig.wait(LIMITS.switchover_ms);
        assert_eq!(proposed(&read), None, "it first checks that the target had a leader to report to: {read:?}");
        let fx = rig.confirm(&read, 2);
        assert!(matches!(proposed(&fx), Some(VmCommand::AbortMigration { .. })), "{fx:?}");

        // Nor while the handover's result is pending.
        let mut rig = handing_over();
        rig.send(qemu_killed());
        assert_eq!(proposed(&reason(&mut rig)), None);
        assert_eq!(proposed(&rig.send(VmEvent::HandedOver)), None);
    }
}

#[test]
fn target_timeout_restarts_on_leader_change() {
    let mut rig = handed_over();
    rig.send(qemu_killed());
    rig.wait(LIMITS.switchover_ms - 1);
    rig.send(VmEvent::LeaderLost);
    assert_eq!(proposed(&rig.wait(LIMITS.switchover_ms - 1)), None);
    let read = rig.wait(1);
    assert!(aborts_because(&rig.confirm(&read, 2), "in time"));
}

#[test]
fn abort_is_withdrawn_when_source_machine_exits() {
    let mut rig = handed_over();
    let fx = rig.send(VmEvent::SessionLost("timed out".into()));
    let (abort, _) = proposal(&fx).expect("the guest could resume here");
    assert_eq!(rig.send(qemu_killed()), [VmEffect::Withdraw { ticket: abort }]);
}

#[test]
fn machine_exit_after_handover_matters_only_on_hand_back() {
    let mut rig = handed_over();
    assert!(rig.send(qemu_killed()).is_empty(), "the guest is alive at the target");

    rig.commit(6, arriving_there());
    assert_releases(&rig.commit(7, running(ME)), &VmStopCause::QemuEnded("signal 9".into()));
}

#[test]
fn dead_guest_is_released_despite_a_new_migration() {
    let mut rig = handing_over();
    rig.send(qemu_killed());
    rig.commit(6, arriving_there());
    assert_eq!(rig.core.activity(), VmRoleActivityKind::HandingOver, "the handover's result is pending");

    let fx = rig.commit(7, migrating_out(NEXT_OP));
    assert_releases(&fx, &VmStopCause::QemuEnded("signal 9".into()));
    assert!(!fx.contains(&VmEffect::DiscardMachine), "not before the log agrees");
}

#[test]
fn obsolete_proposal_does_not_block_the_next() {
    // Partitioned while its machine exited, this node sees the switchover and the hand-back in one step.
    let mut rig = pausing();
    let fx = rig.send(qemu_killed());
    assert!(matches!(proposed(&fx), Some(VmCommand::Release { expect: Generation(5), .. })), "{fx:?}");

    let fx = rig.commit(7, running(ME));
    assert!(matches!(fx[0], VmEffect::Withdraw { .. }), "{fx:?}");
    assert!(matches!(proposed(&fx), Some(VmCommand::Release { expect: Generation(7), .. })), "{fx:?}");
}

#[test]
fn back_to_back_migrations_keep_the_guest() {
    // The abort and the next migration arrive in one view update.
    let connect = VmEffect::Connect { op: NEXT_OP, to: OTHER, generation: Generation(5), bandwidth: None };
    let mut rig = copying();
    let fx = rig.commit(5, migrating_out(NEXT_OP));
    assert!(!fx.contains(&VmEffect::DiscardMachine), "the guest is ours: {fx:?}");
    assert_contains(&fx, &connect);

    let mut rig = handed_over();
    let fx = rig.commit(5, migrating_out(NEXT_OP));
    assert!(!fx.contains(&VmEffect::DiscardMachine), "the guest is ours: {fx:?}");
    assert_eq!(rig.confirm(&fx, 2), [VmEffect::Resume { generation: Generation(5) }]);
    assert_contains(&rig.send(VmEvent::Resumed), &connect);
}

#[test]
fn take_back_resumes_like_hand_back() {
    let mut rig = handed_over();
    rig.commit(6, arriving_there());
    rig.send(VmEvent::LeaderLost);
    let fx = rig.commit(7, running(ME));
    assert_eq!(rig.confirm(&fx, 2), [VmEffect::Resume { generation: Generation(7) }]);
    assert!(!claims(&fx));
}

/// The first round is in progress, and throttling is allowed.
fn copying_with_throttle() -> VmCoreTestRig {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.migration_options = Some(MigrationOptions { may_throttle: true, ..OPTIONS });
    rig.commit(5, migrating_out(OP));
    let fx = rig.send(VmEvent::PeerReady);
    rig.confirm(&fx, 2);
    rig
}

/// Runs rounds without progress until the core requests something else.
fn stall(rig: &mut VmCoreTestRig) -> Effects {
    loop {
        rig.send(VmEvent::RoundDelivered(round(50_000, 1_000)));
        let fx = rig.send(VmEvent::DirtyPagesScanned { pending_pages: 50_000, took_ms: 0 });
        if !matches!(fx[..], [VmEffect::SendRound { .. }]) {
            return fx;
        }
    }
}

fn throttle_percent(fx: &Effects) -> Option<u8> {
    fx.iter().find_map(|effect| if let VmEffect::Throttle { percent } = effect { Some(*percent) } else { None })
}

#[test]
fn guest_is_not_throttled_without_permission() {
    let mut rig = copying();
    let fx = stall(&mut rig);
    assert_eq!(throttle_percent(&fx), None);
    assert_aborts(&fx, "--allow-throttle");
    assert_aborts(&fx, "--max-blackout");
}

#[test]
fn migration_aborts_only_after_last_throttle_step() {
    let mut rig = copying_with_throttle();
    for percent in pollux_vm::convergence::THROTTLE_PERCENTS {
        let fx = stall(&mut rig);
        assert_eq!(throttle_percent(&fx), Some(percent), "{fx:?}");
        assert!(fx.iter().any(|effect| matches!(effect, VmEffect::SendRound { .. })), "{fx:?}");
    }
    assert_aborts(&stall(&mut rig), "throttled by 99 %");
    let fx = rig.commit(5, running(ME));
    assert_eq!(throttle_percent(&fx), Some(0), "the throttle is lifted: {fx:?}");
}

#[test]
fn throttle_is_lifted_before_the_pause() {
    let mut rig = copying_with_throttle();
    stall(&mut rig);
    rig.send(VmEvent::RoundDelivered(round(50_000, 1_000)));
    let fx = rig.send(VmEvent::DirtyPagesScanned { pending_pages: 10, took_ms: 0 });
    assert_eq!(rig.confirm(&fx, 3), [VmEffect::Throttle { percent: 0 }, VmEffect::Pause]);
}

#[test]
fn throttle_is_lifted_however_the_migration_ends() {
    let ends: [fn(&mut VmCoreTestRig) -> Effects; 3] = [
        |rig| {
            rig.record.cancel_requested = true;
            let fx = rig.publish();
            rig.reply(&fx, owned(5))
        },
        |rig| rig.commit(5, running(ME)),
        |rig| rig.send(qemu_killed()),
    ];
    for end in ends {
        let mut rig = copying_with_throttle();
        assert_eq!(throttle_percent(&stall(&mut rig)), Some(20));
        let fx = end(&mut rig);
        assert_eq!(throttle_percent(&fx), Some(0), "{fx:?}");
    }
}

#[test]
fn abort_reason_includes_throttle_failure() {
    let mut rig = copying_with_throttle();
    stall(&mut rig);
    rig.send(VmEvent::ThrottleFailed("no cpu controller".into()));
    assert_aborts(&stall(&mut rig), "no cpu controller");
}

fn reports_hang(fx: &Effects) -> bool {
    fx.iter().any(|effect| matches!(effect, VmEffect::Propose { command, .. } if matches!(**command, Command::Vm(VmCommand::ReportHang { .. }))))
}

/// Its watchdog has expired and would not expire again at the target.
#[test]
fn hung_guest_is_not_migrated() {
    let mut rig = copying();
    let fx = rig.send(VmEvent::GuestHung);
    assert_aborts(&fx, "hangs");
    assert!(reports_hang(&fx), "{fx:?}");
}

#[test]
fn watchdog_is_ignored_while_throttled() {
    let mut rig = copying_with_throttle();
    assert!(throttle_percent(&stall(&mut rig)).is_some());
    let fx = rig.send(VmEvent::GuestHung);
    assert!(!reports_hang(&fx) && !aborts_because(&fx, "hangs"), "{fx:?}");

    // It stays, with its full speed.
    let fx = rig.commit(5, running(ME));
    assert_eq!(throttle_percent(&fx), Some(0));
    assert!(!reports_hang(&rig.send(VmEvent::GuestHung)), "it may have been late before");
    rig.wait(LIMITS.watchdog_grace_ms);
    assert!(reports_hang(&rig.send(VmEvent::GuestHung)));
}
