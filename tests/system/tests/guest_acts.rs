//! A guest that does something of its own in the middle of its own move: it switches itself off, starts over, or crashes.

use pollux_system_tests::{
    World,
    faults::{Hold, Place},
    views::{Operation, OperationResult, Vm},
    waiting::{SETTLE, until},
};

/// Moves `web`, has it do something while it is copied, and lets the move go on when `act`, which is given the operation, returns.
fn in_the_middle_of_a_move(world: &World, to: &str, act: impl FnOnce(&str)) -> Operation {
    let hold = Hold::make(world, world.vm("n3", "web").on(), Place::Round);
    let begun = world.begin_detached("n3", to);
    hold.is_reached(world, "n3", &begun);
    act(&begun);
    drop(hold);
    world.ended("n3", &begun)
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_may_switch_itself_off_start_over_or_crash_while_it_is_copied() {
    let world = World::start(3);
    let (guest, _) = world.boot("n1");

    let ended = in_the_middle_of_a_move(&world, "n2", |begun| {
        guest.tell("POWEROFF");
        let _ = world.ended("n3", begun);
    });
    assert_eq!(ended.result, Some(OperationResult::Failed), "{ended:?}");
    let reason = ended.reason.as_deref().unwrap_or_default();
    assert!(reason.contains("switched itself off"), "{reason}");
    let vm = world.settled("n3");
    assert_eq!((vm.phase.as_str(), vm.desired.as_str()), ("stopped", "stopped"));
    assert!(guest.is_silent());

    // It can be started and moved as if nothing had been. One that starts over arrives in its new life.
    let _: Vm = world.pollux("n1", &["vm", "start", "web", "--wait"]).json();
    let boot = guest.boot();
    let mut after = boot.clone();
    let ended = in_the_middle_of_a_move(&world, "n2", |_| {
        guest.tell("REBOOT");
        after = until("the guest's next life", SETTLE, || {
            let now = guest.boot();
            if now == boot { Err(now) } else { Ok(now) }
        });
    });
    assert_eq!(ended.result, Some(OperationResult::Succeeded), "{ended:?}");
    assert_eq!(world.settled("n3").on(), "n2");
    assert_eq!(guest.boot(), after, "what the firmware and the kernel wrote anew was moved, too");
    guest.ask("FILL 24 random");
    guest.check_memory();

    // One that crashes ends the move or is moved as it is, and is in one place.
    let ended = in_the_middle_of_a_move(&world, "n1", |_| {
        guest.tell("PANIC");
        until("the crashed guest to fall silent", SETTLE, || {
            if guest.is_silent() { Ok(()) } else { Err("it answers".into()) }
        });
    });
    assert!(ended.result == Some(OperationResult::Succeeded) || ended.reason.is_some(), "{ended:?}");
    let _: Vm = world.pollux("n3", &["vm", "stop", "web", "--force"]).json();
    let _: Vm = world.pollux("n3", &["vm", "start", "web", "--wait"]).json();
    guest.boot();
    world.settled("n3");
}
