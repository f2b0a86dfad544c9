//! Determines whether frames of a new port of a bridge leave the host, and when.
//!
//! The configuration of bridges is up to their operators: one may have lost its uplink, filter VLANs, or hold new ports
//! back by the spanning tree protocol. A guest that moves there would fall silent without any error. So both hosts of a
//! move are checked, and the losses are reported beforehand.

use std::io;

use crate::{
    bridge::BRIDGE,
    netlink::{self, Bridge, Link, PortVlans},
    tap,
    vlans::{Vlans, in_words},
};

/// The reason why frames of a guest do not leave its host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CutOff {
    /// The bridge has guests only.
    #[error("its bridge {bridge} has no port that leads out of the host")]
    NoPort {
        /// The bridge.
        bridge: String,
    },
    /// No port has a link.
    #[error("no port of its bridge {bridge} that leads out of the host has a link ({ports})")]
    NoLink {
        /// The bridge.
        bridge: String,
        /// Those ports.
        ports: String,
    },
    /// See [`crate::firewall_blocks`].
    #[error(
        "its firewall drops traffic on bridge {bridge} (br_netfilter and the FORWARD chain, as with Docker); allow it with \
         `iptables -I FORWARD -i {bridge} -o {bridge} -j ACCEPT`, or the same in nftables"
    )]
    Firewall {
        /// The bridge.
        bridge: String,
    },
    /// New ports are in no VLAN.
    #[error("its bridge {bridge} filters VLANs, and new ports are in none (`vlan_default_pvid 0`)")]
    NoVlan {
        /// The bridge.
        bridge: String,
    },
    /// The card's VLAN, or that of new ports, ends here.
    #[error(
        "its bridge {bridge} would put its card into VLAN {vlan}, which no port that leads out of the host carries ({ports})"
    )]
    Vlan {
        /// The bridge.
        bridge: String,
        /// The VLAN.
        vlan: u16,
        /// Those ports.
        ports: String,
    },
}

/// The reason why a bridge cannot carry the VLANs of a card.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoVlans {
    /// It would pass all frames to all ports.
    #[error("its bridge {bridge} does not filter VLANs")]
    NoFiltering {
        /// The bridge.
        bridge: String,
    },
    /// Some of them end at this host.
    #[error("no port of its bridge {bridge} that leads out of the host ({ports}) carries VLAN {vlans}")]
    Uplink {
        /// The bridge.
        bridge: String,
        /// Those VLANs.
        vlans: String,
        /// Those ports.
        ports: String,
    },
}

/// The prospects of a new port of a bridge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The reason why its frames do not leave the host, if so.
    pub cut_off: Option<CutOff>,
    /// Time for which the bridge passes no frames of it, in milliseconds.
    pub held_back_ms: u64,
}

/// The prospects of a new port of `bridge` in these VLANs; empty if there is no such bridge.
///
/// # Errors
/// If the kernel does not answer.
pub fn outlook(bridge: &str, vlans: &Vlans) -> io::Result<Outlook> {
    let Some((settings, outward)) = with_outward_ports(bridge)? else { return Ok(Outlook::default()) };
    let held_back_ms = if settings.stp { 2 * settings.forward_delay_ms } else { 0 };
    let members = if settings.vlan.is_some() { netlink::vlans()? } else { Vec::new() };
    Ok(Outlook { cut_off: cut_off(bridge, settings, vlans, &outward, &members), held_back_ms })
}

/// The reason why `bridge`, as it is configured, cannot carry these VLANs. `None`: it can, or there is no such bridge. A bridge
/// without a port that leads out of the host is for guests alone, and needs no uplink.
///
/// # Errors
/// If the kernel does not answer.
pub fn lacks_vlans(bridge: &str, vlans: &Vlans) -> io::Result<Option<NoVlans>> {
    if vlans.is_empty() {
        return Ok(None);
    }
    let Some((settings, outward)) = with_outward_ports(bridge)? else { return Ok(None) };
    let bridge = bridge.to_owned();
    if settings.vlan.is_none() {
        return Ok(Some(NoVlans::NoFiltering { bridge }));
    }
    let members = netlink::vlans()?;
    let vlans = in_words(vlans.numbers().filter(|vlan| !carry(&outward, &members, *vlan)));
    Ok((!outward.is_empty() && !vlans.is_empty()).then(|| NoVlans::Uplink { bridge, vlans, ports: names(&outward) }))
}

/// The settings of a bridge, and its ports that lead out of the host.
fn with_outward_ports(bridge: &str) -> io::Result<Option<(Bridge, Vec<Link>)>> {
    let mut links = netlink::links()?;
    let itself = links.iter().find(|link| link.name == bridge && link.kind.as_deref() == Some(BRIDGE));
    let Some((index, settings)) = itself.and_then(|link| Some((link.index, link.bridge?))) else { return Ok(None) };
    links.retain(|link| link.master == Some(index) && !tap::is_ours(link));
    Ok(Some((settings, links)))
}

fn names(ports: &[Link]) -> String {
    ports.iter().map(|port| port.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// True if one of the ports is in the VLAN.
fn carry(ports: &[Link], members: &[(u32, PortVlans)], vlan: u16) -> bool {
    ports.iter().any(|port| members.iter().any(|(of, vlans)| *of == port.index && vlans.contains(vlan)))
}

/// The reason why a new port of `bridge` is cut off. `outward` has its ports that lead out of the host, `members` the
/// VLANs of all ports.
fn cut_off(
    bridge: &str,
    settings: Bridge,
    own: &Vlans,
    outward: &[Link],
    members: &[(u32, PortVlans)],
) -> Option<CutOff> {
    let bridge = bridge.to_owned();
    if outward.is_empty() {
        return Some(CutOff::NoPort { bridge });
    }
    let linked: Vec<Link> = outward.iter().filter(|port| port.up && port.carrier).cloned().collect();
    if linked.is_empty() {
        return Some(CutOff::NoLink { bridge, ports: names(outward) });
    }
    let default = Some(settings.vlan?).filter(|_| own.is_empty());
    if default == Some(0) {
        return Some(CutOff::NoVlan { bridge });
    }
    let vlan = default.into_iter().chain(own.numbers()).find(|vlan| !carry(&linked, members, *vlan))?;
    Some(CutOff::Vlan { bridge, vlan, ports: names(&linked) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_that_filters_vlans_must_carry_that_of_new_ports() {
        let port = Link { index: 7, name: "eth1".into(), up: true, carrier: true, ..Link::default() };
        let filters = |vlan| Bridge { vlan, ..Bridge::default() };
        let members = [(7, PortVlans(vec![10..=10, 20..=30])), (8, PortVlans(vec![1..=1]))];
        let why = |vlan| cut_off("br0", filters(vlan), &Vlans::default(), std::slice::from_ref(&port), &members);

        assert_eq!([why(None), why(Some(10)), why(Some(25))], [None, None, None]);
        assert_eq!(why(Some(0)), Some(CutOff::NoVlan { bridge: "br0".into() }));
        assert_eq!(why(Some(1)), Some(CutOff::Vlan { bridge: "br0".into(), vlan: 1, ports: "eth1".into() }));
    }
}
