//! The time for which a VM ran without the protection that its user wants. For people: no decision depends on it.
//!
//! It is measured between entries of the log, by the clocks of their proposers. So it begins when the cluster knows that a secondary is lost, up
//! to a second after the loss.

use serde::{Deserialize, Serialize};

use crate::UnixMs;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// See the module's text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Exposure {
    /// The beginning of the gap that lasts now.
    pub since: Option<UnixMs>,
    /// Sum of all gaps that have ended, in milliseconds.
    total_ms: u64,
    /// The day in UTC on which the last one ended, counted from 1970, and the part of the sum that lies in it.
    day: u64,
    day_ms: u64,
}

impl Exposure {
    /// True if there never was a gap.
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Records whether the VM lacks its protection from `now` on.
    pub(crate) fn follow(&mut self, at_risk: bool, now: UnixMs) {
        match (self.since, at_risk) {
            (None, true) => self.since = Some(now),
            (Some(_), false) => {
                // A proposer whose clock is behind does not bring yesterday back.
                let now = now.max(self.day.saturating_mul(DAY_MS));
                let (total_ms, day_ms) = (self.total_ms(now), self.today_ms(now));
                *self = Self { since: None, total_ms, day: now / DAY_MS, day_ms };
            }
            (None, false) | (Some(_), true) => {}
        }
    }

    /// All gaps until `now`, in milliseconds.
    #[must_use]
    pub fn total_ms(&self, now: UnixMs) -> u64 {
        self.total_ms.saturating_add(self.since.map_or(0, |since| now.saturating_sub(since)))
    }

    /// The part of that since midnight in UTC.
    #[must_use]
    pub fn today_ms(&self, now: UnixMs) -> u64 {
        let ended = if self.day == now / DAY_MS { self.day_ms } else { 0 };
        ended.saturating_add(self.since.map_or(0, |since| now.saturating_sub(since).min(now % DAY_MS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIDNIGHT: UnixMs = 20_000 * DAY_MS;

    fn after(gaps: &[(UnixMs, UnixMs)]) -> Exposure {
        let mut exposure = Exposure::default();
        for (from, to) in gaps {
            exposure.follow(true, *from);
            exposure.follow(true, (*from + *to) / 2);
            exposure.follow(false, *to);
        }
        exposure
    }

    #[test]
    fn gaps_add_up_and_one_that_lasts_counts_until_now() {
        let mut exposure = after(&[(MIDNIGHT + 10, MIDNIGHT + 30), (MIDNIGHT + 100, MIDNIGHT + 105)]);
        assert_eq!((exposure.total_ms(MIDNIGHT + 500), exposure.today_ms(MIDNIGHT + 500)), (25, 25));
        exposure.follow(true, MIDNIGHT + 600);
        assert_eq!((exposure.total_ms(MIDNIGHT + 700), exposure.today_ms(MIDNIGHT + 700)), (125, 125));
    }

    #[test]
    fn today_begins_at_midnight_also_within_a_gap() {
        let exposure = after(&[(MIDNIGHT - 900, MIDNIGHT - 800), (MIDNIGHT - 40, MIDNIGHT + 2)]);
        assert_eq!((exposure.total_ms(MIDNIGHT + 9), exposure.today_ms(MIDNIGHT + 9)), (142, 2));
        assert_eq!(exposure.today_ms(MIDNIGHT + DAY_MS), 0);
    }

    #[test]
    fn a_clock_that_is_behind_takes_nothing_away() {
        let exposure = after(&[(MIDNIGHT + 10, MIDNIGHT + 30), (MIDNIGHT + 50, MIDNIGHT - 7)]);
        assert_eq!((exposure.total_ms(MIDNIGHT + 99), exposure.today_ms(MIDNIGHT + 99)), (20, 20));
    }
}
