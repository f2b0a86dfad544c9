//! Machines for Windows, and their Secure Boot. Debian's signed loaders stand in for that of Windows.

use std::time::Duration;

use pollux_system_tests::{
    World,
    cli::exit,
    image,
    waiting::{SETTLE, until},
};
use serde_json::{Value, json};

/// Longest time for an emulated firmware to reach its loader.
const LOADS: Duration = Duration::from_secs(90);

/// Makes the volume `root` with Debian's signed loaders, on n1 and n2.
fn has_signed_loader(world: &World) {
    world.have_pools();
    let disk = world.host("n1").dir().unwrap().join("signed.img");
    image::signed_disk(&disk);
    world.import("root", &disk, &["n1", "n2"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_a_machine_for_windows_starts_a_signed_loader_and_moves() {
    let world = World::start(2);
    let pollux = |line: &str| world.pollux("n1", &line.split(' ').collect::<Vec<_>>());
    has_signed_loader(&world);

    let vm: Value = pollux("vm create web --windows --volume root --no-start").json();
    let has = ["memory_mib", "vcpus", "firmware", "secure_boot", "tpm", "screen", "windows"].map(|field| &vm[field]);
    assert_eq!(json!(has), json!([4096, 2, "web-firmware", true, "web-tpm", true, true]));
    let _: Value = pollux("vm set web --memory 256M --vcpus 1").json();
    let _: Value = pollux("vm start web --wait").json();
    let mut console = world.console("n1", "web", &[]);
    console.shows("grub>", LOADS);

    // GRUB locks itself down if the firmware enforces Secure Boot.
    world.moves("n1", "n2");
    console.notes("attached to web on n2", SETTLE);
    console.type_in("echo =$lockdown=\r");
    console.shows("=y=", SETTLE);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn long_secure_boot_refuses_an_unsigned_loader_and_is_never_off_without_a_word() {
    let world = World::start(1);
    let pollux = |line: &str| world.pollux("n1", &line.split(' ').collect::<Vec<_>>());
    world.have_pools();
    let disk = world.host("n1").dir().unwrap().join("unsigned.img");
    image::uefi_disk(&disk, image::KERNEL_OPTIONS);
    world.import("root", &disk, &["n1"]);
    pollux("vm create web --volume root --secure-boot --firmware bios").refused(exit::USAGE, &["boots by a BIOS"]);
    pollux("vm create web --kernel /vmlinuz --secure-boot").refused(exit::USAGE, &["boots from a kernel"]);

    let _: Value = pollux("vm create web --volume root --secure-boot --wait").json();
    world.console("n1", "web", &[]).shows("Access Denied", LOADS);

    // The control: without it the same loader is started.
    let _: Value = pollux("vm stop web --force").json();
    assert_eq!(pollux("vm set web --secure-boot no").json::<Value>()["firmware"], "web-firmware-2");
    let _: Value = pollux("vm start web --wait").json();
    world.console("n1", "web", &[]).shows("BdsDxe: starting Boot0001", LOADS);

    // With those variables the firmware would start anything.
    let _: Value = pollux("vm stop web --force").json();
    let _: Value = pollux("vm set web --secure-boot yes --firmware-vars web-firmware-2").json();
    let _ = pollux("vm start web");
    until("the VM not to start", SETTLE, || {
        let why = world.vm("n1", "web").stop_cause.unwrap_or_default();
        if why.contains("its variables have no keys for Secure Boot") { Ok(()) } else { Err(why) }
    });

    let _: Value = pollux("vm stop web --force").json();
    world.run_with("n1", &["--firmware", "/nowhere"]);
    pollux("vm start web").refused(exit::CONFLICT, &["no UEFI firmware with Secure Boot"]);
}

#[test]
#[ignore = "an emulated firmware boots twice, in lockstep: deploy/test --all"]
fn long_secure_boot_holds_when_the_host_of_a_guest_in_lockstep_dies() {
    let world = World::start(3);
    let pollux = |line: &str| world.pollux("n3", &line.split(' ').collect::<Vec<_>>());
    has_signed_loader(&world);
    let _: Value = pollux("vm create web --secure-boot --volume root --node n1 --wait").json();
    let mut console = world.console("n3", "web", &[]);
    // The firmware writes its variables while epochs are taken.
    let _: Value = pollux("vm protect web lockstep").json();
    console.shows("grub>", LOADS);
    console.type_in("set word=kept; echo =$word=\r");
    console.shows("=kept=", SETTLE);

    world.kill("n1");
    console.notes("attached to web on n2", SETTLE);
    console.type_in("echo =$word=$lockdown=\r");
    console.shows("=kept=y=", SETTLE);

    // The copy of the firmware and of its keys is good for a new boot.
    let greetings = console.times("GNU GRUB");
    console.type_in("reboot\r");
    until("the loader again", LOADS, || {
        if console.times("GNU GRUB") > greetings { Ok(()) } else { Err("it has not greeted".to_owned()) }
    });
    console.type_in("echo =$word=$lockdown=\r");
    console.shows("==y=", SETTLE);
}
