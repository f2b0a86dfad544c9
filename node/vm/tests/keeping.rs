//! A daemon that ends leaves its guests standing still, and its next life goes on with them (safety rule 22).

use crate::desk::*;
use pollux_state::{
    Command, VmCommand,
    id::Generation,
    vm::{Desired, Phase, Protection, StopCause},
};
use pollux_vm::{Effect, Event, Leave, Remains};

/// This daemon was the one before, and left its guest at generation 5.
fn next_life() -> Desk {
    Desk::after_life(Remains { guest: Some(Generation(5)), ..Remains::default() })
}

fn go_on() -> Command {
    VmCommand::Continue { vm: VM, expect: Generation(5), incarnation: ME.incarnation }.into()
}

#[test]
fn a_guest_stands_still_before_it_is_left() {
    let mut desk = Desk::with_running_guest();
    assert_eq!(desk.hear(Event::Keep), vec![Effect::Pause]);
    assert!(desk.core.leave() == Leave::Wanted);
    assert_eq!(desk.hear(Event::Paused), vec![Effect::Keep { generation: Generation(5) }]);
    assert_eq!(desk.core.gate(), None);
    assert!(desk.core.leave() == Leave::Wanted);
    assert!(desk.hear(Event::Kept).is_empty());
    assert_eq!(desk.core.leave(), Leave::Done);
    assert!(desk.wait(60_000).is_empty() && desk.hear(Event::LeaderLost).is_empty(), "it is the next life's");
}

#[test]
fn a_guest_that_cannot_be_left_goes_on_for_as_long_as_there_is() {
    let mut desk = Desk::with_running_guest();
    desk.hear(Event::Keep);
    desk.hear(Event::Paused);
    let fx = desk.hear(Event::NotKept("the disk is full".into()));
    let fx = if resumes(&fx) { fx } else { desk.confirm(&fx, 2) };
    assert!(resumes(&fx), "{fx:?}");
    desk.hear(Event::Resumed);
    assert_eq!((desk.core.doing(), desk.core.leave()), (Activity::Running, Leave::Refused));
}

#[test]
fn a_guest_that_moves_away_stays_and_is_left() {
    let mut desk = Desk::with_running_guest();
    desk.decided(5, moving_away(OP));
    let fx = desk.hear(Event::Keep);
    assert!(aborts_because(&fx, "restarted"), "{fx:?}");
    let fx = desk.decided(5, running(ME));
    assert!(fx.contains(&Effect::Pause), "{fx:?}");
}

#[test]
fn the_next_life_goes_on_with_it_once() {
    let mut desk = next_life();
    // Also if its user does not want VMs started again by themselves: it was never over.
    desk.seen.autostart = false;
    let fx = desk.decided(5, running(ME_BEFORE));
    assert_eq!(proposed(&fx), Some(&go_on()));
    let fx = desk.answer(&fx, owned(6));
    assert_eq!(fx, vec![Effect::TakeUp { generation: Generation(6) }]);
    let fx = desk.hear(Event::MachineReady);
    assert!(fx.contains(&Effect::Resume { generation: Generation(6) }), "{fx:?}");
    assert_eq!(desk.hear(Event::Resumed), vec![Effect::Announce]);

    // The life after it finds the same remains, and does not go on with them: the log is further.
    let mut later = next_life();
    let fx = later.decided(6, running(ME_BEFORE));
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::Claim { .. }))), "{fx:?}");
    let fx = later.answer(&fx, owned(7));
    assert_eq!(fx, vec![Effect::Launch { standby: false, generation: Generation(7) }]);
}

#[test]
fn a_guest_that_ran_elsewhere_meanwhile_is_not_gone_on_with() {
    let mut desk = next_life();
    assert!(desk.decided(8, running(OTHER)).is_empty());
    let fx = desk.decided(9, Phase::Stopped { cause: StopCause::Operator });
    let fx = desk.answer(&fx, owned(10));
    assert_eq!(fx, vec![Effect::Launch { standby: false, generation: Generation(10) }]);
}

#[test]
fn a_guest_that_was_wanted_stopped_meanwhile_gets_its_power_button() {
    let mut desk = next_life();
    desk.seen.desired = Desired::Stopped { force: false };
    let fx = desk.decided(5, running(ME_BEFORE));
    let fx = desk.answer(&fx, owned(6));
    assert_eq!(fx, vec![Effect::TakeUp { generation: Generation(6) }]);
    assert!(resumes(&desk.hear(Event::MachineReady)));
    assert!(desk.hear(Event::Resumed).contains(&Effect::PowerButton));
}

#[test]
fn a_guest_that_cannot_be_gone_on_with_starts_anew() {
    let mut desk = next_life();
    let fx = desk.decided(5, running(ME_BEFORE));
    desk.answer(&fx, owned(6));
    // What is left is tried again, and given up when it is of no use.
    let fx = desk.hear(Event::MachineFailed("there is no bridge yet".into()));
    assert_eq!(fx, vec![Effect::Discard]);
    desk.hear(Event::Gone);
    let fx = desk.wait(LIMITS.restart_ms);
    let fx = if fx.contains(&Effect::TakeUp { generation: Generation(6) }) { fx } else { desk.confirm(&fx, 2) };
    assert_eq!(fx, vec![Effect::TakeUp { generation: Generation(6) }]);
    let why = StopCause::StartFailed("its memory is gone".into());
    let fx = desk.hear(Event::LeftInVain("its memory is gone".into()));
    assert!(releases_because(&fx, &why), "{fx:?}");
    desk.seen.failed_starts = 1;
    desk.decided(7, Phase::Stopped { cause: why });
    desk.hear(Event::Gone);
    let fx = desk.wait(A_SECOND + LIMITS.restart_ms);
    let fx = desk.answer(&fx, owned(8));
    assert_eq!(fx, vec![Effect::Launch { standby: false, generation: Generation(8) }]);
}

#[test]
fn a_guest_whose_disks_are_not_there_yet_is_waited_for_a_while() {
    let mut desk = next_life();
    let fx = desk.decided(5, running(ME_BEFORE));
    desk.answer(&fx, owned(6));
    assert!(resumes(&desk.hear(Event::MachineReady)));
    let why = || Event::NotResumed("no replica can be reached".into());
    assert!(desk.hear(why()).is_empty(), "it is the only copy");
    assert_eq!((desk.core.doing(), desk.core.gate()), (Activity::Resuming, None));
    let fx = desk.wait(LIMITS.restart_ms);
    let fx = if resumes(&fx) { fx } else { desk.confirm(&fx, 2) };
    assert!(resumes(&fx), "{fx:?}");

    desk.now += LIMITS.left_ms;
    assert!(releases_because(&desk.hear(why()), &StopCause::QemuEnded("no replica can be reached".into())));
}

#[test]
fn a_guest_whose_machine_ends_as_it_is_to_go_on_is_not_waited_for() {
    let mut desk = next_life();
    let fx = desk.decided(5, running(ME_BEFORE));
    desk.answer(&fx, owned(6));
    assert!(resumes(&desk.hear(Event::MachineReady)));
    let fx = desk.hear(Event::NeverRan("signal 9".into()));
    assert!(releases_because(&fx, &StopCause::QemuEnded("signal 9".into())), "{fx:?}");
}

#[test]
fn a_daemon_that_is_told_to_end_before_it_has_gone_on_leaves_it_as_it_is() {
    let mut desk = next_life();
    desk.hear(Event::Keep);
    assert!(desk.decided(5, running(ME_BEFORE)).is_empty());

    // Also if it has the right already.
    let mut desk = next_life();
    let fx = desk.decided(5, running(ME_BEFORE));
    desk.hear(Event::Keep);
    assert!(!desk.answer(&fx, owned(6)).iter().any(|effect| matches!(effect, Effect::TakeUp { .. })));
}

#[test]
fn a_guest_that_is_being_left_still_needs_its_lease() {
    let mut desk = Desk::with_running_guest();
    (desk.seen.protection, desk.seen.leased) = (Protection::Restart, true);
    desk.told();
    desk.hear(Event::Keep);
    assert!(desk.core.needs_lease(), "it runs until it stands still");
}
