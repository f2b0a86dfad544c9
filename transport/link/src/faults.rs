//! Faults on purpose between this node and its peers: datagrams that are dropped, delayed or lost.
//!
//! The endpoint's socket asks [`Faults`] about each datagram. A fault needs nobody to end it, because each datagram checks
//! its deadline, and it ends with the process at the latest. While there is none, a datagram costs one look at a flag.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quinn::{
    AsyncUdpSocket,
    udp::{EcnCodepoint, RecvMeta, Transmit},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

/// Maximum number of delayed datagrams. Further ones are lost, as in a network with full queues.
const LATE_MAX: usize = 4_096;

/// The effect of a fault on datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    /// All are dropped.
    Cut,
    /// Those that this node sends leave so much later.
    Slow(Duration),
    /// So many of a hundred are dropped.
    Lose(u8),
}

/// The direction of the traffic that a fault concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// Both directions.
    Both,
    /// From the peers to this node.
    In,
    /// From this node to the peers.
    Out,
}

/// A fault between this node and some peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disturbance {
    /// Its effect.
    pub harm: Harm,
    /// The addresses at which these peers listen. They send from there, too.
    pub peers: BTreeSet<SocketAddr>,
    /// The direction.
    pub way: Way,
    /// The time at which it ends.
    pub until: Instant,
}

/// The fault in force, if any.
#[derive(Debug)]
pub(crate) struct Faults {
    /// The socket without faults. It belongs to the endpoint, which closes it.
    socket: Weak<dyn AsyncUdpSocket>,
    /// False: nothing else here has to be looked at.
    on: AtomicBool,
    now: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    what: Disturbance,
    /// Number of datagrams that might have been lost.
    seen: u64,
    /// Takes datagrams that leave later.
    late: mpsc::Sender<Late>,
}

/// A datagram that leaves later, as [`Transmit`] describes it.
#[derive(Debug)]
struct Late {
    due: Instant,
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    contents: Vec<u8>,
    segment_size: Option<usize>,
    src_ip: Option<std::net::IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Passes,
    Lost,
    Waits(Duration),
}

impl Faults {
    pub(crate) fn new(socket: &Arc<dyn AsyncUdpSocket>) -> Self {
        Self { socket: Arc::downgrade(socket), on: AtomicBool::new(false), now: Mutex::default() }
    }

    /// Begins a fault, which replaces an earlier one. The caller runs the returned work, which sends delayed datagrams.
    pub(crate) fn begin(&self, what: Disturbance) -> impl Future<Output = ()> + Send + use<> {
        let (late, waiting) = mpsc::channel(LATE_MAX);
        *self.lock() = Some(Running { what, seen: 0, late });
        self.on.store(true, Ordering::Relaxed);
        deliver(self.socket.clone(), waiting)
    }

    /// Ends the fault before its time.
    pub(crate) fn end(&self) {
        self.on.store(false, Ordering::Relaxed);
        *self.lock() = None;
    }

    /// True if datagrams have to be looked at one by one.
    pub(crate) fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    /// True if a datagram that is to be sent was lost, or leaves later.
    pub(crate) fn keeps(&self, transmit: &Transmit<'_>) -> bool {
        self.is_on()
            && match self.fate(transmit.destination, Way::Out) {
                Fate::Passes => false,
                Fate::Lost => true,
                Fate::Waits(time) => {
                    self.delay(transmit, time);
                    true
                }
            }
    }

    /// Removes the lost ones among received datagrams, which lie one behind the other.
    pub(crate) fn thin_out(&self, buffer: &mut [u8], meta: &mut RecvMeta) {
        if self.is_on() {
            let (length, stride) = (meta.len.min(buffer.len()), meta.stride.max(1));
            meta.len = keep(buffer, length, stride, || self.fate(meta.addr, Way::In) == Fate::Passes);
        }
    }

    fn fate(&self, peer: SocketAddr, way: Way) -> Fate {
        let mut now = self.lock();
        if now.as_ref().is_none_or(|running| Instant::now() >= running.what.until) {
            *now = None;
            self.on.store(false, Ordering::Relaxed);
        }
        now.as_mut().map_or(Fate::Passes, |running| running.fate(peer, way))
    }

    fn delay(&self, transmit: &Transmit<'_>, time: Duration) {
        let late = Late {
            due: Instant::now() + time,
            destination: transmit.destination,
            ecn: transmit.ecn,
            contents: transmit.contents.to_vec(),
            segment_size: transmit.segment_size,
            src_ip: transmit.src_ip,
        };
        let now = self.lock();
        if let Some(running) = &*now {
            // If there is no room, the datagram is lost.
            let _ = running.late.try_send(late);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running>> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Running {
    fn fate(&mut self, peer: SocketAddr, way: Way) -> Fate {
        let Disturbance { harm, peers, way: disturbed, .. } = &self.what;
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        if !peers.contains(&peer) || (*disturbed != Way::Both && *disturbed != way) {
            return Fate::Passes;
        }
        match harm {
            Harm::Cut => Fate::Lost,
            Harm::Slow(time) if way == Way::Out => Fate::Waits(*time),
            Harm::Slow(_) => Fate::Passes,
            Harm::Lose(percent) => {
                self.seen += 1;
                if is_lost(self.seen, *percent) { Fate::Lost } else { Fate::Passes }
            }
        }
    }
}

/// True for `percent` of a hundred numbers. Multiples of the golden ratio are spread evenly, and are the same each time,
/// which a simulation needs.
fn is_lost(number: u64, percent: u8) -> bool {
    let part = number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    (part * 100) >> 32 < u64::from(percent)
}

/// Keeps the parts of `stride` bytes that pass, and returns their length.
fn keep(buffer: &mut [u8], length: usize, stride: usize, mut passes: impl FnMut() -> bool) -> usize {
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

/// Sends delayed datagrams when they are due. Ends with the fault, once all have left, or with the socket.
async fn deliver(socket: Weak<dyn AsyncUdpSocket>, mut waiting: mpsc::Receiver<Late>) {
    while let Some(Late { due, destination, ecn, contents, segment_size, src_ip }) = waiting.recv().await {
        sleep_until(due).await;
        let Some(socket) = socket.upgrade() else { return };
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
        assert_eq!(keep(&mut received, 10, 3, passes), 7);
        assert_eq!(&received[..7], b"aaacccd");
        assert_eq!(keep(&mut received, 7, 3, || false), 0);
    }

    #[test]
    fn so_many_of_a_hundred_are_lost() {
        for percent in [0, 10, 50, 100] {
            let lost = (0..10_000).filter(|number| is_lost(*number, percent)).count();
            assert!(lost.abs_diff(usize::from(percent) * 100) < 200, "{percent} %: {lost} of 10000");
        }
    }
}
