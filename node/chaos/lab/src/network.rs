//! A lab's network namespaces and the veth pairs between them.

use std::{collections::BTreeSet, net::Ipv4Addr, path::Path};

use crate::{
    error::LabError,
    external_programs::{ip, nft},
    partition::{LabPort, LinkCut},
    resource_names::{self, CLIENT_ADDRESS, CLIENTS, LabName, NAMESPACES_DIR, SWITCH},
};

/// A node's interface on the cluster network.
const CLUSTER: &str = "cluster0";
/// Its interface on the second link, if any.
const STORAGE: &str = "storage0";
/// The interface on the guest and client network, in a node or the client namespace.
const LAN: &str = "lan0";
/// The bridge that the guests of a node are attached to.
const BRIDGE: &str = "br0";
/// MTU of the guest and client network, so that jumbo frames can be tested. Guests use the Ethernet default unless
/// configured.
const LAN_MTU: &str = "9000";
/// The switches.
const STORAGE_SWITCH: &str = "storage";
const CLUSTER_SWITCH: &str = "cluster";
const LAN_SWITCH: &str = "lan";

/// Creates the whole network.
pub(crate) fn create(lab: &LabName, nodes: u8, has_second_link: bool) -> Result<(), LabError> {
    let switch = add_namespace(lab, SWITCH)?;
    add_bridge(&switch, CLUSTER_SWITCH)?;
    add_bridge(&switch, LAN_SWITCH)?;
    if has_second_link {
        add_bridge(&switch, STORAGE_SWITCH)?;
    }

    let clients = add_namespace(lab, CLIENTS)?;
    add_veth(&clients, LAN, &switch, "clients", LAN_SWITCH)?;
    set_jumbo_mtu([(&*switch, LAN_SWITCH), (&switch, "clients"), (&clients, LAN)])?;
    ip(&["-n", &clients, "address", "add", &format!("{CLIENT_ADDRESS}/24"), "dev", LAN])?;

    (1..=nodes).try_for_each(|number| add_node(lab, number, has_second_link))
}

/// Creates the namespace of a node, and connects it to the switches.
pub(crate) fn add_node(lab: &LabName, number: u8, has_second_link: bool) -> Result<(), LabError> {
    let switch = lab.namespace(SWITCH);
    let node = add_namespace(lab, &resource_names::node(number))?;
    add_veth(&node, CLUSTER, &switch, &format!("cluster-n{number}"), CLUSTER_SWITCH)?;
    let address = format!("{}/24", resource_names::address(number).ip());
    ip(&["-n", &node, "address", "add", &address, "dev", CLUSTER])?;

    add_bridge(&node, BRIDGE)?;
    add_veth(&node, LAN, &switch, &format!("lan-n{number}"), LAN_SWITCH)?;
    ip(&["-n", &node, "link", "set", LAN, "master", BRIDGE])?;
    set_jumbo_mtu([(&*node, BRIDGE), (&node, LAN), (&switch, &format!("lan-n{number}"))])?;

    if has_second_link {
        add_veth(&node, STORAGE, &switch, &format!("storage-n{number}"), STORAGE_SWITCH)?;
        let address = format!("{}/24", resource_names::second_address(number).ip());
        ip(&["-n", &node, "address", "add", &address, "dev", STORAGE])?;
    }
    Ok(())
}

/// Creates the namespace of a storage server, on the cluster network.
pub(crate) fn add_server(lab: &LabName, name: &str, address: Ipv4Addr) -> Result<(), LabError> {
    let server = add_namespace(lab, name)?;
    add_veth(&server, CLUSTER, &lab.namespace(SWITCH), &format!("cluster-{name}"), CLUSTER_SWITCH)?;
    ip(&["-n", &server, "address", "add", &format!("{address}/24"), "dev", CLUSTER]).map(drop)
}

/// Connects or disconnects a port of a node. An uplink loses its carrier. A link between nodes fails silently, like a
/// broken switch, which is harder to detect.
pub(crate) fn set_plugged(lab: &LabName, number: u8, port: LabPort, plugged: bool) -> Result<(), LabError> {
    let (switch, change): (_, &[&str]) = match (port, plugged) {
        (LabPort::Uplink, true) => (LAN_SWITCH, &["up"]),
        (LabPort::Uplink, false) => (LAN_SWITCH, &["down"]),
        (LabPort::Link0, true) => (CLUSTER_SWITCH, &["master", CLUSTER_SWITCH]),
        (LabPort::Link0, false) => (CLUSTER_SWITCH, &["nomaster"]),
        (LabPort::Link1, true) => (STORAGE_SWITCH, &["master", STORAGE_SWITCH]),
        (LabPort::Link1, false) => (STORAGE_SWITCH, &["nomaster"]),
    };
    ip(&[&["-n", &lab.namespace(SWITCH), "link", "set", &format!("{switch}-n{number}")], change].concat()).map(drop)
}

/// The existing namespaces of `lab`.
pub(crate) fn namespaces(lab: &LabName) -> Vec<String> {
    let prefix = lab.namespace_prefix();
    resource_names::file_names(NAMESPACES_DIR).into_iter().filter(|name| name.starts_with(&prefix)).collect()
}

/// Deletes all namespaces of `lab`. Once they have no processes, they vanish with their interfaces.
pub(crate) fn remove(lab: &LabName) -> Result<(), LabError> {
    for namespace in namespaces(lab) {
        let removed = ip(&["netns", "delete", &namespace]);
        // A failure does not matter if the namespace is gone all the same.
        if removed.is_err() && Path::new(NAMESPACES_DIR).join(&namespace).exists() {
            return removed.map(drop);
        }
    }
    Ok(())
}

/// Atomically replaces the drop rules of node `number` with those from `cuts`.
pub(crate) fn apply_cuts(lab: &LabName, number: u8, cuts: &BTreeSet<LinkCut>) -> Result<(), LabError> {
    let inbound = cuts.iter().filter(|cut| cut.to == number);
    let cut_off: Vec<String> = inbound
        .flat_map(|cut| [resource_names::address(cut.from), resource_names::second_address(cut.from)])
        .map(|address| address.ip().to_string())
        .collect();
    // Drop silently on arrival, like a cut cable. Declaring the table first lets the delete succeed even if it did not
    // exist.
    let mut script = "table inet pollux_lab\ndelete table inet pollux_lab\n".to_owned();
    if !cut_off.is_empty() {
        let refused = cut_off.join(", ");
        script += &format!(
            "table inet pollux_lab {{\n\
             chain cut {{\n\
             type filter hook input priority -10; policy accept;\n\
             iifname {{ \"{CLUSTER}\", \"{STORAGE}\" }} ip saddr {{ {refused} }} counter drop;\n\
             }}\n\
             }}\n"
        );
    }
    nft(&lab.namespace(&resource_names::node(number)), &script)
}

fn add_namespace(lab: &LabName, host: &str) -> Result<String, LabError> {
    let namespace = lab.namespace(host);
    ip(&["netns", "add", &namespace])?;
    ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
    Ok(namespace)
}

/// Adds a bridge that forwards immediately and sends no traffic of its own.
fn add_bridge(namespace: &str, bridge: &str) -> Result<(), LabError> {
    let plain = ["forward_delay", "0", "stp_state", "0", "mcast_snooping", "0"];
    ip(&[&["-n", namespace, "link", "add", bridge, "type", "bridge"], &plain[..]].concat())?;
    up_without_ipv6(namespace, bridge)
}

/// Adds a veth pair from `end` in `namespace` to `port` of `bridge` in `switch`. Neither end is ever in the host's
/// namespace.
fn add_veth(namespace: &str, end: &str, switch: &str, port: &str, bridge: &str) -> Result<(), LabError> {
    ip(&["-n", namespace, "link", "add", end, "type", "veth", "peer", "name", port, "netns", switch])?;
    ip(&["-n", switch, "link", "set", port, "master", bridge])?;
    up_without_ipv6(switch, port)?;
    up_without_ipv6(namespace, end)
}

/// Enables jumbo frames on these interfaces. Bridges must precede their ports: an MTU already inherited from a port
/// does not count as explicit, and the bridge would adopt that of the next guest NIC.
fn set_jumbo_mtu<const N: usize>(interfaces: [(&str, &str); N]) -> Result<(), LabError> {
    interfaces.iter().try_for_each(|(namespace, interface)| {
        ip(&["-n", namespace, "link", "set", interface, "mtu", LAN_MTU]).map(drop)
    })
}

/// Brings an interface up without an IPv6 address and its traffic. The order matters: the address is generated on
/// link-up.
fn up_without_ipv6(namespace: &str, interface: &str) -> Result<(), LabError> {
    ip(&["-n", namespace, "link", "set", interface, "addrgenmode", "none"])?;
    ip(&["-n", namespace, "link", "set", interface, "up"]).map(drop)
}
