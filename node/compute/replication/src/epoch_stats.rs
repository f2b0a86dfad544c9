//! Lockstep overhead statistics, for display. They also tell whether a guest has had an epoch recently.

use std::{collections::VecDeque, time::Duration};

use pollux_state::whole_ms;
use tokio::time::Instant;

use super::micros;

/// The time window of the statistics.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of epochs in that window.
const EPOCHS_MAX: usize = 1_000;
/// The longest stall is reported for this long. A single one disappears in the percentiles.
const STALL_WINDOW: Duration = Duration::from_mins(10);
/// Three stalls of this length within [`REPEAT_WINDOW`] are a problem of the cluster.
const LONG_STALL: Duration = Duration::from_secs(1);
const REPEAT_WINDOW: Duration = Duration::from_secs(40);

/// Durations and size of one epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EpochSample {
    /// Time for which the guest was paused.
    pub paused: Duration,
    /// The part of it that was due to the link: the guest writes or sends more than that carries.
    pub throttled: Duration,
    /// Delay of its oldest held frame. `None`: it had sent nothing.
    pub output_delay: Option<Duration>,
    /// Bytes sent to the secondary.
    pub wire_bytes: u64,
}

impl EpochSample {
    /// The longest that a client of the guest waited for this epoch.
    fn stall(&self) -> Duration {
        self.paused.max(self.output_delay.unwrap_or_default())
    }
}

/// The epochs of one guest since its secondary began to protect it.
#[derive(Debug, Default)]
pub struct EpochHistory {
    recent: VecDeque<(Instant, EpochSample)>,
    /// Stalls within [`STALL_WINDOW`] that are longer than all later ones, in milliseconds: the first is the maximum.
    stalls: VecDeque<(Instant, u64)>,
    /// The times of the last long stalls, the oldest first.
    long_stalls: [Option<Instant>; 3],
    paused: Duration,
}

/// Summary of recent epochs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EpochStats {
    /// Number of epochs in ten seconds.
    pub epochs_per_10_s: u32,
    /// Pause per epoch, median, in microseconds.
    pub pause_us_p50: u32,
    /// Pause per epoch, 99th percentile, in microseconds.
    pub pause_us_p99: u32,
    /// Delay of the guest's output, median, in microseconds.
    pub delay_us_p50: u32,
    /// Delay of the guest's output, 99th percentile, in microseconds.
    pub delay_us_p99: u32,
    /// Longest pause or output delay of the last ten minutes, in milliseconds.
    pub stall_ms_max: u64,
    /// True if it has had several long stalls lately.
    pub stalls_repeatedly: bool,
    /// Part of the time in which the guest runs, in percent.
    pub runs_percent: u32,
    /// Part of the time in which the guest is paused because it writes or sends more than the link carries, in percent.
    pub throttled_percent: u32,
    /// Held output that the secondary does not cover yet, in bytes. The holder of the output fills this in.
    pub held_bytes: u64,
    /// Bytes sent to the secondary per epoch.
    pub wire_bytes: u64,
    /// Sum of the pauses since the guest's clock was last corrected, in milliseconds: the clock is behind by this much.
    pub paused_ms: u64,
}

impl EpochHistory {
    /// Records an epoch.
    pub fn add(&mut self, now: Instant, sample: EpochSample) {
        self.paused += sample.paused;
        self.recent.push_back((now, sample));
        let is_old = |(at, _): &(Instant, EpochSample)| now.saturating_duration_since(*at) > WINDOW;
        while self.recent.len() > EPOCHS_MAX || self.recent.front().is_some_and(is_old) {
            self.recent.pop_front();
        }

        // An epoch's stall is the longest that a client waited for it. `stalls` keeps only candidates for the recent
        // maximum: one that is no longer than this newer one can never be the maximum again.
        let stall_ms = whole_ms(sample.stall());
        self.stalls.retain(|(at, ms)| *ms > stall_ms && now.saturating_duration_since(*at) <= STALL_WINDOW);
        self.stalls.push_back((now, stall_ms));

        // Stalls count as repeated while the oldest of the last three is recent.
        if sample.stall() >= LONG_STALL {
            self.long_stalls = [self.long_stalls[1], self.long_stalls[2], Some(now)];
        }
        self.long_stalls[0].take_if(|at| now.saturating_duration_since(*at) > REPEAT_WINDOW);
    }

    /// True if the last epoch was recent.
    #[must_use]
    pub fn is_active(&self, now: Instant) -> bool {
        self.recent.back().is_some_and(|(at, _)| now.saturating_duration_since(*at) < WINDOW)
    }

    /// Call when lockstep ends. Keeps the guest's clock lag.
    pub fn clear(&mut self) {
        self.recent.clear();
        self.stalls.clear();
        self.long_stalls = [None; 3];
    }

    /// The guest's clock has been corrected.
    pub fn reset_clock_lag(&mut self) {
        self.paused = Duration::ZERO;
    }

    /// The figures. `None`: there are not enough epochs yet.
    #[must_use]
    pub fn stats(&self) -> Option<EpochStats> {
        let (first_at, _) = self.recent.front()?;
        let (last_at, _) = self.recent.back()?;
        // Only the end of the first epoch is known, so it marks the start and is not counted.
        let span = *last_at - *first_at;
        let epochs = u32::try_from(self.recent.len() - 1).ok()?;
        if epochs == 0 {
            return None;
        }

        let samples = || self.recent.iter().skip(1).map(|(_, sample)| sample);
        let paused: Duration = samples().map(|sample| sample.paused).sum();
        let throttled: Duration = samples().map(|sample| sample.throttled).sum();
        let (pause_us_p50, pause_us_p99) = percentiles(samples().map(|sample| sample.paused));
        let (delay_us_p50, delay_us_p99) = percentiles(samples().filter_map(|sample| sample.output_delay));

        let share = |part: Duration, factor: f64| part.as_secs_f64() * factor / span.as_secs_f64().max(1e-6);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounded, and never negative")]
        let round = |value: f64| value.round() as u32;
        Some(EpochStats {
            epochs_per_10_s: round(share(WINDOW, f64::from(epochs))),
            pause_us_p50,
            pause_us_p99,
            delay_us_p50,
            delay_us_p99,
            stalls_repeatedly: self.long_stalls[0].is_some(),
            stall_ms_max: self.stalls.front().map_or(0, |(_, ms)| *ms),
            throttled_percent: round(share(throttled, 100.0)),
            runs_percent: 100_u32.saturating_sub(round(share(paused, 100.0))),
            // The holder of the guest's output fills this in.
            held_bytes: 0,
            wire_bytes: samples().map(|sample| sample.wire_bytes).sum::<u64>() / u64::from(epochs),
            paused_ms: whole_ms(self.paused),
        })
    }
}

/// The median and the 99th percentile, in microseconds; 0 if there are no durations.
fn percentiles(durations: impl Iterator<Item = Duration>) -> (u32, u32) {
    let mut sorted: Vec<u32> = durations.map(micros).collect();
    sorted.sort_unstable();
    let at = |percent: usize| sorted.get(sorted.len() * percent / 100).copied().unwrap_or(0);
    (at(50), at(99))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_are_windowed_but_clock_lag_accumulates() {
        let mut history = EpochHistory::default();
        let began = Instant::now();
        assert_eq!(history.stats(), None);
        for epoch in 0..4_000_u64 {
            let sample = EpochSample {
                paused: Duration::from_millis(5),
                throttled: Duration::from_millis(2),
                output_delay: (epoch % 2 == 0).then_some(Duration::from_millis(12)),
                wire_bytes: 1_000,
            };
            history.add(began + Duration::from_millis(20 * epoch), sample);
        }
        let expected = EpochStats {
            stalls_repeatedly: false,
            epochs_per_10_s: 500,
            pause_us_p50: 5_000,
            pause_us_p99: 5_000,
            delay_us_p50: 12_000,
            delay_us_p99: 12_000,
            stall_ms_max: 12,
            runs_percent: 75,
            throttled_percent: 10,
            held_bytes: 0,
            wire_bytes: 1_000,
            paused_ms: 20_000,
        };
        assert_eq!(history.stats(), Some(expected));
    }

    #[test]
    fn repeated_stalls_are_flagged_while_they_recur() {
        let mut history = EpochHistory::default();
        let began = Instant::now();
        let recur = [(0, 2_000), (12, 2_000), (24, 2_000), (35, 5), (41, 5)].map(|(second, ms)| {
            let sample = EpochSample { paused: Duration::from_millis(ms), ..EpochSample::default() };
            history.add(began + Duration::from_secs(second), sample);
            history.add(began + Duration::from_secs(second + 1), EpochSample::default());
            history.stats().is_some_and(|stats| stats.stalls_repeatedly)
        });
        assert_eq!(recur, [false, false, true, true, false]);
    }

    #[test]
    fn a_single_stall_is_reported_for_ten_minutes() {
        let mut history = EpochHistory::default();
        let began = Instant::now();
        let mut after = |second, paused_ms| {
            let sample = EpochSample { paused: Duration::from_millis(paused_ms), ..EpochSample::default() };
            history.add(began + Duration::from_secs(second), sample);
            history.stats().map(|stats| stats.stall_ms_max)
        };
        after(0, 2_000);
        after(1, 300);
        assert!((2..=600).all(|second| after(second, 5) == Some(2_000)));
        assert_eq!([after(601, 5), after(602, 5)], [Some(300), Some(5)]);
    }
}
