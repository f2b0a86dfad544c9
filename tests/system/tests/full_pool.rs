//! Stopping and migrating a guest that is paused because the pool of its only replica is full.

use pollux_system_tests::{ADDRESS, OperationResultJson, SETTLE, SMALL_POOL, TestCluster, TestGuestClient, Vm, exit};

const BLOCKS: u32 = 2048;
const RATE: u32 = 100;

fn wait_paused(cluster: &TestCluster) {
    let is_full = |why: &str| why.contains("the pool is full") || why.contains("no space left");
    cluster.wait_vm("n2", "a pause", |vm| vm.runtime == "paused" && vm.trouble.as_deref().is_some_and(is_full));
}

fn start_vm(cluster: &TestCluster, guest: &TestGuestClient) {
    let _: Vm = cluster.run("n1", "vm start web --wait").json();
    guest.boot_id();
    // The disk has data from the previous boot.
    let _ = guest.adopt_disk(BLOCKS);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_guest_on_full_pool_can_be_stopped_or_migrated() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    let pool = cluster.small_pool("n1", 96 << 20);
    cluster.create_volume_in(SMALL_POOL, "data", "64M", &["n1"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    guest.boot_id();
    pool.fill();
    guest.start_disk_workload(BLOCKS, RATE);
    wait_paused(&cluster);
    let events = || cluster.run("n2", "events --vm web").json::<serde_json::Value>().to_string();
    pollux_system_tests::wait_until("its event", events, |events| events.contains("VM web is paused by a disk error"));

    // A paused guest cannot handle the power button. It shuts down once there is free space.
    let refused = cluster.run("n3", "vm stop web --timeout 2s");
    refused.assert_refused(exit::TIMED_OUT, &["web is paused on n1", "volume data"]);
    assert_eq!(cluster.vm("n2", "web").phase, "running");
    pool.free_space();
    cluster.wait_vm("n2", "it to stop", |vm| vm.phase == "stopped");

    // A forced stop needs no free space.
    start_vm(&cluster, &guest);
    pool.fill();
    guest.start_disk_workload(BLOCKS, RATE);
    wait_paused(&cluster);
    let vm: Vm = cluster.run("n3", "vm stop web --force").json();
    assert_eq!(vm.phase, "stopped");

    // A migration first adds a replica in a pool with free space, and the guest then resumes.
    pool.free_space();
    start_vm(&cluster, &guest);
    pool.fill();
    guest.start_disk_workload(BLOCKS, RATE);
    wait_paused(&cluster);
    let ended: OperationResultJson = cluster.run("n3", "vm migrate web --to n2 --pool fast").code(exit::OK).value();
    assert_eq!(ended.result.as_deref(), Some("succeeded"), "{ended:?}");
    cluster.wait_in_sync("n3", "data", &["n2"]);
    guest.wait_disk_progress(SETTLE);
    guest.start_disk_workload(BLOCKS, 0);
    guest.check_disk();
    drop(cluster);
    pool.wait_detached();
}
