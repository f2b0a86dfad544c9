//! A target runs out of memory. If preflight cannot predict that, the migration fails without affecting the guest.

use pollux_system_tests::{SETTLE, TestCluster, exit, node_resource_counts::TestMemoryLimitGuard};

#[test]
#[ignore = "slow: deploy/test --all"]
fn target_out_of_memory_leaves_vm_on_source() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    guest.request("FILL 96 random");
    let monitor = cluster.monitor(&guest);
    // The host has plenty, as far as preflight can see; its daemon and QEMU may not use it.
    let limit = TestMemoryLimitGuard::apply(&cluster.daemon_pid("n2"), 64 << 20).expect("a control group for memory");
    let output = cluster.start_migration("n1", "n2", &[]).wait(SETTLE * 2).code(exit::FAILED);
    let reason = output.error_report().error;
    assert!(reason.contains("target") || reason.contains("connection"), "it says where it failed: {reason}");
    drop(limit);

    if !cluster.is_running("n2") {
        cluster.start_node("n2");
    }
    cluster.wait_healthy();
    assert_eq!(cluster.wait_settled("n1").owner(), "n1");
    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
    cluster.migrate("n1", "n2");
    assert_eq!(guest.boot_id(), boot);
}
