//! Starts, stops and crashes, without a migration.

use crate::rig::*;

#[test]
fn start_claims_launches_then_resumes() {
    let mut rig = VmCoreTestRig::new();

    let fx = rig.commit(4, STOPPED);
    let claim = VmCommand::Claim { vm: VM, expect: Generation(4), incarnation: ME.incarnation };
    assert_eq!(proposed(&fx), Some(&claim));
    assert_eq!(fx.len(), 1, "nothing is created before the commit: {fx:?}");

    assert_eq!(rig.reply(&fx, owned(5)), [VmEffect::Launch { standby: false, generation: Generation(5) }]);
    assert_eq!(rig.core.gate_open_for(), None);

    assert_eq!(rig.send(VmEvent::MachineReady), [VmEffect::Resume { generation: Generation(5) }]);
    assert_eq!(rig.core.gate_open_for(), Some(Generation(5)));

    assert!(rig.send(VmEvent::Resumed).is_empty());
    assert_eq!(rig.core.activity(), VmRoleActivityKind::Running);
}

#[test]
fn outcome_does_not_undo_a_later_proposal_of_the_same_entry() {
    let mut rig = VmCoreTestRig::new();
    let fx = rig.commit(4, STOPPED);
    let (ticket, _) = proposal(&fx).expect("it claims the VM");

    // One entry has the claim, and an operator's override that gives the VM to another node.
    rig.record.home = OTHER.node;
    rig.commit(7, running(OTHER));
    let fx = rig.send(VmEvent::ProposalApplied { ticket, index: rig.index, outcome: owned(5) });

    assert!(fx.is_empty() && rig.core.is_idle(), "{fx:?}");
}

#[test]
fn stopped_or_remote_vm_is_ignored() {
    let mut rig = VmCoreTestRig::new();
    rig.record.desired = DesiredVmState::Stopped { force: false };
    assert!(rig.publish().is_empty());

    rig.record.desired = DesiredVmState::Running;
    rig.record.home = OTHER.node;
    assert!(rig.publish().is_empty());
    assert!(rig.commit(5, running(OTHER)).is_empty());
    assert!(rig.core.is_idle());
}

#[test]
fn claim_waits_for_volume_creation() {
    let mut rig = VmCoreTestRig::new();
    rig.record.may_start = false;
    assert!(rig.publish().is_empty(), "the log would refuse it, again and again");
    rig.record.may_start = true;
    assert!(claims(&rig.publish()));
}

#[test]
fn start_after_leader_loss_needs_a_fresh_read() {
    let mut rig = VmCoreTestRig::launching();

    rig.send(VmEvent::LeaderLost);
    let first = rig.send(VmEvent::MachineReady);
    assert!(matches!(first[..], [VmEffect::ConfirmView { .. }]), "{first:?}");

    let second = rig.send(VmEvent::LeaderLost);
    let fx = rig.confirm(&first, 2);
    assert!(!resumes(&fx), "that read began before the leader was lost again: {fx:?}");

    assert_eq!(rig.confirm(&second, 2), [VmEffect::Resume { generation: Generation(5) }]);
}

#[test]
fn failed_start_is_retried_with_backoff() {
    let mut rig = VmCoreTestRig::launching();

    let fx = rig.send(VmEvent::MachineFailed("no memory".into()));
    let cause = VmStopCause::StartFailed("no memory".into());
    assert_releases(&fx, &cause);

    assert_eq!(rig.reply(&fx, owned(6)), [VmEffect::DiscardMachine]);
    rig.record.failed_starts = 2;
    rig.commit(6, VmOwnershipPhase::Stopped { cause });

    assert!(rig.send(VmEvent::Discarded).is_empty(), "it waits");
    assert_eq!(rig.core.deadline(), Some(rig.now + 2 * LIMITS.start_backoff_ms));
    assert!(rig.wait(LIMITS.start_backoff_ms).is_empty());
    let fx = rig.wait(LIMITS.start_backoff_ms);
    assert!(claims(&fx), "{fx:?}");
}

#[test]
fn powered_off_machine_stays_until_release_commits() {
    let mut rig = VmCoreTestRig::with_running_guest();

    assert_eq!(rig.send(VmEvent::GuestOff), [VmEffect::CloseGate, VmEffect::FlushDisks]);
    assert!(rig.publish().is_empty(), "the release waits for the flush");
    let fx = rig.send(VmEvent::DisksFlushed);
    assert_releases(&fx, &VmStopCause::GuestPowerOff);
    assert!(rig.wait(A_SECOND).is_empty(), "a missing reply is not a success");

    assert_eq!(rig.reply(&fx, owned(6)), [VmEffect::DiscardMachine]);
    rig.record.desired = DesiredVmState::Stopped { force: false };
    rig.commit(6, STOPPED);
    assert!(rig.send(VmEvent::Discarded).is_empty());
    assert!(rig.core.is_idle());
}

#[test]
fn a_stop_presses_the_power_button_once() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.desired = DesiredVmState::Stopped { force: false };

    assert_eq!(rig.publish(), [VmEffect::PowerButton]);
    assert!(rig.publish().is_empty());
    assert_eq!(rig.core.gate_open_for(), Some(Generation(5)), "the guest may take its time");

    rig.send(VmEvent::GuestOff);
    assert_releases(&rig.send(VmEvent::DisksFlushed), &VmStopCause::Operator);
}

#[test]
fn a_forced_stop_does_not_wait_for_the_disks_of_a_guest_that_is_off() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.desired = DesiredVmState::Stopped { force: false };
    rig.publish();
    assert_eq!(rig.send(VmEvent::GuestOff), [VmEffect::CloseGate, VmEffect::FlushDisks]);
    assert!(rig.send(qemu_killed()).is_empty(), "the flush does not depend on QEMU");

    rig.record.desired = DesiredVmState::Stopped { force: true };
    assert_releases(&rig.publish(), &VmStopCause::Operator);
    assert!(rig.send(VmEvent::DisksFlushed).is_empty(), "once is enough");
}

#[test]
fn powered_off_guest_is_discarded_on_ownership_loss() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.send(VmEvent::GuestOff);
    assert_eq!(rig.commit(6, running(OTHER)), [VmEffect::DiscardMachine]);
}

#[test]
fn forced_stop_releases_without_guest_shutdown() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.desired = DesiredVmState::Stopped { force: true };

    let fx = rig.publish();
    assert_eq!(fx.first(), Some(&VmEffect::CloseGate));
    assert_releases(&fx, &VmStopCause::Operator);
    assert_eq!(rig.reply(&fx, owned(6)), [VmEffect::DiscardMachine]);
}

#[test]
fn unexpected_machine_exit_releases_the_vm() {
    let mut rig = VmCoreTestRig::with_running_guest();
    let fx = rig.send(qemu_killed());
    assert_eq!(fx.first(), Some(&VmEffect::CloseGate));
    assert_releases(&fx, &VmStopCause::QemuEnded("signal 9".into()));
}

#[test]
fn failed_guest_is_released_before_discard() {
    let mut rig = VmCoreTestRig::with_running_guest();
    let fx = rig.send(VmEvent::GuestFailed("KVM gave up".into()));
    assert_eq!(fx.first(), Some(&VmEffect::CloseGate));
    assert_releases(&fx, &VmStopCause::QemuEnded("KVM gave up".into()));
    assert_eq!(rig.reply(&fx, owned(6)), [VmEffect::DiscardMachine]);
}

#[test]
fn a_guest_that_hangs_restarts_through_the_log() {
    let mut rig = VmCoreTestRig::with_running_guest();
    let fx = rig.send(VmEvent::GuestHung);
    let hung = VmCommand::ReportHang { vm: VM, expect: Generation(5), incarnation: ME.incarnation };
    assert_eq!((proposed(&fx), fx.len()), (Some(&hung), 1), "its machine stays until the log agrees: {fx:?}");
    assert!(rig.publish().is_empty(), "once is enough");

    let fx = rig.reply(&fx, owned(5));
    assert_eq!(fx.first(), Some(&VmEffect::CloseGate));
    assert_releases(&fx, &VmStopCause::Operator);
    assert_eq!(rig.reply(&fx, owned(6)), [VmEffect::DiscardMachine]);

    rig.commit(6, STOPPED);
    let fx = rig.send(VmEvent::Discarded);
    assert_eq!(rig.reply(&fx, owned(7)), [VmEffect::Launch { standby: false, generation: Generation(7) }]);
    rig.send(VmEvent::MachineReady);
    assert!(rig.send(VmEvent::Resumed).is_empty(), "the next guest does not hang");
}

#[test]
fn watchdog_has_a_grace_period_after_disk_stall() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.send(VmEvent::DiskStalled);
    assert!(rig.send(VmEvent::GuestHung).is_empty());
    rig.wait(LIMITS.watchdog_grace_ms - 1);
    assert!(rig.send(VmEvent::GuestHung).is_empty(), "not a whole period yet");
    rig.wait(1);
    let fx = rig.send(VmEvent::GuestHung);
    assert!(matches!(proposed(&fx), Some(VmCommand::ReportHang { .. })), "{fx:?}");
}

#[test]
fn hang_during_shutdown_is_reported() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.desired = DesiredVmState::Stopped { force: false };
    rig.publish();
    let fx = rig.send(VmEvent::GuestHung);
    assert!(matches!(proposed(&fx), Some(VmCommand::ReportHang { .. })), "{fx:?}");
}

#[test]
fn failed_resume_releases_the_vm() {
    let mut rig = VmCoreTestRig::launching();
    rig.send(VmEvent::MachineReady);
    assert_eq!(rig.core.gate_open_for(), Some(Generation(5)));
    assert_releases(&rig.send(VmEvent::NotResumed("no bridge".into())), &VmStopCause::QemuEnded("no bridge".into()));
    assert_eq!(rig.core.gate_open_for(), None);
}

#[test]
fn long_exit_reason_is_truncated() {
    let mut rig = VmCoreTestRig::with_running_guest();
    let fx = rig.send(VmEvent::MachineExited("x".repeat(100_000)));
    let Some(VmCommand::Release { cause: VmStopCause::QemuEnded(why), .. }) = proposed(&fx) else { panic!("{fx:?}") };
    assert_eq!(why.len(), pollux_state::limits::TEXT_MAX);
}

#[test]
fn refused_proposal_is_retried_after_backoff() {
    let mut rig = VmCoreTestRig::new();
    let fx = rig.commit(4, STOPPED);
    assert!(rig.reply(&fx, too_late()).is_empty());
    assert!(rig.publish().is_empty());
    let again = rig.core.deadline().expect("the core wants to be woken");

    let fx = rig.wait(again - rig.now);
    assert!(claims(&fx), "{fx:?}");
}

#[test]
fn a_proposal_is_withdrawn_when_its_generation_has_passed() {
    let mut rig = VmCoreTestRig::new();
    let fx = rig.commit(4, STOPPED);
    let (ticket, _) = proposal(&fx).expect("a claim");
    assert_eq!(rig.commit(5, running(OTHER)), [VmEffect::Withdraw { ticket }]);
}

#[test]
fn granted_claim_overrides_a_stale_view() {
    let mut rig = VmCoreTestRig::new();
    let claim = rig.commit(4, STOPPED);
    rig.record.desired = DesiredVmState::Stopped { force: false };
    rig.publish();

    // The log has a start request and then the claim; the local view lags behind.
    assert_eq!(rig.reply(&claim, owned(5)), [VmEffect::Launch { standby: false, generation: Generation(5) }]);
}

#[test]
fn an_older_view_changes_nothing() {
    let mut rig = VmCoreTestRig::with_running_guest();
    assert!(rig.send(VmEvent::ViewUpdated(VmReplicatedState::EMPTY)).is_empty());
    assert_eq!(rig.core.gate_open_for(), Some(Generation(5)));
}

/// The target may have everything, and be about to propose the switchover.
#[test]
fn restarted_source_waits_for_its_target() {
    let moving = VmOwnershipPhase::Migrating { op: OP, from: ME_BEFORE, to: OTHER };
    let mut rig = VmCoreTestRig::new();
    let fx = rig.commit(4, moving.clone());
    assert_eq!(proposed(&fx), None, "{fx:?}");
    assert_eq!(rig.core.deadline(), Some(rig.now + LIMITS.switchover_ms));
    let read = rig.wait(LIMITS.switchover_ms);
    assert_eq!(proposed(&read), None, "it first checks that the target had a leader to report to: {read:?}");
    let fx = rig.confirm(&read, 2);
    assert!(claims(&fx), "{fx:?}");

    let mut rig = VmCoreTestRig::new();
    rig.commit(4, moving);
    let fx = rig.commit(4, running(ME_BEFORE));
    assert!(claims(&fx), "the target gave up: {fx:?}");
}

/// Without a leader the target cannot propose anything either.
#[test]
fn wait_for_target_restarts_on_leader_change() {
    let mut rig = VmCoreTestRig::new();
    rig.commit(4, VmOwnershipPhase::Migrating { op: OP, from: ME_BEFORE, to: OTHER });
    rig.wait(LIMITS.switchover_ms - 1);
    assert_eq!(proposed(&rig.send(VmEvent::LeaderLost)), None);
    assert_eq!(rig.core.deadline(), Some(rig.now + LIMITS.switchover_ms));
    assert_eq!(proposed(&rig.wait(LIMITS.switchover_ms - 1)), None);
    let read = rig.wait(1);
    let fx = rig.confirm(&read, 2);
    let (claim, _) = proposal(&fx).filter(|_| claims(&fx)).expect("a claim");

    // The claim is withdrawn when that leader is lost too.
    assert_eq!(rig.send(VmEvent::LeaderLost), [VmEffect::Withdraw { ticket: claim }]);
}

#[test]
fn vm_of_earlier_incarnation_is_reclaimed_or_released() {
    let mut rig = VmCoreTestRig::new();
    let fx = rig.commit(4, running(ME_BEFORE));
    assert!(claims(&fx), "{fx:?}");

    let mut rig = VmCoreTestRig::new();
    rig.record.autostart = false;
    assert_releases(&rig.commit(4, running(ME_BEFORE)), &VmStopCause::DaemonEnded);
}

#[test]
fn host_shutdown_powers_guest_off_for_later_restart() {
    let mut rig = VmCoreTestRig::with_running_guest();
    assert_eq!(rig.send(VmEvent::PowerOffGuests), [VmEffect::PowerButton]);
    assert_eq!(rig.wait(6_000), [VmEffect::PowerButton], "it may not have seen the first one");
    assert_eq!(rig.send(VmEvent::GuestOff), [VmEffect::CloseGate, VmEffect::FlushDisks]);
    let fx = rig.send(VmEvent::DisksFlushed);
    assert_releases(&fx, &VmStopCause::DaemonEnded);

    // An exiting daemon does not restart it.
    rig.reply(&fx, owned(6));
    rig.commit(6, VmOwnershipPhase::Stopped { cause: VmStopCause::DaemonEnded });
    rig.send(VmEvent::Discarded);
    assert!(proposal(&rig.wait(60_000)).is_none());
}

/// Begins or ends a shutdown of the hosts that the VM needs.
fn set_shutdown(rig: &mut VmCoreTestRig, stops: bool) -> Vec<VmEffect> {
    rig.record.stops_for_shutdown = stops;
    rig.record.desired = if stops { DesiredVmState::Stopped { force: false } } else { DesiredVmState::Running };
    rig.publish()
}

#[test]
fn guest_that_powers_off_after_a_cancelled_shutdown_starts_again() {
    for (delay_ms, cause) in [(60_000, VmStopCause::Shutdown), (3_600_000, VmStopCause::GuestPowerOff)] {
        let mut rig = VmCoreTestRig::with_running_guest();
        assert_eq!(set_shutdown(&mut rig, true), [VmEffect::PowerButton]);
        assert_eq!(set_shutdown(&mut rig, false), []);

        assert_eq!(rig.wait(delay_ms), [], "the button is not pressed again");
        rig.send(VmEvent::GuestOff);
        assert_releases(&rig.send(VmEvent::DisksFlushed), &cause);
    }
}
