//! Forecasts the cost of lockstep: simulates epochs from a short sample of the guest.

use std::time::Duration;

use pollux_vm::convergence::{MigrationEstimate, MigrationForecastSample, estimate_migration};
use pollux_wire::limits::PAGE_BYTES;
use serde::{Deserialize, Serialize};

use super::{
    checkpoint_pacing::interval, epoch_staging::STAGED_BYTES_MAX, lockstep_flow_control::LinkSpeedEstimate,
    migration_forecast_sample::distinct_pages, primary::BUFFER_PAGES_MAX,
};

/// Minimum speed of copying pages to the epoch buffer, in bytes per second.
const BUFFER_BYTES_PER_S: f64 = 2e9;
/// Number of simulated epochs. Each depends on the duration of the previous one; after this many they are stable, or
/// grow without end.
const EPOCHS: usize = 30;
/// The first copy is complete when the rest takes no longer than this, in milliseconds.
const FINAL_ROUND_MS_MAX: u64 = 100;
/// Linux retransmits a TCP segment after this time at the earliest, and then takes the link for congested.
pub const TOLERABLE_DELAY: Duration = Duration::from_millis(200);

/// The expected epochs of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochForecast {
    /// Pause per epoch.
    #[serde(rename = "halted")]
    pub pause: Duration,
    /// The part of that for finding the dirty pages, which grows with the guest's memory.
    #[serde(default)]
    pub scan: Duration,
    /// Maximum output delay: the wait for the next pause, and then until the secondary has that epoch.
    pub delay: Duration,
    /// Part of the time in which the guest would run, in percent.
    pub speed_percent: u32,
    /// Bytes sent per second.
    pub wire_bytes_per_s: u64,
    /// Duration of the first copy, in milliseconds.
    pub copy_ms: u64,
    /// The reason why lockstep would fail.
    #[serde(rename = "stalls")]
    pub failure_reason: Option<String>,
}

impl EpochForecast {
    /// A warning if lockstep would work, but so slowly that clients notice. `memory_mib` is the most that the guest may have.
    #[must_use]
    pub fn warning(&self, memory_mib: u64) -> Option<String> {
        if self.delay <= TOLERABLE_DELAY {
            return None;
        }
        let consequence = format!(
            "while it is busy, its replies wait up to {} ms, and TCP clients retransmit after {} ms",
            self.delay.as_millis(),
            TOLERABLE_DELAY.as_millis()
        );
        let Some(fits_mib) =
            lockstep_memory_mib_max(self.scan, memory_mib).filter(|max| (1024..memory_mib).contains(max))
        else {
            return Some(format!("its checkpoints take too long: {consequence}"));
        };
        Some(format!(
            "it is too large for lockstep on this host: each checkpoint scans its memory for {} ms, so {consequence}; \
             give it at most {} GiB of memory and of --max-memory, or use restart protection",
            self.scan.as_millis(),
            fits_mib >> 10
        ))
    }
}

/// The memory of the largest guest whose scans do not delay its replies too much, if `memory_mib` take this long to
/// `scan`. `None`: the scan was too short to tell.
#[must_use]
pub fn lockstep_memory_mib_max(scan: Duration, memory_mib: u64) -> Option<u64> {
    let delay = scan + interval(scan);
    let mib = (u128::from(memory_mib) * TOLERABLE_DELAY.as_micros()).checked_div(delay.as_micros())?;
    u64::try_from(mib).ok()
}

/// Simulates the epochs of a guest whose QEMU takes `save_pause` to pause it, save its devices and resume it.
#[must_use]
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "numbers of pages and bytes are far below 2^52, and never negative"
)]
pub fn simulate_epochs(sample: &MigrationForecastSample, save_pause: Duration) -> EpochForecast {
    // The pause of an epoch without dirty pages. The scan runs while QEMU saves, and takes longer for a large guest.
    let scan = Duration::from_millis(sample.scan_ms);
    let base_pause = save_pause.max(scan);
    let dirty_rate = sample.dirty_pages_per_s as f64;
    let working_set = sample.dirty_pages_max.max(1) as f64;
    let page_bytes = PAGE_BYTES as f64;
    let link_bytes_per_s = sample.bytes_per_s.max(1) as f64;
    let nonzero_share = 1.0 - (sample.zero_permille.min(1000) as f64) / 1000.0;
    // Pages of zeros cost almost nothing to send. The lower bound avoids a division by zero.
    let link = LinkSpeedEstimate::with_rate(link_bytes_per_s / (nonzero_share.max(0.001) * page_bytes));

    // Per epoch, the guest runs for `run`, is paused for `pause` while its dirty pages are copied to a buffer, and
    // stays paused for `throttled` if the link is too slow. Each epoch's size depends on the one before, so this
    // repeats until the figures settle.
    let mut pause = base_pause;
    let mut transfer = Duration::ZERO;
    let mut run = Duration::ZERO;
    let mut dirty_pages = 0.0;
    let mut throttled = Duration::ZERO;
    let mut max_run = Duration::MAX;
    for _ in 0..EPOCHS {
        // The guest runs for its share of time and until the last epoch has arrived, unless flow control ends that.
        run = interval(pause).max(transfer.saturating_sub(throttled)).min(max_run.max(pause));
        dirty_pages = distinct_pages(dirty_rate, working_set, run.as_secs_f64());
        pause = base_pause + Duration::from_secs_f64(dirty_pages * page_bytes / BUFFER_BYTES_PER_S);
        transfer = Duration::from_secs_f64(dirty_pages * nonzero_share * page_bytes / link_bytes_per_s);
        // Pages that do not fit the buffer are sent before the guest resumes.
        let fits_buffer = dirty_pages as u64 <= BUFFER_PAGES_MAX;
        throttled = if fits_buffer { link.pause_time(run, dirty_pages as u64) } else { transfer };
        max_run = link.max_run_time(run, dirty_pages as u64);
    }

    // The initial copy works like a migration. `true` allows throttling, as lockstep does for a guest that writes too
    // fast.
    let MigrationEstimate { total_ms, .. } = estimate_migration(sample, FINAL_ROUND_MS_MAX, true);
    let period = pause + throttled + run;
    let epoch_bytes = dirty_pages * page_bytes;
    let wire_bytes = dirty_pages * nonzero_share * page_bytes * sample.wire_permille as f64 / 1000.0;
    // The secondary buffers each epoch until it is complete, and a larger one would end the pair.
    let is_too_large = epoch_bytes > STAGED_BYTES_MAX as f64;
    EpochForecast {
        pause,
        scan,
        // The transfer goes on while the guest is throttled, and after that.
        delay: period + transfer.saturating_sub(throttled),
        speed_percent: (100.0 * run.as_secs_f64() / period.as_secs_f64()).round() as u32,
        wire_bytes_per_s: (wire_bytes / period.as_secs_f64()) as u64,
        copy_ms: total_ms,
        failure_reason: is_too_large.then(|| format!("it writes {} MiB within an epoch", epoch_bytes as u64 >> 20)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(10);

    fn guest(dirty_pages_per_s: u64, dirty_pages_max: u64) -> MigrationForecastSample {
        MigrationForecastSample {
            pages: 262_144,
            zero_permille: 0,
            wire_permille: 500,
            dirty_pages_per_s,
            dirty_pages_max,
            bytes_per_s: 1_000_000_000,
            commit_ms: 1,
            scan_ms: 1,
        }
    }

    #[test]
    fn idle_guest_pays_only_for_pauses() {
        let idle = simulate_epochs(&guest(0, 1), PAUSE);
        assert_eq!((idle.pause, idle.speed_percent, idle.wire_bytes_per_s), (PAUSE, 83, 0));
        assert_eq!((idle.delay, idle.failure_reason), (PAUSE * 6, None));
    }

    #[test]
    fn large_guest_is_paused_for_its_scan() {
        let large = simulate_epochs(&MigrationForecastSample { scan_ms: 100, ..guest(0, 1) }, PAUSE);
        assert_eq!((large.pause, large.delay), (Duration::from_millis(100), Duration::from_millis(600)));
        let warning = large.warning(192 << 10).unwrap();
        assert!(warning.contains("too large") && warning.contains("at most 64 GiB"), "{warning}");
    }

    #[test]
    fn only_a_long_delay_is_warned_of_and_its_cause_is_named() {
        assert_eq!(simulate_epochs(&guest(20_000, 50_000), PAUSE).warning(1024), None);
        let warning = simulate_epochs(&guest(2_000_000, 260_000), PAUSE).warning(1024).unwrap();
        assert!(!warning.contains("too large"), "{warning}");
    }

    #[test]
    fn busy_guest_costs_more_and_is_throttled_beyond_link_speed() {
        let idle = simulate_epochs(&guest(0, 1), PAUSE);
        let busy = simulate_epochs(&guest(20_000, 50_000), PAUSE);
        assert!(busy.delay > idle.delay && busy.wire_bytes_per_s > 10_000_000, "{busy:?}");
        assert_eq!(busy.failure_reason, None);
        let wild = simulate_epochs(&guest(2_000_000, 260_000), PAUSE);
        assert!(wild.speed_percent < 30 && wild.failure_reason.is_none(), "{wild:?}");
    }
}
