//! A node that cannot write its Raft log keeps its guests. The problem is reported, and they are not started elsewhere
//! (safety rule 23).

use pollux_system_tests::{SETTLE, TestCluster, TestGuestClient, Vm, exit, wait_for, wait_until};

/// Maximum number of VMs created to fill the log.
const CREATED_MAX: usize = 1_000;
/// Maximum number of daemon log lines in the test: two per VM, plus a margin.
const LINES_MAX: usize = 2 * CREATED_MAX + 500;

#[test]
#[ignore = "slow: deploy/test --all"]
fn leader_with_full_or_hung_disk_keeps_guests_and_rejoins() {
    let cluster = TestCluster::start(3);
    let log = cluster.small_log("n1", 64 << 20);
    cluster.wait_all_alive();
    cluster.elect("n1");
    cluster.wait_healthy();
    let (guest, boot) = cluster.boot_vm("n1");

    // The warning comes before anything fails.
    log.fill();
    wait_for("the disk to be nearly full", SETTLE, || check_log_state(&cluster, "low"));
    log.fill_reserve();
    let mut numbers = 0..CREATED_MAX;
    let mut writes = |cluster: &TestCluster| {
        create(cluster, numbers.next().expect("the log never filled up"));
        check_log_state(cluster, "failed")
    };
    wait_for("the log to run out of space", SETTLE, || writes(&cluster));
    assert_keeps_guest(&cluster, &guest, &boot);
    log.free_space();
    wait_rejoined(&cluster, &guest, &boot);

    let hanging = log.freeze();
    wait_for("the hung disk to be detected", SETTLE, || writes(&cluster));
    assert_keeps_guest(&cluster, &guest, &boot);
    drop(hanging);
    wait_rejoined(&cluster, &guest, &boot);

    cluster.migrate("n1", "n3");
    let web: Vm = cluster.vm("n1", "web");
    assert_eq!(web.owner(), "n3");
    let lines = cluster.host("n1").log_tail(usize::MAX).lines().count();
    assert!(lines < LINES_MAX, "{lines} lines were logged");
}

fn check_log_state(cluster: &TestCluster, state: &str) -> Result<(), String> {
    let node = cluster.node("n2", "n1");
    if node.log == state { Ok(()) } else { Err(format!("{node:?}")) }
}

/// A VM with as long a command line as there can be, which is never started.
fn create(cluster: &TestCluster, number: usize) {
    let long = "x".repeat(2_000);
    let name = format!("filler{number}");
    let kernel = cluster.image().kernel.to_string_lossy();
    let _ = cluster.pollux("n2", &["vm", "create", &name, "--no-start", "--kernel", &kernel, "--append", &long]);
}

fn assert_keeps_guest(cluster: &TestCluster, guest: &TestGuestClient, boot: &str) {
    let leader = wait_until("another to lead", || cluster.leader("n2"), |leader| leader != "n1");
    let status = cluster.status("n2");
    assert!(
        status.problems.iter().any(|problem| problem.what.contains("n1") && problem.what.contains("its log")),
        "{status:?}"
    );
    assert!(!status.healthy, "{status:?}");

    for asked in ["n2", leader.as_str()] {
        let released = cluster.run(asked, "vm release web --operator anna --yes");
        released.assert_refused(exit::CONFLICT, &["n1", "log"]);
    }
    assert_eq!(guest.boot_id(), boot, "the same guest keeps running");
    assert_eq!((cluster.check_vm_count("n2", 0), cluster.check_vm_count("n3", 0)), (Ok(()), Ok(())));
}

fn wait_rejoined(cluster: &TestCluster, guest: &TestGuestClient, boot: &str) {
    wait_for("its log to be written again", SETTLE, || check_log_state(cluster, "ok"));
    cluster.wait_healthy();
    assert_eq!(guest.boot_id(), boot, "the same guest keeps running");
}
