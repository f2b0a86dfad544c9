//! An HA-protected guest runs only under a lease.

use crate::rig::*;

/// A running guest whose owner has not committed to a lease yet.
fn newly_protected() -> (VmCoreTestRig, Effects) {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.protection = Protection::Restart;
    rig.record.committed_to_lease = false;
    let fx = rig.publish();
    (rig, fx)
}

#[test]
fn owner_commits_to_lease_once_and_only_if_needed() {
    let (mut rig, fx) = newly_protected();
    assert!(rig.core.needs_lease());
    assert!(
        matches!(&fx[..], [VmEffect::Propose { command, .. }] if matches!(**command, Command::Vm(VmCommand::CommitToLease { .. }))),
        "{fx:?}"
    );
    assert!(rig.reply(&fx, owned(5)).is_empty());

    rig.record.protection = Protection::None;
    rig.publish();
    assert!(!rig.core.needs_lease());

    // A cluster with older nodes does not use leases.
    rig.record.protection = Protection::Restart;
    rig.record.leases_supported = false;
    rig.record.committed_to_lease = false;
    assert!(rig.publish().is_empty() && !rig.core.needs_lease());
}

#[test]
fn owner_commits_to_lease_during_migration() {
    let moving = VmOwnershipPhase::Migrating { op: OP, from: ME, to: OTHER };
    let proposes = |fx: &Effects| matches!(proposed(fx), Some(VmCommand::CommitToLease { .. }));
    // Its pair has just ended for the migration.
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.protection = Protection::Lockstep;
    let fx = rig.commit(5, moving.clone());
    assert!(proposes(&fx) && rig.core.needs_lease(), "{fx:?}");

    // Older nodes would not understand it.
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.protection = Protection::Lockstep;
    rig.record.migration_leases_supported = false;
    let fx = rig.commit(5, moving);
    assert!(!proposes(&fx), "{fx:?}");
}

#[test]
fn lease_commitment_counts_if_another_outcome_overtakes_it() {
    let mut rig = VmCoreTestRig::with_running_guest();
    rig.record.protection = Protection::Restart;
    rig.record.committed_to_lease = false;
    let (lease, _) = proposal(&rig.commit(5, migrating_out(OP))).expect("it commits to a lease");
    rig.record.protection = Protection::None;
    rig.record.cancel_requested = true;
    let abort = rig.publish();

    // The VM is protected again, and one entry has both proposals. Only their outcomes reach this node.
    rig.reply(&abort, owned(5));
    rig.send(VmEvent::ProposalApplied { ticket: lease, index: rig.index, outcome: owned(5) });
    assert!(rig.core.needs_lease());

    rig.record.cancel_requested = false;
    rig.commit(5, running(ME));
    assert!(!rig.core.needs_lease(), "the log shows that the protection has ended since");
}

#[test]
fn lease_commitment_of_source_binds_the_target() {
    // A user protects the migrating VM, and its source commits to a lease. The target switches over before it sees
    // either.
    let mut rig = VmCoreTestRig::new();
    rig.record.home = OTHER.node;
    rig.commit(5, migrating_in(OP));
    rig.send(VmEvent::MachineReady);
    let fx = rig.send(received(rig.now));
    rig.send(VmEvent::DeviceStateLoaded);
    rig.reply(&fx, owned(6));
    let fx = rig.send(VmEvent::CommittedToRun);
    assert!(resumes(&fx) && rig.core.needs_lease(), "{fx:?}");

    rig.commit(6, VmOwnershipPhase::SwitchedOver { op: OP, from: OTHER, to: ME });
    assert!(!rig.core.needs_lease(), "the committed state has no protection");
}

#[test]
fn guest_without_lease_pauses_until_confirmed() {
    let (mut rig, fx) = newly_protected();
    rig.reply(&fx, owned(5));
    assert_contains(&rig.send(VmEvent::FenceExpired), &VmEffect::Pause);
    assert_eq!(rig.core.activity(), VmRoleActivityKind::WaitingForLease);
    rig.send(VmEvent::Paused);
    assert_eq!(rig.core.gate_open_for(), None);
    assert!(rig.wait(60_000).iter().all(|effect| !matches!(effect, VmEffect::Resume { .. })), "no timer resumes it");

    let fx = rig.send(VmEvent::LeaderLost);
    assert_contains(&rig.confirm(&fx, 3), &VmEffect::Resume { generation: Generation(5) });
    let fx = rig.send(VmEvent::Resumed);
    assert_eq!((rig.core.activity(), fx), (VmRoleActivityKind::Running, vec![VmEffect::AnnounceNics]));
}

#[test]
fn guest_restarted_elsewhere_is_discarded() {
    let (mut rig, fx) = newly_protected();
    rig.reply(&fx, owned(5));
    rig.send(VmEvent::FenceExpired);
    rig.send(VmEvent::Paused);
    rig.record.home = OTHER.node;
    let fx = rig.commit(6, VmOwnershipPhase::Stopped { cause: VmStopCause::HostLost("n1 fell silent".into()) });
    assert_contains(&fx, &VmEffect::DiscardMachine);
}

#[test]
fn pending_lease_proposal_binds_the_owner() {
    let (mut rig, fx) = newly_protected();
    // The user removes the protection, and may restore it before the proposal is applied.
    rig.record.protection = Protection::None;
    rig.publish();
    assert!(rig.core.needs_lease());
    rig.reply(&fx, owned(5));
    assert!(rig.core.needs_lease(), "it was applied after a protection that this node has not seen yet");
    rig.publish();
    assert!(!rig.core.needs_lease(), "the committed state has no lease");
}

#[test]
fn resuming_guest_survives_a_pair_generation_change() {
    let (mut rig, fx) = newly_protected();
    rig.reply(&fx, owned(5));
    rig.send(VmEvent::FenceExpired);
    rig.send(VmEvent::Paused);
    let fx = rig.send(VmEvent::LeaderLost);
    assert_contains(&rig.confirm(&fx, 3), &VmEffect::Resume { generation: Generation(5) });
    let fx = rig.commit(6, running(ME));
    assert!(!fx.contains(&VmEffect::DiscardMachine), "it has run, and no other owner was in between: {fx:?}");
}
