//! The peers' addresses on each link, and the addresses that QUIC sees.
//!
//! A connection whose home is link 0 has the peer's main address. One with another home has an alias from a reserved
//! range, which names the node and the link, and so outlives any change of that link.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use pollux_wire::{
    id::NodeId,
    links::{LinkPurpose, NodeLink},
};

use super::path_health::PathHealth;

/// The first byte of an alias: 240.0.0.0/8 is never routed.
const ALIAS_NET: u8 = 240;

/// The addresses of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// Its main address.
    pub main: SocketAddr,
    /// Its other links, by number.
    pub links: BTreeMap<u8, NodeLink>,
}

impl NodeAddresses {
    pub(super) fn on(&self, link: u8) -> Option<SocketAddr> {
        if link == 0 { Some(self.main) } else { self.links.get(&link).map(|it| it.address) }
    }
}

#[derive(Debug)]
pub(super) struct PeerRoutes {
    pub(super) addresses: NodeAddresses,
    pub(super) health: PathHealth,
    /// Added to the round in each probe, so that nobody off the path can forge an echo.
    pub(super) nonce: u64,
}

#[derive(Debug, Default)]
pub(super) struct RoutingTable {
    pub(super) own: BTreeMap<u8, NodeLink>,
    pub(super) peers: BTreeMap<NodeId, PeerRoutes>,
    /// The node and the link of each real address, and of each alias.
    owners: HashMap<SocketAddr, (NodeId, u8)>,
}

/// `None` for link 0, and for a node whose number does not fit.
fn alias(node: NodeId, link: u8) -> Option<SocketAddr> {
    let [0, 0, 0, 0, 0, a, b, c] = node.0.to_be_bytes() else { return None };
    (link > 0).then(|| SocketAddr::new(Ipv4Addr::new(ALIAS_NET, a, b, c).into(), link.into()))
}

pub(super) fn is_alias(address: SocketAddr) -> bool {
    matches!(address.ip().to_canonical(), IpAddr::V4(ip) if ip.octets()[0] == ALIAS_NET)
}

impl RoutingTable {
    pub(super) fn update(&mut self, me: NodeId, nodes: &BTreeMap<NodeId, NodeAddresses>) {
        self.own = nodes.get(&me).map(|it| it.links.clone()).unwrap_or_default();
        self.peers.retain(|node, _| nodes.contains_key(node));
        self.owners.clear();
        for (&node, addresses) in nodes.iter().filter(|(node, _)| **node != me) {
            let new = || PeerRoutes { addresses: addresses.clone(), health: PathHealth::new(), nonce: rand::random() };
            let peer = self.peers.entry(node).or_insert_with(new);
            peer.addresses.clone_from(addresses);
            peer.health
                .set_links(|link| link == 0 || (self.own.contains_key(&link) && addresses.links.contains_key(&link)));
            for link in 0..pollux_wire::links::LINKS_MAX {
                self.owners
                    .extend(addresses.on(link).into_iter().chain(alias(node, link)).map(|at| (at, (node, link))));
            }
        }
    }

    /// The peer and the link that a real address or an alias belongs to.
    pub(super) fn find(&mut self, address: SocketAddr) -> Option<(NodeId, u8, &mut PeerRoutes)> {
        let &(node, link) = self.owners.get(&SocketAddr::new(address.ip().to_canonical(), address.port()))?;
        Some((node, link, self.peers.get_mut(&node)?))
    }

    /// The home link of a new connection: the first common link that either node has for this purpose.
    pub(super) fn home(&self, node: NodeId, purpose: LinkPurpose, now: u64) -> u8 {
        // A node that has not heard of the links yet can only learn of them over its main address.
        let peer = self.peers.get(&node).filter(|peer| purpose != LinkPurpose::Consensus || peer.health.responds(now));
        let serves = |links: &BTreeMap<u8, NodeLink>, link: &u8| {
            links.get(link).is_some_and(|it| it.purposes.contains(&purpose))
        };
        let found = peer.and_then(|peer| {
            peer.health.links().find(|link| serves(&self.own, link) || serves(&peer.addresses.links, link))
        });
        found.filter(|link| alias(node, *link).is_some()).unwrap_or(0)
    }
}

/// The address that QUIC sees for a connection to `node` with this home.
pub(super) fn quic_address(node: NodeId, home: u8, main: SocketAddr) -> SocketAddr {
    alias(node, home).unwrap_or(main)
}
