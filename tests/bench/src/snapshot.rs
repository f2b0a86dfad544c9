//! `snapshot`: a snapshot of a fragmented volume under a guest that writes, beside one `FICLONE` of the same file, as by `cp --reflink`.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_bench::{Row, Spread};
use pollux_chaos::command::done;
use pollux_lab::DaemonState;

use crate::{
    stage::{Stage, WorkspaceHandle},
    vm::{self, DISK, MEMORY_MIB, NAME},
};

const METRICS: [&str; 3] = ["pause_ms", "longest_io_ms", "command_ms"];
/// A block of data, and a hole.
const STRIDE: u64 = 8192;

/// The size of the run.
#[derive(Debug, Clone, Args)]
pub(crate) struct Wish {
    /// Extents of the volume. Each takes 4 KiB in the directory for temporary files.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(2_048..=100_000_000))]
    extents: u64,
    /// Number of snapshots.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// Measures; the lab is left for its owner to take down.
pub(crate) fn run(workspace: &WorkspaceHandle, wish: &Wish) -> Result<Vec<Row>> {
    eprintln!("bench: bringing up three nodes, and writing {} extents", wish.extents);
    let (stage, size) = (Stage::set_up(workspace)?, wish.extents * STRIDE);
    let pool = xfs_pool(&stage, size + (1 << 30))?;
    stage.pollux(&["volume", "create", DISK, "--size", &format!("{}K", size >> 10), "--pool", "n2:xfs"])?;
    let replica = File::options().read(true).write(true).open(pool.join("volume-1-replica-1/data"))?;
    // Zeros, which the guest expects where it has not written.
    (0..wish.extents).try_for_each(|extent| replica.write_all_at(&[0; 4096], extent * STRIDE))?;
    replica.sync_all()?;
    let began = Instant::now();
    rustix::fs::ioctl_ficlone(File::create(pool.join("peer"))?, replica)?;
    let peer_ms = began.elapsed().as_secs_f64() * 1e3;

    vm::start(&stage, MEMORY_MIB)?;
    stage.booted()?;
    let all = (1..=wish.runs).map(|run| measure(&stage, run)).collect::<Result<Vec<_>>>()?;
    let median = |at: usize| Some(Spread::of(all.iter().map(|figures| figures[at]))?.median);
    Ok(METRICS
        .into_iter()
        .enumerate()
        .filter_map(|(at, metric)| Some(Row::of("fragmented", metric, median(at)?, peer_ms, "FICLONE")))
        .collect())
}

/// Mounts an XFS as a pool of n2, in its daemon's mount namespace, with which it goes. Returns its path from here.
fn xfs_pool(stage: &Stage, bytes: u64) -> Result<PathBuf> {
    let DaemonState::Running { pid } = stage.lab.status()?.nodes[1].daemon else { bail!("the daemon of n2 has ended") };
    let (image, at) = (stage.files.join("xfs.img"), stage.files.join("xfs"));
    fs::create_dir(&at)?;
    File::create(&image)?.set_len(bytes)?;
    done(Command::new("mkfs.xfs").arg("-q").arg(&image))?;
    done(
        Command::new("nsenter")
            .arg(format!("--mount=/proc/{pid}/ns/mnt"))
            .args(["mount", "-o", "loop"])
            .arg(&image)
            .arg(&at),
    )?;
    Stage::on(&stage.target, &[&stage.programs.pollux.to_string_lossy(), "pool", "add", "xfs", &at.to_string_lossy()])?;
    Ok(format!("/proc/{pid}/root{}", at.display()).into())
}

/// The figures of [`METRICS`].
fn measure(stage: &Stage, run: u32) -> Result<[f64; 3]> {
    let mut guest = stage.talk(Duration::from_secs(60))?;
    guest.ask("DISK /dev/vda 2048 200")?;
    let began = Instant::now();
    let taken: serde_json::Value =
        serde_json::from_str(&stage.pollux(&["snapshot", "create", NAME, &format!("s{run}")])?)?;
    let command_ms = began.elapsed().as_secs_f64() * 1e3;
    let (work, checked) = (guest.ask("DISK")?, guest.ask("DISKCHECK")?);
    ensure!(checked.starts_with("OK"), "the guest's disk is damaged: {checked}");
    let longest = work.split(' ').skip_while(|word| *word != "longest_ms").nth(1).with_context(|| work.clone())?;
    let figures = [taken["pause_ms"].as_f64().with_context(|| taken.to_string())?, longest.parse()?, command_ms];
    eprintln!("bench: {run} {figures:.0?}");
    Ok(figures)
}
