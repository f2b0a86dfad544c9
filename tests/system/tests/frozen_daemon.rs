//! A daemon is frozen until the kernel fence expires, and then resumes (safety rule 5).

use std::{thread, time::Duration};

use pollux_system_tests::{SETTLE, TestCluster, Vm, wait_for};

/// Longer than the kernel fence timeout.
const FREEZE_TIME: Duration = Duration::from_secs(7);
/// Long enough to detect any output.
const LISTEN: Duration = Duration::from_secs(3);

#[test]
#[ignore = "slow: deploy/test --all"]
fn thawed_daemon_sends_nothing_until_ownership_is_confirmed() {
    let cluster = TestCluster::start(3);
    let leader = cluster.leader("n1");
    let node = cluster.nodes().into_iter().find(|node| *node != leader).expect("a node that follows");
    let (guest, boot) = cluster.boot_vm(node);

    // In a healthy cluster it confirms its ownership and becomes reachable again.
    cluster.pause(node);
    thread::sleep(FREEZE_TIME);
    cluster.resume(node);
    assert_eq!(guest.boot_id(), boot);
    cluster.wait_settled(&leader);
    cluster.wait_healthy();

    // Without a freeze, losing the control plane does not stop the data plane (rule 6).
    cluster.cut(node);
    thread::sleep(FREEZE_TIME);
    assert_eq!(guest.boot_id(), boot, "the guest became unreachable because its node was isolated");

    // After a freeze it needs a confirmation, which it cannot get while isolated.
    cluster.pause(node);
    thread::sleep(FREEZE_TIME);
    cluster.resume(node);
    wait_for("the node to report its guest as fenced", SETTLE, || {
        let vm: Vm = cluster.run(node, "vm show web --stale").try_json()?;
        if vm.runtime == "fenced" { Ok(()) } else { Err(format!("{vm:?}")) }
    });
    let listening = std::time::Instant::now();
    while listening.elapsed() < LISTEN {
        assert!(guest.is_unreachable(), "the guest is reachable before its ownership was confirmed");
    }

    // It recovers automatically.
    cluster.heal();
    assert_eq!(guest.boot_id(), boot);
    let vm = cluster.wait_settled(node);
    assert_eq!(vm.owner(), node);
    cluster.wait_healthy();
}
