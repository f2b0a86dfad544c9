//! The cost of lockstep for a guest, for people: no decision depends on it.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::{micros, millis};

/// The figures cover the epochs within this time,
const SPAN: Duration = Duration::from_secs(10);
/// but no more than this many.
const EPOCHS_MAX: usize = 1_000;
/// The longest stall is reported for this long. A single one disappears in the percentiles.
const STALL_SPAN: Duration = Duration::from_mins(10);
/// Three stalls of this length within [`REPEAT_SPAN`] are a problem of the cluster.
const LONG_STALL: Duration = Duration::from_secs(1);
const REPEAT_SPAN: Duration = Duration::from_secs(40);

/// Durations and size of one epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Took {
    /// Time for which the guest was paused.
    pub halted: Duration,
    /// The part of it that was due to the link: the guest writes or sends more than that carries.
    pub held_back: Duration,
    /// Delay of its oldest held frame. `None`: it had sent nothing.
    pub waited: Option<Duration>,
    /// Bytes sent to the secondary.
    pub wire_bytes: u64,
}

impl Took {
    /// The longest that a client of the guest waited for this epoch.
    fn stall(&self) -> Duration {
        self.halted.max(self.waited.unwrap_or_default())
    }
}

/// The epochs of one guest since its secondary began to protect it.
#[derive(Debug, Default)]
pub struct Costs {
    lately: VecDeque<(Instant, Took)>,
    /// Stalls within [`STALL_SPAN`] that are longer than all later ones, in milliseconds: the first is the maximum.
    stalls: VecDeque<(Instant, u64)>,
    /// The times of the last long stalls, the oldest first.
    long_stalls: [Option<Instant>; 3],
    halted: Duration,
}

/// Summary of recent epochs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// Number of epochs in ten seconds.
    pub epochs_per_10_s: u32,
    /// Pause per epoch, median, in microseconds.
    pub halted_us_p50: u32,
    /// Pause per epoch, 99th percentile, in microseconds.
    pub halted_us_p99: u32,
    /// Delay of the guest's output, median, in microseconds.
    pub waited_us_p50: u32,
    /// Delay of the guest's output, 99th percentile, in microseconds.
    pub waited_us_p99: u32,
    /// Longest pause or output delay of the last ten minutes, in milliseconds.
    pub stall_ms_max: u64,
    /// True if it has had several long stalls lately.
    pub stalls_repeatedly: bool,
    /// Part of the time in which the guest runs, in percent.
    pub runs_percent: u32,
    /// Part of the time in which the guest is paused because it writes or sends more than the link carries, in percent.
    pub held_back_percent: u32,
    /// Held output that the secondary does not cover yet, in bytes. The holder of the output fills this in.
    pub held_bytes: u64,
    /// Bytes sent to the secondary per epoch.
    pub wire_bytes: u64,
    /// Sum of the pauses since the guest's clock was last corrected, in milliseconds: the clock is behind by this much.
    pub halted_ms: u64,
}

impl Costs {
    /// Records an epoch.
    pub fn add(&mut self, now: Instant, took: Took) {
        self.halted += took.halted;
        self.lately.push_back((now, took));
        let old = |(at, _): &(Instant, Took)| now.saturating_duration_since(*at) > SPAN;
        while self.lately.len() > EPOCHS_MAX || self.lately.front().is_some_and(old) {
            self.lately.pop_front();
        }
        let stall_ms = millis(took.stall());
        self.stalls.retain(|(at, ms)| *ms > stall_ms && now.saturating_duration_since(*at) <= STALL_SPAN);
        self.stalls.push_back((now, stall_ms));
        if took.stall() >= LONG_STALL {
            self.long_stalls = [self.long_stalls[1], self.long_stalls[2], Some(now)];
        }
        self.long_stalls[0].take_if(|at| now.saturating_duration_since(*at) > REPEAT_SPAN);
    }

    /// True if the last epoch was recent.
    #[must_use]
    pub fn lasts(&self, now: Instant) -> bool {
        self.lately.back().is_some_and(|(at, _)| now.saturating_duration_since(*at) < SPAN)
    }

    /// Lockstep has ended. The guest's clock still lacks the time that it lost.
    pub fn over(&mut self) {
        self.lately.clear();
        self.stalls.clear();
        self.long_stalls = [None; 3];
    }

    /// The guest's clock has been corrected.
    pub fn clock_is_right(&mut self) {
        self.halted = Duration::ZERO;
    }

    /// The figures. `None`: there are not enough epochs yet.
    #[must_use]
    pub fn cost(&self) -> Option<Cost> {
        let (first, last) = (self.lately.front()?, self.lately.back()?);
        // Only the end of the first epoch is known.
        let span = last.0 - first.0;
        let epochs = u32::try_from(self.lately.len() - 1).ok().filter(|epochs| *epochs > 0)?;
        let took = || self.lately.iter().skip(1).map(|(_, took)| took);
        let halted: Duration = took().map(|took| took.halted).sum();
        let (halted_us_p50, halted_us_p99) = percentiles(took().map(|took| took.halted));
        let (waited_us_p50, waited_us_p99) = percentiles(took().filter_map(|took| took.waited));
        let share = |part: Duration, factor: f64| part.as_secs_f64() * factor / span.as_secs_f64().max(1e-6);
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounded, and never negative")]
        let whole = |value: f64| value.round() as u32;
        Some(Cost {
            epochs_per_10_s: whole(share(SPAN, f64::from(epochs))),
            halted_us_p50,
            halted_us_p99,
            waited_us_p50,
            waited_us_p99,
            stalls_repeatedly: self.long_stalls[0].is_some(),
            stall_ms_max: self.stalls.front().map_or(0, |(_, ms)| *ms),
            held_back_percent: whole(share(took().map(|took| took.held_back).sum(), 100.0)),
            runs_percent: 100_u32.saturating_sub(whole(share(halted, 100.0))),
            held_bytes: 0,
            wire_bytes: took().map(|took| took.wire_bytes).sum::<u64>() / u64::from(epochs),
            halted_ms: millis(self.halted),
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
    fn figures_are_of_the_last_seconds_and_what_the_clock_lost_of_all() {
        let mut costs = Costs::default();
        let began = Instant::now();
        assert_eq!(costs.cost(), None);
        for epoch in 0..4_000_u64 {
            let took = Took {
                halted: Duration::from_millis(5),
                held_back: Duration::from_millis(2),
                waited: (epoch % 2 == 0).then_some(Duration::from_millis(12)),
                wire_bytes: 1_000,
            };
            costs.add(began + Duration::from_millis(20 * epoch), took);
        }
        let expected = Cost {
            stalls_repeatedly: false,
            epochs_per_10_s: 500,
            halted_us_p50: 5_000,
            halted_us_p99: 5_000,
            waited_us_p50: 12_000,
            waited_us_p99: 12_000,
            stall_ms_max: 12,
            runs_percent: 75,
            held_back_percent: 10,
            held_bytes: 0,
            wire_bytes: 1_000,
            halted_ms: 20_000,
        };
        assert_eq!(costs.cost(), Some(expected));
    }

    #[test]
    fn stalls_are_a_problem_while_they_recur() {
        let (mut costs, began) = (Costs::default(), Instant::now());
        let recur = [(0, 2_000), (12, 2_000), (24, 2_000), (35, 5), (41, 5)].map(|(second, ms)| {
            costs.add(
                began + Duration::from_secs(second),
                Took { halted: Duration::from_millis(ms), ..Took::default() },
            );
            costs.add(began + Duration::from_secs(second + 1), Took::default());
            costs.cost().is_some_and(|cost| cost.stalls_repeatedly)
        });
        assert_eq!(recur, [false, false, true, true, false]);
    }

    #[test]
    fn a_single_stall_is_reported_for_ten_minutes() {
        let (mut costs, began) = (Costs::default(), Instant::now());
        let mut after = |second, halted_ms| {
            let took = Took { halted: Duration::from_millis(halted_ms), ..Took::default() };
            costs.add(began + Duration::from_secs(second), took);
            costs.cost().map(|cost| cost.stall_ms_max)
        };
        after(0, 2_000);
        after(1, 300);
        assert!((2..=600).all(|second| after(second, 5) == Some(2_000)));
        assert_eq!([after(601, 5), after(602, 5)], [Some(300), Some(5)]);
    }
}
