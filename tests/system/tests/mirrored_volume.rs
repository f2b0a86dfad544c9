//! A mirrored volume keeps the guest's writes on every replica through crashes, partitions, freezes, migrations and a
//! total outage.

use pollux_system_tests::{SETTLE, TestCluster, Vm};

const BLOCKS: u32 = 2048;
const RATE: u32 = 100;

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_mirrored_disk_survives_replica_faults_and_migration() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    guest.start_disk_workload(BLOCKS, RATE);

    // A replica's node is killed: the guest continues, and the replica resyncs on its return.
    cluster.kill("n2");
    cluster.wait_in_sync("n1", "data", &["n1"]);
    guest.wait_disk_progress(SETTLE);
    cluster.start_node("n2");
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);

    // The link to it is cut and restored.
    cluster.cut("n1:n2");
    cluster.wait_in_sync("n1", "data", &["n1"]);
    guest.wait_disk_progress(SETTLE);
    cluster.heal();
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);

    // Its host freezes and resumes with stale requests.
    cluster.pause("n2");
    cluster.wait_in_sync("n1", "data", &["n1"]);
    cluster.resume("n2");
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);

    // Migrate to the other replica's node, to a node without one, and back. First the leader must see n2 as alive
    // again.
    cluster.wait_healthy();
    for (to, more) in [("n2", [].as_slice()), ("n3", &["--from-afar"]), ("n1", &["--compute-only"])] {
        let generation = cluster.volume("n1", "data").generation;
        cluster.migrate_with("n1", to, more);
        assert!(cluster.volume("n1", "data").generation > generation, "the writer has changed");
        guest.wait_disk_progress(SETTLE);
        cluster.wait_in_sync("n1", "data", &["n1", "n2"]);
    }

    assert_eq!(guest.boot_id(), boot, "it is the same guest");
    guest.start_disk_workload(BLOCKS, 0);
    guest.check_disk();
    let _: Vm = cluster.run("n1", "vm stop web").json();
    cluster.assert_replicas_equal("n1", "data");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_flushed_writes_survive_total_outage() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    guest.start_disk_workload(BLOCKS, RATE);
    guest.wait_disk_progress(SETTLE);
    let flushed = guest.flush_disk();
    guest.wait_disk_progress(SETTLE);

    cluster.kill_all();
    cluster.start_all();
    assert_ne!(guest.boot_id(), boot, "its memory is gone");
    let found = guest.adopt_disk(BLOCKS);
    assert!(found >= flushed, "block sequence numbers reached {flushed} at the flush, but only {found} now");
    guest.start_disk_workload(BLOCKS, RATE);
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);
    guest.wait_disk_progress(SETTLE);
    guest.start_disk_workload(BLOCKS, 0);
    guest.request("DISKCHECK");
    let _: Vm = cluster.run("n1", "vm stop web").json();
    cluster.assert_replicas_equal("n1", "data");
}
