//! A host is shut down: its guests get the time to switch themselves off, and run again afterwards.

use std::{fs, net::Ipv4Addr, os::unix::fs::PermissionsExt as _};

use pollux_system_tests::{
    World,
    cli::exit,
    views::{Vm, in_sync_nodes},
    waiting::{SETTLE, until},
};

#[test]
#[ignore = "slow: deploy/test --all"]
fn guests_switch_themselves_off_before_their_host_goes_and_run_again_after() {
    let world = World::start(3);
    // As a unit of the host would start the daemon.
    let dir = tempfile::tempdir().expect("a directory");
    let patient = dir.path().join("pollux");
    let script = format!("#!/bin/sh\nPOLLUX_STOP_GUESTS=40s exec {} \"$@\"\n", world.program().display());
    fs::write(&patient, script).expect("it can be written");
    fs::set_permissions(&patient, fs::Permissions::from_mode(0o755)).expect("it is ours");
    world.install("n1", &patient);
    world.stop("n1");
    world.start_again("n1");
    world.healthy();

    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &[]);
    let first = guest.boot();
    world.have_pools();
    world.make_volume("post", "64M", &["n1"]);
    let other = world.create("mail", "n1", Ipv4Addr::new(10, 78, 0, 11), &["--volume", "post"]);
    let calm = other.boot();
    world.pollux("n1", &["vm", "protect", "mail", "restart"]).refused(exit::USAGE, &["post", "replica add"]);
    let _: Vm = world.pollux("n1", &["vm", "protect", "mail", "restart", "--add-replicas"]).json();
    let second = until("a second replica", SETTLE, || {
        let volume = world.volume("n1", "post");
        let other = in_sync_nodes(&volume).into_iter().find(|place| !place.starts_with("n1")).map(str::to_owned);
        other.ok_or_else(|| format!("{volume:?}"))
    });

    world.stop("n1");
    // Its owner has said so: nobody took its silence for a death.
    let vm = world.vm("n2", "web");
    let said = (vm.phase.as_str(), vm.desired.as_str(), vm.stop_cause.as_deref());
    assert_eq!(said, ("stopped", "running", Some("its node's daemon ended")));

    // What is to outlive its host left it before, running.
    let moved = until(&format!("the other one to run elsewhere, with what is in {second}"), SETTLE, || {
        let vm = world.vm("n2", "mail");
        if vm.runtime == "running" && vm.on() != "n1" { Ok(vm) } else { Err(format!("{vm:?}")) }
    });
    assert_eq!(other.boot(), calm);

    world.start_again("n1");
    assert_ne!(guest.boot(), first);
    assert_eq!(world.vm("n2", "web").on(), "n1");
    assert_eq!(world.vm("n2", "mail").generation, moved.generation, "it stays where it is");
}
