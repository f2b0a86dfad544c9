//! New VMs are protected, and no command takes that away, or overcommits a host, unless its user says so.

use pollux_api::{Blocker, ErrorCode, ImportVm};
use serde_json::{Value, json};

use crate::harness::{TestCluster, wait_until};

const AT_RISK: [&str; 2] = ["VM web would not survive the loss of a host", "--allow-unprotected"];

/// Three hosts with pools and the default settings. The VM `web` runs on n1, and has its volume there and on n2.
fn with_web() -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.run("cluster set --default-protection restart").success();
    cluster.add_pools("fast");
    cluster.run("volume create data --size 1M --pool n1:fast --pool n2:fast").success();
    cluster.run("vm create web --volume data --node n1 --wait").success();
    cluster.wait_healthy();
    cluster
}

/// Three hosts, each of which has room for two of the VMs that [`create`] makes.
fn with_small_hosts() -> TestCluster {
    let mut cluster = TestCluster::bootstrap("n1");
    cluster.set_fakes(|fakes| fakes.memory_mib = ["n1", "n2", "n3"].map(|node| (node.to_owned(), 1_024)).into());
    cluster.stop("n1");
    cluster.start("n1");
    cluster.admit("n2", &[]);
    cluster.admit("n3", &[]);
    cluster.wait_healthy();
    cluster
}

fn create(name: &str, node: &str) -> String {
    format!("vm create {name} --kernel /boot/vmlinuz --memory 128M --node {node}")
}

/// `payroll` runs on n1, and only n2 could restart it.
fn with_payroll() -> TestCluster {
    let cluster = with_small_hosts();
    cluster.run(&format!("{} --protect restart --tag hr --only-on n1 --only-on n2", create("payroll", "n1"))).success();
    cluster
}

/// A VM on n2 leaves room for the restart of `payroll`, and no more.
fn with_room_for_one_restart() -> TestCluster {
    let cluster = with_payroll();
    cluster.run(&create("filler", "n2")).success();
    cluster
}

#[test]
fn new_vm_is_protected_if_the_cluster_can_provide_that() {
    let cluster = with_web();
    let protection = |name: &str| cluster.json(&format!("vm show {name}"))["protection"].clone();
    assert_eq!(protection("web"), "restart");

    cluster.run("vm stop web").success();
    cluster.run("vm clone web twin").success();
    assert_eq!(protection("twin"), "restart");

    cluster.run("volume create single --size 1M --pool n1:fast").success();
    let created = cluster.run("vm create lonely --volume single").success();
    assert!(created.err.contains("is not protected"), "{created:?}");
    assert_eq!(protection("lonely"), "none");
    cluster.run("vm create pinned --kernel /boot/vmlinuz --only-on n2").success();
    assert_eq!(protection("pinned"), "none");

    cluster.run("vm create chosen --kernel /boot/vmlinuz --protect none").success();
    assert!(cluster.run("vm export chosen").success().out.contains("protect = \"none\""));
    cluster.run("cluster set --default-protection none").success();
    cluster.run("vm create plain --kernel /boot/vmlinuz").success();
    assert_eq!([protection("chosen"), protection("plain"), protection("web")], ["none", "none", "restart"]);
}

#[test]
fn commands_that_end_a_protection_are_refused() {
    let cluster = with_web();
    cluster.pool("n1", "spare");
    cluster.run("volume create single --size 1M --pool n1:fast").success();
    cluster.run("node set n1 --label ssd").success();
    cluster.run("node set n2 --label ssd").success();
    cluster.run("vm place web --label ssd").success();
    let revision = cluster.json("vm show web")["generation"].clone();

    for words in [
        "volume move data --from n2:fast --to n1:spare",
        "volume replica remove data n2:fast",
        "vm place web --only-on n1",
        "node set n2 --no-labels",
        "node remove n3 --yes",
    ] {
        cluster.run(words).failed(4, &AT_RISK);
    }
    cluster.run("volume attach single --vm web").failed(2, &["only one node has single"]);
    assert_eq!(cluster.json("vm show web")["generation"], revision);
    cluster.wait_healthy();

    cluster.run("volume replica remove data n2:fast --allow-unprotected").success();
    assert_eq!(cluster.json("cluster status")["cannot_restart"], json!(["web"]));
    // A VM that is exposed already holds up nothing else.
    cluster.run("vm set web --notes exposed").success();
}

#[test]
fn giving_up_a_replica_that_is_still_to_come_is_refused() {
    let mut cluster = TestCluster::new(3);
    cluster.pool("n1", "fast");
    cluster.pool("n2", "fast");
    cluster.stop("n2");
    cluster.wait_down("n2");
    cluster.run("volume create data --size 1M").success();
    cluster.run("vm create web --volume data --node n1 --protect restart --wait").success();

    cluster.run("volume set data --replicas 1").failed(4, &AT_RISK);
    cluster.run("volume set data --replicas 1 --allow-unprotected").success();
}

#[test]
fn maintenance_needs_no_override() {
    let mut cluster = with_web();
    cluster.run("vm place web --only-on n1 --only-on n2").success();
    cluster.run("node drain n2").success();
    cluster.wait_json("cluster status", |status| status["problems"].to_string().contains("pollux node undrain n2"));
    cluster.stop("n2");
    cluster.wait_down("n2");

    cluster.run("vm stop web").success();
    cluster.run("vm start web --wait").success();
    cluster.run("vm create db --kernel /boot/vmlinuz --only-on n1 --only-on n2").success();
    assert_eq!(cluster.json("vm show db")["protection"], "restart");
}

#[test]
fn nic_on_a_bridge_that_the_other_hosts_lack_is_refused() {
    let cluster = with_web();
    cluster.run("vm create db --kernel /boot/vmlinuz --node n1 --protect none --wait").success();
    cluster.run("vm stop web").success();
    for node in ["n2", "n3"] {
        let blockers = vec![Blocker::new("network", "it has no bridge br0")];
        cluster.set_fakes(|fakes| fakes.blockers.insert(node.to_owned(), blockers));
    }
    cluster.run("vm protect db restart").failed(4, &["VM db would not survive", "no bridge br0"]);
}

#[test]
fn host_gets_no_more_than_its_memory_unless_a_ratio_allows_it() {
    let cluster = with_small_hosts();
    for (name, node) in [("a", "n1"), ("b", "n1"), ("c", "n2")] {
        cluster.run(&format!("{} --wait", create(name, node))).success();
    }
    cluster.run(&format!("{} --no-start", create("d", "n1"))).success();

    for words in [&create("e", "n1"), "vm start d", "vm migrate c --to n1", "vm set a --memory 256M"] {
        cluster.run(words).failed(4, &["n1 has 0 MiB of unallocated memory"]);
    }
    cluster.run("cluster set --memory-overcommit 0.5").failed(2, &["ratio from 1 to 100"]);
    cluster.run("cluster set --memory-overcommit 1.5").success();
    cluster.run("vm start d --wait").success();
    cluster.run(&create("e", "n1")).failed(4, &["--memory-overcommit"]);
}

#[test]
fn limited_user_cannot_take_the_room_that_another_teams_vm_needs() {
    let cluster = with_room_for_one_restart();
    cluster.run(&format!("{} --tag shop --no-start", create("web", "n2"))).success();
    let ann = cluster.add_user("ann", "operator --tag shop --all-networks");

    let refused = ann.run("vm start web --allow-unprotected").failed(13, &["a protected VM of another team"]);
    assert!(!refused.err.contains("payroll"), "{refused:?}");
    cluster.run("vm start web").failed(4, &["VM payroll would not survive", "unallocated memory"]);
    cluster.run("vm start web --allow-unprotected").success();
}

#[test]
fn single_copies_do_not_look_sound() {
    let cluster = with_web();
    cluster.run("volume create single --size 1M --pool n2:fast").success();

    let notes = cluster.json("cluster status")["notes"].to_string();
    assert!(notes.contains("volume single would be lost with one host") && !notes.contains("data"), "{notes}");
    let list = cluster.run("volume list").success().out;
    assert_eq!(list.matches("one copy").count(), 1, "{list}");
}

#[test]
fn vm_has_an_event_when_its_host_goes_down() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --wait").success();
    cluster.kill("n2");
    let has_event = |events: &Value| events.to_string().contains("VM web is down or cut off with its host n2");
    cluster.wait_json("events --vm web", has_event);
}

#[test]
fn start_on_any_node_leaves_a_home_that_is_full() {
    let cluster = with_small_hosts();
    cluster.run(&format!("{} --no-start", create("late", "n1"))).success();
    for name in ["a", "b"] {
        cluster.run(&format!("{} --wait", create(name, "n1"))).success();
    }
    cluster.run("vm start late").failed(4, &["n1 has 0 MiB", "--any-node"]);
    assert!(cluster.run("vm why late").success().out.contains("n1 has 0 MiB"));
    cluster.run("vm start late --any-node --wait").success();
    assert_ne!(cluster.json("vm show late")["node"], "n1");
}

#[test]
fn vm_starts_apart_from_a_partner_that_has_come_to_its_home() {
    let cluster = TestCluster::new(3);
    cluster.run(&format!("{} --no-start", create("db2", "n1"))).success();
    cluster.run(&format!("{} --wait", create("db1", "n1"))).success();
    cluster.run("vm place db2 --apart-from db1").success();
    cluster.run("vm start db2 --wait").success();
    assert_ne!(cluster.json("vm show db2")["node"], "n1");
}

#[test]
fn bulk_growth_does_not_count_twice_on_the_room_for_a_restart() {
    let cluster = with_small_hosts();
    for name in ["a", "b"] {
        let rules = "--protect restart --tag grow --only-on n3";
        let node = if name == "a" { "n1" } else { "n2" };
        cluster.run(&format!("{} {rules} --only-on {node} --wait", create(name, node))).success();
    }
    cluster.run(&format!("{} --tag grow --wait", create("c", "n3"))).success();
    cluster.run("vm set --tag grow --memory 192M");
    assert_eq!(cluster.json("cluster status")["cannot_restart"], json!([]));
}

#[test]
fn creations_on_different_nodes_do_not_count_twice_on_the_room_for_a_restart() {
    let cluster = with_small_hosts();
    cluster.run(&format!("{} --wait", create("ballast", "n3"))).success();
    // n3 has room for the restart of one of them.
    let rules = "--protect restart --only-on n3";
    let codes = std::thread::scope(|scope| {
        let creations = [("a", "n1"), ("b", "n2")].map(|(name, via)| {
            let command = format!("{} {rules} --only-on n1", create(name, "n1"));
            let cluster = &cluster;
            scope.spawn(move || cluster.run_on(via, &command).code)
        });
        creations.map(|creation| creation.join().unwrap())
    });
    assert_eq!(codes.iter().filter(|code| **code == 0).count(), 1, "{codes:?}");
    assert_eq!(cluster.json("vm list").as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn restore_does_not_start_in_the_room_for_a_restart() {
    let cluster = with_room_for_one_restart();
    cluster.add_vault("");
    cluster.run(&format!("{} --only-on n2 --no-start", create("web", "n2"))).success();
    cluster.run("backup create web").success();
    cluster.run("vm delete web").success();

    cluster.run("backup restore web --start").failed(4, &["VM payroll would not survive", "--allow-unprotected"]);
    assert_eq!(cluster.names("vm list"), ["filler", "payroll"]);
    cluster.run("backup restore web --start --allow-unprotected").success();
    assert_eq!(cluster.json("cluster status")["cannot_restart"], json!(["payroll"]));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn rollback_into_one_pool_is_refused_if_the_vm_is_protected() {
    let cluster = with_web();
    cluster.add_vault("");
    cluster.run("vm stop web").success();
    cluster.run("backup create web").success();

    let rollback = "backup rollback web --yes --pool n1:fast";
    cluster.run(rollback).failed(2, &["only one node has"]);
    // The protection in the backup does not count.
    cluster.run("vm protect web none").success();
    cluster.run(rollback).success();
}

/// A VM that starts on n2, with a disk of 64 MiB from `image`.
fn import_request(image: &Value) -> ImportVm {
    let vm = json!({ "name": "web", "node": "n2", "memory_mib": 128, "start": true });
    serde_json::from_value(json!({ "vm": vm, "image": image })).unwrap()
}

#[test]
fn imported_vm_stays_stopped_if_its_room_is_taken_during_the_copy() {
    let cluster = with_payroll();
    cluster.add_pools("fast");
    let client = cluster.client("n1");
    let request = import_request(&json!({ "path": "web.raw", "streamed_bytes": 64 << 20 }));
    let job = cluster.block_on(client.import_vm(&request)).unwrap().id;

    cluster.run(&create("filler", "n2")).success();
    let (sender, content) = tokio::sync::mpsc::channel(1);
    let end_of_blank_disk = vec![2, 0, 0, 0, 0, 0, 0, 0, 0];
    sender.try_send(end_of_blank_disk.into()).unwrap();
    drop(sender);
    let _ = cluster.block_on(client.fill_transfer(job, content));

    let read_job = || cluster.block_on(client.transfer(&job.to_string())).unwrap();
    let error = wait_until("the job to end", read_job, |job| job.ended()).error.unwrap();
    assert_eq!(error.code, ErrorCode::ProtectionAtRisk, "{error:?}");
    assert!(error.message.starts_with("VM web was created, but not started"), "{error:?}");
    let web = cluster.json("vm show web");
    assert_eq!((&web["desired"], &web["disks"][0]["volume"]), (&json!("stopped"), &json!("web")));
}

#[test]
#[ignore = "slow: deploy/test --all"]
fn import_that_starts_over_keeps_its_override() {
    let mut cluster = with_room_for_one_restart();
    cluster.add_pools("fast");
    let image = cluster.dir().canonicalize().unwrap().join("image");
    std::fs::write(&image, vec![0x5a; 64 << 20]).unwrap();
    let request = import_request(&json!({ "path": image, "format": "raw" }));
    let refused = cluster.block_on(cluster.client("n3").import_vm(&request)).unwrap_err();
    assert_eq!(refused.code, ErrorCode::ProtectionAtRisk, "{refused:?}");

    cluster.block_on(cluster.client("n3").allow_unprotected(true).import_vm(&request)).unwrap();
    cluster.stop("n3");
    cluster.start("n3");
    cluster.wait_json("events", |events| events.to_string().contains("n3 restarts the creation of VM web"));
    cluster.wait_json("cluster status", |status| status["vms_running"] == 3);
}
