//! `restart`: kills a VM's host, and measures the HA restart and its phases.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_chaos::cluster_status::cli_json::Failover;

use crate::{
    lockstep::LockstepBenchVm,
    outage_phases::{OutagePhaseStat, PhaseTimes, summarize, wait_for_failover},
    testbed::BenchTestbed,
    vm_with_volume::NAME,
};

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct HaRestartBenchOptions {
    /// Number of host failures.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    kills: u32,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &HaRestartBenchOptions) -> Result<Vec<OutagePhaseStat>> {
    let _vm = LockstepBenchVm::start(testbed)?;
    Ok(summarize("", &measure(testbed, options.kills)?))
}

/// The phases of each restart of the VM, which runs on the first node.
pub(crate) fn measure(testbed: &BenchTestbed, kills: u32) -> Result<Vec<PhaseTimes>> {
    let lab = &testbed.lab;
    testbed.pollux(&["vm", "protect", NAME, "restart"])?;
    let mut owner = testbed.source.name().to_owned();
    let mut boot = testbed.wait_booted()?.boot;
    let mut samples = Vec::new();
    for kill in 1..=kills {
        let died = Instant::now();
        lab.kill(&owner)?;
        let new_boot = testbed.wait_booted()?.boot;
        ensure!(new_boot != boot, "the guest was not restarted");
        let downtime = died.elapsed();

        let survivor = testbed.nodes().into_iter().find(|node| node.name() != owner).context("another node")?;
        let failover = wait_for_failover(testbed, survivor, |last| last.restart, &owner)?;
        let phases = phase_times(&failover, downtime);
        let labels: Vec<String> = phases.iter().map(|(name, ms)| format!("{name} {ms:.0}")).collect();
        eprintln!("bench: {kill}/{kills} {owner} dies: {}", labels.join("  "));
        samples.push(phases);

        lab.start(&owner)?;
        let vm = testbed.pollux_on(testbed.node(&owner)?, &["vm", "show", NAME])?;
        owner = vm["node"].as_str().context("the VM is not running")?.to_owned();
        boot = new_boot;
        std::thread::sleep(Duration::from_secs(1));
    }
    Ok(samples)
}

/// The end of each phase, in milliseconds since the host died.
fn phase_times(outage: &Failover, downtime: Duration) -> PhaseTimes {
    let noticed = f64::from(outage.noticed_ms);
    let decided = f64::from(outage.decided_ms);
    vec![
        ("detected_ms", noticed),
        ("lease_over_ms", noticed + decided),
        ("started_ms", noticed + decided + f64::from(outage.started_ms)),
        ("answers_ms", downtime.as_secs_f64() * 1e3),
    ]
}

/// One line per metric.
pub(crate) fn table(stats: &[OutagePhaseStat]) -> String {
    let line = |OutagePhaseStat { metric, kills, ms, .. }: &OutagePhaseStat| {
        format!("{metric:15} {:7.0}  ({}, {kills} kills)", ms.median, ms.range(0))
    };
    stats.iter().map(line).collect::<Vec<_>>().join("\n")
}
