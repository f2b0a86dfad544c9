//! Rebuilds of lost replicas, drains that take replicas along, and racks.

use std::fs;

use serde_json::Value;

use crate::harness::{TestCluster, wait_until};

fn with_pools(nodes: u8) -> TestCluster {
    let cluster = TestCluster::new(nodes);
    cluster.add_pools("fast");
    cluster
}

/// Imports the volume `name` with replicas in these pools, and returns its content.
pub(crate) fn import(cluster: &TestCluster, name: &str, pools: &str) -> Vec<u8> {
    let content: Vec<u8> = (0..1u32 << 19).flat_map(|word| word.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let image = cluster.dir().join("image");
    fs::write(&image, &content).unwrap();
    cluster.run(&format!("volume import {name} --from {} --format raw {pools}", image.display())).success();
    content
}

/// The nodes of a volume's replicas, if all of them are in sync.
fn synced_nodes(volume: &Value) -> Option<Vec<&str>> {
    let replicas = volume["replicas"].as_array().unwrap().iter();
    replicas.map(|replica| replica["node"].as_str().filter(|_| replica["state"] == "insync")).collect()
}

pub(crate) fn wait_replicas(cluster: &TestCluster, on: &str, name: &str, nodes: &[&str]) {
    let show = || cluster.run_on(on, &format!("volume show {name} -o json"));
    wait_until("the replicas", show, |output| {
        output.code == 0 && synced_nodes(&output.json()).as_deref() == Some(nodes)
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn replicas_of_a_dead_founder_are_rebuilt_in_another_rack() {
    // A leader keeps its vote, so the voters below depend on who leads.
    let mut cluster = TestCluster::led_by_n1(4);
    cluster.add_pools("fast");
    for (node, rack) in [("n1", "a"), ("n2", "b"), ("n3", "b"), ("n4", "c")] {
        cluster.run(&format!("node set {node} --rack {rack}")).success();
    }
    let content = import(&cluster, "data", "--pool n2:fast --pool n1:fast");
    cluster.run("cluster set --rebuild-after 10s").success();
    cluster.wait_json("node show n2", |node| node["ca_key"] == true);
    cluster.wait_json("cluster status", |status| status["voters"] == serde_json::json!(["n1", "n2", "n4"]));
    cluster.kill("n1");

    let status = || cluster.run_on("n3", "cluster status").out;
    wait_until("the announcement", status, |text| text.contains("n1 is down; the rebuild starts in"));
    wait_replicas(&cluster, "n3", "data", &["n2", "n4"]);
    let rebuild = &cluster.json_on("n3", "op list")[0];
    assert_eq!((&rebuild["rebuild"], &rebuild["trigger"]), (&true.into(), &"n1 is down".into()), "{rebuild}");

    // The new replica alone has the data, and the CA key is on two nodes again.
    cluster.run_on("n3", "volume replica remove data n2:fast").success();
    let copy = cluster.dir().join("copy");
    cluster.run_on("n3", &format!("volume export data --to {}", copy.display())).success();
    assert!(fs::read(&copy).unwrap() == content);
    wait_until("the key", || cluster.json_on("n3", "node show n4"), |node| node["ca_key"] == true);
}

#[test]
fn drain_takes_replicas_along_unless_they_differ() {
    let cluster = with_pools(3);
    import(&cluster, "data", "--pool n1:fast --pool n2:fast");
    cluster.damage_replica("data", 1 << 20);
    cluster.run("volume verify data").failed(10, &["data"]);
    cluster.run("volume replica remove data n2:fast").failed(4, &["may be the right one", "--repair --from"]);
    cluster.run("volume create logs --size 1M --pool n2:fast").success();

    let drain = cluster.spawn("node drain n2 --replicas");
    let is_blocked =
        |problem: &Value| problem["code"] == "rebuild_blocked" && problem["subjects"]["volumes"][0] == "data";
    cluster.wait_json("cluster status", |status| status["problems"].as_array().unwrap().iter().any(is_blocked));
    cluster.run("volume verify data --repair --from n2:fast").success();
    drain.join().unwrap().success();
    wait_replicas(&cluster, "n1", "data", &["n1", "n3"]);
    cluster.run("pool remove n2:fast").success();
}

#[test]
fn settings_and_replica_counts_are_checked() {
    let cluster = with_pools(2);
    assert_eq!(cluster.json("cluster show")["rebuild_after_s"], 600);
    for time in ["0s", "9s", "31days", "-5m", "10", "soon"] {
        cluster.run(&format!("cluster set --rebuild-after {time}")).failed(2, &["10", "30", "off"]);
    }
    cluster.run("cluster set").failed(2, &["--rebuild-after"]);
    let set = cluster.json("cluster set --rebuild-after OFF --balance auto");
    assert_eq!((&set["rebuild_after_s"], &set["auto_balance"]), (&Value::Null, &true.into()));

    import(&cluster, "data", "--pool n1:fast");
    cluster.run("volume set data --replicas 4").failed(2, &["1 to 3"]);
    cluster.run("volume set data --replicas 3").failed(4, &["no other healthy node"]);
    cluster.run("volume set data --replicas 2 --serial a/b").failed(2, &["serial"]);
    assert_eq!(cluster.json("volume show data")["wanted_replicas"], 1, "nothing is half done");
    cluster.run("volume set data --replicas 2").success();
    wait_replicas(&cluster, "n1", "data", &["n1", "n2"]);
    cluster.run("volume set data --replicas 1").failed(4, &["volume replica remove data"]);

    for node in ["n1", "n2"] {
        cluster.run(&format!("node set {node} --rack a")).success();
    }
    let status = cluster.run("cluster status").success().out;
    assert!(
        status.contains("the loss of a is NOT survived") && status.contains("all replicas of volume data"),
        "{status}"
    );
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn volumes_that_are_created_while_a_host_is_away_get_their_replica_later() {
    let mut cluster = TestCluster::new(3);
    for node in ["n1", "n2"] {
        cluster.pool(node, "fast");
    }
    cluster.stop("n2");
    cluster.wait_down("n2");

    cluster.run("volume create blank --size 1M").success();
    cluster.run("volume create single --size 1M --pool n1:fast").success();
    import(&cluster, "web", "--pool fast");
    cluster.run("vm create web --volume web --firmware uefi --no-start --protect none").success();
    cluster.run("vm clone web twin").success();
    cluster.start("n2");

    for name in ["blank", "web", "web-firmware", "twin", "twin-firmware"] {
        wait_replicas(&cluster, "n1", name, &["n1", "n2"]);
    }
    assert_eq!(cluster.json("volume show single")["wanted_replicas"], 1);
}
