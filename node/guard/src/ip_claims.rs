//! The table of all IP addresses that are spoken for. One serves every NIC of a host.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    string::String,
    vec::Vec,
};
use core::{net::IpAddr, ops::RangeInclusive};

use ipnet::IpNet;

/// Addresses and prefixes, each with the networks on which somebody has claimed it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct IpClaims {
    networks: BTreeMap<IpNet, Vec<Network>>,
    /// The prefix lengths that occur, for IPv4 and for IPv6. A search tries only these: usually one or two.
    lengths: [BTreeSet<u8>; 2],
}

#[derive(Debug, PartialEq, Eq)]
enum Network {
    Every,
    Vlans { bridge: String, vlans: Vec<RangeInclusive<u16>> },
}

impl IpClaims {
    /// Adds a claim on these VLANs of a bridge or, with `None`, on every network.
    pub fn insert(&mut self, ip: IpNet, network: Option<(&str, Vec<RangeInclusive<u16>>)>) {
        let network = network.map_or(Network::Every, |(bridge, vlans)| Network::Vlans { bridge: bridge.into(), vlans });
        self.networks.entry(ip.trunc()).or_default().push(network);
        self.lengths[usize::from(ip.addr().is_ipv6())].insert(ip.prefix_len());
    }

    /// True if a claim with a prefix of at least `length_min` bits covers `address` on this network.
    pub(crate) fn covers(&self, address: IpAddr, length_min: u8, bridge: &str, vlan: u16) -> bool {
        let lengths = self.lengths[usize::from(address.is_ipv6())].range(length_min..);
        let prefixes = lengths.filter_map(|length| IpNet::new(address, *length).ok());
        let mut networks = prefixes.filter_map(|prefix| self.networks.get(&prefix.trunc())).flatten();
        networks.any(|network| match network {
            Network::Every => true,
            Network::Vlans { bridge: claimed, vlans } => {
                claimed == bridge && vlans.iter().any(|range| range.contains(&vlan))
            }
        })
    }
}
