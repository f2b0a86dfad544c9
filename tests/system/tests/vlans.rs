//! NICs with VLANs on the lab's non-filtering bridges. `node/net/tests/vlans.rs` covers filtering ones.

use pollux_system_tests::{ADDRESS, TestCluster, exit};
use serde_json::{Value, json};

#[test]
#[ignore = "slow: deploy/test --all"]
fn vlan_nic_is_refused_on_non_filtering_bridge() {
    const IGNORES: &[&str] = &["its bridge br0 does not filter VLANs"];
    let cluster = TestCluster::start(1);
    let pollux = |line: &str| cluster.run("n1", line);
    let guest = cluster.create_vm("web", "n1", ADDRESS, &[]);

    pollux("vm create db --kernel /vmlinuz --nic br0,vlan=20").assert_refused(exit::CONFLICT, IGNORES);
    let _: Value = pollux("vm create db --kernel /vmlinuz --nic br0,vlan=5,trunk=40,10-30 --no-start").json();
    pollux("vm start db").assert_refused(exit::CONFLICT, IGNORES);
    pollux("vm set db --nic br0,vlan=20,trunk=10-30").assert_refused(exit::USAGE, &["VLAN 20 is also in the trunk"]);
    let db: Value = pollux("vm set db --mtu 1400").json();
    assert_eq!((&db["nics"][0]["vlan"], &db["nics"][0]["trunk"]), (&json!(5), &json!("10-30,40")));
    let file: Value = pollux("vm export db").json();
    assert_eq!((&file["nic"][0]["vlan"], &file["nic"][0]["trunk"]), (&json!(5), &json!("10-30,40")));

    guest.boot_id();
    pollux("vm nic add web br0,trunk=10-30").assert_refused(exit::CONFLICT, IGNORES);
    pollux("vm set web --nic br0,vlan=20").assert_refused(exit::CONFLICT, IGNORES);
    cluster.check_vm_count("n1", 1).unwrap();
}
