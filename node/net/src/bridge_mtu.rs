//! The bridges of this host, their free ports, and the size of the frames that each can carry.
//!
//! A bridge forwards a frame only if the outgoing port accepts its size; it silently drops a frame that is too large.
//! The bridge's own MTU limits the host's frames and, unless somebody has set it, is the smallest MTU of its ports. So
//! the smallest of all of them is the reliable limit.

use std::{collections::BTreeMap, io, iter};

use crate::netlink;

/// The kind of an interface that is a bridge, as the kernel calls it.
pub(crate) const BRIDGE: &str = "bridge";
/// The kind of an interface that is a TAP.
pub(crate) const TAP: &str = "tun";
/// Ethernet's own MTU, in bytes.
pub const MTU_DEFAULT: u32 = 1_500;
/// The number of ports that Linux allows on one bridge.
pub const BRIDGE_PORTS_MAX: usize = 1_023;

/// A bridge's effective MTU, and the interface that limits it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeMtu {
    /// Maximum size without the header, in bytes.
    pub mtu: u32,
    /// The interface with this limit: a port, or the bridge itself.
    pub limited_by: String,
}

/// The names of the bridges in the calling thread's network namespace, sorted.
///
/// # Errors
/// The kernel does not answer.
pub fn bridges() -> io::Result<Vec<String>> {
    Ok(free_bridge_ports()?.into_keys().collect())
}

/// The number of further ports that each bridge in the calling thread's network namespace can take, by its name.
///
/// # Errors
/// The kernel does not answer.
pub fn free_bridge_ports() -> io::Result<BTreeMap<String, usize>> {
    let links = netlink::links()?;
    let free_ports = |bridge: &netlink::NetInterfaceInfo| {
        let used = links.iter().filter(|link| link.master == Some(bridge.index)).count();
        (bridge.name.clone(), BRIDGE_PORTS_MAX.saturating_sub(used))
    };
    Ok(links.iter().filter(|link| link.is_bridge()).map(free_ports).collect())
}

/// The effective MTU of `bridge`; `None` if it is not in the calling thread's network namespace.
///
/// # Errors
/// If the kernel does not answer.
pub fn bridge_mtu(bridge: &str) -> io::Result<Option<BridgeMtu>> {
    let links = netlink::links()?;
    let Some(itself) = links.iter().find(|link| link.name == bridge && link.is_bridge()) else {
        return Ok(None);
    };
    // The MTU of a guest or a container concerns only that. Ports come first: a bridge without an explicit MTU follows
    // them.
    let is_port = |link: &&netlink::NetInterfaceInfo| {
        link.master == Some(itself.index) && link.kind.as_deref() != Some(TAP) && !link.is_named_like_a_container()
    };
    let smallest = links.iter().filter(is_port).chain(iter::once(itself)).min_by_key(|link| link.mtu);
    Ok(smallest.map(|link| BridgeMtu { mtu: link.mtu, limited_by: link.name.clone() }))
}
