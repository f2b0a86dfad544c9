//! A guest that boots from a disc, and somebody in front of its screen, while it moves, fails over and gets other discs.
//!
//! The guest is GRUB, which draws only what changes, and writes the same to its serial console.

use std::{fs, path::PathBuf};

use pollux_screen::Picture;
use pollux_system_tests::{
    World,
    cli::exit,
    disks::POOL,
    image,
    screen::Screen,
    waiting::{SETTLE, until},
};
use serde_json::Value;

/// An ISO image on n1.
fn iso(world: &World, name: &str) -> PathBuf {
    let path = world.host("n1").dir().expect("a node has a directory").join(format!("{name}.iso"));
    image::disc(&path, name);
    path
}

/// The VM `web` on n1, which is stopped and has the disc `one`. Its volumes are on these nodes.
fn create(world: &World, nodes: &[&str]) {
    world.have_pools();
    let (iso, pools) = (iso(world, "one"), nodes.iter().map(|node| format!("--pool={node}:{POOL}")));
    let words = format!("vm create web --memory 64M --disk-size 8M --no-start --iso {}", iso.display());
    let words: Vec<String> = words.split(' ').map(str::to_owned).chain(pools).collect();
    let _ = world.pollux("n1", &words.iter().map(String::as_str).collect::<Vec<_>>()).code(exit::OK);
}

fn lit(picture: &Picture) -> usize {
    picture.pixels().iter().filter(|pixel| **pixel != [0; 3]).count()
}

/// Has GRUB write a word, and returns the screen with it.
fn echoes(world: &World, screen: &mut Screen, word: &str) -> Picture {
    screen.types(&format!("echo {word}$grub_platform\n"));
    let answer = format!("{word}pc");
    // GRUB draws before it writes the next prompt.
    world.has_written("n3", "web", &format!("{answer}\n\rgrub> "));
    screen.picture()
}

/// The screen has all that was on it `before`, but for the cursor.
#[track_caller]
fn has_all_of(screen: &mut Screen, before: &Picture) {
    screen.shows("the earlier picture", |now| {
        let lost = before.pixels().iter().zip(now.pixels()).filter(|(then, now)| **then != [0; 3] && then != now);
        now.size() == before.size() && lost.count() <= 32
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn somebody_goes_on_typing_while_the_guest_moves_fails_over_and_restarts() {
    let world = World::start(3);
    create(&world, &["n1", "n2"]);
    let mut screen = world.screen("n3", "web");
    assert_eq!(lit(&screen.picture()), 0, "it is off");
    let _ = world.pollux("n1", &["vm", "start", "web"]).code(exit::OK);
    world.has_written("n3", "web", "grub> ");
    let first = echoes(&world, &mut screen, "first");
    assert!(first.size() == (800, 600) && lit(&first) > 2_000, "{first:?} with {} lit", lit(&first));

    // Keys are on their way for longer than the move takes.
    let long = "Typed-During-A-Move-".repeat(3);
    screen.types(&format!("set typed={long}\n"));
    world.moves("n1", "n2");
    screen.types(&format!("if [ $typed = {long} ]; then echo same$grub_platform; fi\n"));
    world.has_written("n3", "web", "samepc");
    has_all_of(&mut screen, &first);

    // The daemon leaves its guest to the next one.
    let moved = echoes(&world, &mut screen, "moved");
    world.restart_under_guests("n2");
    world.runs_on("n2");
    has_all_of(&mut screen, &moved);

    // The second node gets these pixels by epochs, and after the two have changed places, too.
    assert_eq!(world.protects("n3"), ("n2".into(), "n1".into()));
    echoes(&world, &mut screen, "paired");
    let _ = world.pollux("n3", &["vm", "failover", "web"]).code(exit::OK);
    let last = echoes(&world, &mut screen, "swapped");
    world.copy_is_right("n3");
    world.kill("n1");
    world.runs_on("n2");
    has_all_of(&mut screen, &last);
    echoes(&world, &mut screen, "alone");

    let _ = world.pollux("n3", &["vm", "stop", "web", "--force"]).code(exit::OK);
    screen.shows("a black screen", |now| lit(now) == 0);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn discs_are_changed_in_lockstep_and_the_second_node_has_the_last_one() {
    let world = World::start(3);
    create(&world, &["n1", "n2"]);
    let _ = world.pollux("n1", &["vm", "start", "web"]).code(exit::OK);
    world.has_written("n3", "web", "grub> ");
    assert_eq!(world.protects("n3"), ("n1".into(), "n2".into()));
    let unprotected = || world.pollux("n3", &["vm", "show", "web"]).json::<Value>()["unprotected"]["total_ms"].clone();
    let before = unprotected();
    let (two, three) = (iso(&world, "two"), iso(&world, "three"));

    let _ = world.pollux("n3", &["vm", "eject", "web", "--delete"]).code(exit::OK);
    let _ = world.pollux("n1", &["vm", "insert", "web", &two.to_string_lossy()]).code(exit::OK);
    let vm: Value = world.pollux("n1", &["vm", "insert", "web", &three.to_string_lossy()]).json();
    assert_eq!((&vm["discs"][0]["volume"], &vm["discs"][1]["volume"]), (&"two".into(), &"three".into()));
    world.pollux("n1", &["vm", "insert", "web", &two.to_string_lossy()]).refused(exit::CONFLICT, &["drives of VM web"]);
    world.pollux("n1", &["vm", "set", "web", "--screen", "no"]).refused(exit::USAGE, &["eject"]);
    let _ = world.pollux("n3", &["volume", "detach", "three"]).code(exit::OK);
    assert_eq!(unprotected(), before);
    world.kill("n1");
    world.runs_on("n2");

    // A BIOS reads no other disc than the one that it began with. The guest resets, and keeps its machine.
    let types = |text| world.pollux("n3", &["vm", "screen", "web", "--type", text, "--keys", "enter"]).code(exit::OK);
    let _ = types("reboot");
    until("the guest to boot again", SETTLE, || {
        let log = world.has_written("n3", "web", "reboot");
        if log.rsplit("reboot").next().is_some_and(|later| later.contains("grub> ")) { Ok(()) } else { Err(log) }
    });
    let _ = types("cat /name");
    world.has_written("n3", "web", "this is two");
    let volumes: Vec<Value> = world.pollux("n3", &["volume", "list"]).json();
    let users: Vec<String> = volumes.iter().map(|it| format!("{} {} {}", it["name"], it["vm"], it["disc"])).collect();
    assert_eq!(users, [r#""three" null false"#, r#""two" "web" true"#, r#""web" "web" false"#]);
}

#[test]
fn files_that_are_no_whole_discs_are_refused_and_leave_nothing() {
    let world = World::start(1);
    world.have_pools();
    let whole = iso(&world, "whole");
    let bytes = fs::read(&whole).expect("it was made");
    let (half, text) = (whole.with_file_name("half.iso"), whole.with_file_name("text.iso"));
    fs::write(&half, &bytes[..bytes.len() / 2])
        .and_then(|()| fs::write(&text, [7; 99_999]))
        .expect("files can be made");
    let create =
        |second: &str| world.pollux("n1", &["vm", "create", "web", "--iso", &whole.to_string_lossy(), "--iso", second]);

    create(&half.to_string_lossy()).refused(exit::USAGE, &["half.iso", "only the beginning"]);
    create(&text.to_string_lossy()).refused(exit::USAGE, &["text.iso", "no ISO image"]);
    create("missing.iso").refused(exit::USAGE, &["missing.iso", "cannot be opened"]);
    create("drivers").refused(exit::NOT_FOUND, &["drivers"]);

    assert!(world.pollux("n1", &["volume", "list"]).json::<Vec<Value>>().is_empty());
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn the_seventeenth_viewer_is_refused_until_another_leaves() {
    let world = World::start(2);
    create(&world, &["n1", "n2"]);
    let _ = world.pollux("n1", &["vm", "start", "web"]).code(exit::OK);
    world.has_written("n1", "web", "grub> ");
    let mut viewers: Vec<Screen> = (0..16).map(|_| world.screen("n1", "web")).collect();
    let gets_in =
        || world.command("n2", &["vm", "screen", "web", "--keys", "enter"]).output().unwrap().status.success();
    assert!(!gets_in() && !gets_in());
    viewers.pop();
    let limit = pollux_system_tests::waiting::SETTLE;
    pollux_system_tests::waiting::until("a free place", limit, || gets_in().then_some(()).ok_or_else(String::new));
}
