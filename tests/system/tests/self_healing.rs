//! VMs regain their redundancy, and leave hosts that cannot serve them, without an operator (safety rules 29 and 30).

use pollux_failpoints::safeguard_switches::DisableableSafeguard::PoolFailureCount;
use pollux_lab::LabPort;
use pollux_system_tests::{
    ADDRESS, FillableTestPool, SETTLE, SMALL_POOL, TestCluster, TestGuestClient, Vm, exit, wait_for, wait_until,
};

#[test]
#[ignore = "slow: deploy/test --all"]
fn protected_vm_leaves_a_host_without_uplink() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    guest.start_disk_workload(2048, 100);
    cluster.enable_lockstep("n1");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();
    let unplug = |node| cluster.lab().set_plugged(node, LabPort::Uplink, false).unwrap();

    unplug("n1");
    cluster.wait_running_on("n2");
    assert_eq!(guest.boot_id(), boot);

    // The last host with an uplink has no replica, so one follows the VM.
    let _: Vm = cluster.run("n3", "vm protect web restart").json();
    let _ = cluster.run("n3", "cluster set --rebuild-after 10s").code(exit::OK);
    unplug("n2");
    cluster.wait_running_on("n3");
    cluster.wait_in_sync("n3", "data", &["n1", "n3"]);
    assert_eq!(guest.boot_id(), boot);
    guest.check_disk();
    monitor.finish().assert_nothing_lost(&boot);

    unplug("n3");
    cluster.wait_vm("n1", "the VM to be reported", |vm| vm.cut_off.is_some());
    wait_for("the explanation", SETTLE, || {
        let why = cluster.run("n1", "vm why web").out;
        if why.contains("no other host would be better") { Ok(()) } else { Err(why) }
    });
    assert_eq!(cluster.vm("n1", "web").owner(), "n3");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn vm_survives_a_second_failure_after_the_rebuild() {
    let cluster = TestCluster::start(5);
    let (guest, mut boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    let _ = cluster.run("n5", "cluster set --rebuild-after 10s").code(exit::OK);
    let _: Vm = cluster.run("n5", "vm protect web restart").json();
    guest.start_disk_workload(2048, 100);

    for (dead, replicas) in [("n1", ["n2", "n3"]), ("n2", ["n3", "n4"])] {
        guest.wait_disk_progress(SETTLE);
        let flushed = guest.flush_disk();
        cluster.kill(dead);
        boot = guest.wait_reboot(&boot, SETTLE);
        assert!(guest.adopt_disk(2048) >= flushed);
        guest.start_disk_workload(2048, 100);
        cluster.wait_in_sync("n5", "data", &replicas);
    }
    guest.check_disk();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn protected_vm_leaves_a_host_whose_log_disk_hangs() {
    let cluster = TestCluster::start(3);
    let log = cluster.small_log("n1", 64 << 20);
    cluster.wait_healthy();
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    let _: Vm = cluster.run("n3", "vm protect web restart").json();
    let hanging = log.freeze();
    let _ = cluster.run("n3", "cluster set --rebuild-after 10s");
    cluster.wait_running_on("n2");
    assert_eq!(guest.boot_id(), boot);
    drop(hanging);
    cluster.wait_healthy();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn vm_follows_its_data_when_its_pool_is_lost() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    let _: Vm = cluster.run("n3", "vm protect web restart").json();
    let _ = cluster.run("n3", "cluster set --rebuild-after 10s").code(exit::OK);
    guest.start_disk_workload(2048, 100);

    std::fs::remove_dir_all(cluster.pool_dir("n1")).unwrap();
    cluster.wait_in_sync("n3", "data", &["n2", "n3"]);
    let _ = cluster.wait_running_elsewhere("n3", "n1");
    assert_eq!(guest.boot_id(), boot);
    guest.check_disk();
}

fn ip(cluster: &TestCluster, node: &str, words: &str) {
    let done = cluster.host(node).exec(&Vec::from_iter(["ip"].into_iter().chain(words.split(' ')))).unwrap();
    assert_eq!(done.code, Some(0), "{done:?}");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn host_that_boots_without_its_uplink_gets_no_protected_vm() {
    let cluster = TestCluster::start(4);
    let (guest, boot) = cluster.boot_vm("n1");
    let _: Vm = cluster.run("n1", "vm protect web restart").json();

    // Of equal hosts, n2 would be the first choice.
    cluster.kill("n2");
    ip(&cluster, "n2", "link set lan0 nomaster");
    cluster.start_node("n2");
    let status = || cluster.run("n3", "cluster status").out;
    wait_until("the problem", status, |status| status.contains("n2 has lost the uplink of bridge br0"));

    cluster.kill("n1");
    guest.wait_reboot(&boot, SETTLE);
    assert_eq!(cluster.vm("n3", "web").owner(), "n3");
}

/// As during a snapshot of the volume under it.
#[test]
#[ignore = "slow: deploy/test --all"]
fn frozen_pool_stalls_neither_its_host_nor_the_guest() {
    let cluster = TestCluster::start(3);
    let pool = cluster.reflink_pool("n1");
    cluster.add_pool("n2", SMALL_POOL);
    cluster.create_volume_in(SMALL_POOL, "data", "64M", &["n1", "n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    let _: Vm = cluster.run("n1", "vm protect web restart").json();
    guest.start_disk_workload(2048, 100);
    guest.wait_disk_progress(SETTLE);

    let frozen = pool.freeze();
    let status = || cluster.run("n3", "cluster status").out;
    wait_until("the pool to be reported", status, |status| status.contains("has not responded"));
    guest.wait_disk_progress(SETTLE);
    assert_eq!(cluster.node("n3", "n1").health, "alive");

    drop(frozen);
    cluster.wait_in_sync("n3", "data", &["n1", "n2"]);
    assert_eq!(guest.boot_id(), boot);
    guest.check_disk();
    drop(cluster);
    pool.wait_detached();
}

/// Shuts down the file system of the only replica of `web` under its writes, and mounts it again. Returns the guest, its
/// boot ID and its last flushed write.
fn lose_unflushed_writes(cluster: &TestCluster, pool: &FillableTestPool) -> (TestGuestClient, String, u64) {
    cluster.create_volume_in(SMALL_POOL, "data", "64M", &["n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot_id();
    guest.start_disk_workload(2048, 100);
    guest.wait_disk_progress(SETTLE);
    let flushed = guest.flush_disk();
    guest.wait_disk_progress(SETTLE);

    pool.shut_down();
    cluster.wait_vm("n1", "a pause", |vm| vm.runtime == "paused");
    pool.mount_again();
    (guest, boot, flushed)
}

/// Safety rule 12: the guest must not continue on a disk that has forgotten writes.
#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_reboots_if_its_last_pool_has_lost_writes() {
    let cluster = TestCluster::start(2);
    let pool = cluster.reflink_pool("n2");
    let (guest, boot, flushed) = lose_unflushed_writes(&cluster, &pool);

    guest.wait_reboot(&boot, SETTLE);
    assert!(guest.adopt_disk(2048) >= flushed);
    drop(cluster);
    pool.wait_detached();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn without_counting_pool_failures_a_guest_continues_on_lost_writes() {
    let cluster = TestCluster::start(2);
    let _wrapper = cluster.restart_with_variable("n2", "POLLUX_WITHOUT", PoolFailureCount.name());
    let pool = cluster.reflink_pool("n2");
    let (guest, boot, _) = lose_unflushed_writes(&cluster, &pool);

    cluster.wait_vm("n1", "the guest to resume", |vm| vm.runtime == "running");
    assert_eq!(guest.boot_id(), boot);
    let check = guest.reply_to("DISKCHECK");
    assert!(check.starts_with("ERR") && check.contains("holds number"), "{check}");
    drop(cluster);
    pool.wait_detached();
}
