//! The cluster's reports about a dead host, and the advice in them.

use std::collections::BTreeMap;

use pollux_api::{LostHostDeclaration, RemoveNode};
use serde_json::Value;

use crate::harness::TestCluster;

#[test]
fn dead_host_is_one_problem_with_working_remedy() {
    let mut cluster = TestCluster::new(3);
    cluster.pool("n3", "fast");
    cluster.run("volume create data --size 4M --pool n3:fast").success();
    cluster.run("vm create web --kernel /boot/vmlinuz --volume data --node n3 --wait").success();
    cluster.kill("n3");
    cluster.wait_down("n3");

    let status = cluster.json("cluster status");
    let problems = status["problems"].as_array().unwrap();
    let text = |problem: &Value, part: &str| problem[part].as_str().unwrap().to_owned();
    let host = problems.iter().find(|problem| text(problem, "what").starts_with("node n3 is down")).unwrap();
    let what = text(host, "what");
    assert!(what.contains("VM web") && what.contains("volume data"), "{what}");
    assert!(problems.len() <= 2, "the other one is about the voters: {status}");

    // Its VM does not have to be stopped: that would keep it off.
    for words in ["node drain n3", "node drain n3 --dry-run"] {
        let refused = cluster.run(words).failed(4, &["pollux node remove n3 --lost --operator YOU --give-up-data"]);
        assert!(!refused.err.contains("stop"), "{refused:?}");
    }
    cluster.run("node remove n3 --lost --operator me --yes").failed(4, &["n3", "volume data", "--give-up-data"]);

    let hint = text(host, "todo");
    let command = hint.rsplit('`').find_map(|part| part.strip_prefix("pollux ")).unwrap();
    // The cluster first waits until the host can no longer send anything.
    cluster.retry(&format!("{command} --yes"));
    cluster.run("volume show data").failed(3, &["data"]);
    cluster.run("vm start web --node n1 --wait").success();
}

#[test]
fn data_of_live_host_cannot_be_given_up() {
    let cluster = TestCluster::new(2);
    cluster.pool("n2", "fast");
    cluster.run("volume create data --size 1M --pool n2:fast").success();
    let client = cluster.client("n1");
    let incarnation = cluster.block_on(client.node("n2")).unwrap().incarnation;
    let lost = Some(LostHostDeclaration { operator: "me".into(), vms: BTreeMap::new(), give_up_data: true });
    let refused = cluster.block_on(client.remove_node("n2", &RemoveNode { incarnation, lost })).unwrap_err();
    assert!(refused.message.contains("n2 is alive"), "{refused:?}");
    cluster.run("volume show data").success();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn lost_firmware_variables_are_replaced() {
    let mut cluster = TestCluster::new(3);
    cluster.add_pools("fast");
    cluster.run("volume create root --size 4M --pool n1:fast --pool n2:fast").success();
    cluster.run("volume create vars --size 1M --pool n3:fast").success();
    cluster.run("vm create web --volume root --firmware uefi --firmware-vars vars --node n3 --wait").success();
    cluster.kill("n3");
    cluster.wait_down("n3");

    let report: Value = cluster.retry("node remove n3 --lost --operator me --give-up-data --yes -o json").json();
    assert_eq!(report["deleted_vms"], serde_json::json!([]), "{report}");
    assert_eq!(report["new_firmware"], serde_json::json!(["web"]), "{report}");

    let mut names = cluster.names("volume list");
    names.sort_unstable();
    assert_eq!(names, ["root", "web-firmware"]);
    cluster.run("vm start web --node n1 --wait").success();
}
