//! `migrate`: migrates the same guests with each system.
//!
//! The systems are interleaved (A B A B), so that background noise affects all equally. Every migration boots its
//! own guest and target, so that none benefits from an earlier warm-up.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_bench::LinkShaping;
use pollux_probe::blackout::ProbeBlackoutStats;

use crate::{
    compared_migrators::{BenchedMigrationSystem, ReportedMigrationPause},
    comparison::{BenchMetric, CompetitorComparison, compare},
    cpu_load_generator, cpu_time,
    migration_case::MigrationCase,
    migration_stats::MigrationBenchSample,
    probe_process::{BlackoutProbeProcess, check_rules},
    real_work::{self, DebianVm, RealWorkOptions},
    testbed::BenchTestbed,
    traffic_meter::MigrationTrafficMeter,
    warm_memory::WarmMemory,
};

/// Time for which the client probes before and after a migration.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Replies every millisecond would take much of an emulated vCPU from the workload, and of a core from the compression.
const DEBIAN_PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// The migrations to measure.
#[derive(Debug, Clone, Args)]
pub(crate) struct MigrationBenchOptions {
    /// Migrations per system and case.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Only this case; may be given several times [default: all of them].
    #[arg(long = "case", value_enum)]
    cases: Vec<MigrationCase>,
    /// Only this system; may be given several times [default: Pollux, and QEMU's best for each case].
    #[arg(long = "system", value_enum)]
    systems: Vec<BenchedMigrationSystem>,
    /// Keep every CPU busy during the migrations.
    #[arg(long)]
    busy: bool,
    #[command(flatten)]
    cables: LinkShaping,
    #[command(flatten)]
    work: RealWorkOptions,
}

impl MigrationBenchOptions {
    fn systems(&self, case: MigrationCase) -> Vec<BenchedMigrationSystem> {
        if self.systems.is_empty() { vec![BenchedMigrationSystem::Pollux, case.peer()] } else { self.systems.clone() }
    }
}

/// Runs all cases. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &MigrationBenchOptions) -> Result<Vec<CompetitorComparison>> {
    let runs = options.runs;
    let cases = options.work.cases(&options.cases, &MigrationCase::Random);
    let per_run: usize = cases.iter().map(|case| options.systems(*case).len()).sum();
    let mut progress = BenchProgressPrinter::new(per_run * runs as usize);
    let peers = BenchedMigrationSystem::PEERS.map(BenchedMigrationSystem::name);

    let mut comparisons = Vec::new();
    for &case in cases {
        let cables =
            if case.disk().is_some() { options.cables.or_limited_to(real_work::LINK_MBIT) } else { options.cables };
        cables.apply(&testbed.lab, &testbed.nodes())?;
        let create = |content| DebianVm::create(testbed, &options.work, content, &[&testbed.source, &testbed.target]);
        let debian = case.disk().map(create).transpose()?;

        let mut samples = Vec::new();
        for run in 1..=runs {
            for system in options.systems(case) {
                let what = format!("{:11} {run}/{runs} {:21}", case.name(), system.name());
                let sample = measure(testbed, options, case, debian.as_ref(), system);
                let values = sample.with_context(|| format!("{what} failed"))?.values(case);
                progress.report(&what, &values);
                samples.push((system.name(), values));
            }
        }
        comparisons.extend(compare(case.name(), &samples, &peers));
        debian.map(DebianVm::delete).transpose()?;
    }
    Ok(comparisons)
}

/// Boots, migrates, checks and stops one guest.
fn measure(
    testbed: &BenchTestbed,
    options: &MigrationBenchOptions,
    case: MigrationCase,
    debian: Option<&DebianVm<'_>>,
    system: BenchedMigrationSystem,
) -> Result<MigrationBenchSample> {
    let verify_disk_data = || debian.map_or(Ok(()), DebianVm::verify_data);
    let mut migrator = system.start(testbed, case, debian)?;
    let boot = testbed.wait_booted()?.boot;
    // This also warms the page cache.
    verify_disk_data()?;
    let workload = case.start(testbed, &options.work.corpus)?;
    let warm_memory = WarmMemory::reserve()?;

    let mut probe = match debian {
        Some(_) => BlackoutProbeProcess::with_interval(testbed, DEBIAN_PROBE_INTERVAL)?,
        None => BlackoutProbeProcess::start(testbed)?,
    };
    thread::sleep(SETTLE_TIME);
    let quiet = probe.mark("before")?;
    ensure!(quiet.answered > 0, "the guest answers no datagrams: {quiet:?}");

    let busy_threads = if options.busy { cpu_load_generator::cpu_count() } else { 0 };
    let began = Instant::now();
    let (pause, cpu_s, total, traffic) = cpu_load_generator::with_load(busy_threads, || {
        let meter = MigrationTrafficMeter::start(&testbed.source);
        let started = Instant::now();
        let migrate = || anyhow::Ok((cpu_time::measure(|| migrator.migrate())?, started.elapsed()));
        let ((pause, cpu_s), total) = warm_memory.supply_during(migrate)?;
        let traffic = meter.finish()?;
        thread::sleep(SETTLE_TIME);
        anyhow::Ok((pause, cpu_s, total, traffic))
    })?;
    let window = began..Instant::now();
    let report = probe.mark("move")?;
    drop(probe);

    validate(&report, &boot)?;
    let transactions = workload.finish(testbed).context("after the migration")?;
    verify_disk_data().context("after the migration")?;
    migrator.destroy()?;
    print_phases(&pause);
    Ok(MigrationBenchSample {
        total,
        wire_bytes: traffic.bytes,
        wire_busy: traffic.busy,
        blackout_ms: report.longest_gap_ms,
        pause_ms: pause.ms,
        cpu_s,
        client_p99: real_work::p99_within(&transactions, &window),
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
