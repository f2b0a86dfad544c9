//! On host shutdown, guests get time to power off, and start again afterwards.

use std::net::Ipv4Addr;

use pollux_system_tests::{ADDRESS, SETTLE, TestCluster, Vm, exit, in_sync_nodes, wait_for, wait_true};
use serde_json::Value;

#[test]
#[ignore = "slow: deploy/test --all"]
fn guests_shut_down_with_host_and_start_again() {
    let cluster = TestCluster::start(3);
    // Start the daemon as the systemd unit does.
    let _wrapper = cluster.restart_with_variable("n1", "POLLUX_STOP_GUESTS", "40s");
    cluster.wait_healthy();

    let guest = cluster.create_vm("web", "n1", ADDRESS, &[]);
    let first = guest.boot_id();
    cluster.add_pools();
    cluster.create_volume("post", "64M", &["n1"]);
    let other = cluster.create_vm("mail", "n1", Ipv4Addr::new(10, 78, 0, 11), &["--volume", "post"]);
    let mail_boot = other.boot_id();
    cluster.run("n1", "vm protect mail restart").assert_refused(exit::USAGE, &["post", "replica add"]);
    let _: Vm = cluster.run("n1", "vm protect mail restart --add-replicas").json();
    let second = wait_for("a second replica", SETTLE, || {
        let volume = cluster.volume("n1", "post");
        let other = in_sync_nodes(&volume).into_iter().find(|place| !place.starts_with("n1")).map(str::to_owned);
        other.ok_or_else(|| format!("{volume:?}"))
    });

    cluster.stop("n1");
    // The owner reported the stop, so it was not mistaken for a crash.
    let vm = cluster.vm("n2", "web");
    let reported = (vm.phase.as_str(), vm.desired.as_str(), vm.stop_cause.as_deref());
    assert_eq!(reported, ("stopped", "running", Some("its node's daemon exited")));

    // The protected VM was live-migrated away first.
    let moved = wait_for(&format!("the other one to run elsewhere, with what is in {second}"), SETTLE, || {
        let vm = cluster.vm("n2", "mail");
        if vm.runtime == "running" && vm.owner() != "n1" { Ok(vm) } else { Err(format!("{vm:?}")) }
    });
    assert_eq!(other.boot_id(), mail_boot);

    cluster.start_node("n1");
    assert_ne!(guest.boot_id(), first);
    assert_eq!(cluster.vm("n2", "web").owner(), "n1");
    assert_eq!(cluster.vm("n2", "mail").generation, moved.generation, "it stays where it is");
}

/// As when a UPS runs low.
#[test]
#[ignore = "slow: deploy/test --all"]
fn protected_guests_shut_down_when_all_hosts_do() {
    let cluster = TestCluster::start(3);
    for node in cluster.nodes() {
        cluster.restart_with(node, &["--stop-guests", "40s"]);
        cluster.wait_healthy();
    }
    let (lockstep, lockstep_boot) = cluster.boot_with_volume("16M", &["n1", "n2"]);
    lockstep.start_disk_workload(1024, 50);
    cluster.enable_lockstep("n1");
    let restart = cluster.create_vm("mail", "n3", Ipv4Addr::new(10, 78, 0, 11), &[]);
    let restart_boot = restart.boot_id();
    let _: Vm = cluster.run("n1", "vm protect mail restart").json();

    for node in cluster.nodes() {
        cluster.lab().begin_stop(node).unwrap();
    }
    wait_true("the daemons to exit", || cluster.nodes().iter().all(|node| !cluster.is_running(node)));

    cluster.start_all();
    assert_ne!(lockstep.boot_id(), lockstep_boot);
    assert_ne!(restart.boot_id(), restart_boot);
    let events = cluster.run("n1", "events").json::<Value>();
    let texts: Vec<&str> =
        events["events"].as_array().unwrap().iter().filter_map(|event| event["text"].as_str()).collect();
    for vm in ["web", "mail"] {
        // Only the daemon that saw the guest power off can give this cause.
        let is_clean_stop =
            |text: &&str| text.starts_with(&format!("VM {vm} stopped")) && text.ends_with("being shut down");
        assert!(texts.iter().any(is_clean_stop), "{texts:#?}");
    }
    cluster.wait_healthy();
}
