//! Checks whether, and how soon, frames from a new bridge port would leave the host.
//!
//! Operators configure the bridges: one may have lost its uplink, filter VLANs, or block new ports for spanning tree. A
//! guest migrated there would lose its network without any error. So both hosts of a migration are checked, and any
//! loss is reported beforehand.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use crate::{
    netlink::{self, BridgeSettings, NetInterfaceInfo, PortVlans},
    tap,
    vlans::{VlanConfig, format_ranges},
};

/// The reason why frames of a guest do not leave its host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UplinkProblem {
    /// The bridge has guests only.
    #[error("its bridge {bridge} has no uplink")]
    NoPort { bridge: String },
    /// No port has a link.
    #[error("no uplink of its bridge {bridge} is connected ({ports})")]
    NoLink { bridge: String, ports: String },
    /// See [`crate::firewall_blocks`].
    #[error(
        "its firewall drops traffic on bridge {bridge} (br_netfilter and the FORWARD chain, as with Docker); allow it with \
         `iptables -I FORWARD -i {bridge} -o {bridge} -j ACCEPT`, or the same in nftables"
    )]
    Firewall { bridge: String },
    /// New ports are in no VLAN.
    #[error("its bridge {bridge} filters VLANs, and new ports are in none (`vlan_default_pvid 0`)")]
    NoVlan { bridge: String },
    /// No uplink carries the NIC's VLAN, or the default VLAN of new ports.
    #[error("its bridge {bridge} would put the NIC into VLAN {vlan}, which no uplink carries ({ports})")]
    Vlan { bridge: String, vlan: u16, ports: String },
}

/// Why a bridge cannot carry a NIC's VLANs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VlanProblem {
    /// It would pass all frames to all ports.
    #[error("its bridge {bridge} does not filter VLANs")]
    NoFiltering { bridge: String },
    /// No uplink carries some of them.
    #[error("no uplink of its bridge {bridge} ({ports}) carries VLAN {vlans}")]
    Uplink { bridge: String, vlans: String, ports: String },
}

/// The connectivity that a new bridge port would have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UplinkStatus {
    /// The reason why its frames do not leave the host, if so.
    pub problem: Option<UplinkProblem>,
    /// Time for which the bridge passes no frames of it, in milliseconds.
    pub forward_delay_ms: u64,
}

/// The connectivity of a new port of `bridge` in these VLANs; empty if there is no such bridge.
///
/// # Errors
/// If the kernel does not answer.
pub fn check_uplink(bridge: &str, vlans: &VlanConfig) -> io::Result<UplinkStatus> {
    let Some((settings, uplinks)) = bridge_uplinks(bridge)? else { return Ok(UplinkStatus::default()) };
    // With the spanning tree protocol, a new port waits for one forward delay to listen and for another to learn.
    let forward_delay_ms = if settings.stp { 2 * settings.forward_delay_ms } else { 0 };
    let members = if settings.vlan.is_some() { netlink::vlans()? } else { Vec::new() };
    Ok(UplinkStatus { problem: problem(bridge, settings, vlans, &uplinks, &members), forward_delay_ms })
}

/// Why `bridge`, as configured, cannot carry these VLANs. `None` if it can, or does not exist. A bridge without any
/// uplink is for guests only, and needs none.
///
/// # Errors
/// If the kernel does not answer.
pub fn check_vlans(bridge: &str, vlans: &VlanConfig) -> io::Result<Option<VlanProblem>> {
    if vlans.is_empty() {
        return Ok(None);
    }
    let Some((settings, uplinks)) = bridge_uplinks(bridge)? else { return Ok(None) };
    let bridge = bridge.to_owned();
    if settings.vlan.is_none() {
        return Ok(Some(VlanProblem::NoFiltering { bridge }));
    }

    let members = netlink::vlans()?;
    let missing = format_ranges(vlans.ids().filter(|vlan| !any_carries(&uplinks, &members, *vlan)));
    if uplinks.is_empty() || missing.is_empty() {
        return Ok(None);
    }
    Ok(Some(VlanProblem::Uplink { bridge, vlans: missing, ports: names(&uplinks) }))
}

/// A bridge's settings and uplinks.
fn bridge_uplinks(bridge: &str) -> io::Result<Option<(BridgeSettings, Vec<NetInterfaceInfo>)>> {
    let links = links_with_true_carrier()?;
    let Some(link) = links.iter().find(|link| link.name == bridge && link.is_bridge()) else { return Ok(None) };
    let Some(settings) = link.bridge else { return Ok(None) };

    let mut ports = uplinks(&links, link.index)?;
    if ports.is_empty() {
        // A VPN's TAP cannot be told from that of another hypervisor's guest, except by libvirt's names.
        let may_be_vpn = |port: &&NetInterfaceInfo| {
            port.kind.as_deref() == Some("tun") && !tap::is_guest_tap(port) && !port.name.starts_with("vnet")
        };
        ports = ports_of(&links, link.index).filter(may_be_vpn).collect();
    }
    Ok(Some((settings, ports.into_iter().cloned().collect())))
}

/// All interfaces. A bond without link monitoring keeps its carrier when all its cables are pulled, and so does a VLAN
/// on it, so the bond's members are asked instead.
fn links_with_true_carrier() -> io::Result<Vec<NetInterfaceInfo>> {
    let mut links = netlink::links()?;
    let bonds = links.iter().filter(|link| link.kind.as_deref() == Some("bond"));
    let dead: Vec<u32> =
        bonds.map(|bond| bond.index).filter(|bond| !ports_of(&links, *bond).any(|member| member.carrier)).collect();
    for link in &mut links {
        let parent = link.peer.filter(|_| link.kind.as_deref() == Some("vlan"));
        link.carrier &= !dead.contains(&parent.unwrap_or(link.index));
    }
    Ok(links)
}

/// The gateways that this host reaches through a bridge, and then its own fixed addresses there. Each comes with that
/// bridge, and with its VLAN if the host uses a VLAN interface on it.
///
/// # Errors
/// If the kernel does not answer.
pub fn bridge_addresses() -> io::Result<Vec<(String, Option<u16>, IpAddr)>> {
    let links = netlink::links()?;
    let link = |index| links.iter().find(|link| link.index == index);
    let on_bridge = |(index, address)| {
        let interface = link(index)?;
        let bridge = if interface.vlan.is_some() { link(interface.peer?)? } else { interface };
        bridge.is_bridge().then(|| (bridge.name.clone(), interface.vlan, address))
    };
    let gateways = BTreeSet::from_iter(netlink::gateways()?);
    Ok(gateways.into_iter().chain(netlink::fixed_addresses()?).filter_map(on_bridge).collect())
}

fn ports_of(links: &[NetInterfaceInfo], master: u32) -> impl Iterator<Item = &NetInterfaceInfo> {
    links.iter().filter(move |link| link.master == Some(master))
}

/// The ports of a bridge that lead out of the host: NICs, bonds, VLANs and tunnels. Without any, veths that lead to
/// another switch count, as when the host is itself a container.
fn uplinks(links: &[NetInterfaceInfo], bridge: u32) -> io::Result<Vec<&NetInterfaceInfo>> {
    let is_local = |port: &&NetInterfaceInfo| matches!(port.kind.as_deref(), Some("veth" | "netkit" | "tun"));
    let (local, mut uplinks): (Vec<_>, Vec<_>) = ports_of(links, bridge).partition(is_local);
    if uplinks.is_empty() {
        for port in local {
            if leads_to_switch(port)? {
                uplinks.push(port);
            }
        }
    }
    Ok(uplinks)
}

/// True for a veth whose other end is a port of a switch. A container's end is not: it is the container's NIC.
fn leads_to_switch(port: &NetInterfaceInfo) -> io::Result<bool> {
    if port.kind.as_deref() != Some("veth") || port.is_named_like_a_container() {
        return Ok(false);
    }
    match netlink::veth_peer(port) {
        Ok(peer) => Ok(peer.is_some_and(|peer| peer.master.is_some())),
        // Root may look into every container of its own, so that end is outside.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(true),
        Err(error) => Err(error),
    }
}

/// The uplinks of one bridge, taken together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BridgeUplink {
    /// True if the bridge is up, and one of them has carrier.
    pub connected: bool,
    /// Their largest MTU, in bytes.
    pub mtu: u32,
}

/// All bridges by name, each with its uplinks if it has any.
///
/// # Errors
/// If the kernel does not answer.
pub fn all_bridge_uplinks() -> io::Result<BTreeMap<String, Option<BridgeUplink>>> {
    let links = links_with_true_carrier()?;
    let mut bridges = BTreeMap::new();
    for bridge in links.iter().filter(|link| link.is_bridge()) {
        let ports = uplinks(&links, bridge.index)?;
        let connected = bridge.up && ports.iter().any(|port| port.up && port.carrier);
        let mtu = ports.iter().map(|port| port.mtu).max();
        bridges.insert(bridge.name.clone(), mtu.map(|mtu| BridgeUplink { connected, mtu }));
    }
    Ok(bridges)
}

fn names(ports: &[NetInterfaceInfo]) -> String {
    ports.iter().map(|port| port.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// True if one of the ports is in the VLAN.
fn any_carries(ports: &[NetInterfaceInfo], members: &[(u32, PortVlans)], vlan: u16) -> bool {
    ports.iter().any(|port| members.iter().any(|(index, vlans)| *index == port.index && vlans.contains(vlan)))
}

/// Why a new port of `bridge` would be cut off. `members` has the VLANs of all ports.
fn problem(
    bridge: &str,
    settings: BridgeSettings,
    own: &VlanConfig,
    uplinks: &[NetInterfaceInfo],
    members: &[(u32, PortVlans)],
) -> Option<UplinkProblem> {
    let bridge = bridge.to_owned();
    if uplinks.is_empty() {
        return Some(UplinkProblem::NoPort { bridge });
    }
    let linked: Vec<NetInterfaceInfo> = uplinks.iter().filter(|port| port.up && port.carrier).cloned().collect();
    if linked.is_empty() {
        return Some(UplinkProblem::NoLink { bridge, ports: names(uplinks) });
    }

    // A bridge that does not filter VLANs passes every frame.
    let default_vlan = settings.vlan?;
    let vlan = if own.is_empty() {
        if default_vlan == 0 {
            return Some(UplinkProblem::NoVlan { bridge });
        }
        if any_carries(&linked, members, default_vlan) {
            return None;
        }
        default_vlan
    } else {
        own.ids().find(|vlan| !any_carries(&linked, members, *vlan))?
    };
    Some(UplinkProblem::Vlan { bridge, vlan, ports: names(&linked) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "VLANs are a list of ranges")]
    fn filtering_bridge_must_carry_default_vlan() {
        let port =
            NetInterfaceInfo { index: 7, name: "eth1".into(), up: true, carrier: true, ..NetInterfaceInfo::default() };
        let filters = |vlan| BridgeSettings { vlan, ..BridgeSettings::default() };
        let members = [(7, PortVlans(vec![10..=10, 20..=30])), (8, PortVlans(vec![1..=1]))];
        let why = |vlan| problem("br0", filters(vlan), &VlanConfig::default(), std::slice::from_ref(&port), &members);

        assert_eq!([why(None), why(Some(10)), why(Some(25))], [None, None, None]);
        assert_eq!(why(Some(0)), Some(UplinkProblem::NoVlan { bridge: "br0".into() }));
        assert_eq!(why(Some(1)), Some(UplinkProblem::Vlan { bridge: "br0".into(), vlan: 1, ports: "eth1".into() }));
    }
}
