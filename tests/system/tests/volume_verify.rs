//! `volume verify` locates and repairs silent corruption of a replica.

use pollux_system_tests::{SETTLE, TestCluster, Vm, exit, storage::VolumeVerifyOutput};

/// Blocks that the guest's load writes: the first 8 MiB.
const BLOCKS: u32 = 2048;
const RATE: u32 = 100;
/// The command that writes the data, and the offset to corrupt.
const WRITE_ONCE: &str = "dd if=/dev/urandom of=/dev/vda bs=1M seek=40 count=4 conv=fsync";
const CORRUPT_AT: u64 = 41 << 20;

fn verify(cluster: &TestCluster, more: &[&str], code: i32) -> VolumeVerifyOutput {
    // n3 has no replica or VM. It forwards to the writer, or compares by itself if there is none.
    let output = cluster.pollux("n3", &[&["volume", "verify", "data"], more].concat());
    output.code(code).value()
}

/// Checks that corruption is found at the right offset and replica, and repaired.
fn corrupt_and_repair(cluster: &TestCluster, by: &str) {
    cluster.corrupt_replica("n1", "data", "n2", CORRUPT_AT);
    let found = verify(cluster, &[], exit::DIFFERS);
    assert_eq!((found.result.as_str(), found.node.as_str()), ("different", by), "{found:?}");
    for replica in &found.replicas {
        assert!(replica.compared, "{found:?}");
        let corrupt = replica.places.iter().any(|range| (range.start..range.end).contains(&CORRUPT_AT));
        assert_eq!((corrupt, replica.differs_bytes > 0), (replica.place == "n2:fast", corrupt), "{found:?}");
    }

    let repaired = verify(cluster, &["--repair", "--from", "n1:fast"], exit::OK);
    let bytes: u64 = repaired.replicas.iter().map(|replica| replica.repaired_bytes).sum();
    assert!(repaired.result == "equal" && bytes > 0, "{repaired:?}");
    let equal = verify(cluster, &[], exit::OK);
    assert!(equal.result == "equal" && equal.compared_bytes == 64 << 20, "{equal:?}");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_corruption_is_repaired_online_and_offline() {
    let cluster = TestCluster::start(3);
    let (guest, _) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    let wrote = guest.run(WRITE_ONCE, SETTLE);
    assert_eq!(wrote.code, 0, "{wrote:?}");
    guest.start_disk_workload(BLOCKS, RATE);
    assert_eq!(verify(&cluster, &[], exit::OK).result, "equal");

    corrupt_and_repair(&cluster, "n1");
    guest.wait_disk_progress(SETTLE);
    guest.start_disk_workload(BLOCKS, 0);
    guest.check_disk();

    let _: Vm = cluster.run("n1", "vm stop web").json();
    corrupt_and_repair(&cluster, "n3");
    cluster.assert_replicas_equal("n1", "data");
    // Nobody holds it any more.
    let _: Vm = cluster.run("n1", "vm start web").json();
    guest.boot_id();
}
