//! Changes of a lockstep pair (safety rule 25), on the primary, the secondary and the successor.

use crate::rig::{lockstep::*, *};
use pollux_state::vm::{PairReplacementNode, PairRole};
use pollux_vm::migration_messages::MigrationStandbyDevices;

const MIGRATION: OpId = OpId([8; 16]);
const NEXT: OpId = OpId([7; 16]);

fn swap(from: Owner, to: Owner) -> Option<PairReplacementNode> {
    Some(PairReplacementNode { op: MIGRATION, role: PairRole::Owner, from, to })
}

fn next_pair(secondary: Owner) -> Option<LockstepPair> {
    Some(LockstepPair { op: NEXT, secondary, is_protecting: true, since: 0 })
}

/// The guest is paused for a role swap with its secondary. Returns the proposal of the new pair.
fn paused_for_swap() -> (VmCoreTestRig, Effects) {
    let mut rig = protected();
    rig.record.successor = swap(ME, OTHER);
    rig.wait(2 * LIMITS.confirmation_ttl_ms);
    let pending = rig.publish();
    assert!(matches!(pending[..], [VmEffect::ConfirmView { .. }]), "{pending:?}");
    let pause = VmEffect::PauseAtEpoch { op: MIGRATION, owner: OTHER.node, secondary: ME.node };
    assert_eq!(rig.confirm(&pending, 3), [pause], "nothing is copied");
    let fx = rig.send(VmEvent::PausedAtEpoch { op: MIGRATION });
    assert!(matches!(proposed(&fx), Some(VmCommand::PromoteSuccessor { op: MIGRATION, .. })), "{fx:?}");
    (rig, fx)
}

/// This node was the secondary, and the log has made it the owner at generation 7. Returns the effects of that.
fn promoted(mut rig: VmCoreTestRig) -> (VmCoreTestRig, Effects) {
    rig.record.successor = swap(OTHER, ME);
    rig.record.pair = next_pair(OTHER);
    rig.record.home = ME.node;
    let fx = rig.commit(7, running(ME));
    (rig, fx)
}

#[test]
fn guest_paused_for_new_pair_resumes_only_after_commit() {
    let (mut rig, _) = paused_for_swap();
    for event in [VmEvent::LeaderLost, VmEvent::SuccessorLost { op: MIGRATION, reason: LOSS_REASON.into() }] {
        assert!(rig.send(event).is_empty());
    }
    assert!(rig.wait(600_000).is_empty());

    rig.record.successor = None;
    assert!(rig.publish().contains(&VmEffect::CancelSuccession));
    assert_eq!((rig.core.activity(), rig.core.gate_open_for()), (VmRoleActivityKind::Running, Some(Generation(6))));
}

/// A third node has a complete copy, and a read is checking for a quorum.
fn copied() -> (VmCoreTestRig, Effects) {
    let mut rig = protected();
    rig.wait(2 * LIMITS.confirmation_ttl_ms);
    rig.record.successor = swap(ME, Owner { node: NodeId(9), ..OTHER });
    assert!(matches!(rig.publish()[..], [VmEffect::CopyToSuccessor { .. }]));
    let pending = rig.send(VmEvent::SuccessorCopied { op: MIGRATION });
    assert!(matches!(pending[..], [VmEffect::ConfirmView { .. }]), "{pending:?}");
    (rig, pending)
}

fn cancels_succession(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(VmCommand::AbortSuccession { op: MIGRATION, .. }))
}

#[test]
fn pair_change_does_not_pause_without_quorum() {
    let (mut rig, pending) = copied();
    assert!(matches!(rig.confirm(&pending, 3)[..], [VmEffect::PauseAtEpoch { .. }]));

    let (mut rig, _) = copied();
    let fx = rig.wait(600_000);
    assert!(cancels_succession(&fx) && fx.len() == 1, "{fx:?}");
}

#[test]
fn exiting_daemon_proposes_no_new_pair() {
    let (mut rig, pending) = copied();
    rig.confirm(&pending, 3);
    assert!(cancels_succession(&rig.send(VmEvent::KeepRequested)));
    assert!(proposed(&rig.send(VmEvent::PausedAtEpoch { op: MIGRATION })).is_none());
}

#[test]
fn demoted_primary_takes_over_if_nobody_connects() {
    let (mut rig, _) = paused_for_swap();
    rig.record.pair = next_pair(ME);
    rig.record.home = OTHER.node;
    let fx = rig.commit(7, running(OTHER));
    let demote = VmEffect::Demote { op: NEXT, from: OTHER, generation: Generation(7) };
    assert!(fx.ends_with(&[VmEffect::CloseGate, demote]));
    assert_eq!(rig.core.activity(), VmRoleActivityKind::Secondary);

    assert!(rig.wait(LIMITS.pair_connect_ms).is_empty(), "it has no standby yet");
    assert_eq!(rig.send(VmEvent::MachineReady), [VmEffect::StopAcceptingEpochs, VmEffect::LoadDeviceState]);
    let fx = rig.send(VmEvent::DeviceStateLoaded);
    assert!(matches!(proposed(&fx), Some(VmCommand::TakeOver { op: NEXT, .. })), "{fx:?}");
}

#[test]
fn a_former_owner_keeps_its_copy_however_late_its_standby_is() {
    let (mut rig, _) = paused_for_swap();
    rig.record.pair = next_pair(ME);
    rig.record.home = OTHER.node;
    rig.commit(7, running(OTHER));
    assert!(!rig.wait(10 * LIMITS.connect_ms).contains(&VmEffect::DiscardMachine));
}

#[test]
fn a_successor_holds_output_and_tracks_writes_before_it_loads_the_guest() {
    let (mut rig, first) = promoted(secondary_with_copy());
    let continue_pair = VmEffect::ContinuePair { op: NEXT, to: OTHER, generation: Generation(7) };
    assert_eq!(first[..2], [VmEffect::Promote, continue_pair]);
    assert!(!first.contains(&VmEffect::LoadDeviceState) && rig.confirm(&first, 3).is_empty());
    assert_eq!(rig.send(VmEvent::PairCopied), [VmEffect::LoadDeviceState]);
    assert!(resumes(&rig.send(VmEvent::DeviceStateLoaded)));

    let fx = rig.send(VmEvent::Resumed);
    assert_contains(&fx, &VmEffect::BeginProtection { generation: Generation(7) });
    assert!(matches!(proposed(&fx), Some(VmCommand::CompleteMigration { op: MIGRATION, .. })), "{fx:?}");
}

#[test]
fn successor_in_takeover_resumes_only_after_pair_ends() {
    let (mut rig, fx) = promoted(secondary_loaded());
    assert!(matches!(proposed(&fx), Some(VmCommand::EndPair { op: NEXT, .. })) && !resumes(&fx), "{fx:?}");
    assert!(rig.reply(&fx, owned(8)).contains(&VmEffect::Resume { generation: Generation(8) }));
}

#[test]
fn successor_without_secondary_ends_pair_and_retries_resume() {
    let (mut rig, first) = promoted(secondary_with_copy());
    rig.confirm(&first, 3);
    let pending = rig.send(session_lost());
    assert!(matches!(proposed(&pending), Some(VmCommand::EndPair { op: NEXT, .. })));
    assert!(rig.send(VmEvent::PairCopied).is_empty() && rig.send(VmEvent::DeviceStateLoaded).is_empty());
    assert!(rig.reply(&pending, owned(8)).contains(&VmEffect::Resume { generation: Generation(8) }));
    let fx = rig.send(VmEvent::NotResumed("its volume does not answer".into()));
    assert!(!fx.contains(&VmEffect::DiscardMachine) && rig.core.activity() == VmRoleActivityKind::Resuming, "{fx:?}");
}

/// A successor whose first resume has failed, with the effects of that.
fn successor_that_cannot_resume(has_shared_volume: bool) -> (VmCoreTestRig, Vec<VmEffect>) {
    let mut secondary = secondary_with_copy();
    secondary.record.has_shared_volume = has_shared_volume;
    let (mut rig, first) = promoted(secondary);
    rig.confirm(&first, 3);
    rig.send(VmEvent::PairCopied);
    assert!(resumes(&rig.send(VmEvent::DeviceStateLoaded)));
    let fx = rig.send(VmEvent::NotResumed("its volume does not answer".into()));
    (rig, fx)
}

#[test]
fn successor_that_cannot_resume_hands_the_guest_back() {
    let (_, fx) = successor_that_cannot_resume(false);
    assert!(fx.iter().any(|effect| matches!(effect, VmEffect::HandOff { .. })), "{fx:?}");
}

#[test]
fn successor_whose_gateway_dies_before_the_resume_ends_the_pair_and_keeps_the_guest() {
    let (mut rig, fx) = successor_that_cannot_resume(true);
    assert!(fx.is_empty(), "{fx:?}");
    let pending = rig.send(session_lost());
    assert!(matches!(proposed(&pending), Some(VmCommand::EndPair { op: NEXT, .. })), "{pending:?}");
    rig.record.pair = None;
    rig.reply(&pending, owned(8));

    let fx = rig.wait(LIMITS.start_backoff_ms);
    let fx = if resumes(&fx) { fx } else { rig.confirm(&fx, 9) };
    assert_contains(&fx, &VmEffect::Resume { generation: Generation(8) });
    assert_contains(&rig.send(VmEvent::Resumed), &VmEffect::Unpair { generation: Generation(8) });
}

#[test]
fn successor_without_copy_waits_for_takeover() {
    let (mut rig, _) = promoted(secondary_with_copy());
    rig.send(VmEvent::PairCopied);
    let fx = rig.send(VmEvent::LoadFailed("a section is missing".into()));
    assert!(matches!(fx[..], [VmEffect::HandOff { .. }, VmEffect::DiscardMachine]), "{fx:?}");
    assert!(rig.send(VmEvent::Discarded).is_empty());
    assert!(rig.wait(LIMITS.take_over_ms - 1).is_empty());
    assert!(matches!(proposed(&rig.wait(1)), Some(VmCommand::Release { .. })));
}

#[test]
fn a_secondary_whose_standby_is_replaced_takes_over_with_the_next_one() {
    let mut rig = secondary_with_copy();
    let devices = MigrationStandbyDevices { index: 90, omitted_device: None };
    rig.wait(10 * LIMITS.connect_ms);
    assert_eq!(rig.send(VmEvent::StandbyRebuildRequested(devices.clone())), [VmEffect::RebuildStandby(devices)]);
    assert!(rig.send(owner_lost(&rig)).is_empty() && rig.wait(LIMITS.pair_fence_ms).is_empty(), "its copy stays");
    assert_eq!(rig.send(VmEvent::MachineReady), [VmEffect::StopAcceptingEpochs, VmEffect::LoadDeviceState]);
    assert!(takes_over(&rig.send(VmEvent::DeviceStateLoaded)));
}

#[test]
fn a_standby_that_is_being_loaded_is_not_replaced() {
    let mut rig = secondary_with_copy();
    assert_eq!(rig.send(owner_lost(&rig)), [VmEffect::StopAcceptingEpochs, VmEffect::LoadDeviceState]);
    assert!(
        rig.send(VmEvent::StandbyRebuildRequested(MigrationStandbyDevices { index: 90, omitted_device: None }))
            .is_empty()
    );
}
