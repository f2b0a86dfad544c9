//! Hosts are upgraded one after the other, and the VMs go on.

use std::{env, net::Ipv4Addr, path::PathBuf};

use pollux_system_tests::{World, waiting::SETTLE};
use serde_json::Value;

/// The variable that names the directory in which `deploy/test --all` has the programs of the release before this one.
const PREVIOUS: &str = "POLLUX_PREVIOUS";

/// Three nodes.
fn of_the_last_release() -> World {
    let previous = env::var_os(PREVIOUS).unwrap_or_else(|| panic!("set {PREVIOUS}=$(tests/releases/build)"));
    World::start_of(&PathBuf::from(previous).join("pollux"), 3)
}

#[test]
#[ignore = "builds the release before this one first: deploy/test --all"]
fn nodes_of_two_successive_releases_are_one_cluster_and_a_vm_moves_between_them() {
    let world = of_the_last_release();
    let newer = World::newest();
    let (guest, boot) = world.boot("n1");
    let level = world.cluster("n1").level;

    for (node, aside) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1")] {
        if world.vm(node, "web").on() == node {
            world.moves(aside, aside);
        }
        world.stop(node);
        world.install(node, &newer);
        world.start_again(node);
        world.complete();
        // From the old to the new, and back where there still is an old one.
        world.moves(aside, node);
        world.moves(node, aside);
        assert_eq!(guest.boot(), boot, "with {node} upgraded");
        assert!(world.cluster(aside).level >= level);
    }
    world.healthy();
    world.settled("n2");
}

#[test]
#[ignore = "builds the release before this one first: deploy/test --all"]
fn nodes_of_two_successive_releases_are_in_lockstep_and_each_takes_over_from_the_other() {
    let world = of_the_last_release();
    world.have_pools();
    world.make_volume("data", "16M", &["n1", "n2"]);
    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let boot = guest.boot();
    guest.ask("FILL 8 random");
    guest.ask("DIRTY 8 2");
    guest.works_on_disk(1024, 50);
    assert_eq!(world.protects("n1"), ("n1".into(), "n2".into()));
    let watch = world.watch(&guest);
    watch.is_under_way();
    let is_pair = |owner: &str, second: &str| {
        // Asked for again, it is tried at once: the faults before cost pair after pair.
        let _ = world.pollux("n3", &["vm", "protect", "web", "lockstep", "--detach"]).code(0);
        assert_eq!(world.is_protected_by("n3", second), owner);
        world.copy_is_right("n3");
        assert_eq!(guest.boot(), boot);
    };
    let upgrade = |node| {
        world.install(node, &World::newest());
        world.restart_under_guests(node);
        world.complete();
    };

    upgrade("n2");
    is_pair("n1", "n2");
    // From its second death on, n2 returns with a remnant, of which n1 knows nothing.
    for (dies, owner, second) in [("n1", "n2", "n1"), ("n2", "n1", "n2"), ("n2", "n1", "n2")] {
        eprintln!("=== {dies} dies");
        world.restart(dies);
        is_pair(owner, second);
    }
    for (owner, second) in [("n2", "n1"), ("n1", "n2")] {
        eprintln!("=== a failover to {owner}");
        let _ = world.pollux("n2", &["vm", "failover", "web"]).code(0);
        is_pair(owner, second);
    }

    upgrade("n1");
    is_pair("n2", "n1");
    // If this version has a higher level, it rises under this pair, which then changes places without a copy.
    upgrade("n3");
    is_pair("n2", "n1");
    let moved: Value = world.pollux("n3", &["vm", "migrate", "web", "--to", "n1"]).json();
    assert_eq!(moved["report"]["wire_bytes"], 0, "{moved}");
    world.kill("n1");
    world.runs_on("n2");
    guest.disk_goes_on(SETTLE);
    guest.checks_disk();
    guest.check_memory();
    watch.finish().nothing_lost(&boot);
}
