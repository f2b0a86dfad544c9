//! One UDP port of this node: a socket for each link.

use std::{
    collections::VecDeque,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use pollux_wire::links::LINKS_MAX;
use quinn::{
    AsyncUdpSocket, Runtime as _, TokioRuntime,
    udp::{EcnCodepoint, RecvMeta, Transmit},
};
use rustix::net::{self, sockopt};

use super::datagrams;
use crate::error::EndpointBindError;

/// Size of a socket's buffer in each direction, in bytes. The usual 208 KiB overflow before a busy host gets round to
/// reading.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// Larger tunnelled datagrams are sent one by one. The other link may have a smaller MTU, and when the kernel refuses a
/// batch for that reason, quinn stops batching for good.
const BATCHED_DATAGRAM_BYTES_MAX: usize = 1_472;

/// The sockets by link, each with its address.
type LinkSockets = [Option<(SocketAddr, Arc<dyn AsyncUdpSocket>)>; LINKS_MAX as usize];

/// It has sockets only while its [`MultiLinkSocket`](super::MultiLinkSocket) lives.
#[derive(Debug)]
pub(crate) struct LocalPort {
    /// The address on link 0.
    pub(super) local: SocketAddr,
    /// A duplicate of that socket, unless it is simulated.
    main_handle: Mutex<Option<UdpSocket>>,
    sockets: Mutex<Arc<LinkSockets>>,
    /// Batches that were taken out of the tunnel, and that QUIC has not received yet.
    untunnelled: Mutex<VecDeque<(RecvMeta, Vec<u8>)>>,
    /// Woken when there are new sockets to poll.
    pub(super) receiver: AtomicWaker,
    /// Counts polls, so that each begins with another link.
    polls: AtomicUsize,
}

/// Binds a socket. With `freebind`, its interface may be missing or down.
fn open_socket(address: SocketAddr, freebind: bool) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() { net::AddressFamily::INET } else { net::AddressFamily::INET6 };
    let socket = net::socket_with(family, net::SocketType::DGRAM, net::SocketFlags::CLOEXEC, None)?;
    sockopt::set_ip_freebind(&socket, freebind)?;
    net::bind(&socket, &address)?;
    // The forced variants exceed the system's maximum and need privileges. Otherwise the maximum applies, which is
    // slower but still correct.
    let receive = sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER_BYTES));
    let send = sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER_BYTES);
    if let Err(error) = receive.and(send) {
        tracing::debug!(%error, "the socket keeps the system's buffer sizes");
    }
    Ok(socket.into())
}

/// With several links, a full socket drops datagrams instead of making QUIC wait, since a dead link must not block the
/// others. A large buffer makes that rare.
fn enlarge_send_buffer(socket: &UdpSocket) {
    if let Err(error) = sockopt::set_socket_send_buffer_size_force(socket, SOCKET_BUFFER_BYTES) {
        tracing::debug!(%error, "the socket keeps the system's send buffer size");
    }
}

/// Binds the socket of a link other than the main one.
fn open_link_socket(address: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    let socket = open_socket(address, true)?;
    enlarge_send_buffer(&socket);
    TokioRuntime.wrap_udp_socket(socket)
}

/// The form of `address` that a socket bound to `local` uses.
pub(super) fn as_seen_from(local: SocketAddr, address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(v4) if local.is_ipv6() => SocketAddr::new(IpAddr::V6(v4.ip().to_ipv6_mapped()), v4.port()),
        SocketAddr::V4(_) | SocketAddr::V6(_) => address,
    }
}

impl LocalPort {
    /// Binds the socket of link 0. With `freebind`, its interface may be missing or down.
    pub(crate) fn bind(address: SocketAddr, freebind: bool) -> io::Result<Arc<Self>> {
        // The runtime consumes a socket, and the send buffer is enlarged later through a handle.
        let handle = open_socket(address, freebind)?;
        let main = TokioRuntime.wrap_udp_socket(handle.try_clone()?)?;
        Self::new(main, Some(handle))
    }

    pub(crate) fn new(main: Arc<dyn AsyncUdpSocket>, main_handle: Option<UdpSocket>) -> io::Result<Arc<Self>> {
        let local = main.local_addr()?;
        Ok(Arc::new(Self {
            local,
            main_handle: Mutex::new(main_handle),
            sockets: Mutex::new(Arc::new([Some((local, main)), None, None, None])),
            untunnelled: Mutex::default(),
            receiver: AtomicWaker::new(),
            polls: AtomicUsize::new(0),
        }))
    }

    /// Closes the sockets.
    pub(super) fn close(&self) {
        *self.sockets.lock() = Arc::default();
        *self.main_handle.lock() = None;
    }

    fn sockets(&self) -> Arc<LinkSockets> {
        self.sockets.lock().clone()
    }

    /// The socket of link 0; `None` once closed.
    pub(super) fn main_socket(&self) -> Option<Arc<dyn AsyncUdpSocket>> {
        self.sockets()[0].as_ref().map(|(_, socket)| socket.clone())
    }

    /// Gives each link but the main one a socket at its `address`, if it has one. A failure does not keep the other
    /// links from being bound; the last one is returned.
    pub(super) fn rebind(&self, address: impl Fn(u8) -> Option<SocketAddr>) -> Result<(), EndpointBindError> {
        let mut current = self.sockets.lock();
        let is_closed = current[0].is_none();
        if is_closed {
            return Ok(());
        }

        let mut sockets = current.as_ref().clone();
        let mut result = Ok(());
        for (slot, link) in sockets.iter_mut().zip(0..).skip(1) {
            let bound = slot.as_ref().map(|(address, _)| *address);
            let wanted = address(link);
            if bound == wanted {
                continue;
            }

            *slot = None;
            let Some(address) = wanted else { continue };
            match open_link_socket(address) {
                Ok(socket) => *slot = Some((address, socket)),
                Err(source) => result = Err(EndpointBindError::Socket { address, source }),
            }
        }
        *current = Arc::new(sockets);
        drop(current);

        if let Some(main) = &*self.main_handle.lock() {
            enlarge_send_buffer(main);
        }
        // The receiver has to poll the new sockets.
        self.receiver.wake();
        result
    }

    pub(super) fn send_on(
        &self,
        link: u8,
        destination: SocketAddr,
        contents: &[u8],
        segment_size: Option<usize>,
        ecn: Option<EcnCodepoint>,
    ) {
        if let Some(Some((_, socket))) = self.sockets().get(usize::from(link)) {
            // An error is a lost datagram, which QUIC or the probes notice.
            let _ = socket.try_send(&Transmit { destination, ecn, contents, segment_size, src_ip: None });
        }
    }

    /// Sends a transmission of a connection with this home over `link`.
    pub(super) fn forward(&self, home: u8, link: u8, to: SocketAddr, transmit: &Transmit<'_>) {
        if link == home {
            self.send_on(link, to, transmit.contents, transmit.segment_size, transmit.ecn);
            return;
        }

        // In the tunnel, each datagram is one byte longer: its prefix names the home link.
        let datagram_bytes = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        let tunnelled = datagrams::tunnel(home, transmit.contents, datagram_bytes);
        if datagram_bytes < BATCHED_DATAGRAM_BYTES_MAX {
            let segment_size = transmit.segment_size.map(|size| size + 1);
            self.send_on(link, to, &tunnelled, segment_size, transmit.ecn);
        } else {
            for datagram in tunnelled.chunks(datagram_bytes + 1) {
                self.send_on(link, to, datagram, None, transmit.ecn);
            }
        }
    }

    /// Queues a datagram from the tunnel. If it `continues` a received batch, it joins the last queued one where it
    /// can.
    pub(super) fn enqueue(&self, meta: RecvMeta, payload: &[u8], continues: bool) {
        let mut queue = self.untunnelled.lock();
        if continues && let Some((batch_meta, batch)) = queue.back_mut() {
            // A batch has one sender, and only its last datagram may be shorter than the stride. It must not outgrow
            // the received batch, which is known to fit into one of QUIC's buffers.
            let same_sender = batch_meta.addr == meta.addr;
            let keeps_stride = payload.len() <= batch_meta.stride && batch.len().is_multiple_of(batch_meta.stride);
            let has_room = batch.len() + payload.len() <= meta.len;
            if same_sender && keeps_stride && has_room {
                batch.extend_from_slice(payload);
                return;
            }
        }
        queue.push_back((RecvMeta { stride: payload.len(), ..meta }, payload.to_vec()));
    }

    /// Fills buffers from the queue, and returns their number.
    fn dequeue(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let mut queue = self.untunnelled.lock();
        let count = queue.len().min(buffers.len()).min(metas.len());
        for (index, (batch_meta, batch)) in queue.drain(..count).enumerate() {
            let buffer = &mut buffers[index];
            let len = batch.len().min(buffer.len());
            buffer[..len].copy_from_slice(&batch[..len]);
            metas[index] = RecvMeta { len, ..batch_meta };
        }
        count
    }

    /// Receives from any link. Each batch that does not come from the tunnel is passed to `translate`.
    pub(super) fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
        translate: impl Fn(&mut [u8], &mut RecvMeta),
    ) -> Poll<io::Result<usize>> {
        let dequeued = self.dequeue(buffers, metas);
        if dequeued > 0 {
            return Poll::Ready(Ok(dequeued));
        }

        // The links take turns, so that a busy one cannot starve the others.
        let sockets = self.sockets();
        let first = self.polls.fetch_add(1, Ordering::Relaxed) % usize::from(LINKS_MAX);
        for (_, socket) in sockets[first..].iter().chain(&sockets[..first]).flatten() {
            if let Poll::Ready(count) = socket.poll_recv(context, buffers, metas)? {
                for (buffer, meta) in buffers.iter_mut().zip(metas).take(count) {
                    translate(buffer, meta);
                }
                return Poll::Ready(Ok(count));
            }
        }
        Poll::Pending
    }

    pub(super) fn max_transmit_segments(&self) -> usize {
        self.sockets().iter().flatten().map(|(_, socket)| socket.max_transmit_segments()).min().unwrap_or(1)
    }
}
