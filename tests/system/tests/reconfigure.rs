//! Reconfiguring a running VM takes effect at its next restart, even if it migrates in between.

use std::fs;

use pollux_system_tests::{COMMAND_TIMEOUT, TestCluster, TestGuestClient, Vm, exit};
use serde_json::Value;

#[test]
#[ignore = "slow: deploy/test --all"]
fn config_changes_apply_at_next_restart() {
    let cluster = TestCluster::start(3);
    ["n1", "n2"].iter().for_each(|node| cluster.add_pool(node, "disks"));
    let args = ["volume", "create", "data", "--size", "16M", "--pool", "n1:disks", "--pool", "n2:disks"];
    let _: Value = cluster.pollux("n1", &args).json();
    let (guest, first) = cluster.boot_vm("n1");
    let before = (vcpus(&guest), memory_mib(&guest));

    let set = |more: &[&str]| cluster.pollux("n3", &[&["vm", "set", "web"], more].concat());
    set(&["--cpu", "Skylke-Server"]).assert_refused(exit::CONFLICT, &["n1", "Skylke-Server"]);
    set(&["--volume", "data"]).assert_refused(exit::CONFLICT, &["vm stop"]);
    let vm: Value = set(&["--memory", "384M", "--vcpus", "2"]).json();
    assert_eq!((&vm["next"]["memory_mib"], &vm["next"]["vcpus"]), (&384.into(), &2.into()));
    let _: Vm = cluster.run("n3", "vm rename web www").json();
    // The target must use the running configuration, not the pending one.
    let _: Value = cluster.run("n1", "vm migrate www --to n2").json();
    assert_eq!((guest.boot_id(), vcpus(&guest), memory_mib(&guest)), (first.clone(), before.0, before.1));

    let vm: Vm = cluster.run("n3", "vm restart www").json();
    assert_eq!(vm.owner(), "n2");
    let second = guest.boot_id();
    assert_ne!(second, first);
    assert_eq!(vcpus(&guest), 2);
    assert!(memory_mib(&guest) > before.1 + 100, "{} became {}", before.1, memory_mib(&guest));
    // Restart an unresponsive guest.
    guest.send("PANIC");
    cluster.run("n1", "vm restart www --timeout 2s").assert_refused(exit::TIMED_OUT, &["www"]);
    let _: Vm = cluster.run("n1", "vm restart www --force").json();
    assert_ne!(guest.boot_id(), second);

    // A stopped VM changes immediately, and can be recreated from its export.
    let _: Vm = cluster.run("n1", "vm stop www").json();
    let vm: Value = cluster.run("n1", "vm set www --volume data --vcpus 1").json();
    assert_eq!((&vm["vcpus"], &vm["disks"][0]["volume"], &vm["next"]), (&1.into(), &"data".into(), &Value::Null));
    let _: Value = cluster.run("n1", "volume rename data scratch").json();
    let file = cluster.dir("n1").join("www.toml");
    let written = cluster.command("n1", &["vm", "export", "www", "-o", "table"]).output().expect("it can be started");
    fs::write(&file, &written.stdout).expect("the file can be written");
    let _: Vm = cluster.run("n1", "vm delete www").json();
    let args = ["vm", "create", "--file", &file.to_string_lossy(), "--node", "n1", "--wait"];
    let _: Vm = cluster.pollux("n1", &args).json();
    assert_eq!((vcpus(&guest), guest.run("cat /sys/block/vda/size", COMMAND_TIMEOUT).output.trim()), (1, "32768"));
}

fn vcpus(guest: &TestGuestClient) -> u32 {
    guest.run("nproc", COMMAND_TIMEOUT).output.trim().parse().expect("a number")
}

fn memory_mib(guest: &TestGuestClient) -> u64 {
    let output = guest.run("awk '/MemTotal/ { print int($2 / 1024) }' /proc/meminfo", COMMAND_TIMEOUT).output;
    output.trim().parse().expect("a number")
}
