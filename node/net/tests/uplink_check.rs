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
