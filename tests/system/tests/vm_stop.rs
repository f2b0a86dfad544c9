//! A stop is committed before QEMU exits, so that it is not mistaken for a crash.

use pollux_system_tests::{TestCluster, Vm, exit, wait_true};

#[test]
#[ignore = "slow: deploy/test --all"]
fn vm_stopped_by_guest_or_user_stays_stopped() {
    let cluster = TestCluster::start(3);
    let (guest, first) = cluster.boot_vm("n2");

    // The guest switches itself off.
    guest.send("POWEROFF");
    let vm = cluster.wait_vm("n1", "the stop to be committed", |vm| vm.phase == "stopped" && vm.desired == "stopped");
    assert_eq!(vm.stop_cause.as_deref(), Some("the guest powered off"));
    cluster.wait_settled("n1");
    cluster.restart("n2");
    cluster.wait_healthy();
    let vm = cluster.wait_settled("n1");
    assert_eq!(vm.phase, "stopped", "a daemon that starts does not start what was stopped: {vm:?}");
    assert_eq!(vm.stop_cause.as_deref(), Some("the guest powered off"));
    assert!(guest.is_unreachable());

    // A user starts it: another boot.
    let _: Vm = cluster.run("n1", "vm start web --wait").json();
    let second = guest.boot_id();
    assert_ne!(second, first);

    // A user presses its power button.
    let vm: Vm = cluster.run("n3", "vm stop web").json();
    assert_eq!((vm.phase.as_str(), vm.stop_cause.as_deref()), ("stopped", Some("stopped by a user")));
    // The console log is still readable after the stop.
    let log = cluster.run("n1", "vm log web");
    assert_eq!((log.code, log.out.matches("pollux-guest ready").count()), (exit::OK, 1), "{log:?}");

    // A crashed guest ignores the power button; a forced stop still works.
    let _: Vm = cluster.run("n1", "vm start web --wait").json();
    let third = guest.boot_id();
    assert_ne!(third, second);
    guest.send("PANIC");
    wait_true("the crashed guest to stop responding", || guest.is_unreachable());
    cluster.run("n1", "vm stop web --timeout 2s").assert_refused(exit::TIMED_OUT, &["web", "n2"]);
    let vm: Vm = cluster.run("n1", "vm stop web --force").json();
    assert_eq!((vm.phase.as_str(), vm.desired.as_str()), ("stopped", "stopped"));
    cluster.wait_settled("n1");

    // A stopped VM can be deleted, which frees its name.
    let _: Vm = cluster.run("n1", "vm delete web").json();
    cluster.run("n3", "vm show web").assert_refused(exit::NOT_FOUND, &["web"]);
}
