//! A node that returns after a short loss gets only what has changed (safety rule 26).

use pollux_system_tests::{
    ADDRESS, Failpoint, FailpointGuard, SETTLE, TestCluster, TestGuestClient, Vm, wait_for, wait_until,
};

const LOG_REUSED: &str = "resyncs from its retained memory";
const LOG_COPIED: &str = "initial copy sent";
const LOG_UNTRACKED: &str = "differs in pages with no tracked write";

/// A guest in lockstep on n1 and n2, the only nodes with its volume. Returns its boot, too.
fn boot_busy_guest(cluster: &TestCluster) -> (TestGuestClient, String) {
    let (guest, boot) = cluster.boot_with_volume("16M", &["n1", "n2"]);
    guest.request("FILL 2 random");
    guest.request("DIRTY 2 1");
    cluster.enable_lockstep("n1");
    (guest, boot)
}

/// The lines of a node's log with these words.
fn grep_log(cluster: &TestCluster, node: &str, text: &str) -> Vec<String> {
    cluster.host(node).log_tail(usize::MAX).lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
}

/// The number of pages in the latest initial copy that `owner` sent.
fn pages_copied(cluster: &TestCluster, owner: &str) -> u64 {
    let line = grep_log(cluster, owner, LOG_COPIED).pop().expect("it has sent one");
    let pages = line.split_once("pages=").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    pages.unwrap_or_else(|| panic!("{line}"))
}

/// Injects `fault`, waits for the next pair and verifies its copy. Returns the owner and its log line about retained
/// memory.
fn pair_after_fault(cluster: &TestCluster, fault: impl FnOnce(&str, &str)) -> (String, String) {
    // Repeating the request skips the backoff built up by earlier faults.
    let (owner, secondary) = cluster.enable_lockstep("n3");
    let pairs = || ["n1", "n2"].map(|node| grep_log(cluster, node, LOG_COPIED).len());
    let before = pairs();
    fault(&owner, &secondary);
    let is_paired = |vm: &Vm| vm.secondary.as_ref().is_some_and(|secondary| secondary.protects) && pairs() != before;
    let owner = cluster.wait_vm("n3", "the next pair", is_paired).owner().to_owned();
    cluster.verify_secondary("n3");
    let text = grep_log(cluster, &owner, LOG_REUSED).pop().unwrap_or_default();
    eprintln!("{text}; {} pages", pages_copied(cluster, &owner));
    (owner, text)
}

/// Cuts a link until `web` loses its secondary.
fn cut(cluster: &TestCluster, link: &str) {
    cluster.cut(link);
    cluster.wait_vm("n3", "the pair to end", |vm| !vm.secondary.as_ref().is_some_and(|secondary| secondary.protects));
    cluster.heal();
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn a_node_that_returns_soon_gets_only_what_has_changed() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    let full_copy = pages_copied(&cluster, "n1");
    let monitor = cluster.monitor(&guest);
    monitor.wait_first_acks();

    type Fault = fn(&TestCluster, &str, &str);
    let faults: [(&str, bool, Fault); 5] = [
        ("the secondary is cut off", true, |cluster, _, secondary| cut(cluster, secondary)),
        ("the owner is cut off", true, |cluster, owner, _| cut(cluster, owner)),
        ("the secondary's daemon is killed", true, |cluster, _, secondary| cluster.restart(secondary)),
        ("the owner's daemon is restarted", true, |cluster, owner, _| cluster.restart_keeping_guests(owner)),
        // Dirty page tracking is lost with its QEMU.
        ("the owner's daemon is killed", false, |cluster, owner, _| cluster.restart(owner)),
    ];
    for (name, is_traced, fault) in faults {
        eprintln!("=== {name}");
        let (owner, text) = pair_after_fault(&cluster, |owner, secondary| fault(&cluster, owner, secondary));
        assert!(text.contains(&format!("is_traced={is_traced}")), "{text}");
        assert!(pages_copied(&cluster, &owner) < full_copy / 2, "of {full_copy}");
    }
    assert_eq!(["n1", "n2"].map(|node| grep_log(&cluster, node, LOG_UNTRACKED).len()), [0, 0]);

    let (owner, secondary) = cluster.enable_lockstep("n3");
    cluster.kill(&owner);
    cluster.wait_running_on(&secondary);
    assert_eq!(guest.boot_id(), boot);
    guest.check_memory();
    monitor.finish().assert_nothing_lost(&boot);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn large_initial_copy_is_abandoned_for_returning_node() {
    let cluster = TestCluster::start(3);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &["--memory", "1G"]);
    let boot = guest.boot_id();
    let (owner, secondary) = cluster.enable_lockstep("n1");
    let third = cluster.third_node(&owner, &secondary);

    let copying = FailpointGuard::arm(&cluster, &owner, Failpoint::Trial);
    cluster.kill(&secondary);
    copying.wait_reached();
    let copied_to = || cluster.vm(&owner, "web").secondary.map(|secondary| secondary.node);
    assert_eq!(copied_to(), Some(third));
    cluster.start_node(&secondary);
    wait_until("the copy to go to the node that has returned", copied_to, |node| node.as_ref() == Some(&secondary));
    drop(copying);

    cluster.wait_protected_by(&owner, &secondary);
    assert!(grep_log(&cluster, &owner, LOG_REUSED).pop().is_some_and(|text| text.contains("is_traced=true")));
    cluster.verify_secondary(&owner);
    cluster.kill(&owner);
    cluster.wait_running_on(&secondary);
    assert_eq!(guest.boot_id(), boot);
}

/// Negative control for the traces; also tests the comparison.
#[test]
#[ignore = "slow: deploy/test --all"]
fn untracked_pages_are_found_before_protection() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = boot_busy_guest(&cluster);
    pair_after_fault(&cluster, |owner, secondary| {
        let _forgets = FailpointGuard::arm(&cluster, owner, Failpoint::ForgetTrace);
        cluster.kill(secondary);
        // Nothing writes most of these pages again.
        guest.request("DIRTY 2 0");
        guest.request("FILL 16 random");
        cluster.start_node(secondary);
        wait_for("the retained memory to be used", SETTLE, || {
            grep_log(&cluster, owner, LOG_REUSED).pop().ok_or_else(String::new)
        });
    });
    let first_resync = grep_log(&cluster, "n1", LOG_REUSED).remove(0);
    assert!(first_resync.contains("is_traced=false"), "{first_resync}");
    assert_eq!(grep_log(&cluster, "n1", LOG_UNTRACKED).len(), 1);
    cluster.kill("n1");
    cluster.wait_running_on("n2");
    assert_eq!(guest.boot_id(), boot);
    guest.check_memory();
}

/// After a late epoch, as in a large one, the owner waits for its pages to land before it waits for an acknowledgement.
#[test]
#[ignore = "slow: deploy/test --all"]
fn an_owner_does_not_wait_for_a_cut_link_to_time_out() {
    let cluster = TestCluster::start(3);
    let _guest = boot_busy_guest(&cluster);
    let ended = |node| {
        grep_log(&cluster, node, "the session with another node has ended").into_iter().next().ok_or_else(String::new)
    };
    let late = FailpointGuard::arm(&cluster, "n1", Failpoint::EpochAcknowledged);
    late.wait_reached();
    cluster.cut("n2");
    wait_for("the secondary to miss its owner", SETTLE, || ended("n2"));
    drop(late);
    let why = wait_for("the owner to give up", SETTLE, || ended("n1"));
    assert!(why.contains("has not acknowledged"), "{why}");
}
