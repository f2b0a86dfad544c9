//! Decides when a guest in lockstep is halted for an epoch.
//!
//! The output of a guest waits for its next halt, so a guest that has sent something should be halted soon. But each
//! halt pauses the guest and its clock, so halts have to be earned. A busy guest earns one by running five times as
//! long, and keeps five sixths of its time. An idle guest loses only clock time, and earns a halt by running half as
//! long. Unused credit allows a few halts in a row, so that a guest with occasional requests answers at once.
//!
//! A pause can also be long for a reason that has nothing to do with epochs: a slow replica, a snapshot, a busy host. Making
//! up for it would hold the guest's output for five times as long again, so such an outlier is not charged in full.

use std::time::Duration;

/// A busy guest runs for this many times as long as it is halted.
const WORK_PER_HALT: u32 = 5;
/// An idle guest may be halted for this many times as long as it runs.
const HALT_PER_IDLE: u32 = 2;
/// Maximum credit for halts, in microseconds.
const CREDIT_US_MAX: i64 = 100_000;
/// A longer pause is an outlier, unless the last `RECENT_PAUSES` were all that long, as those of a very large guest are.
const OUTLIER: Duration = Duration::from_millis(50);
const RECENT_PAUSES: usize = 8;

/// Minimum time between two halts of a guest that is always busy, given the duration of the first.
pub(crate) fn interval(halted: Duration) -> Duration {
    halted * WORK_PER_HALT
}

/// Minimum time between two halts if output may be delayed by at most `most`, which also has to cover a halt and the
/// transfer to the secondary. The guest always runs at least as long as it is halted.
pub(crate) fn wished(most: Duration, halted: Duration, away: Duration) -> Duration {
    most.saturating_sub(halted + away).max(halted)
}

/// CPU time of the busiest virtual processor between two measurements; `None`: unknown.
pub(crate) fn busiest(before: &[Duration], now: &[Duration]) -> Option<Duration> {
    now.iter().zip(before).map(|(now, before)| now.saturating_sub(*before)).max()
}

/// Credit for halts, in microseconds. If negative, the guest has to run first.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    credit_us: i64,
    /// The last pauses, newest first.
    recent: [Duration; RECENT_PAUSES],
}

impl Pace {
    /// Records that the guest ran for `ran`, was busy for `worked` of that, and was then halted. Returns the part of that
    /// pause that is charged.
    pub(crate) fn halted(&mut self, ran: Duration, worked: Option<Duration>, halted: Duration) -> Duration {
        self.recent.rotate_right(1);
        self.recent[0] = halted;
        let shortest = self.recent.into_iter().fold(halted, Duration::min);
        let charged = halted.min(shortest.max(OUTLIER));
        self.credit_us = self.after(ran, worked) - signed(charged);
        charged
    }

    /// The least time for which it must still run, having run for `ran` since its last halt. Zero: it may be halted.
    pub(crate) fn wait(&self, ran: Duration, worked: Option<Duration>) -> Duration {
        // No shorter than if it is idle meanwhile.
        Duration::from_micros(self.after(ran, worked).min(0).unsigned_abs()) / HALT_PER_IDLE
    }

    fn after(&self, ran: Duration, worked: Option<Duration>) -> i64 {
        let worked = worked.map_or(ran, |worked| worked.min(ran));
        let earned = worked / WORK_PER_HALT + (ran - worked) * HALT_PER_IDLE;
        (self.credit_us + signed(earned)).min(CREDIT_US_MAX)
    }
}

fn signed(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALT: Duration = Duration::from_millis(10);
    const SECOND: Duration = Duration::from_secs(1);

    /// Halts in a minute, each as soon as it may be, of a guest that works for `percent` of its time.
    fn halts(percent: Option<u32>) -> u32 {
        let (mut pace, mut time, mut halts) = (Pace::default(), Duration::ZERO, 0);
        while time < 60 * SECOND {
            let mut ran = Duration::from_millis(1);
            let worked = |ran: Duration| percent.map(|percent| ran * percent / 100);
            while !pace.wait(ran, worked(ran)).is_zero() {
                ran += pace.wait(ran, worked(ran)).max(Duration::from_micros(100));
            }
            pace.halted(ran, worked(ran), HALT);
            (time, halts) = (time + ran + HALT, halts + 1);
        }
        halts
    }

    #[test]
    fn a_guest_that_works_keeps_five_sixths_of_its_time_and_an_idle_one_a_third_of_it() {
        assert!((990..=1_010).contains(&halts(Some(100))), "{}", halts(Some(100)));
        assert_eq!(halts(None), halts(Some(100)), "one of which nothing is known could be working");
        assert!((3_950..=4_010).contains(&halts(Some(0))), "{}", halts(Some(0)));
    }

    #[test]
    fn after_a_quiet_time_a_few_halts_come_at_once() {
        let mut pace = Pace::default();
        pace.halted(60 * SECOND, Some(Duration::ZERO), HALT);
        let mut at_once = 0;
        while pace.wait(Duration::ZERO, None).is_zero() {
            pace.halted(Duration::ZERO, None, HALT);
            at_once += 1;
        }
        assert_eq!(at_once, 10, "ten times ten milliseconds");
    }

    #[test]
    fn a_stall_does_not_hold_output_for_five_times_as_long() {
        let (mut pace, ran) = (Pace::default(), interval(OUTLIER));
        for _ in 1..RECENT_PAUSES {
            assert_eq!(pace.halted(ran, None, SECOND), OUTLIER);
            assert_eq!(pace.wait(ran, None), Duration::ZERO);
        }
    }

    #[test]
    fn pauses_that_are_always_long_are_charged_in_full() {
        let (mut pace, long) = (Pace::default(), 6 * OUTLIER);
        let charged = [long; RECENT_PAUSES].map(|pause| pace.halted(interval(pause), None, pause));
        assert_eq!(charged.last(), Some(&long));
        assert_eq!(pace.halted(interval(long), None, 5 * SECOND), long);
    }

    #[test]
    fn a_guest_whose_output_may_not_wait_keeps_half_of_its_time_and_a_patient_one_more() {
        let ms = Duration::from_millis;
        assert_eq!(wished(ms(5), HALT, ms(3)), HALT);
        assert_eq!(wished(ms(100), HALT, ms(3)), ms(87));
    }

    #[test]
    fn the_busiest_processor_counts() {
        let ms = Duration::from_millis;
        assert_eq!(busiest(&[ms(5), ms(5)], &[ms(6), ms(25)]), Some(ms(20)));
        assert_eq!(busiest(&[], &[]), None);
    }
}
