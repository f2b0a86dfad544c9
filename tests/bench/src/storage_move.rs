//! `storage-move`: migrates the disk of a running, writing guest to another node with each system.
//!
//! The guest keeps rewriting blocks and reports the write latency. Every migration has a freshly booted guest and a new
//! target. The systems are interleaved (A B A B), so that background noise affects all equally.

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
    stats::verdicts,
};
use crate::{
    comparison::{CompetitorComparison, POLLUX},
    real_work::{self, DebianVm, DiskContent, RealWorkOptions, run_in_guest},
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
    /// Only this case; may be given several times [default: all of them].
    #[arg(long = "case", value_enum)]
    cases: Vec<StorageMoveCase>,
    /// The size of the disk `random`, in MiB.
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
    /// Only this system; may be given several times.
    #[arg(long = "system", value_enum, default_values = ["pollux", "qemu-mirror"])]
    systems: Vec<BenchedDiskMoveSystem>,
    #[command(flatten)]
    work: RealWorkOptions,
}

/// A disk to migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum StorageMoveCase {
    /// A clone of the Debian image, with mixed files.
    FileServer,
    /// A clone of the Debian image, with a PostgreSQL table of text.
    Database,
    /// A clone of the Debian image that has only been booted.
    YoungClone,
    /// A large disk of the small guest, a quarter full of random data, in extents separated by holes.
    Random,
}

impl StorageMoveCase {
    fn name(self) -> &'static str {
        match self {
            Self::FileServer => "file-server",
            Self::Database => "database",
            Self::YoungClone => "young-clone",
            Self::Random => "random",
        }
    }

    /// The data on the Debian guest's disk. `None`: it is the small guest.
    fn content(self) -> Option<DiskContent> {
        match self {
            Self::FileServer => Some(DiskContent::Files),
            Self::Database => Some(DiskContent::Database),
            Self::YoungClone => Some(DiskContent::Nothing),
            Self::Random => None,
        }
    }
}

/// A guest with the disk of a case.
#[derive(Debug, Clone, Copy)]
enum StorageGuest<'a> {
    /// The small guest, on a copy of this image.
    Small(&'a Path),
    Debian(&'a DebianVm<'a>),
}

impl StorageGuest<'_> {
    /// Prepares the device whose first blocks the guest may overwrite, and returns its path.
    fn writable_device(self, testbed: &BenchTestbed) -> Result<&'static str> {
        match self {
            Self::Small(_) => Ok("/dev/vda"),
            Self::Debian(_) => {
                // The guest expects zeros, and an earlier run may have left its blocks.
                run_in_guest(testbed, "rm -f /var/tmp/blocks && ln -s /var/tmp/blocks /dev/blocks")?;
                run_in_guest(testbed, &format!("fallocate -l {} /var/tmp/blocks", (BLOCKS << 12) + MIB))?;
                Ok("/dev/blocks")
            }
        }
    }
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
    /// No migration: a guest in plain QEMU, while a program writes as much to another file.
    Neighbour,
}

impl BenchedDiskMoveSystem {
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
    crate::vm_with_volume::create_pools(testbed, [&testbed.source, &testbed.target])?;
    let mut comparisons = Vec::new();
    for &case in options.work.cases(&options.cases, &StorageMoveCase::Random) {
        if let Some(content) = case.content() {
            options.cables.or_limited_to(real_work::LINK_MBIT).apply(&testbed.lab, &testbed.nodes())?;
            let debian = DebianVm::create(testbed, &options.work, content, &[&testbed.source])?;
            comparisons.extend(run_case(testbed, options, case, StorageGuest::Debian(&debian))?);
            debian.delete()?;
        } else {
            options.cables.apply(&testbed.lab, &testbed.nodes())?;
            let image = testbed.files.join("image");
            image::create(&image, options.size * MIB).context("cannot create the image")?;
            comparisons.extend(run_case(testbed, options, case, StorageGuest::Small(&image))?);
        }
    }
    Ok(comparisons)
}

fn run_case(
    testbed: &BenchTestbed,
    options: &StorageMoveBenchOptions,
    case: StorageMoveCase,
    guest: StorageGuest<'_>,
) -> Result<Vec<CompetitorComparison>> {
    let mut samples = Vec::new();
    for run in 1..=options.runs {
        for system in &options.systems {
            let what = format!("{:11} {run}/{} {:20}", case.name(), options.runs, system.name());
            let migrator = start_guest(testbed, *system, guest, options)?;
            let sample = measure(testbed, guest, migrator, options.rate).with_context(|| format!("{what} failed"))?;
            eprintln!("bench: {what} {sample}");
            samples.push((system.name(), sample.values()));
        }
    }
    Ok(stats::compare(case, &samples))
}

/// Starts a guest under `system`. It may not have booted yet.
fn start_guest<'a>(
    testbed: &'a BenchTestbed,
    system: BenchedDiskMoveSystem,
    guest: StorageGuest<'a>,
    options: &StorageMoveBenchOptions,
) -> Result<Box<dyn BenchDiskMigrator + 'a>> {
    let plain_qemu = |copy_mode| QemuStorageBenchVm::start(testbed, guest, copy_mode, false);
    Ok(match system {
        BenchedDiskMoveSystem::Pollux => {
            Box::new(pollux_volume_move::PolluxStorageBenchVm::start(testbed, guest, options.bandwidth_mb)?)
        }
        BenchedDiskMoveSystem::QemuMirror => Box::new(plain_qemu("background")?),
        BenchedDiskMoveSystem::QemuMirrorTls => {
            Box::new(QemuStorageBenchVm::start(testbed, guest, "background", true)?)
        }
        BenchedDiskMoveSystem::QemuMirrorBlocking => Box::new(plain_qemu("write-blocking")?),
        BenchedDiskMoveSystem::Neighbour => Box::new(NoisyNeighbour {
            guest: Box::new(plain_qemu("background")?),
            file: testbed.files.join("neighbour"),
            // As much as the disk `random` has data.
            bytes: options.size * MIB / 4,
            mb_per_s: options.bandwidth_mb.unwrap_or(host_write_baseline::MB_PER_S),
        }),
    })
}

/// Boots one guest, migrates and checks its disk, and destroys it.
fn measure(
    testbed: &BenchTestbed,
    guest: StorageGuest<'_>,
    mut migrator: Box<dyn BenchDiskMigrator + '_>,
    rate: u64,
) -> Result<StorageMoveSample> {
    let request = |request: &str| testbed.request_ok(request, RESPONSE_TIMEOUT);
    testbed.wait_booted()?;
    let device = guest.writable_device(testbed)?;
    request(&format!("DISK {device} {BLOCKS} {rate}"))?;
    thread::sleep(WARM_UP);
    let idle = GuestDiskStats::parse(&request("DISK")?)?;
    ensure!(idle.writes > 0, "the guest writes nothing: {idle:?}");
    // Resets the latency statistics.
    request(&format!("DISK {device} {BLOCKS} {rate}"))?;

    let meter = MigrationTrafficMeter::start(&testbed.source);
    let started = Instant::now();
    let synced = migrator.migrate_disk()?;
    let total = started.elapsed();
    let disk_stats = GuestDiskStats::parse(&request("DISK")?)?;
    let traffic = meter.finish();
    // The meter watches only the first link.
    let wire_bytes = if migrator.uses_network() && testbed.links == 1 { traffic?.bytes } else { 0 };

    ensure!(disk_stats.errors == 0 && disk_stats.writes > idle.writes, "the guest could not write: {disk_stats:?}");
    request(&format!("DISK {device} {BLOCKS} 0"))?;
    request("DISKCHECK").context("after the migration")?;
    if let StorageGuest::Debian(debian) = guest {
        // The guest has not read its data since it booted, so that comes from the new disk.
        debian.verify_data().context("after the migration")?;
    }
    migrator.destroy()?;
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
