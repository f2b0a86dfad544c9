//! A guest boots from an ISO, and a viewer stays on its screen through migration, failover and ISO changes.
//!
//! The guest is GRUB, which redraws only what changes and mirrors its output to the serial console.

use std::{fs, path::PathBuf};

use pollux_system_tests::{POOL, TestCluster, exit, guest_image, vnc_viewer::VncTestClient, wait_true, wait_until};
use pollux_vnc::Screenshot;
use serde_json::Value;

/// An ISO image on n1.
fn iso(cluster: &TestCluster, name: &str) -> PathBuf {
    let path = cluster.dir("n1").join(format!("{name}.iso"));
    guest_image::grub_iso(&path, name);
    path
}

/// Creates the stopped VM `web` on n1, with ISO `one` and replicas on `nodes`.
fn create(cluster: &TestCluster, nodes: &[&str]) {
    cluster.add_pools();
    let iso = iso(cluster, "one");
    let pools = nodes.iter().map(|node| format!("--pool={node}:{POOL}"));
    let args = format!("vm create web --memory 64M --disk-size 8M --no-start --iso {}", iso.display());
    let args: Vec<String> = args.split(' ').map(str::to_owned).chain(pools).collect();
    let _ = cluster.pollux("n1", &args.iter().map(String::as_str).collect::<Vec<_>>()).code(exit::OK);
}

fn lit_pixels(picture: &Screenshot) -> usize {
    picture.pixels().iter().filter(|pixel| **pixel != [0; 3]).count()
}

/// Has GRUB write a word, and returns the screen with it.
fn echo(cluster: &TestCluster, screen: &mut VncTestClient, word: &str) -> Screenshot {
    screen.type_text(&format!("echo {word}$grub_platform\n"));
    let answer = format!("{word}pc");
    // GRUB draws before it writes the next prompt.
    cluster.wait_console_output("n3", "web", &format!("{answer}\n\rgrub> "));
    screen.picture()
}

/// The screen has all that was on it `before`, but for the cursor.
#[track_caller]
fn assert_still_shows(screen: &mut VncTestClient, before: &Screenshot) {
    screen.wait_for("the earlier picture", |now| {
        let lost = before.pixels().iter().zip(now.pixels()).filter(|(then, now)| **then != [0; 3] && then != now);
        now.size() == before.size() && lost.count() <= 32
    });
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn screen_survives_migration_failover_and_daemon_restart() {
    let cluster = TestCluster::start(3);
    create(&cluster, &["n1", "n2"]);
    let mut screen = cluster.screen("n3", "web");
    assert_eq!(lit_pixels(&screen.picture()), 0, "it is off");
    let _ = cluster.run("n1", "vm start web").code(exit::OK);
    cluster.wait_console_output("n3", "web", "grub> ");
    let first = echo(&cluster, &mut screen, "first");
    assert!(first.size() == (800, 600) && lit_pixels(&first) > 2_000, "{first:?} with {} lit", lit_pixels(&first));

    // Typing takes longer than the migration.
    let long = "Typed-During-A-Move-".repeat(3);
    screen.type_text(&format!("set typed={long}\n"));
    cluster.migrate("n1", "n2");
    screen.type_text(&format!("if [ $typed = {long} ]; then echo same$grub_platform; fi\n"));
    cluster.wait_console_output("n3", "web", "samepc");
    assert_still_shows(&mut screen, &first);

    // The guest is kept across a daemon restart.
    let moved = echo(&cluster, &mut screen, "moved");
    cluster.restart_keeping_guests("n2");
    cluster.wait_running_on("n2");
    assert_still_shows(&mut screen, &moved);

    // The secondary receives these pixels with the epochs, also after a role swap.
    assert_eq!(cluster.enable_lockstep("n3"), ("n2".into(), "n1".into()));
    echo(&cluster, &mut screen, "paired");
    let _ = cluster.run("n3", "vm failover web").code(exit::OK);
    let last = echo(&cluster, &mut screen, "swapped");
    cluster.verify_secondary("n3");
    cluster.kill("n1");
    cluster.wait_running_on("n2");
    assert_still_shows(&mut screen, &last);
    echo(&cluster, &mut screen, "alone");

    let _ = cluster.run("n3", "vm stop web --force").code(exit::OK);
    screen.wait_for("a black screen", |now| lit_pixels(now) == 0);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn iso_changes_in_lockstep_survive_failover() {
    let cluster = TestCluster::start(3);
    create(&cluster, &["n1", "n2"]);
    let _ = cluster.run("n1", "vm start web").code(exit::OK);
    cluster.wait_console_output("n3", "web", "grub> ");
    assert_eq!(cluster.enable_lockstep("n3"), ("n1".into(), "n2".into()));
    let unprotected = || cluster.run("n3", "vm show web").json::<Value>()["unprotected"]["total_ms"].clone();
    let before = unprotected();
    let two = iso(&cluster, "two");
    let three = iso(&cluster, "three");

    let _ = cluster.run("n3", "vm eject web --delete").code(exit::OK);
    let _ = cluster.pollux("n1", &["vm", "insert", "web", &two.to_string_lossy()]).code(exit::OK);
    let vm: Value = cluster.pollux("n1", &["vm", "insert", "web", &three.to_string_lossy()]).json();
    assert_eq!((&vm["discs"][0]["volume"], &vm["discs"][1]["volume"]), (&"two".into(), &"three".into()));
    cluster
        .pollux("n1", &["vm", "insert", "web", &two.to_string_lossy()])
        .assert_refused(exit::CONFLICT, &["drives of VM web"]);
    cluster.run("n1", "vm set web --screen no").assert_refused(exit::USAGE, &["eject"]);
    let _ = cluster.run("n3", "volume detach three").code(exit::OK);
    assert_eq!(unprotected(), before);
    cluster.kill("n1");
    cluster.wait_running_on("n2");

    // The BIOS only reads the CD-ROM it booted from, so reboot the guest within the same QEMU.
    let types = |text| cluster.pollux("n3", &["vm", "screen", "web", "--type", text, "--keys", "enter"]).code(exit::OK);
    let _ = types("reboot");
    let log = || cluster.wait_console_output("n3", "web", "reboot");
    wait_until("the guest to boot again", log, |log| {
        log.rsplit("reboot").next().is_some_and(|later| later.contains("grub> "))
    });
    let _ = types("cat /name");
    cluster.wait_console_output("n3", "web", "this is two");
    let volumes: Vec<Value> = cluster.run("n3", "volume list").json();
    let users: Vec<String> =
        volumes.iter().map(|volume| format!("{} {} {}", volume["name"], volume["vm"], volume["disc"])).collect();
    assert_eq!(users, [r#""three" null false"#, r#""two" "web" true"#, r#""web" "web" false"#]);
}

#[test]
fn invalid_isos_are_refused_without_leftovers() {
    let cluster = TestCluster::start(1);
    cluster.add_pools();
    let whole = iso(&cluster, "whole");
    let bytes = fs::read(&whole).expect("it was made");
    let half = whole.with_file_name("half.iso");
    let text = whole.with_file_name("text.iso");
    fs::write(&half, &bytes[..bytes.len() / 2])
        .and_then(|()| fs::write(&text, [7; 99_999]))
        .expect("files can be made");
    let create = |second: &str| {
        cluster.pollux("n1", &["vm", "create", "web", "--iso", &whole.to_string_lossy(), "--iso", second])
    };

    create(&half.to_string_lossy()).assert_refused(exit::USAGE, &["half.iso", "a truncated ISO image"]);
    create(&text.to_string_lossy()).assert_refused(exit::USAGE, &["text.iso", "not an ISO image"]);
    create("missing.iso").assert_refused(exit::USAGE, &["missing.iso", "cannot be opened"]);
    create("drivers").assert_refused(exit::NOT_FOUND, &["drivers"]);

    assert!(cluster.run("n1", "volume list").json::<Vec<Value>>().is_empty());
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn the_seventeenth_viewer_is_refused_until_another_leaves() {
    let cluster = TestCluster::start(2);
    create(&cluster, &["n1", "n2"]);
    let _ = cluster.run("n1", "vm start web").code(exit::OK);
    cluster.wait_console_output("n1", "web", "grub> ");
    let mut viewers: Vec<VncTestClient> = (0..16).map(|_| cluster.screen("n1", "web")).collect();
    let gets_in =
        || cluster.command("n2", &["vm", "screen", "web", "--keys", "enter"]).output().unwrap().status.success();
    assert!(!gets_in() && !gets_in());
    viewers.pop();
    wait_true("a free viewer slot", gets_in);
}
