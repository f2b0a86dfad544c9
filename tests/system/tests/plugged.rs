//! Disks and network cards come and go while their guest runs, wherever it runs.

use std::{net::Ipv4Addr, time::Duration};

use pollux_lab::CLIENT_ADDRESS;
use pollux_system_tests::{
    World,
    cli::exit,
    client::Client,
    faults::{Hold, Place},
    waiting::until,
};
use serde_json::Value;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 10);
/// Longest time for a command in the guest, and until it has noticed a device.
const SOON: Duration = Duration::from_secs(20);

fn run(guest: &Client, command: &str) -> String {
    let ran = guest.run(command, SOON);
    assert_eq!(ran.code, 0, "{command}: {}", ran.output);
    ran.output.trim().to_owned()
}

/// The guest's disks and network cards, by its own names.
fn has(guest: &Client) -> String {
    run(guest, "echo $(ls /sys/block | grep vd) $(ls /sys/class/net | grep eth)")
}

fn has_soon(guest: &Client, devices: &str) {
    until("the guest to notice its devices", SOON, || match has(guest) {
        now if now == devices => Ok(()),
        other => Err(other),
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn devices_come_and_go_while_a_guest_runs() {
    let world = World::start(3);
    world.have_pools();
    ["data", "logs"].iter().for_each(|name| world.make_volume(name, "16M", &["n1", "n2"]));
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot();
    assert_eq!(has(&guest), "vda eth0");
    a_device_that_cannot_come_changes_nothing(&world, &guest);

    // Asked for on any node.
    let volume: Value = world.pollux("n2", &["volume", "attach", "logs", "--vm", "web"]).json();
    assert_eq!(volume["vm"], "web", "{volume}");
    let vm: Value = world.pollux("n3", &["vm", "nic", "add", "web", "br0"]).json();
    let second = vm["nics"][1]["mac"].as_str().expect("an address");
    has_soon(&guest, "vda vdb eth0 eth1");
    run(&guest, "printf kept | dd of=/dev/vdb conv=notrunc,fsync 2>&1");
    // Frames of the new card leave, and answers come.
    run(&guest, &format!("ip link set eth1 up && arping -f -c 20 -I eth1 {}", CLIENT_ADDRESS));
    let taken = world.pollux("n1", &["volume", "attach", "logs", "--vm", "web"]);
    taken.refused(exit::CONFLICT, &["VM web has volume logs already"]);

    // It has them wherever it goes, also when a later life of a daemon goes on with it.
    world.moves("n1", "n2");
    assert_eq!(has(&guest), "vda vdb eth0 eth1");
    assert_eq!(run(&guest, "head -c 4 /dev/vdb"), "kept");
    run(&guest, &format!("arping -f -c 20 -I eth1 {}", CLIENT_ADDRESS));

    let without: Value = world.pollux("n1", &["vm", "nic", "remove", "web", second]).json();
    assert_eq!(without["nics"], Value::from(vec![vm["nics"][0].clone()]));
    let _ = world.pollux("n1", &["volume", "detach", "logs"]).code(exit::OK);
    has_soon(&guest, "vda eth0");
    let _ = world.pollux("n3", &["volume", "verify", "logs"]).code(exit::OK);
    assert_eq!(guest.boot(), boot, "it never stopped");

    // What has gone is free for others, and comes back.
    let _ = world.pollux("n3", &["volume", "attach", "logs", "--vm", "web"]).code(exit::OK);
    has_soon(&guest, "vda vdb eth0");
    assert_eq!(run(&guest, "head -c 4 /dev/vdb"), "kept");
    world.moves("n2", "n1");
    assert_eq!(run(&guest, "head -c 4 /dev/vdb"), "kept");
    a_disk_that_the_guest_ejects_goes_along_and_comes_back(&world, &guest);
    assert_eq!(guest.boot(), boot, "it never stopped");
}

fn a_device_that_cannot_come_changes_nothing(world: &World, guest: &Client) {
    let cards = || {
        let vm: Value = world.pollux("n2", &["vm", "show", "web"]).json();
        vm["nics"].as_array().map(Vec::len)
    };
    let refused = world.pollux("n2", &["vm", "nic", "add", "web", "br7"]);
    refused.refused(exit::CONFLICT, &["did not get it", "br7"]);
    assert_eq!((cards(), has(guest).as_str()), (Some(1), "vda eth0"));
    let refused = world.pollux("n2", &["vm", "nic", "remove", "web", "br7"]);
    refused.refused(exit::NOT_FOUND, &["no network card br7", "on br0"]);
}

/// It has volume data as vda, and logs, which came later, as vdb.
fn a_disk_that_the_guest_ejects_goes_along_and_comes_back(world: &World, guest: &Client) {
    run(guest, "printf data | dd of=/dev/vda conv=notrunc,fsync 2>&1");
    run(
        guest,
        "for slot in /sys/bus/pci/slots/*; do grep -q 0000:01:00 $slot/address && echo 0 > $slot/power; done; true",
    );
    has_soon(guest, "vdb eth0");
    world.moves("n1", "n2");
    assert_eq!(has(guest), "vdb eth0");
    let _ = world.pollux("n1", &["volume", "detach", "data"]).code(exit::OK);
    let _ = world.pollux("n1", &["volume", "attach", "data", "--vm", "web"]).code(exit::OK);
    has_soon(guest, "vda vdb eth0");
    assert_eq!(run(guest, "head -c 4 /dev/vda"), "data");
    world.moves("n2", "n1");
    assert_eq!(run(guest, "head -c 4 /dev/vda"), "data");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_vm_without_ports_gets_them_at_its_next_start() {
    let world = World::start(2);
    let guest = world.create("web", "n1", ADDRESS, &["--no-hotplug"]);
    let boot = guest.boot();
    let refused = world.pollux("n2", &["vm", "nic", "add", "web", "br0"]);
    refused.refused(exit::CONFLICT, &["pollux vm set web --hotplug yes"]);
    let vm: Value = world.pollux("n2", &["vm", "set", "web", "--hotplug", "yes"]).json();
    assert_eq!((&vm["hotplug"], &vm["next"]["hotplug"]), (&Value::from(false), &Value::from(true)), "{vm}");
    let vm: Value = world.pollux("n2", &["vm", "restart", "web"]).json();
    assert_eq!(vm["hotplug"], true, "{vm}");
    until("the guest to boot again", SOON, || match guest.boot() {
        now if now != boot => Ok(()),
        same => Err(same),
    });
    let _ = world.pollux("n2", &["vm", "nic", "add", "web", "br0"]).code(exit::OK);
    has_soon(&guest, "eth0 eth1");

    // A reboot from inside finds it as well.
    let boot = guest.boot();
    let _ = guest.run("(sleep 1; reboot -f) > /dev/null 2>&1 &", SOON);
    until("the guest to boot again", SOON, || match guest.boot() {
        now if now != boot => Ok(()),
        same => Err(same),
    });
    has_soon(&guest, "eth0 eth1");
}

/// A guest in lockstep on n1 and n2, with the volume data; logs is nobody's. Returns its boot, too.
fn in_lockstep(world: &World) -> (Client, String) {
    world.have_pools();
    ["data", "logs"].iter().for_each(|name| world.make_volume(name, "16M", &["n1", "n2"]));
    let guest = world.create("web", "n1", ADDRESS, &["--volume", "data"]);
    let boot = guest.boot();
    world.protects("n3");
    (guest, boot)
}

#[test]
fn devices_come_and_go_in_lockstep_and_the_guest_is_never_alone() {
    let world = World::start(3);
    let (guest, boot) = in_lockstep(&world);
    let unprotected = || world.pollux("n3", &["vm", "show", "web"]).json::<Value>()["unprotected"]["total_ms"].clone();
    let (before, watch) = (unprotected(), world.watch(&guest));
    watch.is_under_way();
    world.make_volume("far", "16M", &["n1", "n3"]);
    let refused = world.pollux("n3", &["volume", "attach", "far", "--vm", "web"]);
    refused.refused(exit::CONFLICT, &["pollux volume replica add far n2:POOL"]);
    a_device_that_cannot_come_changes_nothing(&world, &guest);

    let _ = world.pollux("n3", &["volume", "attach", "logs", "--vm", "web"]).code(exit::OK);
    let vm: Value = world.pollux("n3", &["vm", "nic", "add", "web", "br0"]).json();
    // While the first state with the card may still be tried.
    let _ = world.pollux("n3", &["vm", "failover", "web"]).code(exit::OK);
    has_soon(&guest, "vda vdb eth0 eth1");
    run(&guest, "printf twin | dd of=/dev/vdb conv=notrunc,fsync 2>&1");
    let second = vm["nics"][1]["mac"].as_str().expect("an address");
    let _ = world.pollux("n3", &["vm", "nic", "remove", "web", second]).code(exit::OK);
    let _ = world.pollux("n3", &["volume", "detach", "data"]).code(exit::OK);
    let _ = world.pollux("n3", &["vm", "nic", "add", "web", "br0"]).code(exit::OK);
    has_soon(&guest, "vdb eth0 eth1");
    let answers = || run(&guest, &format!("ip link set eth1 up && arping -f -c 20 -I eth1 {CLIENT_ADDRESS}"));
    answers();
    assert_eq!(unprotected(), before);

    world.kill("n2");
    world.runs_on("n1");
    assert_eq!((has(&guest).as_str(), run(&guest, "head -c 4 /dev/vdb").as_str()), ("vdb eth0 eth1", "twin"));
    answers();
    watch.finish().nothing_lost(&boot);
}

#[test]
fn a_guest_outlives_its_owner_while_a_disk_comes_or_goes() {
    let world = World::start(3);
    let (guest, boot) = in_lockstep(&world);
    let (attach, detach) = (&["volume", "attach", "logs", "--vm", "web"][..], &["volume", "detach", "logs"][..]);
    // The secondary has no standby; then it has one that lacks a disk of the log.
    for (words, place) in [(attach, Place::StepDown), (detach, Place::Refitted)] {
        eprintln!("=== {words:?} at {place:?}");
        let (owner, second) = world.protects("n3");
        let hold = Hold::make(&world, if place == Place::StepDown { &second } else { &owner }, place);
        let mut asked = world.command("n3", words).spawn().expect("it can be asked for");
        hold.is_reached_soon();
        world.kill(&owner);
        drop(hold);
        world.runs_on(&second);
        let _ = asked.kill();
        asked.wait().expect("it ends");
        assert_eq!((guest.boot(), has(&guest).as_str()), (boot.clone(), "vda eth0"));
        world.start_again(&owner);
        world.in_sync("n3", "data", &["n1", "n2"]);
        world.in_sync("n3", "logs", &["n1", "n2"]);

        // The log has the disk, and the guest does not.
        world.protects("n3");
        let _ = world.pollux("n3", detach).code(exit::OK);
        let _ = world.pollux("n3", attach).code(exit::OK);
        has_soon(&guest, "vda vdb eth0");
    }
}

/// The control of safety rule 27.
#[test]
fn a_device_that_the_standby_lacks_ends_the_pair_and_not_the_guest() {
    let world = World::start(3);
    let (guest, boot) = in_lockstep(&world);
    let _skips = Hold::make(&world, "n1", Place::SkipRefit);
    let _ = world.pollux("n3", &["vm", "nic", "add", "web", "br0"]).code(exit::OK);
    until("the trial to fail", SOON, || match world.pollux("n3", &["events"]).json::<Value>().to_string() {
        events if events.contains("could not load the guest") => Ok(()),
        events => Err(events),
    });
    world.protects("n3");
    assert_eq!((has(&guest).as_str(), guest.boot()), ("vda eth0 eth1", boot));
}
