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
    congestion_close_bypass::EndpointClosingFlag,
    datagram_filter::DatagramFilterSocket,
    dial::{self, QuicPathStats},
    endpoint_counters::{AtomicCounters, Counters},
    error::EndpointBindError,
    fault_injection::{LinkFault, LinkFaultInjector},
    identity::NodeTlsIdentity,
    listener,
    log_limiter::PeerLogLimiter,
    multilink::{LinkRouter, MultiLinkSocket, NodeAddresses, open_socket},
    quic_config,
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
            connections: 1_280,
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
    pub(crate) closing: EndpointClosingFlag,
    pub(crate) moved: Mutex<BTreeMap<SocketAddr, SocketAddr>>,
    pub(crate) rejection_log: PeerLogLimiter,
    faults: Arc<LinkFaultInjector>,
    local: SocketAddr,
    quinn: Mutex<Option<quinn::Endpoint>>,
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
        let closing = EndpointClosingFlag::default();
        let runtime: Arc<dyn Runtime> = Arc::new(TaskTrackingQuinnRuntime { tasks: tasks.clone() });
        let seed = socket.as_ref().map(|socket| socket.seed);

        // Datagrams pass from quinn through the filter, which injects faults, to the socket that chooses their link.
        let socket = match socket {
            Some(simulated) => MultiLinkSocket::new(simulated.socket, None).map_err(socket_error)?,
            None => bind_real_socket(address, freebind, &*runtime).map_err(socket_error)?,
        };
        let links = socket.router();
        let socket: Arc<dyn AsyncUdpSocket> = Arc::new(socket);
        let local = socket.local_addr().map_err(socket_error)?;
        let faults = Arc::new(LinkFaultInjector::new(&socket));
        let quinn = quinn::Endpoint::new_with_abstract_socket(
            quic_config::endpoint(&identity, counters.clone(), seed),
            Some(quic_config::server(&tls, closing.clone())?),
            Arc::new(DatagramFilterSocket { inner: socket, counters: counters.clone(), faults: faults.clone() }),
            runtime,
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
            closing,
            moved: Mutex::new(moved),
            rejection_log: PeerLogLimiter::default(),
            faults,
            local,
            quinn: Mutex::new(Some(quinn.clone())),
        });
        shared.tasks.spawn(listener::accept(shared.clone(), quinn));
        shared.tasks.spawn(shared.stop.clone().run_until_cancelled_owned(links.probe()));
        Ok(Self { handle: Arc::new(QuicEndpointCloseGuard { shared }), purpose: LinkPurpose::Consensus })
    }

    /// The same endpoint, whose bulk calls and sessions prefer the link for this purpose.
    #[must_use]
    pub fn for_purpose(&self, purpose: LinkPurpose) -> Self {
        Self { handle: self.handle.clone(), purpose }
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

    /// The connection that a call or session would use now.
    pub(crate) fn connection_key(&self, node: NodeId, class: TrafficClass) -> dial::ConnectionKey {
        let purpose = if class == TrafficClass::Bulk { self.purpose } else { LinkPurpose::Consensus };
        dial::ConnectionKey { node, class, home: self.shared().links.home(node, purpose) }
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
        // The filter sees the addresses that QUIC uses, and those are aliases for all links but the main one.
        let peers = shared.links.with_aliases(&fault.peers);
        let delivering = shared.faults.begin(LinkFault { peers, ..fault });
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
        let quinn = shared.shut_down();
        shared.tasks.close();
        let ended = async {
            if let Some(quinn) = quinn {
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

fn bind_real_socket(address: SocketAddr, freebind: bool, runtime: &dyn Runtime) -> io::Result<MultiLinkSocket> {
    // The runtime consumes a socket, and the router needs its own handle to enlarge the send buffer later.
    let handle = open_socket(address, freebind)?;
    let main = runtime.wrap_udp_socket(handle.try_clone()?)?;
    MultiLinkSocket::new(main, Some(handle))
}

impl Drop for QuicEndpointCloseGuard {
    fn drop(&mut self) {
        self.shared.shut_down();
        self.shared.tasks.close();
    }
}

impl EndpointState {
    /// `None` once closed.
    pub(crate) fn quinn(&self) -> Option<quinn::Endpoint> {
        self.quinn.lock().clone()
    }

    /// Tells all tasks to stop and closes all connections. Only the first call returns quinn's endpoint, on which to
    /// wait for the close.
    fn shut_down(&self) -> Option<quinn::Endpoint> {
        self.stop.cancel();
        self.closing.set();
        let quinn = self.quinn.lock().take();
        if let Some(quinn) = &quinn {
            quinn.close(0_u32.into(), b"closing");
        }
        self.peers.lock().clear();
        quinn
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
