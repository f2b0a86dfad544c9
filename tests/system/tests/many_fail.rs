//! A host falls silent for long: what looks like death may be sleep.

use std::{
    thread,
    time::{Duration, Instant},
};

use pollux_system_tests::{
    World,
    views::Vm,
    waiting::{SETTLE, until},
};

/// The time for which a host sleeps.
const SLEEP: Duration = Duration::from_secs(60);

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_host_that_slept_while_its_vm_was_started_elsewhere_says_nothing_more() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n2");
    let _: Vm = world.pollux("n1", &["vm", "protect", "web", "restart"]).json();

    let asleep = Instant::now();
    world.pause("n2");
    let _ = world.runs_elsewhere("n1", "n2");
    let after = guest.boot();
    assert_ne!(after, boot);
    // Long after everybody else has done without it.
    thread::sleep(SLEEP.saturating_sub(asleep.elapsed()));
    world.resume("n2");
    // What its daemon still writes into the TAP the kernel drops, so only who hears the guest can tell.
    until("it to have nothing of the VM", SETTLE, || {
        assert_eq!(guest.boot(), after, "the one that slept is heard");
        world.has("n2", 0)
    });
    assert_eq!(guest.boot(), after);
}
