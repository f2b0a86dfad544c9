//! A takeover until the guest runs at its secondary (safety rule 17): two copies, of which one goes on.

use crate::desk::{lockstep::*, *};
use pollux_state::{
    Command, VmCommand,
    id::Generation,
    vm::{Protection, StopCause, Taken},
};
use pollux_vm::{Effect, Effects, Event, Leave, Remains};

/// The log has it that `OTHER` took over what this node had at generation 6.
fn taken_from_here(desk: &mut Desk, in_vain: bool) -> Effects {
    (desk.seen.pair, desk.seen.home) = (None, OTHER.node);
    desk.seen.taken = Some(Taken { op: OP, from: ME, in_vain });
    desk.decided(7, running(OTHER))
}

/// This node took over what `OTHER` had, and its guest has yet to run.
fn taking_over() -> Desk {
    let mut desk = holding();
    desk.hear(owner_lost(&desk));
    desk.hear(Event::Loaded);
    let fx = desk.wait(LIMITS.pair_fence_ms);
    assert_eq!(desk.answer(&fx, owned(7)), [Effect::CommitToTakeOver { op: OP }]);
    desk
}

fn gives_back(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(Command::Vm(VmCommand::GiveBack { op: OP, expect: Generation(7), .. })))
}

fn goes_on(fx: &Effects) -> bool {
    matches!(proposed(fx), Some(Command::Vm(VmCommand::Continue { expect: Generation(7), .. })))
}

#[test]
fn an_owner_keeps_its_copy_until_the_guest_runs_at_its_secondary() {
    let mut desk = protected();
    let fx = taken_from_here(&mut desk, false);
    assert!(matches!(&fx[..], [Effect::CloseGate, Effect::Disconnect { .. }, Effect::Pause]), "{fx:?}");
    assert_eq!(desk.core.gate(), None);
    assert!(desk.hear(Event::Paused).is_empty() && desk.wait(3_600_000).is_empty(), "however long it takes");

    desk.seen.taken = None;
    assert_eq!(desk.told(), [Effect::Discard]);
}

#[test]
fn an_owner_goes_on_with_its_copy_if_the_takeover_was_in_vain() {
    let mut desk = protected();
    taken_from_here(&mut desk, false);
    desk.hear(Event::Paused);
    desk.seen.taken = desk.seen.taken.map(|taken| Taken { in_vain: true, ..taken });
    assert_eq!(desk.told(), [Effect::Keep { generation: Generation(6) }], "its machine was shut off for good");
    assert_eq!(desk.hear(Event::Kept), [Effect::Discard]);
    let asked = desk.hear(Event::Gone);
    assert!(goes_on(&asked), "{asked:?}");
    let fx = desk.answer(&asked, owned(8));
    assert_eq!(fx, [Effect::TakeUp { generation: Generation(8) }]);
    assert!(resumes(&desk.hear(Event::MachineReady)));
    let fx = desk.hear(Event::Resumed);
    assert!(matches!(proposed(&fx), Some(Command::Vm(VmCommand::Leased { .. }))), "that is over then: {fx:?}");
}

#[test]
fn a_copy_that_cannot_be_left_is_of_no_use_then() {
    let mut desk = protected();
    taken_from_here(&mut desk, true);
    desk.hear(Event::Paused);
    assert_eq!(desk.hear(Event::NotKept("the disk is full".into())), [Effect::Discard]);
}

#[test]
fn a_daemon_that_ends_leaves_the_copy_to_the_next_if_the_takeover_takes_too_long() {
    let mut desk = protected();
    desk.hear(Event::Keep);
    desk.hear(Event::Leaving);
    taken_from_here(&mut desk, false);
    assert!(desk.hear(Event::Paused).is_empty() && desk.core.owes_an_answer(), "it waits for the guest to run there");
    assert_eq!(desk.hear(Event::Stranded), [Effect::Keep { generation: Generation(6) }]);
    assert_eq!(desk.core.leave(), Leave::Wanted);
    assert!(desk.hear(Event::Kept).is_empty());
    assert!(desk.core.leave() == Leave::Done && !desk.core.owes_an_answer());
}

#[test]
fn the_next_daemon_of_an_owner_goes_on_only_if_the_takeover_was_in_vain() {
    let mut desk = Desk::after_life(Remains { guest: Some(Generation(6)), ..Remains::default() });
    (desk.seen.home, desk.seen.taken) = (OTHER.node, Some(Taken { op: OP, from: ME_BEFORE, in_vain: false }));
    assert!(desk.decided(7, running(OTHER)).is_empty() && desk.wait(3_600_000).is_empty());
    assert_eq!(desk.seen.left_at(Generation(6), ME.node), Some(Generation(6)), "it is kept as it was left");
    assert_eq!(desk.seen.left_at(Generation(5), ME.node), None);

    desk.seen.taken = Some(Taken { op: OP, from: ME_BEFORE, in_vain: true });
    let asked = desk.told();
    assert!(goes_on(&asked), "{asked:?}");
    assert_eq!(desk.answer(&asked, owned(8)), [Effect::TakeUp { generation: Generation(8) }]);

    // This one may end before it has, too.
    let mut seen = desk.seen.clone();
    (seen.generation, seen.phase) = (Generation(8), running(ME));
    assert_eq!(seen.left_at(Generation(6), ME.node), Some(Generation(8)));
    seen.taken = None;
    assert_eq!(seen.left_at(Generation(6), ME.node), None, "it ran since");
}

#[test]
fn a_secondary_that_loses_its_copy_before_the_guest_ran_says_so() {
    let mut desk = taking_over();
    let fx = desk.hear(Event::MachineEnded("signal 9".into()));
    assert!(fx.contains(&Effect::Discard) && !resumes(&fx), "{fx:?}");
    let asked = desk.hear(Event::Gone);
    assert!(gives_back(&asked), "it must not start anew yet: {asked:?}");
    assert!(desk.core.owes_an_answer());
    assert!(desk.answer(&asked, owned(7)).is_empty());

    // If the owner has nothing either, an entry excludes it before the guest boots.
    assert!(desk.wait(LIMITS.take_over_ms - 1).is_empty());
    let fx = desk.wait(1);
    let released =
        matches!(proposed(&fx), Some(Command::Vm(VmCommand::Release { cause: StopCause::StartFailed(_), .. })));
    assert!(released, "{fx:?}");
}

/// Its disk is full, or hangs. The owner's host may be dead, and this is the last copy.
#[test]
fn a_secondary_that_cannot_record_that_its_guest_runs_has_the_log_do_it_first() {
    let mut desk = taking_over();
    let asked = desk.hear(Event::CommitToRunFailed("the disk is full".into()));
    assert!(matches!(proposed(&asked), Some(Command::Vm(VmCommand::Leased { .. }))), "{asked:?}");
    assert!(!resumes(&asked) && !asked.contains(&Effect::Discard), "{asked:?}");
    let fx = desk.answer(&asked, owned(7));
    assert!(resumes(&fx), "{fx:?}");
}

/// It can be started elsewhere from the takeover on.
#[test]
fn a_secondary_that_has_taken_over_keeps_to_a_lease_before_it_has_said_so() {
    let mut desk = holding();
    // An older copy of the log than the one that decides.
    desk.seen.protection = Protection::None;
    desk.told();
    desk.hear(owner_lost(&desk));
    desk.hear(Event::Loaded);
    let fx = desk.wait(LIMITS.pair_fence_ms);
    desk.answer(&fx, owned(7));
    assert!(resumes(&desk.hear(Event::CommittedToRun)));
    assert!(desk.core.needs_lease());
}

/// Writes after its last epoch may take longer to undo than an attempt may last.
#[test]
fn a_guest_that_was_taken_over_waits_for_its_disks() {
    let mut desk = taking_over();
    assert!(resumes(&desk.hear(Event::CommittedToRun)));
    let why = || Event::NotResumed("no answer for 5000 ms".into());
    assert!(desk.hear(why()).is_empty(), "it is the only copy");
    assert!(desk.hear(Event::Keep).is_empty(), "the next daemon could not take the disks back");
    let fx = desk.wait(LIMITS.restart_ms);
    let fx = if resumes(&fx) { fx } else { desk.confirm(&fx, 2) };
    assert!(resumes(&fx), "{fx:?}");

    desk.now += 2 * LIMITS.take_over_ms;
    assert!(releases_because(&desk.hear(why()), &StopCause::QemuEnded("no answer for 5000 ms".into())));
}

/// Some of its nodes are older, and their owners keep nothing.
#[test]
fn in_a_cluster_that_records_no_takeovers_nothing_waits_for_a_record() {
    let mut desk = taking_over();
    (desk.seen.pair, desk.seen.home) = (None, ME.node);
    let fx = desk.decided(7, running(ME));
    assert!(resumes(&fx), "{fx:?}");
}

/// Its last word was on its way when its QEMU ended.
#[test]
fn a_takeover_that_is_accepted_late_is_in_vain() {
    let mut desk = holding();
    desk.hear(owner_lost(&desk));
    desk.hear(Event::Loaded);
    let asked = desk.wait(LIMITS.pair_fence_ms);
    assert!(takes_over(&asked));
    assert!(desk.hear(Event::MachineEnded("signal 9".into())).contains(&Effect::Discard));
    desk.hear(Event::Gone);
    assert!(gives_back(&desk.answer(&asked, owned(7))));
}

#[test]
fn the_next_daemon_of_a_secondary_gives_back_what_certainly_never_ran_and_nothing_else() {
    let next = |in_vain| {
        let mut desk = Desk::after_life(Remains { in_vain, ..Remains::default() });
        desk.seen.taken = Some(Taken { op: OP, from: OTHER, in_vain: false });
        let fx = desk.decided(7, running(ME_BEFORE));
        (desk, fx)
    };
    let claims = |fx: &Effects| matches!(proposed(fx), Some(Command::Vm(VmCommand::Claim { .. })));
    let (mut desk, fx) = next(Some(OP));
    assert!(gives_back(&fx), "{fx:?}");
    assert!(desk.answer(&fx, owned(7)).is_empty());
    assert!(desk.wait(LIMITS.take_over_ms - 1).is_empty(), "the owner has the time to go on");
    assert!(claims(&desk.wait(1)));

    // It may have run, and its disks may have been written to.
    for in_vain in [None, Some(NEXT_OP)] {
        let (_, fx) = next(in_vain);
        assert!(claims(&fx), "{fx:?}");
    }
}

#[test]
fn a_guest_that_cannot_be_saved_stays_paused_while_the_log_may_still_give_it_to_its_secondary() {
    let mut desk = protected();
    desk.hear(Event::Keep);
    desk.hear(Event::Leaving);
    desk.hear(Event::Stranded);
    desk.hear(Event::Paused);
    for _ in 0..3 {
        assert!(desk.hear(Event::NotKept("the disk is full".into())).is_empty(), "neither resumed nor given up");
        assert_eq!(desk.core.leave(), Leave::Wanted);
        assert_eq!(desk.core.deadline(), Some(desk.now + LIMITS.restart_ms));
        assert_eq!(desk.wait(LIMITS.restart_ms), [Effect::Keep { generation: Generation(6) }]);
    }
    desk.hear(Event::Kept);
    assert_eq!(desk.core.leave(), Leave::Done);
}
