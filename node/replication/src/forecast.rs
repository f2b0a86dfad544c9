//! Forecasts the cost of lockstep: simulates epochs from a short sample of the guest.

use std::time::Duration;

use pollux_vm::convergence::{Plan, Sample, plan};
use pollux_wire::limits::PAGE_BYTES;
use serde::{Deserialize, Serialize};

use super::{flow::Link, pace::interval, sample::touched, staging::STAGED_BYTES_MAX};

/// Minimum speed at which pages are copied aside, in bytes per second.
const ASIDE_BYTES_PER_S: f64 = 2e9;
/// Number of simulated epochs. Each depends on the duration of the previous one; after this many they are stable, or
/// grow without end.
const EPOCHS: usize = 30;
/// The first copy is complete when the rest takes no longer than this, in milliseconds.
const COPIED_MS: u64 = 100;

/// The expected epochs of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epochs {
    /// Pause per epoch.
    pub halted: Duration,
    /// Maximum delay of an answer: it waits for the next pause, and until the secondary has that epoch.
    pub delay: Duration,
    /// Part of the time in which the guest would run, in percent.
    pub speed_percent: u32,
    /// Bytes sent per second.
    pub wire_bytes_per_s: u64,
    /// Duration of the first copy, in milliseconds.
    pub copy_ms: u64,
    /// The reason why lockstep would fail.
    pub stalls: Option<String>,
}

/// Simulates the epochs of a guest that is paused for `halt` per epoch even if it has written nothing.
#[must_use]
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "numbers of pages and bytes are far below 2^52, and never negative"
)]
pub fn epochs(sample: &Sample, halt: Duration) -> Epochs {
    let (rate, set) = (sample.dirty_pages_per_s as f64, sample.dirty_pages_max.max(1) as f64);
    let page = PAGE_BYTES as f64;
    let real = 1.0 - (sample.zero_permille.min(1000) as f64) / 1000.0;
    let link = Link::of(sample.bytes_per_s.max(1) as f64 / (real.max(0.001) * page));
    let (mut halted, mut sent, mut run, mut dirty) = (halt, Duration::ZERO, Duration::ZERO, 0.0);
    let (mut held_back, mut full) = (Duration::ZERO, Duration::MAX);
    for _ in 0..EPOCHS {
        run = interval(halted).max(sent.saturating_sub(held_back)).min(full.max(halted));
        dirty = touched(rate, set, run.as_secs_f64());
        halted = halt + Duration::from_secs_f64(dirty * page / ASIDE_BYTES_PER_S);
        sent = Duration::from_secs_f64(dirty * real * page / sample.bytes_per_s.max(1) as f64);
        (held_back, full) = (link.stand(run, dirty as u64), link.full(run, dirty as u64));
    }
    // A guest that writes too fast is held back during the first copy, too.
    let Plan { total_ms, .. } = plan(sample, COPIED_MS, true);
    let too_much = dirty * page > STAGED_BYTES_MAX as f64;
    let whole = halted + held_back + run;
    Epochs {
        halted,
        delay: whole,
        speed_percent: (100.0 * run.as_secs_f64() / whole.as_secs_f64()).round() as u32,
        wire_bytes_per_s: (dirty * real * page * sample.wire_permille as f64 / 1000.0 / whole.as_secs_f64()) as u64,
        copy_ms: total_ms,
        stalls: too_much.then(|| format!("it writes {} MiB within an epoch", (dirty * page) as u64 >> 20)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALT: Duration = Duration::from_millis(10);

    fn guest(dirty_pages_per_s: u64, dirty_pages_max: u64) -> Sample {
        Sample {
            pages: 262_144,
            zero_permille: 0,
            wire_permille: 500,
            dirty_pages_per_s,
            dirty_pages_max,
            bytes_per_s: 1_000_000_000,
            commit_ms: 1,
        }
    }

    #[test]
    fn an_idle_guest_pays_for_its_halts_alone() {
        let idle = epochs(&guest(0, 1), HALT);
        assert_eq!((idle.halted, idle.speed_percent, idle.wire_bytes_per_s), (HALT, 83, 0));
        assert_eq!((idle.delay, idle.stalls), (HALT * 6, None));
    }

    #[test]
    fn a_guest_that_writes_pays_more_and_one_that_outruns_the_link_is_held_back() {
        let (idle, busy) = (epochs(&guest(0, 1), HALT), epochs(&guest(20_000, 50_000), HALT));
        assert!(busy.delay > idle.delay && busy.wire_bytes_per_s > 10_000_000, "{busy:?}");
        assert_eq!(busy.stalls, None);
        let wild = epochs(&guest(2_000_000, 260_000), HALT);
        assert!(wild.speed_percent < 30 && wild.stalls.is_none(), "{wild:?}");
    }
}
