//! Congestion control: Cubic, with two exceptions.
//!
//! - While guests wait for this node's traffic, a copy keeps the link's queue short ([`CopyWindow`]). That costs CPU
//!   time, so it does not at other times.
//! - The window is lifted when the endpoint closes. Quinn delays the close packet while the window is full, and a
//!   closing connection never sees its window reopen (quinn 2785, fixed after 0.11.19), so a peer in mid-transfer would
//!   wait for its idle timeout. After the close only that packet is left to send.

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use crate::{
    copy_window::{CopyWindow, DRAIN_INTERVAL},
    lane::Lane,
};

/// Size of the largest datagram, in bytes. Quinn passes up to ten to the kernel at once, and together they must stay
/// below 64 KiB or the connection collapses; jumbo frames carry 6,500 with a margin.
pub(crate) const MTU_MAX: u16 = 6500;
/// Initial congestion window, in bytes: twenty of the largest datagrams. Nodes are close to each other, and a gigabit
/// link carries this in a millisecond; quinn's 12,000 bytes have room for only one such datagram.
const INITIAL_WINDOW_BYTES: u64 = 20 * MTU_MAX as u64;
/// The least window of a copy, in datagrams: enough to be acknowledged without a delay.
const COPY_DATAGRAMS_MIN: u64 = 10;
/// Copies keep the queue short for this long after a guest's traffic.
const GUEST_TRAFFIC_LASTS: Duration = Duration::from_secs(5);

/// The state that the controllers of an endpoint's connections share.
#[derive(Debug)]
pub(crate) struct EndpointCongestion {
    is_closing: AtomicBool,
    /// A simulation must not depend on the wall clock.
    is_simulated: bool,
    created: Instant,
    /// The end of the time in which copies keep the queue short, in milliseconds since `created`.
    guest_traffic_until_ms: AtomicU64,
}

impl EndpointCongestion {
    pub(crate) fn new() -> Arc<Self> {
        Self::create(false)
    }

    pub(crate) fn simulated() -> Arc<Self> {
        Self::create(true)
    }

    fn create(is_simulated: bool) -> Arc<Self> {
        let created = tokio::time::Instant::now().into_std();
        Arc::new(Self {
            is_closing: AtomicBool::new(false),
            is_simulated,
            created,
            guest_traffic_until_ms: AtomicU64::new(0),
        })
    }

    pub(crate) fn set_closing(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    fn millis(&self, time: Instant) -> u64 {
        u64::try_from(time.saturating_duration_since(self.created).as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn note_guest_traffic(&self) {
        let until = tokio::time::Instant::now().into_std() + GUEST_TRAFFIC_LASTS;
        self.guest_traffic_until_ms.store(self.millis(until), Ordering::Relaxed);
    }

    /// The next full second of the wall clock, so that the copies of all hosts drain a switch's queue together.
    fn next_drain(&self, now: Instant) -> Instant {
        let clock = if self.is_simulated {
            now.saturating_duration_since(self.created)
        } else {
            SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
        };
        now + DRAIN_INTERVAL.saturating_sub(Duration::from_nanos(clock.subsec_nanos().into()))
    }

    fn has_guest_traffic(&self, now: Instant) -> bool {
        self.millis(now) < self.guest_traffic_until_ms.load(Ordering::Relaxed)
    }
}

/// Lets a session influence the controller of its connection, and those of the endpoint's copies.
#[derive(Debug, Clone)]
pub(crate) struct CongestionHandle {
    pub(crate) endpoint: Arc<EndpointCongestion>,
    /// The dialling side knows this from the lane. The other side learns it from a session.
    carries_copies: Arc<AtomicBool>,
}

impl CongestionHandle {
    /// `None` for a controller that [`CongestionControllerFactory`] did not build.
    pub(crate) fn of(controller: Box<dyn Controller>) -> Option<Self> {
        Some(controller.into_any().downcast::<CongestionController>().ok()?.handle)
    }

    pub(crate) fn note_copies(&self) {
        self.carries_copies.store(true, Ordering::Relaxed);
    }
}

pub(crate) struct CongestionControllerFactory {
    pub(crate) endpoint: Arc<EndpointCongestion>,
    pub(crate) lane: Lane,
}

impl ControllerFactory for CongestionControllerFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(INITIAL_WINDOW_BYTES);
        let inner = Arc::new(cubic).build(now, current_mtu);
        let carries_copies = Arc::new(AtomicBool::new(matches!(self.lane, Lane::Copy(_))));
        let handle = CongestionHandle { endpoint: self.endpoint.clone(), carries_copies };
        Box::new(CongestionController { handle, inner, mtu: current_mtu, copy_window: None })
    }
}

struct CongestionController {
    handle: CongestionHandle,
    inner: Box<dyn Controller>,
    mtu: u16,
    /// Set while this is a copy that keeps the queue short.
    copy_window: Option<CopyWindow>,
}

impl CongestionController {
    fn least_copy_window(&self) -> u64 {
        COPY_DATAGRAMS_MIN * u64::from(self.mtu)
    }
}

impl Controller for CongestionController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
        let CongestionHandle { endpoint, carries_copies } = &self.handle;
        if carries_copies.load(Ordering::Relaxed) && endpoint.has_guest_traffic(now) {
            self.copy_window.get_or_insert_with(|| CopyWindow::new(now, endpoint.next_drain(now)));
        } else {
            self.copy_window = None;
        }
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
        let least = self.least_copy_window();
        // A window that is not used shows nothing about the link, and must not grow.
        if !app_limited && let Some(window) = &mut self.copy_window {
            window.on_ack(now, sent, least, self.inner.window());
        }
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_packet_num_acked: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent_congestion: bool, lost_bytes: u64) {
        self.inner.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
        self.mtu = new_mtu;
    }

    fn window(&self) -> u64 {
        // Beyond 4 GiB quinn does no pacing either.
        if self.handle.endpoint.is_closing.load(Ordering::Relaxed) {
            return u64::MAX;
        }
        match &self.copy_window {
            Some(window) => window.bytes(self.least_copy_window(), self.inner.window()),
            None => self.inner.window(),
        }
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        let handle = self.handle.clone();
        let copy_window = self.copy_window.clone();
        Box::new(Self { handle, inner: self.inner.clone_box(), mtu: self.mtu, copy_window })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_copies_yield_and_only_while_guests_have_traffic() {
        let endpoint = EndpointCongestion::new();
        let window = |lane, later| {
            let now = Instant::now() + later;
            let mut controller =
                Arc::new(CongestionControllerFactory { endpoint: endpoint.clone(), lane }).build(now, 1452);
            controller.on_sent(now, 1452, 0);
            controller.window()
        };
        assert_eq!(window(Lane::Copy(0), Duration::ZERO), INITIAL_WINDOW_BYTES);

        endpoint.note_guest_traffic();

        assert_eq!(window(Lane::Copy(0), Duration::ZERO), COPY_DATAGRAMS_MIN * 1452);
        assert_eq!(window(Lane::GuestIo, Duration::ZERO), INITIAL_WINDOW_BYTES);
        assert_eq!(window(Lane::Copy(0), GUEST_TRAFFIC_LASTS), INITIAL_WINDOW_BYTES);
    }

    #[test]
    fn accepted_connection_yields_once_a_session_says_that_it_carries_copies() {
        let endpoint = EndpointCongestion::new();
        endpoint.note_guest_traffic();
        let now = Instant::now();
        let mut controller = Arc::new(CongestionControllerFactory { endpoint, lane: Lane::Requests }).build(now, 1452);
        controller.on_sent(now, 1452, 0);
        assert_eq!(controller.window(), INITIAL_WINDOW_BYTES);

        // Quinn hands out only clones.
        CongestionHandle::of(controller.clone_box()).unwrap().note_copies();

        controller.on_sent(now, 1452, 1);
        assert_eq!(controller.window(), COPY_DATAGRAMS_MIN * 1452);
    }
}
