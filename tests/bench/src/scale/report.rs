//! The results of `scale`, with a column for each number of VMs.

use std::fmt;

use comfy_table::{CellAlignment, Table, presets::NOTHING};
use serde::Serialize;

/// The goals apply to this many VMs.
const GOAL_VMS: u32 = 5_000;

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

/// A metric, its value and its goal.
pub(super) type Figure = (String, f64, Option<Goal>);

#[derive(Debug, Clone, Serialize)]
pub(crate) struct ScaleRow {
    pub(super) vms: u32,
    pub(super) metric: String,
    pub(super) value: f64,
    pub(super) goal: Option<Goal>,
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(least) => write!(f, ">= {least}"),
            Self::AtMost(most) => write!(f, "<= {most}"),
        }
    }
}

fn number(value: f64) -> String {
    let digits = if value >= 100.0 || value.fract() == 0.0 { 0 } else { 2 };
    format!("{value:.digits$}")
}

pub(crate) fn table(rows: &[ScaleRow]) -> String {
    let columns: Vec<&[ScaleRow]> = rows.chunk_by(|one, next| one.vms == next.vms).collect();
    let mut header = vec![String::new()];
    header.extend(columns.iter().map(|column| format!("{} VMs", column[0].vms)));
    header.push("goal".to_owned());
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(header);

    // The first column determines the metrics and their order.
    for ScaleRow { metric, goal, .. } in columns.first().copied().unwrap_or_default() {
        let mut cells = vec![metric.clone()];
        for column in &columns {
            let row = column.iter().find(|row| row.metric == *metric);
            cells.push(row.map(|row| number(row.value)).unwrap_or_default());
        }
        if let Some(goal) = goal {
            cells.push(goal.to_string());
        }
        table.add_row(cells);
    }

    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.trim_fmt()
}

pub(crate) fn verdicts(rows: &[ScaleRow]) -> Vec<String> {
    let mut lines = Vec::new();
    for row in rows.iter().filter(|row| row.vms == GOAL_VMS) {
        let Some(goal) = row.goal else { continue };
        let is_met = match goal {
            Goal::AtLeast(least) => row.value >= least,
            Goal::AtMost(most) => row.value <= most,
        };
        let met = if is_met { "met" } else { "MISSED" };
        lines.push(format!("{met}: {} {goal}: {}", row.metric, number(row.value)));
    }
    lines
}
