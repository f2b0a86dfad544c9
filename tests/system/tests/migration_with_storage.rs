//! Live, warm and cold migration of a VM with its volumes. If it is cancelled, the volumes stay.

use pollux_system_tests::{
    ADDRESS, OperationResult, OperationResultJson, SETTLE, TestCluster, Vm, cli_json::Preflight, exit, wait_for,
    wait_until,
};

const BLOCKS: u32 = 2048;
/// A small workload, for a deliberately slow copy.
const FEW_BLOCKS: u32 = 1024;
const RATE: u32 = 100;

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_vm_migrates_with_volumes_live_warm_and_cold() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    cluster.create_volume("data", "64M", &["n1"]);
    cluster.create_volume("logs", "16M", &["n1", "n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data", "--volume", "logs"]);
    let boot = guest.boot_id();
    guest.start_disk_workload(BLOCKS, RATE);
    guest.wait_disk_progress(SETTLE);

    // Missing replicas are reported, and not copied if the user opts out.
    let preflight: Preflight = cluster.run("n2", "vm migrate web --to n3 --dry-run").json();
    let disks: Vec<_> =
        preflight.targets[0].disks.iter().map(|disk| (disk.volume.as_str(), disk.from.as_deref())).collect();
    assert_eq!(disks, [("data", Some("n1:fast")), ("logs", Some("n1:fast"))]);
    assert!(preflight.targets[0].disks[0].copy_bytes.is_some_and(|bytes| bytes >= 4096), "{preflight:?}");
    let refused = cluster.run("n2", "vm migrate web --to n3 --compute-only");
    refused.assert_refused(exit::CONFLICT, &["volume data has no replica on n3", "--remote-storage"]);
    let refused = cluster.run("n2", "vm migrate web --to n2 --with-storage");
    refused.assert_refused(exit::CONFLICT, &["volume logs is already on n2", "n1:fast would stay"]);

    // Live: both volumes reach the target before the VM; the old replicas are removed afterwards.
    cluster.migrate("n2", "n3");
    assert_eq!(cluster.vm("n1", "web").owner(), "n3");
    cluster.wait_in_sync("n1", "data", &["n3"]);
    cluster.wait_in_sync("n1", "logs", &["n2", "n3"]);
    guest.wait_disk_progress(SETTLE);
    cluster.wait_pool_empty("n1");

    // Warm: the same with a paused guest.
    let began = cluster.run("n2", "vm migrate web --to n2 --warm").code(exit::OK);
    let ended: OperationResultJson = began.value();
    assert_eq!(ended.report.map(|report| report.rounds), Some(2), "one round while paused, and the final one");
    cluster.wait_in_sync("n1", "data", &["n2"]);
    cluster.wait_in_sync("n1", "logs", &["n2", "n3"]);
    assert_eq!(guest.boot_id(), boot, "it is the same guest");
    guest.start_disk_workload(BLOCKS, 0);
    guest.check_disk();

    // Cold: the VM stays stopped, and later starts on its new home.
    let _: Vm = cluster.run("n1", "vm stop web").json();
    let ended: OperationResultJson = cluster.run("n3", "vm migrate web --to n1").code(exit::OK).value();
    assert!(ended.result.as_deref() == Some("succeeded") && ended.report.is_none(), "{ended:?}");
    let vm = cluster.vm("n3", "web");
    assert_eq!((vm.phase.as_str(), vm.desired.as_str(), vm.home.as_str()), ("stopped", "stopped", "n1"));
    cluster.wait_in_sync("n1", "data", &["n1"]);
    cluster.wait_in_sync("n1", "logs", &["n1", "n3"]);
    cluster.wait_pool_empty("n2");
    cluster.assert_replicas_equal("n1", "logs");
    let _: Vm = cluster.run("n2", "vm start web").json();
    assert_ne!(guest.boot_id(), boot, "it booted again");
    assert_ne!(guest.adopt_disk(BLOCKS), 0, "what it wrote is there");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_cancelled_migration_leaves_volume_on_source() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("32M", &["n1"]);
    guest.start_disk_workload(FEW_BLOCKS, 10 * RATE);
    // Holes are copied in no time.
    let work = || guest.disk_stats();
    wait_until("the guest to have written enough to be copied", work, |work| work.writes > u64::from(FEW_BLOCKS));
    let stays = |why: &str| {
        wait_until(why, || cluster.volume("n1", "data"), |volume| volume.replicas.len() == 1);
        cluster.wait_in_sync("n1", "data", &["n1"]);
        for node in ["n2", "n3"] {
            cluster.wait_pool_empty(node);
        }
        assert_eq!((cluster.vm("n2", "web").owner(), guest.boot_id()), ("n1", boot.clone()));
        guest.wait_disk_progress(SETTLE);
    };
    let mirroring = |to: &str| {
        // So slowly that it can be seen.
        let args = ["vm", "migrate", "web", "--to", to, "--bandwidth", "2MB", "--detach"];
        let begun: OperationResultJson = cluster.pollux("n1", &args).json();
        wait_for("the volume copy to start", SETTLE, || {
            let seen = cluster.operation("n1", &begun.operation);
            let copies =
                seen.progress.as_ref().is_some_and(|progress| progress.phase == "mirroring" && progress.sent_bytes > 0);
            if seen.phase == "mirroring" && copies { Ok(()) } else { Err(format!("{seen:?}")) }
        });
        assert_eq!(cluster.vm("n3", "web").operation.as_deref(), Some(begun.operation.as_str()));
        begun.operation
    };

    let operation = mirroring("n2");
    let ended: OperationResultJson = cluster.pollux("n3", &["op", "cancel", &operation]).json();
    assert_eq!(ended.result.as_deref(), Some("cancelled"));
    stays("the copy to be gone after a cancellation");

    // The target dies with half a copy, and comes back.
    let operation = mirroring("n3");
    cluster.kill("n3");
    let _: OperationResultJson = cluster.pollux("n1", &["op", "cancel", &operation]).json();
    cluster.start_node("n3");
    stays("the copy to be gone from a node that was dead when it was given up");

    // The target dies halfway through the copy and returns; the migration continues.
    let operation = mirroring("n3");
    cluster.kill("n3");
    cluster.start_node("n3");
    let _: serde_json::Value = cluster.run("n1", "volume show data").json();
    let ended = wait_for("the migration to finish", SETTLE * 3, || cluster.poll_operation("n1", &operation));
    assert_eq!(ended.result, Some(OperationResult::Succeeded), "{ended:?}");
    cluster.wait_in_sync("n1", "data", &["n3"]);
    cluster.wait_pool_empty("n1");
    assert_eq!(guest.boot_id(), boot, "it is the same guest");
    guest.start_disk_workload(FEW_BLOCKS, 0);
    guest.check_disk();
}
