//! Limits a copy's data in flight so that it fills the link, but not the queue in front of it. Pure.
//!
//! Cubic fills every queue until packets are lost, and guests' writes and epochs wait in the same queue. A standing
//! queue shows in the shortest round trip of a period, which a late wakeup or a burst does not lengthen. The window is
//! scaled so that this delay stays at [`QUEUE_DELAY`].

use std::time::{Duration, Instant};

/// The standing queue that copies may cause: enough to keep the link busy while their tasks wait for a CPU.
const QUEUE_DELAY: Duration = Duration::from_micros(300);
/// On a longer path it is this fraction of the round trip, or the window would take minutes to grow.
const QUEUE_DELAY_DIVISOR: u32 = 4;
/// The window changes once in this time, or once per round trip if that is longer.
const PERIOD: Duration = Duration::from_millis(5);
/// The least and the most that remains of the window after a period.
const SCALE_MIN: f64 = 0.5;
const SCALE_MAX: f64 = 1.5;

#[derive(Debug, Clone)]
pub(crate) struct CopyWindow {
    bytes: u64,
    /// The round trip without a queue of this connection's making.
    base: Duration,
    period_began: Instant,
    /// The shortest round trip of this period.
    shortest: Duration,
}

impl CopyWindow {
    /// It begins at the least size, with which it measures the empty path.
    pub(crate) fn new(now: Instant) -> Self {
        Self { bytes: 0, base: Duration::MAX, period_began: now, shortest: Duration::MAX }
    }

    /// The window, within these bounds.
    pub(crate) fn bytes(&self, least: u64, most: u64) -> u64 {
        self.bytes.max(least).min(most)
    }

    /// A packet that was `sent` then is acknowledged `now`.
    pub(crate) fn on_ack(&mut self, now: Instant, sent: Instant, least: u64, most: u64) {
        // Only packets that were sent with this window show its effect.
        if sent < self.period_began {
            return;
        }
        self.shortest = self.shortest.min(now.saturating_duration_since(sent));
        if now < self.period_began + PERIOD {
            return;
        }

        // A delay that the least window does not avoid has another cause, such as a longer path after a link failed,
        // or other traffic. Yielding to that would starve the copy.
        self.base = if self.bytes <= least { self.shortest } else { self.base.min(self.shortest) };
        let target = self.base + QUEUE_DELAY.max(self.base / QUEUE_DELAY_DIVISOR);
        let scale = target.div_duration_f64(self.shortest).clamp(SCALE_MIN, SCALE_MAX);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a window has a few MiB")]
        let scaled = (self.bytes(least, most) as f64 * scale) as u64;
        self.bytes = scaled;
        self.period_began = now;
        self.shortest = Duration::MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: u64 = 14_520;
    const MOST: u64 = 4 << 20;

    /// A link with a queue in front of it, which one connection keeps as full as its window allows.
    struct Link {
        window: CopyWindow,
        now: Instant,
    }

    impl Link {
        fn new() -> Self {
            let now = Instant::now();
            Self { window: CopyWindow::new(now), now }
        }

        /// Runs for a second. Returns the queue's delay, and the used part of the link.
        fn run(&mut self, gbit_s: f64, path: Duration) -> (Duration, f64) {
            let end = self.now + Duration::from_secs(1);
            loop {
                let sending = Duration::from_secs_f64(self.window.bytes(LEAST, MOST) as f64 * 8e-9 / gbit_s);
                let round_trip = path.max(sending);
                let sent = self.now;
                self.now += round_trip;
                self.window.on_ack(self.now, sent, LEAST, MOST);
                if self.now >= end {
                    return (round_trip - path, sending.div_duration_f64(round_trip));
                }
            }
        }
    }

    #[test]
    fn link_is_full_and_its_queue_short_at_any_speed() {
        for gbit_s in [1.0, 10.0, 25.0] {
            let (queue, used) = Link::new().run(gbit_s, Duration::from_micros(150));
            assert!(queue < QUEUE_DELAY * 2 && used > 0.99, "{gbit_s} Gbit/s: {queue:?}, {used}");
        }
    }

    #[test]
    fn window_shrinks_when_the_link_gets_slower() {
        let mut link = Link::new();
        link.run(25.0, Duration::from_micros(150));
        let (queue, _) = link.run(1.0, Duration::from_micros(150));
        assert!(queue < QUEUE_DELAY * 2, "{queue:?}");
    }

    #[test]
    fn longer_path_does_not_starve_the_copy() {
        let mut link = Link::new();
        link.run(10.0, Duration::from_micros(150));
        let (_, used) = link.run(10.0, Duration::from_millis(2));
        assert!(used > 0.99, "{used}");
    }

    #[test]
    fn distant_peer_gets_the_whole_link_within_seconds() {
        let mut link = Link::new();
        link.run(1.0, Duration::from_millis(20));
        link.run(1.0, Duration::from_millis(20));
        let (_, used) = link.run(1.0, Duration::from_millis(20));
        assert!(used > 0.99, "{used}");
    }
}
