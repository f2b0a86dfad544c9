//! `backup`: compares backups and restores with restic, borg and QEMU's backup job, and measures their cost to the
//! guest.

mod boot;
mod guest_writes;
mod memory;
mod peers;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_bench::RandomData;

use crate::{
    comparison::{BenchMetric, CompetitorComparison, POLLUX, SystemSample, compare},
    migration_report::verdict,
    testbed::BenchTestbed,
    vm_with_volume::{self, DISK, MEMORY_MIB, NAME, pool_on},
};

const TIME: BenchMetric = BenchMetric { name: "seconds", digits: 2 };
const IOPS: BenchMetric = BenchMetric { name: "iops", digits: 0 };
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
const NO_BACKUP: &str = "no-backup";
/// Each increment, with the size of the writes that change 1 % of the disk, in KiB.
const INCREMENTS: [(&str, u64); 2] = [("increment", 1024), ("increment-64k", 64)];
/// The ratios aimed at (tests/bench/TARGETS.md): at most for times, and at least for the guest's writes.
const TARGETS: [(&str, &str, f64); 8] = [
    ("first", peers::RESTIC, 0.7),
    ("increment", peers::RESTIC, 0.1),
    ("increment", peers::BORG, 0.1),
    ("increment", peers::QEMU, 2.0),
    ("restore", peers::RESTIC, 1.0),
    ("boot", boot::PEER, 1.5),
    ("writes-between", NO_BACKUP, 0.98),
    ("writes-during", NO_BACKUP, 0.8),
];

/// The size of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct BackupBenchOptions {
    /// Runs per system.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// The size of the disk, which is full of random data, in MiB. The temporary directory needs five times that.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u64).range(256..=1 << 24))]
    size: u64,
    /// Only this case; may be given several times.
    #[arg(long = "case", default_values = ["speed", "boot", "memory"])]
    cases: Vec<BackupCase>,
    /// A raw image of the Debian guest, for the case `boot`.
    #[arg(long, env = "DEBIAN_IMAGE")]
    debian: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum BackupCase {
    Speed,
    Boot,
    Memory,
}

/// The values so far, each with its case.
#[derive(Default)]
struct Samples {
    taken: Vec<(&'static str, SystemSample)>,
}

impl Samples {
    fn add(&mut self, case: &'static str, system: &'static str, metric: BenchMetric, value: f64) {
        eprintln!("bench: {case}, {system}: {value:.2} {}", metric.name);
        self.taken.push((case, (system, vec![(metric, value)])));
    }

    fn time<T>(&mut self, case: &'static str, system: &'static str, work: impl FnOnce() -> Result<T>) -> Result<T> {
        // Earlier writes must not count.
        rustix::fs::sync();
        let started = Instant::now();
        let result = work()?;
        self.add(case, system, TIME, started.elapsed().as_secs_f64());
        Ok(result)
    }

    /// Compares Pollux with each peer of each case, sorted by case and peer.
    fn comparisons(&self) -> Vec<CompetitorComparison> {
        let mut pairs = BTreeSet::new();
        for (case, (system, _)) in &self.taken {
            if *system != POLLUX {
                pairs.insert((*case, *system));
            }
        }
        pairs.into_iter().flat_map(|(case, peer)| compare(case, &self.of_case(case), &[peer])).collect()
    }

    fn of_case(&self, wanted: &str) -> Vec<SystemSample> {
        self.taken.iter().filter(|(case, _)| *case == wanted).map(|(_, sample)| sample.clone()).collect()
    }
}

/// Runs the benchmark. The caller tears the lab down.
pub(crate) fn run(testbed: &BenchTestbed, options: &BackupBenchOptions) -> Result<Vec<CompetitorComparison>> {
    vm_with_volume::create_pools(testbed, [&testbed.source])?;
    let mut samples = Samples::default();
    // First, while the daemon has not freed memory that it could use again.
    if options.cases.contains(&BackupCase::Memory) {
        memory::measure(testbed, &mut samples)?;
    }
    if options.cases.contains(&BackupCase::Speed) {
        let image = testbed.files.join("image");
        for _ in 0..options.runs {
            create_image(&image, options.size)?;
            with_repository(testbed, || measure_pollux(testbed, &image, options.size, &mut samples))?;
            peers::measure(testbed, &image, options.size, &mut samples)?;
        }
    }
    if options.cases.contains(&BackupCase::Boot) {
        let image =
            options.debian.as_deref().context("the case `boot` needs --debian FILE; see deploy/guest-debian")?;
        // Each run has another VM of the same name, and a restore by name needs a repository with only one.
        for _ in 0..options.runs {
            with_repository(testbed, || boot::measure(testbed, image, 1, &mut samples))?;
        }
    }
    Ok(samples.comparisons())
}

fn create_image(path: &Path, mib: u64) -> Result<()> {
    let mut file = File::create(path)?;
    let mut random = RandomData::START;
    let mut chunk = vec![0; 1 << 20];
    for _ in 0..mib {
        random.fill(&mut chunk);
        file.write_all(&chunk)?;
    }
    Ok(())
}

/// Runs `work` with a new, empty backup repository, and removes the repository if `work` succeeds.
fn with_repository(testbed: &BenchTestbed, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let vault = testbed.files.join("vault");
    fs::create_dir(&vault)?;
    testbed.pollux(&["repo", "add", "vault", &vault.to_string_lossy(), "--allow-unsafe-storage"])?;
    work()?;
    testbed.pollux(&["repo", "remove", "vault", "--force"])?;
    Ok(fs::remove_dir_all(vault)?)
}

fn import(testbed: &BenchTestbed, volume: &str, image: &Path) -> Result<()> {
    let from = image.to_string_lossy();
    let pool = pool_on(testbed.source.name());
    testbed.pollux(&["volume", "import", volume, "--from", &from, "--format", "raw", "--pool", &pool]).map(drop)
}

fn measure_pollux(testbed: &BenchTestbed, image: &Path, mib: u64, samples: &mut Samples) -> Result<()> {
    import(testbed, DISK, image)?;
    vm_with_volume::start(testbed, MEMORY_MIB)?;
    testbed.wait_booted()?;
    samples.time("first", POLLUX, || testbed.pollux(&["backup", "create", NAME]))?;
    for (case, kib) in INCREMENTS {
        change_one_percent(testbed, mib, kib)?;
        samples.time(case, POLLUX, || testbed.pollux(&["backup", "create", NAME]))?;
    }
    guest_writes::measure(testbed, image, samples)?;

    vm_with_volume::destroy(testbed)?;
    samples.time("restore", POLLUX, || testbed.pollux(&["backup", "restore", NAME]))?;
    testbed.pollux(&["vm", "delete", NAME, "--volumes", "--now", "--yes"]).map(drop)
}

/// Has the guest overwrite every hundredth block of `kib` with random data.
fn change_one_percent(testbed: &BenchTestbed, disk_mib: u64, kib: u64) -> Result<()> {
    let write = format!("dd if=/dev/urandom of=/dev/vda bs={kib}k count=1 seek=$at iflag=fullblock oflag=direct");
    let command = format!("for at in $(seq 50 100 {}); do {write} || exit; done; sync", disk_mib * 1024 / kib - 1);
    let ran = testbed.connect(RESPONSE_TIMEOUT)?.run(&command)?;
    ensure!(ran.code == 0, "the guest cannot write: {}", ran.output);
    Ok(())
}

/// A line for each target.
pub(crate) fn verdicts(comparisons: &[CompetitorComparison]) -> Vec<String> {
    comparisons.iter().filter_map(|comparison| judge(comparison).or_else(|| memory::growth(comparison))).collect()
}

/// `None` if the comparison has no target.
fn judge(comparison: &CompetitorComparison) -> Option<String> {
    let (_, _, target) =
        TARGETS.into_iter().find(|(case, peer, _)| *case == comparison.case && *peer == comparison.peer_name)?;
    if comparison.metric == IOPS {
        Some(verdict(comparison, comparison.ratio() >= target, &format!("at least {target}")))
    } else {
        Some(verdict(comparison, comparison.ratio() <= target, &format!("at most {target}")))
    }
}
