//! Procedures of docs/trouble.md that need a real guest or a daemon in its own process.

use std::process::Command;

use pollux_system_tests::{
    ADDRESS, Failpoint, FailpointGuard, OperationResultJson, TestCluster, exit, wait_true, wait_until,
};
use serde_json::Value;

#[test]
#[ignore = "slow: deploy/test --all"]
fn vm_that_is_stuck_arriving_is_taken_back() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");

    // The target dies after it has won the switchover.
    let hold = FailpointGuard::arm(&cluster, "n3", Failpoint::Run);
    let begun: OperationResultJson = cluster.run("n2", "vm migrate web --to n3 --detach").json();
    hold.wait_reached_by(&cluster, "n2", &begun.operation);
    cluster.kill("n3");
    drop(hold);
    cluster.wait_vm("n2", "the VM to be stuck", |vm| vm.phase == "arriving");

    let take_back = || cluster.run("n2", "vm takeback web --operator carol --yes");
    take_back().assert_refused(exit::CONFLICT, &["n3"]);
    wait_until("n3 to be silent for long enough", take_back, |output| output.code == exit::OK);
    assert_eq!(guest.boot_id(), boot, "the guest resumes on the source");

    // A target that returns after all does not run it.
    cluster.start_node("n3");
    cluster.wait_healthy();
    assert_eq!(cluster.wait_settled("n3").owner(), "n1");
    assert_eq!(guest.boot_id(), boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn diagnostics_work_without_a_quorum_and_hold_no_secrets() {
    let cluster = TestCluster::start(3);
    cluster.restart_with("n1", &["--log-format", "json"]);
    cluster.wait_healthy();
    cluster.create_vm("web", "n1", ADDRESS, &[]).boot_id();

    // The fields that the manual's `jq` filter selects.
    let log = cluster.host("n1").log_tail(500);
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let about_web: Vec<Value> = lines.filter(|line| line["span"]["vm"] == "web").collect();
    for message in ["decided", "role"] {
        let line = about_web.iter().rfind(|line| line["fields"]["message"] == message);
        let line = line.unwrap_or_else(|| panic!("no `{message}` line: {log}"));
        assert!(line["timestamp"].is_string() && line["span"]["generation"].is_u64(), "{line}");
    }

    cluster.kill("n2");
    cluster.kill("n3");
    wait_true("the quorum to be lost", || cluster.run("n1", "cluster status").json::<Value>()["quorum"] == false);
    let bundle = cluster.dir("n1").join("bundle.tar.gz");
    let summary: Value = cluster.pollux("n1", &["debug", "bundle", "--out", bundle.to_str().unwrap()]).json();
    let files = summary["files"].as_array().unwrap();
    for file in ["cluster.json", "vms.json", "events.json", "metrics"] {
        assert!(files.contains(&file.into()), "{summary}");
    }

    let unpacked = Command::new("tar").arg("-xOf").arg(&bundle).output().unwrap();
    let content = String::from_utf8_lossy(&unpacked.stdout);
    assert!(content.contains("no_quorum"), "{unpacked:?}");
    for secret in ["PRIVATE KEY", "pollux.hostname=web"] {
        assert!(!content.contains(secret), "the bundle has {secret:?}");
    }
}
