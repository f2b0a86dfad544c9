//! Adaptive rate control for resync and comparison, so that they do not slow the guest down.
//!
//! The capacity of disks and links is unknown, so it is measured. Resync may be busy all the time while guest I/O is
//! fast or absent. After slow guest requests, resync gets at most half of the time for a while; the rate rises until
//! that is reached, and the next tick lowers a rate that was too high. It never falls below a floor that any disk and
//! link can sustain, so resync always finishes. Data that crosses a link also needs a grant from the node
//! ([`super::ReplicaConnector::acquire_bandwidth`]).

use std::time::Duration;

use futures::future::BoxFuture;
use pollux_mirror::Millis;
use tokio::time::Instant;

use super::TICK_MS;

/// Minimum rate while the guest uses the volume, in bytes per second, unless a user sets a lower limit: a fraction of
/// the capacity of any disk or link.
pub(super) const BUSY_BYTES_S: u64 = 64 << 20;
/// Minimum rate while the guest does not use it, in bytes per second.
pub(super) const IDLE_BYTES_S: u64 = 256 << 20;
/// Maximum rate, in bytes per second.
const BYTES_S_MAX: u64 = 2 << 30;
/// The guest's reads and writes count as slow if they take this long on average, about one seek of a spinning disk.
/// Flushes are ignored: they take longer on any disk that is being written.
const SLOW_IO_THRESHOLD: Duration = Duration::from_millis(10);
/// Each request is this fraction of the moving average. So a single one counts from 40 ms on, and not if it only waited
/// for a CPU.
const LATENCY_WEIGHT_DIVISOR: u32 = 4;
/// Maximum part of the time for which copying may be busy after that, in percent, and the duration of that limit.
const SHARED_PERCENT: u64 = 50;
const SHARED_MS: Millis = 10 * TICK_MS;
/// Maximum time for which one tick grants credit, in milliseconds. A late tick forfeits the rest: a burst would flood
/// the disk, and copy everything before it is known which replicas are remote.
const CREDIT_MS_MAX: Millis = 3 * TICK_MS;

/// Converts elapsed time and guest latency into resync credit.
pub(super) struct ResyncThrottle {
    /// A user's limit, in bytes per second.
    pub(super) limit: Option<u64>,
    /// The copy is a rebuild, for which no user waits.
    pub(super) is_background: bool,
    /// Bytes that this volume may copy by now and that the node has not granted yet.
    pub(super) owed: u64,
    /// The pending request for bandwidth from the node.
    pub(super) grant: Option<BoxFuture<'static, u64>>,
    /// The current rate, in bytes per second.
    rate: u64,
    /// The number of the guest's requests at the last tick.
    last_requests: u64,
    /// The time since which copying has been busy, if it is.
    busy_since: Option<Instant>,
    /// Time for which copying was busy since the last tick.
    busy_time: Duration,
    /// Remaining time in which copying leaves the guest its share.
    backoff_ms: Millis,
    /// The moving average of the guest's latency.
    latency: Duration,
}

impl ResyncThrottle {
    pub(super) fn new() -> Self {
        Self {
            limit: None,
            is_background: false,
            owed: 0,
            grant: None,
            rate: BUSY_BYTES_S,
            last_requests: 0,
            busy_since: None,
            busy_time: Duration::ZERO,
            backoff_ms: 0,
            latency: Duration::ZERO,
        }
    }

    /// A read or write of the guest has taken this long, or has so far.
    pub(super) fn record_latency(&mut self, time: Duration) {
        self.latency = self.latency - self.latency / LATENCY_WEIGHT_DIVISOR + time / LATENCY_WEIGHT_DIVISOR;
        if self.latency >= SLOW_IO_THRESHOLD {
            self.backoff_ms = SHARED_MS;
        }
    }

    /// True if a background copy competes with the guest, which has made `requests` so far. Call it before
    /// [`Self::credit`].
    pub(super) fn wants_small_window(&self, requests: u64) -> bool {
        self.is_background && requests != self.last_requests
    }

    /// Call this with the new state whenever copying may have begun or ended.
    pub(super) fn set_busy(&mut self, busy: bool) {
        match (self.busy_since, busy) {
            (None, true) => self.busy_since = Some(Instant::now()),
            (Some(since), false) => {
                self.busy_time += since.elapsed();
                self.busy_since = None;
            }
            (None, false) | (Some(_), true) => {}
        }
    }

    /// The number of bytes that may be copied after `elapsed_ms` milliseconds. `requests` is the number of the guest's
    /// requests so far.
    pub(super) fn credit(&mut self, elapsed_ms: Millis, requests: u64) -> u64 {
        if let Some(since) = &mut self.busy_since {
            self.busy_time += since.elapsed();
            *since = Instant::now();
        }
        let busy_time = std::mem::take(&mut self.busy_time);
        let busy_us = u64::try_from(busy_time.as_micros()).unwrap_or(u64::MAX);
        // Each percent of a millisecond is 10 microseconds.
        let busy_percent = busy_us / 10 / elapsed_ms.max(1);

        let is_guest_active = requests != self.last_requests;
        self.last_requests = requests;
        let is_backing_off = self.backoff_ms > 0;
        self.backoff_ms = self.backoff_ms.saturating_sub(elapsed_ms);

        if is_backing_off && busy_percent > SHARED_PERCENT {
            // At most halved at a time: the measurement is a single tick and may be an outlier.
            let kept_percent = (SHARED_PERCENT * 100 / busy_percent).max(50);
            self.rate = self.rate / 100 * kept_percent;
        } else if busy_percent > 0 {
            // Only a tick with copying raises the rate: an idle one says nothing about the capacity.
            self.rate = self.rate / 4 * 5;
        }
        let floor = if is_guest_active { BUSY_BYTES_S } else { IDLE_BYTES_S };
        self.rate = self.rate.clamp(floor, BYTES_S_MAX);

        // A user's limit comes last, because it may be below the floor.
        let rate = self.limit.map_or(self.rate, |limit| limit.min(self.rate));
        rate.saturating_mul(elapsed_ms.min(CREDIT_MS_MAX)) / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tick of 20 ms, of which copying was busy for `percent`. The guest made a request that took `ms`, if any.
    async fn tick(throttle: &mut ResyncThrottle, percent: u64, ms: Option<u64>) -> u64 {
        throttle.record_latency(Duration::from_millis(ms.unwrap_or_default()));
        throttle.set_busy(true);
        tokio::time::advance(Duration::from_micros(200 * percent)).await;
        throttle.set_busy(false);
        tokio::time::advance(Duration::from_micros(200 * (100 - percent))).await;
        let requests = throttle.last_requests + u64::from(ms.is_some());
        throttle.credit(20, requests) * 50
    }

    #[tokio::test(start_paused = true)]
    async fn rate_starts_at_the_floor_and_obeys_the_limit() {
        let mut throttle = ResyncThrottle::new();
        assert_eq!(tick(&mut throttle, 0, Some(30)).await, BUSY_BYTES_S / 50 * 50);
        assert_eq!(throttle.credit(20, 1), IDLE_BYTES_S / 50, "the guest has been idle since");
        throttle.limit = Some(1_000);
        assert_eq!(throttle.credit(20, 9), 20);
    }

    #[test]
    fn late_tick_credit_is_capped() {
        let mut throttle = ResyncThrottle::new();
        let three = 3 * throttle.credit(TICK_MS, 0);
        let late = throttle.credit(60_000, 0);
        assert!((three..three + 3).contains(&late), "{late} bytes, and three ticks {three}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_guest_io_limits_resync_to_half_the_time() {
        let mut throttle = ResyncThrottle::new();
        // A disk and a link that carry 400 MiB a second.
        let capacity = 400 << 20;
        let mut rate = BUSY_BYTES_S;
        for _ in 0..50 {
            rate = tick(&mut throttle, (rate * 100 / capacity).min(100), Some(30)).await;
        }
        assert!((capacity / 3..capacity * 2 / 3).contains(&rate), "{} MiB/s", rate >> 20);

        // From here on they carry less, and in the end only the floor.
        for _ in 0..50 {
            rate = tick(&mut throttle, 100, Some(30)).await;
        }
        assert_eq!(rate, BUSY_BYTES_S / 50 * 50);
    }

    #[test]
    fn single_slow_request_is_ignored_unless_very_slow() {
        let backs_off = |latencies_ms: &[u64]| {
            let mut throttle = ResyncThrottle::new();
            latencies_ms.iter().for_each(|ms| throttle.record_latency(Duration::from_millis(*ms)));
            throttle.backoff_ms > 0
        };
        assert_eq!([&[1, 1, 25, 1][..], &[1, 40], &[15; 4]].map(backs_off), [false, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn resync_runs_at_full_speed_until_guest_io_slows() {
        let mut throttle = ResyncThrottle::new();
        let capacity = 1_000 << 20;
        let mut rate = IDLE_BYTES_S;
        for _ in 0..50 {
            rate = tick(&mut throttle, (rate * 100 / capacity).min(100), Some(2)).await;
        }
        assert!(rate >= capacity, "{} MiB/s", rate >> 20);
        for _ in 0..5 {
            rate = tick(&mut throttle, (rate * 100 / capacity).min(100), Some(30)).await;
        }
        assert!(rate < capacity * 2 / 3, "{} MiB/s", rate >> 20);
    }
}
