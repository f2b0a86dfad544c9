//! `storage-move`: migrates the disk of a running, writing guest to another node with each system.
//!
//! The disk is large and a quarter full, in extents separated by holes. The guest keeps rewriting blocks at its start
//! and reports the write latency. Every migration has its own guest, image and target. The systems are interleaved (A B
//! A B), so that background noise affects all equally.

mod host_write_baseline;
pub(crate) mod image;
mod pollux_volume_move;
mod qemu_block_mirror;
mod rebuild;
mod stats;

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_bench::LinkShaping;

use self::{host_write_baseline::NoisyNeighbour, qemu_block_mirror::QemuStorageBenchVm, stats::StorageMoveSample};
pub(crate) use self::{
    rebuild::{compare_rebuild, start_degraded_vm},
    stats::{table, verdicts},
};
use crate::{
    comparison::{CompetitorComparison, POLLUX},
    testbed::BenchTestbed,
    traffic_meter::MigrationTrafficMeter,
};

/// The guest writes, flushes and reads back so many blocks of 4 KiB.
const BLOCKS: u64 = 7_680;
const _: () =
    assert!((BLOCKS << 12) + (1 << 20) < image::DATA_OFFSET, "the guest's blocks must lie in a hole of the image");
/// Time for which the guest writes before a migration: about as long as during it, so that the percentiles compare.
const WARM_UP: Duration = Duration::from_secs(6);
/// Longest wait for an answer of the guest's.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;

/// The storage migrations to measure.
#[derive(Debug, Clone, Args)]
pub(crate) struct StorageMoveBenchOptions {
    /// Migrations per system.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// The disk's size, in MiB; a quarter of it holds data.
    #[arg(long, default_value_t = 8192, value_parser = clap::value_parser!(u64).range(128..=1_048_576))]
    size: u64,
    /// The guest's load on it, in requests per second.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    rate: u64,
    /// Pollux's copy limit and the neighbour's write rate, in MB/s [default: no limit; 200].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    bandwidth_mb: Option<u64>,
    #[command(flatten)]
    cables: LinkShaping,
    /// Only this system, to profile it; may be given several times.
    #[arg(long = "system", value_enum)]
    systems: Vec<BenchedDiskMoveSystem>,
}

/// A system that migrates disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchedDiskMoveSystem {
    /// Pollux: `volume move`.
    Pollux,
    /// QEMU's `blockdev-mirror` to a `qemu-nbd` over plain TCP, in its default background mode.
    QemuMirror,
    /// The same over TLS.
    QemuMirrorTls,
    /// The first with `copy-mode=write-blocking`: what is written meanwhile goes to both at once, as with Pollux.
    QemuMirrorBlocking,
    /// No migration: a guest in plain QEMU, while a program writes as much to another file. Runs only if named with
    /// `--system`.
    Neighbour,
}

impl BenchedDiskMoveSystem {
    const ALL: [Self; 4] = [Self::Pollux, Self::QemuMirror, Self::QemuMirrorTls, Self::QemuMirrorBlocking];
    const PEERS: [Self; 4] = [Self::QemuMirror, Self::QemuMirrorTls, Self::QemuMirrorBlocking, Self::Neighbour];

    fn name(self) -> &'static str {
        match self {
            Self::Pollux => POLLUX,
            Self::QemuMirror => "qemu-mirror",
            Self::QemuMirrorTls => "qemu-mirror-tls",
            Self::QemuMirrorBlocking => "qemu-mirror-blocking",
            Self::Neighbour => "neighbour",
        }
    }
}

/// A guest with its disk.
pub(crate) trait BenchDiskMigrator {
    /// Migrates the disk from source to target and waits for completion. Returns the time until both were in sync.
    fn migrate_disk(&mut self) -> Result<Duration>;

    /// True if it sends data to the target.
    fn uses_network(&self) -> bool {
        true
    }

    /// Stops the guest and removes its disk.
    fn destroy(self: Box<Self>) -> Result<()>;
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &StorageMoveBenchOptions) -> Result<Vec<CompetitorComparison>> {
    options.cables.apply(&testbed.lab, &testbed.nodes())?;
    let image = testbed.files.join("image");
    image::create(&image, options.size * MIB).context("cannot create the image")?;
    crate::vm_with_volume::create_pools(testbed, [&testbed.source, &testbed.target])?;

    let systems = if options.systems.is_empty() { BenchedDiskMoveSystem::ALL.as_slice() } else { &options.systems };
    let mut samples = Vec::new();
    for run in 1..=options.runs {
        for system in systems {
            let what = format!("{run}/{} {:20}", options.runs, system.name());
            let guest = start_guest(testbed, *system, &image, options)?;
            let sample = measure(testbed, guest, options.rate).with_context(|| format!("{what} failed"))?;
            eprintln!("bench: {what} {sample}");
            samples.push((system.name(), sample.values()));
        }
    }
    Ok(stats::compare(&samples))
}

/// Starts a guest under `system`, on its own copy of the image. It may not have booted yet.
fn start_guest<'a>(
    testbed: &'a BenchTestbed,
    system: BenchedDiskMoveSystem,
    image: &Path,
    options: &StorageMoveBenchOptions,
) -> Result<Box<dyn BenchDiskMigrator + 'a>> {
    let plain_qemu = |copy_mode| QemuStorageBenchVm::start(testbed, image, copy_mode, false);
    Ok(match system {
        BenchedDiskMoveSystem::Pollux => {
            Box::new(pollux_volume_move::PolluxStorageBenchVm::start(testbed, image, options.bandwidth_mb)?)
        }
        BenchedDiskMoveSystem::QemuMirror => Box::new(plain_qemu("background")?),
        BenchedDiskMoveSystem::QemuMirrorTls => {
            Box::new(QemuStorageBenchVm::start(testbed, image, "background", true)?)
        }
        BenchedDiskMoveSystem::QemuMirrorBlocking => Box::new(plain_qemu("write-blocking")?),
        BenchedDiskMoveSystem::Neighbour => Box::new(NoisyNeighbour {
            guest: Box::new(plain_qemu("background")?),
            file: testbed.files.join("neighbour"),
            // As much as the image has data.
            bytes: options.size * MIB / 4,
            mb_per_s: options.bandwidth_mb.unwrap_or(host_write_baseline::MB_PER_S),
        }),
    })
}

/// Boots one guest, migrates and checks its disk, and destroys it.
fn measure(testbed: &BenchTestbed, mut guest: Box<dyn BenchDiskMigrator + '_>, rate: u64) -> Result<StorageMoveSample> {
    let request = |request: &str| testbed.request_ok(request, RESPONSE_TIMEOUT);
    testbed.wait_booted()?;
    request(&format!("DISK /dev/vda {BLOCKS} {rate}"))?;
    thread::sleep(WARM_UP);
    let idle = GuestDiskStats::parse(&request("DISK")?)?;
    ensure!(idle.writes > 0, "the guest writes nothing: {idle:?}");
    // Resets the latency statistics.
    request(&format!("DISK /dev/vda {BLOCKS} {rate}"))?;

    let meter = MigrationTrafficMeter::start(&testbed.source);
    let started = Instant::now();
    let synced = guest.migrate_disk()?;
    let total = started.elapsed();
    let disk_stats = GuestDiskStats::parse(&request("DISK")?)?;
    let traffic = meter.finish();
    // The meter watches only the first link.
    let wire_bytes = if guest.uses_network() && testbed.links == 1 { traffic?.bytes } else { 0 };

    ensure!(disk_stats.errors == 0 && disk_stats.writes > idle.writes, "the guest could not write: {disk_stats:?}");
    request(&format!("DISK /dev/vda {BLOCKS} 0"))?;
    request("DISKCHECK").context("after the migration")?;
    guest.destroy()?;
    let GuestDiskStats { p99_us, longest_ms, .. } = disk_stats;
    Ok(StorageMoveSample { total, synced, wire_bytes, idle_p99_us: idle.p99_us, p99_us, longest_ms })
}

/// The guest's disk statistics.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GuestDiskStats {
    pub(crate) writes: u64,
    pub(crate) errors: u64,
    longest_ms: u64,
    pub(crate) p99_us: u64,
}

impl GuestDiskStats {
    pub(crate) fn parse(line: &str) -> Result<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let number = |name: &str| {
            let at = words.iter().position(|word| *word == name).with_context(|| format!("no {name} in {line:?}"))?;
            words.get(at + 1).and_then(|word| word.parse().ok()).with_context(|| format!("no number in {line:?}"))
        };
        Ok(Self {
            writes: number("writes")?,
            errors: number("errors")?,
            longest_ms: number("longest_ms")?,
            p99_us: number("p99_us")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_stats_are_parsed_by_name() {
        let line = "OK writes 7 reads 2 flushes 1 errors 0 longest_ms 12 p99_us 345";
        let disk_stats = GuestDiskStats::parse(line).unwrap();
        assert_eq!((disk_stats.writes, disk_stats.errors, disk_stats.longest_ms, disk_stats.p99_us), (7, 0, 12, 345));
        assert!(GuestDiskStats::parse("OK writes 7").is_err());
    }
}
