//! `forecast`: compares the pause of each migration with that which its dry run has forecast.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result};
use clap::Args;
use pollux_bench::{BenchRow, median};

use crate::{
    testbed::BenchTestbed,
    vm_with_volume::{NAME, create_vm, delete_vm},
};

/// Time for the guest to translate its code again, and for its memory to return to huge pages.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const RATIOS: std::ops::RangeInclusive<f64> = 0.7..=1.5;

#[derive(Debug, Clone, Args)]
pub(crate) struct ForecastBenchOptions {
    /// Migrations of each guest.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Memory of an idle guest, in MiB; may be given several times.
    #[arg(long, default_values_t = [512, 9216])]
    memory: Vec<u32>,
}

pub(crate) fn run(testbed: &BenchTestbed, options: &ForecastBenchOptions) -> Result<Vec<BenchRow>> {
    let mut rows = Vec::new();
    for &memory_mib in &options.memory {
        create_vm(testbed, memory_mib, &[])?;
        testbed.wait_booted()?;
        let mut pauses = Vec::new();
        let mut forecasts = Vec::new();
        for (run, to) in (1..=options.runs).zip([&testbed.target, &testbed.source].into_iter().cycle()) {
            thread::sleep(SETTLE_TIME);
            let dry_run = testbed.pollux(&["vm", "migrate", NAME, "--to", to.name(), "--dry-run"])?;
            let forecast = dry_run["targets"][0]["forecast"]["blackout_ms"].as_f64();
            let forecast = forecast.with_context(|| format!("there is no forecast: {dry_run}"))?;
            let migration = testbed.pollux(&["vm", "migrate", NAME, "--to", to.name()])?;
            let pause = migration["report"]["pause_ms"].as_f64().with_context(|| format!("it ended as {migration}"))?;
            eprintln!("bench: {run}/{} {memory_mib} MiB: paused for {pause} ms, forecast {forecast} ms", options.runs);
            pauses.push(pause);
            forecasts.push(forecast);
        }
        delete_vm(testbed)?;

        let pause = median(pauses).unwrap_or_default();
        let forecast = median(forecasts).unwrap_or_default();
        rows.push(BenchRow::new(&format!("{memory_mib} MiB"), "pause_ms", pause, forecast, "forecast"));
    }
    Ok(rows)
}

pub(crate) fn verdicts(rows: &[BenchRow]) -> Vec<String> {
    let verdict = |row: &BenchRow| {
        let met = if RATIOS.contains(&row.ratio) { "met" } else { "MISSED" };
        format!("{}: {} to {} x the forecast: {met}", row.case, RATIOS.start(), RATIOS.end())
    };
    rows.iter().map(verdict).collect()
}
