//! When a host's network is reconfigured, NICs reconnect automatically. The problem is reported until they do.

use pollux_system_tests::{Problem, SETTLE, TestCluster, Vm, assert_succeeds, node_resource_counts, wait_for};

#[test]
#[ignore = "slow: deploy/test --all"]
fn nic_reconnects_after_losing_tap_or_bridge() {
    let cluster = TestCluster::start(1);
    let (guest, boot) = cluster.boot_vm("n1");
    let tap =
        node_resource_counts::taps(&cluster.host("n1")).expect("they can be seen").pop().expect("the guest has one");

    ip(&cluster, &["link", "delete", &tap]);
    assert_eq!(guest.boot_id(), boot, "the same guest is reachable again");

    // The bridge disappears for a while, as when it is recreated.
    ip(&cluster, &["link", "set", "br0", "down"]);
    ip(&cluster, &["link", "set", "br0", "name", "aside"]);
    ip(&cluster, &["link", "set", &tap, "nomaster"]);
    let names = |why: &str| why.contains("br0") && why.contains("not on this host");
    wait_for("the problem to be reported", SETTLE, || {
        let vm: Vm = cluster.vm("n1", "web");
        let problems: Vec<Problem> = cluster.status("n1").problems;
        let reported = vm.cut_off.as_deref().is_some_and(names) && problems.iter().any(|problem| names(&problem.what));
        if reported && vm.runtime == "running" { Ok(()) } else { Err(format!("{vm:?} {problems:?}")) }
    });
    ip(&cluster, &["link", "set", "aside", "name", "br0"]);
    ip(&cluster, &["link", "set", "br0", "up"]);
    assert_eq!(guest.boot_id(), boot);
    wait_for("the problem to clear", SETTLE, || cluster.vm("n1", "web").cut_off.map_or(Ok(()), Err));
}

fn ip(cluster: &TestCluster, args: &[&str]) {
    assert_succeeds(&mut cluster.host("n1").command(&[&["ip"], args].concat()));
}
