//! The endpoint: its sockets with its connections and tasks. A single tracker has all tasks, quinn's own included,
//! so that closing waits for all of them.

use std::{
    collections::{BTreeMap, HashMap},
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pollux_wire::{VERSION, id::NodeId, limits, links::LinkPurpose};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    congestion::EndpointCongestion,
    copy_ports::{CopyPorts, SourcePort},
    datagram_filter::DatagramFilterSocket,
    dial::{self, QuicPathStats},
    endpoint_counters::{AtomicCounters, Counters},
    error::EndpointBindError,
    fault_injection::{LinkFault, LinkFaultInjector},
    identity::NodeTlsIdentity,
    lane::{COPY_CONNECTIONS, Lane},
    listener,
    log_limiter::PeerLogLimiter,
    multilink::{LinkRouter, LocalPort, MultiLinkSocket, NodeAddresses},
    quic_config, send_batching,
    service_trait::{PeerRequestHandler, TrafficClass},
    simulated_socket,
    tls::TlsConfigs,
};

/// Time limit for notifying peers of the close and for all tasks to finish.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The limits of an endpoint.
#[derive(Debug, Clone, Copy)]
pub struct QuicEndpointLimits {
    /// Peers to which this node has a connection, or is opening one.
    pub peers: usize,
    /// Connections from peers.
    pub connections: usize,
    /// Connections from peers whose handshake is not complete.
    pub handshakes: usize,
    /// Joins in progress.
    pub joins: usize,
    /// Calls in progress on one connection.
    pub calls_per_connection: usize,
    /// Sessions in progress on one connection.
    pub sessions_per_connection: usize,
}

impl Default for QuicEndpointLimits {
    fn default() -> Self {
        Self {
            peers: 256,
            // Nine for each peer, and room for those that are being replaced.
            connections: 4_096,
            handshakes: 64,
            joins: 8,
            calls_per_connection: limits::CALLS_PER_CONNECTION_MAX,
            sessions_per_connection: limits::SESSIONS_PER_CONNECTION_MAX,
        }
    }
}

/// The parameters of an endpoint.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct QuicEndpointOptions {
    /// The address to listen on; port 0 selects any free port.
    pub address: SocketAddr,
    /// Binds `address` even if no interface has it. It then works as soon as one does, like the other links.
    pub freebind: bool,
    /// The identity of this node.
    pub identity: NodeTlsIdentity,
    pub limits: QuicEndpointLimits,
    /// New addresses of peers that have moved, by their old ones.
    pub moved: BTreeMap<SocketAddr, SocketAddr>,
    /// A simulated network instead of the kernel's.
    pub socket: Option<simulated_socket::SimulatedSocket>,
    /// The protocol version to use: [`VERSION`]. Other values only serve to test the refusal of other versions.
    pub version: u8,
}

impl QuicEndpointOptions {
    /// Options with the default limits, on a real socket.
    #[must_use]
    pub fn new(address: SocketAddr, identity: NodeTlsIdentity) -> Self {
        let limits = QuicEndpointLimits::default();
        Self { address, freebind: false, identity, limits, moved: BTreeMap::new(), socket: None, version: VERSION }
    }
}

/// A bound endpoint. Clones are the same endpoint; when the last one is dropped it closes without waiting.
#[derive(Clone)]
pub struct QuicEndpoint {
    handle: Arc<QuicEndpointCloseGuard>,
    /// Selects the link of bulk connections.
    purpose: LinkPurpose,
    /// Selects the connection on that link.
    lane: Lane,
}

/// Closes the endpoint with the last clone. The endpoint's own tasks hold [`EndpointState`], not this.
struct QuicEndpointCloseGuard {
    shared: Arc<EndpointState>,
}

/// The state that the endpoint's tasks share.
pub(crate) struct EndpointState {
    pub(crate) identity: NodeTlsIdentity,
    pub(crate) limits: QuicEndpointLimits,
    pub(crate) version: u8,
    pub(crate) tls: TlsConfigs,
    pub(crate) counters: Arc<AtomicCounters>,
    pub(crate) service: Arc<dyn PeerRequestHandler>,
    pub(crate) peers: Mutex<HashMap<dial::ConnectionKey, dial::DialState>>,
    pub(crate) links: Arc<LinkRouter>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    pub(crate) congestion: Arc<EndpointCongestion>,
    pub(crate) moved: Mutex<BTreeMap<SocketAddr, SocketAddr>>,
    pub(crate) rejection_log: PeerLogLimiter,
    faults: Arc<LinkFaultInjector>,
    local: SocketAddr,
    quinn: Mutex<Option<quinn::Endpoint>>,
    copy_ports: CopyPorts,
}

impl fmt::Debug for QuicEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shared = self.shared();
        f.debug_struct("Endpoint").field("node", &shared.identity.node()).field("local", &shared.local).finish()
    }
}

impl QuicEndpoint {
    /// Binds the socket and starts to serve. Requires a tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be bound or the identity cannot be used.
    pub fn bind(options: QuicEndpointOptions, service: Arc<dyn PeerRequestHandler>) -> Result<Self, EndpointBindError> {
        let QuicEndpointOptions { address, freebind, identity, limits, moved, socket, version } = options;
        let socket_error = |source| EndpointBindError::Socket { address, source };
        let counters = Arc::new(AtomicCounters::default());
        let tls = TlsConfigs::new(&identity, counters.clone())?;
        let tasks = TaskTracker::new();
        let congestion = if socket.is_some() { EndpointCongestion::simulated() } else { EndpointCongestion::new() };
        let seed = socket.as_ref().map(|socket| socket.seed);

        let port = match socket {
            Some(simulated) => LocalPort::new(simulated.socket, None),
            None => LocalPort::bind(address, freebind),
        };
        let port = port.map_err(socket_error)?;
        let links = LinkRouter::new(port.clone());
        let faults = Arc::new(LinkFaultInjector::new(links.clone()));
        let socket = filtered_socket(port, &links, &counters, &faults).map_err(socket_error)?;
        let local = socket.local_addr().map_err(socket_error)?;
        let quinn = quinn::Endpoint::new_with_abstract_socket(
            quic_config::endpoint(&identity, counters.clone(), seed),
            Some(quic_config::server(&tls, congestion.clone())?),
            socket,
            Arc::new(TaskTrackingQuinnRuntime { tasks: tasks.clone() }),
        )
        .map_err(socket_error)?;

        let shared = Arc::new(EndpointState {
            identity,
            limits,
            version,
            tls,
            counters,
            service,
            peers: Mutex::default(),
            links: links.clone(),
            tasks,
            stop: CancellationToken::new(),
            congestion,
            moved: Mutex::new(moved),
            rejection_log: PeerLogLimiter::default(),
            faults,
            local,
            quinn: Mutex::new(Some(quinn.clone())),
            copy_ports: CopyPorts::default(),
        });
        shared.tasks.spawn(listener::accept(shared.clone(), quinn));
        shared.tasks.spawn(shared.stop.clone().run_until_cancelled_owned(links.probe()));
        shared.tasks.spawn(shared.stop.clone().run_until_cancelled_owned(dial::close_unused(shared.clone())));
        let handle = Arc::new(QuicEndpointCloseGuard { shared });
        Ok(Self { handle, purpose: LinkPurpose::Consensus, lane: Lane::Requests })
    }

    /// The same endpoint, whose bulk calls and sessions use the connection for this purpose, and prefer its link.
    #[must_use]
    pub fn for_purpose(&self, purpose: LinkPurpose) -> Self {
        Self { handle: self.handle.clone(), purpose, lane: Lane::of(purpose) }
    }

    /// The same endpoint, whose sessions use one of the [`COPY_CONNECTIONS`] on the same link. The streams of a copy
    /// count `stream` up.
    #[must_use]
    pub fn for_copy(&self, stream: u8) -> Self {
        Self { lane: Lane::Copy(stream % COPY_CONNECTIONS), ..self.clone() }
    }

    /// Sends copies from UDP ports of their own. Every peer must know those, or a copy would not survive the loss of
    /// its link.
    pub fn use_copy_ports(&self) {
        self.shared().copy_ports.allow();
    }

    /// Sets the addresses of all nodes, and listens on this node's links. Open sessions keep their links.
    ///
    /// # Errors
    /// An address cannot be bound. Everything else has taken effect, and another call tries again.
    pub fn set_links(&self, nodes: &BTreeMap<NodeId, NodeAddresses>) -> Result<(), EndpointBindError> {
        self.shared().links.set_links(self.identity().node(), nodes)
    }

    /// The links on which a peer does not respond, although it does on another.
    #[must_use]
    pub fn failed_links(&self) -> Vec<(NodeId, u8)> {
        self.shared().links.failed_links()
    }

    /// The bytes sent to a peer so far over other links, because `link` had failed or was much slower.
    #[must_use]
    pub fn rerouted_bytes(&self, node: NodeId, link: u8) -> u64 {
        self.shared().links.rerouted_bytes(node, link)
    }

    /// The connection that a call or session would use now.
    pub(crate) fn connection_key(&self, node: NodeId, class: TrafficClass) -> dial::ConnectionKey {
        let is_bulk = class == TrafficClass::Bulk;
        let purpose = if is_bulk { self.purpose } else { LinkPurpose::Consensus };
        let lane = if is_bulk { self.lane } else { Lane::Requests };
        dial::ConnectionKey { node, class, lane, home: self.shared().links.home(node, purpose) }
    }

    /// The link that its bulk calls and sessions with a peer prefer.
    #[must_use]
    pub fn home_link(&self, node: NodeId) -> u8 {
        self.connection_key(node, TrafficClass::Bulk).home
    }

    /// The address on which it listens.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.shared().local
    }

    /// The identity of this node.
    #[must_use]
    pub fn identity(&self) -> &NodeTlsIdentity {
        &self.shared().identity
    }

    /// The counters since it was bound.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.shared().counters.read()
    }

    /// Statistics of the connection to a peer. `None` if this node has not opened one.
    #[must_use]
    pub fn path_stats(&self, node: NodeId, class: TrafficClass) -> Option<QuicPathStats> {
        dial::path_stats(self.shared(), self.connection_key(node, class))
    }

    /// Statistics of the open connections for copies to a peer.
    #[must_use]
    pub fn copy_path_stats(&self, node: NodeId) -> Vec<QuicPathStats> {
        (0..COPY_CONNECTIONS).filter_map(|stream| self.for_copy(stream).path_stats(node, TrafficClass::Bulk)).collect()
    }

    /// True if this node has any open connection of this class to a peer.
    #[must_use]
    pub fn is_connected(&self, node: NodeId, class: TrafficClass) -> bool {
        dial::is_connected(self.shared(), node, class)
    }

    /// Drops the new addresses of moved peers, once every node knows them.
    pub fn forget_moved(&self) {
        self.shared().moved.lock().clear();
    }

    /// Closes the connections that this node opened to a peer that has left the cluster, and frees their slots. A later
    /// call reopens them.
    pub fn forget(&self, node: NodeId) {
        dial::forget(self.shared(), node);
    }

    /// Injects a fault into the traffic with some peers, until a deadline. Replaces any earlier fault.
    pub fn inject_fault(&self, fault: LinkFault) {
        let shared = self.shared();
        let delivering = shared.faults.begin(fault);
        shared.tasks.spawn(shared.stop.clone().run_until_cancelled_owned(delivering));
    }

    /// Ends an injected fault early.
    pub fn clear_fault(&self) {
        self.shared().faults.end();
    }

    /// Closes all connections, drops all calls and sessions being served, and waits for at most three seconds until
    /// peers know of it and every task has ended. The address is free afterwards. Closing twice is allowed.
    pub async fn close(&self) {
        let shared = self.shared();
        let ports = shared.shut_down();
        shared.tasks.close();
        let ended = async {
            for quinn in ports {
                quinn.wait_idle().await;
            }
            shared.tasks.wait().await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, ended).await.is_err() {
            tracing::warn!(local = %shared.local, tasks = shared.tasks.len(), "closed with tasks still running");
        }
    }

    pub(crate) fn shared(&self) -> &Arc<EndpointState> {
        &self.handle.shared
    }
}

/// Datagrams pass from quinn through the filter, which injects faults, to the socket that chooses their link.
fn filtered_socket(
    port: Arc<LocalPort>,
    links: &Arc<LinkRouter>,
    counters: &Arc<AtomicCounters>,
    faults: &Arc<LinkFaultInjector>,
) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let inner = Arc::new(MultiLinkSocket::new(port, links.clone())?);
    Ok(Arc::new(DatagramFilterSocket { inner, counters: counters.clone(), faults: faults.clone() }))
}

impl Drop for QuicEndpointCloseGuard {
    fn drop(&mut self) {
        self.shared.shut_down();
        self.shared.tasks.close();
    }
}

impl EndpointState {
    /// The port on which this node listens. `None` once closed.
    pub(crate) fn main_port(&self) -> Option<SourcePort> {
        Some(SourcePort { quinn: self.quinn.lock().clone()?, local: self.local })
    }

    /// The port that a lane has to itself, if any.
    pub(crate) fn copy_port(&self, lane: Lane) -> Option<SourcePort> {
        let Lane::Copy(number) = lane else { return None };
        if !self.copy_ports.is_allowed() || !self.links.has_unshared_addresses() {
            return None;
        }
        self.copy_ports.get_or_open(number, || {
            // `shut_down` closes the ports after it has set this.
            if self.stop.is_cancelled() {
                return Err(io::ErrorKind::NotConnected.into());
            }
            let socket = filtered_socket(self.links.open_copy_port()?, &self.links, &self.counters, &self.faults)?;
            let local = socket.local_addr()?;
            let config = quic_config::endpoint(&self.identity, self.counters.clone(), None);
            let runtime = Arc::new(TaskTrackingQuinnRuntime { tasks: self.tasks.clone() });
            Ok(SourcePort { quinn: send_batching::endpoint(config, socket, runtime)?, local })
        })
    }

    /// Tells all tasks to stop and closes all connections. Only the first call returns quinn's endpoints, on which to
    /// wait for the close.
    fn shut_down(&self) -> Vec<quinn::Endpoint> {
        self.stop.cancel();
        self.congestion.set_closing();
        let mut ports = self.copy_ports.take();
        ports.extend(self.quinn.lock().take());
        for quinn in &ports {
            quinn.close(0_u32.into(), b"closing");
        }
        self.peers.lock().clear();
        ports
    }
}

/// The tokio runtime, with all of quinn's tasks under the endpoint's tracker.
#[derive(Debug)]
pub(crate) struct TaskTrackingQuinnRuntime {
    pub(crate) tasks: TaskTracker,
}

impl Runtime for TaskTrackingQuinnRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tasks.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
