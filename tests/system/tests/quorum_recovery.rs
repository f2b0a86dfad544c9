//! A majority of voters is permanently lost. The survivors form a new cluster, which rejects members of the old one.

use std::{net::Ipv4Addr, path::Path, time::Duration};

use pollux_system_tests::{
    TestCluster,
    cli_runner::exit,
    wait::{SETTLE, wait_for},
};
use serde_json::Value;

const WEB: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
const DB: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 11);
/// Longest time for a command in a guest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "slow: deploy/test --all"]
fn survivors_form_a_new_cluster() {
    let world = TestCluster::start(4);
    ["n1", "n3"].iter().for_each(|node| world.add_pool(node, "disks"));
    world.create_volume_in("disks", "data", "16M", &["n1", "n3"]);
    world.restart_with("n4", &["--keep-guests", "2m"]);
    let db = world.create_vm("db", "n4", DB, &[]);
    let web = world.create_vm("web", "n1", WEB, &["--volume", "data"]);
    let ran = web.run("printf kept | dd of=/dev/vda bs=512 conv=notrunc,fsync 2>&1", COMMAND_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.output);
    let boot = db.boot_id();

    // Losing two of three voters loses quorum.
    ["n1", "n2"].iter().for_each(|node| world.kill(node));
    world.pollux("n4", &["cluster", "recover"]).assert_refused(exit::CONFLICT, &["in use"]);
    world.stop("n3");
    let plan: Value = world.pollux("n3", &["cluster", "recover"]).json();
    let fates: Vec<_> = ["n1", "n2", "n3", "n4"].iter().map(|node| fate(&plan, node)).collect();
    assert_eq!(fates, ["lost", "lost", "founder", "survivor"], "{plan}");
    assert_eq!((plan["vms"][0]["name"].as_str(), &plan["volumes"]), (Some("web"), &Value::Array(Vec::new())), "{plan}");

    // Likely operator mistakes.
    let recover =
        |lost: &str| world.pollux("n3", &["cluster", "recover", "--lost", lost, "--operator", "ada", "--yes"]);
    recover("n1").assert_refused(exit::CONFLICT, &["majority"]);
    recover("n1,n2,n4").assert_refused(exit::CONFLICT, &["n4", "responds"]);
    recover("n1,n9").assert_refused(exit::NOT_FOUND, &["n9"]);
    let made: Value = recover("n1,n2").json();
    world.start_node("n3");

    let file = made["survivors"]["n4"].as_str().expect("a file for n4");
    assert!(Path::new(file).exists());
    let taken: Value = world.pollux("n4", &["cluster", "recover", "--take", file]).json();
    assert_eq!((&taken["cluster"], &taken["founder"]), (&made["cluster"], &Value::from("n3")));
    assert_eq!(taken["running"], true, "{taken}");
    assert!(!Path::new(file).exists(), "a private key stays nowhere else");
    world.stop("n4");
    world.start_node("n4");
    wait_for("n4 to be part of the new cluster", SETTLE, || {
        let status: Value = world.pollux("n4", &["cluster", "status"]).try_json()?;
        if status["id"] == made["cluster"] { Ok(()) } else { Err(status.to_string()) }
    });
    assert_eq!(db.boot_id(), boot, "its guest was only paused");

    // As after any loss of a host.
    for node in ["n1", "n2"] {
        let remove = ["node", "remove", node, "--lost", "--operator", "ada", "--yes"];
        wait_for("the lost nodes to be removed", SETTLE, || world.pollux("n4", &remove).try_json::<Value>().map(drop));
    }
    let _: Value = world.pollux("n4", &["vm", "start", "web", "--node", "n3", "--wait"]).json();
    web.boot_id();
    assert_eq!(web.run("head -c 4 /dev/vda", COMMAND_TIMEOUT).output.trim(), "kept");

    // A node declared lost comes back.
    world.launch("n2");
    wait_for("n2 to be turned away", SETTLE, || {
        let log = world.host("n3").log_tail(200);
        if log.contains("from=10.77.0.2") && log.contains("UnknownIssuer") { Ok(()) } else { Err(log) }
    });
    let nodes: Value = world.pollux("n3", &["node", "list"]).json();
    assert_eq!(nodes.as_array().map(Vec::len), Some(2), "{nodes}");
}

fn fate<'a>(plan: &'a Value, name: &str) -> &'a str {
    let nodes = plan["nodes"].as_array().expect("there are nodes");
    let node = nodes.iter().find(|node| node["name"] == name);
    node.and_then(|node| node["fate"].as_str()).unwrap_or("missing")
}
