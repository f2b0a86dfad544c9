//! A lockstep VM stays protected while it migrates or its secondary is replaced (safety rule 25).

use pollux_system_tests::{Failpoint, FailpointGuard, POOL, SETTLE, TestCluster, TestGuestClient, wait_for};
use serde_json::Value;

/// Blocks of its disk that the guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 300;

/// A guest on n1 that writes to its memory and to a volume with replicas on n1 to n3, with its copy on n2. Returns its boot, too.
fn boot_busy_guest(cluster: &TestCluster) -> (TestGuestClient, String) {
    let (guest, boot) = cluster.boot_with_volume("32M", &["n1", "n2", "n3"]);
    guest.request("FILL 8 random");
    guest.request("DIRTY 8 2");
    guest.start_disk_workload(BLOCKS, RATE);
    let _ = cluster.run("n1", "vm protect web lockstep --secondary n2").code(0);
    (guest, boot)
}

/// The time for which `web` was without protection so far, in milliseconds.
fn unprotected_ms(cluster: &TestCluster, via: &str) -> u64 {
    let vm: Value = cluster.run(via, "vm show web").json();
    vm["unprotected"]["total_ms"].as_u64().expect("its first copy took a while")
}

/// The nodes of `web`, which has a secondary that protects it now.
fn pair_nodes(cluster: &TestCluster, via: &str) -> (String, String) {
    let vm = cluster.vm(via, "web");
    let secondary = vm.secondary.as_ref().filter(|secondary| secondary.protects).unwrap_or_else(|| panic!("{vm:?}"));
    (vm.owner().to_owned(), secondary.node.clone())
}

fn assert_intact(guest: &TestGuestClient, boot: &str) {
    assert_eq!(guest.boot_id(), boot, "the guest must not reboot");
    guest.wait_disk_progress(SETTLE);
    guest.check_disk();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_stays_protected_through_migrations_and_drains() {
    let cluster = TestCluster::start(4);
    let (guest, boot) = boot_busy_guest(&cluster);
    // From here on any node will do.
    cluster.enable_lockstep("n1");
    let monitor = cluster.monitor(&guest);
    let before = unprotected_ms(&cluster, "n1");
    monitor.wait_first_acks();

    // n4 has no replica.
    for (to, secondary, copies) in [("n2", "n1", false), ("n1", "n2", false), ("n4", "n2", true), ("n3", "n2", true)] {
        let moved: Value = cluster.pollux("n4", &["vm", "migrate", "web", "--to", to]).json();
        assert_eq!(moved["report"]["wire_bytes"] != 0, copies, "{moved}");
        assert_eq!(pair_nodes(&cluster, "n4"), (to.into(), secondary.into()));
    }
    let _ = cluster.run("n4", "vm failover web --test").code(0);
    assert_eq!(pair_nodes(&cluster, "n4"), ("n2".into(), "n3".into()));
    let _ = cluster.run("n4", "vm verify web").code(0);

    for node in ["n2", "n3"] {
        let _ = cluster.pollux("n4", &["node", "drain", node]).code(0);
        let (owner, secondary) = pair_nodes(&cluster, "n4");
        assert!(owner != node && secondary != node, "{owner} and {secondary}");
        let _ = cluster.pollux("n4", &["node", "undrain", node]).code(0);
    }
    assert_eq!(unprotected_ms(&cluster, "n4"), before);

    // The last copy is as good as the first.
    let (owner, secondary) = pair_nodes(&cluster, "n4");
    cluster.kill(&owner);
    cluster.wait_running_on(&secondary);
    assert_intact(&guest, &boot);
    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn drain_migrates_secondary_replicas_if_needed() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    let _ = cluster.pollux("n1", &["volume", "replica", "remove", "data", &format!("n3:{POOL}")]).code(0);
    cluster.create_volume("logs", "16M", &["n1", "n2"]);
    let _ = cluster.run("n1", "volume attach logs --vm web").code(0);
    cluster.enable_lockstep("n1");
    let monitor = cluster.monitor(&guest);
    let before = unprotected_ms(&cluster, "n1");
    monitor.wait_first_acks();

    for node in ["n1", "n2"] {
        let plan: Value = cluster.pollux("n3", &["node", "drain", node, "--dry-run"]).json();
        assert!(plan["notes"].to_string().contains("its replicas migrate to n3"), "{plan}");
        assert!(!plan["notes"].to_string().contains("one replica less"), "{plan}");
    }
    // Drain the secondary, then immediately the owner, which first becomes the secondary.
    for (node, owner, secondary) in [("n2", "n1", "n3"), ("n1", "n3", "n2")] {
        let _ = cluster.pollux("n3", &["node", "drain", node]).code(0);
        assert_eq!(pair_nodes(&cluster, "n3"), (owner.into(), secondary.into()));
        let _ = cluster.pollux("n3", &["node", "undrain", node]).code(0);
    }
    wait_for("the old replicas to go", SETTLE, || {
        let volumes = cluster.run("n3", "volume list").json::<Value>().to_string();
        if volumes.contains(&format!("n1:{POOL}")) { Err(volumes) } else { Ok(()) }
    });
    assert_eq!(unprotected_ms(&cluster, "n3"), before);

    cluster.kill("n3");
    cluster.wait_running_on("n2");
    assert_intact(&guest, &boot);
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn commands_report_their_effect_on_protection() {
    let cluster = TestCluster::start(3);
    let _guest = boot_busy_guest(&cluster);
    let plan: Value = cluster.run("n1", "vm migrate web --to n3 --max-blackout 10ms --dry-run").json();
    assert!(plan.to_string().contains("it stays protected"), "{plan}");

    let warns = |args: &[&str]| {
        let output = cluster.command("n1", args).output().expect("it can be started");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("VM web has no secondary now")
    };
    let before = unprotected_ms(&cluster, "n1");
    assert!(!warns(&["volume", "replica", "remove", "data", &format!("n2:{POOL}")]));
    assert_eq!((pair_nodes(&cluster, "n1"), unprotected_ms(&cluster, "n1")), (("n1".into(), "n3".into()), before));

    // No other node can have its volume now.
    wait_for("the pool to be empty", SETTLE, || {
        cluster.pollux("n1", &["pool", "remove", &format!("n2:{POOL}")]).try_json::<Value>().map(drop)
    });
    assert!(warns(&["node", "drain", "n3"]));
    let why: Value = cluster.run("n1", "vm why web").json();
    assert!(why["troubles"].to_string().contains("volume replica add"), "{why}");
    let _ = cluster.run("n1", "node undrain n3").code(0);
    cluster.enable_lockstep("n1");
    assert!(warns(&["volume", "replica", "remove", "data", &format!("n3:{POOL}"), "--allow-unprotected"]));
}

/// The node that is killed during a migration.
#[derive(Debug, Clone, Copy)]
enum KilledNode {
    Owner,
    Target,
}

/// Each case migrates the guest, to its secondary if `swaps` and otherwise to the third node, and kills the old or new
/// owner at a failpoint.
fn run_cases(cases: &[(KilledNode, Failpoint, bool)]) {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();
    for (who, point, swaps) in cases {
        eprintln!("=== {who:?} dies at {point:?}; role swap: {swaps}");
        let (owner, secondary) = cluster.enable_lockstep("n1");
        let target = if *swaps { secondary.clone() } else { cluster.third_node(&owner, &secondary) };
        let (victim, survivor) = match who {
            KilledNode::Owner => (&owner, &secondary),
            KilledNode::Target => (&target, if *swaps { &owner } else { &secondary }),
        };
        let hold = FailpointGuard::arm(&cluster, victim, *point);
        let begun = cluster.migrate_detached(survivor, &target);
        hold.wait_reached();
        cluster.kill(victim);
        drop(hold);

        cluster.wait_running_on(survivor);
        assert_intact(&guest, &boot);
        let _ = cluster.wait_operation(survivor, &begun);
        cluster.start_node(victim);
        cluster.wait_in_sync(survivor, "data", &cluster.nodes());
    }
    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_survives_owner_crash_during_regroup_or_load() {
    run_cases(&[(KilledNode::Owner, Failpoint::Standing, true), (KilledNode::Target, Failpoint::Load, true)]);
}

/// The guest has run there and written to its disk, and the secondary has only the epoch with which the pair began.
#[test]
#[ignore = "slow: deploy/test --all"]
fn guest_survives_new_owner_crash_before_first_epoch() {
    run_cases(&[
        (KilledNode::Target, Failpoint::EpochHalted, true),
        (KilledNode::Target, Failpoint::EpochHalted, false),
    ]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_former_owner_acknowledges_epochs_before_it_has_a_standby() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    let monitor = cluster.monitor(&guest);
    let before = unprotected_ms(&cluster, "n1");
    monitor.wait_first_acks();

    let hold = FailpointGuard::arm(&cluster, "n1", Failpoint::StepDown);
    let _ = cluster.run("n3", "vm migrate web --to n2").code(0);
    hold.wait_reached();
    assert_intact(&guest, &boot);
    assert_eq!((pair_nodes(&cluster, "n3"), unprotected_ms(&cluster, "n3")), (("n2".into(), "n1".into()), before));

    // It takes over as soon as it has one.
    cluster.kill("n2");
    drop(hold);
    cluster.wait_running_on("n1");
    assert_intact(&guest, &boot);
    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn cancel_while_paused_keeps_disks_and_secondary() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    let monitor = cluster.monitor(&guest);
    let before = unprotected_ms(&cluster, "n1");
    monitor.wait_first_acks();

    let hold = FailpointGuard::arm(&cluster, "n1", Failpoint::Standing);
    let begun = cluster.migrate_detached("n3", "n2");
    hold.wait_reached_by(&cluster, "n3", &begun);
    let _ = cluster.pollux("n3", &["op", "cancel", &begun, "--detach"]).code(0);
    drop(hold);

    assert_intact(&guest, &boot);
    assert_eq!((pair_nodes(&cluster, "n3"), unprotected_ms(&cluster, "n3")), (("n1".into(), "n2".into()), before));
    cluster.kill("n1");
    cluster.wait_running_on("n2");
    assert_intact(&guest, &boot);
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_replica_moves_away_from_the_secondary_once_another_node_has_its_copy() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    cluster.enable_lockstep("n1");
    let _ = cluster.pollux("n1", &["volume", "replica", "remove", "data", &format!("n3:{POOL}")]).code(0);
    let before = unprotected_ms(&cluster, "n1");

    let from = format!("n2:{POOL}");
    let to = format!("n3:{POOL}");
    let _ = cluster.pollux("n1", &["volume", "move", "data", "--from", &from, "--to", &to]).code(0);

    assert_eq!((pair_nodes(&cluster, "n1"), unprotected_ms(&cluster, "n1")), (("n1".into(), "n3".into()), before));
    cluster.kill("n1");
    cluster.wait_running_on("n3");
    assert_intact(&guest, &boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_disk_grows_in_lockstep_and_has_its_new_size_wherever_the_guest_goes_on() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    let before = unprotected_ms(&cluster, "n1");
    let run = |command: &str| {
        let ran = guest.run(command, SETTLE);
        assert_eq!(ran.code, 0, "{command}: {}", ran.output);
        ran.output.trim().to_owned()
    };
    let grows_and_is_written = |mib: u32| {
        let _ = cluster.pollux("n3", &["volume", "grow", "data", "--size", &format!("{mib}M")]).code(0);
        run(&format!("printf at{mib} | dd of=/dev/vda bs=1M seek={} conv=notrunc,fsync 2>&1", mib - 1));
    };
    let read =
        |mib: u32| run(&format!("dd if=/dev/vda bs=1M skip={} count=1 iflag=direct 2>/dev/null | head -c 4", mib - 1));

    // Each time, the standby was created before the resize.
    grows_and_is_written(40);
    let _ = cluster.run("n3", "vm failover web").code(0);
    assert_eq!(read(40), "at40");
    let _ = cluster.run("n3", "vm verify web").code(0);
    grows_and_is_written(48);
    assert_eq!(unprotected_ms(&cluster, "n3"), before);
    cluster.kill("n2");
    cluster.wait_running_on("n1");

    assert_eq!((read(40), read(48)), ("at40".into(), "at48".into()));
    assert_intact(&guest, &boot);
}
