//! A guest's memory is in huge pages whenever its writes are not tracked.

use std::fs;

use pollux_system_tests::{SETTLE, TestCluster, exit, wait_for, wait_until};

/// The share of the guest's mapped memory that is in huge pages, in percent.
fn huge_percent(cluster: &TestCluster, node: &str) -> u64 {
    let rollup = fs::read_to_string(format!("/proc/{}/smaps_rollup", cluster.qemu_pid(node))).unwrap();
    let kib =
        |name| rollup.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse::<u64>().ok());
    // The proportional size would be halved where the daemon maps the memory too.
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.qemu_pid(node))).unwrap();
    let mapped =
        status.lines().find_map(|line| line.strip_prefix("RssShmem:")?.split_whitespace().next()?.parse::<u64>().ok());
    100 * kib("ShmemPmdMapped:").unwrap() / mapped.unwrap().max(1)
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn memory_is_huge_after_start_dry_run_migration_and_lockstep() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    guest.request("FILL 32 random");
    guest.request("DIRTY 32 2");
    let wait_huge = |node| wait_until("huge pages", || huge_percent(&cluster, node), |percent| *percent >= 95);
    wait_huge("n1");

    let _ = cluster.run("n1", "vm migrate web --to n2 --dry-run").code(exit::OK);
    wait_huge("n1");
    // This migration depends on a tracker that has been stopped and restarted.
    cluster.migrate("n1", "n2");
    wait_huge("n2");

    cluster.enable_lockstep("n1");
    cluster.verify_secondary("n1");
    assert_eq!(huge_percent(&cluster, "n2"), 0);
    let _ = cluster.run("n1", "vm protect web none").code(exit::OK);
    wait_for("huge pages once the trace has expired", SETTLE * 2, || match huge_percent(&cluster, "n2") {
        95.. => Ok(()),
        percent => Err(format!("{percent} %")),
    });

    cluster.enable_lockstep("n1");
    cluster.verify_secondary("n1");
    guest.check_memory();
    assert_eq!(guest.boot_id(), boot);
}
