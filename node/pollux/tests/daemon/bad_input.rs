//! User errors: each has its exit code and a message that names the object, and changes nothing.

use pollux_api::Blocker;
use serde_json::Value;

use crate::harness::{TestCluster, reason, wait_until};

#[test]
fn user_errors_have_exit_code_and_subject() {
    let cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").success();
    cluster.run("vm create idle --kernel /boot/vmlinuz --node n2 --no-start").success();

    let table: &[(&str, i32, &[&str])] = &[
        // Creating.
        ("vm create web --kernel /boot/vmlinuz", 4, &["web", "taken"]),
        ("vm create Web --kernel /boot/vmlinuz", 2, &["Web"]),
        ("vm create a --kernel /boot/vmlinuz --node n9", 3, &["n9"]),
        ("vm create a --kernel /boot/vmlinuz --memory 8M", 2, &["memory"]),
        ("vm create a --kernel /boot/vmlinuz --vcpus 0", 2, &["vcpus"]),
        ("vm create a --kernel /boot/vmlinuz --nic a/b", 2, &["a/b"]),
        ("vm create a --file /nowhere/vm.toml", 2, &["/nowhere/vm.toml"]),
        // Missing objects.
        ("vm show nobody", 3, &["nobody"]),
        ("vm start nobody", 3, &["nobody"]),
        ("vm stop nobody", 3, &["nobody"]),
        ("vm log nobody", 3, &["nobody"]),
        ("vm delete nobody", 3, &["nobody"]),
        ("vm migrate nobody --to n2", 3, &["nobody"]),
        ("node show n9", 3, &["n9"]),
        ("op show ffffffff", 3, &["ffffffff"]),
        ("op cancel ffffffff", 3, &["ffffffff"]),
        // Migration.
        ("vm migrate web --to n9", 3, &["n9"]),
        ("vm migrate web --to n1", 4, &["web", "n1"]),
        ("vm migrate idle --to n2", 4, &["idle", "there already"]),
        ("vm migrate web --to n2 --max-blackout 1ms", 2, &["blackout"]),
        // What the object's state does not allow.
        ("vm delete web", 4, &["web", "stop"]),
        ("vm start web --node n2", 4, &["web"]),
        ("vm takeback web --operator me --yes", 4, &["web"]),
    ];
    for node in ["n1", "n3"] {
        for (words, code, mentions) in table {
            cluster.run_on(node, words).failed(*code, mentions);
        }
    }

    // Scripts get a reason code and the subjects, next to the fields of earlier releases.
    for (words, exit, expected) in [
        ("vm show wbe", 3, "vm_not_found vms=wbe"),
        ("vm migrate web --to n9", 3, "node_not_found nodes=n9"),
        ("volume show data", 3, "volume_not_found volumes=data"),
        ("pool remove n1:fast", 3, "pool_not_found pools=n1:fast"),
        ("op show ffffffff", 3, "operation_not_found"),
        ("vm migrate web --to n1", 4, "migration_blocked nodes=n1 vms=web"),
        ("vm delete web", 4, "invalid_vm_state vms=web"),
        // The CLI detects these itself.
        ("vm delete web --volumes --yes", 4, "invalid_vm_state vms=web"),
        ("vm nic remove web br9", 3, "device_not_found vms=web"),
        ("vm failover web", 4, "vm_unprotected vms=web"),
        ("vm create a --nic br0,vlan=0", 2, "invalid_argument"),
        ("--socket /nowhere/api.sock vm list", 5, "daemon_unreachable"),
    ] {
        let output =
            cluster.run(&format!("{words} -o json")).failed(exit, &[r#""error":"#, r#""todo":"#, r#""exit_code":"#]);
        assert_eq!(reason(output.err.lines().last().unwrap()), expected, "{words}");
    }

    // None of it had any effect.
    let vms: Vec<Value> = cluster.run_on("n2", "vm list -o json").success().json();
    let names: Vec<&Value> = vms.iter().map(|vm| &vm["name"]).collect();
    assert_eq!(names, ["idle", "web"]);
    assert_eq!(cluster.json("op list"), Value::Array(Vec::new()), "no migration was started");
    let web = &vms[1];
    assert_eq!((&web["node"], &web["runtime"], &web["generation"]), (&"n1".into(), &"running".into(), &1.into()));
    assert_eq!(cluster.fake_state().boots["web"], 1);

    // No daemon on this socket.
    cluster.run("--socket /nowhere/api.sock vm list").failed(5, &["/nowhere/api.sock"]);
}

#[test]
fn failed_start_is_explained_and_retried() {
    let cluster = TestCluster::new(3);
    let missing = "/nowhere/vmlinuz cannot be read there";
    cluster.set_fakes(|fakes| {
        fakes.blockers.insert("n2".into(), vec![Blocker::new("files", missing)]);
        fakes.start_errors.insert("n2".into(), missing.into());
    });

    // Prerequisites are checked on the VM's node, not on the one that got the request.
    let created = cluster.run("vm create web --node n2 --kernel /nowhere/vmlinuz").success();
    assert!(created.err.contains("is waiting on n2") && created.err.contains(missing), "{created:?}");
    cluster.run("vm start web --wait").failed(7, &["web", missing]);
    let show = || cluster.json_on("n3", "vm show web");
    wait_until("a second attempt", show, |vm| vm["failed_starts"].as_u64() >= Some(2));
    wait_until("the cause between two attempts", show, |vm| {
        vm["phase"] == "stopped" && vm["stop_cause"].as_str().is_some_and(|cause| cause.contains(missing))
    });

    // Once stopped, it is no longer retried.
    let vm = cluster.json_on("n3", "vm stop web");
    assert_eq!((&vm["phase"], &vm["desired"]), (&"stopped".into(), &"stopped".into()));
    cluster.run_on("n3", "vm delete web").success();
    cluster.wait_healthy();
}
