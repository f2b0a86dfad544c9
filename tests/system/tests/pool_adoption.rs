//! A host dies or is reinstalled with its disks intact. Another node adopts its pool, whose replicas may be outdated.

use pollux_system_tests::{ADDRESS, SETTLE, TestCluster, exit, wait_for};
use serde_json::Value;

#[test]
#[ignore = "slow: deploy/test --all"]
fn another_host_adopts_a_pool() {
    let cluster = TestCluster::start(3);
    ["n1", "n2"].iter().for_each(|node| cluster.add_pool(node, "disks"));
    cluster.create_volume_in("disks", "data", "16M", &["n1", "n2"]);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    let disk = cluster.pool_dir_at("n2:disks");
    let take = ["pool", "add", "disks", &disk.to_string_lossy(), "--allow-unsafe-storage"];
    cluster.pollux("n3", &take).assert_refused(exit::CONFLICT, &["alive"]);
    let other_name = ["pool", "add", "fast", &disk.to_string_lossy(), "--allow-unsafe-storage"];
    cluster.pollux("n3", &other_name).assert_refused(exit::CONFLICT, &["disks of n2"]);

    cluster.kill("n2");
    guest.shell("printf later | dd of=/dev/vda bs=512 conv=notrunc,fsync 2>&1");
    wait_for("n3 to have the pool", SETTLE, || cluster.pollux("n3", &take).try_json::<Value>().map(drop));
    wait_for("the replica in it to be rebuilt", SETTLE, || {
        let volume: Value = cluster.run("n1", "volume show data").try_json()?;
        let there = |replica: &Value| replica["place"] == "n3:disks" && replica["in_sync"] == true;
        let replicas = volume["replicas"].as_array();
        if replicas.is_some_and(|all| all.iter().any(there)) { Ok(()) } else { Err(volume.to_string()) }
    });

    // The host that had it comes back without it, and leaves it alone.
    cluster.start_node("n2");
    wait_for("n2 to be back", SETTLE, || {
        let pools: Value = cluster.run("n2", "pool list").try_json()?;
        let places = pools.as_array().into_iter().flatten().map(|pool| pool["place"].as_str().unwrap_or_default());
        if places.eq(["n1:disks", "n3:disks"]) { Ok(()) } else { Err(pools.to_string()) }
    });
    let equal: Value = cluster.run("n1", "volume verify data").json();
    assert_eq!(equal["result"], "equal", "{equal}");
}
