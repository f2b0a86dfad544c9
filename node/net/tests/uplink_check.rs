//! Uplink and firewall checks on typical bridge setups, in a network namespace.

use crate::fixture::*;
use pollux_net::{UplinkProblem, check_uplink};

fn uplink_problem() -> Option<UplinkProblem> {
    check_uplink(BRIDGE, &pollux_net::VlanConfig::default()).unwrap().problem
}

#[test]
fn bridge_needs_a_connected_uplink() {
    in_namespace(|| async {
        let guest = NicPortWithFakeQemu::start(G1).await;
        assert_eq!(uplink_problem(), Some(UplinkProblem::NoPort { bridge: BRIDGE.into() }));

        ip(&["link", "add", "uplink", "type", "veth", "peer", "name", "switch"]);
        ip(&["link", "set", "uplink", "master", BRIDGE, "up"]);
        assert_eq!(uplink_problem(), Some(UplinkProblem::NoLink { bridge: BRIDGE.into(), ports: "uplink".into() }));

        ip(&["link", "set", "switch", "up"]);
        wait_until("the link is there", || uplink_problem().is_none()).await;
        drop(guest);
    });
}

#[test]
fn port_of_a_container_is_no_uplink() {
    in_namespace(|| async {
        let connected = || pollux_net::connected_bridges().unwrap().get(BRIDGE).copied();
        let add_veth = |name: &str| {
            ip(&["link", "add", name, "master", BRIDGE, "up", "type", "veth", "peer", "name", &format!("{name}-in")]);
            ip(&["link", "set", &format!("{name}-in"), "up"]);
        };
        add_veth("veth1a2b");
        assert_eq!(connected(), None);
        add_veth("box");
        wait_until("the only other port counts", || connected() == Some(true)).await;

        ip(&["link", "add", "wire", "type", "veth", "peer", "name", "switch"]);
        ip(&["link", "add", "nic", "link", "wire", "master", BRIDGE, "up", "type", "macvlan"]);
        assert_eq!(connected(), Some(false));
        assert_eq!(uplink_problem(), Some(UplinkProblem::NoLink { bridge: BRIDGE.into(), ports: "nic".into() }));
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
