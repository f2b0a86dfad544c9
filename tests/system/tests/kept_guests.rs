//! During a daemon restart its guests are paused, and then resume where they were.

use std::{fs, net::Ipv4Addr, os::unix::fs::PermissionsExt as _};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use pollux_system_tests::{
    ADDRESS, Failpoint, FailpointGuard, SETTLE, TestCluster, TestGuestClient, Vm, wait_for, wait_true, wait_until,
};
use tempfile::TempDir;

/// Blocks of its disk that a guest writes to, and how often in a second.
const BLOCKS: u32 = 2048;
const RATE: u32 = 500;

/// Starts three nodes that keep guests across daemon restarts, as the system service does. Also returns the wrapper
/// script's directory.
fn start_cluster() -> (TempDir, TestCluster) {
    let dir = tempfile::tempdir().expect("a directory");
    let program = dir.path().join("pollux");
    let script = format!("#!/bin/sh\nPOLLUX_KEEP_GUESTS=2m exec {} \"$@\"\n", TestCluster::current_binary().display());
    fs::write(&program, script).expect("it can be written");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("it is ours");
    let cluster = TestCluster::start_with(&program, 3);
    (dir, cluster)
}

fn count_kept(cluster: &TestCluster, node: &str) -> usize {
    fs::read_dir(cluster.dir(node).join("guests")).map_or(0, Iterator::count)
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn guests_resume_after_daemon_restart() {
    let (_dir, cluster) = start_cluster();
    cluster.add_pools();
    cluster.create_volume("data", "64M", &["n1", "n2"]);
    cluster.create_volume("late", "16M", &["n1", "n2"]);
    let web = cluster.create_vm("web", "n1", ADDRESS, &["--volume", "data"]);
    // A VM without autostart is kept too.
    let mail = cluster.create_vm("mail", "n1", Ipv4Addr::new(10, 78, 0, 11), &["--no-autostart"]);
    let boots = (web.boot_id(), mail.boot_id());
    web.start_disk_workload(BLOCKS, RATE);
    let monitor = cluster.monitor(&web);
    monitor.wait_first_acks();
    // This disk is hotplugged.
    let _ = cluster.run("n2", "volume attach late --vm web").code(0);
    let late = || web.run("printf late | dd of=/dev/vdb conv=notrunc,fsync 2>&1 && head -c 4 /dev/vdb", SETTLE);

    // The first is most likely that of the leader.
    for restart in 1..=3 {
        let before = cluster.vm("n2", "web").generation;
        cluster.stop("n1");
        assert_eq!(count_kept(&cluster, "n1"), 2);
        cluster.start_node("n1");
        assert_eq!((web.boot_id(), mail.boot_id()), boots, "after restart {restart}");
        web.wait_disk_progress(SETTLE);
        assert!(late().output.ends_with("late"), "after restart {restart}");
        let vm = cluster.vm("n2", "web");
        assert_eq!((vm.owner(), vm.generation), ("n1", before + 1));
        assert_eq!(count_kept(&cluster, "n1"), 0);
    }
    cluster.wait_in_sync("n2", "data", &["n1", "n2"]);
    web.check_disk();
    web.check_memory();
    monitor.finish().assert_nothing_lost(&boots.0);
    // Reboot and migration still work.
    let _ = mail.run("(sleep 1; reboot -f) > /dev/null 2>&1 &", SETTLE);
    mail.wait_reboot(&boots.1, SETTLE);
    cluster.migrate("n1", "n2");
    assert_eq!(web.boot_id(), boots.0);
    web.wait_disk_progress(SETTLE);
    web.start_disk_workload(BLOCKS, 0);
    web.check_disk();
    let _: Vm = cluster.run("n2", "vm stop web").json();
    cluster.assert_replicas_equal("n2", "data");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn by_default_guests_survive_restart_but_not_stop() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    cluster.restart_keeping_guests("n1");
    assert_eq!(guest.boot_id(), boot);

    cluster.stop("n1");
    cluster.start_node("n1");
    assert_ne!(guest.boot_id(), boot, "a plain stop of the daemon stops its guests");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn kept_guest_is_discarded_after_restart_elsewhere() {
    let (_dir, cluster) = start_cluster();
    let (guest, boot) = cluster.boot_vm("n1");
    let _: Vm = cluster.run("n3", "vm protect web restart").json();
    cluster.stop("n1");
    assert_eq!(count_kept(&cluster, "n1"), 1);

    let now = cluster.wait_running_elsewhere("n2", "n1");
    let after = guest.boot_id();
    assert_ne!(after, boot);
    cluster.start_node("n1");
    wait_until("the kept guest to be discarded", || count_kept(&cluster, "n1"), |kept| *kept == 0);
    wait_for("n1 to have nothing of it", SETTLE, || cluster.check_vm_count("n1", 0));
    assert_eq!(cluster.vm("n1", "web").owner(), now);
    assert_eq!(guest.boot_id(), after);
}

/// Sends SIGTERM to n1's daemon without waiting.
fn send_sigterm(cluster: &TestCluster) {
    kill(Pid::from_raw(cluster.daemon_pid("n1")), Signal::SIGTERM).expect("the signal is sent");
}

fn wait_exit(cluster: &TestCluster) {
    wait_true("the daemon to end", || !cluster.is_running("n1"));
}

/// Stops a daemon at a failpoint of the handover, with SIGKILL or another SIGTERM, and checks whether its guest
/// survives.
fn terminate_at(cluster: &TestCluster, guest: &TestGuestClient, point: Failpoint, killed: bool, survives: bool) {
    let before = guest.boot_id();
    let hold = FailpointGuard::arm(cluster, "n1", point);
    send_sigterm(cluster);
    if matches!(point, Failpoint::TakeUp | Failpoint::Resume) {
        wait_exit(cluster);
        cluster.launch("n1");
    }
    hold.wait_reached();
    if killed {
        cluster.kill("n1");
        drop(hold);
    } else {
        send_sigterm(cluster);
        // A daemon that is resuming a guest finishes that first.
        if point == Failpoint::TakeUp {
            drop(hold);
        }
        wait_exit(cluster);
    }
    cluster.start_node("n1");
    assert_eq!(guest.boot_id() == before, survives, "after the end of a daemon at {point:?}");
    wait_until("nothing to be left", || count_kept(cluster, "n1"), |kept| *kept == 0);
    cluster.check_vm_count("n1", 1).expect("one machine");
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn daemon_may_die_at_any_point_of_handover() {
    let (_dir, cluster) = start_cluster();
    let (guest, _) = cluster.boot_vm("n1");
    for (point, survives) in
        [(Failpoint::Leave, false), (Failpoint::Left, true), (Failpoint::TakeUp, true), (Failpoint::Resume, false)]
    {
        terminate_at(&cluster, &guest, point, true, survives);
    }
    // Or it gets another SIGTERM during the handover.
    for point in [Failpoint::Left, Failpoint::TakeUp] {
        terminate_at(&cluster, &guest, point, false, true);
    }
}
