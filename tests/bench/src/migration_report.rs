//! The migration report: JSON rows, a table, and which targets are met.

use comfy_table::{CellAlignment, Table, presets::NOTHING};
use pollux_bench::{BenchRow, MedianAndRange};

use crate::{
    migration_case::MigrationCase,
    migration_stats::{MigrationBenchMetric, MigrationMetricComparison},
    migrator::BenchedMigrationSystem,
};

/// A performance target for a metric.
struct PerformanceTarget {
    metric: MigrationBenchMetric,
    case: Option<MigrationCase>,
    peer: Option<BenchedMigrationSystem>,
    bound: PerformanceTargetBound,
}

#[derive(Clone, Copy)]
enum PerformanceTargetBound {
    AtMost(f64),
    AtLeast(f64),
}

/// The ratios aimed at (docs/performance.md).
const TARGETS: [PerformanceTarget; 4] = [
    PerformanceTarget {
        metric: MigrationBenchMetric::Blackout,
        case: None,
        peer: None,
        bound: PerformanceTargetBound::AtMost(0.8),
    },
    rate(MigrationCase::Idle, 1.2),
    rate(MigrationCase::Dirty50, 1.2),
    rate(MigrationCase::Random, 0.9),
];

const fn rate(case: MigrationCase, least: f64) -> PerformanceTarget {
    PerformanceTarget {
        metric: MigrationBenchMetric::Rate,
        case: Some(case),
        peer: Some(BenchedMigrationSystem::MultifdTls),
        bound: PerformanceTargetBound::AtLeast(least),
    }
}

impl PerformanceTarget {
    fn applies_to(&self, comparison: &MigrationMetricComparison) -> bool {
        self.metric == comparison.metric
            && self.case.is_none_or(|case| case == comparison.case)
            && self.peer.is_none_or(|peer| peer == comparison.peer_system)
    }
}

impl PerformanceTargetBound {
    fn holds(self, ratio: f64) -> bool {
        match self {
            Self::AtMost(most) => ratio <= most,
            Self::AtLeast(least) => ratio >= least,
        }
    }

    fn describe(self) -> String {
        match self {
            Self::AtMost(most) => format!("at most {most:.1}"),
            Self::AtLeast(least) => format!("at least {least:.1}"),
        }
    }
}

pub(crate) fn rows(comparisons: &[MigrationMetricComparison]) -> Vec<BenchRow> {
    let row = |it: &MigrationMetricComparison| {
        BenchRow::new(it.case.name(), it.metric.name(), it.pollux.median, it.peer.median, it.peer_system.name())
    };
    comparisons.iter().map(row).collect()
}

/// Medians, with the range in parentheses.
pub(crate) fn table(comparisons: &[MigrationMetricComparison]) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING);
    table.set_header(["CASE", "METRIC", "POLLUX", "", "PEER", "", "RATIO", "PEER'S NAME"]);
    for it in comparisons {
        let digits = it.metric.digits();
        let (median, range) = (
            |spread: MedianAndRange| format!("{:.digits$}", spread.median),
            |spread: MedianAndRange| format!("({:.digits$} - {:.digits$})", spread.least, spread.most),
        );
        table.add_row([
            it.case.name().to_owned(),
            it.metric.name().to_owned(),
            median(it.pollux),
            range(it.pollux),
            median(it.peer),
            range(it.peer),
            format!("{:.2}", it.ratio()),
            it.peer_system.name().to_owned(),
        ]);
    }
    for column in [2, 4, 6] {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// A line for each target, as far as it was measured.
pub(crate) fn verdicts(comparisons: &[MigrationMetricComparison]) -> Vec<String> {
    let judge = |target: &PerformanceTarget, it: &MigrationMetricComparison| {
        let (ratio, digits) = (it.ratio(), it.metric.digits());
        format!(
            "{}  {:7} {} {:.digits$}, {:.2} x the {:.digits$} of {}; the target is {}",
            if target.bound.holds(ratio) { "met   " } else { "MISSED" },
            it.case.name(),
            it.metric.name(),
            it.pollux.median,
            ratio,
            it.peer.median,
            it.peer_system.name(),
            target.bound.describe(),
        )
    };
    let of = |target| {
        comparisons.iter().filter(move |it| PerformanceTarget::applies_to(target, it)).map(move |it| judge(target, it))
    };
    TARGETS.iter().flat_map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison(
        case: MigrationCase,
        metric: MigrationBenchMetric,
        pollux: f64,
        peer: f64,
        peer_system: BenchedMigrationSystem,
    ) -> MigrationMetricComparison {
        let spread = |median: f64| MedianAndRange { median, least: median / 2.0, most: median * 2.0 };
        MigrationMetricComparison { case, metric, pollux: spread(pollux), peer: spread(peer), peer_system }
    }

    fn comparisons() -> Vec<MigrationMetricComparison> {
        vec![
            comparison(
                MigrationCase::Idle,
                MigrationBenchMetric::Rate,
                1300.0,
                1000.0,
                BenchedMigrationSystem::MultifdTls,
            ),
            comparison(
                MigrationCase::Idle,
                MigrationBenchMetric::Blackout,
                80.0,
                100.0,
                BenchedMigrationSystem::PrecopyTcp,
            ),
            comparison(
                MigrationCase::Random,
                MigrationBenchMetric::Rate,
                444.44,
                500.0,
                BenchedMigrationSystem::MultifdTls,
            ),
            comparison(
                MigrationCase::Random,
                MigrationBenchMetric::Rate,
                1.0,
                500.0,
                BenchedMigrationSystem::PrecopyTcp,
            ),
        ]
    }

    #[test]
    fn row_contains_the_medians() {
        let expected = BenchRow::new("idle", "blackout_ms", 80.0, 100.0, "qemu-precopy-tcp");
        assert_eq!(rows(&comparisons()[1..2]), [expected]);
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
        assert_eq!(verdicts.len(), 3, "there is no rate target against TCP: {verdicts:?}");
        let met = |what: &str| verdicts.iter().find(|verdict| verdict.contains(what)).unwrap().starts_with("met");
        assert!(met("idle    blackout_ms") && met("idle    guest_mb_s"));
        assert!(!met("random  guest_mb_s"));
    }
}
