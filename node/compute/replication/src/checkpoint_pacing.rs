//! Decides when a lockstep guest is paused for a checkpoint.
//!
//! Output waits for the next checkpoint, so a guest that has sent something should be paused soon. But each pause stops
//! the guest and its clock, so pauses cost credit. A busy guest earns one by running five times as long, and keeps five
//! sixths of its time. An idle guest loses only clock time, and earns one by running half as long. Unused credit allows
//! a short burst, so that occasional requests are answered immediately.
//!
//! A pause can also be long for unrelated reasons: a slow replica, a snapshot, a busy host. Making up for it would hold
//! output for five times as long again, so such an outlier is not charged in full.

use std::time::Duration;

/// A busy guest runs this many times as long as it is paused.
const WORK_PER_PAUSE: u32 = 5;
/// An idle guest may be paused this many times as long as it runs.
const PAUSE_PER_IDLE: u32 = 2;
/// Maximum pause credit, in microseconds.
const CREDIT_US_MAX: i64 = 100_000;
/// A longer pause is an outlier, unless the last `RECENT_PAUSES` were all that long, as those of a very large guest
/// are.
const OUTLIER_PAUSE: Duration = Duration::from_millis(50);
const RECENT_PAUSES: usize = 8;

/// Minimum time between two pauses of a fully busy guest, given the length of the first.
pub(crate) fn interval(paused: Duration) -> Duration {
    paused * WORK_PER_PAUSE
}

/// Minimum time between two pauses if output may be delayed by at most `max_delay`, including a pause and the transfer
/// to the secondary. The guest always runs at least as long as it is paused.
pub(crate) fn interval_for_delay(max_delay: Duration, paused: Duration, transfer: Duration) -> Duration {
    max_delay.saturating_sub(paused + transfer).max(paused)
}

/// CPU time of the busiest vCPU between two measurements; `None` if unknown.
pub(crate) fn busiest_vcpu(before: &[Duration], now: &[Duration]) -> Option<Duration> {
    now.iter().zip(before).map(|(now, before)| now.saturating_sub(*before)).max()
}

/// Pause credit, in microseconds. If negative, the guest must run first.
#[derive(Debug, Default)]
pub(crate) struct CheckpointPacer {
    credit_us: i64,
    /// The last pauses, newest first.
    recent_pauses: [Duration; RECENT_PAUSES],
}

impl CheckpointPacer {
    /// Records that the guest ran for `ran`, was busy for `busy` of that, and was then paused. Returns the charged part
    /// of the pause.
    pub(crate) fn record_pause(&mut self, ran: Duration, busy: Option<Duration>, paused: Duration) -> Duration {
        self.recent_pauses.rotate_right(1);
        self.recent_pauses[0] = paused;
        // A busy guest must run for a multiple of the charge before its next pause, and its output is held meanwhile.
        // So a single long pause, as on a busy host, counts only up to `OUTLIER_PAUSE`. If all recent pauses were
        // longer, that is normal for this guest, and the shortest of them is the cap.
        let shortest = self.recent_pauses.into_iter().fold(paused, Duration::min);
        let charged = paused.min(shortest.max(OUTLIER_PAUSE));
        self.credit_us = self.credit_after(ran, busy) - signed_micros(charged);
        charged
    }

    /// The minimum remaining run time, `ran` after its last pause. Zero: it may be paused.
    pub(crate) fn remaining_run_time(&self, ran: Duration, busy: Option<Duration>) -> Duration {
        let debt = Duration::from_micros(self.credit_after(ran, busy).min(0).unsigned_abs());
        // Assume the best case: it is idle meanwhile.
        debt / PAUSE_PER_IDLE
    }

    fn credit_after(&self, ran: Duration, busy: Option<Duration>) -> i64 {
        // A guest whose load is unknown counts as busy.
        let busy = busy.map_or(ran, |busy| busy.min(ran));
        let earned = busy / WORK_PER_PAUSE + (ran - busy) * PAUSE_PER_IDLE;
        (self.credit_us + signed_micros(earned)).min(CREDIT_US_MAX)
    }
}

fn signed_micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(10);
    const SECOND: Duration = Duration::from_secs(1);

    /// The maximum number of pauses per minute for a guest that is busy `percent` of the time.
    fn count_pauses(percent: Option<u32>) -> u32 {
        let mut pacer = CheckpointPacer::default();
        let mut time = Duration::ZERO;
        let mut pauses = 0;
        while time < 60 * SECOND {
            let mut ran = Duration::from_millis(1);
            let busy = |ran: Duration| percent.map(|percent| ran * percent / 100);
            while !pacer.remaining_run_time(ran, busy(ran)).is_zero() {
                ran += pacer.remaining_run_time(ran, busy(ran)).max(Duration::from_micros(100));
            }
            pacer.record_pause(ran, busy(ran), PAUSE);
            time += ran + PAUSE;
            pauses += 1;
        }
        pauses
    }

    #[test]
    fn busy_guest_runs_five_sixths_and_idle_guest_a_third() {
        assert!((990..=1_010).contains(&count_pauses(Some(100))), "{}", count_pauses(Some(100)));
        assert_eq!(count_pauses(None), count_pauses(Some(100)), "unknown load counts as busy");
        assert!((3_950..=4_010).contains(&count_pauses(Some(0))), "{}", count_pauses(Some(0)));
    }

    #[test]
    fn idle_credit_allows_a_burst_of_pauses() {
        let mut pacer = CheckpointPacer::default();
        pacer.record_pause(60 * SECOND, Some(Duration::ZERO), PAUSE);
        let mut burst = 0;
        while pacer.remaining_run_time(Duration::ZERO, None).is_zero() {
            pacer.record_pause(Duration::ZERO, None, PAUSE);
            burst += 1;
        }
        assert_eq!(burst, 10, "ten times ten milliseconds");
    }

    #[test]
    fn a_stall_does_not_hold_output_for_five_times_as_long() {
        let mut pacer = CheckpointPacer::default();
        let ran = interval(OUTLIER_PAUSE);
        for _ in 1..RECENT_PAUSES {
            assert_eq!(pacer.record_pause(ran, None, SECOND), OUTLIER_PAUSE);
            assert_eq!(pacer.remaining_run_time(ran, None), Duration::ZERO);
        }
    }

    #[test]
    fn pauses_that_are_always_long_are_charged_in_full() {
        let mut pacer = CheckpointPacer::default();
        let long = 6 * OUTLIER_PAUSE;
        let charged = [long; RECENT_PAUSES].map(|pause| pacer.record_pause(interval(pause), None, pause));
        assert_eq!(charged.last(), Some(&long));
        assert_eq!(pacer.record_pause(interval(long), None, 5 * SECOND), long);
    }

    #[test]
    fn delay_limit_leaves_at_least_half_the_run_time() {
        let ms = Duration::from_millis;
        assert_eq!(interval_for_delay(ms(5), PAUSE, ms(3)), PAUSE);
        assert_eq!(interval_for_delay(ms(100), PAUSE, ms(3)), ms(87));
    }

    #[test]
    fn the_busiest_vcpu_counts() {
        let ms = Duration::from_millis;
        assert_eq!(busiest_vcpu(&[ms(5), ms(5)], &[ms(6), ms(25)]), Some(ms(20)));
        assert_eq!(busiest_vcpu(&[], &[]), None);
    }
}
