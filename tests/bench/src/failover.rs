//! `failover`: repeatedly kills the host of a lockstep VM, and measures the outage and its phases.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_chaos::cluster_status::cli_json::Failover;

use crate::{
    lockstep::LockstepBenchVm,
    outage_phases::{OutagePhaseStat, PhaseTimes, summarize, wait_for_failover},
    probe_process::{BlackoutProbeProcess, check_rules},
    testbed::BenchTestbed,
    vm_with_volume::NAME,
};

/// Time for which the client probes before a kill, and after the guest responds again.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct FailoverBenchOptions {
    /// Number of host failures.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) kills: u32,
    /// Swap primary and secondary that many times instead of killing a host.
    #[arg(long)]
    pub(crate) planned: bool,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &FailoverBenchOptions) -> Result<Vec<OutagePhaseStat>> {
    let samples = measure(testbed, &LockstepBenchVm::start(testbed)?, options)?;
    Ok(samples.into_iter().flat_map(|(case, kills)| summarize(case, &kills)).collect())
}

/// The phases of each failover, by case.
pub(crate) fn measure(
    testbed: &BenchTestbed,
    vm: &LockstepBenchVm<'_>,
    options: &FailoverBenchOptions,
) -> Result<BTreeMap<&'static str, Vec<PhaseTimes>>> {
    let lab = &testbed.lab;
    let boot = testbed.wait_booted()?.boot;
    let (mut owner, mut secondary) = vm.protect_via(&testbed.source)?;
    let mut probe = BlackoutProbeProcess::start(testbed)?;

    let mut samples: BTreeMap<&'static str, Vec<PhaseTimes>> = BTreeMap::new();
    for kill in 1..=options.kills {
        if options.planned {
            let phases = swap_roles(testbed, &mut probe, &boot, &secondary)?;
            samples.entry("planned").or_default().push(phases);
            std::mem::swap(&mut owner, &mut secondary);
            continue;
        }

        let survivor = testbed.node(&secondary)?;
        let status = testbed.pollux_on(survivor, &["cluster", "status"])?;
        let case = if status["leader"] == owner { "leader died" } else { "leader lives" };
        std::thread::sleep(SETTLE_TIME);
        probe.mark("before")?;

        let killed_at = Instant::now();
        lab.kill(&owner)?;
        testbed.wait_booted()?;
        std::thread::sleep(SETTLE_TIME);
        let report = probe.mark("kill")?;
        check_rules(&report, &boot)?;
        let (new_owner, new_secondary) = vm.protect_via(survivor)?;
        let reprotected = killed_at.elapsed();
        ensure!(new_owner == secondary, "it resumed on {new_owner} instead of {secondary}");

        let failover = wait_for_failover(testbed, survivor, |last| last.lockstep, &owner)?;
        let phases = phase_times(report.longest_gap_ms, &failover, reprotected);
        let output: Vec<String> = phases.iter().map(|(name, ms)| format!("{name} {ms:.0}")).collect();
        eprintln!("bench: {kill}/{} {owner} dies, {case}: {}", options.kills, output.join("  "));
        samples.entry(case).or_default().push(phases);

        lab.start(&owner)?;
        owner = new_owner;
        secondary = new_secondary;
    }
    Ok(samples)
}

/// Migrates the VM to its `secondary`.
fn swap_roles(
    testbed: &BenchTestbed,
    probe: &mut BlackoutProbeProcess,
    boot: &str,
    secondary: &str,
) -> Result<PhaseTimes> {
    let unprotected_ms = || {
        let output = testbed.pollux(&["cluster", "status"])?;
        output["unprotected"]["total_ms"].as_f64().context("the cluster does not report the unprotected time")
    };
    std::thread::sleep(2 * SETTLE_TIME);
    let before = unprotected_ms()?;
    probe.mark("before")?;
    let result = testbed.pollux(&["vm", "migrate", NAME, "--to", secondary])?;
    std::thread::sleep(2 * SETTLE_TIME);
    let report = probe.mark("move")?;
    check_rules(&report, boot)?;
    let pause_ms = result["report"]["pause_ms"].as_f64().with_context(|| format!("the migration ended as {result}"))?;
    Ok(vec![
        ("silent_ms", report.longest_gap_ms),
        ("pause_ms", pause_ms),
        ("unprotected_ms", unprotected_ms()? - before),
    ])
}

/// One failover, as measured by the external client and the cluster.
fn phase_times(downtime_ms: f64, outage: &Failover, reprotected: Duration) -> PhaseTimes {
    vec![
        ("silent_ms", downtime_ms),
        ("detect_ms", outage.noticed_ms.into()),
        ("decide_ms", outage.decided_ms.into()),
        ("resume_ms", outage.started_ms.into()),
        ("heard_ms", outage.heard_ms.unwrap_or_default().into()),
        ("reprotected_ms", reprotected.as_secs_f64() * 1e3),
    ]
}

/// One line per metric.
pub(crate) fn table(stats: &[OutagePhaseStat]) -> String {
    let line = |OutagePhaseStat { case, metric, kills, ms }: &OutagePhaseStat| {
        format!("{case:13} {metric:15} {:7.0}  ({}, {kills} times)", ms.median, ms.range(0))
    };
    stats.iter().map(line).collect::<Vec<_>>().join("\n")
}
