//! Usability of output and requests: names instead of IDs, accurate state, completion and shorthands.

use std::process::Command;

use serde_json::Value;

use crate::harness::{CliOutput, TestCluster, assert_response, wait_for};

#[test]
fn lockstep_dry_run_names_existing_secondary() {
    let cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    // Keep the initial copy from finishing.
    cluster.set_fakes(|fakes| fakes.stall_copy = true);
    cluster.run("vm protect web lockstep --detach").success();
    let web = cluster.wait_json("vm show web", |web| web["secondary"]["node"].is_string());
    let expected = format!("{} is already its secondary", web["secondary"]["node"].as_str().unwrap());
    let output = cluster.run("vm protect web lockstep --dry-run").success().out;
    assert!(output.contains(&expected) && !output.contains("a migration"), "{output}");

    // Ending the protection removes the secondary immediately.
    cluster.run("vm protect web none").success();
    assert_eq!(cluster.json("vm show web")["secondary"], Value::Null);
    cluster.set_fakes(|fakes| fakes.stall_copy = false);
}

#[test]
fn replica_event_uses_names_not_ids() {
    let mut cluster = TestCluster::new(3);
    cluster.pool("n1", "fast");
    cluster.pool("n3", "fast");
    cluster.run("volume create data --size 1M --pool n1:fast --pool n3:fast").success();
    cluster.kill("n3");
    cluster.wait_down("n3");
    // Using the volume reveals the missing replica.
    cluster.run(&format!("volume export data --to {}", cluster.dir().join("copy").display())).success();
    let event = wait_for("an event about the replica", || {
        let events = cluster.run("events").success().out;
        let found = events.lines().find(|line| line.contains("n3:fast is not in sync any more")).map(str::to_owned);
        found.ok_or(events)
    });
    for number in ["node-", "replica-", "(fault"] {
        assert!(!event.contains(number), "{event}");
    }
}

#[test]
fn shell_completion_offers_object_names() {
    let cluster = TestCluster::with_web();
    cluster.pool("n1", "fast");
    let names = |line: &str| cluster.pollux(&["completions", "--names", line]);
    assert_eq!(names("pollux vm show w").success().out, "web\n");
    assert_eq!(names("pollux vm migrate web --to ").success().out, "n1\n");
    assert_eq!(names("pollux volume create data --pool n1:").success().out, "n1:fast\n");
    names("pollux vm create web --file ").failed(2, &["no name"]);

    // Bash replaces what follows the colon.
    let line = "pollux pool remove n1:f";
    let mut bash = Command::new("bash");
    bash.env("POLLUX_SOCKET", cluster.socket("n1")).env("COMP_LINE", line).env("COMP_POINT", line.len().to_string());
    let tab = r#"source <("$0" completions bash); _pollux_or_names "$0" f :; echo "${COMPREPLY[@]}""#;
    bash.args(["-c", tab, env!("CARGO_BIN_EXE_pollux")]);
    assert_eq!(CliOutput::capture(bash).success().out, "fast\n");
}

#[test]
fn bare_pool_name_matches_on_any_node() {
    let cluster = TestCluster::new(2);
    for (node, pool) in [("n1", "fast"), ("n1", "slow"), ("n2", "fast")] {
        cluster.pool(node, pool);
    }
    let output = cluster.run("volume create data --size 1M --pool fast").success().out;
    assert!(output.contains("n1:fast") && output.contains("n2:fast"), "{output}");
    cluster.run("volume create logs --size 1M --pool fsat").failed(3, &["fsat", "pollux pool list"]);
}

#[test]
fn a_volume_is_deleted_without_a_body_too() {
    let cluster = TestCluster::with_pool();
    cluster.run("volume create data --size 1M --pool n1:fast").success();
    let data = cluster.json("volume show data");
    assert_response(&cluster.raw("DELETE /v1/volumes/data", ""), 400, &["?generation=N"]);
    let deleted = cluster.raw(&format!("DELETE /v1/volumes/data?generation={}", data["generation"]), "");
    assert!(deleted.starts_with("HTTP/1.1 200"), "{deleted}");
    cluster.run("volume show data").failed(3, &["data"]);

    cluster.run("volume create logs --size 1M --pool n1:fast").success();
    let logs = cluster.json("volume show logs");
    let deleted = cluster.raw("DELETE /v1/volumes/logs", &format!("{{\"generation\": {}}}", logs["generation"]));
    assert!(deleted.starts_with("HTTP/1.1 200"), "{deleted}");
}
