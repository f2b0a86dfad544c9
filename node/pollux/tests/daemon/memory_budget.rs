//! The memory budget of a node: setting it, and the refusals of pairs that do not fit.

use serde_json::json;

use crate::harness::TestCluster;

#[test]
fn pair_waits_for_a_node_with_memory_budget() {
    let cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --memory 128M --wait").success();
    cluster.set_fakes(|fakes| fakes.stall_copy = true);
    let budget = cluster.json("node show n2")["memory_budget"].clone();
    assert_eq!(budget["is_default"], true);
    let base = budget["reserved_mib"].as_u64().unwrap();
    let share = 384;

    // No node has room, which the request and the dry run both say.
    cluster.run("node set n2 --memory-budget 1M").failed(2, &["give 512 to"]);
    for node in ["n2", "n3"] {
        cluster.run(&format!("node set {node} --memory-budget {base}")).success();
    }
    let remedy = format!("`pollux node set n2 --memory-budget {}M`", base + share);
    cluster.run("vm protect web lockstep").failed(4, &["VM web needs 384 MiB", &remedy]);
    let dry_run = cluster.run("vm protect web lockstep --dry-run").out;
    assert!(dry_run.contains("memory budget of n3"), "{dry_run}");

    // A VM that asks for lockstep from its creation runs, and is reported.
    cluster.run("vm create db --kernel /boot/vmlinuz --node n1 --memory 128M --protect lockstep").success();
    cluster.wait_json("cluster status", |status| status.to_string().contains("has no room for another pair"));

    // The leader passes over n2, which would otherwise be its first choice.
    cluster.run(&format!("node set n3 --memory-budget {}", base + share)).success();
    cluster.wait_json("vm show db", |db| db["secondary"]["node"] == "n3");
    let full = json!({ "total_mib": base + share, "reserved_mib": base + share, "is_default": false });
    assert_eq!(cluster.json("node show n3")["memory_budget"], full);
    let metrics = cluster.run("metrics").success().out;
    assert!(metrics.contains(&format!("pollux_memory_reserved_bytes {}\n", (base + share) << 20)), "{metrics}");
    cluster.run("vm migrate db --to n2").failed(4, &["memory budget of n2"]);

    let reset = cluster.run("node set n2 --default-memory-budget").success().out;
    assert!(reset.contains("(default)"), "{reset}");
    cluster.set_fakes(|fakes| fakes.stall_copy = false);
}
