//! `screen`: measures what a screen's devices add to a migration and a checkpoint of an idle guest.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use comfy_table::{Table, presets::NOTHING};
use pollux_bench::{BenchRow, median};

use crate::{
    lockstep::{self, LockstepBenchVm},
    testbed::BenchTestbed,
    vm_with_volume::NAME,
};

const METRICS: [&str; 3] = ["move_pause_ms", "epoch_pause_ms_p50", "request_ms_p50"];
/// Time for which requests are counted in lockstep.
const REQUEST_TIME: Duration = Duration::from_secs(3);

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct ScreenBenchOptions {
    /// Times that the guest is measured both ways.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &ScreenBenchOptions) -> Result<Vec<BenchRow>> {
    let vm = LockstepBenchVm::start(testbed)?;
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for run in 1..=options.runs {
        for (screen, all) in [("yes", &mut with), ("no", &mut without)] {
            testbed.pollux(&["vm", "set", NAME, "--screen", screen])?;
            testbed.pollux(&["vm", "restart", NAME, "--force"])?;
            testbed.wait_booted()?;
            let values = measure(testbed, &vm)?;
            eprintln!("bench: {run}/{} screen {screen:3} {values:.1?}", options.runs);
            all.push(values);
        }
    }
    vm.destroy()?;
    let median = |all: &[[f64; 3]], at: usize| median(all.iter().map(|values| values[at]));
    let row =
        |(at, metric)| Some(BenchRow::new("idle", metric, median(&with, at)?, median(&without, at)?, "no screen"));
    Ok(METRICS.into_iter().enumerate().filter_map(row).collect())
}

/// Measures [`METRICS`], and leaves the guest on its original node.
fn measure(testbed: &BenchTestbed, vm: &LockstepBenchVm<'_>) -> Result<[f64; 3]> {
    let mut pauses_ms = 0.0;
    for to in [&testbed.target, &testbed.source] {
        let result = testbed.pollux(&["vm", "migrate", NAME, "--to", to.name()])?;
        pauses_ms += result["report"]["pause_ms"].as_f64().with_context(|| format!("a migration ended as {result}"))?;
    }
    vm.protect(true)?;
    let mut latencies = lockstep::request_latencies(testbed, REQUEST_TIME)?;
    let pause_us = lockstep::epoch_stat(testbed, "pause_us_p50")?.context("the guest is not in lockstep")?;
    vm.protect(false)?;
    latencies.sort_unstable();
    Ok([pauses_ms / 2.0, pause_us / 1e3, latencies[latencies.len() / 2].as_secs_f64() * 1e3])
}

/// The medians.
pub(crate) fn table(rows: &[BenchRow]) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_header(["METRIC", "WITH A SCREEN", "WITHOUT", "RATIO"]);
    for row in rows {
        let values = [row.pollux, row.peer, row.ratio].map(|value| format!("{value:.2}"));
        table.add_row([row.metric.to_string()].into_iter().chain(values));
    }
    table.trim_fmt()
}
