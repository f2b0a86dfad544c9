//! Cards with VLANs, on the lab's bridges, which do not filter. `node/net/tests/vlans.rs` has those that do.

use std::net::Ipv4Addr;

use pollux_system_tests::{World, cli::exit};
use serde_json::{Value, json};

#[test]
fn a_card_with_vlans_is_refused_wherever_its_bridge_would_ignore_them() {
    const IGNORES: &[&str] = &["its bridge br0 does not filter VLANs"];
    let world = World::start(1);
    let pollux = |line: &str| world.pollux("n1", &line.split(' ').collect::<Vec<_>>());
    let guest = world.create("web", "n1", Ipv4Addr::new(10, 78, 0, 10), &[]);

    pollux("vm create db --kernel /vmlinuz --nic br0,vlan=20").refused(exit::CONFLICT, IGNORES);
    let _: Value = pollux("vm create db --kernel /vmlinuz --nic br0,vlan=5,trunk=40,10-30 --no-start").json();
    pollux("vm start db").refused(exit::CONFLICT, IGNORES);
    pollux("vm set db --nic br0,vlan=20,trunk=10-30").refused(exit::USAGE, &["VLAN 20 is in the trunk"]);
    let db: Value = pollux("vm set db --mtu 1400").json();
    assert_eq!((&db["nics"][0]["vlan"], &db["nics"][0]["trunk"]), (&json!(5), &json!("10-30,40")));
    let file: Value = pollux("vm export db").json();
    assert_eq!((&file["nic"][0]["vlan"], &file["nic"][0]["trunk"]), (&json!(5), &json!("10-30,40")));

    guest.boot();
    pollux("vm nic add web br0,trunk=10-30").refused(exit::CONFLICT, IGNORES);
    pollux("vm set web --nic br0,vlan=20").refused(exit::CONFLICT, IGNORES);
    world.has("n1", 1).unwrap();
}
