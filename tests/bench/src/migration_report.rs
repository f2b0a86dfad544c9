//! The migration report: a table, and which targets are met.

use crate::{
    comparison::{self, BenchMetric, CompetitorComparison, cells},
    migration_case::MigrationCase,
    migration_stats::{BLACKOUT, CLIENT_P99, CPU, TOTAL, WIRE},
};

/// The largest ratios aimed at, beside each case's peer (tests/bench/TARGETS.md).
const RATIOS_MAX: [(MigrationCase, BenchMetric, f64); 9] = [
    (MigrationCase::FileServer, TOTAL, 0.45),
    (MigrationCase::FileServer, WIRE, 0.3),
    (MigrationCase::Database, TOTAL, 0.45),
    (MigrationCase::Database, WIRE, 0.3),
    (MigrationCase::Database, CLIENT_P99, 1.0),
    (MigrationCase::Heap, TOTAL, 1.05),
    (MigrationCase::Random, TOTAL, 1.0),
    (MigrationCase::Random, BLACKOUT, 0.8),
    (MigrationCase::Random, CPU, 0.8),
];

/// Medians, with the range in parentheses.
pub(crate) fn table(comparisons: &[CompetitorComparison]) -> String {
    let rows = comparisons.iter().map(|comparison| {
        let CompetitorComparison { case, metric, pollux, peer, peer_name } = *comparison;
        let [ours, our_range] = cells(pollux, metric.digits);
        let [theirs, their_range] = cells(peer, metric.digits);
        let ratio = format!("{:.2}", comparison.ratio());
        [case.into(), metric.name.into(), ours, our_range, theirs, their_range, ratio, peer_name.into()]
    });
    comparison::table(["CASE", "METRIC", "POLLUX", "", "PEER", "", "RATIO", "PEER'S NAME"], rows)
}

/// A line for each target, as far as it was measured.
pub(crate) fn verdicts(comparisons: &[CompetitorComparison]) -> Vec<String> {
    let judge = |(case, metric, most): (MigrationCase, BenchMetric, f64)| {
        verdict_on_ratio(comparisons, case.name(), metric, case.peer().name(), most)
    };
    RATIOS_MAX.into_iter().filter_map(judge).collect()
}

/// The line for a target that is a largest ratio; `None` if that was not measured.
pub(crate) fn verdict_on_ratio(
    comparisons: &[CompetitorComparison],
    case: &str,
    metric: BenchMetric,
    peer: &str,
    most: f64,
) -> Option<String> {
    let found = comparisons.iter().find(|row| (row.case, row.metric, row.peer_name) == (case, metric, peer))?;
    Some(verdict(found, found.ratio() <= most, &format!("at most {most}")))
}

pub(crate) fn verdict(comparison: &CompetitorComparison, is_met: bool, target: &str) -> String {
    let CompetitorComparison { case, metric, pollux, peer, peer_name } = comparison;
    let [ours, theirs] = [pollux, peer].map(|side| format!("{:.*}", metric.digits, side.median));
    let met = if is_met { "met   " } else { "MISSED" };
    let ratio = comparison.ratio();
    format!("{met}  {case:7} {} {ours}, {ratio:.2} x the {theirs} of {peer_name}; the target is {target}", metric.name)
}

#[cfg(test)]
mod tests {
    use pollux_bench::{BenchRow, MedianAndRange};

    use super::*;

    fn comparisons() -> [CompetitorComparison; 4] {
        let spread = |median: f64| MedianAndRange { median, least: median / 2.0, most: median * 2.0 };
        let medians = [
            ("database", WIRE, [300.0, 1000.0], "qemu-multifd-zstd-tls"),
            ("random", BLACKOUT, [80.0, 100.0], "qemu-multifd-tls"),
            ("heap", TOTAL, [1.06, 1.0], "qemu-multifd-zstd-tls"),
            ("heap", TOTAL, [1.06, 5.0], "qemu-multifd-tls"),
        ];
        medians.map(|(case, metric, medians, peer_name)| {
            let [pollux, peer] = medians.map(spread);
            CompetitorComparison { case, metric, pollux, peer, peer_name }
        })
    }

    #[test]
    fn row_contains_the_medians() {
        let expected = BenchRow::new("random", "blackout_ms", 80.0, 100.0, "qemu-multifd-tls");
        assert_eq!(comparison::rows(&comparisons()[1..2]), [expected]);
    }

    #[test]
    fn the_table_lines_up() {
        let text = table(&comparisons());
        let places: Vec<_> = text.lines().map(|line| line.rfind("qemu-").or_else(|| line.rfind("PEER'S"))).collect();
        assert_eq!(text.lines().count(), 5);
        assert!(places.iter().all(|place| *place == places[0]), "{text}");
    }

    #[test]
    fn a_target_is_met_at_its_bound_and_missed_beyond_it() {
        let verdicts = verdicts(&comparisons());
        assert_eq!(verdicts.len(), 3, "only the best peer counts: {verdicts:?}");
        let met = |what: &str| verdicts.iter().find(|verdict| verdict.contains(what)).unwrap().starts_with("met");
        assert!(met("random  blackout_ms") && met("database wire_bytes"));
        assert!(!met("heap    total_s"));
    }
}
