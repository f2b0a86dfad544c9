//! Any node reports the resource usage of a guest with a known workload, before and after a migration.

use pollux_system_tests::{SETTLE, TestCluster, wait_for};
use serde_json::Value;

/// Writes of 4 KiB a second.
const RATE: u32 = 50;

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_usage_is_attributed_to_its_host() {
    let cluster = TestCluster::start(2);
    let (guest, _) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    guest.start_disk_workload(2048, RATE);
    let wait_usage = |owner: &str, other: &str| {
        wait_for("the guest's usage", SETTLE, || {
            let _ = guest.disk_stats();
            let top: Value = cluster.run(other, "top").json();
            let vm = &top["usage"]["vms"]["web"];
            let nodes = &top["usage"]["nodes"];
            let all = ["cpu_percent", "memory_bytes", "wait_us", "received_bytes_per_s", "sent_bytes_per_s"];
            let written = vm["written_bytes_per_s"].as_u64().unwrap_or_default();
            // A busy host lets the guest fall behind.
            let is_right = all.iter().all(|field| vm[field].as_f64() > Some(0.0))
                && (u64::from(RATE) * 1024..u64::from(RATE) * 8192).contains(&written)
                && nodes[owner]["written_bytes_per_s"] == written
                && nodes[other]["written_bytes_per_s"] == 0;
            if is_right { Ok(()) } else { Err(top["usage"].to_string()) }
        });
    };
    wait_usage("n1", "n2");

    let (client, runtime) = cluster.api("n2");
    for hour in [runtime.block_on(client.vm_usage("web")).unwrap(), runtime.block_on(client.node_usage("n1")).unwrap()]
    {
        assert!(
            hour.is_sorted_by_key(|sample| sample.at) && hour.iter().any(|sample| sample.written_bytes_per_s > 0),
            "{hour:?}"
        );
    }

    cluster.migrate("n1", "n2");
    wait_usage("n2", "n1");
}
