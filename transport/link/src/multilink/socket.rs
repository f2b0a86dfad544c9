//! The socket that QUIC uses. Until the cluster has a second link, it only passes calls on to the main socket.

use std::{
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};

use super::{port::LocalPort, router::LinkRouter};

#[derive(Debug)]
pub(crate) struct MultiLinkSocket {
    main: Arc<dyn AsyncUdpSocket>,
    port: Arc<LocalPort>,
    router: Arc<LinkRouter>,
}

impl MultiLinkSocket {
    pub(crate) fn new(port: Arc<LocalPort>, router: Arc<LinkRouter>) -> io::Result<Self> {
        let main = port.main_socket().ok_or(io::ErrorKind::NotConnected)?;
        Ok(Self { main, port, router })
    }
}

impl Drop for MultiLinkSocket {
    fn drop(&mut self) {
        self.port.close();
    }
}

impl AsyncUdpSocket for MultiLinkSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(MultiLinkPoller { main: self.main.clone().create_io_poller(), router: self.router.clone() })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !self.router.is_enabled() {
            return self.main.try_send(transmit);
        }
        self.router.send(&self.port, transmit);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Even with a single link: the router wakes the receiver when it gets more.
        self.port.receiver.register(context.waker());
        if self.router.is_enabled() {
            self.port.poll_recv(context, buffers, metas, |buffer, meta| self.router.translate(&self.port, buffer, meta))
        } else {
            self.main.poll_recv(context, buffers, metas)
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.port.local)
    }

    fn max_transmit_segments(&self) -> usize {
        if self.router.is_enabled() { self.port.max_transmit_segments() } else { self.main.max_transmit_segments() }
    }

    fn max_receive_segments(&self) -> usize {
        self.main.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.main.may_fragment()
    }
}

#[derive(Debug)]
struct MultiLinkPoller {
    main: Pin<Box<dyn UdpPoller>>,
    router: Arc<LinkRouter>,
}

impl UdpPoller for MultiLinkPoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // With several links QUIC never waits, since the full socket of a dead link must not block the others.
        if self.router.is_enabled() { Poll::Ready(Ok(())) } else { self.main.as_mut().poll_writable(context) }
    }
}
