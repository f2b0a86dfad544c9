//! Rolling upgrades keep the VMs running.

use std::{env, path::PathBuf};

use pollux_system_tests::{SETTLE, TestCluster, exit, wait_until};
use serde_json::Value;

/// The variable that names the directory in which `deploy/test --all` has the programs of the release before this one.
const PREVIOUS: &str = "POLLUX_PREVIOUS";

/// Three nodes.
fn start_previous_release() -> TestCluster {
    let previous = env::var_os(PREVIOUS).unwrap_or_else(|| panic!("set {PREVIOUS}=$(tests/releases/build)"));
    TestCluster::start_with(&PathBuf::from(previous).join("pollux"), 3)
}

#[test]
#[ignore = "builds the release before this one first: deploy/test --all"]
fn vm_migrates_between_successive_releases() {
    let cluster = start_previous_release();
    let newer = TestCluster::current_binary();
    let (guest, boot) = cluster.boot_vm("n1");
    let level = cluster.status("n1").level;

    for (node, aside) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1")] {
        if cluster.vm(node, "web").owner() == node {
            cluster.migrate(aside, aside);
        }
        cluster.upgrade(node, &newer);
        cluster.wait_all_alive();
        // From the old to the new, and back where there still is an old one.
        cluster.migrate(aside, node);
        cluster.migrate(node, aside);
        assert_eq!(guest.boot_id(), boot, "with {node} upgraded");
        assert!(cluster.status(aside).level >= level);
    }
    wait_until("the next level", || cluster.status("n1").level, |now| *now > level);
    // The `cluster upgrade` of the previous release waits for this after its last host.
    cluster.wait_healthy();
    cluster.run("n1", "guard decide on").assert_refused(exit::CONFLICT, &["less than an hour"]);
    cluster.assert_no_guard_drops();
    cluster.wait_settled("n2");
}

#[test]
#[ignore = "builds the release before this one first: deploy/test --all"]
fn lockstep_fails_over_between_successive_releases() {
    let cluster = start_previous_release();
    let (guest, boot) = cluster.boot_with_volume("16M", &["n1", "n2"]);
    guest.request("FILL 8 random");
    guest.request("DIRTY 8 2");
    guest.start_disk_workload(1024, 50);
    assert_eq!(cluster.enable_lockstep("n1"), ("n1".into(), "n2".into()));
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();
    let is_pair = |owner: &str, secondary: &str| {
        // Repeating the request skips the backoff built up by earlier faults.
        let _ = cluster.run("n3", "vm protect web lockstep --detach").code(0);
        assert_eq!(cluster.wait_protected_by("n3", secondary), owner);
        cluster.verify_secondary("n3");
        assert_eq!(guest.boot_id(), boot);
    };
    let upgrade = |node| {
        cluster.install(node, &TestCluster::current_binary());
        cluster.restart_keeping_guests(node);
        cluster.wait_all_alive();
    };

    upgrade("n2");
    is_pair("n1", "n2");
    // From its second crash on, n2 returns with retained memory that n1 knows nothing about.
    for (victim, owner, secondary) in [("n1", "n2", "n1"), ("n2", "n1", "n2"), ("n2", "n1", "n2")] {
        eprintln!("=== {victim} dies");
        cluster.restart(victim);
        is_pair(owner, secondary);
    }
    for (owner, secondary) in [("n2", "n1"), ("n1", "n2")] {
        eprintln!("=== a failover to {owner}");
        let _ = cluster.run("n2", "vm failover web").code(0);
        is_pair(owner, secondary);
    }

    upgrade("n1");
    is_pair("n2", "n1");
    // If this version has a higher level, it rises while this pair exists. The pair then swaps roles without a copy.
    upgrade("n3");
    is_pair("n2", "n1");
    let moved: Value = cluster.run("n3", "vm migrate web --to n1").json();
    assert_eq!(moved["report"]["wire_bytes"], 0, "{moved}");
    cluster.kill("n1");
    cluster.wait_running_on("n2");
    guest.wait_disk_progress(SETTLE);
    guest.check_disk();
    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "builds the release before this one first: deploy/test --all"]
fn hosts_can_be_downgraded_until_the_last_one_is_upgraded() {
    let cluster = start_previous_release();
    let older = cluster.program();
    let newer = TestCluster::current_binary();
    let (guest, boot) = cluster.boot_with_volume("16M", &["n1", "n2"]);
    guest.start_disk_workload(1024, 50);
    let level = cluster.status("n1").level;
    let install = |node, program| {
        cluster.install(node, program);
        cluster.restart_keeping_guests(node);
        cluster.wait_all_alive();
        guest.wait_disk_progress(SETTLE);
    };

    // The new version gets to write its log, its replicas and the records of its guests.
    install("n1", &newer);
    install("n2", &newer);
    cluster.wait_in_sync("n1", "data", &["n1", "n2"]);
    cluster.migrate("n1", "n2");
    assert_eq!(cluster.status("n1").level, level);

    install("n2", older);
    install("n1", older);
    cluster.wait_healthy();
    cluster.migrate("n1", "n1");
    assert_eq!(guest.boot_id(), boot);
    guest.check_disk();
}
