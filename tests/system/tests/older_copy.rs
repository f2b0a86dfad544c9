//! The host with the newest copy of a volume is lost for good. An older one is on another: nobody deletes that, and an operator can go on with it.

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
/// Silence of a host after which it may be declared lost.
const LOST: Duration = Duration::from_secs(30);

#[test]
#[ignore = "slow: deploy/test --all"]
fn an_operator_goes_on_with_an_older_copy() {
    let world = World::start(4);
    ["n1", "n2"].iter().for_each(|node| world.have_pool(node, "disks"));
    world.make_volume_in("disks", "data", "16M", &["n1", "n2"]);
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data"]);
    let write = |word: &str| {
        let ran = guest.run(&format!("printf {word} | dd of=/dev/vda bs=512 conv=notrunc,fsync 2>&1"), SOON);
        assert_eq!(ran.code, 0, "{}", ran.output);
    };
    write("older");
    world.kill("n2");
    write("newer");
    world.kill("n1");
    world.start_again("n2");

    let accept = ["volume", "accept", "data", "--from", "n2:disks", "--operator", "ada", "--yes"];
    world.pollux("n3", &accept).refused(exit::CONFLICT, &["n1", "silent"]);
    until("the host to count as down", LOST, || {
        let problems = world.cluster("n3").problems;
        let told = problems.iter().any(|it| it.what.contains("node n1 is down") && it.what.contains("VM web"));
        told.then_some(()).ok_or_else(|| format!("{problems:?}"))
    });
    world.pollux("n3", &["vm", "restart", "web"]).refused(exit::CONFLICT, &["web", "n1, which is down"]);
    until("the VM to be released", LOST, || {
        world.pollux("n3", &["vm", "release", "web", "--operator", "ada", "--yes"]).try_json::<Value>().map(drop)
    });
    // The advice leads to the older copy, and not to its end.
    until("the older copy to be offered", SETTLE, || {
        let cluster: Value = world.pollux("n3", &["cluster", "status"]).try_json()?;
        let offers = |problem: &Value| {
            problem["todo"].as_str().is_some_and(|todo| todo.contains("volume accept data --from n2:disks"))
        };
        if cluster["problems"].as_array().is_some_and(|all| all.iter().any(offers)) {
            Ok(())
        } else {
            Err(cluster["problems"].to_string())
        }
    });
    until("the older copy to be all there is", LOST, || world.pollux("n3", &accept).try_json::<Value>().map(drop));

    let _: Value = world.pollux("n3", &["vm", "start", "web", "--node", "n2", "--wait"]).json();
    guest.boot();
    assert_eq!(guest.run("head -c 5 /dev/vda", SOON).output.trim(), "older");

    // What comes back of the newest is nobody's, and goes.
    world.start_again("n1");
    until("n1 to delete what it had", SETTLE, || {
        let volume: Value = world.pollux("n1", &["volume", "show", "data"]).try_json()?;
        let left = std::fs::read_dir(world.pool_at("n1:disks")).map_err(|error| error.to_string())?;
        let left = left.flatten().filter(|entry| !entry.file_name().to_string_lossy().starts_with('.')).count();
        match volume["replicas"].as_array().map(Vec::len) {
            Some(1) if left == 0 => Ok(()),
            replicas => Err(format!("{replicas:?} replicas, {left} files")),
        }
    });
}
