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
