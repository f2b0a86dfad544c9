//! All hosts get other addresses at once, as when a cluster moves to another subnet.

use serde_json::Value;

use crate::harness::{TestCluster, address, wait_for};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// Offset of the new addresses from the old ones.
const ADDRESS_OFFSET: u8 = 7;

#[test]
fn a_whole_cluster_moves_to_other_addresses() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    NODES.iter().for_each(|node| cluster.stop(node));

    let new = |node: u8| address(node + ADDRESS_OFFSET).to_string();
    let moved: Vec<String> = (1..=3).map(|node| format!("{}={}", address(node), new(node))).collect();
    for (node, number) in NODES.iter().zip(1..) {
        let (listen, dir) = (new(number), cluster.state_dir(node).display().to_string());
        let mut words = vec!["node", "readdress", "--listen", &listen, "--dir", &dir, "-o", "json"];
        moved.iter().for_each(|moved| words.extend(["--moved", moved]));
        let report: Value = cluster.on(node, &words).success().json();
        assert_eq!(report["listen"], listen);
    }
    NODES.iter().for_each(|node| cluster.start(node));

    let wanted: Vec<String> = (1..=3).map(new).collect();
    for via in NODES {
        wait_for("every node to know all new addresses", || {
            let output = cluster.run_on(via, "node list -o json");
            let all: Vec<Value> = if output.code == 0 { output.json() } else { Vec::new() };
            let alive = all.iter().all(|node| node["health"] == "alive");
            let there = all.iter().filter_map(|node| node["address"].as_str()).eq(&wanted);
            if alive && there { Ok(()) } else { Err(format!("{output:?}")) }
        });
    }
    cluster.wait_json("vm show web", |web| web["runtime"] == "running");
    cluster.run_on("n3", "vm migrate web --to n2").success();
}
