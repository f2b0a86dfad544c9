//! Bridges as people have them, in a network namespace: what a guest's card on them has to expect.

use crate::world::*;
use pollux_net::{CutOff, outlook};

fn why() -> Option<CutOff> {
    outlook(BRIDGE, &pollux_net::Vlans::default()).unwrap().cut_off
}

#[test]
fn a_bridge_needs_a_port_with_a_link_that_is_no_guests() {
    in_a_namespace(|| async {
        let guest = Guest::start(pollux_wire::id::Generation(1));
        assert_eq!(why(), Some(CutOff::NoPort { bridge: BRIDGE.into() }));

        ip(&["link", "add", "uplink", "type", "veth", "peer", "name", "switch"]);
        ip(&["link", "set", "uplink", "master", BRIDGE, "up"]);
        assert_eq!(why(), Some(CutOff::NoLink { bridge: BRIDGE.into(), ports: "uplink".into() }));

        ip(&["link", "set", "switch", "up"]);
        until("the link is there", || why().is_none()).await;
        drop(guest);
    });
}

#[test]
fn a_forward_policy_of_drop_is_found_unless_a_rule_accepts_the_bridge() {
    const SWITCH: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
    in_a_namespace(|| async {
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
