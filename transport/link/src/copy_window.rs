//! Limits a copy's data in flight so that it fills the link, but not the queue in front of it. Pure.
//!
//! Cubic fills every queue until packets are lost, and guests' writes and epochs wait in the same queue. A standing
//! queue shows in the shortest round trip of a period, which a late wakeup or a burst does not lengthen. The window is
//! scaled so that this delay stays at [`QUEUE_DELAY`].
//!
//! That needs the round trip of the empty path. A connection that measured it alone would include the queue of the
//! others and add its own, and they would take turns doing so until the queue is full. So all of them drain it together.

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
/// Interval at which the queue is drained. A path that has become longer slows a copy for at most this time.
pub(crate) const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// The periods with the least window: one for the queue to empty, and one to measure.
const DRAIN_PERIODS: u8 = 2;

#[derive(Debug, Clone)]
pub(crate) struct CopyWindow {
    bytes: u64,
    /// The round trip without a queue of the copies' making.
    base: Duration,
    period_began: Instant,
    /// The shortest round trip of this period.
    shortest: Duration,
    next_drain: Instant,
    /// The periods that are left of the current drain.
    drain_periods: u8,
}

impl CopyWindow {
    /// It begins at the least size, with which it measures the path. All copies must agree on `next_drain`.
    pub(crate) fn new(now: Instant, next_drain: Instant) -> Self {
        Self { bytes: 0, base: Duration::MAX, period_began: now, shortest: Duration::MAX, next_drain, drain_periods: 0 }
    }

    /// The window, within these bounds.
    pub(crate) fn bytes(&self, least: u64, most: u64) -> u64 {
        let bytes = if self.drain_periods > 0 { least } else { self.bytes.max(least) };
        bytes.min(most)
    }

    /// A packet that was `sent` then is acknowledged `now`.
    pub(crate) fn on_ack(&mut self, now: Instant, sent: Instant, least: u64, most: u64) {
        if now >= self.next_drain {
            self.begin_drain(now);
        }
        // Only packets that were sent with this window show its effect.
        if sent < self.period_began {
            return;
        }
        self.shortest = self.shortest.min(now.saturating_duration_since(sent));
        if now < self.period_began + PERIOD {
            return;
        }

        self.base = self.base.min(self.shortest);
        if self.drain_periods > 0 {
            self.drain_periods -= 1;
        } else {
            self.bytes = self.scaled_bytes(least, most);
        }
        self.begin_period(now);
    }

    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a window has a few MiB")]
    fn scaled_bytes(&self, least: u64, most: u64) -> u64 {
        let target = self.base + QUEUE_DELAY.max(self.base / QUEUE_DELAY_DIVISOR);
        let scale = target.div_duration_f64(self.shortest).clamp(SCALE_MIN, SCALE_MAX);
        (self.bytes(least, most) as f64 * scale) as u64
    }

    /// A delay that remains has another cause, such as a longer path after a link failed, or other traffic. Yielding to
    /// that would starve the copy.
    fn begin_drain(&mut self, now: Instant) {
        while self.next_drain <= now {
            self.next_drain += DRAIN_INTERVAL;
        }
        self.drain_periods = DRAIN_PERIODS;
        self.base = Duration::MAX;
        self.begin_period(now);
    }

    fn begin_period(&mut self, now: Instant) {
        self.period_began = now;
        self.shortest = Duration::MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: u64 = 14_520;
    const MOST: u64 = 4 << 20;

    /// A link with a queue in front of it, which connections keep as full as their windows allow.
    struct Link {
        windows: Vec<CopyWindow>,
        now: Instant,
    }

    impl Link {
        fn new() -> Self {
            Self::with_first_drains(&[500])
        }

        /// One connection for each of these times, in milliseconds.
        fn with_first_drains(drains: &[u64]) -> Self {
            let now = Instant::now();
            let windows = drains.iter().map(|ms| CopyWindow::new(now, now + Duration::from_millis(*ms))).collect();
            Self { windows, now }
        }

        /// Runs for a second. Returns the queue's delay, and the used part of the link.
        fn run(&mut self, gbit_s: f64, path: Duration) -> (Duration, f64) {
            let end = self.now + Duration::from_secs(1);
            loop {
                let in_flight: u64 = self.windows.iter().map(|window| window.bytes(LEAST, MOST)).sum();
                let sending = Duration::from_secs_f64(in_flight as f64 * 8e-9 / gbit_s);
                let round_trip = path.max(sending);
                let sent = self.now;
                self.now += round_trip;
                for window in &mut self.windows {
                    window.on_ack(self.now, sent, LEAST, MOST);
                }
                if self.now >= end {
                    return (round_trip - path, sending.div_duration_f64(round_trip));
                }
            }
        }
    }

    /// The queue of a gigabit link after half a minute of copies that first drain it at these times.
    fn queue_of_long_copies(drains: &[u64]) -> Duration {
        let mut link = Link::with_first_drains(drains);
        (0..30).map(|_| link.run(1.0, Duration::from_micros(150)).0).max().unwrap()
    }

    #[test]
    fn queue_stays_short_with_four_connections() {
        let queue = queue_of_long_copies(&[500; 4]);
        assert!(queue < Duration::from_millis(1), "{queue:?}");
    }

    /// Negative control.
    #[test]
    fn queue_grows_if_connections_drain_it_in_turn() {
        let queue = queue_of_long_copies(&[100, 350, 600, 850]);
        assert!(queue > Duration::from_millis(10), "{queue:?}");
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
