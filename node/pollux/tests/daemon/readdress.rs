//! The procedures of "Changing IP addresses" in docs/hosts.md.

use std::fs;

use serde_json::Value;

use crate::harness::{TestCluster, address, wait_for, wait_until};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

impl TestCluster {
    /// Gives the stopped nodes the addresses with these numbers, with the same list on each.
    fn readdress_all(&self, numbers: [u8; 3]) {
        let moved: Vec<String> =
            (1..).zip(numbers).map(|(old, new)| format!("{}={}", address(old), address(new))).collect();
        for (node, number) in NODES.into_iter().zip(numbers) {
            let listen = address(number).to_string();
            let dir = self.state_dir(node).display().to_string();
            let mut words = vec!["node", "readdress", "--listen", &listen, "--dir", &dir, "-o", "json"];
            moved.iter().for_each(|moved| words.extend(["--moved", moved]));
            let report: Value = self.on(node, &words).success().json();
            assert_eq!(report["listen"], listen);
        }
    }

    /// Waits until every node reaches the others at the addresses with these numbers.
    fn wait_addresses(&self, numbers: [u8; 3]) {
        let wanted = numbers.map(|number| address(number).to_string());
        for via in NODES {
            wait_for("every node to know all new addresses", || {
                let output = self.run_on(via, "node list -o json");
                let all: Vec<Value> = if output.code == 0 { output.json() } else { Vec::new() };
                let alive = all.iter().all(|node| node["health"] == "alive");
                let there = all.iter().filter_map(|node| node["address"].as_str()).eq(&wanted);
                if alive && there { Ok(()) } else { Err(format!("{output:?}")) }
            });
        }
    }

    fn node_file(&self, node: &str) -> String {
        fs::read_to_string(self.state_dir(node).join("node.json")).unwrap()
    }
}

#[test]
fn a_whole_cluster_moves_to_other_addresses() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    NODES.iter().for_each(|node| cluster.stop(node));

    cluster.readdress_all([8, 9, 10]);
    NODES.iter().for_each(|node| cluster.start(node));

    cluster.wait_addresses([8, 9, 10]);
    cluster.wait_json("vm show web", |web| web["runtime"] == "running");
    cluster.run_on("n3", "vm migrate web --to n2").success();
}

#[test]
fn one_host_moves_while_the_others_run() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    let readdress = format!("node readdress --listen {} --dir {}", address(9), cluster.state_dir("n2").display());
    cluster.run(&readdress).failed(4, &["stop that one first"]);

    cluster.stop("n2");
    cluster
        .run(&format!("{readdress} --moved 127.0.0.1:1=127.0.0.1:2 --moved 127.0.0.1:1=127.0.0.1:3"))
        .failed(2, &["two new"]);
    cluster.run(&readdress).success();
    cluster.start("n2");

    cluster.wait_addresses([1, 9, 3]);
    cluster.run("vm migrate web --to n2").success();
}

#[test]
fn hosts_that_exchange_addresses_keep_their_quorum_after_a_restart() {
    let mut cluster = TestCluster::new(3);
    NODES.iter().for_each(|node| cluster.stop(node));
    // Every new address is the old one of another host.
    cluster.readdress_all([2, 3, 1]);
    let with_list = NODES.map(|node| cluster.node_file(node));

    NODES.iter().for_each(|node| cluster.start(node));
    cluster.wait_addresses([2, 3, 1]);
    for node in NODES {
        wait_until("the list to be dropped", || cluster.node_file(node), |file| !file.contains("moved"));
    }

    // The hosts may also restart before they have dropped it, and 0.4.0 never did.
    NODES.iter().for_each(|node| cluster.stop(node));
    for (node, file) in NODES.into_iter().zip(with_list) {
        fs::write(cluster.state_dir(node).join("node.json"), file).unwrap();
    }
    NODES.iter().for_each(|node| cluster.start(node));
    cluster.wait_addresses([2, 3, 1]);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n3 --wait").success();
    cluster.run("vm migrate web --to n2").success();
}
