//! Chooses the link of each datagram, and probes the links.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use pollux_wire::{id::NodeId, links::LinkPurpose};
use quinn::udp::{RecvMeta, Transmit};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::{
    datagrams::{self, LinkDatagram},
    port::{LocalPort, as_seen_from},
    routes::{NodeAddresses, PeerSocket, RoutingTable, canonical, is_alias},
};
use crate::error::EndpointBindError;

/// Interval between looks at the links while one may be failing, and otherwise.
const ALERT_TICK: Duration = Duration::from_millis(5);
const IDLE_TICK: Duration = Duration::from_millis(250);
/// While a link is suspect, transmissions up to this size also take another. These are QUIC's retransmissions and
/// acknowledgements, whose loss would make it back off for longer than the failover takes.
const DUPLICATE_BYTES_MAX: usize = 4_096;

/// Routes the datagrams of all ports over the links.
#[derive(Debug)]
pub(crate) struct LinkRouter {
    /// The port on which this node listens.
    main_port: Arc<LocalPort>,
    /// Lock order: this, then `table`.
    copy_ports: Mutex<Vec<Arc<LocalPort>>>,
    /// Stays set once there has been a second link, since connections keep their homes.
    is_enabled: AtomicBool,
    table: Mutex<RoutingTable>,
    /// Ends the idle wait of [`Self::probe`].
    alert: Notify,
    started: Instant,
}

/// A copy port has the same number on all links.
fn rebind_copy_port(port: &LocalPort, own: Option<&NodeAddresses>) -> Result<(), EndpointBindError> {
    port.rebind(|link| Some(SocketAddr::new(own?.on(link)?.ip(), port.local.port())))
}

impl LinkRouter {
    pub(crate) fn new(main_port: Arc<LocalPort>) -> Arc<Self> {
        Arc::new(Self {
            main_port,
            copy_ports: Mutex::default(),
            is_enabled: AtomicBool::new(false),
            table: Mutex::default(),
            alert: Notify::new(),
            started: Instant::now(),
        })
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Milliseconds since the router was created.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Sets the addresses of all nodes, and binds those of `me`. A link that cannot be bound counts as failed.
    pub(crate) fn set_links(
        &self,
        me: NodeId,
        nodes: &BTreeMap<NodeId, NodeAddresses>,
    ) -> Result<(), EndpointBindError> {
        let copy_ports = self.copy_ports.lock();
        self.table.lock().update(me, nodes);
        // In a cluster that has never had a second link, QUIC keeps using the sockets of link 0 directly.
        if !self.is_enabled() && nodes.values().all(|node| node.links.is_empty()) {
            return Ok(());
        }

        // A receiver that `rebind` wakes must find the router in use.
        self.is_enabled.store(true, Ordering::Relaxed);
        let own = nodes.get(&me);
        let mut result = self.main_port.rebind(|link| own?.on(link));
        for port in copy_ports.iter() {
            result = result.and(rebind_copy_port(port, own));
        }
        // The new links have to be probed.
        self.alert.notify_one();
        result
    }

    /// True if peers can tell that a copy port is this node's, which they must to answer it over another link.
    pub(crate) fn has_unshared_addresses(&self) -> bool {
        self.table.lock().own_if_unshared().is_some()
    }

    /// Opens a port that the kernel picks, on all links.
    pub(crate) fn open_copy_port(&self) -> io::Result<Arc<LocalPort>> {
        let mut copy_ports = self.copy_ports.lock();
        let own = self.table.lock().own.clone().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let mut address = own.main;
        address.set_port(0);
        let port = LocalPort::bind(address, true)?;
        if self.is_enabled() {
            rebind_copy_port(&port, Some(&own)).map_err(io::Error::other)?;
        }
        copy_ports.push(port.clone());
        Ok(port)
    }

    /// The home link of a new connection.
    pub(crate) fn home(&self, node: NodeId, purpose: LinkPurpose) -> u8 {
        if self.is_enabled() { self.table.lock().home(node, purpose, self.now()) } else { 0 }
    }

    /// The address to dial for a connection with this home.
    pub(crate) fn quic_address(node: NodeId, home: u8, main: SocketAddr, local: SocketAddr) -> SocketAddr {
        as_seen_from(local, PeerSocket { node, link: home, copy_port: None }.quic_address(main))
    }

    /// The peer's main address for an alias; any other address in its plain form.
    pub(crate) fn real_address(&self, address: SocketAddr) -> SocketAddr {
        if is_alias(address) { self.main_address(address) } else { canonical(address) }
    }

    /// The main address of the peer to which an alias or a real address belongs, or else that address.
    pub(crate) fn main_address(&self, address: SocketAddr) -> SocketAddr {
        self.table.lock().find(address).map_or(canonical(address), |(_, peer)| peer.addresses.main)
    }

    /// The bytes sent to a peer over other links instead of `home`.
    pub(crate) fn rerouted_bytes(&self, node: NodeId, home: u8) -> u64 {
        self.table
            .lock()
            .peers
            .get(&node)
            .and_then(|peer| peer.rerouted_bytes.get(usize::from(home)).copied())
            .unwrap_or(0)
    }

    /// The links on which a peer does not respond, although it does on another.
    pub(crate) fn failed_links(&self) -> Vec<(NodeId, u8)> {
        let table = self.table.lock();
        let now = self.now();
        table.peers.iter().flat_map(|(node, peer)| peer.health.failed_links(now).map(|link| (*node, link))).collect()
    }

    /// Probes the links. Never returns.
    pub(crate) async fn probe(self: Arc<Self>) {
        // Only a change of the links ends this wait.
        self.alert.notified().await;
        loop {
            let is_alert = self.send_due_probes();
            sleep(ALERT_TICK).await;
            if !is_alert {
                // Either outcome calls for a look at the links.
                let _ = timeout(IDLE_TICK, self.alert.notified()).await;
            }
        }
    }

    /// Probes all links of each peer whose round is due. True if a link may be failing, and needs another look soon.
    fn send_due_probes(&self) -> bool {
        let now = self.now();
        let mut probes = Vec::new();
        let mut is_alert = false;
        let mut table = self.table.lock();
        for peer in table.peers.values_mut() {
            if let Some(round) = peer.health.tick(now) {
                let token = peer.nonce.wrapping_add(round);
                for link in peer.health.links() {
                    if let Some(address) = peer.addresses.on(link) {
                        probes.push((link, address, token));
                    }
                }
            }
            is_alert |= peer.health.is_alert(now);
        }
        drop(table);

        for (link, address, token) in probes {
            self.main_port.send_on(link, address, &datagrams::probe(token), None, None);
        }
        is_alert
    }

    /// Gives a received batch the address that QUIC expects, and takes probes and tunnelled datagrams out of it.
    pub(super) fn translate(&self, port: &LocalPort, buffer: &mut [u8], meta: &mut RecvMeta) {
        let from = meta.addr;
        let now = self.now();
        let mut table = self.table.lock();
        let Some((sender, peer)) = table.find(from) else { return };
        let link = sender.link;
        // The table also knows aliases, but no peer sends from one.
        if is_alias(from) {
            return;
        }

        // QUIC knows a connection by the address of its home link, whichever link a datagram has taken.
        let seen_as = |home| {
            let address = PeerSocket { link: home, ..sender }.quic_address(peer.addresses.main);
            RecvMeta { addr: as_seen_from(port.local, address), dst_ip: None, ..*meta }
        };
        let meta_by_home = [0, 1, 2, 3].map(seen_as);

        let length = meta.len.min(buffer.len());
        let stride = meta.stride.max(1);
        let mut kept = 0;
        let mut probes = Vec::new();
        for start in (0..length).step_by(stride) {
            let end = length.min(start + stride);
            match datagrams::parse(&buffer[start..end]) {
                LinkDatagram::Probe(token) => probes.push(token),
                LinkDatagram::Echo(token) => peer.health.on_echo(link, token.wrapping_sub(peer.nonce), now),
                LinkDatagram::Tunnelled { home, payload } => {
                    peer.health.on_received(link);
                    port.enqueue(meta_by_home[usize::from(home)], payload, start > 0);
                }
                LinkDatagram::Plain => {
                    peer.health.on_received(link);
                    // Close the gap left by the datagrams that were taken out.
                    if kept < start {
                        buffer.copy_within(start..end, kept);
                    }
                    kept += end - start;
                }
            }
        }
        drop(table);

        *meta = RecvMeta { len: kept, ..meta_by_home[usize::from(link)] };
        for token in probes {
            port.send_on(link, from, &datagrams::echo(token), None, None);
        }
    }

    /// Sends a transmission over the best link.
    pub(super) fn send(&self, port: &LocalPort, transmit: &Transmit<'_>) {
        let now = self.now();
        let mut table = self.table.lock();
        let Some((receiver, peer)) = table.find(transmit.destination) else {
            drop(table);
            // A host that is joining, or a node that was removed.
            if !is_alias(transmit.destination) {
                port.send_on(0, transmit.destination, transmit.contents, transmit.segment_size, transmit.ecn);
            }
            return;
        };

        let home = receiver.link;
        let link = peer.health.route(home, None).unwrap_or(0);
        if link != home {
            peer.rerouted_bytes[usize::from(home)] += transmit.contents.len() as u64;
        }
        let may_become_suspect = peer.health.on_sent(link, now);
        if may_become_suspect {
            self.alert.notify_one();
        }
        let needs_duplicate = transmit.contents.len() <= DUPLICATE_BYTES_MAX && peer.health.is_suspect(link, now);
        let spare_link = if needs_duplicate { peer.health.route(home, Some(link)) } else { None };
        let address = receiver.address_on(link, &peer.addresses);
        let spare_address = spare_link.and_then(|spare_link| receiver.address_on(spare_link, &peer.addresses));
        drop(table);

        if let Some(address) = address {
            port.forward(home, link, address, transmit);
        }
        if let Some(spare_link) = spare_link
            && let Some(spare_address) = spare_address
        {
            port.forward(home, spare_link, spare_address, transmit);
        }
    }
}
