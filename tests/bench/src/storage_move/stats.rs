//! The metrics of a storage migration, and their summary over many runs.

use std::{fmt, time::Duration};

use pollux_bench::MedianAndRange;

use super::{BenchedDiskMoveSystem, StorageMoveCase};
use crate::{
    comparison::{self, BenchMetric, CompetitorComparison, SystemSample},
    migration_report::verdict_on_ratio,
    migration_stats::{TOTAL, WIRE},
};

/// Longest that the guest may wait for its disk, in milliseconds (tests/bench/TARGETS.md).
const STALL_MS_MAX: f64 = 50.0;
/// The total time aimed at, relative to QEMU's plain mirror.
const TOTAL_RATIOS_MAX: [(StorageMoveCase, f64); 4] = [
    (StorageMoveCase::FileServer, 0.4),
    (StorageMoveCase::Database, 0.4),
    (StorageMoveCase::YoungClone, 0.15),
    (StorageMoveCase::Random, 1.3),
];

/// The measurements of one storage migration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StorageMoveSample {
    pub(super) total: Duration,
    /// Until both were in sync. Pollux then compares them.
    pub(super) synced: Duration,
    pub(super) wire_bytes: u64,
    /// 99th percentile guest write latency before the migration, and during it.
    pub(super) idle_p99_us: u64,
    pub(super) p99_us: u64,
    pub(super) longest_ms: u64,
}

/// The guest's longest disk request.
const LONGEST: BenchMetric = BenchMetric { name: "longest_ms", digits: 0 };

impl StorageMoveSample {
    pub(super) fn values(&self) -> Vec<(BenchMetric, f64)> {
        vec![
            (TOTAL, self.total.as_secs_f64()),
            (BenchMetric { name: "equal_s", digits: 2 }, self.synced.as_secs_f64()),
            (WIRE, self.wire_bytes as f64),
            (BenchMetric { name: "write_p99_us", digits: 0 }, self.p99_us as f64),
            (BenchMetric { name: "before_p99_us", digits: 0 }, self.idle_p99_us as f64),
            (LONGEST, self.longest_ms as f64),
        ]
    }
}

impl fmt::Display for StorageMoveSample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { total, synced, wire_bytes, idle_p99_us, p99_us, longest_ms } = self;
        write!(
            f,
            "{:7.2} s, equal after {:7.2} s; {:6.0} MB on the wire; \
             writes took {p99_us} us (p99; {idle_p99_us} before), the longest wait {longest_ms} ms",
            total.as_secs_f64(),
            synced.as_secs_f64(),
            *wire_bytes as f64 / 1e6
        )
    }
}

pub(super) fn compare(case: StorageMoveCase, samples: &[SystemSample]) -> Vec<CompetitorComparison> {
    comparison::compare(case.name(), samples, &BenchedDiskMoveSystem::PEERS.map(BenchedDiskMoveSystem::name))
}

/// A line for each target, as far as it was measured.
pub(crate) fn verdicts(comparisons: &[CompetitorComparison]) -> Vec<String> {
    let mut lines = Vec::new();
    for (case, most) in TOTAL_RATIOS_MAX {
        let case = case.name();
        // The longest stall of all runs counts, not the median.
        if let Some(stall) = comparisons.iter().find(|row| row.case == case && row.metric == LONGEST) {
            let MedianAndRange { median, most, .. } = stall.pollux;
            let met = if most <= STALL_MS_MAX { "met   " } else { "MISSED" };
            lines.push(format!(
                "{met}  {case:7} longest_ms {median:.0}, at most {most:.0}; {STALL_MS_MAX:.0} is allowed"
            ));
        }
        lines.extend(verdict_on_ratio(comparisons, case, TOTAL, BenchedDiskMoveSystem::QemuMirror.name(), most));
    }
    lines
}

#[cfg(test)]
mod tests {
    use pollux_bench::BenchRow;

    use super::*;
    use crate::comparison::{POLLUX, rows};

    fn sample(seconds: u64, longest_ms: u64) -> Vec<(BenchMetric, f64)> {
        let total = Duration::from_secs(seconds);
        StorageMoveSample { total, synced: total / 2, wire_bytes: 1_000, idle_p99_us: 1, p99_us: 2, longest_ms }
            .values()
    }

    #[test]
    fn a_stall_is_judged_by_the_longest_of_all_runs() {
        let with = |ms| {
            compare(
                StorageMoveCase::Random,
                &[(POLLUX, sample(4, 20)), (POLLUX, sample(4, ms)), ("qemu-mirror", sample(2, 90))],
            )
        };
        assert!(verdicts(&with(50))[0].starts_with("met"));
        assert!(verdicts(&with(51))[0].starts_with("MISSED"));
        assert!(verdicts(&[]).is_empty());
    }

    #[test]
    fn there_is_a_row_for_each_metric_and_peer_that_was_measured() {
        let comparisons = compare(StorageMoveCase::Random, &[(POLLUX, sample(4, 1)), ("qemu-mirror", sample(2, 1))]);
        assert_eq!(rows(&comparisons)[0], BenchRow::new("random", "total_s", 4.0, 2.0, "qemu-mirror"));
        assert_eq!(comparisons.len(), sample(4, 1).len());
    }
}
