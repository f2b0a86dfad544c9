//! Fault injection between this node and its peers: partitions, delay and packet loss.
//!
//! The endpoint's socket consults [`LinkFaultInjector`] for each datagram. A fault needs no cleanup: each datagram
//! checks its deadline, and it ends with the process at the latest. Without a fault, a datagram costs one flag check.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket,
    udp::{EcnCodepoint, RecvMeta, Transmit},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use crate::multilink::LinkRouter;

/// Maximum number of delayed datagrams. Further ones are lost, as in a network with full queues.
const DELAYED_MAX: usize = 4_096;

/// The effect of a fault on datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFaultKind {
    /// All are dropped.
    Cut,
    /// Outgoing datagrams are delayed by this time.
    Slow(Duration),
    /// This percentage is dropped.
    Lose(u8),
}

/// The direction of the traffic that a fault concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFaultDirection {
    /// Both directions.
    Both,
    /// From the peers to this node.
    In,
    /// From this node to the peers.
    Out,
}

/// A fault between this node and some peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkFault {
    pub kind: LinkFaultKind,
    /// The addresses at which these peers listen.
    pub peers: BTreeSet<SocketAddr>,
    pub direction: LinkFaultDirection,
    /// The time at which it ends.
    pub until: Instant,
}

/// Applies the active fault, if any.
#[derive(Debug)]
pub(crate) struct LinkFaultInjector {
    /// Knows whose address QUIC uses.
    links: Arc<LinkRouter>,
    /// Fast path: false if no fault is active.
    active: AtomicBool,
    current: Mutex<Option<ActiveLinkFault>>,
}

#[derive(Debug)]
struct ActiveLinkFault {
    fault: LinkFault,
    /// Number of datagrams that might have been lost.
    seen: u64,
    /// Queue of delayed datagrams.
    delayed: mpsc::Sender<DelayedDatagram>,
}

/// A delayed datagram, with the fields of [`Transmit`].
#[derive(Debug)]
struct DelayedDatagram {
    due: Instant,
    /// The socket without faults. It belongs to the endpoint, which closes it.
    socket: Weak<dyn AsyncUdpSocket>,
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    contents: Vec<u8>,
    segment_size: Option<usize>,
    src_ip: Option<std::net::IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DatagramFaultAction {
    Pass,
    Discard,
    Delay(Duration),
}

impl LinkFaultInjector {
    pub(crate) fn new(links: Arc<LinkRouter>) -> Self {
        Self { links, active: AtomicBool::new(false), current: Mutex::default() }
    }

    /// Starts a fault, replacing any earlier one. The caller runs the returned future, which sends delayed datagrams.
    pub(crate) fn begin(&self, fault: LinkFault) -> impl Future<Output = ()> + Send + use<> {
        let (delayed, waiting) = mpsc::channel(DELAYED_MAX);
        *self.current.lock() = Some(ActiveLinkFault { fault, seen: 0, delayed });
        self.active.store(true, Ordering::Relaxed);
        deliver(waiting)
    }

    /// Ends the fault early.
    pub(crate) fn end(&self) {
        self.active.store(false, Ordering::Relaxed);
        *self.current.lock() = None;
    }

    /// True if datagrams have to be checked individually.
    pub(crate) fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed)
    }

    /// True if the outgoing datagram was dropped or delayed.
    pub(crate) fn intercept_send(&self, socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>) -> bool {
        if !self.is_active() {
            return false;
        }
        match self.action_for(transmit.destination, LinkFaultDirection::Out) {
            DatagramFaultAction::Pass => false,
            DatagramFaultAction::Discard => true,
            DatagramFaultAction::Delay(time) => {
                self.delay(socket, transmit, time);
                true
            }
        }
    }

    /// Removes dropped datagrams from a contiguous batch of received ones.
    pub(crate) fn filter_received(&self, buffer: &mut [u8], meta: &mut RecvMeta) {
        if self.is_active() {
            let length = meta.len.min(buffer.len());
            let stride = meta.stride.max(1);
            meta.len = retain_segments(buffer, length, stride, || {
                self.action_for(meta.addr, LinkFaultDirection::In) == DatagramFaultAction::Pass
            });
        }
    }

    fn action_for(&self, peer: SocketAddr, direction: LinkFaultDirection) -> DatagramFaultAction {
        let peer = self.links.main_address(peer);
        let mut current = self.current.lock();
        if let Some(active) = current.as_mut()
            && Instant::now() < active.fault.until
        {
            return active.action_for(peer, direction);
        }

        // No timer ends a fault: the first datagram after its deadline does.
        *current = None;
        self.active.store(false, Ordering::Relaxed);
        DatagramFaultAction::Pass
    }

    fn delay(&self, socket: &Arc<dyn AsyncUdpSocket>, transmit: &Transmit<'_>, time: Duration) {
        let delayed = DelayedDatagram {
            due: Instant::now() + time,
            socket: Arc::downgrade(socket),
            destination: transmit.destination,
            ecn: transmit.ecn,
            contents: transmit.contents.to_vec(),
            segment_size: transmit.segment_size,
            src_ip: transmit.src_ip,
        };
        let current = self.current.lock();
        if let Some(active) = &*current {
            // If the queue is full, the datagram is lost.
            let _ = active.delayed.try_send(delayed);
        }
    }
}

impl ActiveLinkFault {
    fn action_for(&mut self, peer: SocketAddr, direction: LinkFaultDirection) -> DatagramFaultAction {
        let LinkFault { kind, peers, direction: affected, .. } = &self.fault;
        let is_affected_direction = *affected == LinkFaultDirection::Both || *affected == direction;
        if !peers.contains(&peer) || !is_affected_direction {
            return DatagramFaultAction::Pass;
        }
        match kind {
            LinkFaultKind::Cut => DatagramFaultAction::Discard,
            LinkFaultKind::Slow(time) if direction == LinkFaultDirection::Out => DatagramFaultAction::Delay(*time),
            LinkFaultKind::Slow(_) => DatagramFaultAction::Pass,
            LinkFaultKind::Lose(percent) => {
                self.seen += 1;
                if is_lost(self.seen, *percent) { DatagramFaultAction::Discard } else { DatagramFaultAction::Pass }
            }
        }
    }
}

/// True for `percent` % of all numbers. Multiples of the golden ratio are evenly spread and deterministic, which
/// simulations need.
fn is_lost(number: u64, percent: u8) -> bool {
    // The fractional part of that multiple, in units of 2^-32.
    let fraction = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    let percentile = (fraction * 100) >> 32;
    percentile < u64::from(percent)
}

/// Keeps the parts of `stride` bytes that pass, and returns their length.
fn retain_segments(buffer: &mut [u8], length: usize, stride: usize, mut passes: impl FnMut() -> bool) -> usize {
    let mut kept = 0;
    for start in (0..length).step_by(stride) {
        let end = length.min(start + stride);
        if passes() {
            buffer.copy_within(start..end, kept);
            kept += end - start;
        }
    }
    kept
}

/// Sends delayed datagrams when they are due. Ends with the fault, once all have left.
async fn deliver(mut waiting: mpsc::Receiver<DelayedDatagram>) {
    while let Some(DelayedDatagram { due, socket, destination, ecn, contents, segment_size, src_ip }) =
        waiting.recv().await
    {
        sleep_until(due).await;
        let Some(socket) = socket.upgrade() else { continue };
        // A socket that is full loses it.
        let _ = socket.try_send(&Transmit { destination, ecn, contents: &contents, segment_size, src_ip });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_datagrams_leave_no_gap_and_the_others_keep_their_order() {
        let mut received = *b"aaabbbcccd";
        let mut number = 0;
        let passes = || {
            number += 1;
            number != 2
        };
        assert_eq!(retain_segments(&mut received, 10, 3, passes), 7);
        assert_eq!(&received[..7], b"aaacccd");
        assert_eq!(retain_segments(&mut received, 7, 3, || false), 0);
    }

    #[test]
    fn loss_rate_matches_the_percentage() {
        for percent in [0, 10, 50, 100] {
            let lost = (0..10_000).filter(|number| is_lost(*number, percent)).count();
            assert!(lost.abs_diff(usize::from(percent) * 100) < 200, "{percent} %: {lost} of 10000");
        }
    }
}
