//! All daemons are killed at once and restarted. The committed state survives, and every VM returns to its desired
//! state.

use std::net::Ipv4Addr;

use pollux_system_tests::{TestCluster, Vm};

const SECOND: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 11);

#[test]
#[ignore = "slow: deploy/test --all"]
fn cluster_recovers_vms_and_history_after_total_outage() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    let fleeting = cluster.create_vm("fleeting", "n3", SECOND, &["--no-autostart"]);
    fleeting.boot_id();
    cluster.migrate("n3", "n2");
    let before = cluster.status("n1");
    let history = cluster.operations("n1");

    cluster.kill_all();
    cluster.start_all();
    cluster.wait_healthy();

    let after = cluster.status("n3");
    assert_eq!((after.id, after.voters), (before.id, before.voters));
    assert_eq!(cluster.operations("n3"), history, "the operation that ended is remembered as it ended");

    let web = cluster.wait_settled("n1");
    assert_eq!((web.owner(), web.home.as_str()), ("n2", "n2"), "it restarts on the migration target");
    assert_ne!(guest.boot_id(), boot, "it is a fresh boot: its memory died with the daemon");

    let stopped: Vm = cluster.vm("n2", "fleeting");
    assert_eq!((stopped.phase.as_str(), stopped.desired.as_str()), ("stopped", "stopped"), "{stopped:?}");
    let cause = stopped.stop_cause.as_deref().unwrap_or_default();
    assert!(cause.contains("daemon"), "it says why it does not run: {cause:?}");
    assert!(fleeting.is_unreachable());

    // What was not started again by itself can be started by a user.
    let _: Vm = cluster.run("n1", "vm start fleeting --wait").json();
    fleeting.boot_id();
}
