//! The IP addresses that are spoken for: declared by a NIC, reserved by an admin, or a host's own.

use alloc::{collections::BTreeSet, format, string::String, vec, vec::Vec};
use core::{fmt, ops::RangeInclusive};

use serde::{Deserialize, Serialize};

use crate::{
    nic_guard::{IpNet, format_ip},
    node::Node,
    vm::{Nic, Vm},
};

/// The VLAN into which a bridge puts the untagged frames of a port that names none.
pub const DEFAULT_VLAN: u16 = 1;

/// An address or a prefix that only a NIC that declares it may use, such as a gateway's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReservedIp {
    pub bridge: String,
    /// `None`: the network of NICs without a VLAN.
    pub vlan: Option<u16>,
    pub ip: IpNet,
}

/// All reserved addresses of a cluster.
pub type ReservedIps = BTreeSet<ReservedIp>;

/// An address or a prefix, and the network on which it is spoken for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpClaim<'a> {
    pub ip: IpNet,
    /// The bridge and its VLANs. `None`: every network, since the cluster does not know which ones reach a host.
    pub network: Option<(&'a str, Vec<RangeInclusive<u16>>)>,
}

impl IpClaim<'_> {
    /// True if it holds on any network that `nic` reaches.
    #[must_use]
    pub fn concerns(&self, nic: &Nic) -> bool {
        let Some((bridge, vlans)) = &self.network else { return true };
        let is_claimed = |own: &RangeInclusive<u16>| {
            vlans.iter().any(|claimed| claimed.start() <= own.end() && own.start() <= claimed.end())
        };
        *bridge == nic.bridge && nic.vlans().iter().any(is_claimed)
    }
}

impl ReservedIp {
    /// Its network, as `br0` or `br0,vlan=20`.
    #[must_use]
    pub fn network(&self) -> String {
        self.vlan.map_or_else(|| self.bridge.clone(), |vlan| format!("{},vlan={vlan}", self.bridge))
    }

    /// The claim that it makes.
    #[must_use]
    #[expect(clippy::single_range_in_vec_init, reason = "VLANs are a list of ranges")]
    pub fn claim(&self) -> IpClaim<'_> {
        let vlan = self.vlan.unwrap_or(DEFAULT_VLAN);
        IpClaim { ip: self.ip, network: Some((&self.bridge, vec![vlan..=vlan])) }
    }
}

impl fmt::Display for ReservedIp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", format_ip(self.ip), self.network())
    }
}

impl Nic {
    /// The addresses that it declares.
    pub fn ip_claims(&self) -> impl Iterator<Item = IpClaim<'_>> {
        self.guard.ips.iter().map(|ip| IpClaim { ip: *ip, network: Some((self.bridge.as_str(), self.vlans())) })
    }

    /// The VLANs that it reaches.
    fn vlans(&self) -> Vec<RangeInclusive<u16>> {
        let untagged = if self.has_vlans() { self.vlan } else { Some(DEFAULT_VLAN) };
        untagged.map(|vlan| vlan..=vlan).into_iter().chain(self.trunk.ranges()).collect()
    }
}

impl Vm {
    /// The addresses that its NICs declare, whether it runs or not.
    pub fn ip_claims(&self) -> impl Iterator<Item = IpClaim<'_>> {
        self.spec.connected_nics().flat_map(Nic::ip_claims)
    }
}

impl Node {
    /// The addresses of its links, and its own and its gateways' on the bridges that it shares with guests.
    #[expect(clippy::single_range_in_vec_init, reason = "VLANs are a list of ranges")]
    pub fn ip_claims(&self) -> impl Iterator<Item = IpClaim<'_>> {
        let addresses = [self.address].into_iter().chain(self.links.values().map(|link| link.address));
        let own = addresses.map(|address| IpClaim { ip: address.ip().to_canonical().into(), network: None });
        let on_bridges = self.capabilities.bridge_addresses();
        own.chain(
            on_bridges.map(|(bridge, vlan, ip)| IpClaim { ip: ip.into(), network: Some((bridge, vec![vlan..=vlan])) }),
        )
    }
}
