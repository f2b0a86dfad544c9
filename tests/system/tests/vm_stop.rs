//! A stop is committed before QEMU exits, so that it is not mistaken for a crash.

use pollux_system_tests::{
    TestCluster,
    cli_json::Vm,
    cli_runner::exit,
    wait::{SETTLE, wait_for},
};

#[test]
#[ignore = "slow: deploy/test --all"]
fn vm_stopped_by_guest_or_user_stays_stopped() {
    let cluster = TestCluster::start(3);
    let (guest, first) = cluster.boot_vm("n2");

    // The guest switches itself off.
    guest.send("POWEROFF");
    let vm = wait_stopped(&cluster);
    assert_eq!(vm.stop_cause.as_deref(), Some("the guest powered off"));
    cluster.wait_settled("n1");
    cluster.restart("n2");
    cluster.wait_healthy();
    let vm = cluster.wait_settled("n1");
    assert_eq!(vm.phase, "stopped", "a daemon that starts does not start what was stopped: {vm:?}");
    assert_eq!(vm.stop_cause.as_deref(), Some("the guest powered off"));
    assert!(guest.is_unreachable());

    // A user starts it: another boot.
    let _: Vm = cluster.pollux("n1", &["vm", "start", "web", "--wait"]).json();
    let second = guest.boot_id();
    assert_ne!(second, first);

    // A user presses its power button.
    let vm: Vm = cluster.pollux("n3", &["vm", "stop", "web"]).json();
    assert_eq!((vm.phase.as_str(), vm.stop_cause.as_deref()), ("stopped", Some("stopped by a user")));
    // The console log is still readable after the stop.
    let log = cluster.pollux("n1", &["vm", "log", "web"]);
    assert_eq!((log.code, log.out.matches("pollux-guest ready").count()), (exit::OK, 1), "{log:?}");

    // A crashed guest ignores the power button; a forced stop still works.
    let _: Vm = cluster.pollux("n1", &["vm", "start", "web", "--wait"]).json();
    let third = guest.boot_id();
    assert_ne!(third, second);
    guest.send("PANIC");
    wait_for("the crashed guest to stop responding", SETTLE, || {
        if guest.is_unreachable() { Ok(()) } else { Err("it answers".into()) }
    });
    cluster.pollux("n1", &["vm", "stop", "web", "--timeout", "2s"]).assert_refused(exit::TIMED_OUT, &["web", "n2"]);
    let vm: Vm = cluster.pollux("n1", &["vm", "stop", "web", "--force"]).json();
    assert_eq!((vm.phase.as_str(), vm.desired.as_str()), ("stopped", "stopped"));
    cluster.wait_settled("n1");

    // A stopped VM can be deleted, which frees its name.
    let _: Vm = cluster.pollux("n1", &["vm", "delete", "web"]).json();
    cluster.pollux("n3", &["vm", "show", "web"]).assert_refused(exit::NOT_FOUND, &["web"]);
}

fn wait_stopped(cluster: &TestCluster) -> Vm {
    wait_for("the stop to be committed", SETTLE, || {
        let vm = cluster.vm("n1", "web");
        if vm.phase == "stopped" && vm.desired == "stopped" { Ok(vm) } else { Err(format!("{vm:?}")) }
    })
}
