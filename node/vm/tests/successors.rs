//! A pair changes its nodes (safety rule 25): the owner, the secondary and the successor.

use crate::desk::{lockstep::*, *};
use pollux_state::{
    Command, VmCommand,
    id::{Generation, NodeId, OpId, Owner},
    vm::{Pair, Part, Successor},
};
use pollux_vm::{Activity, Effect, Effects, Event, message::Refit};

const MOVE: OpId = OpId([8; 16]);
const NEXT: OpId = OpId([7; 16]);

fn swap(from: Owner, to: Owner) -> Option<Successor> {
    Some(Successor { op: MOVE, of: Part::Owner, from, to })
}

fn next_pair(secondary: Owner) -> Option<Pair> {
    Some(Pair { op: NEXT, secondary, protects: true, since: 0 })
}

/// The guest stands here, to change places with its secondary. Returns the proposal of the new pair.
fn standing() -> (Desk, Effects) {
    let mut desk = protected();
    desk.seen.successor = swap(ME, OTHER);
    desk.wait(2 * LIMITS.sure_ms);
    let asked = desk.told();
    assert!(matches!(asked[..], [Effect::Confirm { .. }]), "{asked:?}");
    let stand = Effect::Stand { op: MOVE, owner: OTHER.node, secondary: ME.node };
    assert_eq!(desk.confirm(&asked, 3), [stand], "nothing is copied");
    let fx = desk.hear(Event::Standing { op: MOVE });
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::Regroup { op: MOVE, .. }))), "{fx:?}");
    (desk, fx)
}

/// This node was the secondary, and the log has made it the owner at generation 7. Returns the effects of that.
fn succeeding(mut desk: Desk) -> (Desk, Effects) {
    (desk.seen.successor, desk.seen.pair, desk.seen.home) = (swap(OTHER, ME), next_pair(OTHER), ME.node);
    let fx = desk.decided(7, running(ME));
    (desk, fx)
}

#[test]
fn a_guest_that_stands_for_a_new_pair_goes_on_only_by_the_log() {
    let (mut desk, _) = standing();
    for event in [Event::LeaderLost, Event::SuccessorLost { op: MOVE, why: WHY.into() }] {
        assert!(desk.hear(event).is_empty());
    }
    assert!(desk.wait(600_000).is_empty());

    desk.seen.successor = None;
    assert!(desk.told().contains(&Effect::CallOff));
    assert_eq!((desk.core.doing(), desk.core.gate()), (Activity::Running, Some(Generation(6))));
}

/// A third node has a whole copy of the guest, and the log was asked whether it is there.
fn copied() -> (Desk, Effects) {
    let mut desk = protected();
    desk.wait(2 * LIMITS.sure_ms);
    desk.seen.successor = swap(ME, Owner { node: NodeId(9), ..OTHER });
    assert!(matches!(desk.told()[..], [Effect::Prepare { .. }]));
    let asked = desk.hear(Event::Prepared { op: MOVE });
    assert!(matches!(asked[..], [Effect::Confirm { .. }]), "{asked:?}");
    (desk, asked)
}

fn calls_off(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(Command::Vm(VmCommand::CallOff { op: MOVE, .. })))
}

#[test]
fn without_a_quorum_no_guest_stands_for_a_new_pair() {
    let (mut desk, asked) = copied();
    assert!(matches!(desk.confirm(&asked, 3)[..], [Effect::Stand { .. }]));

    let (mut desk, _) = copied();
    let fx = desk.wait(600_000);
    assert!(calls_off(&fx) && fx.len() == 1, "{fx:?}");
}

#[test]
fn a_daemon_that_ends_proposes_no_new_pair() {
    let (mut desk, asked) = copied();
    desk.confirm(&asked, 3);
    assert!(calls_off(&desk.hear(Event::Keep)));
    assert!(proposed(&desk.hear(Event::Standing { op: MOVE })).is_none());
}

#[test]
fn a_former_owner_is_the_secondary_at_once_and_takes_over_if_nobody_connects() {
    let (mut desk, _) = standing();
    (desk.seen.pair, desk.seen.home) = (next_pair(ME), OTHER.node);
    let fx = desk.decided(7, running(OTHER));
    assert!(fx.ends_with(&[Effect::CloseGate, Effect::StepDown { op: NEXT, from: OTHER, generation: Generation(7) }]));
    assert_eq!(desk.core.doing(), Activity::Secondary);

    assert!(desk.wait(LIMITS.pair_on_ms).is_empty(), "it has no standby yet");
    assert_eq!(desk.hear(Event::MachineReady), [Effect::CloseCopy, Effect::Load]);
    let fx = desk.hear(Event::Loaded);
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::TakeOver { op: NEXT, .. }))), "{fx:?}");
}

#[test]
fn a_former_owner_keeps_its_copy_however_late_its_standby_is() {
    let (mut desk, _) = standing();
    (desk.seen.pair, desk.seen.home) = (next_pair(ME), OTHER.node);
    desk.decided(7, running(OTHER));
    assert!(!desk.wait(10 * LIMITS.connect_ms).contains(&Effect::Discard));
}

#[test]
fn a_successor_holds_output_and_tracks_writes_before_it_loads_the_guest() {
    let (mut desk, first) = succeeding(holding());
    assert_eq!(first[..2], [Effect::StepUp, Effect::PairOn { op: NEXT, to: OTHER, generation: Generation(7) }]);
    assert!(!first.contains(&Effect::Load) && desk.confirm(&first, 3).is_empty());
    assert_eq!(desk.hear(Event::PairCopied), [Effect::Load]);
    assert!(resumes(&desk.hear(Event::Loaded)));

    let fx = desk.hear(Event::Resumed);
    assert!(fx.contains(&Effect::Protected { generation: Generation(7) }), "{fx:?}");
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::Arrived { op: MOVE, .. }))), "{fx:?}");
}

#[test]
fn a_successor_that_had_begun_to_take_over_runs_the_guest_only_when_the_pair_has_ended() {
    let mut desk = holding();
    desk.hear(owner_lost(&desk));
    desk.hear(Event::Loaded);
    let (mut desk, fx) = succeeding(desk);
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::EndPair { op: NEXT, .. }))) && !resumes(&fx), "{fx:?}");
    assert!(desk.answer(&fx, owned(8)).contains(&Effect::Resume { generation: Generation(8) }));
}

#[test]
fn a_successor_that_has_lost_its_secondary_runs_the_guest_when_the_pair_has_ended_and_tries_again() {
    let (mut desk, first) = succeeding(holding());
    desk.confirm(&first, 3);
    let asked = desk.hear(lost());
    assert!(matches!(proposed(&asked), Some(Command::Vm(VmCommand::EndPair { op: NEXT, .. }))));
    assert!(desk.hear(Event::PairCopied).is_empty() && desk.hear(Event::Loaded).is_empty());
    assert!(desk.answer(&asked, owned(8)).contains(&Effect::Resume { generation: Generation(8) }));
    let fx = desk.hear(Event::NotResumed("its volume does not answer".into()));
    assert!(!fx.contains(&Effect::Discard) && desk.core.doing() == Activity::Resuming, "{fx:?}");
}

#[test]
fn a_successor_that_has_lost_its_copy_boots_nothing_while_its_secondary_may_take_over() {
    let (mut desk, _) = succeeding(holding());
    desk.hear(Event::PairCopied);
    let fx = desk.hear(Event::LoadFailed("a section is missing".into()));
    assert!(matches!(fx[..], [Effect::HandOff { .. }, Effect::Discard]), "{fx:?}");
    assert!(desk.hear(Event::Gone).is_empty());
    assert!(desk.wait(LIMITS.take_over_ms - 1).is_empty());
    assert!(matches!(proposed(&desk.wait(1)), Some(Command::Vm(VmCommand::Release { .. }))));
}

#[test]
fn a_secondary_whose_standby_is_replaced_takes_over_with_the_next_one() {
    let (mut desk, refit) = (holding(), Refit { index: 90, without: None });
    desk.wait(10 * LIMITS.connect_ms);
    assert_eq!(desk.hear(Event::RefitWanted(refit.clone())), [Effect::Refit(refit)]);
    let lost = owner_lost(&desk);
    assert!(desk.hear(lost).is_empty() && desk.wait(LIMITS.pair_fence_ms).is_empty(), "its copy stays");
    assert_eq!(desk.hear(Event::MachineReady), [Effect::CloseCopy, Effect::Load]);
    assert!(takes_over(&desk.hear(Event::Loaded)));
}

#[test]
fn a_standby_that_is_being_loaded_is_not_replaced() {
    let mut desk = holding();
    let lost = owner_lost(&desk);
    assert_eq!(desk.hear(lost), [Effect::CloseCopy, Effect::Load]);
    assert!(desk.hear(Event::RefitWanted(Refit { index: 90, without: None })).is_empty());
}
