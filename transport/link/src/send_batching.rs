//! Sends a copy's datagrams forty at a time. Quinn passes only ten to the kernel per call, and each call costs a trip
//! through both network stacks, a wakeup of the receiver and an acknowledgement.
//!
//! The socket collects datagrams, and the runtime sends them whenever one of quinn's tasks yields. So none waits for a
//! timer, or for more data.

use std::{
    future::poll_fn,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use parking_lot::Mutex;
use quinn::{
    AsyncTimer, AsyncUdpSocket, EndpointConfig, Runtime, UdpPoller,
    udp::{RecvMeta, Transmit},
};

use crate::send_batch::SendBatch;

/// A QUIC endpoint that only dials, and that batches what it sends.
pub(crate) fn endpoint(
    config: EndpointConfig,
    socket: Arc<dyn AsyncUdpSocket>,
    runtime: Arc<dyn Runtime>,
) -> io::Result<quinn::Endpoint> {
    let socket = Arc::new(BatchingSocket { inner: socket, batch: Mutex::default() });
    let runtime = Arc::new(FlushingRuntime { inner: runtime, socket: socket.clone() });
    quinn::Endpoint::new_with_abstract_socket(config, None, socket, runtime)
}

#[derive(Debug)]
struct BatchingSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    batch: Mutex<SendBatch>,
}

impl AsyncUdpSocket for BatchingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.batch.lock().push(transmit, self.inner.max_transmit_segments(), |batch| self.inner.try_send(batch))
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(context, buffers, metas)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[derive(Debug)]
struct FlushingRuntime {
    inner: Arc<dyn Runtime>,
    socket: Arc<BatchingSocket>,
}

impl Runtime for FlushingRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.inner.new_timer(at)
    }

    fn spawn(&self, mut task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let socket = self.socket.clone();
        let poll_and_flush = move |context: &mut Context<'_>| {
            let mut poll = task.as_mut().poll(context);
            // A connection yields after twenty datagrams, which is half a batch.
            let is_batch_open = socket.batch.lock().is_open();
            if poll.is_pending() && is_batch_open {
                poll = task.as_mut().poll(context);
            }
            // A full socket has datagrams in flight. Their acknowledgement or timeout leads to the next attempt.
            let _ = socket.batch.lock().flush(|batch| socket.inner.try_send(batch));
            poll
        };
        self.inner.spawn(Box::pin(poll_fn(poll_and_flush)));
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.inner.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }
}
