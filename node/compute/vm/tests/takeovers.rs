//! From a takeover until the guest runs on the secondary (safety rule 17): only one of the two copies resumes.

use crate::rig::{lockstep::*, *};

/// Commits that `OTHER` took over the VM that this node owned at generation 6.
fn taken_from_here(rig: &mut VmCoreTestRig, failed: bool) -> Effects {
    rig.record.pair = None;
    rig.record.home = OTHER.node;
    rig.record.takeover = Some(TakeoverAwaitingLease { op: OP, previous_owner: ME, guest_never_ran: failed });
    rig.commit(7, running(OTHER))
}

/// This node took over from `OTHER`, and the guest has not run yet.
fn taking_over() -> VmCoreTestRig {
    let mut rig = secondary_loaded();
    let fx = rig.wait(LIMITS.pair_fence_ms);
    assert_eq!(rig.reply(&fx, owned(7)), [VmEffect::CommitToTakeOver { op: OP }]);
    rig
}

fn hands_back(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(VmCommand::HandBack { op: OP, expect: Generation(7), .. }))
}

fn proposes_continue(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(VmCommand::ResumeKeptGuest { expect: Generation(7), .. }))
}

#[test]
fn an_owner_keeps_its_copy_until_the_guest_runs_at_its_secondary() {
    let mut rig = protected();
    let fx = taken_from_here(&mut rig, false);
    assert!(matches!(&fx[..], [VmEffect::CloseGate, VmEffect::Disconnect { .. }, VmEffect::Pause]), "{fx:?}");
    assert_eq!(rig.core.gate_open_for(), None);
    assert!(rig.send(VmEvent::Paused).is_empty() && rig.wait(3_600_000).is_empty(), "however long it takes");

    rig.record.takeover = None;
    assert_eq!(rig.publish(), [VmEffect::DiscardMachine]);
}

#[test]
fn former_primary_resumes_after_failed_takeover() {
    let mut rig = protected();
    taken_from_here(&mut rig, false);
    rig.send(VmEvent::Paused);
    rig.record.takeover = rig.record.takeover.map(|taken| TakeoverAwaitingLease { guest_never_ran: true, ..taken });
    assert_eq!(
        rig.publish(),
        [VmEffect::KeepGuest { generation: Generation(6) }],
        "its machine was fenced permanently"
    );
    assert_eq!(rig.send(VmEvent::GuestKept), [VmEffect::DiscardMachine]);
    let pending = rig.send(VmEvent::Discarded);
    assert!(proposes_continue(&pending), "{pending:?}");
    assert_eq!(rig.reply(&pending, owned(8)), [VmEffect::RestoreKept { generation: Generation(8) }]);
    assert!(resumes(&rig.send(VmEvent::MachineReady)));
    let fx = rig.send(VmEvent::Resumed);
    assert!(matches!(proposed(&fx), Some(VmCommand::CommitToLease { .. })), "this completes the takeover: {fx:?}");
}

#[test]
fn copy_that_cannot_be_kept_is_discarded() {
    let mut rig = protected();
    taken_from_here(&mut rig, true);
    rig.send(VmEvent::Paused);
    assert_eq!(rig.send(VmEvent::KeepFailed("the disk is full".into())), [VmEffect::DiscardMachine]);
}

#[test]
fn exiting_daemon_keeps_its_copy_if_takeover_is_slow() {
    let mut rig = exiting();
    taken_from_here(&mut rig, false);
    assert!(rig.send(VmEvent::Paused).is_empty() && rig.core.blocks_exit(), "it waits for the guest to run there");
    assert_eq!(rig.send(VmEvent::TakeoverTimedOut), [VmEffect::KeepGuest { generation: Generation(6) }]);
    assert_eq!(rig.core.keep_status(), GuestPreservationStatus::InProgress);
    assert!(rig.send(VmEvent::GuestKept).is_empty());
    assert!(rig.core.keep_status() == GuestPreservationStatus::Done && !rig.core.blocks_exit());
}

#[test]
fn restarted_primary_resumes_only_after_failed_takeover() {
    let mut rig = VmCoreTestRig::with_kept_guest(6);
    rig.record.home = OTHER.node;
    rig.record.takeover = Some(TakeoverAwaitingLease { op: OP, previous_owner: ME_BEFORE, guest_never_ran: false });
    assert!(rig.commit(7, running(OTHER)).is_empty() && rig.wait(3_600_000).is_empty());
    assert_eq!(rig.record.kept_generation(Generation(6), ME.node), Some(Generation(6)), "it keeps its generation");
    assert_eq!(rig.record.kept_generation(Generation(5), ME.node), None);

    rig.record.takeover = Some(TakeoverAwaitingLease { op: OP, previous_owner: ME_BEFORE, guest_never_ran: true });
    let pending = rig.publish();
    assert!(proposes_continue(&pending), "{pending:?}");
    assert_eq!(rig.reply(&pending, owned(8)), [VmEffect::RestoreKept { generation: Generation(8) }]);

    // This incarnation may also exit before restoring it.
    let mut record = rig.record.clone();
    record.generation = Generation(8);
    record.phase = running(ME);
    assert_eq!(record.kept_generation(Generation(6), ME.node), Some(Generation(8)));
    record.takeover = None;
    assert_eq!(record.kept_generation(Generation(6), ME.node), None, "it ran since");
}

#[test]
fn secondary_hands_back_if_copy_is_lost_before_resume() {
    let mut rig = taking_over();
    let fx = rig.send(qemu_killed());
    assert!(fx.contains(&VmEffect::DiscardMachine) && !resumes(&fx), "{fx:?}");
    let pending = rig.send(VmEvent::Discarded);
    assert!(hands_back(&pending), "it must not reboot yet: {pending:?}");
    assert!(rig.core.blocks_exit());
    assert!(rig.reply(&pending, owned(7)).is_empty());

    // If the owner has nothing either, an entry excludes it before the guest boots.
    assert!(rig.wait(LIMITS.take_over_ms - 1).is_empty());
    let fx = rig.wait(1);
    assert!(matches!(proposed(&fx), Some(VmCommand::Release { cause: VmStopCause::StartFailed(_), .. })), "{fx:?}");
}

/// Its disk is full, or hangs. The owner's host may be dead, and this is the last copy.
#[test]
fn unwritable_takeover_marker_falls_back_to_the_log() {
    let mut rig = taking_over();
    let pending = rig.send(VmEvent::CommitToRunFailed("the disk is full".into()));
    assert!(matches!(proposed(&pending), Some(VmCommand::CommitToLease { .. })), "{pending:?}");
    assert!(!resumes(&pending) && !pending.contains(&VmEffect::DiscardMachine), "{pending:?}");
    let fx = rig.reply(&pending, owned(7));
    assert!(resumes(&fx), "{fx:?}");
}

/// It can be started elsewhere from the takeover on.
#[test]
fn takeover_requires_a_lease_immediately() {
    let mut rig = secondary_with_copy();
    // The local view lags behind the committed state.
    rig.record.protection = Protection::None;
    rig.publish();
    rig.send(owner_lost(&rig));
    rig.send(VmEvent::DeviceStateLoaded);
    let fx = rig.wait(LIMITS.pair_fence_ms);
    rig.reply(&fx, owned(7));
    assert!(resumes(&rig.send(VmEvent::CommittedToRun)));
    assert!(rig.core.needs_lease());
}

/// Writes after its last epoch may take longer to undo than an attempt may last.
#[test]
fn a_guest_that_was_taken_over_waits_for_its_disks() {
    let mut rig = taking_over();
    assert!(resumes(&rig.send(VmEvent::CommittedToRun)));
    let failure = || VmEvent::NotResumed("no answer for 5000 ms".into());
    assert!(rig.send(failure()).is_empty(), "it is the only copy");
    assert!(rig.send(VmEvent::KeepRequested).is_empty(), "the next daemon could not roll the disks back");
    let fx = rig.wait(LIMITS.start_backoff_ms);
    let fx = if resumes(&fx) { fx } else { rig.confirm(&fx, 2) };
    assert!(resumes(&fx), "{fx:?}");

    rig.now += 2 * LIMITS.take_over_ms;
    assert!(releases_because(&rig.send(failure()), &VmStopCause::QemuEnded("no answer for 5000 ms".into())));
}

#[test]
fn a_guest_that_was_taken_over_outlasts_an_outage_of_its_storage() {
    let mut rig = taking_over();
    assert!(resumes(&rig.send(VmEvent::CommittedToRun)));
    rig.now += 100 * LIMITS.take_over_ms;
    assert!(rig.send(VmEvent::StorageUnavailable("the server is down".into())).is_empty());
    let fx = rig.wait(LIMITS.start_backoff_ms);
    let fx = if resumes(&fx) { fx } else { rig.confirm(&fx, 2) };
    assert!(resumes(&fx), "{fx:?}");

    rig.now += 2 * LIMITS.take_over_ms;
    let fx = rig.send(VmEvent::NotResumed("another cause".into()));
    assert!(releases_because(&fx, &VmStopCause::QemuEnded("another cause".into())));
}

/// Some of its nodes are older, and their owners keep nothing.
#[test]
fn older_cluster_needs_no_takeover_marker() {
    let mut rig = taking_over();
    rig.record.pair = None;
    rig.record.home = ME.node;
    let fx = rig.commit(7, running(ME));
    assert!(resumes(&fx), "{fx:?}");
}

/// Its proposal was in flight when its QEMU exited.
#[test]
fn takeover_committed_after_qemu_exit_hands_back() {
    let mut rig = secondary_loaded();
    let pending = rig.wait(LIMITS.pair_fence_ms);
    assert!(takes_over(&pending));
    assert!(rig.send(qemu_killed()).contains(&VmEffect::DiscardMachine));
    rig.send(VmEvent::Discarded);
    assert!(hands_back(&rig.reply(&pending, owned(7))));
}

#[test]
fn restarted_secondary_hands_back_only_if_guest_never_ran() {
    let next = |failed_takeover| {
        let mut rig = VmCoreTestRig::with_inherited(PreviousDaemonLeftovers { failed_takeover, ..Default::default() });
        rig.record.takeover = Some(TakeoverAwaitingLease { op: OP, previous_owner: OTHER, guest_never_ran: false });
        let fx = rig.commit(7, running(ME_BEFORE));
        (rig, fx)
    };
    let (mut rig, fx) = next(Some(OP));
    assert!(hands_back(&fx), "{fx:?}");
    assert!(rig.reply(&fx, owned(7)).is_empty());
    assert!(rig.wait(LIMITS.take_over_ms - 1).is_empty(), "the former primary gets time to resume");
    assert!(claims(&rig.wait(1)));

    // It may have run, and its disks may have been written to.
    for failed_takeover in [None, Some(NEXT_OP)] {
        let (_, fx) = next(failed_takeover);
        assert!(claims(&fx), "{fx:?}");
    }
}

#[test]
fn unsaved_guest_stays_paused_while_takeover_is_possible() {
    let mut rig = exiting();
    rig.send(VmEvent::TakeoverTimedOut);
    rig.send(VmEvent::Paused);
    for _ in 0..3 {
        assert!(rig.send(VmEvent::KeepFailed("the disk is full".into())).is_empty(), "neither resumed nor given up");
        assert_eq!(rig.core.keep_status(), GuestPreservationStatus::InProgress);
        assert_eq!(rig.core.deadline(), Some(rig.now + LIMITS.start_backoff_ms));
        assert_eq!(rig.wait(LIMITS.start_backoff_ms), [VmEffect::KeepGuest { generation: Generation(6) }]);
    }
    rig.send(VmEvent::GuestKept);
    assert_eq!(rig.core.keep_status(), GuestPreservationStatus::Done);
}
