//! `interference`: the latency of a guest's mirrored writes while another VM migrates over the same link.

use std::{net::SocketAddr, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use pollux_bench::{BenchRow, LinkShaping, median};
use pollux_probe::guest_connection::{GuestProbeConnection, TCP_PORT};

use crate::{
    migration_case::RANDOM_MIB,
    storage_move::GuestDiskStats,
    testbed::BenchTestbed,
    vm_with_volume::{self, DISK, MEMORY_MIB, create_pools, pool_on},
};

/// The migrating VM.
const NEIGHBOUR: &str = "neighbour";
const NEIGHBOUR_ADDRESS: [u8; 4] = [10, 78, 0, 11];
/// Has the guest rewrite 7,680 blocks with 200 requests a second, and resets its statistics.
const WRITE: &str = "DISK /dev/vda 7680 200";
/// About as long as the migration takes, so that the percentiles compare.
const QUIET_TIME: Duration = Duration::from_secs(8);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);
const P99_RATIO_MAX: f64 = 2.0;

#[derive(Debug, Clone, Args)]
pub(crate) struct InterferenceBenchOptions {
    /// Migrations.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Rate of the links between the nodes, in Mbit/s per direction.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    link_mbit: u32,
}

pub(crate) fn run(testbed: &BenchTestbed, options: &InterferenceBenchOptions) -> Result<Vec<BenchRow>> {
    LinkShaping::limited_to(options.link_mbit).apply(&testbed.lab, &testbed.nodes())?;
    start_writer(testbed)?;
    start_neighbour(testbed)?;

    let mut quiet = Vec::new();
    let mut disturbed = Vec::new();
    for run in 1..=options.runs {
        let before = write_p99_us(testbed, || {
            thread::sleep(QUIET_TIME);
            Ok(())
        })?;
        let mut seconds = 0.0;
        let during = write_p99_us(testbed, || {
            let started = std::time::Instant::now();
            migrate_neighbour(testbed, testbed.target.name())?;
            seconds = started.elapsed().as_secs_f64();
            Ok(())
        })?;
        eprintln!("bench: {run}/{}: p99 {before} us; {during} us during a migration of {seconds:.1} s", options.runs);
        quiet.push(before);
        disturbed.push(during);
        // Only in the other direction does it share a queue with the writes.
        migrate_neighbour(testbed, testbed.source.name())?;
    }

    let quiet = median(quiet).unwrap_or_default();
    let disturbed = median(disturbed).unwrap_or_default();
    Ok(vec![BenchRow::new("migration", "guest_p99_us", disturbed, quiet, "no-migration")])
}

pub(crate) fn verdicts(rows: &[BenchRow]) -> Vec<String> {
    let verdict = |row: &BenchRow| {
        let met = if row.ratio <= P99_RATIO_MAX { "met" } else { "MISSED" };
        format!("{}: the guest's p99 at most doubles: {met}", row.case)
    };
    rows.iter().map(verdict).collect()
}

/// Starts a guest on the source that writes to replicas on the source and the target.
fn start_writer(testbed: &BenchTestbed) -> Result<()> {
    create_pools(testbed, [&testbed.source, &testbed.target])?;
    let local = pool_on(testbed.source.name());
    let remote = pool_on(testbed.target.name());
    testbed.pollux(&["volume", "create", DISK, "--size", "128MiB", "--pool", &local, "--pool", &remote])?;
    vm_with_volume::start(testbed, MEMORY_MIB)?;
    testbed.wait_booted()?;
    testbed.request_ok(WRITE, RESPONSE_TIMEOUT).map(drop)
}

/// Starts a guest on the source, and fills its memory with random data.
fn start_neighbour(testbed: &BenchTestbed) -> Result<()> {
    let address = SocketAddr::from((NEIGHBOUR_ADDRESS, TCP_PORT));
    let kernel = testbed.programs.kernel.to_string_lossy();
    let initrd = testbed.programs.initrd.to_string_lossy();
    let append = format!("console=ttyS0 quiet no_timer_check pollux.ip={}/24", address.ip());
    let mut args = vec!["vm", "create", NEIGHBOUR, "--node", testbed.source.name(), "--memory", "1024", "--nic", "br0"];
    args.extend(["--kernel", &kernel, "--initrd", &initrd, "--append", &append]);
    testbed.pollux(&args)?;

    let fill = || {
        GuestProbeConnection::wait(address, RESPONSE_TIMEOUT)?;
        let mut guest = GuestProbeConnection::connect(address, RESPONSE_TIMEOUT)?;
        anyhow::Ok(guest.request(&format!("FILL {RANDOM_MIB} random"))?)
    };
    let response = testbed.client.in_netns(fill)?.context("the second guest does not answer")?;
    ensure!(response.starts_with("OK"), "the second guest cannot fill its memory: {response}");
    Ok(())
}

fn migrate_neighbour(testbed: &BenchTestbed, to: &str) -> Result<()> {
    let json = testbed.pollux(&["vm", "migrate", NEIGHBOUR, "--to", to])?;
    ensure!(json["result"] == "succeeded", "the migration ended as {json}");
    Ok(())
}

/// The 99th percentile of the guest's writes during `work`.
fn write_p99_us(testbed: &BenchTestbed, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    testbed.request_ok(WRITE, RESPONSE_TIMEOUT)?;
    work()?;
    let stats = GuestDiskStats::parse(&testbed.request_ok("DISK", RESPONSE_TIMEOUT)?)?;
    ensure!(stats.errors == 0 && stats.writes > 0, "the guest could not write: {stats:?}");
    Ok(stats.p99_us as f64)
}
