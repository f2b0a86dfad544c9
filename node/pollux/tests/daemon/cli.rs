//! Messages and exit codes of the command line.

use std::path::Path;

use crate::harness::{CliOutput, TestCluster, command};

#[test]
fn a_typo_gets_a_suggestion() {
    let cluster = TestCluster::with_web();
    cluster.pool("n1", "fast");
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    for (words, advice) in [
        ("vm show wbe", "did you mean web? See `pollux vm list`"),
        ("vm why wbe", "did you mean web? See `pollux vm list`"),
        ("vm start wbe", "did you mean web? See `pollux vm list`"),
        ("vm stop wbe", "did you mean web? See `pollux vm list`"),
        ("vm log wbe", "did you mean web? See `pollux vm list`"),
        ("vm migrate wbe --to n1", "did you mean web? See `pollux vm list`"),
        ("vm delete wbe", "did you mean web? See `pollux vm list`"),
        ("volume attach data --vm wbe", "did you mean web? See `pollux vm list`"),
        ("volume show daat", "did you mean data? See `pollux volume list`"),
        ("volume grow daat --size 20G", "did you mean data? See `pollux volume list`"),
        ("volume detach daat", "did you mean data? See `pollux volume list`"),
        ("volume verify daat", "did you mean data? See `pollux volume list`"),
        ("volume delete daat --yes", "did you mean data? See `pollux volume list`"),
        ("volume replica remove daat n1:fast", "did you mean data? See `pollux volume list`"),
        ("volume create x --size 1G --pool n1:fsat", "did you mean n1:fast? See `pollux pool list`"),
        ("pool remove n1:fsat", "did you mean n1:fast? See `pollux pool list`"),
        ("vm migrate web --to n99", "pollux node list"),
    ] {
        cluster.run(words).failed(3, &[advice]);
    }
}

#[test]
fn refusal_has_exit_code_and_changes_nothing() {
    let cluster = TestCluster::with_web();
    cluster.run("vm delete web").failed(4, &["web"]);
    cluster.run("vm create web --kernel /boot/vmlinuz").failed(4, &["web"]);
    cluster.run("vm create db --kernel /boot/vmlinuz --vcpus 65").failed(2, &["vcpus"]);
    cluster.run("vm takeback web --operator me --yes").failed(4, &["web"]);
    let vms: Vec<serde_json::Value> = cluster.run("vm list -o json").success().json();
    assert!(matches!(&vms[..], [web] if web["runtime"] == "running"), "{vms:?}");
}

#[test]
fn commands_report_a_missing_daemon() {
    for words in ["cluster status", "node list", "vm list", "pool list", "volume list", "op list", "vm show web"] {
        let words: Vec<&str> = words.split(' ').collect();
        CliOutput::capture(command(Path::new("/nonexistent/api.sock"), &words))
            .failed(5, &["/nonexistent/api.sock", "pollux node run"]);
    }
}

#[test]
fn failed_start_reports_its_cause() {
    let cluster = TestCluster::new(1);
    cluster.set_fakes(|fakes| fakes.start_errors.insert("n1".into(), "no kernel at /boot/none".into()));
    cluster.run("vm create web --kernel /boot/none --wait").failed(7, &["no kernel at /boot/none"]);
    // The cluster keeps retrying, so fixing the cause is enough.
    cluster.set_fakes(|fakes| fakes.start_errors.clear());
    cluster.run("vm start web --wait").success();
}
