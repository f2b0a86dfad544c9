//! Bridges as people have them: a guest that moves is heard at once, or the move is refused with the reason.

use std::time::Duration;

use pollux_system_tests::{
    World,
    cli::exit,
    views::Why,
    waiting::{SETTLE, until},
};
use serde_json::Value;

/// Twice this time the bridge keeps a new port back: the shortest that the protocol has.
const FORWARD_DELAY: Duration = Duration::from_secs(2);

fn run(world: &World, node: &str, words: &str) -> String {
    let words: Vec<&str> = words.split(' ').collect();
    let done = world.host(node).command(&words).output().expect("iproute2 is there");
    assert!(done.status.success(), "{node}# {words:?}: {done:?}");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_that_moves_can_be_reached_or_stays() {
    let world = World::start(3);
    run(&world, "n3", "ip link set lan0 down");
    run(&world, "n2", "ip link set br0 type bridge forward_delay 200 stp_state 1 mcast_snooping 1 mcast_querier 1");
    let (guest, boot) = world.boot("n1");

    // A bridge without a way out.
    for more in [&[][..], &["--dry-run"]] {
        let words = [&["vm", "migrate", "web", "--to", "n3"], more].concat();
        world.pollux("n1", &words).refused(exit::CONFLICT, &["n3"]);
    }
    let why: Why = world.pollux("n2", &["vm", "why", "web"]).json();
    let told = why.nodes.iter().find(|node| node.node == "n3").and_then(|node| node.obstacles.first());
    assert!(told.is_some_and(|it| it.about == "network" && it.what.contains("lan0")), "{why:?}");
    assert!(world.operations("n1").is_empty(), "nothing was started");

    // One that keeps new ports back. The move waits, and the guest is heard from its first moment there.
    until("n2's own port to be let pass", SETTLE, || {
        let ports = run(&world, "n2", "bridge link show dev lan0");
        if ports.contains("state forwarding") { Ok(()) } else { Err(ports) }
    });
    let told: Value = world.pollux("n1", &["vm", "migrate", "web", "--to", "n2", "--dry-run"]).json();
    assert!(told["targets"][0]["notes"][0]["what"].as_str().is_some_and(|what| what.contains("4 s")), "{told}");
    let watch = world.watch(&guest);
    watch.is_under_way();
    let _: Value = world.begin_move("n1", "n2", &[]).ends(SETTLE).json();
    let seen = watch.finish();
    seen.nothing_lost(&boot);
    let silent = Duration::from_secs_f64(seen.ledger.longest_stall_ms / 1000.0);
    assert!(silent < FORWARD_DELAY, "it was silent for {silent:?}, for its port was kept back");

    // Nobody could ask for its IPv6 address if the bridge did not know that it wants to be asked.
    until("the bridge to know the guest's groups", FORWARD_DELAY, || {
        let groups = run(&world, "n2", "bridge mdb show dev br0");
        if groups.lines().any(|line| line.contains(" px") && line.contains("ff02::1:ff")) {
            Ok(())
        } else {
            Err(groups)
        }
    });

    run(&world, "n3", "ip link set lan0 up");
    world.moves("n1", "n3");
    assert_eq!(guest.boot(), boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_host_whose_firewall_drops_bridged_traffic_gets_no_vm() {
    let world = World::start(3);
    let has_br_netfilter = std::path::Path::new("/proc/sys/net/bridge").exists();
    assert!(has_br_netfilter, "this test needs `modprobe br_netfilter`");
    run(
        &world,
        "n2",
        "nft add table ip filter ; add chain ip filter FORWARD { type filter hook forward priority 0 ; policy drop ; }",
    );
    let checked = world.command("n2", &["node", "check"]).output().unwrap();
    assert!(String::from_utf8_lossy(&checked.stdout).contains("br_netfilter"), "{checked:?}");
    let kernel = world.image().kernel.to_string_lossy();
    let new: Value =
        world.pollux("n2", &["vm", "create", "new", "--kernel", &kernel, "--nic", "br0", "--no-start"]).json();
    assert_ne!(new["home"], "n2");

    let _guest = world.boot("n1");
    world
        .pollux("n1", &["vm", "migrate", "web", "--to", "n2"])
        .refused(exit::CONFLICT, &["iptables -I FORWARD -i br0"]);
    let _: Value = world.pollux("n1", &["vm", "protect", "web", "restart"]).json();
    world.kill("n1");
    assert_eq!(world.runs_elsewhere("n3", "n1"), "n3");
}
