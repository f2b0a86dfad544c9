//! Several hosts become unresponsive at once, which may be a network failure.

use crate::harness::TestCluster;

#[test]
fn mass_failure_blocks_restarts_until_operator_confirms() {
    let mut cluster = TestCluster::new(5);
    // All must vote, so that two may be lost.
    cluster.wait_json("cluster status", |status| status["may_lose"] == 2);
    cluster.run("vm create web --kernel /boot/vmlinuz --node n4 --wait").success();
    // This waits until the host has confirmed its lease.
    cluster.run("vm protect web restart").success();

    // The first node must count as down before the second does.
    cluster.kill("n5");
    cluster.wait_down("n5");
    cluster.kill("n4");
    let problem = "2 of 5 nodes are unresponsive at the same time";
    cluster.wait_json("cluster status", |status| status["problems"].to_string().contains(problem));
    let web = cluster.json("vm show web");
    assert_eq!((&web["node"], &web["generation"]), (&"n4".into(), &1.into()), "{web}");
    assert_eq!(cluster.fake_state().boots["web"], 1);

    cluster.run_on("n2", "cluster resume-healing --despite-storm 10m").success();
    cluster.wait_json("vm show web", |web| web["node"] != "n4" && web["runtime"] == "running");
    assert_eq!(cluster.fake_state().boots["web"], 2, "its memory died with the host");
}
