//! Any node reports the resource usage of a guest with a known workload, and what it waits for.

use std::process::Command;

use pollux_system_tests::{SETTLE, TestCluster, exit, wait_for};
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

/// Waits until the last five seconds of `web` have this cause as their longest wait.
#[track_caller]
fn wait_for_cause(cluster: &TestCluster, cause: &str) {
    wait_for(cause, SETTLE, || {
        let top: Value = cluster.run("n3", "top").try_json()?;
        let usage = &top["usage"]["vms"]["web"];
        let [total, replica, link] =
            ["wait_us", "replica_wait_us", "link_wait_us"].map(|part| usage[part].as_u64().unwrap_or(0));
        let part = match cause {
            "link" => link,
            "replica" => replica,
            _ => total.saturating_sub(replica + link),
        };
        // Most of the injected delay, and most of all waiting.
        if part > 15_000 && part > total / 4 * 3 { Ok(()) } else { Err(usage.to_string()) }
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn history_names_the_slow_part_and_outlives_its_host() {
    let cluster = TestCluster::start(3);
    let (guest, _) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    let _ = cluster.run("n3", "vm protect web restart").code(exit::OK);
    // Zeros would not reach the disks.
    guest.shell("dd if=/dev/urandom of=/data bs=4k count=200");
    guest.shell("(while :; do dd if=/data of=/dev/vda bs=4k oflag=direct; done) > /dev/null 2>&1 &");

    for (fault, cause) in [("n1 io-slow", "local-disk"), ("n2 io-slow", "replica"), ("n2 slow", "link")] {
        cluster.wait_healthy();
        let _ = cluster.run("n3", "chaos allow 10m --operator test").code(exit::OK);
        let _ = cluster.run("n3", &format!("chaos inject {fault} --for 5m")).code(exit::OK);
        wait_for_cause(&cluster, cause);
        let _ = cluster.run("n3", "chaos abort").code(exit::OK);
    }

    // Only the copies on the other hosts are left.
    let died_at = last_sample(&cluster, "hour");
    cluster.kill("n1");
    cluster.wait_running_on("n2");
    let (client, runtime) = cluster.api("n3");
    let day = runtime.block_on(client.vm_history("web", "day")).unwrap();
    assert!(day.samples.iter().any(|minute| minute.link_wait_us > 0 && minute.at + 60_000 > died_at), "{day:?}");
    assert!(day.events.iter().any(|event| event.at > died_at), "{day:?}");
    let why: Value = cluster.run("n3", "vm why web").json();
    assert!(why["worst_wait"]["percent"].as_u64() > Some(20), "{why}");

    // After the next save, it also outlives all daemons.
    let saved = cluster.dir("n3").join("history").join(format!("vm-{}", why["vm"]["id"]));
    wait_for("the history to be saved", 2 * SETTLE, || saved.metadata().map_err(|error| error.to_string()));
    cluster.restart("n2");
    cluster.restart("n3");
    let month = runtime.block_on(client.vm_history("web", "month")).unwrap();
    assert!(month.samples.iter().any(|period| period.written_bytes_per_s > 0), "{month:?}");
    assert!(runtime.block_on(client.vm_history("web", "year")).is_err());
}

fn last_sample(cluster: &TestCluster, range: &str) -> u64 {
    let (client, runtime) = cluster.api("n3");
    runtime.block_on(client.vm_history("web", range)).unwrap().samples.last().unwrap().at
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_that_waits_for_a_core_is_told_so() {
    let cluster = TestCluster::start(1);
    let (guest, _) = cluster.boot_vm("n1");
    guest.shell("(while :; do :; done) > /dev/null 2>&1 &");

    // The guest shares one core with a process that never sleeps, and has the smaller weight.
    let _ = cluster.run("n1", "vm set web --cpu-weight 10").code(exit::OK);
    let pin = |task: i32| {
        assert!(Command::new("taskset").args(["-a", "-p", "1", &task.to_string()]).output().unwrap().status.success())
    };
    pin(cluster.qemu_pid("n1"));
    let mut rival = cluster.host("n1").command(&["taskset", "1", "sh", "-c", "while :; do :; done"]).spawn().unwrap();
    wait_for("the wait to be named", 2 * SETTLE, || {
        let why: Value = cluster.run("n1", "vm why web").try_json()?;
        let wait = &why["recent_wait"];
        if wait["cause"] == "cpu" && wait["percent"].as_u64() > Some(25) { Ok(()) } else { Err(wait.to_string()) }
    });
    rival.kill().and_then(|()| rival.wait()).unwrap();
}
