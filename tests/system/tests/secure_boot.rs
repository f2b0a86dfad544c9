//! Windows VMs and Secure Boot. Debian's signed loaders stand in for the Windows loader.

use std::time::Duration;

use pollux_system_tests::{SETTLE, TestCluster, exit, guest_image, wait_for, wait_until};
use serde_json::{Value, json};

/// Longest time for an emulated firmware to reach its loader.
const LOADER_TIMEOUT: Duration = Duration::from_secs(90);

/// Makes the volume `root` with Debian's signed loaders, on n1 and n2.
fn import_signed_loader(cluster: &TestCluster) {
    cluster.add_pools();
    let disk = cluster.dir("n1").join("signed.img");
    guest_image::signed_disk(&disk);
    cluster.import("root", &disk, &["n1", "n2"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_windows_vm_boots_signed_loader_and_migrates() {
    let cluster = TestCluster::start(2);
    let pollux = |line: &str| cluster.run("n1", line);
    import_signed_loader(&cluster);

    let vm: Value = pollux("vm create web --windows --volume root --no-start").json();
    let has = ["memory_mib", "vcpus", "firmware", "secure_boot", "tpm", "screen", "windows"].map(|field| &vm[field]);
    assert_eq!(json!(has), json!([4096, 2, "web-firmware", true, "web-tpm", true, true]));
    let _: Value = pollux("vm set web --memory 256M --vcpus 1").json();
    let _: Value = pollux("vm start web --wait").json();
    let mut console = cluster.console("n1", "web", &[]);
    console.expect_output("grub>", LOADER_TIMEOUT);

    // GRUB locks itself down if the firmware enforces Secure Boot.
    cluster.migrate("n1", "n2");
    console.expect_notice("attached to web on n2", SETTLE);
    console.type_in("echo =$lockdown=\r");
    console.expect_output("=y=", SETTLE);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_secure_boot_refuses_unsigned_loader_and_is_never_silently_off() {
    let cluster = TestCluster::start(1);
    let pollux = |line: &str| cluster.run("n1", line);
    cluster.add_pools();
    let disk = cluster.dir("n1").join("unsigned.img");
    guest_image::uefi_disk(&disk, guest_image::KERNEL_OPTIONS);
    cluster.import("root", &disk, &["n1"]);
    pollux("vm create web --volume root --secure-boot --firmware bios").assert_refused(exit::USAGE, &["uses a BIOS"]);
    pollux("vm create web --kernel /vmlinuz --secure-boot").assert_refused(exit::USAGE, &["the VM has a kernel"]);

    let _: Value = pollux("vm create web --volume root --secure-boot --wait").json();
    cluster.console("n1", "web", &[]).expect_output("Access Denied", LOADER_TIMEOUT);

    // The control: without it the same loader is started.
    let _: Value = pollux("vm stop web --force").json();
    assert_eq!(pollux("vm set web --secure-boot no").json::<Value>()["firmware"], "web-firmware-2");
    let _: Value = pollux("vm start web --wait").json();
    cluster.console("n1", "web", &[]).expect_output("BdsDxe: starting Boot0001", LOADER_TIMEOUT);

    // With those variables the firmware would start anything.
    let _: Value = pollux("vm stop web --force").json();
    let _: Value = pollux("vm set web --secure-boot yes --firmware-vars web-firmware-2").json();
    let _ = pollux("vm start web");
    let why = || cluster.vm("n1", "web").stop_cause.unwrap_or_default();
    wait_until("the VM not to start", why, |why| why.contains("its variables have no keys for Secure Boot"));

    let _: Value = pollux("vm stop web --force").json();
    cluster.restart_with("n1", &["--firmware", "/nowhere"]);
    pollux("vm start web").assert_refused(exit::CONFLICT, &["no UEFI firmware with Secure Boot"]);
}

#[test]
#[ignore = "an emulated firmware boots twice, in lockstep: deploy/test --all"]
fn long_secure_boot_holds_when_the_host_of_a_guest_in_lockstep_dies() {
    let cluster = TestCluster::start(3);
    let pollux = |line: &str| cluster.run("n3", line);
    import_signed_loader(&cluster);
    let _: Value = pollux("vm create web --secure-boot --volume root --node n1 --wait").json();
    let mut console = cluster.console("n3", "web", &[]);
    // The firmware writes its variables while epochs are taken.
    let _: Value = pollux("vm protect web lockstep").json();
    console.expect_output("grub>", LOADER_TIMEOUT);
    console.type_in("set word=kept; echo =$word=\r");
    console.expect_output("=kept=", SETTLE);

    cluster.kill("n1");
    console.expect_notice("attached to web on n2", SETTLE);
    console.type_in("echo =$word=$lockdown=\r");
    console.expect_output("=kept=y=", SETTLE);

    // The copy of the firmware and of its keys is good for a new boot.
    let greetings = console.count("GNU GRUB");
    console.type_in("reboot\r");
    wait_for("the loader again", LOADER_TIMEOUT, || {
        if console.count("GNU GRUB") > greetings { Ok(()) } else { Err("no new banner".to_owned()) }
    });
    console.type_in("echo =$word=$lockdown=\r");
    console.expect_output("==y=", SETTLE);
}
