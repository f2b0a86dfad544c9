//! A guest that was moved is a machine like any other: it starts over, is reset and switches itself off, in the QEMU that it came to.

use pollux_system_tests::{
    World, census,
    cli::exit,
    client::Client,
    views::Vm,
    waiting::{SETTLE, until},
};

/// By a reset of the machine, without the kernel's doing anything before.
const RESET: &str = "RUN echo b > /proc/sysrq-trigger";

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_starts_over_and_switches_itself_off_after_every_kind_of_move() {
    let world = World::start(3);
    let (guest, _) = world.boot("n1");

    world.moves("n3", "n2");
    starts_over(&world, &guest, "n2", "REBOOT");
    // Back, standing still, to where it came from.
    world.moves_with("n3", "n1", &["--warm"]);
    starts_over(&world, &guest, "n1", RESET);

    world.moves("n3", "n2");
    guest.tell("POWEROFF");
    let vm = until("the guest to be off", SETTLE, || {
        let vm = world.vm("n3", "web");
        if vm.phase == "stopped" { Ok(vm) } else { Err(format!("{vm:?}")) }
    });
    assert_eq!(vm.stop_cause.as_deref(), Some("the guest switched itself off"));

    // Moved while it is off, started, and moved on.
    let _ = world.pollux("n1", &["vm", "migrate", "web", "--to", "n3"]).code(exit::OK);
    let _: Vm = world.pollux("n1", &["vm", "start", "web", "--wait"]).json();
    guest.boot();
    world.moves("n2", "n1");
    starts_over(&world, &guest, "n1", "REBOOT");
    world.settled("n2");
}

/// It is up again, and not because its VM was started anew.
fn starts_over(world: &World, guest: &Client, node: &str, how: &str) {
    let machine = || (census::qemus(&world.host(node)).expect("it can be seen"), world.vm(node, "web").generation);
    let (before, boot) = (machine(), guest.boot());
    guest.tell(how);
    until(&format!("the guest's next life on {node} after {how}"), SETTLE, || {
        let now = guest.boot();
        if now == boot { Err(now) } else { Ok(()) }
    });
    assert_eq!(machine(), before, "it is another machine after {how}");
}
