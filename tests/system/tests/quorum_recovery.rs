//! A majority of voters is permanently lost. The survivors form a new cluster, which rejects members of the old one.

use std::{net::Ipv4Addr, path::Path};

use pollux_system_tests::{ADDRESS, COMMAND_TIMEOUT, SETTLE, TestCluster, exit, wait_for, wait_until};
use serde_json::Value;

const DB: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 11);

#[test]
#[ignore = "slow: deploy/test --all"]
fn survivors_form_a_new_cluster() {
    let cluster = TestCluster::start(4);
    ["n1", "n3"].iter().for_each(|node| cluster.add_pool(node, "disks"));
    cluster.create_volume_in("disks", "data", "16M", &["n1", "n3"]);
    cluster.restart_with("n4", &["--keep-guests", "2m"]);
    let db = cluster.create_vm("db", "n4", DB, &[]);
    let web = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let (boot, _) = (db.boot_id(), web.boot_id());
    web.shell("printf kept | dd of=/dev/vda bs=512 conv=notrunc,fsync 2>&1");

    // Losing two of three voters loses quorum.
    ["n1", "n2"].iter().for_each(|node| cluster.kill(node));
    cluster.run("n4", "cluster recover").assert_refused(exit::CONFLICT, &["in use"]);
    cluster.stop("n3");
    let plan: Value = cluster.run("n3", "cluster recover").json();
    let fates: Vec<_> = ["n1", "n2", "n3", "n4"].iter().map(|node| fate(&plan, node)).collect();
    assert_eq!(fates, ["lost", "lost", "founder", "survivor"], "{plan}");
    assert_eq!((plan["vms"][0]["name"].as_str(), &plan["volumes"]), (Some("web"), &Value::Array(Vec::new())), "{plan}");

    // Likely operator mistakes.
    let recover =
        |lost: &str| cluster.pollux("n3", &["cluster", "recover", "--lost", lost, "--operator", "ada", "--yes"]);
    recover("n1").assert_refused(exit::CONFLICT, &["majority"]);
    recover("n1,n2,n4").assert_refused(exit::CONFLICT, &["n4", "responds"]);
    recover("n1,n9").assert_refused(exit::NOT_FOUND, &["n9"]);
    let made: Value = recover("n1,n2").json();
    cluster.start_node("n3");

    let file = made["survivors"]["n4"].as_str().expect("a file for n4");
    assert!(Path::new(file).exists());
    let taken: Value = cluster.pollux("n4", &["cluster", "recover", "--take", file]).json();
    assert_eq!((&taken["cluster"], &taken["founder"]), (&made["cluster"], &Value::from("n3")));
    assert_eq!(taken["running"], true, "{taken}");
    assert!(!Path::new(file).exists(), "a private key stays nowhere else");
    cluster.stop("n4");
    cluster.start_node("n4");
    wait_for("n4 to be part of the new cluster", SETTLE, || {
        let status: Value = cluster.run("n4", "cluster status").try_json()?;
        if status["id"] == made["cluster"] { Ok(()) } else { Err(status.to_string()) }
    });
    assert_eq!(db.boot_id(), boot, "its guest was only paused");

    // As after any loss of a host.
    for node in ["n1", "n2"] {
        let remove = ["node", "remove", node, "--lost", "--operator", "ada", "--yes"];
        wait_for("the lost nodes to be removed", SETTLE, || {
            cluster.pollux("n4", &remove).try_json::<Value>().map(drop)
        });
    }
    let _: Value = cluster.run("n4", "vm start web --node n3 --wait").json();
    web.boot_id();
    assert_eq!(web.run("head -c 4 /dev/vda", COMMAND_TIMEOUT).output.trim(), "kept");

    // A node declared lost comes back.
    cluster.launch("n2");
    let log = || cluster.host("n3").log_tail(200);
    wait_until("n2 to be turned away", log, |log| log.contains("from=10.77.0.2") && log.contains("UnknownIssuer"));
    let nodes: Value = cluster.run("n3", "node list").json();
    assert_eq!(nodes.as_array().map(Vec::len), Some(2), "{nodes}");
}

fn fate<'a>(plan: &'a Value, name: &str) -> &'a str {
    let nodes = plan["nodes"].as_array().expect("there are nodes");
    let node = nodes.iter().find(|node| node["name"] == name);
    node.and_then(|node| node["fate"].as_str()).unwrap_or("missing")
}
