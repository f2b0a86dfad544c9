//! `vm why` before and after a migration: the reason for a VM's placement, and what rules out other nodes.

use serde_json::Value;

use crate::harness::TestCluster;

/// The reason for the VM's placement.
fn because(why: &Value) -> &str {
    why["because"]["text"].as_str().unwrap_or_default()
}

/// The field of each node.
fn node_fields<'a>(why: &'a Value, field: &str) -> Vec<&'a Value> {
    why["nodes"].as_array().into_iter().flatten().map(|node| &node[field]).collect()
}

#[test]
fn why_explains_placement_and_alternatives() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    let at_home = cluster.json_on("n3", "vm why web");
    assert!(because(&at_home).contains("starts on n1"), "{at_home}");
    assert_eq!(at_home["last_move"], Value::Null);
    assert_eq!(node_fields(&at_home, "fits"), [true; 3], "{at_home}");
    assert_eq!(node_fields(&at_home, "here"), [true, false, false], "{at_home}");

    cluster.run_on("n3", "vm migrate web --to n2").success();
    let moved = cluster.json_on("n3", "vm why web");
    assert!(because(&moved).contains("runs on n2 after a pause"), "{moved}");
    assert_eq!(moved["last_move"]["result"], "succeeded", "{moved}");

    // A dead node is reported as such, without guessing at its host info.
    cluster.kill("n3");
    cluster.wait_json("vm why web", |why| {
        let n3 = &why["nodes"][2];
        n3["node"] == "n3" && n3["fits"] == false && n3["obstacles"][0]["about"] == "peer"
    });

    // A stopped VM is reported as stopped, along with where it could run.
    cluster.run("vm stop web --force").success();
    let stopped = cluster.json_on("n1", "vm why web");
    assert!(because(&stopped).contains("stopped on n2"), "{stopped}");
    assert_eq!(node_fields(&stopped, "here"), [false; 3], "{stopped}");
}

#[test]
fn stopped_vm_reports_lost_host_or_volume() {
    let mut cluster = TestCluster::new(3);
    cluster.pool("n2", "fast");
    cluster.run("volume create far --size 16M --pool n2:fast").success();
    cluster.run("vm create homeless --node n2 --kernel /boot/vmlinuz --no-start").success();
    cluster.run("vm create diskless --node n1 --kernel /boot/vmlinuz --no-start --volume far").success();
    cluster.kill("n2");
    cluster.wait_down("n2");

    cluster.run("vm start homeless").failed(4, &["n2, which is down"]);
    let why = cluster.json("vm why diskless");
    assert_eq!(node_fields(&why, "fits"), [false; 3], "{why}");
    assert!(why.to_string().contains("no healthy node has volume far in sync"), "{why}");
}
