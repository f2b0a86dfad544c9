//! `interference`: the latency of a guest's mirrored writes while another VM migrates over the same link.

use std::{
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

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
const CONTROL: &str = "other-link";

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
    // The neighbour makes a round trip. The links are limited where they leave a node, so its last migration shares no
    // queue with the guest, and shows the part of the CPUs.
    let mut cases = [
        ("with-writes", &testbed.target, Vec::new()),
        ("with-replies", &testbed.third, Vec::new()),
        (CONTROL, &testbed.source, Vec::new()),
    ];
    for run in 1..=options.runs {
        let before = write_p99_us(testbed, || {
            thread::sleep(QUIET_TIME);
            Ok(())
        })?;
        quiet.push(before);
        for (case, to, p99s) in &mut cases {
            let started = Instant::now();
            let p99 = write_p99_us(testbed, || migrate_neighbour(testbed, to.name()))?;
            let took = started.elapsed();
            eprintln!("bench: {run}/{} {case:12} p99 {p99} us ({before} before), for {took:.1?}", options.runs);
            p99s.push(p99);
        }
    }

    let quiet = median(quiet).unwrap_or_default();
    let row =
        |(case, _, p99s)| BenchRow::new(case, "guest_p99_us", median(p99s).unwrap_or_default(), quiet, "no-migration");
    Ok(cases.map(row).into())
}

pub(crate) fn verdicts(rows: &[BenchRow]) -> Vec<String> {
    let verdict = |row: &BenchRow| {
        let met = if row.ratio <= P99_RATIO_MAX { "met" } else { "MISSED" };
        format!("{}: the guest's p99 at most doubles: {met}", row.case)
    };
    rows.iter().filter(|row| row.case != CONTROL).map(verdict).collect()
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
    args.extend(["--protect", "none"]);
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
