//! The source host dies during a migration and the target aborts it. The target's new replica is then the only one
//! left.

use pollux_system_tests::{
    Failpoint, FailpointGuard, OperationResult, OperationResultJson, SETTLE, TestCluster, Vm, exit, wait_for,
    wait_until,
};

const BLOCKS: u32 = 1024;
const RATE: u32 = 200;

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_target_keeps_replica_when_source_dies() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("16M", &["n1"]);
    guest.start_disk_workload(BLOCKS, RATE);
    guest.wait_disk_progress(SETTLE);

    // The volume and the first round of memory have been copied.
    let hold = FailpointGuard::arm(&cluster, "n1", Failpoint::Round);
    let begun: OperationResultJson = cluster.run("n2", "vm migrate web --to n3 --detach").json();
    hold.wait_reached_by(&cluster, "n2", &begun.operation);
    cluster.wait_in_sync("n2", "data", &["n1", "n3"]);
    guest.start_disk_workload(BLOCKS, 0);
    guest.request("DISKFLUSH");
    cluster.kill("n1");
    drop(hold);

    let ended =
        wait_for("the target to abort the migration", SETTLE, || cluster.poll_operation("n2", &begun.operation));
    assert_eq!(ended.result, Some(OperationResult::Failed), "{ended:?}");
    let kept_replica = || {
        let volume = cluster.volume("n2", "data");
        let replica = volume.replicas.iter().find(|replica| replica.node == "n3" && replica.in_sync);
        let kept = replica.map(|replica| cluster.replica_data_path(&volume, replica));
        kept.filter(|data| data.exists()).ok_or_else(|| format!("{volume:?}"))
    };
    kept_replica().expect("what was copied is kept");

    // Once an operator confirms that the host is off, the VM starts from that replica.
    let release = || cluster.run("n2", "vm release web --operator carol --yes");
    wait_until("n1 to be given up", release, |output| output.code == exit::OK);
    kept_replica().expect("and it is still kept");
    let _: Vm = cluster.run("n2", "vm start web --node n3").json();
    assert_ne!(guest.boot_id(), boot, "it booted again");
    assert_ne!(guest.adopt_disk(BLOCKS), 0, "what it wrote is there");
    guest.check_disk();
}
