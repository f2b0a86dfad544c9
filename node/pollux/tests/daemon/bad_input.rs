//! Mistakes of users: each has its exit code and a message that names the object, and changes nothing.

use pollux_api::Obstacle;
use serde_json::Value;

use crate::cluster::{Cluster, reason, until};

#[test]
fn every_mistake_has_its_exit_code_and_names_what_it_is_about() {
    let cluster = Cluster::of(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n1 --wait").done();
    cluster.run("vm create idle --kernel /boot/vmlinuz --node n2 --no-start").done();

    let table: &[(&str, i32, &[&str])] = &[
        // Creating.
        ("vm create web --kernel /boot/vmlinuz", 4, &["web", "taken"]),
        ("vm create Web --kernel /boot/vmlinuz", 2, &["Web"]),
        ("vm create a --kernel /boot/vmlinuz --node n9", 3, &["n9"]),
        ("vm create a --kernel /boot/vmlinuz --memory 8M", 2, &["memory"]),
        ("vm create a --kernel /boot/vmlinuz --vcpus 0", 2, &["vcpus"]),
        ("vm create a --kernel /boot/vmlinuz --nic a/b", 2, &["a/b"]),
        ("vm create a --file /nowhere/vm.toml", 2, &["/nowhere/vm.toml"]),
        // What is not there.
        ("vm show nobody", 3, &["nobody"]),
        ("vm start nobody", 3, &["nobody"]),
        ("vm stop nobody", 3, &["nobody"]),
        ("vm log nobody", 3, &["nobody"]),
        ("vm delete nobody", 3, &["nobody"]),
        ("vm migrate nobody --to n2", 3, &["nobody"]),
        ("node show n9", 3, &["n9"]),
        ("op show ffffffff", 3, &["ffffffff"]),
        ("op cancel ffffffff", 3, &["ffffffff"]),
        // Moving.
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
        for (words, code, told) in table {
            cluster.on(node, &words.split(' ').collect::<Vec<_>>()).failed(*code, told);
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
        let said =
            cluster.run(&format!("{words} -o json")).failed(exit, &[r#""error":"#, r#""todo":"#, r#""exit_code":"#]);
        assert_eq!(reason(said.err.lines().last().unwrap()), expected, "{words}");
    }

    // Nothing came of any of it.
    let vms: Vec<Value> = cluster.on("n2", &["vm", "list", "-o", "json"]).done().json();
    let names: Vec<&Value> = vms.iter().map(|vm| &vm["name"]).collect();
    assert_eq!(names, ["idle", "web"]);
    assert_eq!(cluster.json("op list"), Value::Array(Vec::new()), "no move was begun");
    let web = &vms[1];
    assert_eq!((&web["node"], &web["runtime"], &web["generation"]), (&"n1".into(), &"running".into(), &1.into()));
    assert_eq!(cluster.seen().boots["web"], 1);

    // Nobody answers where there is no daemon.
    cluster.run("--socket /nowhere/api.sock vm list").failed(5, &["/nowhere/api.sock"]);
}

#[test]
fn a_vm_that_cannot_start_says_why_and_is_tried_again_later() {
    let cluster = Cluster::of(3);
    let missing = "/nowhere/vmlinuz cannot be read there";
    cluster.machines(|rules| {
        rules.lacks.insert("n2".into(), vec![Obstacle::new("files", missing)]);
        rules.broken.insert("n2".into(), missing.into());
    });

    // What is missing is found where the VM is to start, not where it was asked for.
    let created = cluster.run("vm create web --node n2 --kernel /nowhere/vmlinuz").done();
    assert!(created.err.contains("waits on n2") && created.err.contains(missing), "{created:?}");
    cluster.run("vm start web --wait").failed(7, &["web", missing]);
    let show = || cluster.on("n3", &["vm", "show", "web", "-o", "json"]).done().json::<Value>();
    until("a second attempt", || {
        let vm = show();
        if vm["failed_starts"].as_u64() >= Some(2) { Ok(()) } else { Err(vm.to_string()) }
    });
    until("the cause between two attempts", || {
        let vm = show();
        let told = vm["stop_cause"].as_str().is_some_and(|cause| cause.contains(missing));
        if vm["phase"] == "stopped" && told { Ok(()) } else { Err(vm.to_string()) }
    });

    // Wanted stopped, it is left alone.
    let vm: Value = cluster.on("n3", &["vm", "stop", "web", "-o", "json"]).done().json();
    assert_eq!((&vm["phase"], &vm["desired"]), (&"stopped".into(), &"stopped".into()));
    cluster.on("n3", &["vm", "delete", "web"]).done();
    cluster.is_well();
}
