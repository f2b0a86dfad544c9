//! The host with a volume's newest replica is permanently lost. A stale replica is preserved, and an operator can
//! accept it.

use std::time::Duration;

use pollux_system_tests::{ADDRESS, COMMAND_TIMEOUT, SETTLE, TestCluster, exit, wait_for};
use serde_json::Value;

/// Time after which an unresponsive host may be declared lost.
const LOST_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "slow: deploy/test --all"]
fn operator_accepts_a_stale_replica() {
    let cluster = TestCluster::start(4);
    ["n1", "n2"].iter().for_each(|node| cluster.add_pool(node, "disks"));
    cluster.create_volume_in("disks", "data", "16M", &["n1", "n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let write = |word: &str| {
        guest.shell(&format!("printf {word} | dd of=/dev/vda bs=512 conv=notrunc,fsync 2>&1"));
    };
    write("older");
    cluster.kill("n2");
    write("newer");
    cluster.kill("n1");
    cluster.start_node("n2");

    let accept = ["volume", "accept", "data", "--from", "n2:disks", "--operator", "ada", "--yes"];
    cluster.pollux("n3", &accept).assert_refused(exit::CONFLICT, &["n1", "unresponsive"]);
    wait_for("the host to count as down", LOST_TIMEOUT, || {
        let problems = cluster.status("n3").problems;
        let reported =
            problems.iter().any(|problem| problem.what.contains("node n1 is down") && problem.what.contains("VM web"));
        reported.then_some(()).ok_or_else(|| format!("{problems:?}"))
    });
    cluster.run("n3", "vm restart web").assert_refused(exit::CONFLICT, &["web", "n1, which is down"]);
    wait_for("the VM to be released", LOST_TIMEOUT, || {
        cluster.run("n3", "vm release web --operator ada --yes").try_json::<Value>().map(drop)
    });
    // The advice is to accept the stale replica, not to delete it.
    wait_for("the older copy to be offered", SETTLE, || {
        let status: Value = cluster.run("n3", "cluster status").try_json()?;
        let offers = |problem: &Value| {
            problem["todo"].as_str().is_some_and(|hint| hint.contains("volume accept data --from n2:disks"))
        };
        let is_offered = status["problems"].as_array().is_some_and(|all| all.iter().any(offers));
        if is_offered { Ok(()) } else { Err(status["problems"].to_string()) }
    });
    wait_for("the older copy to be all there is", LOST_TIMEOUT, || {
        cluster.pollux("n3", &accept).try_json::<Value>().map(drop)
    });

    let _: Value = cluster.run("n3", "vm start web --node n2 --wait").json();
    guest.boot_id();
    assert_eq!(guest.run("head -c 5 /dev/vda", COMMAND_TIMEOUT).output.trim(), "older");

    // When the newer replica returns, it is orphaned and deleted.
    cluster.start_node("n1");
    wait_for("n1 to delete what it had", SETTLE, || {
        let volume: Value = cluster.run("n1", "volume show data").try_json()?;
        let left = std::fs::read_dir(cluster.pool_dir_at("n1:disks")).map_err(|error| error.to_string())?;
        let left = left.flatten().filter(|entry| !entry.file_name().to_string_lossy().starts_with('.')).count();
        match volume["replicas"].as_array().map(Vec::len) {
            Some(1) if left == 0 => Ok(()),
            replicas => Err(format!("{replicas:?} replicas, {left} files")),
        }
    });
}
