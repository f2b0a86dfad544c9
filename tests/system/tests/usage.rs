//! A guest works at a known rate, and any node tells what it uses, before and after a move.

use std::net::Ipv4Addr;

use pollux_system_tests::{
    World,
    waiting::{SETTLE, until},
};
use serde_json::Value;

/// Writes of 4 KiB a second.
const RATE: u32 = 50;

#[test]
#[ignore = "slow: deploy/test --all"]
fn the_usage_of_a_guest_is_told_of_the_host_that_runs_it() {
    let world = World::start(2);
    world.have_pools();
    world.make_volume("data", "64M", &["n1", "n2"]);
    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    guest.boot();
    guest.works_on_disk(2048, RATE);
    let is_told = |of: &str, other: &str| {
        until("the guest's usage", SETTLE, || {
            let _ = guest.disk_work();
            let top: Value = world.pollux(other, &["top"]).json();
            let (vm, nodes) = (&top["usage"]["vms"]["web"], &top["usage"]["nodes"]);
            let all = ["cpu_percent", "memory_bytes", "wait_us", "received_bytes_per_s", "sent_bytes_per_s"];
            let written = vm["written_bytes_per_s"].as_u64().unwrap_or_default();
            // A busy host lets the guest fall behind.
            let is_right = all.iter().all(|it| vm[it].as_f64() > Some(0.0))
                && (u64::from(RATE) * 1024..u64::from(RATE) * 8192).contains(&written)
                && nodes[of]["written_bytes_per_s"] == written
                && nodes[other]["written_bytes_per_s"] == 0;
            if is_right { Ok(()) } else { Err(top["usage"].to_string()) }
        });
    };
    is_told("n1", "n2");

    let (client, runtime) = world.api("n2");
    for hour in [runtime.block_on(client.vm_usage("web")).unwrap(), runtime.block_on(client.node_usage("n1")).unwrap()]
    {
        assert!(hour.is_sorted_by_key(|it| it.at) && hour.iter().any(|it| it.written_bytes_per_s > 0), "{hour:?}");
    }

    world.moves("n1", "n2");
    is_told("n2", "n1");
}
