//! Running VMs go from QEMU 7.2 to 10.0: by migration, in lockstep, and in a rolling upgrade.

use std::{os::unix::fs::symlink, path::Path, process::Command};

use pollux_system_tests::{ADDRESS, SETTLE, TestCluster, TestGuestClient, Vm, exit, guest_image};
use serde_json::Value;

/// The program of this version of QEMU.
fn qemu(version: &str) -> String {
    let output =
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../releases/qemu")).arg(version).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Three nodes, each with the QEMU to which `qemu` in its directory points.
pub(crate) fn cluster_with(versions: [&str; 3]) -> TestCluster {
    let cluster = TestCluster::start(3);
    for (node, version) in cluster.nodes().into_iter().zip(versions) {
        let link = cluster.dir(node).join("qemu");
        symlink(qemu(version), &link).unwrap();
        cluster.restart_with(node, &["--qemu", link.to_str().unwrap()]);
    }
    cluster.wait_healthy();
    cluster.add_pools();
    cluster
}

/// Boots `web` on n1 by UEFI, with a screen and replicas on these nodes.
fn boot_uefi(cluster: &TestCluster, nodes: &[&str]) -> TestGuestClient {
    let disk = cluster.dir("n1").join("uefi.img");
    guest_image::uefi_disk(
        &disk,
        &format!("{} pollux.ip={ADDRESS}/24 pollux.hostname=web", guest_image::KERNEL_OPTIONS),
    );
    cluster.import("root", &disk, nodes);
    let _: Vm = cluster
        .run("n1", "vm create web --node n1 --nic br0 --memory 256 --firmware uefi --screen --volume root")
        .json();
    TestGuestClient::at(cluster, ADDRESS)
}

fn boot_bios(cluster: &TestCluster, nodes: &[&str]) -> TestGuestClient {
    cluster.create_volume("data", "64M", nodes);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    guest.boot_id();
    guest.start_disk_workload(2048, 100);
    guest
}

fn assert_reboots(guest: &TestGuestClient, boot: &str) -> String {
    assert_eq!(guest.boot_id(), boot, "it is the same guest so far");
    guest.send("REBOOT");
    guest.wait_reboot(boot, 2 * SETTLE)
}

fn check_migration_and_lockstep(boot: fn(&TestCluster, &[&str]) -> TestGuestClient) {
    let cluster = cluster_with(["7.2", "10.0", "10.0"]);
    let guest = boot(&cluster, &["n1", "n2"]);
    let first = guest.boot_id();
    cluster.migrate("n3", "n2");
    let second = assert_reboots(&guest, &first);
    cluster.run("n3", "vm migrate web --to n1").assert_refused(exit::CONFLICT, &["the QEMU on n1 is older"]);

    let _: Vm = cluster.run("n3", "vm stop web --force").json();
    let _: Vm = cluster.run("n3", "vm start web --node n1 --wait").json();
    let third = guest.wait_reboot(&second, 2 * SETTLE);
    assert_eq!(cluster.enable_lockstep("n3").1, "n2");
    cluster.verify_secondary("n3");
    cluster.kill("n1");
    cluster.wait_running_on("n2");
    assert_reboots(&guest, &third);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn bios_guest_migrates_and_fails_over_to_a_newer_qemu() {
    check_migration_and_lockstep(boot_bios);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn uefi_guest_migrates_and_fails_over_to_a_newer_qemu() {
    check_migration_and_lockstep(boot_uefi);
}

fn check_upgrade(flags: &[&str]) {
    let cluster = cluster_with(["7.2"; 3]);
    let guest = boot_bios(&cluster, &["n1", "n2", "n3"]);
    let boot = guest.boot_id();
    cluster.enable_lockstep("n1");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    // The second host fails the first time.
    let state = cluster.dir("n1").join("upgrade");
    let lab = cluster.lab().name().to_string();
    std::fs::create_dir(&state).unwrap();
    let count = format!("echo >> {0}/runs; [ $(wc -l < {0}/runs) != 2 ]", state.display());
    let script = format!("{count} && ln -sf {} \"$POLLUX_DIR/qemu\"", qemu("10.0"));
    let upgrade = || {
        let mut command = cluster.command(
            "n1",
            &[&["cluster", "upgrade", "--lab", &lab, "--run", &script, "--timeout", "90s", "-o", "json"], flags]
                .concat(),
        );
        command.env("XDG_STATE_HOME", &state).output().unwrap()
    };
    let stopped = upgrade();
    assert!(String::from_utf8_lossy(&stopped.stderr).contains("exited with code 1"), "{stopped:?}");
    let finished = upgrade();
    assert!(finished.status.success(), "{finished:?}");
    assert_eq!(std::fs::read(state.join("runs")).unwrap().len(), 4, "the first host is not upgraded again");

    let nodes: Vec<Value> = cluster.run("n1", "node list").json();
    assert!(
        nodes.iter().all(|node| node["qemu"].as_str().unwrap().starts_with("10.0") && node["drain"].is_null()),
        "{nodes:?}"
    );
    cluster.verify_secondary("n1");
    guest.check_disk();
    monitor.finish().assert_nothing_lost(&boot);
    assert_reboots(&guest, &boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn one_command_upgrades_qemu_with_drains() {
    check_upgrade(&["--reboot"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn one_command_upgrades_qemu_in_place() {
    check_upgrade(&[]);
}
