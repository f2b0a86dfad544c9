//! Panics in a real daemon: outside the core they end only their own work, and in it the daemon (safety rule 36).

use std::fs;

use pollux_failpoints::injected_panics::PanicPoint;
use pollux_system_tests::{FailpointGuard, POOL, SETTLE, TestCluster, exit, wait_for, wait_true, wait_until};
use serde_json::Value;

use crate::backups::add_vault;

const BUG: &str = "because of a bug in Pollux";

/// Runs a command on n1, whose daemon panics at `point`. It must fail with `code`, and work the second time.
#[track_caller]
fn fails_once(cluster: &TestCluster, point: PanicPoint, command: &str, code: i32) {
    let _armed = FailpointGuard::arm_panic(cluster, "n1", point);
    cluster.run("n1", command).assert_refused(code, &[BUG]);
    let _ = cluster.run("n1", command).code(exit::OK);
}

/// Sends an HTTPS request to n1, and returns its status. `000`: there was no response.
fn https_status(cluster: &TestCluster, key: &str, method: &str, path: &str) -> String {
    let mut curl = cluster.host("n1").command(&["curl", "--silent", "--insecure", "--noproxy", "*"]);
    curl.args(["--output", "/dev/null", "--write-out", "%{http_code}", "--request", method]);
    curl.args(["--header", &format!("Authorization: Bearer {key}"), &format!("https://10.77.0.1:7443{path}")]);
    String::from_utf8(curl.output().unwrap().stdout).unwrap()
}

/// The value of `pollux_panics_total` on n1.
fn panics_in(cluster: &TestCluster, work: &str) -> u64 {
    let metrics = String::from_utf8(cluster.command("n1", &["metrics"]).output().unwrap().stdout).unwrap();
    let series = format!("pollux_panics_total{{work=\"{work}\"}} ");
    metrics.lines().find_map(|line| line.strip_prefix(&series)).expect("it is exported").parse().unwrap()
}

#[test]
fn panic_in_a_request_fails_only_that_request() {
    let cluster = TestCluster::start(2);
    let user: Value = cluster.run("n1", "user add ann --role admin").json();
    let key = user["key"].as_str().unwrap();
    wait_until("the HTTPS port", || https_status(&cluster, key, "GET", "/"), |status| status == "200");
    assert_eq!(panics_in(&cluster, "request"), 0);

    fails_once(&cluster, PanicPoint::VmList, "vm list", exit::INTERNAL);

    let _page = FailpointGuard::arm_panic(&cluster, "n1", PanicPoint::VmList);
    assert_eq!(https_status(&cluster, key, "GET", "/"), "500");
    assert_eq!(https_status(&cluster, key, "GET", "/"), "200");

    // A write may have had its effect before the panic, so its outcome is unknown.
    let _sign_in = FailpointGuard::arm_panic(&cluster, "n1", PanicPoint::SignIn);
    assert_eq!(https_status(&cluster, key, "POST", "/v1/session"), "504");
    assert_eq!(https_status(&cluster, key, "POST", "/v1/session"), "201");

    // Any node shows the problem. Only the log has the panic's message.
    assert_eq!(panics_in(&cluster, "request"), 3);
    let status = cluster.run("n2", "cluster status").out;
    for expected in ["daemon_panicked", "on node n1", "access/sign_in.rs:", "the last of 3"] {
        assert!(status.contains(expected), "{status}");
    }
    assert!(!status.contains("injected by a test"), "{status}");
    let log = cluster.host("n1").log_tail(usize::MAX);
    assert!(log.lines().any(|line| line.contains("contained a panic") && line.contains("injected by a test")), "{log}");

    cluster.restart("n1");
    cluster.wait_healthy();
}

#[test]
fn panic_in_a_job_leaves_no_volume_held_or_half_made() {
    let cluster = TestCluster::start(1);
    cluster.add_pools();
    let dir = tempfile::tempdir().unwrap();
    let original = dir.path().join("original.raw");
    let copy = dir.path().join("copy.raw");
    fs::write(&original, vec![0xa5; 1 << 20]).unwrap();

    // The second attempts need the volume's name, the volume itself and the file's name to be free.
    let import = format!("volume import data --from {} --format raw --pool n1:{POOL}", original.display());
    fails_once(&cluster, PanicPoint::Transfer, &import, exit::UNKNOWN);
    fails_once(&cluster, PanicPoint::Transfer, &format!("volume export data --to {}", copy.display()), exit::UNKNOWN);

    assert!(fs::read(copy).unwrap() == fs::read(original).unwrap());
    assert_eq!(panics_in(&cluster, "job"), 2);
}

#[test]
fn panic_in_the_core_aborts_even_within_a_job() {
    let cluster = TestCluster::start(1);
    cluster.add_pools();
    cluster.create_volume("data", "1M", &["n1"]);
    let dir = tempfile::tempdir().unwrap();

    let _armed = FailpointGuard::arm_panic(&cluster, "n1", PanicPoint::VolumeHold);
    let _ = cluster.run("n1", &format!("volume export data --to {}/copy.raw", dir.path().display()));

    wait_true("the daemon to abort", || !cluster.is_running("n1"));
    assert!(cluster.host("n1").log_tail(usize::MAX).contains("panicked at node/storage/pools/"));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_keeps_its_connections_through_contained_panics() {
    let cluster = TestCluster::start(3);
    let dir = tempfile::tempdir().unwrap();
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2"]);
    add_vault(&cluster, dir.path());
    guest.start_disk_workload(512, 50);
    let probes = cluster.monitor(&guest);
    probes.wait_first_acks();

    fails_once(&cluster, PanicPoint::BackupPaused, "backup create web", exit::FAILED);

    // Here n1 serves a request that n2 has received.
    let forwarded = FailpointGuard::arm_panic(&cluster, "n1", PanicPoint::ConsoleLog);
    let _ = cluster.run("n2", "vm log web");
    assert!(forwarded.is_consumed());
    assert!(cluster.run("n2", "vm log web").out.contains("pollux-guest ready"));

    // Only a sampler that has started again can panic a second time.
    for count in 1..=2 {
        let _armed = FailpointGuard::arm_panic(&cluster, "n1", PanicPoint::UsageSample);
        wait_until("the sampler to panic", || panics_in(&cluster, "service"), |panics| *panics == count);
    }

    // The leader reports these panics, and tries again after one of its own. Nothing listens at that port.
    let _delivery = FailpointGuard::arm_panic(&cluster, "n3", PanicPoint::Notification);
    let _ = cluster.run("n1", "notify add chat --webhook http://127.0.0.1:9/hook").code(exit::OK);
    for failure in [BUG, "refused"] {
        wait_for("the channel to show its failure", SETTLE, || {
            let channels = cluster.run("n1", "notify list").out;
            if channels.contains(failure) { Ok(()) } else { Err(channels) }
        });
    }

    probes.finish().assert_nothing_lost(&boot);
    guest.check_disk();

    // A hotplug is outside every boundary, although a request starts it.
    let _hotplug = FailpointGuard::arm_panic(&cluster, "n1", PanicPoint::Hotplug);
    let _ = cluster.run("n1", "vm nic add web br0");
    wait_true("the daemon to abort", || !cluster.is_running("n1"));
}
