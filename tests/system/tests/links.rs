//! With two links between the nodes, the failure of either costs nothing.

use std::net::TcpStream;

use pollux_lab::LabPort;
use pollux_system_tests::{SETTLE, TestCluster, assert_succeeds, exit, wait_true, wait_until};
use serde_json::Value;

/// The bytes that a node has sent on an interface.
fn sent_bytes(cluster: &TestCluster, node: &str, interface: &str) -> u64 {
    let output = cluster
        .host(node)
        .command(&["cat", &format!("/sys/class/net/{interface}/statistics/tx_bytes")])
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap().trim().parse().unwrap()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn lockstep_and_disk_writes_continue_when_either_link_fails() {
    let cluster = TestCluster::start_with_two_links(3);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    guest.start_disk_workload(2048, 200);
    cluster.enable_lockstep("n1");
    let [main, second] = ["cluster0", "storage0"].map(|interface| sent_bytes(&cluster, "n1", interface));
    assert!(second > 5 * main, "the memory went over the second link: {second} bytes, and {main} over the first");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();
    let status = || -> Value { cluster.run("n3", "cluster status").json() };
    let events = || -> Value { cluster.run("n3", "events").json() };
    let before = (status()["term"].clone(), events());

    for port in [LabPort::Link1, LabPort::Link0] {
        cluster.lab().set_plugged("n1", port, false).unwrap();
        let is_reported = |status: &Value| {
            status["problems"][0]["code"] == "link_down" && status["problems"][0]["subjects"]["nodes"][0] == "n1"
        };
        wait_until("the problem", status, is_reported);
        guest.wait_disk_progress(SETTLE);
        cluster.heal();
        cluster.wait_healthy();
    }
    // Sessions outlive their link.
    let _ = cluster.run("n3", "node link remove n2 1").code(exit::OK);
    guest.wait_disk_progress(SETTLE);
    let term = status()["term"].clone();
    let mut after = events();
    after["events"].as_array_mut().unwrap().pop();
    assert_eq!((term, &after["events"]), (before.0, &before.1["events"]), "no election, lost pair or resync");
    cluster
        .run("n3", "node link add n2 10.79.0.99")
        .assert_refused(exit::USAGE, &["n2 cannot listen on 10.79.0.99:7700"]);

    // Negative control: without a second link, the same failure isolates the secondary.
    cluster.lab().set_plugged("n2", LabPort::Link0, false).unwrap();
    cluster.wait_vm("n1", "the pair to end", |vm| vm.secondary.is_none());
    guest.check_disk();
    monitor.finish().assert_nothing_lost(&boot);
}

/// systemd-networkd removes the address of an interface without a carrier.
#[test]
#[ignore = "slow: deploy/test --all"]
fn daemon_restarts_while_link_0_has_no_address() {
    let cluster = TestCluster::start_with_two_links(3);
    let (guest, boot) = cluster.boot_vm("n3");
    let ip = |verb| {
        assert_succeeds(&mut cluster.host("n3").command(&["ip", "address", verb, "10.77.0.3/24", "dev", "cluster0"]))
    };
    cluster.host("n3").set_daemon_args(&["--metrics", "10.77.0.3:9700"]).unwrap();
    cluster.lab().set_plugged("n3", LabPort::Link0, false).unwrap();
    ip("delete");

    cluster.restart_keeping_guests("n3");
    assert_eq!(guest.boot_id(), boot);
    let status = || -> Value { cluster.run("n1", "cluster status").json() };
    wait_until("the failed link to be reported", status, |status| status["problems"][0]["code"] == "link_down");

    // The address returns, and is used without another restart.
    ip("add");
    cluster.heal();
    cluster.wait_healthy();
    cluster.lab().set_plugged("n3", LabPort::Link1, false).unwrap();
    cluster.migrate("n3", "n1");
    assert_eq!(guest.boot_id(), boot);
    let scraped = cluster.host("n1").in_netns(|| TcpStream::connect("10.77.0.3:9700")).unwrap();
    scraped.expect("the metrics port is open");
}

/// Counts the datagrams that reach n2 from n1's copy ports, and passes them to `verdict`.
fn filter_copy_ports(cluster: &TestCluster, verdict: &str) {
    let rules = format!(
        "add table inet test; add counter inet test copies; \
         add chain inet test input {{ type filter hook input priority 0; }}; \
         add rule inet test input udp dport 7700 udp sport != 7700 counter name copies {verdict}"
    );
    assert_succeeds(&mut cluster.host("n2").command(&["nft", &rules]));
}

fn copy_port_bytes(cluster: &TestCluster) -> u64 {
    let output = cluster.host("n2").exec(&["nft", "--json", "list", "counter", "inet", "test", "copies"]).unwrap();
    let listed: Value = serde_json::from_str(&output.stdout).unwrap();
    listed["nftables"][1]["counter"]["bytes"].as_u64().unwrap()
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn migration_from_copy_ports_outlives_its_link() {
    let cluster = TestCluster::start_with_two_links(3);
    let (guest, boot) = cluster.boot_vm("n1");
    guest.request("FILL 48 random");
    filter_copy_ports(&cluster, "accept");

    let migration = cluster.start_migration("n3", "n2", &["--bandwidth", "10MB"]);
    wait_true("pages from the copy ports", || copy_port_bytes(&cluster) > 8 << 20);
    let before = sent_bytes(&cluster, "n1", "cluster0");
    cluster.lab().set_plugged("n1", LabPort::Link1, false).unwrap();

    let _ = migration.wait(SETTLE).code(exit::OK);
    assert!(sent_bytes(&cluster, "n1", "cluster0") - before > 16 << 20, "the rest took the other link");
    assert_eq!(guest.boot_id(), boot);
    guest.check_memory();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn copies_pass_a_firewall_that_admits_only_the_ports_of_nodes() {
    let cluster = TestCluster::start(2);
    let (guest, boot) = cluster.boot_vm("n1");
    filter_copy_ports(&cluster, "drop");

    cluster.migrate("n1", "n2");

    assert!(copy_port_bytes(&cluster) > 0, "the firewall dropped something");
    assert_eq!(guest.boot_id(), boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn migration_that_a_firewall_cuts_can_be_repeated() {
    let cluster = TestCluster::start(2);
    let (guest, boot) = cluster.boot_vm("n1");
    filter_copy_ports(&cluster, "accept");
    let migration = cluster.start_migration("n1", "n2", &["--bandwidth", "10MB"]);
    wait_true("pages from the copy ports", || copy_port_bytes(&cluster) > 8 << 20);

    assert_succeeds(&mut cluster.host("n2").command(&["nft", "flush chain inet test input"]));
    filter_copy_ports(&cluster, "drop");

    let _ = migration.wait(SETTLE).code(exit::FAILED);
    assert_eq!(cluster.wait_settled("n1").owner(), "n1");
    cluster.migrate("n1", "n2");
    assert_eq!(guest.boot_id(), boot);
}
