//! Uplink and firewall checks on typical bridge setups, in a network namespace.

use std::{path::Path, process::Command};

use crate::fixture::*;
use pollux_net::{UplinkProblem, check_uplink};

fn uplink_problem() -> Option<UplinkProblem> {
    check_uplink(BRIDGE, &pollux_net::VlanConfig::default()).unwrap().problem
}

/// Whether the bridge is connected; `None` if it has no uplink.
fn connected() -> Option<bool> {
    pollux_net::all_bridge_uplinks().unwrap()[BRIDGE].map(|uplink| uplink.connected)
}

#[test]
fn bridge_needs_a_connected_uplink() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start(G1).await;
        assert_eq!(uplink_problem(), Some(UplinkProblem::NoPort { bridge: BRIDGE.into() }));

        ip(&["link", "add", "switch", "up", "type", "bridge"]);
        ip(&["link", "add", "port", "master", "switch", "type", "veth", "peer", "name", "uplink"]);
        ip(&["link", "set", "uplink", "master", BRIDGE, "up"]);
        assert_eq!(uplink_problem(), Some(UplinkProblem::NoLink { bridge: BRIDGE.into(), ports: "uplink".into() }));

        ip(&["link", "set", "port", "up"]);
        wait_until("the link is there", || uplink_problem().is_none()).await;
        assert_eq!(connected(), Some(true));
        drop(guest);
    });
}

#[test]
fn port_of_a_container_is_no_uplink() {
    in_namespace(|| async {
        for name in ["veth1a2b", "vb-box"] {
            ip(&["link", "add", name, "master", BRIDGE, "up", "type", "veth", "peer", "name", &format!("{name}-in")]);
            ip(&["link", "set", &format!("{name}-in"), "up"]);
        }
        assert_eq!(connected(), None);
        assert_eq!(uplink_problem(), Some(UplinkProblem::NoPort { bridge: BRIDGE.into() }));

        let _other_guest = BridgePeer::join();
        assert_eq!(connected(), None, "nor is a TAP, which ends with its guest");

        ip(&["link", "add", "wire", "type", "veth", "peer", "name", "switch"]);
        ip(&["link", "add", "nic", "link", "wire", "master", BRIDGE, "up", "type", "macvlan"]);
        assert_eq!(connected(), Some(false));
        assert_eq!(uplink_problem(), Some(UplinkProblem::NoLink { bridge: BRIDGE.into(), ports: "nic".into() }));
    });
}

/// Not every kernel has bonds and VLANs, so this runs on Debian's, in QEMU.
#[test]
#[ignore = "slow: deploy/test --all"]
fn bonds_are_uplinks_on_debians_kernel() {
    // The guest runs this very test, and is the only place where the program has this name.
    let program = std::env::current_exe().unwrap();
    if program == Path::new("/bin/program") {
        in_namespace(|| bond_is_connected_while_any_member_is("active-backup"));
        in_namespace(|| bond_is_connected_while_any_member_is("balance-xor"));
        in_namespace(address_on_a_vlan_interface_belongs_to_that_vlan);
        return in_namespace(bond_without_link_monitoring_is_judged_by_its_members);
    }
    let mut guest = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/guest/run"));
    let ran = guest.arg(program).args(["bonds_are_uplinks", "--ignored", "--nocapture"]).output().unwrap();
    let output = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
    assert!(ran.status.success() && output.contains("1 passed"), "{output}");
}

/// Gives the bridge a bond of two NICs. Their cables end in `port0` and `port1`.
async fn add_bond(options: &[&str]) {
    ip(&[&["link", "add", "bond0", "type", "bond"], options].concat());
    for (nic, port) in [("nic0", "port0"), ("nic1", "port1")] {
        ip(&["link", "add", nic, "type", "veth", "peer", "name", port]);
        ip(&["link", "set", port, "up"]);
        ip(&["link", "set", nic, "master", "bond0"]);
    }
    ip(&["link", "set", "bond0", "master", BRIDGE, "up"]);
    wait_until("the bond has carrier", || connected() == Some(true)).await;
}

async fn bond_is_connected_while_any_member_is(mode: &str) {
    add_bond(&["mode", mode, "miimon", "100"]).await;

    ip(&["link", "set", "port0", "down"]);
    let bond_sees_it =
        || std::fs::read_to_string("/proc/thread-self/net/bonding/bond0").unwrap().contains("Status: down");
    wait_until("the bond has noticed", bond_sees_it).await;
    assert_eq!(connected(), Some(true));

    ip(&["link", "set", "port1", "down"]);
    wait_until("the uplink is lost", || connected() == Some(false)).await;
    ip(&["link", "set", "port0", "up"]);
    wait_until("the uplink is back", || connected() == Some(true)).await;
}

async fn bond_without_link_monitoring_is_judged_by_its_members() {
    add_bond(&["mode", "active-backup", "miimon", "0"]).await;
    ip(&["link", "set", "port0", "down"]);
    ip(&["link", "set", "port1", "down"]);
    wait_until("the uplink is lost", || connected() == Some(false)).await;
}

async fn address_on_a_vlan_interface_belongs_to_that_vlan() {
    ip(&["link", "add", "link", BRIDGE, "name", "management", "type", "vlan", "id", "20"]);
    ip(&["address", "add", "192.0.2.2/24", "dev", "management"]);
    assert_eq!(pollux_net::bridge_addresses().unwrap(), [(BRIDGE.to_owned(), Some(20), [192, 0, 2, 2].into())]);
}

#[test]
fn gateways_and_fixed_addresses_on_a_bridge_are_found() {
    in_namespace(|| async {
        let _port = BridgePeer::join();
        assert_eq!(pollux_net::bridge_addresses().unwrap(), []);
        ip(&["address", "add", "192.0.2.2/24", "dev", BRIDGE]);
        ip(&["address", "add", "192.0.2.3/24", "dev", BRIDGE, "valid_lft", "600", "preferred_lft", "600"]);
        ip(&["route", "add", "default", "via", "192.0.2.1"]);

        let untagged = |last| (BRIDGE.to_owned(), None, [192, 0, 2, last].into());
        assert_eq!(pollux_net::bridge_addresses().unwrap(), [untagged(1), untagged(2)]);
    });
}

#[test]
fn standard_nic_leaves_a_jumbo_bridge_its_mtu() {
    in_namespace(|| async {
        ip(&["link", "add", "uplink", "mtu", "9000", "master", BRIDGE, "up", "type", "veth", "peer", "name", "switch"]);
        let mtu = || pollux_net::bridge_mtu(BRIDGE).unwrap().unwrap().mtu;
        assert_eq!(mtu(), 9_000);

        let _guest = NicPortWithFakeQemu::start(G1).await;
        assert_eq!(mtu(), 9_000);
    });
}

#[test]
fn a_forward_policy_of_drop_is_found_unless_a_rule_accepts_the_bridge() {
    const SWITCH: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
    in_namespace(|| async {
        let blocks = async || pollux_net::firewall_blocks(BRIDGE).await.unwrap();
        let before = interfaces();
        assert!(!blocks().await);

        nft("add table ip filter; add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }");
        // Loading br_netfilter would affect the whole host. Without it, the policy does no harm.
        let has_br_netfilter = std::fs::write(SWITCH, "0").is_ok();
        assert!(!blocks().await);
        if has_br_netfilter {
            std::fs::write(SWITCH, "1").unwrap();
            assert!(blocks().await);
        }

        nft("add rule ip filter FORWARD iifname br0 oifname br0 accept");
        assert!(!blocks().await);
        assert_eq!(interfaces(), before);
    });
}
