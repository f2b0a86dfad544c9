//! A VM becomes another one: what runs stays what it is, also while it moves, until a restart.

use std::{fs, time::Duration};

use pollux_system_tests::{World, cli::exit, client::Client, views::Vm};
use serde_json::Value;

/// Longest time for a command in the guest.
const SOON: Duration = Duration::from_secs(20);

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_is_what_it_was_until_it_is_restarted() {
    let world = World::start(3);
    ["n1", "n2"].iter().for_each(|node| world.have_pool(node, "disks"));
    let words = ["volume", "create", "data", "--size", "16M", "--pool", "n1:disks", "--pool", "n2:disks"];
    let _: Value = world.pollux("n1", &words).json();
    let (guest, first) = world.boot("n1");
    let before = (processors(&guest), memory_mib(&guest));

    let set = |more: &[&str]| world.pollux("n3", &[&["vm", "set", "web"], more].concat());
    set(&["--cpu", "Skylke-Server"]).refused(exit::CONFLICT, &["n1", "Skylke-Server"]);
    set(&["--volume", "data"]).refused(exit::CONFLICT, &["vm stop"]);
    let vm: Value = set(&["--memory", "384M", "--vcpus", "2"]).json();
    assert_eq!((&vm["next"]["memory_mib"], &vm["next"]["vcpus"]), (&384.into(), &2.into()));
    let _: Vm = world.pollux("n3", &["vm", "rename", "web", "www"]).json();
    // Its target has to make the machine that it is, not the one that it will be.
    let _: Value = world.pollux("n1", &["vm", "migrate", "www", "--to", "n2"]).json();
    assert_eq!((guest.boot(), processors(&guest), memory_mib(&guest)), (first.clone(), before.0, before.1));

    let vm: Vm = world.pollux("n3", &["vm", "restart", "www"]).json();
    assert_eq!(vm.on(), "n2");
    let second = guest.boot();
    assert_ne!(second, first);
    assert_eq!(processors(&guest), 2);
    assert!(memory_mib(&guest) > before.1 + 100, "{} became {}", before.1, memory_mib(&guest));
    // One whose guest does not react.
    guest.tell("PANIC");
    world.pollux("n1", &["vm", "restart", "www", "--timeout", "2s"]).refused(exit::TIMED_OUT, &["www"]);
    let _: Vm = world.pollux("n1", &["vm", "restart", "www", "--force"]).json();
    assert_ne!(guest.boot(), second);

    // What is stopped changes at once, and such a VM can be made again of what is written down of it.
    let _: Vm = world.pollux("n1", &["vm", "stop", "www"]).json();
    let vm: Value = world.pollux("n1", &["vm", "set", "www", "--volume", "data", "--vcpus", "1"]).json();
    assert_eq!((&vm["vcpus"], &vm["disks"][0]["volume"], &vm["next"]), (&1.into(), &"data".into(), &Value::Null));
    let _: Value = world.pollux("n1", &["volume", "rename", "data", "scratch"]).json();
    let file = world.host("n1").dir().expect("a node has a directory").join("www.toml");
    let written = world.command("n1", &["vm", "export", "www", "-o", "table"]).output().expect("it can be started");
    fs::write(&file, &written.stdout).expect("there is room");
    let _: Vm = world.pollux("n1", &["vm", "delete", "www"]).json();
    let words = ["vm", "create", "--file", &file.to_string_lossy(), "--node", "n1", "--wait"];
    let _: Vm = world.pollux("n1", &words).json();
    assert_eq!((processors(&guest), guest.run("cat /sys/block/vda/size", SOON).output.trim()), (1, "32768"));
}

fn processors(guest: &Client) -> u32 {
    guest.run("nproc", SOON).output.trim().parse().expect("a number")
}

fn memory_mib(guest: &Client) -> u64 {
    let told = guest.run("awk '/MemTotal/ { print int($2 / 1024) }' /proc/meminfo", SOON).output;
    told.trim().parse().expect("a number")
}
