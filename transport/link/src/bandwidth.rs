//! Bandwidth limits for bulk traffic: one budget per node, and one per migration that a user limits.
//!
//! Only background copies count: the memory of running guests, and data for remote replicas. The final pages of a
//! paused guest are exempt: they are few, and a limit must not lengthen the downtime. So are a guest's own writes.
//! Consensus has its own, unlimited connection.

use std::num::NonZeroU32;

use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tokio::sync::Mutex;

/// The unit of account, in bytes: a frame has up to 1 MiB, a link up to hundreds of gigabits per second.
const UNIT_BYTES: u64 = 1024;
/// Burst after a pause, in milliseconds at the current rate; at least [`BURST_UNITS_MIN`].
const BURST_MS: u64 = 100;
/// Minimum burst, in units: the largest frame, with some margin.
const BURST_UNITS_MIN: u32 = 2048;
/// Amount granted at a time to callers that accept a part, in bytes: as much as one frame, so that they alternate
/// fairly with page streams.
const PARTIAL_GRANT_BYTES: u64 = 1 << 20;

/// An optional rate limit.
#[derive(Debug, Default)]
pub struct BandwidthBudget {
    /// The limiter, and its burst in units. `None`: there is no limit.
    limiter: Option<(DefaultDirectRateLimiter, NonZeroU32)>,
    /// Serves callers in the order in which they came: otherwise many small requests would starve a large one.
    queue: Mutex<()>,
}

impl BandwidthBudget {
    /// A limit in bytes per second; `None`: no limit.
    #[must_use]
    pub fn new(bytes_per_s: Option<u64>) -> Self {
        let limiter = bytes_per_s.map(|rate| {
            // The limiter counts in 32 bits, which is too few for bytes per second, so it counts units of `UNIT_BYTES`.
            // It needs a rate of at least one.
            let units = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
            let rate = NonZeroU32::new(units(rate / UNIT_BYTES)).unwrap_or(NonZeroU32::MIN);
            // The burst is the amount that may go at once after an idle time. Its minimum fits the largest page frame.
            let burst = units(u64::from(rate.get()) * BURST_MS / 1000).max(BURST_UNITS_MIN);
            let burst = NonZeroU32::new(burst).unwrap_or(NonZeroU32::MIN);
            (RateLimiter::direct(Quota::per_second(rate).allow_burst(burst)), burst)
        });
        Self { limiter, queue: Mutex::new(()) }
    }

    /// True if callers may have to wait.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.limiter.is_some()
    }

    /// Waits until some of `bytes` may be sent. Returns their number.
    pub async fn acquire_up_to(&self, bytes: u64) -> u64 {
        let granted = if self.is_limited() { bytes.min(PARTIAL_GRANT_BYTES) } else { bytes };
        self.acquire(granted).await;
        granted
    }

    /// Waits until `bytes` may be sent.
    pub async fn acquire(&self, bytes: u64) {
        let Some((limiter, burst)) = &self.limiter else { return };
        let _guard = self.queue.lock().await;
        let mut units = bytes.div_ceil(UNIT_BYTES);
        while units > 0 {
            let granted = u32::try_from(units).unwrap_or(u32::MAX).min(burst.get());
            let Some(part) = NonZeroU32::new(granted) else { return };
            // `part` never exceeds the burst, so the limiter never refuses it.
            let _ = limiter.until_n_ready(part).await;
            units -= u64::from(granted);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[tokio::test]
    async fn traffic_beyond_the_burst_is_rate_limited() {
        let budget = BandwidthBudget::new(Some(40 << 20));
        let began = Instant::now();
        for _ in 0..24 {
            budget.acquire(1 << 20).await;
        }
        // 24 MiB, of which 4 are the burst: half a second for the rest.
        assert!(began.elapsed() >= Duration::from_millis(480), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn no_limit_never_waits() {
        BandwidthBudget::new(None).acquire(u64::MAX).await;
        assert_eq!(BandwidthBudget::new(None).acquire_up_to(u64::MAX).await, u64::MAX);
    }

    #[tokio::test]
    async fn small_requests_do_not_starve_large_ones() {
        let budget = BandwidthBudget::new(Some(100 << 20));
        let little = || async {
            loop {
                budget.acquire_up_to(64 << 10).await;
            }
        };
        let much = async {
            for _ in 0..4 {
                budget.acquire(2 << 20).await;
            }
        };
        let both = async {
            tokio::select! {
                biased;
                _ = futures::future::join_all((0..8).map(|_| little())) => unreachable!("they never end"),
                () = much => {}
            }
        };
        tokio::time::timeout(Duration::from_secs(20), both).await.expect("it is not starved");
    }

    #[tokio::test]
    async fn request_larger_than_the_burst_is_split() {
        BandwidthBudget::new(Some(1 << 30)).acquire(150 << 20).await;
    }
}
