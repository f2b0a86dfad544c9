//! The defaults of a new VM, and the refusal of VMs that could never start.

use std::fs;

use pollux_system_tests::{ADDRESS, COMMAND_TIMEOUT, SETTLE, TestCluster, cli_json::Why, exit, wait_for};
use serde_json::Value;

/// The glibc loader. It detects CPU levels as on any distribution, and needs no other file for that.
const LOADER: &str = "/lib64/ld-linux-x86-64.so.2";

#[test]
#[ignore = "slow: deploy/test --all"]
fn default_cpu_supports_x86_64_v3() {
    let cluster = TestCluster::start(1);
    cluster.add_pool("n1", "disks");
    let dir = cluster.dir("n1");
    fs::copy(LOADER, dir.join("loader")).expect("it can be copied");
    let from = dir.join("loader").to_string_lossy().into_owned();
    let args = ["volume", "import", "loader", "--from", &from, "--format", "raw", "--pool", "n1:disks"];
    let _: Value = cluster.pollux("n1", &args).json();

    // Use i440fx, which configures sleep states differently.
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "loader", "--machine", "pc-i440fx-7.2"]);
    let run = |command: &str| guest.run(command, COMMAND_TIMEOUT).output;
    let bytes = fs::metadata(LOADER).expect("it is there").len();
    let levels = run(&format!("head -c {bytes} /dev/vda > /loader; chmod +x /loader; /loader --help"));
    assert!(levels.contains("x86-64-v2 (supported"), "RHEL 9 would not start: {levels}");
    assert!(levels.contains("x86-64-v3 (supported"), "RHEL 10 would not start, although QEMU can emulate it: {levels}");
    let sleeps = run("dmesg | grep 'PM: (supports'");
    assert!(sleeps.contains("(supports S0 S5)"), "a guest that sleeps would never wake: {sleeps}");
}

#[test]
fn unstartable_vm_is_refused_with_advice() {
    let cluster = TestCluster::start(1);
    let kernel = cluster.image().kernel.to_string_lossy().into_owned();
    let create = |name: &str, more: &[&str]| {
        let args = ["vm", "create", name, "--kernel", &kernel, "--nic", "br0"];
        cluster.pollux("n1", &[&args[..], more].concat())
    };
    create("a", &["--cpu", "Skylke-Server"]).assert_refused(exit::CONFLICT, &["n1", "Skylke-Server"]);
    create("a", &["--machine", "pc-q35-99.0"]).assert_refused(exit::CONFLICT, &["n1", "pc-q35-99.0"]);
    create("a", &["--memory", "900G"]).assert_refused(exit::CONFLICT, &["n1", "memory"]);
    let vms: Vec<Value> = cluster.run("n1", "vm list").json();
    assert!(vms.is_empty(), "{vms:?}");

    // It may be intended for a future host. `vm start` and `vm why` report the same blocker.
    let _: Value = create("large", &["--memory", "900G", "--no-start"]).json();
    cluster.run("n1", "vm start large").assert_refused(exit::CONFLICT, &["n1", "memory"]);
    let why: Why = cluster.run("n1", "vm why large").json();
    assert!(why.nodes[0].obstacles.iter().any(|obstacle| obstacle.about == "memory"), "{why:?}");

    missing_kernel_or_bridge_is_reported(&cluster, &kernel);
}

/// The problem is reported before and after the start attempt, which leaves nothing behind.
fn missing_kernel_or_bridge_is_reported(cluster: &TestCluster, kernel: &str) {
    for (name, args, named) in [
        ("kernelless", ["--kernel", "/nowhere/vmlinuz", "--nic", "br0"], "/nowhere/vmlinuz"),
        ("bridgeless", ["--kernel", kernel, "--nic", "br7"], "br7"),
    ] {
        let created: Value = cluster.pollux("n1", &[&["vm", "create", name][..], &args[..]].concat()).json();
        assert!(created["waits_for"][0]["what"].as_str().is_some_and(|what| what.contains(named)), "{created}");
        cluster.pollux("n1", &["vm", "start", name, "--wait"]).assert_refused(exit::FAILED, &[name, named]);
        let _: Value = cluster.pollux("n1", &["vm", "stop", name]).json();
        wait_for("nothing to be left of the attempt", SETTLE, || cluster.check_vm_count("n1", 0));
    }
}
