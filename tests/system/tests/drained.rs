//! Hosts are emptied, restarted and taken back in, one after the other, and nobody outside notices.

use std::net::Ipv4Addr;

use pollux_system_tests::{
    World,
    cli::exit,
    faults::{Hold, Place},
    views::Vm,
    waiting::{SETTLE, until},
};
use serde_json::Value;

#[test]
#[ignore = "slow: deploy/test --all"]
fn three_hosts_are_upgraded_one_after_the_other_under_a_guest_that_goes_on() {
    let world = World::start(3);
    world.have_pools();
    world.make_volume("data", "64M", &["n1", "n2"]);
    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let boot = guest.boot();
    guest.works_on_disk(2048, 100);
    // Without a network card: what leaves the nodes is web's alone.
    let (kernel, initrd) = (world.image().kernel.to_string_lossy(), world.image().initrd.to_string_lossy());
    let calm =
        ["vm", "create", "mail", "--kernel", &kernel, "--initrd", &initrd, "--append", "console=ttyS0", "--wait"];
    let _: Vm = world.pollux("n1", &calm).json();
    let watch = world.watch(&guest);
    watch.is_under_way();

    let plan: Value = world.pollux("n3", &["node", "drain", "n1", "--dry-run"]).json();
    assert_eq!((&plan["fits"], plan["steps"].as_array().map(Vec::len)), (&Value::from(true), Some(2)), "{plan}");

    for node in ["n1", "n2", "n3"] {
        let via = if node == "n3" { "n1" } else { "n3" };
        let _ = world.pollux(via, &["node", "drain", node, "--reason", "a new version"]).code(0);
        until("nobody to be there", SETTLE, || world.has(node, 0));
        let refused = world.pollux(via, &["vm", "migrate", "mail", "--to", node]).code(exit::CONFLICT);
        assert!(refused.err.contains("is being emptied"), "{}", refused.err);
        world.stop(node);
        world.start_again(node);
        let shown: Value = world.pollux(via, &["node", "show", node]).json();
        assert_eq!(shown["drain"]["reason"], "a new version", "it stays empty until somebody says otherwise");
        let _ = world.pollux(via, &["node", "undrain", node]).code(0);
        world.in_sync(via, "data", &["n1", "n2"]);
    }

    assert_eq!(guest.boot(), boot);
    assert_eq!(world.vm("n1", "mail").runtime, "running");
    guest.checks_disk();
    watch.finish().nothing_lost(&boot);
}

/// The operation by which a node is being emptied, or was last.
fn drain_of(world: &World, node: &str) -> Value {
    let all: Vec<Value> = world.pollux("n3", &["op", "list"]).json();
    let its = |operation: &&Value| operation["kind"] == "drain" && operation["vm"] == node;
    all.iter().find(its).unwrap_or_else(|| panic!("nobody empties {node}: {all:?}")).clone()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_node_may_die_while_it_is_emptied() {
    let world = World::start(3);
    world.have_pools();
    world.make_volume("data", "64M", &["n1", "n2"]);
    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let boot = guest.boot();
    let _: Vm = world.pollux("n3", &["vm", "protect", "web", "restart"]).json();
    let hold = Hold::make(&world, "n1", Place::Round);
    let _ = world.pollux("n3", &["node", "drain", "n1", "--detach"]).code(0);
    hold.is_reached_soon();
    assert_eq!(drain_of(&world, "n1")["left"], Value::from(vec!["web"]));

    world.kill("n1");
    drop(hold);
    let now = world.runs_elsewhere("n3", "n1");
    assert_ne!(guest.boot(), boot, "its memory died with the host");
    until("the node to count as empty", SETTLE, || match drain_of(&world, "n1") {
        ended if ended["result"] == "succeeded" => Ok(()),
        other => Err(other.to_string()),
    });
    world.start_again("n1");
    world.in_sync("n3", "data", &["n1", "n2"]);
    assert_eq!(world.vm("n3", "web").on(), now);
    let shown: Value = world.pollux("n3", &["node", "show", "n1"]).json();
    assert!(shown["drain"].is_object(), "it stays empty until somebody says otherwise");
    world.has("n1", 0).expect("nothing is there");
}
