//! A real guest cannot pose as another machine, wherever it runs (safety rule 40).

use pollux_failpoints::safeguard_switches::DisableableSafeguard::GuardBeforeGate;
use pollux_lab::CLIENT_ADDRESS;
use pollux_system_tests::{SETTLE, TestCluster, TestGuestClient, exit, wait_until};
use serde_json::Value;

/// An address that an admin has reserved.
const GATEWAY: &str = "10.78.0.99";
const INNER_MAC: &str = "02:00:00:00:00:50";

fn output(cluster: &TestCluster, host: &str, command: &str) -> String {
    let done = cluster.host(host).command(&command.split(' ').collect::<Vec<_>>()).output().expect("iproute2 is there");
    assert!(done.status.success(), "{host}# {command}: {done:?}");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

/// True if the lab's client has heard that the guest is the gateway.
fn is_client_fooled(cluster: &TestCluster) -> bool {
    output(cluster, "lan", &format!("ip neigh show {GATEWAY}")).contains("lladdr")
}

/// Waits until the guard on the guest's present host has found a frame, and returns the explanation.
fn wait_for_finding(cluster: &TestCluster) -> Value {
    let read = || cluster.run("n1", "vm show web").json::<Value>()["guard_drops"][0].clone();
    wait_until("the guard to find a frame", read, |finding| !finding.is_null())
}

/// Boots a guest on `n1` that keeps posing as the gateway, and migrates it to `n2`.
fn migrate_a_forger(cluster: &TestCluster) {
    let _ = cluster.run("n1", &format!("guard reserve br0 {GATEWAY}")).code(exit::OK);
    let (guest, _) = cluster.boot_vm("n1");
    guest.shell(&format!(
        "ip address add {GATEWAY}/32 dev eth0; \
         (while :; do busybox arping -c 1 -w 1 -I eth0 -s {GATEWAY} {CLIENT_ADDRESS} & sleep 0.2; done) \
         </dev/null >/dev/null 2>&1 &"
    ));
    wait_for_finding(cluster);
    assert!(!is_client_fooled(cluster));
    cluster.migrate("n1", "n2");
}

#[test]
fn a_forged_frame_leaves_no_host_until_its_remedy_is_run() {
    let cluster = TestCluster::start(2);
    migrate_a_forger(&cluster);
    let finding = wait_for_finding(&cluster);
    assert!(!is_client_fooled(&cluster));
    let why: Value = cluster.run("n1", "vm why web").json();
    assert!(why["troubles"].as_array().unwrap().iter().any(|trouble| trouble["todo"] == finding["todo"]), "{why}");

    let remedy = finding["todo"].as_str().and_then(|todo| todo.split('`').nth(1)?.strip_prefix("pollux "));
    let _ = cluster.run("n1", remedy.expect("it names a command")).code(exit::OK);
    wait_until("the address to be allowed", || is_client_fooled(&cluster), |is_fooled| *is_fooled);

    // A guard that only counts has seen what it would drop, so it is not turned on unawares.
    let _ = cluster.run("n1", &format!("vm nic set web br0 --guard count --deny ip={GATEWAY}")).code(exit::OK);
    let read = || cluster.run("n1", "guard show").json::<Value>()["drops"][0]["dropped"].clone();
    wait_until("the guard to count a frame", read, |dropped| *dropped == false);
    cluster.run("n1", "guard decide on").assert_refused(exit::CONFLICT, &["VM web"]);
    let _ = cluster.run("n1", "guard decide on --force").code(exit::OK);
    wait_until("the guard to drop a frame", read, |dropped| *dropped == true);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn with_a_late_guard_a_forged_frame_leaves_after_a_migration() {
    let cluster = TestCluster::start(2);
    let _wrapper = cluster.restart_with_variable("n2", "POLLUX_WITHOUT", GuardBeforeGate.name());
    migrate_a_forger(&cluster);
    wait_until("the client to be fooled", || is_client_fooled(&cluster), |is_fooled| *is_fooled);
}

/// Sends one frame from [`INNER_MAC`], which is silent from then on.
fn speak_once_as_container(guest: &TestGuestClient) {
    let script = format!(
        "own=$(cat /sys/class/net/eth0/address); ip link set eth0 address {INNER_MAC}; \
         busybox arping -D -c 1 -w 1 -I eth0 10.78.0.50; ip link set eth0 address $own"
    );
    assert_eq!(guest.run(&script, SETTLE).code, 0);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn addresses_behind_a_nic_are_announced_after_a_migration_and_a_failover() {
    let cluster = TestCluster::start(3);
    let (guest, _) = cluster.boot_vm("n1");
    let _ = cluster.run("n1", "vm nic set web br0 --allow any-mac").code(exit::OK);
    speak_once_as_container(&guest);
    let wait_until_learnt_on = |node: &str| {
        let is_on_tap = |table: &String| table.contains(&format!("{INNER_MAC} dev px"));
        wait_until("the address to be announced", || output(&cluster, node, "bridge fdb show br br0"), is_on_tap);
    };
    wait_until_learnt_on("n1");

    cluster.migrate("n1", "n2");
    wait_until_learnt_on("n2");

    let (_, secondary) = cluster.enable_lockstep("n1");
    cluster.kill_qemu("n2");
    cluster.wait_running_on(&secondary);
    wait_until_learnt_on(&secondary);
}
