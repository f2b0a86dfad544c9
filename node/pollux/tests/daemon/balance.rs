//! Balancing, on request and automatically.

use crate::harness::TestCluster;

#[test]
fn balancing_restores_affinity_rules_to_the_end() {
    let cluster = TestCluster::new(2);
    let names = ["a", "b", "c", "d"];
    let confine_to = |node: &str| names.map(|vm| cluster.run(&format!("vm place {vm} --only-on {node}")).success());
    let are_on = |vms: &serde_json::Value, node: &str| vms.as_array().unwrap().iter().all(|vm| vm["node"] == node);
    for name in names {
        cluster.run(&format!("vm create {name} --kernel /boot/vmlinuz --memory 64 --node n1 --wait")).success();
    }

    confine_to("n2");
    cluster.run("cluster set --balance auto").success();
    cluster.wait_json("vm list", |vms| are_on(vms, "n2"));
    let ended =
        |all: &serde_json::Value| all.as_array().unwrap().iter().all(|operation| operation["result"] == "succeeded");
    cluster.wait_json("op list", ended);
    assert!(cluster.run("vm why d").success().out.contains("automatic, because"));

    confine_to("n1");
    assert_eq!(cluster.json("cluster balance --wait")["moves"].as_array().unwrap().len(), names.len());
    assert!(are_on(&cluster.json("vm list"), "n1"));
    assert!(cluster.fake_state().boots.values().all(|boots| *boots == 1));
}
