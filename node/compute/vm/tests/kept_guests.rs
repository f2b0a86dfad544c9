//! An exiting daemon keeps its guests paused, and its next incarnation restores them (safety rule 22).

use crate::rig::*;

/// The guest that the previous incarnation kept at generation 5 is being restored.
fn restoring() -> VmCoreTestRig {
    let mut rig = VmCoreTestRig::with_kept_guest(5);
    let fx = rig.commit(5, running(ME_BEFORE));
    rig.reply(&fx, owned(6));
    rig
}

#[test]
fn guest_is_paused_before_it_is_kept() {
    let mut rig = VmCoreTestRig::with_running_guest();
    assert_eq!(rig.send(VmEvent::KeepRequested), [VmEffect::Pause]);
    assert!(rig.core.keep_status() == GuestPreservationStatus::InProgress);
    assert_eq!(rig.send(VmEvent::Paused), [VmEffect::KeepGuest { generation: Generation(5) }]);
    assert_eq!(rig.core.gate_open_for(), None);
    assert!(rig.core.keep_status() == GuestPreservationStatus::InProgress);
    assert!(rig.send(VmEvent::GuestKept).is_empty());
    assert_eq!(rig.core.keep_status(), GuestPreservationStatus::Done);
    assert!(rig.wait(60_000).is_empty());
    assert!(rig.send(VmEvent::LeaderLost).is_empty(), "it belongs to the next incarnation");
}

#[test]
fn guest_that_cannot_be_kept_resumes() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.send(VmEvent::KeepRequested);
    rig.send(VmEvent::Paused);
    let fx = rig.send(VmEvent::KeepFailed("the disk is full".into()));
    let fx = if resumes(&fx) { fx } else { rig.confirm(&fx, 2) };
    assert!(resumes(&fx), "{fx:?}");
    rig.send(VmEvent::Resumed);
    assert_eq!(
        (rig.core.activity(), rig.core.keep_status()),
        (VmRoleActivityKind::Running, GuestPreservationStatus::Refused)
    );
}

#[test]
fn keeping_a_guest_aborts_its_migration() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.commit(5, migrating_out(OP));
    assert_aborts(&rig.send(VmEvent::KeepRequested), "restarted");
    assert_contains(&rig.commit(5, running(ME)), &VmEffect::Pause);
}

#[test]
fn kept_guest_is_restored_only_once() {
    let mut rig = VmCoreTestRig::with_kept_guest(5);
    // Even without autostart: the guest never stopped.
    rig.record.autostart = false;
    let fx = rig.commit(5, running(ME_BEFORE));
    let expected = VmCommand::ResumeKeptGuest { vm: VM, expect: Generation(5), incarnation: ME.incarnation };
    assert_eq!(proposed(&fx), Some(&expected));
    assert_eq!(rig.reply(&fx, owned(6)), [VmEffect::RestoreKept { generation: Generation(6) }]);
    assert_contains(&rig.send(VmEvent::MachineReady), &VmEffect::Resume { generation: Generation(6) });
    assert_eq!(rig.send(VmEvent::Resumed), [VmEffect::AnnounceNics]);

    // A later incarnation finds the same state but does not restore it: the generation has advanced.
    let mut later = VmCoreTestRig::with_kept_guest(5);
    let fx = later.commit(6, running(ME_BEFORE));
    assert!(claims(&fx), "{fx:?}");
    assert_eq!(later.reply(&fx, owned(7)), [VmEffect::Launch { standby: false, generation: Generation(7) }]);
}

#[test]
fn guest_that_ran_elsewhere_is_not_restored() {
    let mut rig = VmCoreTestRig::with_kept_guest(5);
    assert!(rig.commit(8, running(OTHER)).is_empty());
    let fx = rig.commit(9, VmOwnershipPhase::Stopped { cause: VmStopCause::Operator });
    assert_eq!(rig.reply(&fx, owned(10)), [VmEffect::Launch { standby: false, generation: Generation(10) }]);
}

#[test]
fn restored_guest_gets_a_pending_shutdown() {
    let mut rig = VmCoreTestRig::with_kept_guest(5);
    rig.record.desired = DesiredVmState::Stopped { force: false };
    let fx = rig.commit(5, running(ME_BEFORE));
    assert_eq!(rig.reply(&fx, owned(6)), [VmEffect::RestoreKept { generation: Generation(6) }]);
    assert!(resumes(&rig.send(VmEvent::MachineReady)));
    assert!(rig.send(VmEvent::Resumed).contains(&VmEffect::PowerButton));
}

#[test]
fn guest_that_cannot_be_restored_reboots() {
    let mut rig = restoring();
    // The restore is retried until the kept guest proves unusable.
    assert_eq!(rig.send(VmEvent::MachineFailed("there is no bridge yet".into())), [VmEffect::DiscardMachine]);
    rig.send(VmEvent::Discarded);
    let fx = rig.wait(LIMITS.start_backoff_ms);
    let fx = if fx.contains(&VmEffect::RestoreKept { generation: Generation(6) }) { fx } else { rig.confirm(&fx, 2) };
    assert_eq!(fx, [VmEffect::RestoreKept { generation: Generation(6) }]);
    let failure = VmStopCause::StartFailed("its memory is gone".into());
    assert_releases(&rig.send(VmEvent::KeptGuestLost("its memory is gone".into())), &failure);
    rig.record.failed_starts = 1;
    rig.commit(7, VmOwnershipPhase::Stopped { cause: failure });
    rig.send(VmEvent::Discarded);
    let fx = rig.wait(A_SECOND + LIMITS.start_backoff_ms);
    assert_eq!(rig.reply(&fx, owned(8)), [VmEffect::Launch { standby: false, generation: Generation(8) }]);
}

#[test]
fn failed_restores_do_not_delay_the_next_boot() {
    let mut rig = restoring();
    let restore = VmEffect::RestoreKept { generation: Generation(6) };
    for attempt in 0..4 {
        rig.send(VmEvent::MachineFailed("there is no bridge yet".into()));
        rig.send(VmEvent::Discarded);
        let fx = rig.wait(LIMITS.start_backoff_ms << attempt);
        let fx = if fx.contains(&restore) { fx } else { rig.confirm(&fx, 2) };
        assert_contains(&fx, &restore);
    }

    rig.send(VmEvent::KeptGuestLost("its memory is gone".into()));
    rig.record.failed_starts = 1;
    rig.commit(7, VmOwnershipPhase::Stopped { cause: VmStopCause::StartFailed("its memory is gone".into()) });
    rig.send(VmEvent::Discarded);

    let fx = rig.wait(A_SECOND + LIMITS.start_backoff_ms);
    assert_eq!(rig.reply(&fx, owned(8)), [VmEffect::Launch { standby: false, generation: Generation(8) }]);
}

#[test]
fn restored_guest_waits_for_disks_until_timeout() {
    let mut rig = restoring();
    assert!(resumes(&rig.send(VmEvent::MachineReady)));
    let failure = || VmEvent::NotResumed("no replica can be reached".into());
    assert!(rig.send(failure()).is_empty(), "it is the only copy");
    assert_eq!((rig.core.activity(), rig.core.gate_open_for()), (VmRoleActivityKind::Resuming, None));
    let fx = rig.wait(LIMITS.start_backoff_ms);
    let fx = if resumes(&fx) { fx } else { rig.confirm(&fx, 2) };
    assert!(resumes(&fx), "{fx:?}");

    rig.now += LIMITS.kept_guest_ms;
    assert!(releases_because(&rig.send(failure()), &VmStopCause::QemuEnded("no replica can be reached".into())));
}

#[test]
fn machine_exit_during_resume_is_not_retried() {
    let mut rig = restoring();
    assert!(resumes(&rig.send(VmEvent::MachineReady)));
    assert_releases(&rig.send(VmEvent::NeverRan("signal 9".into())), &VmStopCause::QemuEnded("signal 9".into()));
}

#[test]
fn exit_before_restore_leaves_kept_guest_untouched() {
    let mut rig = VmCoreTestRig::with_kept_guest(5);
    rig.send(VmEvent::KeepRequested);
    assert!(rig.commit(5, running(ME_BEFORE)).is_empty());

    // Even if it already owns the VM.
    let mut rig = VmCoreTestRig::with_kept_guest(5);
    let fx = rig.commit(5, running(ME_BEFORE));
    rig.send(VmEvent::KeepRequested);
    assert!(!rig.reply(&fx, owned(6)).iter().any(|effect| matches!(effect, VmEffect::RestoreKept { .. })));
}

#[test]
fn guest_being_kept_still_needs_its_lease() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.protection = Protection::Restart;
    rig.record.committed_to_lease = true;
    rig.publish();
    rig.send(VmEvent::KeepRequested);
    assert!(rig.core.needs_lease(), "it runs until it is paused");
}
