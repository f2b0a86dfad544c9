//! `ceiling`: the throughput that a migration and a rebuild could reach on hosts with cores to spare.
//!
//! A few cores cannot reach it, but they can show the CPU time of the busiest work that does not run in parallel. The
//! ceiling is the data divided by that time. It ignores links, disks and memory bandwidth.

mod cpu_profile;
mod serial_work;

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_bench::{BenchRow, LinkShaping, median};

use crate::{
    compared_migrators::BenchedMigrationSystem,
    migration_case::{MigrationCase, RANDOM_MIB, Workload},
    storage_move::{self, image},
    testbed::BenchTestbed,
    vm_with_volume::create_pools,
    warm_memory::WarmMemory,
};

const MIB: u64 = 1 << 20;
/// The size of the rebuilt disk. A quarter of it holds data.
const DISK_MIB: u64 = 4096;
/// Number of threads, tasks and locks that are printed for each run.
const PRINTED: usize = 6;

#[derive(Debug, Clone, Args)]
pub(crate) struct CeilingBenchOptions {
    /// Copies per system and case.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Only this case; may be given several times [default: both].
    #[arg(long = "case", value_enum)]
    cases: Vec<CeilingCase>,
    #[command(flatten)]
    cables: LinkShaping,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CeilingCase {
    /// An idle guest whose memory holds random data.
    Migration,
    /// A disk of random data under an idle guest.
    Rebuild,
}

pub(crate) fn run(testbed: &BenchTestbed, options: &CeilingBenchOptions) -> Result<Vec<BenchRow>> {
    let is_wanted = |case| options.cases.is_empty() || options.cases.contains(&case);
    options.cables.apply(&testbed.lab, &testbed.nodes())?;
    let image = testbed.files.join("image");
    if is_wanted(CeilingCase::Rebuild) {
        image::create(&image, DISK_MIB * MIB).context("cannot create the image")?;
        create_pools(testbed, testbed.nodes())?;
    }

    let mut multifd = Vec::new();
    let mut migrations = Vec::new();
    let mut rebuilds = Vec::new();
    for _ in 0..options.runs {
        multifd.push(migrate(testbed, BenchedMigrationSystem::MultifdTls)?);
        if is_wanted(CeilingCase::Migration) {
            migrations.push(migrate(testbed, BenchedMigrationSystem::Pollux)?);
        }
        if is_wanted(CeilingCase::Rebuild) {
            rebuilds.push(rebuild(testbed, &image)?);
        }
    }

    let peer = median(multifd).unwrap_or_default();
    let peer_name = BenchedMigrationSystem::MultifdTls.name();
    let row = |case, ceilings| Some(BenchRow::new(case, "ceiling_mb_s", median(ceilings)?, peer, peer_name));
    Ok([row("migration", migrations), row("rebuild", rebuilds)].into_iter().flatten().collect())
}

pub(crate) fn verdicts(rows: &[BenchRow]) -> Vec<String> {
    let verdict = |row: &BenchRow| {
        let met = if row.ratio >= 1.0 { "met" } else { "MISSED" };
        format!("{}: at least the ceiling of {}: {met}", row.case, row.peer_name)
    };
    rows.iter().map(verdict).collect()
}

fn migrate(testbed: &BenchTestbed, system: BenchedMigrationSystem) -> Result<f64> {
    let mut migrator = system.start(testbed, MigrationCase::Random, None)?;
    testbed.wait_booted()?;
    let workload = Workload::random(testbed)?;
    let ceiling = ceiling_mb_s(testbed, system.name(), RANDOM_MIB * MIB, || migrator.migrate().map(drop))?;
    workload.finish(testbed).context("after the migration")?;
    migrator.destroy()?;
    Ok(ceiling)
}

fn rebuild(testbed: &BenchTestbed, image: &Path) -> Result<f64> {
    let mut vm = storage_move::start_degraded_vm(testbed, image)?;
    testbed.wait_booted()?;
    let ceiling = ceiling_mb_s(testbed, "rebuild", DISK_MIB * MIB / 4, || vm.migrate_disk().map(drop))?;
    vm.destroy()?;
    Ok(ceiling)
}

/// Profiles a `copy` of this many `bytes`, and prints its busiest serial work.
fn ceiling_mb_s(testbed: &BenchTestbed, name: &str, bytes: u64, copy: impl FnOnce() -> Result<()>) -> Result<f64> {
    let warm_memory = WarmMemory::reserve()?;
    let samples = cpu_profile::record(&testbed.files, || warm_memory.supply_during(copy))?;
    ensure!(serial_work::has_tasks(&samples), "the profile names none of tokio's tasks; the daemon needs its symbols");
    let ranked = serial_work::rank(&samples, copy_connections(testbed)?);
    let gigabytes = bytes as f64 / 1e9;
    let total_s = samples.len() as f64 / f64::from(cpu_profile::SAMPLES_PER_S);
    eprintln!("bench: {name}: {:.2} CPU seconds per GB in all; the busiest:", total_s / gigabytes);
    for work in ranked.iter().take(PRINTED) {
        eprintln!("bench: {:8.2}  process {:<7} {}", work.cpu_s / gigabytes, work.process, work.name);
    }
    let busiest = ranked.first().context("the profile is empty")?;
    Ok(gigabytes * 1e3 / busiest.cpu_s)
}

/// The number of connections over which the source's daemon has spread its copies. Each has a UDP port besides the
/// daemon's own, unless there is only one.
fn copy_connections(testbed: &BenchTestbed) -> Result<u32> {
    let sockets = BenchTestbed::run_on(&testbed.source, &["ss", "--no-header", "--numeric", "--listening", "--udp"])?;
    let addresses: BTreeSet<&str> = sockets.lines().filter_map(|line| line.split_whitespace().nth(3)).collect();
    Ok(u32::try_from(addresses.len())?.saturating_sub(1).max(1))
}
