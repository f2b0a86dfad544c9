//! The peers' addresses on each link, and the addresses that QUIC sees.
//!
//! A connection whose home is link 0 has the peer's main address. One with another home has an alias from a reserved
//! range, which names the node and the link, and so outlives any change of that link.
//!
//! A peer sends copies from further ports, each with the same number on all of its links. Its host's address tells
//! whose they are, and their aliases include the port.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use pollux_wire::{
    id::NodeId,
    links::{LINKS_MAX, LinkPurpose, NodeLink},
};

use super::path_health::PathHealth;

/// The first byte of an alias; those of copy ports add their link to it. 240.0.0.0/4 is never routed.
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
    /// The node's address on a link; `None` if it does not have that link.
    pub(super) fn on(&self, link: u8) -> Option<SocketAddr> {
        if link == 0 { Some(self.main) } else { self.links.get(&link).map(|node_link| node_link.address) }
    }
}

/// The owner of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PeerSocket {
    pub(super) node: NodeId,
    pub(super) link: u8,
    /// `None` for the port on which the node listens.
    pub(super) copy_port: Option<u16>,
}

impl PeerSocket {
    /// The real address of the same port on `link`; `None` if the node does not have that link.
    pub(super) fn address_on(self, link: u8, addresses: &NodeAddresses) -> Option<SocketAddr> {
        let mut address = addresses.on(link)?;
        address.set_port(self.copy_port.unwrap_or(address.port()));
        Some(address)
    }

    /// The address that QUIC sees for a connection whose home is this link.
    pub(super) fn quic_address(self, mut main: SocketAddr) -> SocketAddr {
        main.set_port(self.copy_port.unwrap_or(main.port()));
        self.alias().unwrap_or(main)
    }

    /// The alias has the node's number in the three low bytes of its IP address. `None` for link 0, and for a node
    /// whose number does not fit.
    fn alias(self) -> Option<SocketAddr> {
        if self.link == 0 {
            return None;
        }
        let [0, 0, 0, 0, 0, high, middle, low] = self.node.0.to_be_bytes() else { return None };
        let ip = |net| IpAddr::from(Ipv4Addr::new(net, high, middle, low));
        Some(match self.copy_port {
            Some(port) => SocketAddr::new(ip(ALIAS_NET + self.link), port),
            None => SocketAddr::new(ip(ALIAS_NET), self.link.into()),
        })
    }
}

#[derive(Debug)]
pub(super) struct PeerRoutes {
    pub(super) addresses: NodeAddresses,
    pub(super) health: PathHealth,
    /// Added to the round in each probe, so that nobody off the path can forge an echo.
    pub(super) nonce: u64,
    /// Bytes that were sent over another link than their home, by home.
    pub(super) rerouted_bytes: [u64; LINKS_MAX as usize],
}

#[derive(Debug, Default)]
pub(super) struct RoutingTable {
    /// This node's addresses, once they are known.
    pub(super) own: Option<NodeAddresses>,
    pub(super) peers: BTreeMap<NodeId, PeerRoutes>,
    /// The owner of each real address, and of each alias.
    owners: HashMap<SocketAddr, PeerSocket>,
    /// The node and the link of each IP address that only one of them has, and of the aliases of their copy ports.
    hosts: HashMap<IpAddr, (NodeId, u8)>,
}

/// The IP addresses that only one link of one node has.
fn unshared_hosts(nodes: &BTreeMap<NodeId, NodeAddresses>) -> HashMap<IpAddr, (NodeId, u8)> {
    let mut users: HashMap<IpAddr, Vec<(NodeId, u8)>> = HashMap::new();
    for (&node, addresses) in nodes {
        for link in 0..LINKS_MAX {
            if let Some(address) = addresses.on(link) {
                users.entry(address.ip().to_canonical()).or_default().push((node, link));
            }
        }
    }
    users.into_iter().filter(|(_, users)| users.len() == 1).map(|(ip, users)| (ip, users[0])).collect()
}

/// Undoes the mapping by which an IPv6 socket reports an IPv4 peer.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

pub(super) fn is_alias(address: SocketAddr) -> bool {
    matches!(address.ip().to_canonical(), IpAddr::V4(ip) if (ALIAS_NET..ALIAS_NET + LINKS_MAX).contains(&ip.octets()[0]))
}

impl RoutingTable {
    pub(super) fn update(&mut self, me: NodeId, nodes: &BTreeMap<NodeId, NodeAddresses>) {
        self.own = nodes.get(&me).cloned();
        self.peers.retain(|node, _| nodes.contains_key(node));
        self.owners.clear();
        self.hosts = unshared_hosts(nodes);

        for (&node, addresses) in nodes.iter().filter(|(node, _)| **node != me) {
            // A known peer keeps the health of its links, and the nonce of the probes that are under way.
            let peer = self.peers.entry(node).or_insert_with(|| PeerRoutes {
                addresses: addresses.clone(),
                health: PathHealth::new(),
                nonce: rand::random(),
                rerouted_bytes: [0; LINKS_MAX as usize],
            });
            peer.addresses.clone_from(addresses);
            let is_common = |link| {
                link == 0 || (self.own.as_ref().and_then(|own| own.on(link)).is_some() && addresses.on(link).is_some())
            };
            peer.health.set_links(is_common);

            for link in 0..LINKS_MAX {
                let socket = PeerSocket { node, link, copy_port: None };
                for address in [addresses.on(link), socket.alias()].into_iter().flatten() {
                    self.owners.insert(address, socket);
                }
                if let Some(alias) = (PeerSocket { copy_port: Some(0), ..socket }).alias() {
                    self.hosts.insert(alias.ip(), (node, link));
                }
            }
        }
    }

    /// The peer and the socket that a real address or an alias belongs to.
    pub(super) fn find(&mut self, address: SocketAddr) -> Option<(PeerSocket, &mut PeerRoutes)> {
        let address = canonical(address);
        let socket = self.owners.get(&address).copied().or_else(|| {
            let &(node, link) = self.hosts.get(&address.ip())?;
            Some(PeerSocket { node, link, copy_port: Some(address.port()) })
        })?;
        Some((socket, self.peers.get_mut(&socket.node)?))
    }

    /// This node's addresses, if its peers can tell them from those of any other node without the port.
    pub(super) fn own_if_unshared(&self) -> Option<&NodeAddresses> {
        let own = self.own.as_ref()?;
        let mut addresses = (0..LINKS_MAX).filter_map(|link| own.on(link));
        addresses.all(|address| self.hosts.contains_key(&address.ip().to_canonical())).then_some(own)
    }

    /// The home link of a new connection: the first common link that either node has for this purpose.
    pub(super) fn home(&self, node: NodeId, purpose: LinkPurpose, now: u64) -> u8 {
        let Some(peer) = self.peers.get(&node) else { return 0 };
        // A node that has not heard of the links yet can only learn of them over its main address.
        if purpose == LinkPurpose::Consensus && !peer.health.responds(now) {
            return 0;
        }

        let serves_purpose = |addresses: &NodeAddresses, link: &u8| {
            addresses.links.get(link).is_some_and(|node_link| node_link.purposes.contains(&purpose))
        };
        let preferred = peer.health.links().find(|link| {
            self.own.as_ref().is_some_and(|own| serves_purpose(own, link)) || serves_purpose(&peer.addresses, link)
        });
        match preferred {
            // Without an alias, QUIC has no address for a connection with this home.
            Some(link) if (PeerSocket { node, link, copy_port: None }).alias().is_some() => link,
            Some(_) | None => 0,
        }
    }
}
