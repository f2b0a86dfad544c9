//! `restart`: kills a VM's host, and measures the HA restart and its phases.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_bench::MedianAndRange;
use pollux_chaos::cluster::cli_json::Failover;
use serde::Serialize;

use crate::{
    lockstep::LockstepBenchVm,
    outage_phases::wait_for_failover,
    testbed::{BenchTestbed, BenchWorkspaceHandle},
    vm_with_volume::NAME,
};

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct HaRestartBenchOptions {
    /// Number of host failures.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    kills: u32,
}

/// One metric across all kills.
#[derive(Debug, Serialize)]
pub(crate) struct HaRestartStat {
    metric: &'static str,
    kills: usize,
    median: f64,
    least: f64,
    most: f64,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(workspace: &BenchWorkspaceHandle, options: &HaRestartBenchOptions) -> Result<Vec<HaRestartStat>> {
    eprintln!("bench: bringing up three nodes");
    let testbed = BenchTestbed::set_up(workspace)?;
    let lab = &testbed.lab;
    let _vm = LockstepBenchVm::start(&testbed)?;
    testbed.pollux(&["vm", "protect", NAME, "restart"])?;
    let (mut owner, mut boot) = (testbed.source.name().to_owned(), testbed.wait_booted()?.boot);
    let mut samples = Vec::new();
    for kill in 1..=options.kills {
        let died = Instant::now();
        lab.kill(&owner)?;
        let now = testbed.wait_booted()?.boot;
        ensure!(now != boot, "the guest was not restarted");
        let downtime = died.elapsed();
        let alive = testbed.nodes().into_iter().find(|node| node.name() != owner).context("another node")?;
        let phases = phase_times(&wait_for_failover(&testbed, alive, |last| last.restart, &owner)?, downtime);
        let labels: Vec<String> = phases.iter().map(|(name, ms)| format!("{name} {ms:.0}")).collect();
        eprintln!("bench: {kill}/{} {owner} dies: {}", options.kills, labels.join("  "));
        samples.push(phases);
        lab.start(&owner)?;
        let via = testbed.node(&owner)?;
        let program = testbed.programs.pollux.to_string_lossy();
        let vm: serde_json::Value =
            serde_json::from_str(&BenchTestbed::run_on(via, &[&*program, "vm", "show", NAME, "-o", "json"])?)?;
        (owner, boot) = (vm["node"].as_str().context("the VM is not running")?.to_owned(), now);
        std::thread::sleep(Duration::from_secs(1));
    }
    let names =
        samples.first().map(|phases| phases.iter().map(|(name, _)| *name).collect::<Vec<_>>()).unwrap_or_default();
    let stat = |(at, metric): (usize, &'static str)| {
        let MedianAndRange { median, least, most } =
            MedianAndRange::from_samples(samples.iter().map(|phases| phases[at].1))?;
        Some(HaRestartStat { metric, kills: samples.len(), median, least, most })
    };
    Ok(names.into_iter().enumerate().filter_map(stat).collect())
}

/// The end of each phase, in milliseconds since the host died.
fn phase_times(outage: &Failover, downtime: Duration) -> [(&'static str, f64); 4] {
    let (noticed, decided) = (f64::from(outage.noticed_ms), f64::from(outage.decided_ms));
    [
        ("detected_ms", noticed),
        ("lease_over_ms", noticed + decided),
        ("started_ms", noticed + decided + f64::from(outage.started_ms)),
        ("answers_ms", downtime.as_secs_f64() * 1e3),
    ]
}

/// One line per metric.
pub(crate) fn table(stats: &[HaRestartStat]) -> String {
    let line = |it: &HaRestartStat| {
        let HaRestartStat { metric, kills, median, least, most } = it;
        format!("{metric:15} {median:7.0}  ({least:.0} - {most:.0}, {kills} kills)")
    };
    stats.iter().map(line).collect::<Vec<_>>().join("\n")
}
