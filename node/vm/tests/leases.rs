//! A guest that is started elsewhere when its host falls silent acts only under a lease.

use crate::desk::*;
use pollux_state::{
    Command, Outcome, VmCommand,
    id::Generation,
    vm::{Phase, Protection, StopCause},
};
use pollux_vm::{Effect, Event};

/// One that runs here, and whose owner has yet to say that it keeps to a lease.
fn wanted() -> (Desk, pollux_vm::event::Effects) {
    let mut desk = Desk::with_running_guest();
    (desk.seen.protection, desk.seen.leased) = (Protection::Restart, false);
    let fx = desk.told();
    (desk, fx)
}

#[test]
fn an_owner_says_that_it_keeps_to_a_lease_once_and_only_then() {
    let (mut desk, fx) = wanted();
    assert!(desk.core.needs_lease());
    assert!(matches!(&fx[..], [Effect::Propose { command: Command::Vm(VmCommand::Leased { .. }), .. }]), "{fx:?}");
    assert!(desk.answer(&fx, Outcome::Owned(Generation(5))).is_empty());

    desk.seen.protection = Protection::None;
    desk.told();
    assert!(!desk.core.needs_lease());

    // In a cluster that has older nodes nobody knows of leases.
    (desk.seen.protection, desk.seen.leases, desk.seen.leased) = (Protection::Restart, false, false);
    assert!(desk.told().is_empty() && !desk.core.needs_lease());
}

#[test]
fn an_owner_says_so_while_its_vm_moves_away_too() {
    let moving = Phase::Moving { op: OP, from: ME, to: OTHER };
    let asks = |fx: &pollux_vm::event::Effects| matches!(proposed(fx), Some(Command::Vm(VmCommand::Leased { .. })));
    // Its pair has just ended for the move.
    let mut desk = Desk::with_running_guest();
    desk.seen.protection = Protection::Lockstep;
    let fx = desk.decided(5, moving.clone());
    assert!(asks(&fx) && desk.core.needs_lease(), "{fx:?}");

    // Older nodes would not understand it.
    let mut desk = Desk::with_running_guest();
    (desk.seen.protection, desk.seen.leases_in_moves) = (Protection::Lockstep, false);
    let fx = desk.decided(5, moving);
    assert!(!asks(&fx), "{fx:?}");
}

#[test]
fn what_a_source_said_of_a_lease_while_the_vm_moved_binds_the_target() {
    // A user protects the VM while it moves, and its source commits to a lease. The target wins before it hears of either.
    let mut desk = Desk::new();
    desk.seen.home = OTHER.node;
    desk.decided(5, coming_here(OP));
    desk.hear(Event::MachineReady);
    let fx = desk.hear(received(desk.now));
    desk.hear(Event::Loaded);
    desk.answer(&fx, owned(6));
    let fx = desk.hear(Event::CommittedToRun);
    assert!(resumes(&fx) && desk.core.needs_lease(), "{fx:?}");

    desk.decided(6, Phase::Arriving { op: OP, from: OTHER, to: ME });
    assert!(!desk.core.needs_lease(), "the log says that nobody protected it");
}

#[test]
fn a_guest_without_a_lease_stands_still_and_goes_on_once_the_log_says_that_it_may() {
    let (mut desk, fx) = wanted();
    desk.answer(&fx, Outcome::Owned(Generation(5)));
    let fx = desk.hear(Event::FenceExpired);
    assert!(fx.contains(&Effect::Pause), "{fx:?}");
    assert_eq!(desk.core.doing(), Activity::WaitingForLease);
    desk.hear(Event::Paused);
    assert_eq!(desk.core.gate(), None);
    assert!(desk.wait(60_000).iter().all(|effect| !matches!(effect, Effect::Resume { .. })), "no timer lets it act");

    let fx = desk.hear(Event::LeaderLost);
    let fx = desk.confirm(&fx, 3);
    assert!(fx.contains(&Effect::Resume { generation: Generation(5) }), "{fx:?}");
    let fx = desk.hear(Event::Resumed);
    assert_eq!((desk.core.doing(), fx), (Activity::Running, vec![Effect::Announce]));
}

#[test]
fn a_guest_that_was_started_elsewhere_meanwhile_ends() {
    let (mut desk, fx) = wanted();
    desk.answer(&fx, Outcome::Owned(Generation(5)));
    desk.hear(Event::FenceExpired);
    desk.hear(Event::Paused);
    desk.seen.home = OTHER.node;
    let fx = desk.decided(6, Phase::Stopped { cause: StopCause::HostLost("n1 fell silent".into()) });
    assert!(fx.contains(&Effect::Discard), "{fx:?}");
}

#[test]
fn a_word_on_its_way_holds_its_owner_until_it_is_answered() {
    let (mut desk, fx) = wanted();
    // A user changes his mind, and may change it again before the word arrives.
    desk.seen.protection = Protection::None;
    desk.told();
    assert!(desk.core.needs_lease());
    desk.answer(&fx, Outcome::Owned(Generation(5)));
    assert!(desk.core.needs_lease(), "it arrived after a protection that this node has yet to hear of");
    desk.told();
    assert!(!desk.core.needs_lease(), "the log has said that it is over");
}

#[test]
fn a_guest_that_goes_on_keeps_the_right_that_a_pair_has_changed_meanwhile() {
    let (mut desk, fx) = wanted();
    desk.answer(&fx, Outcome::Owned(Generation(5)));
    desk.hear(Event::FenceExpired);
    desk.hear(Event::Paused);
    let fx = desk.hear(Event::LeaderLost);
    let fx = desk.confirm(&fx, 3);
    assert!(fx.contains(&Effect::Resume { generation: Generation(5) }), "{fx:?}");
    let fx = desk.decided(6, running(ME));
    assert!(!fx.contains(&Effect::Discard), "it has run, and no other owner was in between: {fx:?}");
}
