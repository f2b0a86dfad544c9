//! The metrics of a migration.

use std::time::Duration;

use crate::{comparison::BenchMetric, migration_case::MigrationCase};

/// From request to completion.
pub(crate) const TOTAL: BenchMetric = BenchMetric { name: "total_s", digits: 2 };
/// Bytes that crossed the link between the nodes.
pub(crate) const WIRE: BenchMetric = BenchMetric { name: "wire_bytes", digits: 0 };
/// The size of guest memory, regardless of what was sent and how often, divided by the time that the link was busy.
pub(crate) const RATE: BenchMetric = BenchMetric { name: "guest_mb_s", digits: 1 };
/// The client's longest outage.
pub(crate) const BLACKOUT: BenchMetric = BenchMetric { name: "blackout_ms", digits: 1 };
/// The guest's pause as reported by the hypervisor.
const PAUSE: BenchMetric = BenchMetric { name: "pause_ms", digits: 1 };
/// The latency of the database's clients, from the request until a second after the completion.
pub(crate) const CLIENT_P99: BenchMetric = BenchMetric { name: "client_p99_ms", digits: 0 };

/// CPU seconds of the whole machine, with both ends and the guest, per GB of guest memory.
pub(crate) const CPU: BenchMetric = BenchMetric { name: "cpu_s_per_gb", digits: 2 };

/// The measurements of one migration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MigrationBenchSample {
    pub(crate) total: Duration,
    pub(crate) wire_bytes: u64,
    pub(crate) wire_busy: Duration,
    pub(crate) blackout_ms: f64,
    pub(crate) pause_ms: f64,
    pub(crate) cpu_s: f64,
    pub(crate) client_p99: Option<Duration>,
}

impl MigrationBenchSample {
    pub(crate) fn values(&self, case: MigrationCase) -> Vec<(BenchMetric, f64)> {
        let megabytes = f64::from(case.memory_mib()) * f64::from(1 << 20) / 1e6;
        let mut values = vec![
            (TOTAL, self.total.as_secs_f64()),
            (WIRE, self.wire_bytes as f64),
            (RATE, megabytes / self.wire_busy.as_secs_f64()),
            (BLACKOUT, self.blackout_ms),
            (PAUSE, self.pause_ms),
            (CPU, self.cpu_s * 1e3 / megabytes),
        ];
        values.extend(self.client_p99.map(|p99| (CLIENT_P99, p99.as_secs_f64() * 1e3)));
        values
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::comparison::{POLLUX, compare};

    fn sample(total_ms: u64, blackout_ms: f64) -> Vec<(BenchMetric, f64)> {
        let total = Duration::from_millis(total_ms);
        let sample = MigrationBenchSample {
            total,
            wire_bytes: 1000,
            wire_busy: total / 2,
            blackout_ms,
            pause_ms: 10.0,
            cpu_s: 1.0,
            client_p99: None,
        };
        sample.values(MigrationCase::Random)
    }

    #[test]
    fn rate_is_memory_over_busy_time() {
        let (_, rate) = sample(2000, 1.0).into_iter().find(|(metric, _)| *metric == RATE).unwrap();
        assert!((rate - 1_073.741_824).abs() < 1e-9, "{rate}");
    }

    #[test]
    fn ratios_are_of_medians_and_each_peer_has_its_own() {
        let runs = [(POLLUX, 1000, 50.0), ("tcp", 2000, 100.0), ("tls", 4000, 200.0), (POLLUX, 3000, 150.0)];
        let samples = runs.map(|(system, total_ms, blackout_ms)| (system, sample(total_ms, blackout_ms)));
        let all = compare("random", &samples, &["tcp", "tls"]);
        assert_eq!(all.len(), 6 * 2);
        let ratio =
            |metric, peer| all.iter().find(|row| (row.metric, row.peer_name) == (metric, peer)).unwrap().ratio();
        assert!((ratio(TOTAL, "tcp") - 1.0).abs() < 1e-9);
        assert!((ratio(BLACKOUT, "tls") - 0.5).abs() < 1e-9);
        assert!(compare("random", &samples[..2], &["tcp", "tls"]).iter().all(|row| row.peer_name == "tcp"));
    }
}
