//! `devices`: measures what optional devices add to a migration and a checkpoint of an idle guest.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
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
pub(crate) struct DeviceBenchOptions {
    /// Only these devices; repeatable [default: all of them].
    #[arg(long = "case", value_enum)]
    cases: Vec<OptionalDevices>,
    /// Times that the guest is measured both ways.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// Devices that a VM can be without.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OptionalDevices {
    /// A display, a pointing device and two CD-ROM drives.
    Screen,
    /// The random number generator and the VM generation ID, which new VMs have.
    RngAndVmgenid,
    /// An idle TPM.
    Tpm,
}

impl OptionalDevices {
    fn name(self) -> &'static str {
        match self {
            Self::Screen => "screen",
            Self::RngAndVmgenid => "rng-and-vmgenid",
            Self::Tpm => "tpm",
        }
    }

    /// The flags of `vm set` that add or remove them.
    fn flags(self) -> &'static [&'static str] {
        match self {
            Self::Screen => &["--screen"],
            Self::RngAndVmgenid => &["--rng", "--vmgenid"],
            Self::Tpm => &["--tpm"],
        }
    }

    /// Boots the VM again, with them if `answer` is `yes` and without them if it is `no`.
    fn reboot(self, testbed: &BenchTestbed, answer: &str) -> Result<()> {
        testbed.pollux(&["vm", "stop", NAME, "--force"])?;
        let mut args = vec!["vm", "set", NAME];
        for &flag in self.flags() {
            args.extend([flag, answer]);
        }
        testbed.pollux(&args)?;
        if self == Self::Tpm && answer == "no" {
            testbed.pollux(&["volume", "delete", &format!("{NAME}-tpm"), "--yes"])?;
        }
        testbed.pollux(&["vm", "start", NAME, "--wait"])?;
        testbed.wait_booted().map(drop)
    }
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &DeviceBenchOptions) -> Result<Vec<BenchRow>> {
    let vm = LockstepBenchVm::start(testbed)?;
    let cases = if options.cases.is_empty() { OptionalDevices::value_variants() } else { &options.cases };
    let mut rows = Vec::new();
    for devices in cases {
        let case = devices.name();
        let mut with = Vec::new();
        let mut without = Vec::new();
        for run in 1..=options.runs {
            for (answer, samples) in [("yes", &mut with), ("no", &mut without)] {
                devices.reboot(testbed, answer)?;
                let values = measure(testbed, &vm)?;
                eprintln!("bench: {run}/{} {case} {answer:3} {values:.1?}", options.runs);
                samples.push(values);
            }
        }

        for (index, metric) in METRICS.into_iter().enumerate() {
            let Some(median_with) = median(with.iter().map(|values| values[index])) else { continue };
            let Some(median_without) = median(without.iter().map(|values| values[index])) else { continue };
            rows.push(BenchRow::new(case, metric, median_with, median_without, "without"));
        }
    }
    vm.destroy()?;
    Ok(rows)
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
    let median_latency = latencies[latencies.len() / 2];
    Ok([pauses_ms / 2.0, pause_us / 1e3, median_latency.as_secs_f64() * 1e3])
}

/// The medians.
pub(crate) fn table(rows: &[BenchRow]) -> String {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(["CASE", "METRIC", "WITH", "WITHOUT", "RATIO"]);
    for row in rows {
        let values = [row.pollux, row.peer, row.ratio].map(|value| format!("{value:.2}"));
        table.add_row([row.case.clone(), row.metric.to_string()].into_iter().chain(values));
    }
    table.trim_fmt()
}
