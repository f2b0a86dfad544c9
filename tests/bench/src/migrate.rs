//! `migrate`: migrates the same guests with each system.
//!
//! The systems are interleaved (A B C A B C), so that background noise affects all equally. Every migration boots its
//! own guest and target, so that none benefits from an earlier warm-up.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_bench::LinkShaping;
use pollux_probe::blackout::ProbeBlackoutStats;

use crate::{
    compared_migrators::{BenchedMigrationSystem, ReportedMigrationPause},
    comparison::{BenchMetric, CompetitorComparison, compare},
    cpu_load_generator, cpu_time,
    migration_case::MigrationCase,
    migration_stats::MigrationBenchSample,
    probe_process::{BlackoutProbeProcess, check_rules},
    testbed::BenchTestbed,
    traffic_meter::MigrationTrafficMeter,
    warm_memory::WarmMemory,
};

/// Time for which the client probes before and after a migration.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The migrations to measure.
#[derive(Debug, Clone, Args)]
pub(crate) struct MigrationBenchOptions {
    /// Migrations per system and case.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Only this case; may be given several times [default: all of them].
    #[arg(long = "case", value_enum)]
    cases: Vec<MigrationCase>,
    /// Only this system, to profile it; may be given several times. Without Pollux and a peer there is nothing to compare.
    #[arg(long = "system", value_enum)]
    systems: Vec<BenchedMigrationSystem>,
    /// Keep every CPU busy during the migrations.
    #[arg(long)]
    busy: bool,
    #[command(flatten)]
    cables: LinkShaping,
}

/// Runs all cases. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &MigrationBenchOptions) -> Result<Vec<CompetitorComparison>> {
    let cases = if options.cases.is_empty() { MigrationCase::value_variants() } else { &options.cases };
    let systems = if options.systems.is_empty() { BenchedMigrationSystem::value_variants() } else { &options.systems };
    let runs = options.runs;
    let busy_threads = if options.busy { cpu_load_generator::cpu_count() } else { 0 };
    options.cables.apply(&testbed.lab, &testbed.nodes())?;

    let mut progress = BenchProgressPrinter::new(cases.len() * systems.len() * runs as usize);
    let peers = BenchedMigrationSystem::PEERS.map(BenchedMigrationSystem::name);
    let mut comparisons = Vec::new();
    for case in cases {
        let mut samples = Vec::new();
        for run in 1..=runs {
            for system in systems {
                let what = format!("{:7} {run}/{runs} {:16}", case.name(), system.name());
                let sample =
                    measure(testbed, *case, *system, busy_threads).with_context(|| format!("{what} failed"))?;
                let values = sample.values(*case);
                progress.report(&what, &values);
                samples.push((system.name(), values));
            }
        }
        comparisons.extend(compare(case.name(), &samples, &peers));
    }
    Ok(comparisons)
}

/// Boots, migrates, checks and destroys one guest.
fn measure(
    testbed: &BenchTestbed,
    case: MigrationCase,
    system: BenchedMigrationSystem,
    busy_threads: usize,
) -> Result<MigrationBenchSample> {
    let mut migrator = system.start(testbed, case)?;
    let boot = testbed.wait_booted()?.boot;
    case.prepare(testbed)?;
    let warm_memory = WarmMemory::reserve()?;

    let mut probe = BlackoutProbeProcess::start(testbed)?;
    thread::sleep(SETTLE_TIME);
    let quiet = probe.mark("before")?;
    ensure!(quiet.answered > 0, "the guest answers no datagrams: {quiet:?}");

    let (pause, cpu_s, total, traffic) = cpu_load_generator::with_load(busy_threads, || {
        let meter = MigrationTrafficMeter::start(&testbed.source);
        let started = Instant::now();
        let migrate = || anyhow::Ok((cpu_time::measure(|| migrator.migrate())?, started.elapsed()));
        let ((pause, cpu_s), total) = warm_memory.supply_during(migrate)?;
        let traffic = meter.finish()?;
        thread::sleep(SETTLE_TIME);
        anyhow::Ok((pause, cpu_s, total, traffic))
    })?;
    let report = probe.mark("move")?;
    drop(probe);

    validate(&report, &boot)?;
    case.check(testbed).context("after the migration")?;
    migrator.destroy()?;
    print_phases(&pause);
    Ok(MigrationBenchSample {
        total,
        wire_bytes: traffic.bytes,
        wire_busy: traffic.busy,
        blackout_ms: report.longest_gap_ms,
        pause_ms: pause.ms,
        cpu_s,
    })
}

/// Prints the phases of the pause, if the system reports them.
fn print_phases(pause: &ReportedMigrationPause) {
    if pause.parts_us.is_empty() {
        return;
    }
    let mut phases = Vec::new();
    for (name, &us) in &pause.parts_us {
        phases.push(format!("{} {:.1}", name.trim_end_matches("_us"), f64::from(us) / 1e3));
    }
    eprintln!("bench: phases of the pause, ms: {}", phases.join("  "));
}

/// Checks that there was one instance, that it survived, and that the gap was not the probe's own.
fn validate(report: &ProbeBlackoutStats, boot: &str) -> Result<()> {
    check_rules(report, boot)?;
    ensure!(report.duplicates == 0, "two instances of the guest responded: {report:?}");
    ensure!(
        report.longest_send_gap_ms * 2.0 < report.longest_gap_ms,
        "the client itself stalled for {} ms: this machine is too busy",
        report.longest_send_gap_ms
    );
    Ok(())
}

/// The progress, on standard error.
struct BenchProgressPrinter {
    since: Instant,
    done: usize,
    total: usize,
}

impl BenchProgressPrinter {
    fn new(total: usize) -> Self {
        Self { since: Instant::now(), done: 0, total }
    }

    fn report(&mut self, what: &str, values: &[(BenchMetric, f64)]) {
        self.done += 1;
        let values: Vec<_> =
            values.iter().map(|(metric, value)| format!("{} {:.*}", metric.name, metric.digits, value)).collect();
        let seconds_each = self.since.elapsed().as_secs_f64() / self.done as f64;
        let seconds_left = seconds_each * (self.total - self.done) as f64;
        let left = if self.done == self.total {
            String::new()
        } else {
            format!("; about {:.0} min left", (seconds_left / 60.0).ceil())
        };
        eprintln!("bench: {what}  {} [{} of {}{left}]", values.join("  "), self.done, self.total);
    }
}
