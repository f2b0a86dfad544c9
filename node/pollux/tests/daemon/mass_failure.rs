//! Several hosts become unresponsive at once, which may be a network failure.

use crate::harness::{TestCluster, wait_for};

#[test]
fn mass_failure_blocks_restarts_until_operator_confirms() {
    let mut cluster = TestCluster::new(5);
    wait_for("all to vote, so that two may be lost", || {
        let status = cluster.json("cluster status");
        if status["may_lose"] == 2 { Ok(()) } else { Err(status.to_string()) }
    });
    cluster.run("vm create web --kernel /boot/vmlinuz --node n4 --wait").success();
    // This waits until the host has confirmed its lease.
    cluster.run("vm protect web restart").success();

    // The first node must count as down before the second does.
    cluster.kill("n5");
    cluster.wait_down("n5");
    cluster.kill("n4");
    wait_for("the cluster to ask for an operator", || {
        let status = cluster.json("cluster status");
        let reported = status["problems"].to_string().contains("2 of 5 nodes are unresponsive at the same time");
        if reported { Ok(()) } else { Err(status["problems"].to_string()) }
    });
    let web = cluster.json("vm show web");
    assert_eq!((&web["node"], &web["generation"]), (&"n4".into(), &1.into()), "{web}");
    assert_eq!(cluster.fake_state().boots["web"], 1);

    cluster.on("n2", &["cluster", "resume-healing", "--despite-storm", "10m"]).success();
    wait_for("the VM on another node", || {
        let web = cluster.json("vm show web");
        if web["node"] != "n4" && web["runtime"] == "running" { Ok(()) } else { Err(web.to_string()) }
    });
    assert_eq!(cluster.fake_state().boots["web"], 2, "its memory died with the host");
}
