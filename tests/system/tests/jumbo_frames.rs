//! Jumbo frames pass unfragmented before and after a migration, and the VM is kept off nodes whose bridges would drop
//! them.

use std::{net::UdpSocket, time::Duration};

use pollux_lab::CLIENT_ADDRESS;
use pollux_system_tests::{
    ADDRESS, SETTLE, TestCluster, TestGuestClient, Vm, assert_succeeds, cli_json::Why, exit, wait_for,
};

/// Port on which the guest throws everything away.
const DISCARD_PORT: u16 = 7002;
/// Size of one write, in bytes: several frames of Ethernet's own size, and one of this VM's.
const LARGE: usize = 8_000;
/// Number of writes.
const WRITES: u64 = 20;
/// Longest wait for one of many datagrams under way.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "slow: deploy/test --all"]
fn jumbo_frames_survive_migration_and_restrict_placement() {
    let cluster = TestCluster::start(3);
    set_bridge_mtu(&cluster, "n3", "1500");

    // Refused before anything is created.
    let kernel = cluster.image().kernel.to_string_lossy().into_owned();
    let args = ["vm", "create", "web", "--node", "n3", "--kernel", &kernel, "--nic", "br0", "--mtu", "9000"];
    cluster.pollux("n1", &args).assert_refused(exit::CONFLICT, &["web", "n3", "br0", "1500", "9000"]);
    let vms: Vec<Vm> = cluster.run("n1", "vm list").json();
    assert!(vms.is_empty(), "{vms:?}");

    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--mtu", "9000"]);
    let boot = guest.boot_id();
    check_jumbo_frames(&cluster, &guest);

    // The dry run, the migration and `vm why` all report the blocker.
    cluster.run("n1", "vm migrate web --to n3 --dry-run").assert_refused(exit::CONFLICT, &["n3"]);
    cluster.run("n1", "vm migrate web --to n3").assert_refused(exit::CONFLICT, &["br0", "1500", "9000"]);
    let why: Why = cluster.run("n2", "vm why web").json();
    let blockers: Vec<_> =
        why.nodes.iter().map(|node| (node.fits, node.obstacles.first().map(|obstacle| &*obstacle.about))).collect();
    assert_eq!(blockers, [(true, None), (true, None), (false, Some("mtu"))], "{:?}", why.nodes);
    assert!(cluster.operations("n1").is_empty(), "nothing was started");

    cluster.migrate("n3", "n2");
    check_jumbo_frames(&cluster, &guest);

    // Raising the bridge's MTU needs no restart.
    set_bridge_mtu(&cluster, "n3", "9000");
    cluster.migrate("n1", "n3");
    check_jumbo_frames(&cluster, &guest);
    assert_eq!(guest.boot_id(), boot);
}

fn set_bridge_mtu(cluster: &TestCluster, node: &str, mtu: &str) {
    assert_succeeds(&mut cluster.host(node).command(&["ip", "link", "set", "br0", "mtu", mtu]));
}

/// Checks with the guest's NIC counters that datagrams pass unfragmented in both directions.
fn check_jumbo_frames(cluster: &TestCluster, guest: &TestGuestClient) {
    let lan = cluster.host("lan");
    let bytes = WRITES * LARGE as u64;
    let sink = lan.in_netns(|| UdpSocket::bind((CLIENT_ADDRESS, 0))).expect("the client namespace exists");
    let sink = sink.expect("a free port");
    sink.set_read_timeout(Some(RECEIVE_TIMEOUT)).expect("it takes a timeout");

    let before = nic_counters(guest);
    for _ in 0..WRITES {
        sink.send_to(&[0x5a; LARGE], (ADDRESS, DISCARD_PORT)).expect("it is sent");
    }
    wait_for("the guest to receive large frames", SETTLE, || {
        let [frames, received, ..] = difference(nic_counters(guest), before);
        // Fragmentation would need six times as many frames. The query itself adds a few.
        let is_unfragmented = received >= bytes && frames < 3 * WRITES;
        if is_unfragmented { Ok(()) } else { Err(format!("{received} bytes in {frames} frames")) }
    });

    let before = nic_counters(guest);
    let to = sink.local_addr().expect("it is bound");
    guest.request(&format!("FLOOD udp {to} {LARGE} 1"));
    let mut datagram = vec![0; LARGE * 2];
    assert_eq!(sink.recv(&mut datagram).expect("what the guest sends arrives"), LARGE);
    let [_, _, frames, sent] = difference(nic_counters(guest), before);
    assert!(sent / frames > LARGE as u64 / 2, "{sent} bytes in {frames} frames");
}

/// Frames and bytes received, frames and bytes sent.
fn nic_counters(guest: &TestGuestClient) -> [u64; 4] {
    let reply = guest.request("NET");
    let figures: Vec<u64> = reply.split_whitespace().skip(1).filter_map(|figure| figure.parse().ok()).collect();
    figures.try_into().unwrap_or_else(|figures| panic!("{reply}: {figures:?}"))
}

fn difference(now: [u64; 4], before: [u64; 4]) -> [u64; 4] {
    std::array::from_fn(|at| now[at] - before[at])
}
