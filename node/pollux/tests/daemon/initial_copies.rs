//! The limit on the initial copies for lockstep that one host sends at a time.

use crate::harness::TestCluster;

#[test]
fn fifth_initial_copy_of_a_host_waits_for_its_turn() {
    let cluster = TestCluster::new(3);
    cluster.set_fakes(|fakes| fakes.stall_copy = true);
    let create = |name: &str, node: &str| {
        let options = "--kernel /boot/vmlinuz --memory 128M --protect lockstep";
        cluster.run(&format!("vm create {name} --node {node} {options}")).success();
        cluster.wait_json(&format!("vm show {name}"), |vm| vm["runtime"] == "running");
    };
    let wait_for_secondary =
        |name: &str| cluster.wait_json(&format!("vm show {name}"), |vm| vm["secondary"].is_object());
    for name in ["first", "second", "third", "fourth"] {
        create(name, "n1");
        wait_for_secondary(name);
    }

    create("fifth", "n1");
    // The leader looks at VMs in the order of their creation, so it has passed over the fifth once this has a secondary.
    create("elsewhere", "n2");
    wait_for_secondary("elsewhere");
    assert!(cluster.json("vm show fifth")["secondary"].is_null());

    cluster.run("vm protect first none").success();
    wait_for_secondary("fifth");
    cluster.set_fakes(|fakes| fakes.stall_copy = false);
}
