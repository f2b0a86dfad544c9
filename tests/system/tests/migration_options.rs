//! Migration controls: dry run, cancellation, downtime limit and throttling.

use pollux_system_tests::{
    OperationResultJson, SETTLE, TestCluster, TestGuestClient, cli_json::Preflight, exit, node_resource_counts,
};

/// Keeps the vCPU busy and dirties memory faster than the link can copy it.
const FAST: &str = "DIRTY 96 4000";
/// A light workload.
const SLOW: &str = "DIRTY 96 5";

#[test]
#[ignore = "slow: deploy/test --all"]
fn migration_honours_options_and_cancellation() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    guest.request("FILL 96 random");
    dry_run_lists_blockers_and_starts_nothing(&cluster, &guest);
    cancel_during_copy_leaves_vm_on_source(&cluster, &guest, &boot);
    non_converging_migration_fails_with_reason(&cluster, &guest, &boot);
    throttled_migration_converges_and_lifts_throttle(&cluster, &guest, &boot);
    assert_eq!(guest.boot_id(), boot);
}

fn dry_run_lists_blockers_and_starts_nothing(cluster: &TestCluster, guest: &TestGuestClient) {
    let output = cluster.run("n3", "vm migrate web --dry-run").code(exit::OK);
    let all: Preflight = output.value();
    let fits: Vec<(&str, bool)> = all.targets.iter().map(|target| (target.node.as_str(), target.fits)).collect();
    assert_eq!(fits, [("n2", true), ("n3", true)]);

    let one: Preflight = cluster.run("n3", "vm migrate web --to n2 --dry-run").code(exit::OK).value();
    let forecast = one.targets[0].forecast.as_ref().expect("a node asked for by name has a forecast");
    assert!(forecast.converges && forecast.rounds >= 2 && forecast.memory_bytes > 32 << 20, "{forecast:?}");
    assert!(forecast.blackout_ms > 0 && forecast.copy_bytes_per_s > 1 << 20, "{forecast:?}");

    // The dry run predicts non-convergence.
    guest.request(FAST);
    let args = ["vm", "migrate", "web", "--to", "n2", "--dry-run", "--bandwidth", "10MB"];
    cluster.pollux("n3", &args).assert_refused(exit::FAILED, &["would not converge"]);
    guest.request(SLOW);

    // Two reasons at once: its kernel is not there, and it is not up.
    cluster.kill("n2");
    cluster.run("n1", "vm migrate web --to n2 --dry-run").assert_refused(exit::CONFLICT, &["n2"]);
    cluster.start_node("n2");
    cluster.wait_healthy();

    assert!(cluster.operations("n1").is_empty(), "nothing was started");
    cluster.run("n1", "vm migrate web --to n1 --dry-run").assert_refused(exit::CONFLICT, &["n1"]);
}

fn cancel_during_copy_leaves_vm_on_source(cluster: &TestCluster, guest: &TestGuestClient, boot: &str) {
    guest.request("DIRTY 96 200");
    let before = cluster.wait_settled("n1");
    let monitor = cluster.monitor(guest);

    let mut migration = cluster.start_migration("n1", "n2", &["--max-blackout", "35ms"]);
    assert!(migration.wait_for_phase("copying", SETTLE));
    let operation = cluster.last_operation("n3");

    // Cancellation is a success for `op cancel`, but not for `vm migrate`.
    let cancelled: OperationResultJson = cluster.pollux("n3", &["op", "cancel", &operation.id[..10]]).json();
    assert_eq!((cancelled.operation.as_str(), cancelled.result.as_deref()), (operation.id.as_str(), Some("cancelled")));
    let _ = migration.wait(SETTLE).code(exit::CANCELLED);

    let vm = cluster.wait_settled("n2");
    assert_eq!((vm.owner(), vm.generation), ("n1", before.generation), "ownership is unchanged");
    cluster.check_vm_count("n2", 0).expect("nothing is left at the target");
    cluster.pollux("n2", &["op", "cancel", &operation.id]).assert_refused(exit::CONFLICT, &[&operation.id]);
    let _ = cluster.pollux("n1", &["op", "watch", &operation.id]).code(exit::CANCELLED);

    guest.check_memory();
    monitor.finish().assert_nothing_lost(boot);
}

/// The downtime limit cannot be met. The migration fails with a report, and the guest is unaffected.
fn non_converging_migration_fails_with_reason(cluster: &TestCluster, guest: &TestGuestClient, boot: &str) {
    guest.request(FAST);
    let monitor = cluster.monitor(guest);

    let output = cluster.run("n1", "vm migrate web --to n2 --max-blackout 35ms");
    let output = output.code(exit::FAILED);
    let ended: OperationResultJson = output.value();
    assert_eq!(ended.result.as_deref(), Some("failed"));
    let reason = ended.reason.expect("a failed migration has a reason");
    assert!(
        reason.contains("MiB are left") && reason.contains("MiB/s"),
        "it names the dirty memory and the link rate: {reason}"
    );
    assert!(output.error_report().error.contains(&reason), "the error contains the reason");
    let error: serde_json::Value = serde_json::from_str(output.err.lines().last().unwrap()).unwrap();
    assert!(error["code"] == "migration_not_converging" && error["subjects"]["vms"][0] == "web", "{error}");

    let vm = cluster.wait_settled("n1");
    assert_eq!((vm.owner(), vm.runtime.as_str()), ("n1", "running"));
    guest.check_memory();
    monitor.finish().assert_nothing_lost(boot);
}

fn throttled_migration_converges_and_lifts_throttle(cluster: &TestCluster, guest: &TestGuestClient, boot: &str) {
    let monitor = cluster.monitor(guest);
    let qemus = |node: &str| node_resource_counts::qemu_pids(&cluster.host(node)).expect("its processes can be listed");
    let source = qemus("n1");
    let args = ["--bandwidth", "60MB", "--allow-throttle", "--max-blackout", "300ms"];
    let output = cluster.start_migration("n1", "n2", &args).wait(SETTLE * 2).code(exit::OK);
    let ended: OperationResultJson = output.value();
    let report = ended.report.expect("a successful migration has a report");
    assert!(report.throttle_percent > 0, "it would not have converged otherwise: {report:?}");
    assert_eq!(guest.boot_id(), boot);
    guest.request(SLOW);
    guest.check_memory();
    monitor.finish().assert_nothing_lost(boot);
    // Nothing of the throttle is left, on either node.
    for qemu in [source, qemus("n2")].concat() {
        assert_eq!(node_resource_counts::throttle_cgroups(qemu), Vec::<String>::new());
    }
}
