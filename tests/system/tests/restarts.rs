//! VMs that are started elsewhere when their host dies, and stand still while it reaches nobody.

use std::net::Ipv4Addr;

use pollux_system_tests::{
    World,
    views::Vm,
    waiting::{SETTLE, until},
};

/// Blocks of its disk that a guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 500;

/// Has `web` started elsewhere when its host dies.
fn protect(world: &World) -> Vm {
    let vm: Vm = world.pollux("n3", &["vm", "protect", "web", "restart"]).json();
    assert!(!vm.at_risk, "the command has waited for it: {vm:?}");
    vm
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_whose_host_dies_is_started_elsewhere_with_all_that_it_flushed() {
    let world = World::start(3);
    world.have_pools();
    world.make_volume("data", "64M", &["n1", "n2"]);
    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let mut boot = guest.boot();
    let mut owner = protect(&world).on().to_owned();

    for _ in 0..2 {
        guest.works_on_disk(BLOCKS, RATE);
        guest.disk_goes_on(SETTLE);
        let flushed = guest.flushes_disk();
        world.kill(&owner);
        let now = world.runs_elsewhere("n3", &owner);
        let after = guest.boot();
        assert_ne!(after, boot, "it is a fresh boot: its memory died with the host");
        assert!(guest.adopts_disk(BLOCKS) >= flushed, "what was flushed is on the disk that it has now");
        let outage_ms = world.outlived("n3", "restart", &owner);
        assert!(outage_ms >= 3_000, "{outage_ms} ms, and no host counts as down sooner");

        world.start_again(&owner);
        world.in_sync("n3", "data", &["n1", "n2"]);
        assert_eq!(world.vm("n3", "web").on(), now, "it stays where it is");
        assert_eq!(guest.boot(), after);
        (owner, boot) = (now, after);
    }
}

#[test]
fn a_network_that_fails_for_a_while_costs_a_pause_and_no_reboot() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n2");
    protect(&world);
    let watch = world.watch(&guest);
    watch.is_under_way();

    for node in world.nodes() {
        world.cut(node);
    }
    until("the guest to stand still", SETTLE, || if guest.is_silent() { Ok(()) } else { Err("it answers".to_owned()) });
    world.heal();

    assert_eq!(world.runs_on("n2").on(), "n2");
    assert_eq!(guest.boot(), boot);
    watch.finish().nothing_lost(&boot);
}

#[test]
fn a_host_that_reaches_nobody_is_silent_before_its_vm_is_started_elsewhere() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n2");
    protect(&world);
    let watch = world.watch(&guest);
    watch.is_under_way();

    world.cut("n2");
    let now = world.runs_elsewhere("n1", "n2");
    let after = guest.boot();
    assert_ne!(after, boot);
    world.heal();
    until("the former owner to have nothing of it", SETTLE, || world.has("n2", 0));

    assert_eq!(world.vm("n2", "web").on(), now);
    assert_eq!(guest.boot(), after);
    watch.finish().one_owner();
}
