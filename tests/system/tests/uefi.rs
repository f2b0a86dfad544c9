//! UEFI boot. The firmware variables have their own volume, migrate with the VM, survive host failures and never block
//! the guest.

use std::time::Duration;

use pollux_system_tests::{
    ADDRESS, SETTLE, TestCluster, TestGuestClient, Vm, exit, guest_image, in_sync_nodes, wait_for, wait_until,
};

/// Directory in which the guest's kernel shows the firmware's variables.
const VARIABLES: &str = "/sys/firmware/efi/efivars";
/// The vendor GUID of the test variables.
const VENDOR_GUID: &str = "9d2f3f6e-6b1a-4c57-9c2c-3b6d3a0f7c11";
/// Longest wait for a command in the guest.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Three nodes, and a volume `root` on the first two from which the guest boots by UEFI.
fn cluster_with_root() -> TestCluster {
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    let disk = cluster.dir("n1").join("uefi.img");
    let cmdline = format!("{} pollux.ip={ADDRESS}/24 pollux.hostname=web", guest_image::KERNEL_OPTIONS);
    guest_image::uefi_disk(&disk, &cmdline);
    cluster.import("root", &disk, &["n1", "n2"]);
    cluster
}

/// The replica of `volume` on `node` has the variable of this name.
fn wait_saved(cluster: &TestCluster, node: &str, volume: &str, name: &str) {
    let file = cluster.replica_file("n1", volume, node);
    // Variable names are UTF-16.
    let name: Vec<u8> = name.bytes().flat_map(|letter| [letter, 0]).collect();
    wait_for("a variable to be on a volume", SETTLE, || {
        let bytes = std::fs::read(&file).map_err(|error| error.to_string())?;
        let there = bytes.windows(name.len()).any(|window| window == name);
        if there { Ok(()) } else { Err(format!("not in {}", file.display())) }
    });
}

/// The guest sets a variable that its firmware is to keep.
fn set_variable(guest: &TestGuestClient, name: &str, value: &str) {
    // Four attribute bytes: non-volatile, with boot and runtime access. They must be written together with the value.
    let file = format!("{VARIABLES}/{name}-{VENDOR_GUID}");
    let set = format!(
        "busybox printf '\\007\\000\\000\\000{value}' > /tmp-v && busybox dd if=/tmp-v of={file} bs=4096 2> /dev/null"
    );
    let ran = guest.run(&set, COMMAND_TIMEOUT);
    assert_eq!(ran.code, 0, "{name} was not set: {}", ran.output);
}

/// The variable as the guest reads it from its firmware; `None`: there is none.
fn read_variable(guest: &TestGuestClient, name: &str) -> Option<String> {
    let ran = guest.run(&format!("busybox tail -c +5 {VARIABLES}/{name}-{VENDOR_GUID}"), COMMAND_TIMEOUT);
    (ran.code == 0).then(|| ran.output.trim_end().to_owned())
}

/// The nodes with a replica of the volume that is in sync.
fn replica_nodes(cluster: &TestCluster, via: &str, volume: &str) -> Vec<String> {
    let seen = cluster.volume(via, volume);
    in_sync_nodes(&seen).into_iter().map(str::to_owned).collect()
}

fn create_vm(cluster: &TestCluster, via: &str, args: &[&str]) -> TestGuestClient {
    let create = ["vm", "create", "web", "--node", via, "--memory", "256M", "--nic", "br0", "--volume", "root"];
    let _: Vm = cluster.pollux(via, &[&create[..], args].concat()).json();
    TestGuestClient::at(cluster, ADDRESS)
}

fn force_stop(cluster: &TestCluster, via: &str) {
    let _: Vm = cluster.run(via, "vm stop web --force").json();
    wait_for("the VM to be stopped", SETTLE, || {
        let vm: Vm = cluster.run(via, "vm show web").try_json()?;
        if vm.phase == "stopped" { Ok(()) } else { Err(format!("{vm:?}")) }
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_uefi_guest_keeps_its_variables() {
    let cluster = cluster_with_root();
    cluster.restart_with("n1", &["--keep-guests", "2m"]);

    // It boots, and its firmware has a volume beside its disk.
    let guest = create_vm(&cluster, "n1", &["--firmware", "uefi"]);
    let boot = guest.boot_id();
    assert_eq!(cluster.vm("n3", "web").firmware.as_deref(), Some("web-firmware"));
    assert_eq!(replica_nodes(&cluster, "n3", "web-firmware"), ["n1", "n2"]);
    assert_eq!(read_variable(&guest, "First"), None);
    set_variable(&guest, "First", "one");
    assert_eq!(read_variable(&guest, "First").as_deref(), Some("one"));

    // A variable that was just set survives a daemon restart.
    cluster.stop("n1");
    cluster.start_node("n1");
    assert_eq!((guest.boot_id(), read_variable(&guest, "First")), (boot.clone(), Some("one".to_owned())));

    // The variables migrate with the VM.
    cluster.migrate("n3", "n2");
    assert_eq!((guest.boot_id(), read_variable(&guest, "First")), (boot.clone(), Some("one".to_owned())));
    set_variable(&guest, "Second", "two");
    wait_saved(&cluster, "n1", "web-firmware", "Second");

    // A variable that was just set survives a lockstep failover.
    let (owner, secondary) = cluster.enable_lockstep("n3");
    set_variable(&guest, "Third", "three");
    cluster.kill(&owner);
    cluster.wait_running_on(&secondary);
    assert_eq!((guest.boot_id(), read_variable(&guest, "Third")), (boot.clone(), Some("three".to_owned())));
    cluster.start_node(&owner);
    for volume in ["root", "web-firmware"] {
        cluster.wait_in_sync("n3", volume, &["n1", "n2"]);
    }
    let _ = cluster.run("n3", "vm protect web none").code(exit::OK);
    cluster.migrate("n3", "n2");

    // Its host dies, and it is started on the other: from the volume, for its memory is gone.
    cluster.kill("n2");
    let release = || cluster.run("n1", "vm release web --operator carol --yes");
    wait_until("its host to be given up", release, |output| output.code == exit::OK);
    let _: Vm = cluster.run("n1", "vm start web --node n1").json();
    assert_ne!(guest.boot_id(), boot, "it booted again");
    let found = (read_variable(&guest, "First"), read_variable(&guest, "Second"));
    assert_eq!(found, (Some("one".to_owned()), Some("two".to_owned())));
    cluster.start_node("n2");
    cluster.wait_in_sync("n1", "web-firmware", &["n1", "n2"]);
}

#[test]
#[ignore = "boots five times: deploy/test --all"]
fn long_variables_live_in_their_volume_and_never_block_guest() {
    let cluster = cluster_with_root();
    let guest = create_vm(&cluster, "n1", &["--firmware", "uefi"]);
    guest.boot_id();
    set_variable(&guest, "First", "one");
    wait_saved(&cluster, "n2", "web-firmware", "First");

    // They are nowhere else: with another volume there are none, and the old one still has them.
    force_stop(&cluster, "n1");
    let _: Vm = cluster.run("n1", "vm delete web").json();
    let again = ["vm", "create", "web", "--volume", "root", "--firmware", "uefi"];
    cluster.pollux("n1", &again).assert_refused(exit::CONFLICT, &["volume web-firmware already"]);
    cluster.assert_replicas_equal("n1", "web-firmware");
    cluster.create_volume("other", "1M", &["n2"]);
    let guest = create_vm(&cluster, "n1", &["--firmware", "uefi", "--firmware-vars", "other"]);
    guest.boot_id();
    assert_eq!(read_variable(&guest, "First"), None);

    // The only host with the variables freezes. The guest keeps running, and they are reported as unsaved until the
    // host is back.
    cluster.wait_healthy();
    cluster.pause("n2");
    set_variable(&guest, "Third", "three");
    set_variable(&guest, "Fourth", "four");
    let unsaved = wait_for("the unsaved variables to be reported", SETTLE, || {
        cluster.vm("n1", "web").unsaved.ok_or_else(|| "not yet".to_owned())
    });
    assert!(unsaved.contains("volume other: not saved for"), "{unsaved}");
    for command in ["vm stop web", "vm restart web"] {
        cluster.run("n1", command).assert_refused(exit::CONFLICT, &["would lose changes"]);
    }
    assert_eq!(cluster.vm("n1", "web").runtime, "running");
    cluster.resume("n2");
    wait_for("that to be over", SETTLE, || cluster.vm("n1", "web").unsaved.map_or(Ok(()), Err));
    wait_saved(&cluster, "n2", "other", "Third");
    wait_saved(&cluster, "n2", "other", "Fourth");
    force_stop(&cluster, "n1");
    let _: Vm = cluster.run("n1", "vm start web").json();
    guest.boot_id();
    let found = (read_variable(&guest, "Third"), read_variable(&guest, "Fourth"));
    assert_eq!(found, (Some("three".to_owned()), Some("four".to_owned())));
}

#[test]
fn missing_uefi_requirements_are_reported() {
    let cluster = TestCluster::start(1);
    cluster.add_pools();
    cluster.create_volume("root", "8M", &["n1"]);
    cluster.create_volume("vars", "1M", &["n1"]);
    let create = |args: &[&str]| cluster.pollux("n1", &[&["vm", "create", "web"], args].concat());
    create(&["--volume", "root", "--firmware-vars", "vars"])
        .assert_refused(exit::USAGE, &["uses a BIOS", "volume vars"]);
    create(&["--kernel", "/vmlinuz", "--firmware", "uefi"]).assert_refused(exit::USAGE, &["UEFI boots from a volume"]);
    create(&["--volume", "root", "--firmware", "uefi", "--firmware-vars", "none"])
        .assert_refused(exit::NOT_FOUND, &["none"]);
    let _ = create(&["--volume", "root", "--firmware", "efi"]).code(exit::USAGE);

    // A volume with something else is not written to, and the VM does not start.
    let corrupted = cluster.replica_file("n1", "vars", "n1");
    std::fs::write(&corrupted, vec![7; 1 << 20]).expect("its file can be written");
    let _: Vm = create(&["--volume", "root", "--firmware", "uefi", "--firmware-vars", "vars"]).json();
    let is_reported = |why: &str| why.contains("volume vars: it holds data other than firmware variables");
    cluster.wait_vm("n1", "a failure", |vm| vm.failed_starts > 0 && vm.stop_cause.as_deref().is_some_and(is_reported));
    assert_eq!(std::fs::read(&corrupted).expect("its file can be read"), vec![7; 1 << 20]);
    let _: Vm = cluster.run("n1", "vm stop web --force").json();
    cluster.run("n1", "volume detach vars").assert_refused(exit::CONFLICT, &["stores the firmware variables"]);

    // A refused VM leaves no volume behind.
    cluster
        .run("n1", "vm create db --volume root --firmware uefi")
        .assert_refused(exit::CONFLICT, &["it is attached to VM web"]);
    let count = || cluster.run("n1", "volume list").json::<Vec<serde_json::Value>>().len();
    assert_eq!(count(), 2);

    // Missing firmware is reported before anything is created.
    let _: Vm = cluster.run("n1", "vm delete web").json();
    cluster.restart_with("n1", &["--firmware", "/nowhere"]);
    create(&["--volume", "root", "--firmware", "uefi"]).assert_refused(exit::CONFLICT, &["there is no UEFI firmware"]);
    assert_eq!(count(), 2);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn the_firmware_tries_every_disk_and_follows_the_boot_order() {
    let cluster = cluster_with_root();
    let other = cluster.dir("n1").join("other.img");
    let cmdline = format!("{} pollux.ip={ADDRESS}/24 pollux.hostname=other", guest_image::KERNEL_OPTIONS);
    guest_image::uefi_disk(&other, &cmdline);
    cluster.import("other", &other, &["n1", "n2"]);
    let _: serde_json::Value = cluster.run("n1", "volume create blank --size 8M --pool n1:fast --pool n2:fast").json();
    let guest = TestGuestClient::at(&cluster, ADDRESS);
    let booted_system = || {
        guest.wait_for_boot();
        guest.run_ok("busybox hostname")
    };

    let disks = "--volume blank --volume root --volume other --bus virtio,virtio,sata";
    let _: serde_json::Value =
        cluster.run("n1", &format!("vm create web {disks} --firmware uefi --nic br0 --node n1")).json();
    assert_eq!(booted_system().trim(), "web");

    let _: serde_json::Value = cluster.run("n1", "vm stop web --force").json();
    let _: serde_json::Value = cluster.run("n1", "vm set web --boot-order disk3").json();
    let _: serde_json::Value = cluster.run("n1", "vm start web").json();
    assert_eq!(booted_system().trim(), "other");

    // The SATA disk keeps its port on the target, although it is no longer the third disk.
    let _: serde_json::Value = cluster.run("n1", "volume detach blank").json();
    cluster.migrate_with("n1", "n2", &["--allow-throttle"]);
    assert_eq!(booted_system().trim(), "other");
}
