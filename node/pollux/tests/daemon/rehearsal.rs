//! The status says "healthy" only of protected VMs that would survive the loss of a host.

use pollux_api::Blocker;
use serde_json::{Value, json};

use crate::harness::{TestCluster, wait_until};

/// Three hosts with pools. The protected VM `web` runs on n1, and has its volume there and on n2.
fn with_protected_vm() -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.add_pools("fast");
    cluster.run("volume create data --size 1M --pool n1:fast --pool n2:fast").success();
    cluster.run("vm create web --volume data --node n1 --protect restart --wait").success();
    cluster.wait_healthy();
    cluster
}

/// The first of these problems with this code.
fn problem<'a>(problems: &'a Value, code: &str) -> Option<&'a Value> {
    problems.as_array()?.iter().find(|problem| problem["code"] == code)
}

#[test]
fn status_notices_what_a_restart_would_lack() {
    let cluster = with_protected_vm();
    let lose_bridge = |node: &str| {
        let blockers = vec![Blocker::new("network", "it has no bridge br0")];
        cluster.set_fakes(|fakes| fakes.blockers.insert(node.to_owned(), blockers));
    };
    lose_bridge("n2");
    cluster.wait_healthy();

    lose_bridge("n3");
    let status = cluster.json("cluster status");
    assert_eq!((&status["healthy"], &status["cannot_restart"]), (&json!(false), &json!(["web"])), "{status}");
    cluster.wait_json("vm why web", |why| {
        problem(&why["troubles"], "no_restart_target").is_some_and(|found| found["what"].to_string().contains("br0"))
    });
    cluster.wait_json("vm show web", |vm| vm["at_risk"] == true);
    for vm in [&cluster.json("vm why web")["vm"], &cluster.json("vm show web"), &cluster.json("vm list")[0]] {
        assert_eq!((&vm["at_risk"], &vm["fails_rehearsal"]), (&json!(true), &json!(true)), "{vm}");
    }
    for command in ["vm list", "vm show web", "vm protect web restart"] {
        let text = cluster.run(command).success().out;
        assert!(text.contains("NOT NOW"), "{command}: {text}");
    }
    assert!(cluster.run("top --once").success().out.contains("its restart is at risk"));
    // Only the leader asks the hosts, and only the first daemon of a process exports metrics.
    cluster.elect("n1");
    let metrics = || cluster.scrape("GET /metrics");
    wait_until("the VM to count as at risk", metrics, |metrics| metrics.contains("\npollux_vms_at_risk 1\n"));

    cluster.set_fakes(|fakes| fakes.blockers.clear());
    cluster.wait_healthy();
}

#[test]
fn vm_that_stays_down_with_its_host_is_not_called_protected() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --protect restart --wait").success();
    cluster.wait_healthy();
    cluster.run("cluster pause-healing 1h").success();
    cluster.kill("n2");
    cluster.wait_down("n2");

    let status = cluster.json("cluster status");
    assert_eq!(status["cannot_restart"], json!(["web"]), "{status}");
    let text = cluster.run("vm show web").success().out;
    assert!(text.contains("NOT NOW"), "{text}");
}

#[test]
fn paused_healing_shows_on_the_vm_and_its_rack() {
    let cluster = with_protected_vm();
    for node in ["n1", "n2", "n3"] {
        cluster.run(&format!("node set {node} --rack rack-{node}")).success();
    }
    cluster.run("cluster pause-healing 1h").success();

    let why = cluster.json("vm why web");
    let found = problem(&why["troubles"], "no_restart_target").unwrap_or_else(|| panic!("{why}"));
    assert!(found["todo"].to_string().contains("pollux cluster resume-healing"), "{found}");
    let racks = cluster.json("cluster status")["racks"].to_string();
    assert!(racks.contains("automatic restarts are suspended"), "{racks}");
}

#[test]
fn remedy_for_a_disk_on_one_other_host_makes_the_cluster_healthy() {
    let cluster = with_protected_vm();
    cluster.run("volume replica remove data n1:fast --allow-unprotected").success();

    let status = cluster.json("cluster status");
    let found = problem(&status["problems"], "no_restart_target").unwrap_or_else(|| panic!("{status}"));
    assert_eq!(found["subjects"]["nodes"], json!(["n2"]), "{status}");

    let (_, command) = found["todo"].as_str().unwrap().split_once("`pollux ").unwrap();
    // A fake guest opens no disks, so the new replica is filled only while the VM is stopped.
    cluster.run("vm stop web").success();
    cluster.run(command.trim_end_matches('`')).success();
    cluster.wait_healthy();
    cluster.run("vm start web --node n1 --wait").success();
    cluster.wait_healthy();
}

#[test]
fn limited_user_sees_that_their_vm_is_down_with_a_host_that_others_share() {
    let mut cluster = TestCluster::new(3);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n2 --tag shop --wait").success();
    cluster.run("vm create payroll --kernel /boot/vmlinuz --node n2 --tag hr --wait").success();
    let ann = cluster.add_user("ann", "viewer --tag shop");
    cluster.kill("n2");
    cluster.wait_down("n2");

    let status: Value = ann.run("cluster status -o json").success().json();
    let found = problem(&status["problems"], "node_down").unwrap_or_else(|| panic!("{status}"));
    assert_eq!((&found["subjects"]["vms"], &status["vms_running"]), (&json!(["web"]), &json!(0)), "{status}");
    assert!(!status.to_string().contains("payroll"), "{status}");
}

#[test]
fn vm_with_both_replicas_in_one_rack_is_a_problem_where_the_cluster_would_survive() {
    let cluster = TestCluster::new(6);
    cluster.add_pools("fast");
    for (node, rack) in [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c"), (6, "c")] {
        cluster.run(&format!("node set n{node} --rack {rack}")).success();
    }
    cluster.run("volume create data --size 1M --pool n1:fast --pool n2:fast").success();
    cluster.run("vm create web --volume data --node n1 --protect restart --wait").success();
    cluster.wait_json("cluster status", |status| {
        let problems = status["problems"].to_string();
        problems.contains("if rack a is lost, VM web cannot run") && problems.contains("pollux volume move data")
    });

    // A fake guest copies no disks.
    cluster.run("vm stop web").success();
    cluster.run("volume move data --from n2:fast --to n3:fast").success();
    cluster.run("vm start web --wait").success();
    cluster.wait_healthy();
}
