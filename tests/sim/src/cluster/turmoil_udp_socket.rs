//! Adapts a turmoil UDP socket for quinn: polled readiness and non-blocking sends.
//!
//! One per incarnation, shared by the endpoint's tasks. Its port is freed when they end.

use std::{
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;
use pollux_link::simulated_socket::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use turmoil::net::UdpSocket;

type Readable = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// A bound socket on turmoil's network.
pub(super) struct TurmoilUdpSocket {
    inner: Arc<UdpSocket>,
    /// The wait for a datagram that is under way. It holds the socket's reading end until it is over.
    readable: Mutex<Option<Readable>>,
}

impl TurmoilUdpSocket {
    pub(super) async fn bind(port: u16) -> io::Result<Self> {
        let inner = Arc::new(UdpSocket::bind(("0.0.0.0", port)).await?);
        Ok(Self { inner, readable: Mutex::default() })
    }
}

impl fmt::Debug for TurmoilUdpSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimSocket").field("inner", &self.inner).finish_non_exhaustive()
    }
}

impl AsyncUdpSocket for TurmoilUdpSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritableUdpPoller)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // A host that does not exist (yet) swallows datagrams like a network does.
        drop(self.inner.try_send_to(transmit.contents, transmit.destination));
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (Some(buffer), Some(meta)) = (buffers.first_mut(), meta.first_mut()) else { return Poll::Ready(Ok(0)) };
        let mut readable = self.readable.lock();
        loop {
            if readable.is_none() {
                match self.inner.try_recv_from(buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Poll::Ready(Err(error)),
                    Ok((len, addr)) => {
                        *meta = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
                        return Poll::Ready(Ok(1));
                    }
                }
            }
            let wait = readable.get_or_insert_with(|| {
                let inner = self.inner.clone();
                Box::pin(async move { inner.readable().await })
            });
            let result = std::task::ready!(wait.as_mut().poll(context));
            *readable = None;
            result?;
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

/// turmoil takes every datagram at once.
#[derive(Debug)]
struct AlwaysWritableUdpPoller;

impl UdpPoller for AlwaysWritableUdpPoller {
    fn poll_writable(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
