//! Lockstep with a single copy of the disk, in a shared pool (safety rule 13).

use std::time::{Duration, Instant};

use pollux_failpoints::safeguard_switches::DisableableSafeguard;
use pollux_system_tests::{Failpoint, FailpointGuard, SETTLE, TestCluster, TestGuestClient, exit, wait_for};
use serde_json::Value;

use crate::shared_storage::{
    BLOCKS, Kind, OUTAGE_TIMEOUT, Storage, assert_blocklisted, boot, check_guest, fill_more_than_an_undo_log,
    on_both_kinds, overflow_undo_log, start, wait_gateway,
};

/// A little more than the time for which a failed resume is retried, unless the storage is the cause.
const RESUME_RETRY_TIME: Duration = Duration::from_secs(25);

on_both_kinds! {
    #[ignore = "slow: deploy/test --all"]
    shared_disk_matches_memory_after_each_loss_of_a_host,
    #[ignore = "slow: deploy/test --all"]
    gateway_follows_each_change_of_the_pair,
    #[ignore = "slow: deploy/test --all"]
    pair_ends_if_its_secondary_cannot_undo,
    #[ignore = "slow: deploy/test --all"]
    vm_starts_while_its_secondary_becomes_the_gateway,
    #[ignore = "slow: deploy/test --all"]
    guest_survives_a_failover_while_the_storage_is_down,
    #[ignore = "slow: deploy/test --all"]
    guest_survives_the_loss_of_its_new_gateway_in_a_role_swap,
}

/// Waits for lockstep, and returns the primary and the secondary.
fn wait_protected(cluster: &TestCluster, via: &str) -> (String, String) {
    let (owner, secondary) = cluster.enable_lockstep(via);
    wait_gateway(cluster, "the secondary to be the gateway", |gateway| gateway == secondary);
    (owner, secondary)
}

/// Kills the primary, checks the guest on the secondary, and starts the host again.
fn fail_over(cluster: &TestCluster, guest: &TestGuestClient, boot: &str) {
    let (owner, secondary) = wait_protected(cluster, "n3");
    guest.wait_disk_progress(SETTLE);
    cluster.kill(&owner);
    cluster.wait_running_on(&secondary);
    let next_secondary = cluster.wait_vm(&secondary, "the next secondary", |vm| vm.secondary.is_some()).secondary;
    assert_ne!(next_secondary.unwrap().node, owner, "protection waits for a host that is dead");
    check_guest(guest, boot);
    cluster.start_node(&owner);
    cluster.wait_healthy();
}

fn shared_disk_matches_memory_after_each_loss_of_a_host(kind: Kind) {
    let (cluster, mut storage) = start(kind);
    let (guest, boot) = boot(&cluster);
    // With two volumes, the undo journals are stored on the shared storage.
    let _: Value = cluster.run("n3", "volume create logs --size 8M --pool shared").json();
    wait_protected(&cluster, "n3");
    let _ = cluster.run("n3", "volume attach logs --vm web").code(exit::OK);
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    fail_over(&cluster, &guest, &boot);

    let (_, secondary) = wait_protected(&cluster, "n3");
    cluster.kill(&secondary);
    check_guest(&guest, &boot);
    cluster.start_node(&secondary);
    cluster.wait_healthy();

    if let Storage::Nfs(_) = storage {
        // The secondary opens the replica anew, and must still know what to undo.
        wait_protected(&cluster, "n3");
        storage.set_down(true).unwrap();
        storage.set_down(false).unwrap();
    }
    fail_over(&cluster, &guest, &boot);

    guest.start_disk_workload(BLOCKS, 0);
    guest.check_disk();
    monitor.finish().assert_nothing_lost(&boot);
}

/// Kills the guest amid a burst of writes, up to 12 times. True once it finds that its disk does not match its memory.
fn failover_leaves_a_wrong_disk(cluster: &TestCluster) -> bool {
    let (guest, _) = boot(cluster);
    (0..12).any(|_| {
        let (owner, secondary) = wait_protected(cluster, "n3");
        guest.request("DISKHURRY 2000");
        cluster.kill_qemu(&owner);
        cluster.wait_running_on(&secondary);
        ["DISKCHECK", "DISK"].iter().any(|request| !guest.reply_to(request).starts_with("OK "))
    })
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn without_undoing_a_shared_disk_is_ahead_of_memory() {
    let (cluster, _storage) = start(Kind::Nfs);
    let _wrappers = ["n1", "n2", "n3"]
        .map(|node| cluster.restart_with_variable(node, "POLLUX_WITHOUT", DisableableSafeguard::Undoing.name()));
    assert!(failover_leaves_a_wrong_disk(&cluster));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn writes_in_flight_to_a_shared_disk_are_undone() {
    let (cluster, _storage) = start(Kind::Nfs);
    assert!(!failover_leaves_a_wrong_disk(&cluster));
}

fn gateway_follows_each_change_of_the_pair(kind: Kind) {
    let (cluster, storage) = start(kind);
    let (guest, boot) = boot(&cluster);
    let (first, second) = wait_protected(&cluster, "n3");
    let third = cluster.third_node(&first, &second);

    // A swap of roles, a new owner, and a new secondary.
    for (line, secondary) in [
        (format!("vm migrate web --to {second}"), &first),
        (format!("vm migrate web --to {third}"), &first),
        (format!("vm protect web lockstep --secondary {second}"), &second),
    ] {
        let _ = cluster.run("n3", &line).code(exit::OK);
        cluster.wait_protected_by("n3", secondary);
        wait_gateway(&cluster, "the gateway to follow", |gateway| gateway == secondary);
        check_guest(&guest, &boot);
    }
    let events = cluster.run("n3", "events").out;
    assert!(!events.contains("continues without protection"), "{events}");
    assert_blocklisted(&storage, 1);

    fail_over(&cluster, &guest, &boot);
}

fn pair_ends_if_its_secondary_cannot_undo(kind: Kind) {
    let (cluster, storage) = start(kind);
    let (guest, boot) = boot(&cluster);
    fill_more_than_an_undo_log(&cluster, &guest);
    let (owner, secondary) = wait_protected(&cluster, "n3");

    overflow_undo_log(&cluster, &guest);
    check_guest(&guest, &boot);

    let (_, secondary_now) = wait_protected(&cluster, "n3");
    storage.cut_off(&[&secondary_now]).unwrap();
    cluster.wait_protected_by(&secondary, &cluster.third_node(&owner, &secondary_now));
    check_guest(&guest, &boot);
}

fn vm_starts_while_its_secondary_becomes_the_gateway(kind: Kind) {
    let (cluster, _storage) = start(kind);
    let (guest, mut boot) = boot(&cluster);
    for _ in 0..3 {
        wait_protected(&cluster, "n3");
        for line in ["vm stop web --force", "vm start web --wait"] {
            let _ = cluster.run("n3", line).code(exit::OK);
        }
        boot = guest.wait_reboot(&boot, SETTLE);
    }
    let events = cluster.run("n3", "events").out;
    assert!(!events.contains("could not be started"), "{events}");
}

fn guest_survives_a_failover_while_the_storage_is_down(kind: Kind) {
    let (cluster, mut storage) = start(kind);
    let (guest, boot) = boot(&cluster);
    let (owner, secondary) = wait_protected(&cluster, "n3");
    // As the next secondary and gateway, it would have to wait out the grace period of an NFS server.
    let third = cluster.third_node(&owner, &secondary);
    let _ = cluster.run("n3", &format!("node drain {third}")).code(exit::OK);

    storage.set_down(true).unwrap();
    cluster.kill(&owner);
    let attempts = || cluster.host(&secondary).log_tail(usize::MAX).matches("cannot resume the guest").count();
    let began = Instant::now();
    let mut attempts_in_time = 0;
    wait_for("an attempt after the time that other causes get", 3 * RESUME_RETRY_TIME, || {
        if began.elapsed() < RESUME_RETRY_TIME {
            attempts_in_time = attempts();
        }
        if attempts() > attempts_in_time + 1 { Ok(()) } else { Err(format!("{attempts_in_time} attempts")) }
    });
    storage.set_down(false).unwrap();
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
}

fn guest_survives_the_loss_of_its_new_gateway_in_a_role_swap(kind: Kind) {
    let (cluster, _storage) = start(kind);
    let (guest, boot) = boot(&cluster);
    let (owner, secondary) = wait_protected(&cluster, "n3");

    let resuming = FailpointGuard::arm(&cluster, &secondary, Failpoint::Resume);
    let _ = cluster.run(&secondary, &format!("vm migrate web --to {secondary} --detach")).code(exit::OK);
    resuming.wait_reached();
    cluster.kill(&owner);
    drop(resuming);
    guest.hello_within(OUTAGE_TIMEOUT);
    check_guest(&guest, &boot);
}
