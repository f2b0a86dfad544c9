//! A VM in lockstep with a second node, of which one or the other dies.

use std::time::{SystemTime, UNIX_EPOCH};

use pollux_system_tests::{
    World,
    cli::exit,
    client::Client,
    disks::POOL,
    faults::{Hold, Place},
    views::{Happened, Vm},
    waiting::{SETTLE, until},
};

/// Blocks of its disk that a guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 1000;

#[test]
fn a_guest_in_lockstep_outlives_its_host_again_and_again() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n2");
    guest.ask("FILL 8 random");
    guest.ask("DIRTY 8 2");
    let (mut owner, former) = world.protects("n1");
    assert_eq!(owner, "n2");
    let watch = world.watch(&guest);
    watch.is_under_way();

    // If the second node dies, the guest goes on alone and gets another.
    world.kill(&former);
    let mut secondary = until("another secondary", SETTLE, || {
        let vm = world.vm(&owner, "web");
        let other = vm.secondary.as_ref().filter(|it| it.protects && it.node != former);
        other.map(|it| it.node.clone()).ok_or_else(|| format!("{vm:?}"))
    });
    assert_eq!(world.runs_on(&owner).on(), owner);
    world.start_again(&former);

    // If the first one dies, the second goes on.
    for _ in 0..3 {
        world.kill(&owner);
        world.runs_on(&secondary);
        assert_eq!(guest.boot(), boot, "it goes on, and does not begin anew");
        let outage_ms = world.outlived(&secondary, "lockstep", &owner);
        assert!(outage_ms >= 400, "{outage_ms} ms, and the owner is not given up sooner");
        world.start_again(&owner);
        (owner, secondary) = world.protects(&secondary);
    }

    guest.check_memory();
    watch.finish().nothing_lost(&boot);
}

/// Safety rule 24. The guest gives its disk to the driver again and again, and says so each time, which asks for an epoch.
#[test]
fn a_disk_works_after_its_host_has_died_while_the_driver_was_setting_it_up() {
    const AGAIN_AND_AGAIN: &str = "cd /sys/bus/virtio/drivers/virtio_blk; disk=$(echo virtio*); \
        (until [ -e /enough ]; do echo $disk > unbind; echo; echo $disk > bind; done; touch /done) > /dev/console 2>&1 &";
    let world = World::start(3);
    world.have_pools();
    world.make_volume("data", "16M", &["n1", "n2", "n3"]);
    let guest = world.create("web", "n1", std::net::Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let boot = guest.boot();
    let (owner, secondary) = world.protects("n1");
    assert_eq!(guest.run(AGAIN_AND_AGAIN, SETTLE).code, 0);

    let merged = Hold::make(&world, &owner, Place::EpochMerged);
    merged.is_reached_soon();
    world.kill(&owner);

    world.runs_on(&secondary);
    assert_eq!(guest.boot(), boot, "it goes on, and does not begin anew");
    assert_eq!(guest.run("touch /enough; until [ -e /done ]; do sleep 0.1; done", SETTLE).code, 0);
    guest.works_on_disk(BLOCKS, RATE);
    guest.disk_goes_on(SETTLE);
    guest.checks_disk();
}

#[test]
fn an_owner_cut_off_from_everyone_says_nothing_more_and_its_secondary_goes_on() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n1");
    let behind = its_clock_loses_nothing_by_a_move(&world, &guest);
    let (owner, secondary) = world.protects("n2");
    let watch = world.watch(&guest);
    watch.is_under_way();
    let lost = || world.vm("n1", "web").secondary.and_then(|it| it.cost).map_or(0, |cost| cost.epochs_per_10_s);
    until("it to have stood still often", SETTLE, || if lost() > 20 { Ok(()) } else { Err("not yet".to_owned()) });
    until("its clock to lose nothing in lockstep", SETTLE, || has_lost_nothing(&guest, behind));

    world.cut(&owner);
    world.runs_on(&secondary);
    world.heal();
    until("the former owner to have nothing of it", SETTLE, || {
        let vm = world.vm(&secondary, "web");
        if vm.node.as_ref() == Some(&secondary) { Ok(()) } else { Err(format!("{vm:?}")) }
    });

    assert_eq!(guest.boot(), boot);
    // Nobody but one emits at any time, also when the cable is mended.
    watch.finish().nothing_lost(&boot);
}

#[test]
fn a_guest_in_lockstep_finds_its_disk_as_its_memory_has_it() {
    let world = World::start(3);
    world.have_pools();
    world.make_volume("data", "64M", &["n1", "n2", "n3"]);
    let guest = world.create("web", "n1", std::net::Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    let boot = guest.boot();
    guest.works_on_disk(BLOCKS, RATE);
    let (mut owner, mut secondary) = world.protects("n1");
    let watch = world.watch(&guest);
    watch.is_under_way();

    // The second node goes on with the replica that it has by then.
    world.have_pool(&secondary, "other");
    let (from, to) = (format!("{secondary}:{POOL}"), format!("{secondary}:other"));
    let _ = world.pollux(&owner, &["volume", "move", "data", "--from", &from, "--to", &to]).code(0);
    let vm = world.vm(&owner, "web");
    assert!(vm.secondary.is_some_and(|it| it.node == secondary && it.protects), "its copy stays where it is");

    // It gets another one beside that, and loses the older one right before its owner dies.
    let _ = world.pollux(&owner, &["volume", "replica", "add", "data", &from]).code(0);
    until("both replicas there to be in sync", SETTLE, || {
        let volume: serde_json::Value = world.pollux(&owner, &["volume", "show", "data"]).try_json()?;
        let replicas = volume["replicas"].as_array().map_or(&[][..], Vec::as_slice);
        let whole = |place: &String| replicas.iter().any(|it| it["place"] == place.as_str() && it["in_sync"] == true);
        if whole(&from) && whole(&to) { Ok(()) } else { Err(volume.to_string()) }
    });

    for gone in [Some(&to), None] {
        guest.disk_goes_on(SETTLE);
        if let Some(gone) = gone {
            let _ = world.pollux(&owner, &["volume", "replica", "remove", "data", gone]).code(0);
        }
        world.kill(&owner);
        world.runs_on(&secondary);
        guest.disk_goes_on(SETTLE);
        // What its last moments on the dead host wrote is on no disk that it sees now.
        guest.checks_disk();
        world.start_again(&owner);
        world.in_sync(&secondary, "data", &["n1", "n2", "n3"]);
        (owner, secondary) = world.protects(&secondary);
    }

    guest.works_on_disk(BLOCKS, 0);
    guest.checks_disk();
    watch.finish().nothing_lost(&boot);
    let _: Vm = world.pollux(&owner, &["vm", "stop", "web"]).json();
    world.replicas_are_equal(&owner, "data");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_in_lockstep_moves_and_fails_over_when_a_user_wants_it() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n1");
    guest.ask("FILL 8 random");
    guest.ask("DIRTY 8 2");
    let dry: serde_json::Value = world.pollux("n3", &["vm", "protect", "web", "lockstep", "--dry-run"]).json();
    assert!(dry["fits"] == true && dry["forecast"]["delay_us"].as_u64() > Some(0), "{dry}");
    let (owner, secondary) = world.protects("n3");
    let watch = world.watch(&guest);
    watch.is_under_way();

    // The copy moves, and the guest does not.
    let other = world.third(&owner, &secondary);
    let vm: Vm = world.pollux("n3", &["vm", "protect", "web", "lockstep", "--second-node", &other]).json();
    assert_eq!(vm.on(), owner);
    assert_eq!(vm.secondary.map(|it| (it.node, it.protects)), Some((other.clone(), true)));
    let secondary = other;

    // To the very node that holds the copy.
    let _ = world.pollux("n3", &["vm", "migrate", "web", "--to", &secondary]).code(0);
    assert_eq!(world.runs_on(&secondary).on(), secondary);
    let (before, after) = world.protects("n3");
    assert_ne!(before, owner);

    for how in [&["--test"][..], &["--hard", "--yes"]] {
        let from = world.vm("n3", "web").on().to_owned();
        let _ = world.pollux("n3", &[&["vm", "failover", "web"], how].concat()).code(0);
        let vm = world.vm("n3", "web");
        assert_ne!(vm.on(), from, "after {before} and {after}");
        assert!(vm.secondary.is_some_and(|it| it.protects), "the command has waited for it");
        assert_eq!(guest.boot(), boot);
    }

    guest.check_memory();
    watch.finish().nothing_lost(&boot);
}

/// The guest has an agent, by which its clock gets the time back for which it stood still. Returns how far it is behind this host's,
/// which is its own concern.
fn its_clock_loses_nothing_by_a_move(world: &World, guest: &Client) -> i64 {
    until("its address to be told", SETTLE, || {
        let vm = world.vm("n2", "web");
        if vm.addresses == Some(vec!["10.78.0.10".to_owned()]) { Ok(()) } else { Err(format!("{vm:?}")) }
    });
    guest.ask("FILL 64 random");
    let before = behind(guest);

    // It stands still for as long as this takes.
    let _ = world.pollux("n1", &["vm", "migrate", "web", "--to", "n2", "--warm"]).code(0);
    until("its clock to have lost nothing by a move", SETTLE, || has_lost_nothing(guest, before));
    before
}

fn has_lost_nothing(guest: &Client, before: i64) -> Result<(), String> {
    let lost = behind(guest) - before;
    if lost.abs() < 250 { Ok(()) } else { Err(format!("it lost {lost} ms")) }
}

/// The lag of the guest's clock behind this host's, in milliseconds; negative: it is ahead.
fn behind(guest: &Client) -> i64 {
    let answer = guest.ask("TIME");
    let told: i64 = answer.strip_prefix("OK ").and_then(|told| told.parse().ok()).expect("a time");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis();
    i64::try_from(now).expect("not so far away") - told
}

#[test]
fn a_copy_that_cannot_be_loaded_protects_nothing() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n1");
    let spoil = Hold::make(&world, "n1", Place::SpoilTrial);

    // Another attempt follows by itself.
    let (owner, secondary) = world.protects("n2");

    assert!(spoil.is_gone());
    let happened: Happened = world.pollux("n2", &["events"]).json();
    let refused = happened.events.iter().find(|event| event.text.contains("could not load the guest"));
    assert!(refused.is_some(), "{happened:?}");
    a_page_that_was_forgotten_is_found_and_sent_again(&world, &guest, &owner);
    the_console_of_a_guest_goes_on_with_it_and_misses_nothing(&world, &owner, &secondary);
    assert_eq!(guest.boot(), boot);
}

fn a_page_that_was_forgotten_is_found_and_sent_again(world: &World, guest: &Client, owner: &str) {
    let _ = world.pollux("n3", &["vm", "verify", "web"]).code(exit::OK);

    guest.ask("FILL 16 random");
    // One that is written again after its epoch is sent with the next.
    let forgotten = |contents: &&str| {
        let skip = Hold::make(world, owner, Place::SkipPage);
        guest.ask(&format!("FILL 16 {contents}"));
        until("a page to be forgotten", SETTLE, || if skip.is_gone() { Ok(()) } else { Err("not yet".to_owned()) });
        Some(world.pollux("n3", &["vm", "verify", "web"])).filter(|found| found.code != exit::OK)
    };
    let found = ["text", "random"].iter().cycle().take(10).find_map(forgotten);
    let found = found.expect("a page that was forgotten is found").code(exit::DIFFERS);
    assert!(found.err.contains("4.0 KiB of the copy of VM web differed"), "{found:?}");
    let _ = world.pollux("n3", &["vm", "verify", "web"]).code(exit::OK);
}

fn the_console_of_a_guest_goes_on_with_it_and_misses_nothing(world: &World, owner: &str, secondary: &str) {
    let mut console = world.console(&world.third(owner, secondary), "web", &[]);
    console.type_in("echo first-$((6 * 7))\n");
    console.shows("first-42", SETTLE);

    world.kill(owner);
    console.notes(&format!("attached to web on {secondary}"), SETTLE);
    until("its shell to answer", SETTLE, || {
        console.type_in("echo second-$((40 + 2))\n");
        if console.times("second-42") > 0 { Ok(()) } else { Err("nothing".into()) }
    });

    assert_eq!(console.times("first-42"), 1, "nothing is shown twice");
    let log = world.pollux(secondary, &["vm", "log", "web"]).out;
    for said in ["pollux-guest ready", "first-42"] {
        assert_eq!(log.matches(said).count(), 1, "{said} in {log}");
    }
}

#[test]
fn a_rewind_of_several_volumes_is_finished_after_the_secondary_has_died_too() {
    const NODES: [&str; 2] = ["n1", "n2"];
    let world = World::start(3);
    world.have_pools();
    ["data", "log"].iter().for_each(|name| world.make_volume(name, "16M", &NODES));
    let guest =
        world.create("web", "n1", std::net::Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data", "--volume", "log"]);
    let _ = guest.boot();
    guest.works_on_disk(BLOCKS, RATE);
    let _ = world.protects("n1");
    let volume = world.volume("n3", "data");
    let files = [0, 1].map(|number| world.data_of(&volume, &volume.replicas[number]));
    let content = |number: usize| std::fs::read(&files[number]).unwrap();

    // The guest writes on while its epoch does not arrive.
    let (rewind, epoch) = (Hold::make(&world, "n2", Place::Rewind), Hold::make(&world, "n1", Place::EpochSent));
    epoch.is_reached_soon();
    let at_the_hold = content(1);
    until("a later write", SETTLE, || (content(1) != at_the_hold).then_some(()).ok_or_else(String::new));
    world.kill("n1");
    rewind.is_reached_soon();
    world.kill("n2");
    drop((rewind, epoch));
    let (not_rewound, journal) = ([content(0), content(1)], files[1].with_file_name("undo"));
    assert!(journal.exists());

    // The replica on n1 is the authority, and still in the set.
    NODES.iter().for_each(|node| world.launch(node));
    until("the journal to be replayed", SETTLE, || (!journal.exists()).then_some(()).ok_or_else(String::new));
    until("n1 to follow", SETTLE, || (content(0) == content(1)).then_some(()).ok_or_else(String::new));
    assert!(!not_rewound.contains(&content(0)));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_that_loses_its_secondary_without_a_quorum_is_shown_as_silent() {
    let world = World::start(3);
    let _guest = world.boot("n1");
    let (owner, secondary) = world.protects("n1");
    world.kill(&world.third(&owner, &secondary));
    world.kill(&secondary);
    let says = |words: &[&str], parts: &[&str]| {
        until(&format!("{words:?} to say {parts:?}"), SETTLE, || {
            let text = String::from_utf8_lossy(&world.command(&owner, words).output().unwrap().stdout).into_owned();
            if parts.iter().all(|part| text.contains(part)) { Ok(()) } else { Err(text) }
        });
    };
    says(&["vm", "show", "web", "--stale"], &["fenced", "its output is held"]);
    says(&["cluster", "status"], &["VM web is stalled"]);
}
