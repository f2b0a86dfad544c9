//! Real-world bridge setups: a migrated guest is reachable immediately, or the migration is refused with a reason.

use std::time::Duration;

use pollux_system_tests::{ADDRESS, SETTLE, TestCluster, cli_json::Why, exit, wait_for, wait_until};
use serde_json::Value;

/// The minimum STP forward delay. A new port is blocked for twice this long.
const FORWARD_DELAY: Duration = Duration::from_secs(2);

fn run(cluster: &TestCluster, node: &str, args: &str) -> String {
    let args: Vec<&str> = args.split(' ').collect();
    let done = cluster.host(node).command(&args).output().expect("iproute2 is there");
    assert!(done.status.success(), "{node}# {args:?}: {done:?}");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn migrated_guest_is_reachable_or_migration_is_refused() {
    let cluster = TestCluster::start(3);
    run(&cluster, "n3", "ip link set lan0 down");
    run(&cluster, "n2", "ip link set br0 type bridge forward_delay 200 stp_state 1 mcast_snooping 1 mcast_querier 1");
    let (guest, boot) = cluster.boot_vm("n1");

    // A bridge whose uplink is down.
    for more in [&[][..], &["--dry-run"]] {
        let args = [&["vm", "migrate", "web", "--to", "n3"], more].concat();
        cluster.pollux("n1", &args).assert_refused(exit::CONFLICT, &["n3"]);
    }
    let why: Why = cluster.run("n2", "vm why web").json();
    let reported = why.nodes.iter().find(|node| node.node == "n3").and_then(|node| node.obstacles.first());
    assert!(reported.is_some_and(|obstacle| obstacle.about == "network" && obstacle.what.contains("lan0")), "{why:?}");
    assert!(cluster.operations("n1").is_empty(), "nothing was started");

    // A bridge with STP. The migration waits for the port, so the guest is reachable on arrival.
    let ports = || run(&cluster, "n2", "bridge link show dev lan0");
    wait_until("n2's uplink to be forwarding", ports, |ports| ports.contains("state forwarding"));
    let reported: Value = cluster.run("n1", "vm migrate web --to n2 --dry-run").json();
    assert!(reported["targets"][0]["notes"][0]["what"].as_str().is_some_and(|what| what.contains("4 s")), "{reported}");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();
    let _: Value = cluster.start_migration("n1", "n2", &[]).wait(SETTLE).json();
    let seen = monitor.finish();
    seen.assert_nothing_lost(&boot);
    let stall = Duration::from_secs_f64(seen.ledger.longest_stall_ms / 1000.0);
    assert!(stall < FORWARD_DELAY, "it was unreachable for {stall:?} because its port was blocked");

    // IPv6 neighbour discovery needs the bridge to know the guest's multicast groups.
    wait_for("the bridge to know the guest's groups", FORWARD_DELAY, || {
        let groups = run(&cluster, "n2", "bridge mdb show dev br0");
        let is_known = groups.lines().any(|line| line.contains(" px") && line.contains("ff02::1:ff"));
        if is_known { Ok(()) } else { Err(groups) }
    });

    run(&cluster, "n3", "ip link set lan0 up");
    cluster.migrate("n1", "n3");
    assert_eq!(guest.boot_id(), boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_host_whose_firewall_drops_bridged_traffic_gets_no_vm() {
    let cluster = TestCluster::start(3);
    let has_br_netfilter = std::path::Path::new("/proc/sys/net/bridge").exists();
    assert!(has_br_netfilter, "this test needs `modprobe br_netfilter`");
    let chain = "add chain ip filter FORWARD { type filter hook forward priority 0 ; policy drop ; }";
    run(&cluster, "n2", &format!("nft add table ip filter ; {chain}"));
    let checked = cluster.command("n2", &["node", "check"]).output().unwrap();
    assert!(String::from_utf8_lossy(&checked.stdout).contains("br_netfilter"), "{checked:?}");
    let kernel = cluster.image().kernel.to_string_lossy();
    let new: Value =
        cluster.pollux("n2", &["vm", "create", "new", "--kernel", &kernel, "--nic", "br0", "--no-start"]).json();
    assert_ne!(new["home"], "n2");

    let _guest = cluster.boot_vm("n1");
    cluster.run("n1", "vm migrate web --to n2").assert_refused(exit::CONFLICT, &["iptables -I FORWARD -i br0"]);
    let _: Value = cluster.run("n1", "vm protect web restart").json();
    cluster.kill("n1");
    assert_eq!(cluster.wait_running_elsewhere("n3", "n1"), "n3");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_behind_stp_is_reported_until_stp_is_disabled() {
    let cluster = TestCluster::start(1);
    run(&cluster, "n1", "ip link set br0 type bridge forward_delay 3000 stp_state 1");
    let guest = cluster.create_vm("web", "n1", ADDRESS, &[]);
    cluster.wait_vm("n1", "the blocked port to be reported", |vm| vm.cut_off.is_some());

    // As in docs/hosts.md. The port of the next start is not blocked at all.
    run(&cluster, "n1", "ip link set br0 type bridge stp_state 0");
    let _: Value = cluster.run("n1", "vm stop web --force").json();
    cluster.wait_settled("n1");
    let _: Value = cluster.run("n1", "vm start web").json();
    assert_eq!(cluster.wait_settled("n1").cut_off, None);
    guest.boot_id();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn full_bridge_refuses_a_migration_before_it_begins() {
    let cluster = TestCluster::start(2);
    let (guest, boot) = cluster.boot_vm("n1");
    // The kernel decides when the bridge is full.
    let fill =
        "for n in $(seq 1030); do echo tuntap add fill$n mode tap; echo link set fill$n master br0; done | ip -batch -";
    let filled = cluster.host("n2").command(&["sh", "-c", fill]).output().unwrap();
    assert!(!filled.status.success(), "{filled:?}");

    cluster.run("n1", "vm migrate web --to n2").assert_refused(exit::CONFLICT, &["n2", "br0 has no port", "1023"]);
    assert!(cluster.operations("n1").is_empty(), "nothing was started");

    run(&cluster, "n2", "ip link set fill1 nomaster");
    cluster.migrate("n1", "n2");
    assert_eq!(guest.boot_id(), boot);
}
