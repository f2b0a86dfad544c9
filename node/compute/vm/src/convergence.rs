//! Pre-copy convergence: decides when to switch over, and when a migration cannot succeed.
//!
//! The standard rule applies (Clark et al., NSDI 2005): stop when the dirty set fits the downtime budget; give up or
//! throttle the guest when it stops shrinking. The budget is a limit, not a goal: rounds continue while they shrink the
//! dirty set considerably. The time to save and load device state is added as a constant, and that of the scans
//! as measured.
//!
//! [`estimate_migration`] simulates the same rule from sampled rates, so that `--dry-run` uses the code that steers a
//! real migration.

use alloc::{format, string::String};

use pollux_state::frozen_reason_texts::TOO_FAST;
use pollux_wire::limits::PAGE_BYTES;
use serde::{Deserialize, Serialize};

use crate::events_and_effects::PrecopyRoundReport;

/// Consecutive rounds that may fail to shrink the dirty set to [`SHRINK_PERCENT`] before the migration counts as
/// stalled, if the guest cannot be throttled: its load may drop by itself.
pub const STALLED_ROUNDS_MAX: u32 = 6;
/// The same if the guest can be throttled: more rounds only prolong the brownout. QEMU's auto-converge also waits for
/// two.
pub const STALLED_ROUNDS_BEFORE_THROTTLE: u32 = 2;
/// A round has not helped if it leaves more than this percentage of the previous dirty set.
pub const SHRINK_PERCENT: u64 = 90;
/// Maximum number of rounds between two throttle steps; no migration needs more.
pub const ROUNDS_MAX: u32 = 60;
/// Time for a switchover besides the last pages, in milliseconds, as measured on two cores: stop 1, save 7, load 8 to
/// 22, continue 4. The times for the commit and the scans are measured each time and added.
pub const SWITCHOVER_OVERHEAD_MS: u64 = 30;
/// Scans during the pause: one for the guest's last writes, and one for those of its devices while they are saved.
const SCANS_PER_SWITCHOVER: u64 = 2;
/// A guest is too large for its budget only if none of this many scans was fast enough, and the last one had at most this
/// many pages to find.
const TOO_LARGE_ROUNDS_MIN: u32 = 5;
const TOO_LARGE_PAGES_MAX: u64 = 4096;
/// A dirty set within the budget gets another round if it takes longer than this many milliseconds: less is negligible
/// beside [`SWITCHOVER_OVERHEAD_MS`].
pub const GOOD_ENOUGH_MS: u64 = 3;
/// Within the budget, another round follows only if the last one left less than this percentage of the previous dirty
/// set.
pub const WORTHWHILE_PERCENT: u64 = 70;
/// Maximum number of rounds after the first that fitted: the guest may become busier at any moment.
pub const FITTING_ROUNDS_MAX: u32 = 8;
/// Throttle steps, in percent. QEMU's auto-converge also goes from 20 to 99.
pub const THROTTLE_PERCENTS: [u8; 6] = [20, 40, 60, 80, 90, THROTTLE_PERCENT_MAX];
/// The last step, in percent.
pub const THROTTLE_PERCENT_MAX: u8 = 99;

/// The share of the allowed pause that the commit may take. The last pages and the device state need the rest.
pub(crate) fn commit_ms_max(budget_ms: u64) -> u64 {
    budget_ms / 4
}

/// The next step of the throttle, if there is one.
#[must_use]
pub fn next_throttle_step(percent: u8) -> Option<u8> {
    THROTTLE_PERCENTS.into_iter().find(|step| *step > percent)
}

/// The number of rounds without progress to tolerate.
#[must_use]
pub fn stall_limit(may_throttle: bool, percent: u8) -> u32 {
    if may_throttle && next_throttle_step(percent).is_some() {
        STALLED_ROUNDS_BEFORE_THROTTLE
    } else {
        STALLED_ROUNDS_MAX
    }
}

/// The decision after a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrecopyRoundVerdict {
    /// The dirty set fits the budget, and another round would not help.
    SwitchOver,
    /// Send another round.
    AnotherRound,
    /// The migration does not converge; holds the reason, with numbers. A throttled round may follow.
    Stalled(String),
    /// The scans alone exceed the budget, so no throttling can help; holds the reason and the remedy.
    TooLarge(String),
}

/// Estimates link bandwidth and dirty rate from the rounds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConvergenceTracker {
    bytes_per_s: u64,
    dirty_pages_per_s: u64,
    /// The fastest scan so far. Those of a paused guest find few pages, and do not compete with it for a CPU.
    scan_ms: Option<u64>,
    last_pending_pages: Option<u64>,
    stalled_rounds: u32,
    /// Rounds since the last step of the throttle.
    rounds: u32,
    /// Consecutive rounds after which the dirty set fitted the budget.
    rounds_within_budget: u32,
}

impl ConvergenceTracker {
    /// Speed of the link in the last significant round, in bytes of memory per second.
    #[must_use]
    pub fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s
    }

    /// Write rate of the guest during the last round, in pages per second.
    #[must_use]
    pub fn dirty_pages_per_s(&self) -> u64 {
        self.dirty_pages_per_s
    }

    /// A scan for dirty pages took this long, which grows with the guest's memory.
    pub fn record_scan(&mut self, took_ms: u64) {
        self.scan_ms = Some(self.scan_ms.map_or(took_ms, |fastest| fastest.min(took_ms)));
    }

    /// Expected duration of a switchover without any pages to copy, in milliseconds.
    fn overhead_ms(&self, commit_ms: u64) -> u64 {
        let scans_ms = self.scan_ms.unwrap_or(0).saturating_mul(SCANS_PER_SWITCHOVER);
        scans_ms.saturating_add(SWITCHOVER_OVERHEAD_MS).saturating_add(commit_ms)
    }

    /// Expected duration of a switchover, in milliseconds, with `pending_pages` left and a commit that takes
    /// `commit_ms`.
    #[must_use]
    pub fn blackout_ms(&self, pending_pages: u64, commit_ms: u64) -> u64 {
        let bytes = pending_pages.saturating_mul(PAGE_BYTES as u64);
        let copy_ms = match self.bytes_per_s {
            // No speed has been measured, so the copy time cannot be estimated.
            0 => 0,
            rate => bytes.saturating_mul(1000) / rate,
        };
        copy_ms.saturating_add(self.overhead_ms(commit_ms))
    }

    /// Decides after round `round`, with its `report` and `pending_pages` left. `stalled_max`: [`STALLED_ROUNDS_MAX`],
    /// or [`STALLED_ROUNDS_BEFORE_THROTTLE`].
    pub fn after_round(
        &mut self,
        round: u32,
        report: PrecopyRoundReport,
        pending_pages: u64,
        commit_ms: u64,
        budget_ms: u64,
        stalled_max: u32,
    ) -> PrecopyRoundVerdict {
        self.measure_rates(report, pending_pages);

        // A slower commit is not the guest's fault, and may have passed: it is timed again before the pause.
        let commit_ms = commit_ms.min(commit_ms_max(budget_ms));
        let predicted = self.blackout_ms(pending_pages, commit_ms);
        // True if the dirty pages fell below `percent` of the previous round's. The first round counts as progress.
        let shrunk = |percent: u64| {
            self.last_pending_pages.is_none_or(|before| pending_pages < before.saturating_mul(percent) / 100)
        };
        let helped = shrunk(SHRINK_PERCENT);
        let worthwhile = shrunk(WORTHWHILE_PERCENT);
        self.last_pending_pages = Some(pending_pages);
        self.rounds += 1;

        // The pause would be short enough. Another round can shorten it further, unless the copy time is negligible,
        // the last round gained little, or many rounds have fitted: the guest may become busier at any moment.
        if predicted <= budget_ms {
            self.rounds_within_budget += 1;
            let copy_ms = predicted - self.overhead_ms(commit_ms);
            let enough = copy_ms <= GOOD_ENOUGH_MS || !worthwhile || self.rounds_within_budget > FITTING_ROUNDS_MAX;
            return if enough { PrecopyRoundVerdict::SwitchOver } else { PrecopyRoundVerdict::AnotherRound };
        }

        // A budget that no guest could meet is not a matter of this one's size.
        let is_too_large = (SWITCHOVER_OVERHEAD_MS..self.overhead_ms(0)).contains(&budget_ms);
        if is_too_large && pending_pages <= TOO_LARGE_PAGES_MAX {
            // The next scan may be faster.
            if round < TOO_LARGE_ROUNDS_MIN {
                return PrecopyRoundVerdict::AnotherRound;
            }
            return PrecopyRoundVerdict::TooLarge(format!(
                "each scan of its maximum memory for dirty pages takes {} ms, and a switchover needs two, which exceeds \
                 the limit of {budget_ms} ms; allow more with --max-blackout {}ms",
                self.scan_ms.unwrap_or(0),
                predicted.saturating_mul(3) / 2
            ));
        }

        // The pause would be too long. Count the consecutive rounds that brought no real progress.
        self.rounds_within_budget = 0;
        self.stalled_rounds = if helped { 0 } else { self.stalled_rounds + 1 };
        // Counting starts afresh after a stall, because the caller may throttle the guest and go on.
        if self.stalled_rounds >= stalled_max || self.rounds >= ROUNDS_MAX {
            self.stalled_rounds = 0;
            self.rounds = 0;
            return PrecopyRoundVerdict::Stalled(self.stall_reason(round, predicted, budget_ms));
        }
        PrecopyRoundVerdict::AnotherRound
    }

    /// Updates the link speed and the guest's write rate from a round, during which `pending_pages` were dirtied.
    fn measure_rates(&mut self, report: PrecopyRoundReport, pending_pages: u64) {
        let took_ms = report.took_ms.max(1);
        // Zero pages cost almost nothing, so only the others show the speed of the link. A round below 1 MiB is too
        // small to measure, and counts only if there is no estimate yet.
        let bytes = report.pages.saturating_sub(report.zero_pages).saturating_mul(PAGE_BYTES as u64);
        if bytes >= 1 << 20 || self.bytes_per_s == 0 {
            self.bytes_per_s = bytes.saturating_mul(1000) / took_ms;
        }
        self.dirty_pages_per_s = pending_pages.saturating_mul(1000) / took_ms;
    }

    fn stall_reason(&self, round: u32, predicted: u64, budget_ms: u64) -> String {
        let mib = |bytes: u64| bytes >> 20;
        format!(
            "the guest writes memory {TOO_FAST} carries it: after {round} rounds {} MiB are left, which it dirties \
             again in every round, and the link carries {} MiB/s, so a switchover would take {predicted} ms, over the \
             limit of {budget_ms} ms",
            mib(self.last_pending_pages.unwrap_or_default().saturating_mul(PAGE_BYTES as u64)),
            mib(self.bytes_per_s),
        )
    }
}

/// The properties of a guest and a link, from a short sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationForecastSample {
    /// Pages of memory that were ever written.
    pub pages: u64,
    /// The part of these that is zero, in thousandths.
    pub zero_permille: u64,
    /// Bytes sent for each thousand bytes of non-zero memory: below 1000 if it can be compressed.
    pub wire_permille: u64,
    /// Pages that the guest writes per second, each counted once.
    pub dirty_pages_per_s: u64,
    /// Maximum number of distinct dirty pages: the guest's working set.
    pub dirty_pages_max: u64,
    /// Bytes of non-zero memory that source, link and target process per second.
    pub bytes_per_s: u64,
    /// Round trip of a quorum, in milliseconds.
    pub commit_ms: u64,
    /// Duration of a scan for dirty pages, in milliseconds. 0 from a version that does not measure it.
    #[serde(default)]
    pub scan_ms: u64,
}

/// The expected cost of a migration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MigrationEstimate {
    /// Passes over memory, the last one (paused) included.
    pub rounds: u32,
    /// Total duration, in milliseconds.
    pub total_ms: u64,
    /// Bytes sent.
    pub wire_bytes: u64,
    /// The pause, in milliseconds, without the time until the network lets clients reach the guest again.
    pub blackout_ms: u64,
    /// Throttling of the guest, in percent.
    pub throttle_percent: u8,
    /// The reason why it will not converge, if so.
    pub stall_reason: Option<String>,
}

/// Simulates a migration of the sampled guest with [`ConvergenceTracker::after_round`].
#[must_use]
pub fn estimate_migration(sample: &MigrationForecastSample, budget_ms: u64, may_throttle: bool) -> MigrationEstimate {
    let mut tracker = ConvergenceTracker::default();
    tracker.record_scan(sample.scan_ms);
    // The sample gives its shares of zero pages and of compressed size in thousandths.
    let nonzero = |pages: u64| pages.saturating_mul(1000 - sample.zero_permille.min(1000)) / 1000;
    let page = PAGE_BYTES as u64;
    let wire = |pages: u64| pages.saturating_mul(page).saturating_mul(sample.wire_permille) / 1000;
    let copy_ms = |pages: u64| pages.saturating_mul(page).saturating_mul(1000).div_ceil(sample.bytes_per_s.max(1));

    let mut plan = MigrationEstimate::default();
    // Only the first round includes the zero pages; later ones have recently written pages.
    let mut pages = sample.pages;
    let mut sent = nonzero(sample.pages);
    loop {
        plan.rounds += 1;
        let took_ms = copy_ms(sent).max(1);
        plan.total_ms += took_ms + sample.scan_ms;
        plan.wire_bytes += wire(sent);

        // The next round sends the pages dirtied during this one. A throttled guest writes proportionally less, and no
        // guest dirties more than its working set.
        let speed_percent = u64::from(100 - plan.throttle_percent);
        let written = sample.dirty_pages_per_s.saturating_mul(speed_percent) / 100;
        let pending = (written.saturating_mul(took_ms) / 1000).min(sample.dirty_pages_max);

        let report = PrecopyRoundReport { pages, zero_pages: pages - sent, wire_bytes: wire(sent), took_ms };
        let limit = stall_limit(may_throttle, plan.throttle_percent);
        let verdict = tracker.after_round(plan.rounds, report, pending, sample.commit_ms, budget_ms, limit);
        pages = pending;
        sent = pending;
        match verdict {
            PrecopyRoundVerdict::AnotherRound => {}
            PrecopyRoundVerdict::SwitchOver => break,
            PrecopyRoundVerdict::TooLarge(reason) => {
                plan.stall_reason = Some(reason);
                break;
            }
            PrecopyRoundVerdict::Stalled(reason) => {
                // Like a real migration, slow the guest down one more step, or give up if that is not possible.
                if may_throttle && let Some(percent) = next_throttle_step(plan.throttle_percent) {
                    plan.throttle_percent = percent;
                } else {
                    plan.stall_reason = Some(reason);
                    break;
                }
            }
        }
    }

    // The last pass, with the guest paused.
    plan.rounds += 1;
    plan.blackout_ms = copy_ms(sent) + tracker.overhead_ms(sample.commit_ms);
    plan.total_ms += plan.blackout_ms;
    plan.wire_bytes += wire(sent);
    plan
}

#[cfg(test)]
mod tests {
    use super::{
        PrecopyRoundVerdict::{AnotherRound, Stalled, SwitchOver},
        *,
    };

    fn round(pages: u64, took_ms: u64) -> PrecopyRoundReport {
        PrecopyRoundReport { pages, zero_pages: 0, wire_bytes: pages * 4096, took_ms }
    }

    #[test]
    fn idle_guest_switches_over_after_one_round() {
        let mut tracker = ConvergenceTracker::default();
        // 100,000 pages in 1 s are 390 MiB/s; 210 pages more take 2 ms.
        assert_eq!(tracker.after_round(1, round(100_000, 1000), 210, 5, 300, STALLED_ROUNDS_MAX), SwitchOver);
        assert_eq!(tracker.blackout_ms(210, 5), 2 + SWITCHOVER_OVERHEAD_MS + 5);
    }

    #[test]
    fn rounds_continue_until_dirty_set_fits_and_stops_shrinking() {
        let mut tracker = ConvergenceTracker::default();
        assert_eq!(tracker.after_round(1, round(100_000, 1000), 50_000, 5, 300, STALLED_ROUNDS_MAX), AnotherRound);
        // 250 ms: it would fit, and another round will make it half as much.
        assert_eq!(tracker.after_round(2, round(50_000, 500), 25_000, 5, 300, STALLED_ROUNDS_MAX), AnotherRound);
        assert_eq!(tracker.after_round(3, round(25_000, 250), 12_500, 5, 300, STALLED_ROUNDS_MAX), AnotherRound);
        // The working set: it will not become less.
        assert_eq!(tracker.after_round(4, round(12_500, 125), 11_000, 5, 300, STALLED_ROUNDS_MAX), SwitchOver);
    }

    #[test]
    fn negligible_dirty_set_gets_no_extra_round() {
        let mut tracker = ConvergenceTracker::default();
        assert_eq!(tracker.after_round(1, round(100_000, 1000), 5_000, 5, 300, STALLED_ROUNDS_MAX), AnotherRound);
        assert_eq!(tracker.after_round(2, round(5_000, 50), 250, 5, 300, STALLED_ROUNDS_MAX), SwitchOver);
    }

    #[test]
    fn rounds_within_budget_are_capped() {
        let mut tracker = ConvergenceTracker::default();
        let mut pending = 25_000_000;
        let rounds = (1..).find(|number| {
            pending = pending * 60 / 100;
            tracker.after_round(*number, round(100_000, 1000), pending, 5, 60_000_000, STALLED_ROUNDS_MAX) == SwitchOver
        });
        assert_eq!(rounds, Some(FITTING_ROUNDS_MAX + 1));
    }

    #[test]
    fn stall_reports_remaining_memory_and_link_speed() {
        let mut tracker = ConvergenceTracker::default();
        let mut rounds = 0;
        let report = loop {
            rounds += 1;
            match tracker.after_round(rounds, round(50_000, 1000), 50_000, 5, 300, STALLED_ROUNDS_MAX) {
                AnotherRound => {}
                Stalled(report) => break report,
                SwitchOver => panic!("50,000 pages do not fit 300 ms at 50,000 pages per second"),
                PrecopyRoundVerdict::TooLarge(reason) => panic!("{reason}"),
            }
        };
        assert_eq!(rounds, STALLED_ROUNDS_MAX + 1);
        assert!(report.contains("195 MiB are left") && report.contains("carries 195 MiB/s"), "{report}");
        // It continues once the guest is throttled.
        assert_eq!(
            tracker.after_round(rounds + 1, round(50_000, 1000), 40_000, 5, 300, STALLED_ROUNDS_MAX),
            AnotherRound
        );
    }

    #[test]
    fn slow_progress_hits_the_round_limit() {
        let mut tracker = ConvergenceTracker::default();
        let mut pending = 1 << 40;
        let rounds = (1..).find(|round_number| {
            pending = pending * 85 / 100;
            matches!(
                tracker.after_round(*round_number, round(50_000, 1000), pending, 5, 300, STALLED_ROUNDS_MAX),
                Stalled(_)
            )
        });
        assert_eq!(rounds, Some(ROUNDS_MAX));
    }

    #[test]
    fn throttle_steps_are_finite() {
        let mut steps = 0;
        let mut percent = 0;
        while let Some(next) = next_throttle_step(percent) {
            assert!(next > percent && next <= THROTTLE_PERCENT_MAX);
            percent = next;
            steps += 1;
        }
        assert_eq!((percent, steps), (THROTTLE_PERCENT_MAX, THROTTLE_PERCENTS.len()));
    }

    /// 256 MiB, half of it zero, compressible to a third, over a 100 MiB/s link.
    const IDLE: MigrationForecastSample = MigrationForecastSample {
        pages: 65_536,
        zero_permille: 500,
        wire_permille: 333,
        dirty_pages_per_s: 1_000,
        dirty_pages_max: 65_536,
        bytes_per_s: 100 << 20,
        commit_ms: 5,
        scan_ms: 0,
    };

    #[test]
    fn both_scans_of_a_large_guest_count_towards_the_pause() {
        let small = estimate_migration(&IDLE, 300, false);
        let large = estimate_migration(&MigrationForecastSample { scan_ms: 40, ..IDLE }, 300, false);
        assert_eq!(large.blackout_ms, small.blackout_ms + 80);

        let mut tracker = ConvergenceTracker::default();
        [90, 40, 70].into_iter().for_each(|took_ms| tracker.record_scan(took_ms));
        assert_eq!(tracker.blackout_ms(0, 5), SWITCHOVER_OVERHEAD_MS + 80 + 5);
    }

    #[test]
    fn estimate_predicts_cost_of_idle_guest() {
        let plan = estimate_migration(&IDLE, 300, false);
        // 128 MiB take 1.28 s and leave 1,280 pages; these take 50 ms and leave 50.
        assert_eq!((plan.rounds, plan.stall_reason.clone(), plan.throttle_percent), (3, None, 0), "{plan:?}");
        assert_eq!(plan.blackout_ms, SWITCHOVER_OVERHEAD_MS + 5 + 2);
        assert_eq!(plan.total_ms, 1_280 + 50 + plan.blackout_ms);
        assert!((44 << 20..46 << 20).contains(&plan.wire_bytes), "{plan:?}");
    }

    #[test]
    fn estimate_converges_for_busy_guest_only_with_throttle() {
        let busy = MigrationForecastSample { dirty_pages_per_s: 40_000, ..IDLE };
        let stalls = estimate_migration(&busy, 300, false).stall_reason.expect("40,000 pages are more than 25,600");
        assert!(stalls.contains("carries 100 MiB/s"), "{stalls}");
        let slowed = estimate_migration(&busy, 300, true);
        assert_eq!((slowed.stall_reason.clone(), slowed.throttle_percent), (None, 60), "{slowed:?}");
    }

    #[test]
    fn a_small_working_set_converges_however_often_it_is_written() {
        let hot = MigrationForecastSample { dirty_pages_per_s: 1_000_000, dirty_pages_max: 2_000, ..IDLE };
        let plan = estimate_migration(&hot, 300, false);
        assert_eq!((plan.stall_reason.clone(), plan.blackout_ms), (None, SWITCHOVER_OVERHEAD_MS + 5 + 79), "{plan:?}");
    }

    #[test]
    fn idle_guest_whose_scans_exceed_the_budget_fails_soon_and_unthrottled() {
        let sample = MigrationForecastSample {
            pages: 100_000,
            zero_permille: 0,
            wire_permille: 1000,
            dirty_pages_per_s: 100,
            dirty_pages_max: 100,
            bytes_per_s: 1_000_000_000,
            commit_ms: 2,
            scan_ms: 200,
        };
        let plan = estimate_migration(&sample, 300, true);
        assert!(plan.rounds <= TOO_LARGE_ROUNDS_MIN + 1 && plan.throttle_percent == 0, "{plan:?}");
        assert!(plan.stall_reason.unwrap().ends_with("--max-blackout 648ms"));
        assert_eq!(estimate_migration(&sample, 648, true).stall_reason, None);
    }
}
