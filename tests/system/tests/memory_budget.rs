//! The daemons' real memory stays within the shares that their budgets assume (safety rule 20).

use std::{
    fs,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use pollux_system_tests::{ADDRESS, SETTLE, TestCluster};
use serde_json::Value;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// Two migrations at a time must leave most of the smallest base share to everything else.
const MIGRATION_MIB_MAX: u64 = 128;

fn anonymous_mib(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the daemon runs");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("Linux reports it");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") >> 10
}

/// The peak of each daemon's anonymous memory during `work`, in MiB.
fn peak_mib(cluster: &TestCluster, what: &str, work: impl FnOnce()) -> [u64; 3] {
    let pids = NODES.map(|node| cluster.daemon_pid(node));
    let (running, ended) = mpsc::sync_channel::<()>(0);
    let sampler = thread::spawn(move || {
        let mut peaks = pids.map(anonymous_mib);
        while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            for (peak, pid) in peaks.iter_mut().zip(pids) {
                *peak = anonymous_mib(pid).max(*peak);
            }
        }
        peaks
    });
    work();
    drop(running);

    let peaks = sampler.join().expect("no daemon has exited");
    println!("{what}: {peaks:?} MiB on {NODES:?}");
    peaks
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn pair_and_migration_stay_within_their_shares() {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    cluster.create_volume("data", "64M", &NODES);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data", "--memory", "512M"]);
    let boot = guest.boot_id();
    guest.request("FILL 300 random");
    guest.start_disk_workload(8192, 300);
    let reserved_mib = |node: &str| {
        let view: Value = cluster.run("n1", &format!("node show {node}")).json();
        view["memory_budget"]["reserved_mib"].as_u64().expect("a host has a budget")
    };
    let base = reserved_mib("n1");
    let idle = peak_mib(&cluster, "a running VM", || guest.wait_disk_progress(SETTLE));
    let assert_within = |peaks: [u64; 3], share: u64| {
        assert!(peaks.iter().zip(idle).all(|(peak, idle)| *peak <= idle + share), "{peaks:?}, from {idle:?}");
    };

    assert_within(peak_mib(&cluster, "a migration from n1 to n2", || cluster.migrate("n1", "n2")), MIGRATION_MIB_MAX);

    let copy = peak_mib(&cluster, "the initial copy from n2 to n1", || {
        let _ = cluster.run("n1", "vm protect web lockstep --secondary n1").code(0);
    });
    let share = reserved_mib("n1") - base;
    assert_eq!((share, reserved_mib("n2") - base), (1408, 1408));
    assert_within(copy, share);

    let pair = peak_mib(&cluster, "the pair, while the guest rewrites its memory", || {
        for _ in 0..3 {
            guest.request("FILL 300 random");
        }
    });
    assert_within(pair, share);
    assert_eq!(guest.boot_id(), boot);
}
