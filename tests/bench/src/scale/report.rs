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
    format!("{value:.*}", if value >= 100.0 || value.fract() == 0.0 { 0 } else { 2 })
}

pub(crate) fn table(rows: &[ScaleRow]) -> String {
    let columns: Vec<&[ScaleRow]> = rows.chunk_by(|one, next| one.vms == next.vms).collect();
    let sizes = columns.iter().map(|column| format!("{} VMs", column[0].vms));
    let mut table = Table::new();
    table.load_preset(NOTHING).set_header([String::new()].into_iter().chain(sizes).chain(["goal".to_owned()]));
    for ScaleRow { metric, goal, .. } in columns.first().copied().unwrap_or_default() {
        let value = |column: &&[ScaleRow]| column.iter().find(|it| it.metric == *metric).map(|it| number(it.value));
        let values = columns.iter().map(value).map(Option::unwrap_or_default);
        table.add_row([metric.clone()].into_iter().chain(values).chain(goal.map(|goal| goal.to_string())));
    }
    table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    table.trim_fmt()
}

pub(crate) fn verdicts(rows: &[ScaleRow]) -> Vec<String> {
    let verdict = |ScaleRow { metric, value, goal, .. }: &ScaleRow| {
        let is_met = match (*goal)? {
            Goal::AtLeast(least) => *value >= least,
            Goal::AtMost(most) => *value <= most,
        };
        Some(format!("{}: {metric} {}: {}", if is_met { "met" } else { "MISSED" }, (*goal)?, number(*value)))
    };
    rows.iter().filter(|row| row.vms == GOAL_VMS).filter_map(verdict).collect()
}
