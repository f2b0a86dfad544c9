//! The watchdog for hung guests, and VM priorities when capacity is short.

use std::time::Duration;

use serde_json::Value;

use crate::harness::TestCluster;

#[test]
fn hung_guest_is_restarted_with_an_event() {
    let cluster = TestCluster::new(1);
    cluster.run("vm create web --kernel /boot/vmlinuz --watchdog restart --wait").success();
    cluster.set_fakes(|fakes| fakes.hang = true);

    // It would never shut down by itself.
    cluster.run("vm restart web").success();
    let events = cluster.run("events").success().out;
    assert!(events.contains("VM web is hung on n1: its watchdog has expired; restarting it"), "{events}");
}

#[test]
fn watchdog_and_priority_are_set_and_shown() {
    let cluster = TestCluster::with_web();
    let show = || cluster.json("vm show web");
    assert_eq!((&show()["watchdog"], &show()["priority"]), (&"none".into(), &"normal".into()));

    let set = cluster.run("vm set web --watchdog restart --priority high").success();
    assert!(set.out.contains("VM web gets a watchdog at its next start"), "{set:?}");
    let web = show();
    assert_eq!((&web["watchdog"], &web["next"]["watchdog"]), (&"none".into(), &"restart".into()), "{web}");
    assert_eq!(web["priority"], "high", "it applies immediately");
    assert!(cluster.run("vm why web").success().out.contains("high: placed before other VMs"));

    cluster.run("vm restart web").success();
    assert_eq!(show()["watchdog"], "restart");
    let file = cluster.run("vm export web").success().out;
    assert!(file.contains("watchdog = \"restart\"") && file.contains("priority = \"high\""), "{file}");
    cluster.run("vm set web --priority urgent").failed(2, &["urgent", "high"]);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn high_priority_vm_gets_remaining_capacity() {
    let mut cluster = TestCluster::new(3);
    // Enough for one VM plus the host's reserve.
    cluster.stop("n2");
    cluster.set_fakes(|fakes| fakes.memory_mib.insert("n2".into(), 1_000));
    cluster.start("n2");
    cluster.wait_json("node show n2", |n2| n2["memory_mib"] == 1_000);
    let elsewhere = "--node n3 --only-on n2 --only-on n3 --memory 300M --kernel /boot/vmlinuz";
    cluster.run(&format!("vm create old {elsewhere} --wait")).success();
    cluster.run(&format!("vm create new {elsewhere} --priority high --wait")).success();
    for vm in ["old", "new"] {
        cluster.run(&format!("vm protect {vm} restart --allow-unprotected")).success();
    }

    cluster.kill("n3");
    cluster.wait_json("vm show new", |vm| vm["node"] == "n2" && vm["runtime"] == "running");
    assert_eq!(cluster.json("vm show old")["node"], "n3", "no other node has capacity for it");
}

#[test]
fn stalled_placement_delays_other_vms_only_briefly() {
    let mut cluster = TestCluster::new(3);
    for (vm, priority) in [("urgent", "high"), ("web", "normal")] {
        let create = format!("vm create {vm} --kernel /boot/vmlinuz --node n3 --priority {priority} --wait");
        cluster.run(&create).success();
        cluster.run(&format!("vm protect {vm} restart")).success();
    }
    cluster.set_fakes(|fakes| {
        fakes.stall_checks_for = Some("urgent".into());
        fakes.checks.clear();
    });

    cluster.kill("n3");
    let runs_elsewhere = |vm: &Value| vm["node"] != "n3" && vm["runtime"] == "running";
    cluster.wait_json("vm show web", runs_elsewhere);
    let asked = cluster.fake_state().checks;
    let first = |vm: &str| asked.iter().find(|(name, _)| name == vm).unwrap().1;
    let waited = first("web").duration_since(first("urgent"));
    assert!(waited < Duration::from_secs(4), "an unresponsive host times out after 5 s: {waited:?}");

    cluster.set_fakes(|fakes| fakes.stall_checks_for = None);
    cluster.wait_json("vm show urgent", runs_elsewhere);
}
