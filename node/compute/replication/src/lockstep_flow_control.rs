//! Lockstep flow control: limits a guest's writes while its epochs are sent.
//!
//! If a guest dirties memory faster than the link carries it, its epochs would grow without bound. So it is paused once
//! it has written as much as can arrive in time, and resumes only when the backlog is small enough that the next epoch
//! will be no larger. The pauses make up for the missing bandwidth, and each is shorter than an epoch's transfer.

use std::time::Duration;

/// Time within which an epoch should arrive, unless a user wants it sooner.
const TRANSFER_TIME_MAX: Duration = Duration::from_millis(250);
/// Minimum number of pages for a measurement: with fewer, other delays dominate.
const SAMPLE_PAGES_MIN: u64 = 512;
/// Weight of each slower measurement in the estimated speed.
const DECAY_WEIGHT: f64 = 0.1;
/// Interval at which the throttled share of time is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The estimated speed of the link to the secondary.
#[derive(Debug)]
pub(crate) struct LinkSpeedEstimate {
    pages_per_s: Option<f64>,
    /// Time within which an epoch should arrive.
    transfer_target: Duration,
}

impl Default for LinkSpeedEstimate {
    fn default() -> Self {
        Self { pages_per_s: None, transfer_target: TRANSFER_TIME_MAX }
    }
}

impl LinkSpeedEstimate {
    /// A link that carries this many pages per second.
    pub(crate) fn with_rate(pages_per_s: f64) -> Self {
        Self { pages_per_s: Some(pages_per_s), ..Self::default() }
    }

    /// Limits the delay of output: it consists of the wait for the end of the epoch, and of its transfer.
    pub(crate) fn set_max_delay(&mut self, max: Option<Duration>) {
        self.transfer_target = max.map_or(TRANSFER_TIME_MAX, |max| TRANSFER_TIME_MAX.min(max / 2));
    }

    /// Records a measurement: `pages` arrived after `took`.
    pub(crate) fn record_transfer(&mut self, pages: u64, took: Duration) {
        // The time of a small transfer is mostly latency, and says little about the link's speed.
        if pages >= SAMPLE_PAGES_MIN {
            let measured = pages as f64 / took.as_secs_f64().max(1e-6);
            let before = self.pages_per_s.unwrap_or(measured);
            // A faster measurement counts at once, a slower one only gradually.
            self.pages_per_s = Some(measured.max(before + (measured - before) * DECAY_WEIGHT));
        }
    }

    /// True if this many pages should arrive in time.
    pub(crate) fn carries_in_time(&self, pages: u64) -> bool {
        self.pages_per_s.is_none_or(|speed| pages as f64 <= speed * self.transfer_target.as_secs_f64())
    }

    /// The part of its time, in percent, for which a guest that writes `pages` within `time` must be paused so that
    /// copying makes progress: at most half of the copied pages may be written again meanwhile.
    pub(crate) fn throttle_percent(&self, time: Duration, pages: u64) -> u8 {
        let Some(link_pages_per_s) = self.pages_per_s else { return 0 };
        let written_pages_per_s = pages as f64 / time.as_secs_f64().max(1e-6);
        let paused_share = 1.0 - link_pages_per_s / 2.0 / written_pages_per_s.max(1.0);
        // In whole percent; at least 1 % is left to the guest.
        (0..100).rev().find(|percent| f64::from(*percent) <= paused_share * 100.0).unwrap_or_default()
    }

    /// The time after which a guest that wrote `pages` while it ran for `ran` has written as much as can arrive in
    /// time.
    pub(crate) fn max_run_time(&self, ran: Duration, pages: u64) -> Duration {
        let Some(pages_per_s) = self.pages_per_s else { return Duration::MAX };
        let pages_in_time = pages_per_s * self.transfer_target.as_secs_f64();
        Duration::try_from_secs_f64(ran.as_secs_f64() * pages_in_time / pages.max(1) as f64).unwrap_or(Duration::MAX)
    }

    /// The time for which a guest that wrote `pages` while it ran for `ran` stays paused while they are sent.
    pub(crate) fn pause_time(&self, ran: Duration, pages: u64) -> Duration {
        let Some(pages_per_s) = self.pages_per_s else { return Duration::ZERO };
        let transfer = Duration::try_from_secs_f64(pages as f64 / pages_per_s).unwrap_or_default();
        // An epoch that arrives well within the target time needs no throttling.
        if transfer <= self.transfer_target / 2 {
            return Duration::ZERO;
        }
        // The guest runs only for the end of the transfer: just long enough to fill the next epoch.
        transfer.saturating_sub(self.max_run_time(ran, pages))
    }
}

/// Measures the share of time for which the link keeps a guest paused.
#[derive(Debug, Default)]
pub(crate) struct BackpressurePauseMeter {
    elapsed: Duration,
    paused: Duration,
}

impl BackpressurePauseMeter {
    /// Records a pause of `paused` within `passed`. At the end of each interval, returns its throttled percentage.
    pub(crate) fn add(&mut self, passed: Duration, paused: Duration) -> Option<u8> {
        self.elapsed += passed;
        self.paused += paused;
        if self.elapsed < REPORT_INTERVAL {
            return None;
        }
        let Self { elapsed, paused } = std::mem::take(self);
        let percent = 100 * paused.as_micros() / elapsed.as_micros();
        // The pause cannot exceed the time that has passed.
        Some(u8::try_from(percent).unwrap_or(100).min(100))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_share_is_reported_per_interval() {
        let mut throttled = BackpressurePauseMeter::default();
        let second = Duration::from_secs(1);
        for _ in 0..9 {
            assert_eq!(throttled.add(second, second), None);
        }
        assert_eq!(throttled.add(second, Duration::ZERO), Some(90));
        assert_eq!(throttled.add(10 * second, 3 * second), Some(30), "each report resets the meter");
    }

    /// Simulates ten minutes of a guest that dirties `writes` pages per second on a link that carries `carries`.
    /// Returns the steady-state paused percentage and the largest epoch.
    fn simulate(writes: u32, carries: f64) -> (f64, f64) {
        let mut link = LinkSpeedEstimate::default();
        let mut ran = 0.03;
        let mut throttled = 0.0;
        let mut run = 0.0;
        let mut largest = 0_f64;
        for epoch in 0..2_400 {
            let after = Duration::from_secs_f64(ran);
            let whole = u64::try_from(after.as_micros() * u128::from(writes) / 1_000_000).unwrap();
            let pages = whole as f64;
            let transfer = pages / carries;
            let pause = link.pause_time(after, whole).as_secs_f64();
            link.record_transfer(whole, Duration::from_secs_f64(transfer));
            if epoch > 100 {
                throttled += pause;
                run += ran;
                largest = largest.max(pages);
            }
            // The next pause comes no earlier than the epoch's arrival.
            ran = (transfer - pause).max(0.03).min(link.max_run_time(after, whole).as_secs_f64().max(transfer - pause));
        }
        (100.0 * throttled / (throttled + run), largest)
    }

    #[test]
    fn guest_within_link_speed_is_not_throttled() {
        for writes in [10, 5_000, 25_000] {
            assert_eq!(simulate(writes, 30_000.0).0, 0.0, "{writes}");
        }
    }

    #[test]
    fn faster_guest_is_throttled_and_epochs_stay_bounded() {
        for times in [2, 5, 20] {
            let (throttled, largest) = simulate(30_000 * times, 30_000.0);
            let times = f64::from(times);
            let deficit = 100.0 * (1.0 - 1.0 / times);
            assert!((throttled - deficit).abs() < 5.0, "{times} times as fast: {throttled} of {deficit} %");
            assert!(largest < 2.0 * 30_000.0 * times * 0.03 + 30_000.0 * 0.25 * 1.5, "{times}: {largest} pages");
        }
    }

    #[test]
    fn copy_throttle_matches_the_bandwidth_deficit() {
        let mut link = LinkSpeedEstimate::default();
        let second = Duration::from_secs(1);
        assert_eq!(link.throttle_percent(second, 1 << 30), 0, "no estimate yet");
        link.record_transfer(10_000, second);
        assert_eq!(link.throttle_percent(second, 0), 0);
        assert_eq!(link.throttle_percent(second, 5_000), 0);
        assert_eq!(link.throttle_percent(second / 2, 5_000), 50);
        assert_eq!(link.throttle_percent(second, 1 << 30), 99);
    }

    #[test]
    fn small_transfers_do_not_affect_the_estimate() {
        let mut link = LinkSpeedEstimate::default();
        link.record_transfer(10, Duration::from_secs(1));
        assert_eq!(link.max_run_time(Duration::from_secs(1), 1 << 30), Duration::MAX);
        assert_eq!(link.pause_time(Duration::from_secs(1), 1 << 30), Duration::ZERO);
    }
}
