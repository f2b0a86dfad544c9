//! A host that seems dead may only be frozen.

use std::{
    thread,
    time::{Duration, Instant},
};

use pollux_system_tests::{SETTLE, TestCluster, Vm, wait_for};

/// How long the host is frozen.
const FREEZE_TIME: Duration = Duration::from_secs(60);

#[test]
#[ignore = "slow: deploy/test --all"]
fn thawed_host_stays_fenced_after_ha_restart() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n2");
    let _: Vm = cluster.run("n1", "vm protect web restart").json();

    let frozen_at = Instant::now();
    cluster.pause("n2");
    let _ = cluster.wait_running_elsewhere("n1", "n2");
    let after = guest.boot_id();
    assert_ne!(after, boot);
    // Resume long after the failover.
    thread::sleep(FREEZE_TIME.saturating_sub(frozen_at.elapsed()));
    cluster.resume("n2");
    // The kernel drops whatever the daemon still writes to the TAP, so only a client can check this.
    wait_for("it to have nothing of the VM", SETTLE, || {
        assert_eq!(guest.boot_id(), after, "the stale guest responded");
        cluster.check_vm_count("n2", 0)
    });
    assert_eq!(guest.boot_id(), after);
}
