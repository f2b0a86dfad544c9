//! The names for which a browser trusts the HTTPS CA (RFC 5280, 4.2.1.10).
//!
//! A client rejects a certificate if any one of its names is outside the constraints, and a node's certificate has all
//! addresses of its host. So the constraints leave room for the addresses that come and go by themselves.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use rcgen::{CidrSubnet, GeneralSubtree, NameConstraints};

/// Loopback, private, shared (RFC 6598) and link-local addresses, with their prefix lengths. No public site has one.
const PRIVATE_NETWORKS: [(IpAddr, u8); 8] = [
    (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    (IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    (IpAddr::V6(Ipv6Addr::LOCALHOST), 128),
    (IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

/// The constraints that admit these host names and addresses.
pub(crate) fn admitting(names: &[String]) -> NameConstraints {
    let mut hosts = BTreeSet::from(["localhost"]);
    let mut networks = BTreeSet::from(PRIVATE_NETWORKS);
    for name in names {
        match name.parse::<IpAddr>() {
            Ok(address) => networks.extend(public_network_of(address)),
            Err(_) => hosts.extend([name.as_str()]),
        }
    }

    // A name also admits all names below it, and a node may be named like a top-level domain, such as `dev`.
    let bare_names = hosts.iter().filter(|host| !host.contains('.'));
    let excluded_subtrees = bare_names.map(|host| GeneralSubtree::DnsName(format!(".{host}"))).collect();
    let hosts = hosts.iter().map(|host| GeneralSubtree::DnsName((*host).to_owned()));
    let subnet = |(address, prefix)| GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(address, prefix));
    NameConstraints { permitted_subtrees: hosts.chain(networks.into_iter().map(subnet)).collect(), excluded_subtrees }
}

/// The address itself or, for IPv6, its /64, in which temporary addresses change daily. `None`: it is private.
fn public_network_of(address: IpAddr) -> Option<(IpAddr, u8)> {
    if PRIVATE_NETWORKS.iter().any(|(network, prefix)| masked(address, *prefix) == *network) {
        return None;
    }
    let prefix = if address.is_ipv4() { 32 } else { 64 };
    Some((masked(address, prefix), prefix))
}

/// The first `prefix` bits of an address, at least one.
fn masked(address: IpAddr, prefix: u8) -> IpAddr {
    let host_bits = |bits: u32| bits.saturating_sub(prefix.into());
    match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() & (u32::MAX << host_bits(u32::BITS))).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << host_bits(u128::BITS))).into(),
    }
}
