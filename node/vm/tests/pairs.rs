//! Lockstep: the owner with its secondary, and the secondary without its owner.

use crate::desk::{lockstep::*, *};
use pollux_state::{
    Command, VmCommand,
    id::Generation,
    vm::{Desired, Pair, Protection},
};
use pollux_vm::{Effect, Event, Leave};

#[test]
fn an_owner_that_lost_its_secondary_goes_on_alone_by_an_entry() {
    let mut desk = protected();
    let fx = desk.hear(lost());
    assert!(ends_pair(&fx) && fx.len() == 1, "nothing is released before it is committed: {fx:?}");
    let fx = desk.answer(&fx, owned(7));
    assert_eq!(fx, [Effect::GoAlone { generation: Generation(7) }]);
    assert_eq!(desk.core.gate(), Some(Generation(7)));
}

#[test]
fn an_owner_whose_secondary_was_faster_lets_nothing_out_any_more() {
    let mut desk = protected();
    assert!(ends_pair(&desk.hear(lost())));
    (desk.seen.pair, desk.seen.home) = (None, OTHER.node);
    let fx = desk.decided(7, running(OTHER));
    assert!(fx.contains(&Effect::CloseGate) && fx.contains(&Effect::Discard), "{fx:?}");
    assert_eq!(desk.core.gate(), None);
}

#[test]
fn a_guest_without_a_lease_waits_to_hear_whether_its_secondary_protects_it() {
    let mut desk = copying();
    let word = desk.hear(Event::PairCopied);
    let fx = desk.hear(Event::FenceExpired);
    assert!(fx.contains(&Effect::Pause), "{fx:?}");
    desk.hear(Event::Paused);
    // The read may be older than the entry that says so.
    let fx = desk.confirm(&fx, 6);
    assert!(!resumes(&fx), "{fx:?}");
    let fx = desk.answer(&word, owned(6));
    assert!(fx.contains(&Effect::Resume { generation: Generation(6) }), "{fx:?}");
}

#[test]
fn a_copy_that_came_to_nothing_costs_the_guest_nothing() {
    let mut desk = copying();
    let fx = desk.hear(Event::PeerRefused("the standby does not start".into()));
    assert!(ends_pair(&fx));
    let fx = desk.answer(&fx, owned(5));
    assert_eq!(fx, [Effect::GoAlone { generation: Generation(5) }]);
    assert_eq!((desk.core.doing(), desk.core.gate()), (Activity::Running, Some(Generation(5))));
}

#[test]
fn a_secondary_takes_over_after_the_owners_kernel_has_shut_it_off() {
    let mut desk = holding();
    let fx = desk.hear(owner_lost(&desk));
    assert_eq!(fx, [Effect::CloseCopy, Effect::Load], "what is acknowledged from here on would be released");
    assert!(proposed(&desk.hear(Event::Loaded)).is_none(), "the owner may still be heard");

    let fx = desk.wait(LIMITS.pair_fence_ms);
    assert!(takes_over(&fx), "{fx:?}");
    assert!(!resumes(&fx));
    let fx = desk.answer(&fx, owned(7));
    assert_eq!(fx, [Effect::CommitToTakeOver { op: OP }], "until then the owner's copy may be the one that counts");
    let fx = desk.hear(Event::CommittedToRun);
    assert!(resumes(&fx), "{fx:?}");
    assert_eq!(desk.core.gate(), Some(Generation(7)));
    assert!(desk.hear(Event::Resumed).contains(&Effect::Announce));
}

#[test]
fn a_secondary_whose_owner_went_on_alone_ends_its_copy() {
    let mut desk = holding();
    desk.hear(owner_lost(&desk));
    desk.hear(Event::Loaded);
    let fx = desk.wait(LIMITS.pair_fence_ms);
    assert!(takes_over(&fx));
    desk.seen.pair = None;
    let fx = desk.decided(7, running(OTHER));
    assert!(fx.contains(&Effect::Discard), "{fx:?}");
}

/// If the owner's host is dead, too, the VM could be started nowhere else before.
#[test]
fn a_secondary_that_has_lost_its_copy_ends_the_pair_if_the_owner_does_not() {
    let mut desk = holding();
    assert!(desk.hear(Event::MachineEnded("signal 9".into())).contains(&Effect::Discard));
    assert!(desk.hear(Event::Gone).is_empty());
    assert!(desk.wait(2 * LIMITS.take_over_ms - 1).is_empty(), "an owner that lives goes on alone");
    assert_eq!(desk.core.deadline(), Some(desk.now + 1));
    assert!(ends_pair(&desk.wait(1)));
}

#[test]
fn a_secondary_without_a_copy_waits_anew_for_the_owners_next_daemon() {
    let mut desk = holding();
    desk.hear(Event::MachineEnded("signal 9".into()));
    desk.hear(Event::Gone);
    desk.wait(2 * LIMITS.take_over_ms - 1);

    desk.seen.owners_daemon = Some(pollux_state::id::Incarnation(9));
    assert!(desk.told().is_empty());
    assert!(desk.wait(2 * LIMITS.take_over_ms - 1).is_empty(), "it may go on with a guest that was left to it");
    assert!(ends_pair(&desk.wait(1)));
}

#[test]
fn a_guest_whose_qemu_ends_goes_on_at_its_secondary() {
    let mut desk = protected();
    let fx = desk.hear(Event::MachineEnded("signal 9".into()));
    assert_eq!(fx, [Effect::CloseGate, Effect::HandOff { reason: "signal 9".into() }]);
    assert!(desk.wait(LIMITS.take_over_ms - 1).is_empty(), "the log must not call it stopped");

    let fx = desk.wait(1);
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::Release { .. }))), "nobody took it: {fx:?}");
}

#[test]
fn a_daemon_that_ends_hands_its_protected_guests_over() {
    let mut desk = protected();
    assert!(desk.core.owes_an_answer());
    let fx = desk.hear(Event::Leaving);
    assert!(matches!(&fx[..], [Effect::CloseGate, Effect::HandOff { .. }]), "{fx:?}");
    (desk.seen.pair, desk.seen.home) = (None, OTHER.node);
    desk.decided(7, running(OTHER));
    assert!(!desk.core.owes_an_answer());
}

#[test]
fn a_guest_that_no_secondary_can_take_over_waits_for_the_next_daemon() {
    let mut desk = protected();
    desk.hear(Event::Keep);
    desk.hear(Event::Leaving);
    assert_eq!(desk.core.leave(), Leave::No, "its secondary has everything, too");
    assert!(desk.hear(Event::Stranded).contains(&Effect::Pause));
    let fx = desk.hear(Event::Paused);
    assert_eq!(fx, [Effect::Keep { generation: desk.seen.generation }]);
    desk.hear(Event::Kept);
    assert_eq!(desk.core.leave(), Leave::Done);

    // Without a next daemon it ends with this one.
    let mut desk = protected();
    desk.hear(Event::Leaving);
    assert!(desk.hear(Event::Stranded).is_empty());
}

#[test]
fn a_guest_whose_secondary_is_lost_while_its_daemon_ends_waits_for_the_next_daemon() {
    let leaving = || {
        let mut desk = protected();
        desk.hear(Event::Keep);
        desk.hear(Event::Leaving);
        desk
    };
    // The secondary's replicas leave their sets, which ends the pair.
    let mut desk = leaving();
    desk.seen.pair = None;
    assert_eq!(desk.decided(7, running(ME)), [Effect::Pause]);
    assert_eq!(desk.hear(Event::Paused), [Effect::Keep { generation: Generation(7) }]);

    // The same while the guest is being paused, and while it is being saved.
    let mut desk = leaving();
    desk.hear(Event::Stranded);
    desk.seen.pair = None;
    assert!(desk.decided(7, running(ME)).is_empty());
    assert_eq!(desk.hear(Event::Paused), [Effect::Keep { generation: Generation(7) }]);
    let mut desk = leaving();
    desk.hear(Event::Stranded);
    desk.hear(Event::Paused);
    desk.seen.pair = None;
    assert!(desk.decided(7, running(ME)).is_empty());
    desk.hear(Event::Kept);
    assert_eq!(desk.core.leave(), Leave::Done);
}

#[test]
fn a_daemon_that_was_killed_waits_for_its_secondary_before_it_starts_the_vm_anew() {
    let mut desk = Desk::new();
    (desk.seen.protection, desk.seen.pair) = (Protection::Lockstep, pair(OTHER, true));
    assert!(desk.decided(6, running(ME_BEFORE)).is_empty());
    assert!(desk.wait(LIMITS.take_over_ms - 1).is_empty());
    let fx = desk.wait(1);
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::Claim { .. }))), "{fx:?}");
}

#[test]
fn protection_ends_when_a_user_wants_it_so_and_a_stop_needs_no_secondary() {
    let mut desk = protected();
    desk.seen.protection = Protection::None;
    assert!(ends_pair(&desk.told()));

    let mut desk = protected();
    desk.seen.desired = Desired::Stopped { force: false };
    desk.told();
    let fx = desk.hear(Event::GuestOff);
    assert!(fx.contains(&Effect::Settle), "{fx:?}");
}

#[test]
fn a_copy_is_kept_until_the_log_has_said_that_it_is_not_the_last() {
    let mut desk = holding();
    desk.seen.pair = pair(ME, false);
    desk.seen.generation = Generation(7);
    desk.told();
    // The owner had it committed that this copy protects the VM, and was lost before this node heard of that.
    let fx = desk.hear(owner_lost(&desk));
    assert!(ends_pair(&fx) && fx.len() == 1, "{fx:?}");
    desk.seen.pair = pair(ME, true);
    let fx = desk.decided(8, running(OTHER));
    assert!(fx.contains(&Effect::Load) && !fx.contains(&Effect::Discard), "{fx:?}");
}

#[test]
fn a_guest_whose_qemu_ends_while_its_protection_is_decided_waits_for_that() {
    let mut desk = copying();
    let asked = desk.hear(Event::PairCopied);
    let fx = desk.hear(Event::MachineEnded("signal 9".into()));
    assert_eq!(fx, [Effect::CloseGate], "the log must not call it stopped yet");
    let fx = desk.answer(&asked, owned(6));
    assert!(fx.iter().any(|it| matches!(it, Effect::HandOff { .. })), "{fx:?}");

    let mut desk = copying();
    let asked = desk.hear(Event::PairCopied);
    desk.hear(Event::MachineEnded("signal 9".into()));
    desk.seen.pair = None;
    let fx = desk.answer(&asked, too_late());
    let fx = if proposed(&fx).is_some() { fx } else { desk.wait(A_SECOND) };
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::Release { .. }))), "{fx:?}");
}

#[test]
fn a_pair_that_follows_another_at_once_gets_a_session_of_its_own() {
    let mut desk = copying();
    desk.seen.pair = Some(Pair { op: NEXT_OP, secondary: OTHER, protects: false, since: 1 });
    let fx = desk.told();
    let next = Effect::Pair { op: NEXT_OP, to: OTHER, generation: Generation(5) };
    assert_eq!(fx, [Effect::GoAlone { generation: Generation(5) }, next]);
}

#[test]
fn an_owner_ends_the_pair_that_a_user_wants_elsewhere() {
    let mut desk = protected();
    desk.seen.unwanted_pair = Some(OP);
    assert!(ends_pair(&desk.told()));
}

#[test]
fn a_secondary_that_has_won_goes_on_although_the_vm_is_to_move_on_already() {
    let mut desk = holding();
    desk.hear(owner_lost(&desk));
    desk.hear(Event::Loaded);
    assert!(takes_over(&desk.wait(LIMITS.pair_fence_ms)));
    (desk.seen.pair, desk.seen.home) = (None, ME.node);
    let fx = desk.decided(7, moving_away(NEXT_OP));
    assert!(!fx.contains(&Effect::Discard), "it is the only copy: {fx:?}");
    assert!(resumes(&desk.confirm(&fx, 2)));
}

#[test]
fn a_guest_in_lockstep_moves_once_its_held_output_has_left() {
    let mut desk = protected();
    desk.seen.departs = true;
    let asked = desk.told();
    assert!(ends_pair(&asked));
    let fx = desk.answer(&asked, owned(7));
    (desk.seen.departs, desk.seen.pair, desk.seen.generation) = (false, None, Generation(7));
    assert!(desk.decided(7, moving_away(NEXT_OP)).is_empty());
    assert_eq!(fx, [Effect::GoAlone { generation: Generation(7) }], "no session of a move while output waits");
    assert_eq!(desk.core.gate(), Some(Generation(7)));
    let fx = desk.hear(Event::Parted);
    assert!(matches!(&fx[..], [Effect::Connect { op: NEXT_OP, generation: Generation(7), .. }]), "{fx:?}");
}

#[test]
fn an_owner_that_hears_late_of_its_pair_and_of_its_end_goes_on() {
    let mut desk = copying();
    desk.hear(Event::PairCopied);
    // It was protected at 6, and is not at 7: the secondary's disk has left the set.
    desk.seen.pair = None;
    let fx = desk.decided(7, running(ME));
    assert!(!fx.contains(&Effect::Discard), "nobody else had it: {fx:?}");
    assert_eq!(desk.core.gate(), Some(Generation(7)));
}

/// It would hang there, too.
#[test]
fn a_guest_that_hangs_is_not_handed_to_its_secondary() {
    let mut desk = protected();
    assert!(desk.hear(Event::GuestHung).is_empty(), "it was held back for its copy a moment ago");
    desk.wait(LIMITS.free_ms);
    let fx = desk.hear(Event::GuestHung);
    assert!(matches!(fx[..], [Effect::Propose { command: Command::Vm(VmCommand::Hung { .. }), .. }]), "{fx:?}");
    let fx = desk.answer(&fx, owned(6));
    assert!(!fx.iter().any(|effect| matches!(effect, Effect::HandOff { .. })), "{fx:?}");
    assert_eq!(desk.core.doing(), Activity::Stopping);
}
