//! Socket wrapper that inspects each datagram for quinn. It counts received ones that cannot be QUIC, since quinn drops
//! them silently, and drops or delays those affected by an injected fault.

use std::{
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};

use crate::{endpoint_counters::AtomicCounters, fault_injection::LinkFaultInjector};

/// The version number of QUIC itself (RFC 9000, 15).
pub(crate) const QUIC_V1: u32 = 1;

#[derive(Debug)]
pub(crate) struct DatagramFilterSocket {
    pub(crate) inner: Arc<dyn AsyncUdpSocket>,
    pub(crate) counters: Arc<AtomicCounters>,
    pub(crate) faults: Arc<LinkFaultInjector>,
}

impl AsyncUdpSocket for DatagramFilterSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.faults.intercept_send(&self.inner, transmit) { Ok(()) } else { self.inner.try_send(transmit) }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = ready!(self.inner.poll_recv(context, buffers, meta))?;
        for (buffer, meta) in buffers.iter_mut().zip(meta.iter_mut()).take(received) {
            self.faults.filter_received(buffer, meta);
            let bytes = &buffer[..meta.len.min(buffer.len())];
            for datagram in bytes.chunks(meta.stride.max(1)) {
                if !could_be_quic(datagram) {
                    self.counters.garbage.increment();
                    tracing::debug!(from = %meta.addr, bytes = datagram.len(), "received a datagram that is not QUIC");
                }
            }
        }
        Poll::Ready(Ok(received))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        // Faults apply to individual datagrams.
        if self.faults.is_active() { 1 } else { self.inner.max_transmit_segments() }
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

/// True if quinn examines the datagram any further: the fixed bit is set and, in a long header, the version is the
/// supported one or that of a version negotiation.
fn could_be_quic(datagram: &[u8]) -> bool {
    const LONG: u8 = 0x80;
    const FIXED: u8 = 0x40;
    const VERSION_NEGOTIATION: u32 = 0;

    let Some((first, rest)) = datagram.split_first() else { return false };
    if first & LONG == 0 {
        return first & FIXED != 0;
    }
    let Some(version) = rest.first_chunk::<4>() else { return false };
    match u32::from_be_bytes(*version) {
        VERSION_NEGOTIATION => true,
        QUIC_V1 => first & FIXED != 0,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_quic_datagrams_are_detected() {
        assert!(could_be_quic(&[0xc0, 0, 0, 0, 1, 8]), "an initial packet");
        assert!(could_be_quic(&[0x80, 0, 0, 0, 0, 8]), "a version negotiation");
        assert!(could_be_quic(&[0x40, 1, 2, 3]), "a packet of an open connection");
        assert!(!could_be_quic(b""), "nothing");
        assert!(!could_be_quic(&[0xc0, 0, 0]), "a truncated header");
        assert!(!could_be_quic(&[0xc0, 0, 0, 0, 2, 8]), "another version");
        assert!(!could_be_quic(&[0x80, 0, 0, 0, 1, 8]), "without the fixed bit");
        assert!(!could_be_quic(b"\x16\x03\x01 a TLS record"), "without the fixed bit");
    }
}
