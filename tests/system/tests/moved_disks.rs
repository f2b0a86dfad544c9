//! A host dies, or is installed anew, and its disks are well: another node takes over its pool, with every replica in it.

use std::{net::Ipv4Addr, time::Duration};

use pollux_system_tests::{
    World,
    cli::exit,
    waiting::{SETTLE, until},
};
use serde_json::Value;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
/// Longest time for a command in the guest.
const SOON: Duration = Duration::from_secs(20);

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_pool_goes_on_in_another_host() {
    let world = World::start(3);
    ["n1", "n2"].iter().for_each(|node| world.have_pool(node, "disks"));
    world.make_volume_in("disks", "data", "16M", &["n1", "n2"]);
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data"]);
    let disk = world.pool_at("n2:disks");
    let take = ["pool", "add", "disks", &disk.to_string_lossy()];
    world.pollux("n3", &take).refused(exit::CONFLICT, &["alive"]);
    let other_name = ["pool", "add", "fast", &disk.to_string_lossy()];
    world.pollux("n3", &other_name).refused(exit::CONFLICT, &["disks of n2"]);

    world.kill("n2");
    let ran = guest.run("printf later | dd of=/dev/vda bs=512 conv=notrunc,fsync 2>&1", SOON);
    assert_eq!(ran.code, 0, "{}", ran.output);
    until("n3 to have the pool", SETTLE, || world.pollux("n3", &take).try_json::<Value>().map(drop));
    until("the replica in it to catch up", SETTLE, || {
        let volume: Value = world.pollux("n1", &["volume", "show", "data"]).try_json()?;
        let there = |replica: &Value| replica["place"] == "n3:disks" && replica["in_sync"] == true;
        let replicas = volume["replicas"].as_array();
        if replicas.is_some_and(|all| all.iter().any(there)) { Ok(()) } else { Err(volume.to_string()) }
    });

    // The host that had it comes back without it, and leaves it alone.
    world.start_again("n2");
    until("n2 to be back", SETTLE, || {
        let pools: Value = world.pollux("n2", &["pool", "list"]).try_json()?;
        let places = pools.as_array().into_iter().flatten().map(|pool| pool["place"].as_str().unwrap_or_default());
        if places.eq(["n1:disks", "n3:disks"]) { Ok(()) } else { Err(pools.to_string()) }
    });
    let equal: Value = world.pollux("n1", &["volume", "verify", "data"]).json();
    assert_eq!(equal["result"], "equal", "{equal}");
}
