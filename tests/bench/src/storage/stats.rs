//! The metrics of a storage migration, and their summary over many runs.

use std::{fmt, time::Duration};

use pollux_bench::{BenchRow, MedianAndRange};

use super::BenchedDiskMoveSystem;

const CASE: &str = "quarter-full";
/// Longest that the guest may wait for its disk, in milliseconds (docs/performance.md).
const STALL_MS_MAX: f64 = 50.0;

/// The measurements of one storage migration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StorageMoveSample {
    pub(super) total: Duration,
    pub(super) synced: Duration,
    pub(super) wire_bytes: u64,
    pub(super) idle_p99_us: u64,
    pub(super) p99_us: u64,
    pub(super) longest_ms: u64,
}

/// A metric, in report order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StorageMoveMetric {
    /// From request to completion, in seconds.
    Total,
    /// Until both were in sync, in seconds. Pollux then compares them.
    Synced,
    /// Bytes that crossed the cable between the nodes.
    Wire,
    /// 99th percentile guest write latency during the migration, in microseconds.
    P99,
    /// The same in the second before.
    IdleP99,
    /// The guest's longest disk request, in milliseconds.
    Longest,
}

impl StorageMoveMetric {
    const ALL: [Self; 6] = [Self::Total, Self::Synced, Self::Wire, Self::P99, Self::IdleP99, Self::Longest];

    fn name(self) -> &'static str {
        match self {
            Self::Total => "total_s",
            Self::Synced => "equal_s",
            Self::Wire => "wire_bytes",
            Self::P99 => "write_p99_us",
            Self::IdleP99 => "before_p99_us",
            Self::Longest => "longest_ms",
        }
    }

    /// Significant decimal places.
    fn digits(self) -> usize {
        match self {
            Self::Total | Self::Synced => 2,
            Self::Wire | Self::P99 | Self::IdleP99 | Self::Longest => 0,
        }
    }
}

impl StorageMoveSample {
    fn value(&self, metric: StorageMoveMetric) -> f64 {
        match metric {
            StorageMoveMetric::Total => self.total.as_secs_f64(),
            StorageMoveMetric::Synced => self.synced.as_secs_f64(),
            StorageMoveMetric::Wire => self.wire_bytes as f64,
            StorageMoveMetric::P99 => self.p99_us as f64,
            StorageMoveMetric::IdleP99 => self.idle_p99_us as f64,
            StorageMoveMetric::Longest => self.longest_ms as f64,
        }
    }
}

impl fmt::Display for StorageMoveSample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { total, synced, wire_bytes, idle_p99_us, p99_us, longest_ms } = self;
        write!(
            f,
            "{:7.2} s, equal after {:7.2} s; {:6.0} MB on the wire; writes took {p99_us} us (p99; {idle_p99_us} before), \
             the longest wait {longest_ms} ms",
            total.as_secs_f64(),
            synced.as_secs_f64(),
            *wire_bytes as f64 / 1e6
        )
    }
}

/// Pollux against one peer, for one metric.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StorageMoveComparison {
    metric: StorageMoveMetric,
    pollux: MedianAndRange,
    peer: MedianAndRange,
    peer_system: BenchedDiskMoveSystem,
}

pub(super) fn compare(samples: &[(BenchedDiskMoveSystem, StorageMoveSample)]) -> Vec<StorageMoveComparison> {
    let spread = |system, metric| {
        let of = samples.iter().filter(|(by, _)| *by == system);
        MedianAndRange::from_samples(of.map(|(_, sample)| sample.value(metric)))
    };
    let both = |(metric, peer_system)| {
        let (pollux, peer) = (spread(BenchedDiskMoveSystem::Pollux, metric)?, spread(peer_system, metric)?);
        Some(StorageMoveComparison { metric, pollux, peer, peer_system })
    };
    StorageMoveMetric::ALL
        .iter()
        .flat_map(|metric| BenchedDiskMoveSystem::PEERS.map(|peer| (*metric, peer)))
        .filter_map(both)
        .collect()
}

pub(crate) fn rows(comparisons: &[StorageMoveComparison]) -> Vec<BenchRow> {
    let row = |it: &StorageMoveComparison| {
        BenchRow::new(CASE, it.metric.name(), it.pollux.median, it.peer.median, it.peer_system.name())
    };
    comparisons.iter().map(row).collect()
}

/// Medians, with the range in parentheses.
pub(crate) fn table(comparisons: &[StorageMoveComparison]) -> String {
    let mut lines = vec![format!("{:14} {:>34} {:>34} {:>6}  PEER'S NAME", "METRIC", "POLLUX", "PEER", "RATIO")];
    for StorageMoveComparison { metric, pollux, peer, peer_system } in comparisons {
        let digits = metric.digits();
        let text =
            |it: &MedianAndRange| format!("{:.digits$} ({:.digits$} - {:.digits$})", it.median, it.least, it.most);
        let (ours, theirs, ratio) = (text(pollux), text(peer), pollux.median / peer.median);
        lines.push(format!("{:14} {ours:>34} {theirs:>34} {ratio:>6.2}  {}", metric.name(), peer_system.name()));
    }
    lines.join("\n")
}

/// The guest sees no stall above what is allowed.
pub(crate) fn verdicts(comparisons: &[StorageMoveComparison]) -> Vec<String> {
    let ours = comparisons.iter().find(|it| it.metric == StorageMoveMetric::Longest).map(|it| it.pollux);
    let judge = |MedianAndRange { median, most, .. }: MedianAndRange| {
        let met = if most <= STALL_MS_MAX { "met   " } else { "MISSED" };
        format!("{met}  {CASE} longest_ms {median:.0}, at most {most:.0}; {STALL_MS_MAX:.0} is allowed")
    };
    ours.map(judge).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(seconds: u64, longest_ms: u64) -> StorageMoveSample {
        let total = Duration::from_secs(seconds);
        StorageMoveSample { total, synced: total / 2, wire_bytes: 1_000, idle_p99_us: 1, p99_us: 2, longest_ms }
    }

    #[test]
    fn a_stall_is_judged_by_the_longest_of_all_runs() {
        let with = |longest_ms| {
            let mut samples = vec![
                (BenchedDiskMoveSystem::Pollux, sample(4, 20)),
                (BenchedDiskMoveSystem::Pollux, sample(4, longest_ms)),
            ];
            samples.push((BenchedDiskMoveSystem::QemuMirror, sample(2, 90)));
            compare(&samples)
        };
        assert!(verdicts(&with(50))[0].starts_with("met"));
        assert!(verdicts(&with(51))[0].starts_with("MISSED"));
        assert!(verdicts(&[]).is_empty());
    }

    #[test]
    fn rows_and_table_have_a_line_for_each_metric_and_peer_that_was_measured() {
        let comparisons = compare(&[
            (BenchedDiskMoveSystem::Pollux, sample(4, 1)),
            (BenchedDiskMoveSystem::QemuMirror, sample(2, 1)),
        ]);
        assert_eq!(rows(&comparisons)[0], BenchRow::new(CASE, "total_s", 4.0, 2.0, "qemu-mirror"));
        assert_eq!(comparisons.len(), StorageMoveMetric::ALL.len());
        let table = table(&comparisons);
        let places: Vec<_> = table.lines().map(|line| line.find("qemu-").or_else(|| line.find("PEER'S"))).collect();
        assert!(places.iter().all(|place| *place == places[0]), "{table}");
    }
}
