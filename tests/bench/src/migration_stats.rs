//! The metrics of a migration, and their summary over many runs.

use std::time::Duration;

use pollux_bench::MedianAndRange;

use crate::{migration_case::MigrationCase, migrator::BenchedMigrationSystem};

/// A metric, in report order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MigrationBenchMetric {
    /// From request to completion, in seconds.
    Total,
    /// Bytes that crossed the link between the nodes.
    Wire,
    /// Guest memory migrated, in MB/s: its total size, regardless of what was sent and how often, divided by the time
    /// that the link was busy.
    Rate,
    /// The client's longest outage, in milliseconds.
    Blackout,
    /// The guest's pause as reported by the hypervisor, in milliseconds.
    Pause,
}

impl MigrationBenchMetric {
    pub(crate) const ALL: [Self; 5] = [Self::Total, Self::Wire, Self::Rate, Self::Blackout, Self::Pause];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Total => "total_s",
            Self::Wire => "wire_bytes",
            Self::Rate => "guest_mb_s",
            Self::Blackout => "blackout_ms",
            Self::Pause => "pause_ms",
        }
    }

    /// Significant decimal places.
    pub(crate) fn digits(self) -> usize {
        match self {
            Self::Total => 2,
            Self::Wire => 0,
            Self::Rate | Self::Blackout | Self::Pause => 1,
        }
    }
}

/// The measurements of one migration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MigrationSample {
    pub(crate) total: Duration,
    pub(crate) wire_bytes: u64,
    pub(crate) wire_busy: Duration,
    pub(crate) blackout_ms: f64,
    pub(crate) pause_ms: f64,
}

impl MigrationSample {
    pub(crate) fn value(&self, metric: MigrationBenchMetric, case: MigrationCase) -> f64 {
        match metric {
            MigrationBenchMetric::Total => self.total.as_secs_f64(),
            MigrationBenchMetric::Wire => self.wire_bytes as f64,
            MigrationBenchMetric::Rate => {
                let megabytes = f64::from(case.memory_mib()) * f64::from(1 << 20) / 1e6;
                megabytes / self.wire_busy.as_secs_f64()
            }
            MigrationBenchMetric::Blackout => self.blackout_ms,
            MigrationBenchMetric::Pause => self.pause_ms,
        }
    }
}

/// Pollux against one peer, for one metric of one case.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MigrationMetricComparison {
    pub(crate) case: MigrationCase,
    pub(crate) metric: MigrationBenchMetric,
    pub(crate) pollux: MedianAndRange,
    pub(crate) peer: MedianAndRange,
    pub(crate) peer_system: BenchedMigrationSystem,
}

impl MigrationMetricComparison {
    /// The ratio of the medians.
    pub(crate) fn ratio(&self) -> f64 {
        self.pollux.median / self.peer.median
    }
}

/// Compares every metric of a case with every peer, skipping systems without samples.
pub(crate) fn compare(
    case: MigrationCase,
    samples: &[(BenchedMigrationSystem, MigrationSample)],
) -> Vec<MigrationMetricComparison> {
    let spread = |system, metric: MigrationBenchMetric| {
        let of = samples.iter().filter(|(by, _)| *by == system);
        MedianAndRange::from_samples(of.map(|(_, sample)| sample.value(metric, case)))
    };
    let both = |(metric, peer_system)| {
        let (pollux, peer) = (spread(BenchedMigrationSystem::Pollux, metric)?, spread(peer_system, metric)?);
        Some(MigrationMetricComparison { case, metric, pollux, peer, peer_system })
    };
    MigrationBenchMetric::ALL
        .iter()
        .flat_map(|metric| BenchedMigrationSystem::PEERS.map(|peer| (*metric, peer)))
        .filter_map(both)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(total_ms: u64, blackout_ms: f64) -> MigrationSample {
        MigrationSample {
            total: Duration::from_millis(total_ms),
            wire_bytes: 1000,
            wire_busy: Duration::from_millis(total_ms / 2),
            blackout_ms,
            pause_ms: 10.0,
        }
    }

    #[test]
    fn rate_is_memory_over_busy_time() {
        let rate = sample(2000, 1.0).value(MigrationBenchMetric::Rate, MigrationCase::Idle);
        assert!((rate - 536.870_912).abs() < 1e-9, "{rate}");
    }

    #[test]
    fn ratios_are_of_medians_and_each_peer_has_its_own() {
        let samples = [
            (BenchedMigrationSystem::Pollux, sample(1000, 50.0)),
            (BenchedMigrationSystem::PrecopyTcp, sample(2000, 100.0)),
            (BenchedMigrationSystem::MultifdTls, sample(4000, 200.0)),
            (BenchedMigrationSystem::Pollux, sample(3000, 150.0)),
        ];
        let comparisons = compare(MigrationCase::Idle, &samples);
        assert_eq!(comparisons.len(), MigrationBenchMetric::ALL.len() * BenchedMigrationSystem::PEERS.len());
        let ratio = |metric, peer| {
            let found = comparisons.iter().find(|found| found.metric == metric && found.peer_system == peer);
            found.unwrap().ratio()
        };
        assert!((ratio(MigrationBenchMetric::Total, BenchedMigrationSystem::PrecopyTcp) - 1.0).abs() < 1e-9);
        assert!((ratio(MigrationBenchMetric::Blackout, BenchedMigrationSystem::MultifdTls) - 0.5).abs() < 1e-9);
        assert!(
            compare(MigrationCase::Idle, &samples[..2])
                .iter()
                .all(|found| found.peer_system == BenchedMigrationSystem::PrecopyTcp)
        );
    }
}
