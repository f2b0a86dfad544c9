//! A guest powers off, reboots or crashes during its migration.

use pollux_system_tests::{Failpoint, FailpointGuard, Operation, OperationResult, SETTLE, TestCluster, Vm, wait_true};

/// Migrates `web`, suspending the copy while `act` runs with the operation ID.
fn during_migration(cluster: &TestCluster, to: &str, act: impl FnOnce(&str)) -> Operation {
    let hold = FailpointGuard::arm(cluster, cluster.vm("n3", "web").owner(), Failpoint::Round);
    let begun = cluster.migrate_detached("n3", to);
    hold.wait_reached_by(cluster, "n3", &begun);
    act(&begun);
    drop(hold);
    cluster.wait_operation("n3", &begun)
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_may_power_off_reboot_or_crash_during_migration() {
    let cluster = TestCluster::start(3);
    let (guest, _) = cluster.boot_vm("n1");

    let ended = during_migration(&cluster, "n2", |begun| {
        guest.send("POWEROFF");
        let _ = cluster.wait_operation("n3", begun);
    });
    assert_eq!(ended.result, Some(OperationResult::Failed), "{ended:?}");
    let reason = ended.reason.as_deref().unwrap_or_default();
    assert!(reason.contains("powered itself off"), "{reason}");
    let vm = cluster.wait_settled("n3");
    assert_eq!((vm.phase.as_str(), vm.desired.as_str()), ("stopped", "stopped"));
    assert!(guest.is_unreachable());

    // It can be started and migrated normally afterwards. A guest that reboots arrives with its new boot.
    let _: Vm = cluster.run("n1", "vm start web --wait").json();
    let boot = guest.boot_id();
    let mut after = boot.clone();
    let ended = during_migration(&cluster, "n2", |_| {
        guest.send("REBOOT");
        after = guest.wait_reboot(&boot, SETTLE);
    });
    assert_eq!(ended.result, Some(OperationResult::Succeeded), "{ended:?}");
    assert_eq!(cluster.wait_settled("n3").owner(), "n2");
    assert_eq!(guest.boot_id(), after, "memory rewritten by the firmware and kernel was migrated too");
    guest.request("FILL 24 random");
    guest.check_memory();

    // After a crash the migration fails or completes; either way the VM is on one node.
    let ended = during_migration(&cluster, "n1", |_| {
        guest.send("PANIC");
        wait_true("the crashed guest to stop responding", || guest.is_unreachable());
    });
    assert!(ended.result == Some(OperationResult::Succeeded) || ended.reason.is_some(), "{ended:?}");
    let _: Vm = cluster.run("n3", "vm stop web --force").json();
    let _: Vm = cluster.run("n3", "vm start web --wait").json();
    guest.boot_id();
    cluster.wait_settled("n3");
}
