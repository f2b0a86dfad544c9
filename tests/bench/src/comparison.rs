//! Compares Pollux with its peers, metric by metric, over many runs.

use comfy_table::{CellAlignment, Table, presets::NOTHING};
use pollux_bench::{BenchRow, MedianAndRange};

pub(crate) const POLLUX: &str = "pollux";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BenchMetric {
    pub(crate) name: &'static str,
    /// Significant decimal places.
    pub(crate) digits: usize,
}

/// One run: the name of the system, and its values in report order.
pub(crate) type SystemSample = (&'static str, Vec<(BenchMetric, f64)>);

/// Pollux against one peer, for one metric of one case.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompetitorComparison {
    pub(crate) case: &'static str,
    pub(crate) metric: BenchMetric,
    pub(crate) pollux: MedianAndRange,
    pub(crate) peer: MedianAndRange,
    pub(crate) peer_name: &'static str,
}

impl CompetitorComparison {
    pub(crate) fn ratio(&self) -> f64 {
        self.pollux.median / self.peer.median
    }
}

/// Compares every metric of a case with every peer, skipping systems without samples.
pub(crate) fn compare(
    case: &'static str,
    samples: &[SystemSample],
    peers: &[&'static str],
) -> Vec<CompetitorComparison> {
    // The first run determines the metrics and their order.
    let Some((_, first_values)) = samples.first() else { return Vec::new() };
    let mut comparisons = Vec::new();
    for &(metric, _) in first_values {
        let Some(pollux) = spread(samples, POLLUX, metric) else { continue };
        for &peer_name in peers {
            if let Some(peer) = spread(samples, peer_name, metric) {
                comparisons.push(CompetitorComparison { case, metric, pollux, peer, peer_name });
            }
        }
    }
    comparisons
}

/// The median and range of one system's values for a metric, or `None` if it has none.
fn spread(samples: &[SystemSample], system: &str, wanted: BenchMetric) -> Option<MedianAndRange> {
    let values = samples.iter().filter(|(name, _)| *name == system).flat_map(|(_, values)| values);
    MedianAndRange::from_samples(values.filter(|(metric, _)| *metric == wanted).map(|(_, value)| *value))
}

pub(crate) fn rows(comparisons: &[CompetitorComparison]) -> Vec<BenchRow> {
    let row = |comparison: &CompetitorComparison| {
        let CompetitorComparison { case, metric, pollux, peer, peer_name } = *comparison;
        BenchRow::new(case, metric.name, pollux.median, peer.median, peer_name)
    };
    comparisons.iter().map(row).collect()
}

/// The table cells of a median and its range.
pub(crate) fn cells(spread: MedianAndRange, digits: usize) -> [String; 2] {
    [format!("{:.digits$}", spread.median), format!("({})", spread.range(digits))]
}

/// Lays out rows that begin with the case, the metric, two pairs of [`cells`] and the ratio.
pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(header).add_rows(rows);
    // The two medians and the ratio.
    for column in table.column_iter_mut().filter(|column| [2, 4, 6].contains(&column.index)) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.trim_fmt()
}
