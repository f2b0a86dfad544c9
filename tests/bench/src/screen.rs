//! `screen`: the same idle guest with a screen and without, in turn: what its devices add to a move and to an epoch.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use comfy_table::{Table, presets::NOTHING};
use pollux_bench::{Row, Spread};

use crate::{
    lockstep::{self, Vm},
    stage::{Stage, WorkspaceHandle},
    vm::NAME,
};

const METRICS: [&str; 3] = ["move_pause_ms", "epoch_pause_ms_p50", "request_ms_p50"];
/// Time for which requests are counted in lockstep.
const TALK: Duration = Duration::from_secs(3);

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Times that the guest is measured both ways.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Vec<Row>> {
    eprintln!("bench: bringing up three nodes");
    let stage = Stage::set_up(workspace)?;
    let vm = Vm::start(&stage)?;
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for run in 1..=wish.runs {
        for (screen, all) in [("yes", &mut with), ("no", &mut without)] {
            stage.pollux(&["vm", "set", NAME, "--screen", screen])?;
            stage.pollux(&["vm", "restart", NAME, "--force"])?;
            stage.booted()?;
            let figures = measure(&stage, &vm)?;
            eprintln!("bench: {run}/{} screen {screen:3} {figures:.1?}", wish.runs);
            all.push(figures);
        }
    }
    vm.end()?;
    let median = |all: &[[f64; 3]], at: usize| Some(Spread::of(all.iter().map(|figures| figures[at]))?.median);
    let row = |(at, metric)| Some(Row::of("idle", metric, median(&with, at)?, median(&without, at)?, "no screen"));
    Ok(METRICS.into_iter().enumerate().filter_map(row).collect())
}

/// The figures of [`METRICS`]; the guest ends where it began.
fn measure(stage: &Stage, vm: &Vm<'_>) -> Result<[f64; 3]> {
    let mut moves_ms = 0.0;
    for to in [&stage.target, &stage.source] {
        let moved: serde_json::Value =
            serde_json::from_str(&stage.pollux(&["vm", "migrate", NAME, "--to", to.name()])?)?;
        moves_ms += moved["report"]["pause_ms"].as_f64().with_context(|| format!("a move ended as {moved}"))?;
    }
    vm.protect(true)?;
    let mut waits = lockstep::converse(stage, TALK)?;
    let pause_us = lockstep::cost(stage, "pause_us_p50")?.context("the guest is not in lockstep")?;
    vm.protect(false)?;
    waits.sort_unstable();
    Ok([moves_ms / 2.0, pause_us / 1e3, waits[waits.len() / 2].as_secs_f64() * 1e3])
}

/// The medians.
pub(crate) fn table(rows: &[Row]) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_header(["METRIC", "WITH A SCREEN", "WITHOUT", "RATIO"]);
    for row in rows {
        let figures = [row.pollux, row.peer, row.ratio].map(|figure| format!("{figure:.2}"));
        table.add_row([row.metric.to_string()].into_iter().chain(figures));
    }
    table.trim_fmt()
}
