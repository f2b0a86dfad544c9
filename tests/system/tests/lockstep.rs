//! A lockstep VM survives the failure of its primary or its secondary.

use pollux_system_tests::{
    ADDRESS, Failpoint, FailpointGuard, POOL, SETTLE, TestCluster, TestGuestClient, Vm, cli_json::Happened, exit,
    wait_for, wait_true, wait_until,
};

/// Blocks of its disk that a guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 1000;

#[test]
#[ignore = "slow: deploy/test --all"]
fn lockstep_guest_survives_repeated_host_failures() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n2");
    guest.request("FILL 8 random");
    guest.request("DIRTY 8 2");
    let (mut owner, former) = cluster.enable_lockstep("n1");
    assert_eq!(owner, "n2");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    // If the secondary dies, the guest continues unprotected and gets a new one.
    cluster.kill(&former);
    let mut secondary = wait_for("another secondary", SETTLE, || {
        let vm = cluster.vm(&owner, "web");
        let other = vm.secondary.as_ref().filter(|secondary| secondary.protects && secondary.node != former);
        other.map(|secondary| secondary.node.clone()).ok_or_else(|| format!("{vm:?}"))
    });
    assert_eq!(cluster.wait_running_on(&owner).owner(), owner);
    cluster.start_node(&former);

    // If the primary dies, the secondary takes over.
    for _ in 0..3 {
        cluster.kill(&owner);
        cluster.wait_running_on(&secondary);
        assert_eq!(guest.boot_id(), boot, "the guest must not reboot");
        let outage_ms = cluster.wait_failover(&secondary, "lockstep", &owner);
        assert!(outage_ms >= 400, "{outage_ms} ms is below the failure detection timeout");
        cluster.start_node(&owner);
        (owner, secondary) = cluster.enable_lockstep(&secondary);
    }

    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
}

/// Safety rule 24. The guest rebinds its disk driver in a loop, and triggers an epoch each time by printing a line.
#[test]
#[ignore = "slow: deploy/test --all"]
fn disk_works_after_failover_during_driver_setup() {
    const REBIND_LOOP: &str = "cd /sys/bus/virtio/drivers/virtio_blk; disk=$(echo virtio*); \
        (until [ -e /enough ]; do echo $disk > unbind; echo; echo $disk > bind; done; touch /done) > /dev/console 2>&1 &";
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("16M", &["n1", "n2", "n3"]);
    let (owner, secondary) = cluster.enable_lockstep("n1");
    assert_eq!(guest.run(REBIND_LOOP, SETTLE).code, 0);

    let merged = FailpointGuard::arm(&cluster, &owner, Failpoint::EpochMerged);
    merged.wait_reached();
    cluster.kill(&owner);

    cluster.wait_running_on(&secondary);
    assert_eq!(guest.boot_id(), boot, "the guest must not reboot");
    assert_eq!(guest.run("touch /enough; until [ -e /done ]; do sleep 0.1; done", SETTLE).code, 0);
    guest.start_disk_workload(BLOCKS, RATE);
    guest.wait_disk_progress(SETTLE);
    guest.check_disk();
}

#[test]
fn isolated_primary_is_fenced_and_secondary_takes_over() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    let lag = check_clock_after_migration(&cluster, &guest);
    let (owner, secondary) = cluster.enable_lockstep("n2");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();
    let lost = || {
        cluster.vm("n1", "web").secondary.and_then(|secondary| secondary.cost).map_or(0, |cost| cost.epochs_per_10_s)
    };
    wait_true("many checkpoint pauses", || lost() > 20);
    wait_for("its clock to lose nothing in lockstep", SETTLE, || check_clock_drift(&guest, lag));

    cluster.cut(&owner);
    cluster.wait_running_on(&secondary);
    cluster.heal();
    cluster.wait_vm(&secondary, "the former owner to have nothing of it", |vm| vm.node.as_ref() == Some(&secondary));

    assert_eq!(guest.boot_id(), boot);
    // Only one node sends at a time, even after the link is restored.
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn disk_matches_memory_after_failover() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_with_volume("64M", &["n1", "n2", "n3"]);
    guest.start_disk_workload(BLOCKS, RATE);
    let (mut owner, mut secondary) = cluster.enable_lockstep("n1");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    // The secondary takes over with whichever replica it has by then.
    cluster.add_pool(&secondary, "other");
    let from = format!("{secondary}:{POOL}");
    let to = format!("{secondary}:other");
    let _ = cluster.pollux(&owner, &["volume", "move", "data", "--from", &from, "--to", &to]).code(0);
    let vm = cluster.vm(&owner, "web");
    assert!(
        vm.secondary.is_some_and(|current| current.node == secondary && current.protects),
        "its copy stays where it is"
    );

    // It gets another one beside that, and loses the older one right before its owner dies.
    let _ = cluster.pollux(&owner, &["volume", "replica", "add", "data", &from]).code(0);
    wait_for("both replicas there to be in sync", SETTLE, || {
        let volume: serde_json::Value = cluster.run(&owner, "volume show data").try_json()?;
        let replicas = volume["replicas"].as_array().map_or(&[][..], Vec::as_slice);
        let is_in_sync = |place: &String| {
            replicas.iter().any(|replica| replica["place"] == place.as_str() && replica["in_sync"] == true)
        };
        if is_in_sync(&from) && is_in_sync(&to) { Ok(()) } else { Err(volume.to_string()) }
    });

    for gone in [Some(&to), None] {
        guest.wait_disk_progress(SETTLE);
        if let Some(gone) = gone {
            let _ = cluster.pollux(&owner, &["volume", "replica", "remove", "data", gone]).code(0);
        }
        cluster.kill(&owner);
        cluster.wait_running_on(&secondary);
        guest.wait_disk_progress(SETTLE);
        // Writes after the last checkpoint must have been rolled back.
        guest.check_disk();
        cluster.start_node(&owner);
        cluster.wait_in_sync(&secondary, "data", &["n1", "n2", "n3"]);
        (owner, secondary) = cluster.enable_lockstep(&secondary);
    }

    guest.start_disk_workload(BLOCKS, 0);
    guest.check_disk();
    monitor.finish().assert_nothing_lost(&boot);
    let _: Vm = cluster.run(&owner, "vm stop web").json();
    cluster.assert_replicas_equal(&owner, "data");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn lockstep_guest_migrates_and_fails_over_on_request() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    guest.request("FILL 8 random");
    guest.request("DIRTY 8 2");
    let dry: serde_json::Value = cluster.run("n3", "vm protect web lockstep --dry-run").json();
    assert!(dry["fits"] == true && dry["forecast"]["delay_us"].as_u64() > Some(0), "{dry}");
    let (owner, secondary) = cluster.enable_lockstep("n3");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    // The copy moves, and the guest does not.
    let other = cluster.third_node(&owner, &secondary);
    let vm: Vm = cluster.pollux("n3", &["vm", "protect", "web", "lockstep", "--second-node", &other]).json();
    assert_eq!(vm.owner(), owner);
    assert_eq!(vm.secondary.map(|secondary| (secondary.node, secondary.protects)), Some((other.clone(), true)));
    let secondary = other;

    // To the very node that holds the copy.
    let _ = cluster.pollux("n3", &["vm", "migrate", "web", "--to", &secondary]).code(0);
    assert_eq!(cluster.wait_running_on(&secondary).owner(), secondary);
    let (before, after) = cluster.enable_lockstep("n3");
    assert_ne!(before, owner);

    for how in [&["--test"][..], &["--hard", "--yes"]] {
        let from = cluster.vm("n3", "web").owner().to_owned();
        let _ = cluster.pollux("n3", &[&["vm", "failover", "web"], how].concat()).code(0);
        let vm = cluster.vm("n3", "web");
        assert_ne!(vm.owner(), from, "after {before} and {after}");
        assert!(vm.secondary.is_some_and(|secondary| secondary.protects), "the command has waited for it");
        assert_eq!(guest.boot_id(), boot);
    }

    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
}

/// Checks that the guest agent corrects the clock after a pause. Returns the guest's baseline lag behind this host.
fn check_clock_after_migration(cluster: &TestCluster, guest: &TestGuestClient) -> i64 {
    cluster.wait_vm("n2", "its address to be reported", |vm| vm.addresses == Some(vec!["10.78.0.10".to_owned()]));
    guest.request("FILL 64 random");
    let before = guest.clock_lag_ms();

    // The guest is paused for the entire migration.
    let _ = cluster.run("n1", "vm migrate web --to n2 --warm").code(0);
    wait_for("its clock to catch up after the migration", SETTLE, || check_clock_drift(guest, before));
    before
}

fn check_clock_drift(guest: &TestGuestClient, before: i64) -> Result<(), String> {
    let lost = guest.clock_lag_ms() - before;
    if lost.abs() < 250 { Ok(()) } else { Err(format!("it lost {lost} ms")) }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_copy_that_cannot_be_loaded_protects_nothing() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    let spoil = FailpointGuard::arm(&cluster, "n1", Failpoint::SpoilTrial);

    // Another attempt follows by itself.
    let (owner, secondary) = cluster.enable_lockstep("n2");

    assert!(spoil.is_consumed());
    let happened: Happened = cluster.run("n2", "events").json();
    let refused = happened.events.iter().find(|event| event.text.contains("could not load the guest"));
    assert!(refused.is_some(), "{happened:?}");
    skipped_page_is_detected_and_resent(&cluster, &guest, &owner);
    console_survives_failover_without_loss(&cluster, &owner, &secondary);
    assert_eq!(guest.boot_id(), boot);
}

fn skipped_page_is_detected_and_resent(cluster: &TestCluster, guest: &TestGuestClient, owner: &str) {
    let _ = cluster.run("n3", "vm verify web").code(exit::OK);

    guest.request("FILL 16 random");
    // One that is written again after its epoch is sent with the next.
    let forgotten = |contents: &&str| {
        let skip = FailpointGuard::arm(cluster, owner, Failpoint::SkipPage);
        // Only a large epoch skips a page, and a slow guest may spread a fill over many small ones.
        wait_true("a page to be skipped", || {
            guest.request(&format!("FILL 16 {contents}"));
            skip.is_consumed()
        });
        Some(cluster.run("n3", "vm verify web")).filter(|found| found.code != exit::OK)
    };
    let found = ["text", "random"].iter().cycle().take(10).find_map(forgotten);
    let found = found.expect("a skipped page is detected").code(exit::DIFFERS);
    assert!(found.err.contains("4.0 KiB of the copy of VM web differed"), "{found:?}");
    let _ = cluster.run("n3", "vm verify web").code(exit::OK);
}

fn console_survives_failover_without_loss(cluster: &TestCluster, owner: &str, secondary: &str) {
    let mut console = cluster.console(&cluster.third_node(owner, secondary), "web", &[]);
    console.type_in("echo first-$((6 * 7))\n");
    console.expect_output("first-42", SETTLE);

    cluster.kill(owner);
    console.expect_notice(&format!("attached to web on {secondary}"), SETTLE);
    wait_for("its shell to answer", SETTLE, || {
        console.type_in("echo second-$((40 + 2))\n");
        if console.count("second-42") > 0 { Ok(()) } else { Err("nothing".into()) }
    });

    assert_eq!(console.count("first-42"), 1, "nothing is shown twice");
    let log = cluster.run(secondary, "vm log web").out;
    for text in ["pollux-guest ready", "first-42"] {
        assert_eq!(log.matches(text).count(), 1, "{text} in {log}");
    }
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_rewind_of_several_volumes_is_finished_after_the_secondary_has_died_too() {
    const NODES: [&str; 2] = ["n1", "n2"];
    let cluster = TestCluster::start(3);
    cluster.add_pools();
    ["data", "log"].iter().for_each(|name| cluster.create_volume(name, "16M", &NODES));
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data", "--volume", "log"]);
    let _ = guest.boot_id();
    guest.start_disk_workload(BLOCKS, RATE);
    let _ = cluster.enable_lockstep("n1");
    let volume = cluster.volume("n3", "data");
    let files = [0, 1].map(|number| cluster.replica_data_path(&volume, &volume.replicas[number]));
    let content = |number: usize| std::fs::read(&files[number]).unwrap();

    // The guest keeps writing while its epoch is held up.
    let rewind = FailpointGuard::arm(&cluster, "n2", Failpoint::Rewind);
    let epoch = FailpointGuard::arm(&cluster, "n1", Failpoint::EpochSent);
    epoch.wait_reached();
    let at_the_hold = content(1);
    wait_true("a later write", || content(1) != at_the_hold);
    cluster.kill("n1");
    rewind.wait_reached();
    cluster.kill("n2");
    drop((rewind, epoch));
    let not_rewound = [content(0), content(1)];
    let journal = files[1].with_file_name("undo");
    assert!(journal.exists());

    // The replica on n1 is the authority, and still in the set.
    NODES.iter().for_each(|node| cluster.launch(node));
    wait_true("the journal to be replayed", || !journal.exists());
    wait_true("n1 to follow", || content(0) == content(1));
    assert!(!not_rewound.contains(&content(0)));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn losing_secondary_and_quorum_shows_guest_as_stalled() {
    let cluster = TestCluster::start(3);
    let _guest = cluster.boot_vm("n1");
    let (owner, secondary) = cluster.enable_lockstep("n1");
    cluster.kill(&cluster.third_node(&owner, &secondary));
    cluster.kill(&secondary);
    let expect_output = |args: &[&str], parts: &[&str]| {
        let text = || String::from_utf8_lossy(&cluster.command(&owner, args).output().unwrap().stdout).into_owned();
        wait_until(&format!("{args:?} to say {parts:?}"), text, |text| parts.iter().all(|part| text.contains(part)));
    };
    expect_output(&["vm", "show", "web", "--stale"], &["fenced", "its output is held"]);
    expect_output(&["cluster", "status"], &["VM web is stalled"]);
}
