//! TAP creation and its errors. Needs root: each test creates a network namespace.

use std::time::Duration;

use crate::fixture::*;
use pollux_net::{BridgeMtu, Tap, TapCreateError, bridge_mtu, bridges};

#[test]
fn tap_exists_until_dropped() {
    in_namespace(|| async {
        let tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        assert!(has_interface("px1n0"));

        drop(tap);

        assert!(!has_interface("px1n0"));
        Tap::open("px1n0", BRIDGE, MTU).expect("the name is free again");
    });
}

#[test]
fn missing_bridge_error_gives_advice() {
    in_namespace(|| async {
        let error = Tap::open("px1n0", "lan0", MTU).unwrap_err();

        assert!(matches!(error, TapCreateError::NoBridge { .. }));
        let text = error.to_string();
        for part in ["'lan0'", "ip link add lan0 type bridge", "available: br0"] {
            assert!(text.contains(part), "{part:?} is missing in: {text}");
        }
        assert!(!has_interface("px1n0"));
    });
}

#[test]
fn non_bridge_interface_is_rejected() {
    in_namespace(|| async {
        let error = Tap::open("px1n0", "lo", MTU).unwrap_err();

        assert!(matches!(error, TapCreateError::NotABridge { .. }), "refused otherwise: {error}");
    });
}

#[test]
fn a_name_in_use_is_not_shared() {
    in_namespace(|| async {
        let _first = Tap::open("px1n0", BRIDGE, MTU).unwrap();

        assert!(matches!(Tap::open("px1n0", BRIDGE, MTU), Err(TapCreateError::Busy { .. })));

        // Nor is a persistent TAP.
        ip(&["tuntap", "add", "px2n0", "mode", "tap"]);
        assert!(matches!(Tap::open("px2n0", BRIDGE, MTU), Err(TapCreateError::Busy { .. })));
    });
}

#[test]
fn invalid_name_or_mtu_leaks_nothing() {
    in_namespace(|| async {
        for name in ["", "sixteen-bytes-ab", "a/b", "a b", "px%d"] {
            assert!(matches!(Tap::open(name, BRIDGE, MTU), Err(TapCreateError::BadName { .. })), "{name:?} was taken");
        }

        assert!(matches!(Tap::open("px1n0", BRIDGE, 10_000_000), Err(TapCreateError::MtuTooSmall { .. })));
        assert!(matches!(Tap::open("px1n0", BRIDGE, 40), Err(TapCreateError::BadMtu { .. })));
        assert!(!has_interface("px1n0"));
    });
}

#[test]
fn new_tap_keeps_bridge_address_unchanged() {
    in_namespace(|| async {
        ip(&["link", "add", "uplink", "address", "02:00:00:00:00:01", "type", "veth", "peer", "name", "far"]);
        ip(&["link", "set", "uplink", "master", BRIDGE, "up"]);
        let address = || ip(&["-br", "link", "show", BRIDGE]).split_whitespace().nth(2).map(str::to_owned);
        let before = address();

        let _tap = Tap::open("px1n0", BRIDGE, MTU).unwrap();

        assert_eq!(address(), before);
    });
}

#[test]
fn the_bridges_listed_are_those_of_this_namespace() {
    in_namespace(|| async {
        ip(&["link", "add", "another", "type", "bridge"]);
        ip(&["link", "add", "no-bridge", "type", "veth", "peer", "name", "far"]);

        assert_eq!(bridges().unwrap(), ["another", "br0"]);
    });
}

#[test]
fn bridge_mtu_is_smallest_uplink_mtu() {
    in_namespace(|| async {
        let by = |by: &str, mtu| Some(BridgeMtu { mtu, limited_by: by.to_owned() });
        assert_eq!(bridge_mtu("lan0").unwrap(), None);
        assert_eq!(bridge_mtu(BRIDGE).unwrap(), by(BRIDGE, 1500));
        ip(&["link", "add", "uplink", "mtu", "9000", "type", "veth", "peer", "name", "far"]);
        ip(&["link", "set", "uplink", "master", BRIDGE, "up"]);
        assert_eq!(bridge_mtu(BRIDGE).unwrap().unwrap().mtu, 9000, "an unset MTU follows the ports");

        let _guest = Tap::open("px1n0", BRIDGE, MTU).unwrap();
        ip(&["link", "add", "veth1a", "mtu", "1450", "type", "veth", "peer", "name", "inside"]);
        ip(&["link", "set", "veth1a", "master", BRIDGE]);
        assert_eq!(bridge_mtu(BRIDGE).unwrap().unwrap().mtu, 9000, "neither a guest nor a container limits another");

        ip(&["link", "set", "uplink", "mtu", "4000"]);
        assert_eq!(bridge_mtu(BRIDGE).unwrap(), by("uplink", 4000));
        let error = Tap::open("px2n0", BRIDGE, 9000).unwrap_err();
        assert!(
            matches!(error, TapCreateError::MtuTooSmall { carried: 4000, mtu: 9000, .. }),
            "refused otherwise: {error}"
        );
        assert!(error.to_string().contains("ip link set uplink mtu 9000"), "{error}");
        assert!(!has_interface("px2n0"));
        Tap::open("px2n0", BRIDGE, 4000).expect("that much it carries");
    });
}

/// VMs with the default MTU have always run on bridges with a smaller one, and still must.
#[test]
fn default_mtu_is_not_checked() {
    in_namespace(|| async {
        ip(&["link", "set", BRIDGE, "mtu", "1400"]);

        Tap::open("px1n0", BRIDGE, MTU).expect("as ever");
        assert!(matches!(Tap::open("px2n0", BRIDGE, 1450), Err(TapCreateError::MtuTooSmall { .. })));
    });
}

#[test]
fn host_sends_nothing_to_the_guest() {
    in_namespace(|| async {
        let peer = BridgePeer::join();
        let guest = NicPortWithFakeQemu::start_open().await;

        // The kernel's own IPv6 traffic would come within its first second on an interface.
        tokio::time::sleep(Duration::from_millis(1200)).await;
        peer.send(1, 60).await;

        assert_eq!(number(&guest.recv().await), Some(1), "something came before the world's first frame");
    });
}
