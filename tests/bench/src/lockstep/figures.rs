//! The figures, their comparison, and the table.

use std::{fmt, time::Duration};

use comfy_table::{CellAlignment, Table, presets::NOTHING};
use pollux_bench::{Row, Spread};

use super::meter::Used;

/// Other name of the guest that runs alone.
const PEER: &str = "unprotected";

/// Figures of one measurement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Worked {
    /// Time for a request: the median, ...
    pub(super) p50: Duration,
    /// ... and 99 of a hundred.
    pub(super) p99: Duration,
    /// Median time for which an epoch stopped the guest meanwhile, in milliseconds; `None`: it was alone.
    pub(super) pause_ms: Option<f64>,
    /// Requests per second of many clients.
    pub(super) per_s: f64,
    /// Time for the same work of the guest's processor.
    pub(super) compute: Duration,
    /// Costs for the hosts meanwhile.
    pub(super) used: Used,
}

impl Worked {
    fn figures(&self) -> Vec<(&'static str, f64)> {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let mut figures = vec![
            ("request_ms_p50", ms(self.p50)),
            ("request_ms_p99", ms(self.p99)),
            ("requests_per_s", self.per_s),
            ("compute_ms", ms(self.compute)),
            ("host_cpu_percent", self.used.cpu_percent),
            ("link_mb_per_s", self.used.link_mb_per_s),
        ];
        figures.extend(self.pause_ms.map(|pause| ("pause_ms_p50", pause)));
        figures.extend(self.used.faults_per_s.map(|faults| ("kvm_faults_per_s", faults)));
        figures.extend(self.used.faults_per_epoch.map(|faults| ("kvm_faults_per_epoch", faults)));
        figures
    }
}

impl fmt::Display for Worked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.figures().iter().try_for_each(|(name, figure)| write!(f, "{name} {figure:.2}  "))
    }
}

/// One figure both ways.
#[derive(Debug, Clone)]
pub(crate) struct Comparison {
    case: &'static str,
    metric: &'static str,
    protected: Spread,
    /// `None`: only lockstep has it.
    alone: Option<Spread>,
}

pub(super) fn compare(case: &'static str, protected: &[Worked], alone: &[Worked]) -> Vec<Comparison> {
    let metrics = protected.first().map(Worked::figures).into_iter().flatten();
    let spread = |all: &[Worked], metric: &str| {
        let figures = all.iter().flat_map(Worked::figures);
        Spread::of(figures.filter(|(name, _)| *name == metric).map(|(_, figure)| figure))
    };
    metrics
        .filter_map(|(metric, _)| {
            Some(Comparison { case, metric, protected: spread(protected, metric)?, alone: spread(alone, metric) })
        })
        .collect()
}

pub(crate) fn rows(comparisons: &[Comparison]) -> Vec<Row> {
    let row = |it: &Comparison| Some(Row::of(it.case, it.metric, it.protected.median, it.alone?.median, PEER));
    comparisons.iter().filter_map(row).collect()
}

/// Medians, and in parentheses the least and the most.
pub(crate) fn table(comparisons: &[Comparison]) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING);
    table.set_header(["CASE", "METRIC", "IN LOCKSTEP", "", "ALONE", "", "RATIO"]);
    let range = |spread: Spread| format!("({:.2} - {:.2})", spread.least, spread.most);
    for it in comparisons {
        table.add_row([
            it.case.to_owned(),
            it.metric.to_owned(),
            format!("{:.2}", it.protected.median),
            range(it.protected),
            it.alone.map(|alone| format!("{:.2}", alone.median)).unwrap_or_default(),
            it.alone.map(range).unwrap_or_default(),
            it.alone.map(|alone| format!("{:.2}", it.protected.median / alone.median)).unwrap_or_default(),
        ]);
    }
    for column in [2, 4, 6] {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

/// One line for each delay that lockstep adds.
pub(crate) fn verdicts(comparisons: &[Comparison]) -> Vec<String> {
    let added = |it: &&Comparison| it.metric.starts_with("request_ms");
    let told = |it: &Comparison| {
        Some(format!("{:8} {} is {:.1} ms more", it.case, it.metric, it.protected.median - it.alone?.median))
    };
    comparisons.iter().filter(added).filter_map(told).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_figure_is_compared_with_itself() {
        let worked = |ms: u64| Worked {
            p50: Duration::from_millis(ms),
            p99: Duration::from_millis(2 * ms),
            pause_ms: None,
            per_s: 100.0,
            compute: Duration::from_millis(500),
            used: Used { cpu_percent: 50.0, link_mb_per_s: 2.0, faults_per_s: None, faults_per_epoch: None },
        };
        let rows = rows(&compare("idle", &[worked(30), worked(40), worked(50)], &[worked(1)]));
        assert_eq!(rows[0], Row::of("idle", "request_ms_p50", 40.0, 1.0, PEER));
        assert_eq!((rows.len(), rows[3].ratio), (6, 1.0));
    }
}
