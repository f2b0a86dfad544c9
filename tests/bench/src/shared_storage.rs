//! `shared`: compares a pool on Ceph or NFS with QEMU's own drivers, with mirrored local pools, and with no disk at all.

use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use pollux_lab::{CEPH_POOL, LabStorage, LabStorageKind};

use crate::{
    compared_migrators::{
        qemu_command_line::{BenchQemuConfig, BenchQemuDisk, QemuMigrationRole},
        qemu_process::{StandaloneQemuProcess, create_tap},
    },
    comparison::{BenchMetric, CompetitorComparison, POLLUX, SystemSample, compare},
    cpu_time,
    failover::{self, FailoverBenchOptions},
    ha_restart,
    lockstep::LockstepBenchVm,
    migration_report,
    outage_phases::PhaseTimes,
    testbed::BenchTestbed,
    vm_with_volume::{self, DISK, MEMORY_MIB, NAME},
};

const POOL: &str = "shared";
const QEMU_DRIVER: &str = "qemu-driver";
const LOCAL_POOLS: &str = "local-pools";
const NO_DISK: &str = "no-disk";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// The guest writes, flushes and reads so many blocks, so many times a second.
const DISK_WORKLOAD: &str = "DISK /dev/vda 512 50";

const IOPS: BenchMetric = BenchMetric { name: "iops", digits: 0 };
/// CPU time of the whole machine, including the guest's vCPU and the servers.
const CPU: BenchMetric = BenchMetric { name: "cpu_us_per_request", digits: 0 };
const SILENT: BenchMetric = BenchMetric { name: "silent_ms", digits: 0 };
const STARTED: BenchMetric = BenchMetric { name: "started_ms", digits: 0 };
const TOTAL: BenchMetric = BenchMetric { name: "total_ms", digits: 0 };
const PAUSE: BenchMetric = BenchMetric { name: "pause_ms", digits: 0 };
/// The targets (tests/bench/TARGETS.md).
const IOPS_RATIO_MIN: f64 = 0.8;
const EXTRA_OUTAGE_MS_MAX: f64 = 500.0;
const MIGRATION_RATIO_MAX: f64 = 1.2;
/// Each case of I/O, with the kind, size and depth of its requests.
const IO_CASES: [(&str, &str); 6] = [
    ("write-4k-qd1", "write 4096 1"),
    ("write-4k-qd16", "write 4096 16"),
    ("write-1m", "write 1048576 1"),
    ("read-4k-qd1", "read 4096 1"),
    ("read-4k-qd16", "read 4096 16"),
    ("read-1m", "read 1048576 1"),
];

/// The storage, and the length of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct SharedBenchOptions {
    #[arg(value_enum)]
    storage: StorageChoice,
    /// Only this case; repeatable.
    #[arg(long = "case", value_enum)]
    cases: Vec<Case>,
    /// Boots, kills or migrations per system.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Duration of each case of I/O.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=60))]
    seconds: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum StorageChoice {
    Ceph,
    Nfs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    Io,
    Migrate,
    Failover,
    Restart,
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &SharedBenchOptions) -> Result<Vec<CompetitorComparison>> {
    let kind = match options.storage {
        StorageChoice::Ceph => LabStorageKind::Ceph { osds: 1 },
        StorageChoice::Nfs => LabStorageKind::Nfs,
    };
    let mut storage = LabStorage::start(&testbed.lab, kind)?;
    let driver = create_peer_disk(&mut storage)?;
    testbed.pollux(&storage.add_command(POOL).iter().map(String::as_str).collect::<Vec<_>>())?;

    let runs = options.runs;
    let mut comparisons = Vec::new();
    for case in Case::value_variants().iter().filter(|case| options.cases.is_empty() || options.cases.contains(case)) {
        eprintln!("bench: {case:?}");
        comparisons.extend(match case {
            Case::Io => compare_io(testbed, &driver, options)?,
            Case::Migrate => compare_migrations(testbed, runs)?,
            Case::Failover => compare_outages(testbed, SILENT, |vm| {
                testbed.request_ok(DISK_WORKLOAD, RESPONSE_TIMEOUT)?;
                failover::measure(testbed, vm, &FailoverBenchOptions { kills: runs, planned: false })
            })?,
            Case::Restart => {
                compare_outages(testbed, STARTED, |_| Ok([("restart", ha_restart::measure(testbed, runs)?)].into()))?
            }
        });
    }
    Ok(comparisons)
}

/// Creates the disk for QEMU's own driver, and returns that driver's options.
fn create_peer_disk(storage: &mut LabStorage) -> Result<String> {
    match storage {
        LabStorage::Ceph(ceph) => {
            // With the same features as those of Pollux.
            ceph.run(&format!("rbd create --size 64M --image-feature layering,exclusive-lock {CEPH_POOL}/peer"))?;
            Ok(format!("driver=rbd,pool={CEPH_POOL},image=peer,conf={}", ceph.conf().display()))
        }
        LabStorage::Nfs(nfs) => {
            fs::File::create(nfs.export().join("peer.raw"))?.set_len(64 << 20)?;
            nfs.enable_version_3()?;
            let url = nfs.url();
            let (host, path) = url.trim_start_matches("nfs://").split_once('/').context("the URL has no path")?;
            Ok(format!("driver=nfs,server.type=inet,server.host={host},path=/{path}/peer.raw"))
        }
    }
}

fn compare_io(testbed: &BenchTestbed, driver: &str, options: &SharedBenchOptions) -> Result<Vec<CompetitorComparison>> {
    create_tap(&testbed.source)?;
    let peer = BenchQemuConfig {
        disk: Some(BenchQemuDisk::Shared(driver)),
        private_memory: true,
        io_thread: true,
        ..BenchQemuConfig::plain(MEMORY_MIB, QemuMigrationRole::Source)
    };
    let mut by_case: [Vec<SystemSample>; IO_CASES.len()] = Default::default();
    let mut measure = |system| {
        let request = |request: &str| testbed.request_ok(request, RESPONSE_TIMEOUT);
        // Allocates the disk's blocks, and lets QEMU translate the guest's code.
        request("DISKBENCH /dev/vda write 1048576 1 3000")?;
        for (samples, (_, requests)) in by_case.iter_mut().zip(IO_CASES) {
            let line = format!("DISKBENCH /dev/vda {requests} {}", options.seconds * 1000);
            let (reply, cpu_s) = cpu_time::measure(|| request(&line))?;
            let count: f64 = reply.trim_start_matches("OK ").parse()?;
            samples.push((system, vec![(IOPS, count / f64::from(options.seconds)), (CPU, cpu_s * 1e6 / count)]));
        }
        anyhow::Ok(())
    };

    for _ in 0..options.runs {
        let vm = LockstepBenchVm::in_pools(testbed, MEMORY_MIB, &[POOL.to_owned()])?;
        measure(POLLUX)?;
        vm.destroy()?;

        let _qemu = StandaloneQemuProcess::start(testbed, &peer, Vec::new())?;
        testbed.wait_booted()?;
        measure(QEMU_DRIVER)?;
    }
    let cases = IO_CASES.into_iter().zip(by_case);
    Ok(cases.flat_map(|((case, _), samples)| compare(case, &samples, &[QEMU_DRIVER])).collect())
}

/// Migrates a VM with a disk of 1 TiB back and forth, and the same without a disk.
fn compare_migrations(testbed: &BenchTestbed, runs: u32) -> Result<Vec<CompetitorComparison>> {
    testbed.pollux(&["volume", "create", DISK, "--size", "1T", "--pool", POOL])?;
    let mut samples = Vec::new();
    for (system, disks) in [(POLLUX, &["--volume", DISK][..]), (NO_DISK, &[])] {
        vm_with_volume::create_vm(testbed, MEMORY_MIB, disks)?;
        testbed.wait_booted()?;
        if system == POLLUX {
            testbed.request_ok(DISK_WORKLOAD, RESPONSE_TIMEOUT)?;
        }
        for (_, to) in (0..runs).zip([&testbed.target, &testbed.source].into_iter().cycle()) {
            let began = Instant::now();
            let result = testbed.pollux(&["vm", "migrate", NAME, "--to", to.name()])?;
            let total_ms = began.elapsed().as_secs_f64() * 1e3;
            let pause_ms = result["report"]["pause_ms"].as_f64().with_context(|| format!("it ended as {result}"))?;
            samples.push((system, vec![(TOTAL, total_ms), (PAUSE, pause_ms)]));
            testbed.wait_booted()?;
        }
        vm_with_volume::delete_vm(testbed)?;
    }
    testbed.pollux(&["volume", "delete", DISK, "--yes", "--now"])?;
    Ok(compare("migrate", &samples, &[NO_DISK]))
}

/// Has hosts die under a VM on the shared pool, and under the same on mirrored local pools. `measure` returns the
/// times by case, since a failover takes longer if the leader has died too.
fn compare_outages(
    testbed: &BenchTestbed,
    metric: BenchMetric,
    measure: impl Fn(&LockstepBenchVm<'_>) -> Result<BTreeMap<&'static str, Vec<PhaseTimes>>>,
) -> Result<Vec<CompetitorComparison>> {
    let mut by_case: BTreeMap<&str, Vec<SystemSample>> = BTreeMap::new();
    for system in [POLLUX, LOCAL_POOLS] {
        let vm = if system == POLLUX {
            LockstepBenchVm::in_pools(testbed, MEMORY_MIB, &[POOL.to_owned()])?
        } else {
            LockstepBenchVm::start(testbed)?
        };
        for (case, outages) in measure(&vm)? {
            let times = outages.into_iter().flatten().filter(|(name, _)| *name == metric.name);
            by_case.entry(case).or_default().extend(times.map(|(_, ms)| (system, vec![(metric, ms)])));
        }
        vm.destroy()?;
    }
    Ok(by_case.iter().flat_map(|(case, samples)| compare(case, samples, &[LOCAL_POOLS])).collect())
}

/// A line for each target.
pub(crate) fn verdicts(comparisons: &[CompetitorComparison]) -> Vec<String> {
    let judge = |comparison: &CompetitorComparison| {
        let extra_ms = comparison.pollux.median - comparison.peer.median;
        let (is_met, target) = match comparison.metric {
            IOPS => (comparison.ratio() >= IOPS_RATIO_MIN, format!("at least {IOPS_RATIO_MIN}")),
            TOTAL => (comparison.ratio() <= MIGRATION_RATIO_MAX, format!("at most {MIGRATION_RATIO_MAX}")),
            SILENT | STARTED => (extra_ms <= EXTRA_OUTAGE_MS_MAX, format!("at most {EXTRA_OUTAGE_MS_MAX} ms more")),
            _ => return None,
        };
        Some(migration_report::verdict(comparison, is_met, &target))
    };
    comparisons.iter().filter_map(judge).collect()
}
