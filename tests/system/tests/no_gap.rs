//! A VM in lockstep moves, and gets another second node, and has one all the time (safety rule 25).

use std::net::Ipv4Addr;

use pollux_system_tests::{
    World,
    client::Client,
    disks::POOL,
    faults::{Hold, Place},
    waiting::{SETTLE, until},
};
use serde_json::Value;

/// Blocks of its disk that the guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 300;

/// A guest on n1 that writes to its memory and to a volume with replicas on n1 to n3, with its copy on n2. Returns its boot, too.
fn at_work(world: &World) -> (Client, String) {
    world.have_pools();
    world.make_volume("data", "32M", &["n1", "n2", "n3"]);
    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let boot = guest.boot();
    guest.ask("FILL 8 random");
    guest.ask("DIRTY 8 2");
    guest.works_on_disk(BLOCKS, RATE);
    let _ = world.pollux("n1", &["vm", "protect", "web", "lockstep", "--second-node", "n2"]).code(0);
    (guest, boot)
}

/// The time for which `web` was without protection so far, in milliseconds.
fn unprotected_ms(world: &World, via: &str) -> u64 {
    let vm: Value = world.pollux(via, &["vm", "show", "web"]).json();
    vm["unprotected"]["total_ms"].as_u64().expect("its first copy took a while")
}

/// The nodes of `web`, which has a secondary that protects it now.
fn nodes(world: &World, via: &str) -> (String, String) {
    let vm = world.vm(via, "web");
    let secondary = vm.secondary.as_ref().filter(|it| it.protects).unwrap_or_else(|| panic!("{vm:?}"));
    (vm.on().to_owned(), secondary.node.clone())
}

fn is_whole(guest: &Client, boot: &str) {
    assert_eq!(guest.boot(), boot, "it goes on, and does not begin anew");
    guest.disk_goes_on(SETTLE);
    guest.checks_disk();
}

#[test]
fn a_guest_in_lockstep_is_never_alone_while_it_moves_and_both_of_its_nodes_are_drained() {
    let world = World::start(4);
    let (guest, boot) = at_work(&world);
    // From here on any node will do.
    world.protects("n1");
    let (watch, before) = (world.watch(&guest), unprotected_ms(&world, "n1"));
    watch.is_under_way();

    // n4 has no replica.
    for (to, second, copies) in [("n2", "n1", false), ("n1", "n2", false), ("n4", "n2", true), ("n3", "n2", true)] {
        let moved: Value = world.pollux("n4", &["vm", "migrate", "web", "--to", to]).json();
        assert_eq!(moved["report"]["wire_bytes"] != 0, copies, "{moved}");
        assert_eq!(nodes(&world, "n4"), (to.into(), second.into()));
    }
    let _ = world.pollux("n4", &["vm", "failover", "web", "--test"]).code(0);
    assert_eq!(nodes(&world, "n4"), ("n2".into(), "n3".into()));
    let _ = world.pollux("n4", &["vm", "verify", "web"]).code(0);

    for node in ["n2", "n3"] {
        let _ = world.pollux("n4", &["node", "drain", node]).code(0);
        let (owner, second) = nodes(&world, "n4");
        assert!(owner != node && second != node, "{owner} and {second}");
        let _ = world.pollux("n4", &["node", "undrain", node]).code(0);
    }
    assert_eq!(unprotected_ms(&world, "n4"), before);

    // The last copy is as good as the first.
    let (owner, second) = nodes(&world, "n4");
    world.kill(&owner);
    world.runs_on(&second);
    is_whole(&guest, &boot);
    guest.check_memory();
    watch.finish().nothing_lost(&boot);
}

#[test]
fn a_drain_takes_the_replicas_of_a_second_node_along_if_no_other_node_has_any() {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    let _ = world.pollux("n1", &["volume", "replica", "remove", "data", &format!("n3:{POOL}")]).code(0);
    world.make_volume("logs", "16M", &["n1", "n2"]);
    let _ = world.pollux("n1", &["volume", "attach", "logs", "--vm", "web"]).code(0);
    world.protects("n1");
    let (watch, before) = (world.watch(&guest), unprotected_ms(&world, "n1"));
    watch.is_under_way();

    for node in ["n1", "n2"] {
        let plan: Value = world.pollux("n3", &["node", "drain", node, "--dry-run"]).json();
        assert!(plan["notes"].to_string().contains("its replicas move to n3"), "{plan}");
        assert!(!plan["notes"].to_string().contains("one replica less"), "{plan}");
    }
    // The second node, and at once the owner, which becomes that first.
    for (node, owner, second) in [("n2", "n1", "n3"), ("n1", "n3", "n2")] {
        let _ = world.pollux("n3", &["node", "drain", node]).code(0);
        assert_eq!(nodes(&world, "n3"), (owner.into(), second.into()));
        let _ = world.pollux("n3", &["node", "undrain", node]).code(0);
    }
    until("the old replicas to go", SETTLE, || {
        let volumes = world.pollux("n3", &["volume", "list"]).json::<Value>().to_string();
        if volumes.contains(&format!("n1:{POOL}")) { Err(volumes) } else { Ok(()) }
    });
    assert_eq!(unprotected_ms(&world, "n3"), before);

    world.kill("n3");
    world.runs_on("n2");
    is_whole(&guest, &boot);
    watch.finish().nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn an_operator_is_told_what_a_command_means_for_a_guest_in_lockstep() {
    let world = World::start(3);
    let _guest = at_work(&world);
    let plan: Value =
        world.pollux("n1", &["vm", "migrate", "web", "--to", "n3", "--max-blackout", "10ms", "--dry-run"]).json();
    assert!(plan.to_string().contains("it stays protected"), "{plan}");

    let said = |words: &[&str]| {
        let output = world.command("n1", words).output().expect("it can be started");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("VM web has no second node now")
    };
    let before = unprotected_ms(&world, "n1");
    assert!(!said(&["volume", "replica", "remove", "data", &format!("n2:{POOL}")]));
    assert_eq!((nodes(&world, "n1"), unprotected_ms(&world, "n1")), (("n1".into(), "n3".into()), before));

    // No other node can have its volume now.
    until("the pool to be empty", SETTLE, || {
        world.pollux("n1", &["pool", "remove", &format!("n2:{POOL}")]).try_json::<Value>().map(drop)
    });
    assert!(said(&["node", "drain", "n3"]));
    let why: Value = world.pollux("n1", &["vm", "why", "web"]).json();
    assert!(why["troubles"].to_string().contains("volume replica add"), "{why}");
    let _ = world.pollux("n1", &["node", "undrain", "n3"]).code(0);
    world.protects("n1");
    assert!(said(&["volume", "replica", "remove", "data", &format!("n3:{POOL}")]));
}

/// The node that dies in a move.
#[derive(Debug, Clone, Copy)]
enum Dies {
    Owner,
    Target,
}

/// For each cell: the guest moves, to its secondary if it `swaps` and otherwise to the third node, and its owner, old or new, dies at a place.
fn outlives(cells: &[(Dies, Place, bool)]) {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    let watch = world.watch(&guest);
    watch.is_under_way();
    for (who, place, swaps) in cells {
        eprintln!("=== {who:?} dies at {place:?}; it changes places: {swaps}");
        let (owner, second) = world.protects("n1");
        let target = if *swaps { second.clone() } else { world.third(&owner, &second) };
        let (dies, heir) = match who {
            Dies::Owner => (&owner, &second),
            Dies::Target => (&target, if *swaps { &owner } else { &second }),
        };
        let hold = Hold::make(&world, dies, *place);
        let begun = world.begin_detached(heir, &target);
        hold.is_reached_soon();
        world.kill(dies);
        drop(hold);

        world.runs_on(heir);
        is_whole(&guest, &boot);
        let _ = world.ended(heir, &begun);
        world.start_again(dies);
        world.in_sync(heir, "data", &world.nodes());
    }
    guest.check_memory();
    watch.finish().nothing_lost(&boot);
}

#[test]
fn a_guest_outlives_its_owner_while_it_stands_for_a_new_pair_or_is_loaded_there() {
    outlives(&[(Dies::Owner, Place::Standing, true), (Dies::Target, Place::Load, true)]);
}

/// The guest has run there and written to its disk, and the secondary has only the epoch with which the pair began.
#[test]
fn a_guest_outlives_its_new_owner_before_the_first_epoch() {
    outlives(&[(Dies::Target, Place::EpochHalted, true), (Dies::Target, Place::EpochHalted, false)]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_former_owner_acknowledges_epochs_before_it_has_a_standby() {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    let (watch, before) = (world.watch(&guest), unprotected_ms(&world, "n1"));
    watch.is_under_way();

    let hold = Hold::make(&world, "n1", Place::StepDown);
    let _ = world.pollux("n3", &["vm", "migrate", "web", "--to", "n2"]).code(0);
    hold.is_reached_soon();
    is_whole(&guest, &boot);
    assert_eq!((nodes(&world, "n3"), unprotected_ms(&world, "n3")), (("n2".into(), "n1".into()), before));

    // It takes over as soon as it has one.
    world.kill("n2");
    drop(hold);
    world.runs_on("n1");
    is_whole(&guest, &boot);
    guest.check_memory();
    watch.finish().nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_whose_move_is_cancelled_while_it_stands_goes_on_with_its_disks_and_its_secondary() {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    let (watch, before) = (world.watch(&guest), unprotected_ms(&world, "n1"));
    watch.is_under_way();

    let hold = Hold::make(&world, "n1", Place::Standing);
    let begun = world.begin_detached("n3", "n2");
    hold.is_reached(&world, "n3", &begun);
    let _ = world.pollux("n3", &["op", "cancel", &begun, "--detach"]).code(0);
    drop(hold);

    is_whole(&guest, &boot);
    assert_eq!((nodes(&world, "n3"), unprotected_ms(&world, "n3")), (("n1".into(), "n2".into()), before));
    world.kill("n1");
    world.runs_on("n2");
    is_whole(&guest, &boot);
    watch.finish().nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_replica_moves_away_from_the_secondary_once_another_node_has_its_copy() {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    world.protects("n1");
    let _ = world.pollux("n1", &["volume", "replica", "remove", "data", &format!("n3:{POOL}")]).code(0);
    let before = unprotected_ms(&world, "n1");

    let (from, to) = (format!("n2:{POOL}"), format!("n3:{POOL}"));
    let _ = world.pollux("n1", &["volume", "move", "data", "--from", &from, "--to", &to]).code(0);

    assert_eq!((nodes(&world, "n1"), unprotected_ms(&world, "n1")), (("n1".into(), "n3".into()), before));
    world.kill("n1");
    world.runs_on("n3");
    is_whole(&guest, &boot);
}

#[test]
fn a_disk_grows_in_lockstep_and_has_its_new_size_wherever_the_guest_goes_on() {
    let world = World::start(3);
    let (guest, boot) = at_work(&world);
    let before = unprotected_ms(&world, "n1");
    let run = |command: &str| {
        let ran = guest.run(command, SETTLE);
        assert_eq!(ran.code, 0, "{command}: {}", ran.output);
        ran.output.trim().to_owned()
    };
    let grows_and_is_written = |mib: u32| {
        let _ = world.pollux("n3", &["volume", "grow", "data", "--size", &format!("{mib}M")]).code(0);
        run(&format!("printf at{mib} | dd of=/dev/vda bs=1M seek={} conv=notrunc,fsync 2>&1", mib - 1));
    };
    let read =
        |mib: u32| run(&format!("dd if=/dev/vda bs=1M skip={} count=1 iflag=direct 2>/dev/null | head -c 4", mib - 1));

    // Each time the standby is older than the size.
    grows_and_is_written(40);
    let _ = world.pollux("n3", &["vm", "failover", "web"]).code(0);
    assert_eq!(read(40), "at40");
    let _ = world.pollux("n3", &["vm", "verify", "web"]).code(0);
    grows_and_is_written(48);
    assert_eq!(unprotected_ms(&world, "n3"), before);
    world.kill("n2");
    world.runs_on("n1");

    assert_eq!((read(40), read(48)), ("at40".into(), "at48".into()));
    is_whole(&guest, &boot);
}
