//! A console attached through another node stays attached while the VM migrates.

use pollux_system_tests::{SETTLE, TestCluster, TestGuestClient, exit, wait_for};

#[test]
#[ignore = "slow: deploy/test --all"]
fn console_survives_migration_and_daemon_restart() {
    let cluster = TestCluster::start(3);
    let (guest, boot) = cluster.boot_vm("n1");
    console_works_from_any_node_across_migration(&cluster);
    console_survives_daemon_restart_and_power_off(&cluster, &guest, &boot);
}

fn console_works_from_any_node_across_migration(cluster: &TestCluster) {
    // From a node that neither runs it nor will.
    let mut console = cluster.console("n3", "web", &[]);
    console.expect_notice("attached to web on n1", SETTLE);
    console.expect_output("pollux-guest ready", SETTLE);
    console.type_in("echo first-$((6 * 7))\n");
    console.expect_output("first-42", SETTLE);

    // A second user attaches through another node. Both are notified and see the output.
    let mut other = cluster.console("n2", "web", &["--last", "0"]);
    other.expect_notice("another user is attached", SETTLE);
    console.expect_notice("another user is attached", SETTLE);
    other.type_in("echo other-$((2 * 21))\n");
    console.expect_output("other-42", SETTLE);

    cluster.migrate("n2", "n2");
    console.expect_notice("attached to web on n2", SETTLE);
    console.type_in("echo second-$((20 + 22))\n");
    for console in [&console, &other] {
        console.expect_output("second-42", SETTLE);
        assert_eq!(console.count("second-42"), 1, "what the guest wrote is shown once");
    }
    assert_eq!(console.count("first-42"), 1, "nothing is repeated after the migration");
    assert_eq!(other.count("first-42"), 0, "--last 0 shows no history");

    // What came through a pipe is answered before the program ends.
    assert_eq!(other.hang_up(), Some(exit::OK));
    console.expect_notice("no other user is attached any more", SETTLE);

    // The log has what the console showed, whoever typed.
    let log = cluster.run("n1", "vm log web").out;
    for text in ["first-42", "other-42", "second-42"] {
        assert_eq!(log.matches(text).count(), 1, "{text} in {log}");
    }
}

/// It runs on n2.
fn console_survives_daemon_restart_and_power_off(cluster: &TestCluster, guest: &TestGuestClient, boot: &str) {
    let mut console = cluster.console("n1", "web", &["--last", "0"]);
    console.expect_notice("attached to web on n2", SETTLE);

    cluster.kill("n1");
    console.expect_notice("trying again", SETTLE);
    cluster.start_node("n1");
    wait_for("the console to be attached again", SETTLE, || {
        console.type_in("echo third-$((40 + 2))\n");
        if console.count("third-42") > 0 { Ok(()) } else { Err("nothing".into()) }
    });

    let _ = cluster.run("n3", "vm stop web --force").code(exit::OK);
    console.type_in("nobody hears this\n");
    console.expect_notice("is not running", SETTLE);
    let _ = cluster.run("n3", "vm start web").code(exit::OK);
    console.expect_output("pollux-guest ready", SETTLE);
    assert_eq!(console.count("nobody hears this"), 0, "input to a stopped VM is not replayed at its boot");
    assert_ne!(guest.boot_id(), boot, "it booted afresh");

    cluster.run("n1", "vm console wbe").assert_refused(exit::USAGE, &["console"]);
    let mut command = cluster.command("n1", &["vm", "console", "wbe"]);
    assert_eq!(command.output().unwrap().status.code(), Some(exit::NOT_FOUND));
    let _ = cluster.run("n3", "vm stop web --force").code(exit::OK);
    let _ = cluster.run("n3", "vm delete web").code(exit::OK);
    console.expect_notice("the VM is deleted", SETTLE);
}
