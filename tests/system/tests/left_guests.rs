//! A daemon is restarted, alone: its guests stand still meanwhile and go on where they were.

use std::{fs, net::Ipv4Addr, os::unix::fs::PermissionsExt as _, path::PathBuf};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_system_tests::{
    World,
    client::Client,
    faults::{Hold, Place},
    views::Vm,
    waiting::{SETTLE, until},
};
use tempfile::TempDir;

/// Blocks of its disk that a guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 500;

/// Three nodes whose daemons leave their guests to the next one, as those of a host's service do, and the directory of that program.
fn world() -> (TempDir, World) {
    let dir = tempfile::tempdir().expect("a directory");
    let program = dir.path().join("pollux");
    let script = format!("#!/bin/sh\nPOLLUX_KEEP_GUESTS=2m exec {} \"$@\"\n", World::newest().display());
    fs::write(&program, script).expect("it can be written");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let world = World::start_of(&program, 3);
    (dir, world)
}

/// The place where a node's guests wait for its next daemon.
fn guests(world: &World, node: &str) -> PathBuf {
    world.host(node).dir().expect("a node has a directory").join("guests")
}

fn has_left(world: &World, node: &str) -> usize {
    fs::read_dir(guests(world, node)).map_or(0, Iterator::count)
}

#[test]
fn guests_go_on_after_a_restart_of_their_daemon_alone() {
    let (_dir, world) = world();
    world.have_pools();
    world.make_volume("data", "64M", &["n1", "n2"]);
    world.make_volume("late", "16M", &["n1", "n2"]);
    let web = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &["--volume", "data"]);
    // Not to be started again by itself; but it is not over either.
    let mail = world.create("mail", "n1", Ipv4Addr::new(10, 78, 0, 11), &["--no-autostart"]);
    let boots = (web.boot(), mail.boot());
    web.works_on_disk(BLOCKS, RATE);
    let watch = world.watch(&web);
    watch.is_under_way();
    // Nobody but its daemon has told the guest of that one.
    let _ = world.pollux("n2", &["volume", "attach", "late", "--vm", "web"]).code(0);
    let late = || web.run("printf late | dd of=/dev/vdb conv=notrunc,fsync 2>&1 && head -c 4 /dev/vdb", SETTLE);

    // The first is most likely that of the leader.
    for restart in 1..=3 {
        let before = world.vm("n2", "web").generation;
        world.stop("n1");
        assert_eq!(has_left(&world, "n1"), 2);
        world.start_again("n1");
        assert_eq!((web.boot(), mail.boot()), boots, "after restart {restart}");
        web.disk_goes_on(SETTLE);
        assert!(late().output.ends_with("late"), "after restart {restart}");
        let vm = world.vm("n2", "web");
        assert_eq!((vm.on(), vm.generation), ("n1", before + 1));
        assert_eq!(has_left(&world, "n1"), 0);
    }
    world.in_sync("n2", "data", &["n1", "n2"]);
    web.checks_disk();
    web.check_memory();
    watch.finish().nothing_lost(&boots.0);
    // They can do what they could before.
    let _ = mail.run("(sleep 1; reboot -f) > /dev/null 2>&1 &", SETTLE);
    until("mail to boot again", SETTLE, || match mail.boot() {
        now if now != boots.1 => Ok(()),
        same => Err(same),
    });
    world.moves("n1", "n2");
    assert_eq!(web.boot(), boots.0);
    web.disk_goes_on(SETTLE);
    web.works_on_disk(BLOCKS, 0);
    web.checks_disk();
    let _: Vm = world.pollux("n2", &["vm", "stop", "web"]).json();
    world.replicas_are_equal("n2", "data");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_daemon_without_settings_leaves_its_guests_to_one_that_is_known_to_follow() {
    let world = World::start(3);
    let (guest, boot) = world.boot("n1");
    world.restart_under_guests("n1");
    assert_eq!(guest.boot(), boot);

    world.stop("n1");
    world.start_again("n1");
    assert_ne!(guest.boot(), boot, "guests end with a daemon that is only told to end");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_guest_that_was_started_elsewhere_meanwhile_is_not_gone_on_with() {
    let (_dir, world) = world();
    let (guest, boot) = world.boot("n1");
    let _: Vm = world.pollux("n3", &["vm", "protect", "web", "restart"]).json();
    world.stop("n1");
    assert_eq!(has_left(&world, "n1"), 1);

    let now = world.runs_elsewhere("n2", "n1");
    let after = guest.boot();
    assert_ne!(after, boot);
    world.start_again("n1");
    until("what was left of it to be given up", SETTLE, || match has_left(&world, "n1") {
        0 => Ok(()),
        left => Err(format!("{left} guests")),
    });
    until("n1 to have nothing of it", SETTLE, || world.has("n1", 0));
    assert_eq!(world.vm("n1", "web").on(), now);
    assert_eq!(guest.boot(), after);
}

/// Tells a daemon to end, and does not wait for that.
fn tell(world: &World) {
    kill(Pid::from_raw(world.daemon("n1")), Signal::SIGTERM).expect("it is told to end");
}

fn has_ended(world: &World) {
    until("the daemon to end", SETTLE, || if world.runs("n1") { Err("it runs".to_owned()) } else { Ok(()) });
}

/// A daemon ends at this place of the way from one life to the next, killed or told to once more; `goes_on`: its guest survives that.
fn ends_at(world: &World, guest: &Client, place: Place, killed: bool, goes_on: bool) {
    let before = guest.boot();
    let hold = Hold::make(world, "n1", place);
    tell(world);
    if matches!(place, Place::TakeUp | Place::Resume) {
        has_ended(world);
        world.launch("n1");
    }
    hold.is_reached_soon();
    if killed {
        world.kill("n1");
        drop(hold);
    } else {
        tell(world);
        // One that goes on with a guest has that behind it first.
        if place == Place::TakeUp {
            drop(hold);
        }
        has_ended(world);
    }
    world.start_again("n1");
    assert_eq!(guest.boot() == before, goes_on, "after the end of a daemon at {place:?}");
    until("nothing to be left", SETTLE, || match has_left(world, "n1") {
        0 => Ok(()),
        left => Err(format!("{left} guests")),
    });
    world.has("n1", 1).expect("one machine");
}

#[test]
fn a_daemon_may_die_anywhere_between_two_lives() {
    let (_dir, world) = world();
    let (guest, _) = world.boot("n1");
    for (place, goes_on) in [(Place::Leave, false), (Place::Left, true), (Place::TakeUp, true), (Place::Resume, false)]
    {
        ends_at(&world, &guest, place, true, goes_on);
    }
    // Or be told to end once more before it has.
    for place in [Place::Left, Place::TakeUp] {
        ends_at(&world, &guest, place, false, true);
    }
}
