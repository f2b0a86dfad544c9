//! The defaults of a new VM, and the requests that are refused because no start would get over them.

use std::{fs, net::Ipv4Addr, time::Duration};

use pollux_system_tests::{
    World,
    cli::exit,
    views::Why,
    waiting::{SETTLE, until},
};
use serde_json::Value;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
/// The loader of Debian's C library. It judges processors as that of every distribution does, and needs no other file for it.
const LOADER: &str = "/lib64/ld-linux-x86-64.so.2";
/// Longest time for a command in the guest.
const SOON: Duration = Duration::from_secs(20);

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_new_vm_runs_what_is_built_for_newer_processors() {
    let world = World::start(1);
    world.have_pool("n1", "disks");
    let dir = world.host("n1").dir().expect("a node has a directory").to_owned();
    fs::copy(LOADER, dir.join("loader")).expect("it can be copied");
    let from = dir.join("loader").to_string_lossy().into_owned();
    let words = ["volume", "import", "loader", "--from", &from, "--format", "raw", "--pool", "n1:disks"];
    let _: Value = world.pollux("n1", &words).json();

    // A machine of the older kind, for it has its own way of sleeping.
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "loader", "--machine", "pc-i440fx-7.2"]);
    let run = |command: &str| guest.run(command, SOON).output;
    let bytes = fs::metadata(LOADER).expect("it is there").len();
    let levels = run(&format!("head -c {bytes} /dev/vda > /loader; chmod +x /loader; /loader --help"));
    assert!(levels.contains("x86-64-v2 (supported"), "RHEL 9 would not start: {levels}");
    assert!(levels.contains("x86-64-v3 (supported"), "RHEL 10 would not start, though QEMU can compute it: {levels}");
    let sleeps = run("dmesg | grep 'PM: (supports'");
    assert!(sleeps.contains("(supports S0 S5)"), "a guest that sleeps would never wake: {sleeps}");
}

#[test]
fn what_no_start_gets_over_is_refused_with_what_to_do() {
    let world = World::start(1);
    let kernel = world.image().kernel.to_string_lossy().into_owned();
    let create = |name: &str, more: &[&str]| {
        let words = ["vm", "create", name, "--kernel", &kernel, "--nic", "br0"];
        world.pollux("n1", &[&words[..], more].concat())
    };
    create("a", &["--cpu", "Skylke-Server"]).refused(exit::CONFLICT, &["n1", "Skylke-Server"]);
    create("a", &["--machine", "pc-q35-99.0"]).refused(exit::CONFLICT, &["n1", "pc-q35-99.0"]);
    create("a", &["--memory", "900G"]).refused(exit::CONFLICT, &["n1", "memory"]);
    let vms: Vec<Value> = world.pollux("n1", &["vm", "list"]).json();
    assert!(vms.is_empty(), "{vms:?}");

    // It may be there for a host to come, and a start is told the same as whoever asks why.
    let _: Value = create("large", &["--memory", "900G", "--no-start"]).json();
    world.pollux("n1", &["vm", "start", "large"]).refused(exit::CONFLICT, &["n1", "memory"]);
    let why: Why = world.pollux("n1", &["vm", "why", "large"]).json();
    assert!(why.nodes[0].obstacles.iter().any(|obstacle| obstacle.about == "memory"), "{why:?}");

    what_is_missing_is_named(&world, &kernel);
}

/// It is said before the attempt and after it, of which nothing stays.
fn what_is_missing_is_named(world: &World, kernel: &str) {
    for (name, words, named) in [
        ("kernelless", ["--kernel", "/nowhere/vmlinuz", "--nic", "br0"], "/nowhere/vmlinuz"),
        ("bridgeless", ["--kernel", kernel, "--nic", "br7"], "br7"),
    ] {
        let created: Value = world.pollux("n1", &[&["vm", "create", name][..], &words[..]].concat()).json();
        assert!(created["waits_for"][0]["what"].as_str().is_some_and(|what| what.contains(named)), "{created}");
        world.pollux("n1", &["vm", "start", name, "--wait"]).refused(exit::FAILED, &[name, named]);
        let _: Value = world.pollux("n1", &["vm", "stop", name]).json();
        until("nothing to be left of the attempt", SETTLE, || world.has("n1", 0));
    }
}
