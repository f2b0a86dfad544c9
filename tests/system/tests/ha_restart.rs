//! Restart protection: a VM boots elsewhere when its host dies, and pauses while its host is isolated.

use pollux_system_tests::{SETTLE, TestCluster, Vm, wait_for, wait_true};

/// Blocks of its disk that a guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 500;

/// Enables restart protection for `web`.
fn protect(cluster: &TestCluster) -> Vm {
    let vm: Vm = cluster.run("n3", "vm protect web restart").json();
    assert!(!vm.at_risk || vm.fails_rehearsal, "the command has waited for the lease: {vm:?}");
    vm
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn ha_restart_keeps_flushed_writes() {
    let cluster = TestCluster::start(3);
    let (guest, mut boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    let mut owner = protect(&cluster).owner().to_owned();

    for _ in 0..2 {
        guest.start_disk_workload(BLOCKS, RATE);
        guest.wait_disk_progress(SETTLE);
        let flushed = guest.flush_disk();
        cluster.kill(&owner);
        let now = cluster.wait_running_elsewhere("n3", &owner);
        let after = guest.boot_id();
        assert_ne!(after, boot, "it is a fresh boot: its memory died with the host");
        assert!(guest.adopt_disk(BLOCKS) >= flushed, "what was flushed is on the disk that it has now");
        let outage_ms = cluster.wait_failover("n3", "restart", &owner);
        assert!(outage_ms >= 3_000, "{outage_ms} ms is below the failure detection timeout");

        cluster.start_node(&owner);
        cluster.wait_in_sync("n3", "data", &["n1", "n2"]);
        assert_eq!(cluster.vm("n3", "web").owner(), now, "it stays where it is");
        assert_eq!(guest.boot_id(), after);
        owner = now;
        boot = after;
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn network_outage_pauses_guest_without_reboot() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n2");
    protect(&cluster);
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    for node in cluster.nodes() {
        cluster.cut(node);
    }
    wait_true("the guest to be paused", || guest.is_unreachable());
    cluster.heal();

    assert_eq!(cluster.wait_running_on("n2").owner(), "n2");
    assert_eq!(guest.boot_id(), boot);
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
fn isolated_host_is_fenced_before_ha_restart() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n2");
    protect(&cluster);
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    cluster.cut("n2");
    let now = cluster.wait_running_elsewhere("n1", "n2");
    let after = guest.boot_id();
    assert_ne!(after, boot);
    cluster.heal();
    wait_for("the former owner to have nothing of it", SETTLE, || cluster.check_vm_count("n2", 0));

    assert_eq!(cluster.vm("n2", "web").owner(), now);
    assert_eq!(guest.boot_id(), after);
    monitor.finish().assert_one_owner();
}
