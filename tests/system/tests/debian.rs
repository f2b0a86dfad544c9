//! The Debian guest on volumes: it boots from an imported image, migrates, survives crashed, partitioned, frozen and
//! full replicas, and keeps acknowledged data after a power failure.
//!
//! Each test takes minutes; `deploy/test --all` runs them.
//!
//! They cannot detect a flush that was acknowledged too early, because killing processes leaves the host's page cache
//! intact. `pollux-sim volume` covers that, with disks that lose unsynced data and a negative control.

use std::{
    collections::BTreeSet,
    fs::File,
    os::unix::fs::FileExt as _,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use pollux_system_tests::{
    POOL, Problem, SETTLE, SMALL_POOL, TestCluster, TestGuestClient, Vm, assert_succeeds,
    fillable_pool::FillableTestPool,
    guest_image, in_sync_nodes,
    postgres_ledger::PostgresCommitLedger,
    storage::{Replica, first_difference},
    wait_for, wait_until,
};

/// How long a host is frozen. For the guest's own host this is within the client timeout.
const FREEZE_TIME: Duration = Duration::from_secs(60);
const OWNER_FREEZE_TIME: Duration = Duration::from_secs(20);
/// Size of a pool that the test fills; more than the guest ever writes.
const POOL_BYTES: u64 = 896 << 20;
/// How long the last pool stays full; longer than a request is held.
const POOL_FULL_TIME: Duration = Duration::from_secs(40);
/// Timeout for workload progress on two busy CPUs.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);

/// Uses default settings wherever possible.
#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_can_be_installed_from_its_iso_image() {
    let cluster = TestCluster::start(1);
    cluster.add_pool("n1", POOL);
    let image = cluster.dir("n1").join("installer.iso");
    guest_image::installer_iso(&image);
    cluster.import("installer", &image, &["n1"]);
    cluster.create_volume("root", "4G", &["n1"]);
    let args = ["vm", "create", "web", "--volume", "installer", "--volume", "root", "--memory", "1G", "--nic", "br0"];
    let _: serde_json::Value = cluster.pollux("n1", &args).json();

    cluster.console("n1", "web", &[]).expect_output("Select a language", PROGRESS_TIMEOUT);
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_boots_from_imported_image_and_migrates() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    let image = cluster.debian_image("n1");
    let packed = image.with_extension("qcow2");
    let args = ["convert", "-q", "-f", "raw", "-O", "qcow2", "-c"];
    assert_succeeds(Command::new("qemu-img").args(args).args([&image, &packed]));

    // With either format, every replica matches the image.
    cluster.import("raw", &image, &["n1", "n2"]);
    cluster.import("root", &packed, &["n1", "n2"]);
    for name in ["raw", "root"] {
        for node in ["n1", "n2"] {
            assert_eq!(first_difference(&image, &cluster.replica_file("n1", name, node)), None, "{name} on {node}");
        }
    }

    // The guest boots from it and survives a migration.
    let (guest, boot) = cluster.boot_debian("n1", &["root"]);
    guest.run_ok("head -c 8M /dev/urandom > /var/tmp/before && sync && sha256sum /var/tmp/before > /run/sum");
    cluster.migrate("n1", "n2");
    assert_eq!(cluster.vm("n3", "web").owner(), "n2");
    assert_eq!(guest.wait_for_boot(), boot, "it is the same guest");
    guest.run_ok("echo 3 > /proc/sys/vm/drop_caches && sha256sum --quiet -c /run/sum");
    guest.run_ok("cp /var/tmp/before /var/tmp/after && sync && echo 3 > /proc/sys/vm/drop_caches");
    guest.run_ok("cmp /var/tmp/before /var/tmp/after");
    guest.assert_no_disk_errors();
    cluster.wait_in_sync("n1", "root", &["n1", "n2"]);

    // After a clean shutdown the replicas are identical, and the comparison would detect a single differing byte.
    cluster.shut_down_vm("n1");
    cluster.assert_replicas_equal("n1", "root");
    let corrupted = cluster.replica_file("n1", "root", "n2");
    flip_a_byte(&corrupted, 700 << 20);
    let found = cluster.compare_replicas("n1", "root");
    assert!(found.as_ref().is_err_and(|why| why.ends_with(&format!("at byte {}", 700 << 20))), "{found:?}");
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_survives_replica_crash_partition_and_freeze() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_with_data_volume(&cluster, &["n1"]);
    let data = cluster.data_disk("n1", "data");
    guest.set_up_data_disk(&data);
    let ledger = PostgresCommitLedger::start(&guest);
    guest.start_fio();
    let wait_progress = || {
        ledger.wait_progress(PROGRESS_TIMEOUT);
        guest.wait_fio_progress(PROGRESS_TIMEOUT);
    };
    wait_progress();

    // A replica's node is killed, and comes back.
    cluster.kill("n2");
    cluster.wait_in_sync("n1", "data", &["n1"]);
    wait_progress();
    cluster.start_node("n2");
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);

    // The link to it is cut and restored.
    cluster.cut("n1:n2");
    cluster.wait_in_sync("n1", "data", &["n1"]);
    wait_progress();
    cluster.heal();
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);

    // Its host freezes for a minute and resumes with stale requests.
    let began = Instant::now();
    cluster.pause("n2");
    cluster.wait_in_sync("n1", "data", &["n1"]);
    wait_progress();
    thread::sleep(FREEZE_TIME.saturating_sub(began.elapsed()));
    cluster.resume("n2");
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);

    // The guest's own host freezes.
    cluster.pause("n1");
    thread::sleep(OWNER_FREEZE_TIME);
    cluster.resume("n1");
    wait_progress();
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);

    assert_eq!(guest.wait_for_boot(), boot, "it is the same guest");
    guest.stop_fio();
    let entries = ledger.close();
    entries.assert_present(&guest);
    guest.assert_no_disk_errors();
    guest.unmount_and_check(&data);
    cluster.shut_down_vm("n1");
    cluster.assert_replicas_equal("n1", "data");
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_keeps_commits_after_total_outage() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_with_data_volume(&cluster, &["n1"]);
    let data = cluster.data_disk("n1", "data");
    guest.set_up_data_disk(&data);
    guest.write_canary();
    let ledger = PostgresCommitLedger::start(&guest);
    guest.start_fio();
    ledger.wait_progress(PROGRESS_TIMEOUT);
    guest.wait_fio_progress(PROGRESS_TIMEOUT);

    cluster.kill_all();
    let entries = ledger.close();
    cluster.start_all();

    assert_ne!(guest.wait_for_boot(), boot, "its memory is gone");
    guest.remount_data_disk(&data);
    guest.verify_canary();
    entries.assert_present(&guest);
    guest.assert_no_disk_errors();
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);
    guest.unmount_and_check(&data);
    cluster.shut_down_vm("n1");
    cluster.assert_replicas_equal("n1", "data");
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_keeps_commits_after_daemon_and_ha_restarts() {
    let cluster = TestCluster::start(3);
    cluster.restart_with("n1", &["--keep-guests", "2m"]);
    let (guest, boot) = boot_with_data_volume(&cluster, &["n1", "n2"]);
    let data = cluster.data_disk("n1", "data");
    guest.set_up_data_disk(&data);
    let _: Vm = cluster.run("n3", "vm protect web restart").json();
    let ledger = PostgresCommitLedger::start(&guest);
    ledger.wait_progress(PROGRESS_TIMEOUT);

    // A daemon restart only pauses the guest.
    for _ in 0..2 {
        cluster.stop("n1");
        cluster.start_node("n1");
        ledger.wait_progress(PROGRESS_TIMEOUT);
    }
    assert_eq!(guest.wait_for_boot(), boot, "it is the same guest");

    // After a host failure it reboots elsewhere from its disks.
    cluster.kill("n1");
    let entries = ledger.close();
    assert_eq!(cluster.wait_running_elsewhere("n3", "n1"), "n2");
    assert_ne!(guest.wait_for_boot(), boot, "its memory is gone");
    guest.remount_data_disk(&data);
    entries.assert_present(&guest);
    guest.assert_no_disk_errors();
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_pauses_on_full_pool_without_io_errors() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    let pools = [cluster.small_pool("n1", POOL_BYTES), cluster.small_pool("n2", POOL_BYTES)];
    let [here, there] = &pools;
    let image = cluster.debian_image("n1");
    cluster.import("root", &image, &["n1"]);
    cluster.create_volume_in(SMALL_POOL, "data", "768M", &["n1", "n2"]);
    let (guest, boot) = cluster.boot_debian("n1", &["root", "data"]);
    let data = cluster.data_disk("n1", "data");
    guest.set_up_data_disk(&data);
    let ledger = PostgresCommitLedger::start(&guest);
    guest.start_file_writes();
    let wait_progress = || {
        ledger.wait_progress(PROGRESS_TIMEOUT);
        guest.wait_file_progress(PROGRESS_TIMEOUT);
    };
    wait_progress();

    // One of two pools is full: its replica leaves the set, and the guest continues on the other.
    there.fill();
    wait_for("the replica to be left behind, and why", SETTLE, || {
        let volume = cluster.volume("n1", "data");
        let full = |replica: &Replica| {
            replica.node == "n2" && replica.why.as_deref().is_some_and(|why| why.contains("the pool is full"))
        };
        let left = in_sync_nodes(&volume) == ["n1"].into() && volume.replicas.iter().any(full);
        if left { Ok(()) } else { Err(format!("{volume:?}")) }
    });
    wait_progress();
    let vm = cluster.vm("n2", "web");
    assert_eq!((vm.runtime.as_str(), vm.trouble), ("running", None));

    // The last pool is full too: the guest is paused, and the reason is reported.
    here.fill();
    cluster.wait_vm("n3", "the guest to be paused with a reason", |vm| {
        let why = vm.trouble.as_deref().is_some_and(|why| why.contains("volume data: the pool is full"));
        vm.runtime == "paused" && vm.phase == "running" && why
    });
    let named =
        |problem: &Problem| problem.what.contains("VM web is paused") && problem.what.contains("the pool is full");
    wait_until("the cluster to say so", || cluster.status("n2").problems, |problems| problems.iter().any(named));
    let since = Instant::now();
    let before = ledger.acknowledged();
    while since.elapsed() < POOL_FULL_TIME {
        let vm = cluster.vm("n3", "web");
        assert!(vm.runtime == "paused" && vm.trouble.is_some(), "it is no longer paused: {vm:?}");
    }
    let meanwhile = ledger.acknowledged() - before;

    // With free space the guest resumes automatically. The other replica resyncs once its pool has space too.
    here.free_space();
    wait_progress();
    cluster.wait_vm("n3", "the problem to clear", |vm| vm.runtime == "running" && vm.trouble.is_none());
    eprintln!("    {meanwhile} commits in {} s with a full pool", POOL_FULL_TIME.as_secs());
    cluster.wait_in_sync("n1", "data", &["n1"]);
    there.free_space();
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);
    wait_progress();

    assert_eq!(guest.wait_for_boot(), boot, "it is the same guest");
    let entries = ledger.close();
    guest.verify_files();
    entries.assert_present(&guest);
    guest.assert_no_disk_errors();
    guest.unmount_and_check(&data);
    cluster.shut_down_vm("n1");
    cluster.assert_replicas_equal("n1", "data");
    drop(cluster);
    pools.iter().for_each(FillableTestPool::wait_detached);
}

#[test]
#[ignore = "takes minutes: deploy/test --all"]
fn debian_in_lockstep_keeps_committing_through_failovers() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    let image = cluster.debian_image("n1");
    let everywhere = ["n1", "n2", "n3"];
    cluster.import("root", &image, &everywhere);
    let (guest, boot) = cluster.boot_debian("n1", &["root"]);
    cluster.wait_vm("n2", "its agent to report its address", |vm| vm.addresses == Some(vec!["10.78.0.10".to_owned()]));
    guest.start_pgbench();
    let ledger = PostgresCommitLedger::start(&guest);
    let wait_progress = || {
        ledger.wait_progress(PROGRESS_TIMEOUT);
        guest.wait_pgbench_progress(PROGRESS_TIMEOUT);
    };
    let (mut owner, mut secondary) = cluster.enable_lockstep("n1");
    wait_progress();

    for _ in 0..3 {
        cluster.kill(&owner);
        cluster.wait_running_on(&secondary);
        wait_progress();
        cluster.start_node(&owner);
        cluster.wait_in_sync(&secondary, "root", &everywhere);
        (owner, secondary) = cluster.enable_lockstep(&secondary);
        wait_progress();
    }

    assert_eq!(guest.wait_for_boot(), boot, "it is the same guest");
    let entries = ledger.close();
    assert_eq!(entries.unknown, BTreeSet::new(), "no connection ever broke");
    entries.assert_present(&guest);
    assert!(guest.stop_and_check_pgbench());
    guest.assert_no_disk_errors();
    cluster.shut_down_vm(&owner);
    cluster.assert_replicas_equal(&owner, "root");
}

/// Boots the guest on n1. Its root volume has replicas on `root_nodes`, and its second disk `data` on n1 and n2.
fn boot_with_data_volume(cluster: &TestCluster, root_nodes: &[&str]) -> (TestGuestClient, String) {
    cluster.add_pools();
    cluster.import("root", &cluster.debian_image("n1"), root_nodes);
    cluster.create_volume("data", "768M", &["n1", "n2"]);
    cluster.boot_debian("n1", &["root", "data"])
}

fn flip_a_byte(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).expect("it can be opened");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("it can be read");
    file.write_all_at(&[!byte[0]], at).expect("it can be written");
}
