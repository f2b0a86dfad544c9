//! `pollux-bench`: compares Pollux with established tools, interleaved on the same machine in the same run.
//!
//! Compare ratios within one run. Absolute times say more about the machine than about the programs.
//!
//! The benchmark runs on a thread, while the main thread waits for it or a signal and then cleans up. A separate
//! process cleans up if this one is killed ([`testbed::BenchCleanupProcess`]).

mod cpu_load;
mod daemon_footprint;
mod disk_server;
mod failover;
mod ha_restart;
mod lockstep;
mod lockstep_resync;
mod migrate;
mod migration_case;
mod migration_report;
mod migration_stats;
mod migrator;
mod outage_phases;
mod probe_process;
mod qemu_checkpoint_cost;
mod restart_daemon;
mod screen_overhead;
mod snapshot;
mod spurious_failover;
mod storage;
mod testbed;
mod traffic_meter;
mod vm_with_volume;

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use pollux_bench::{INTERRUPTED, unless_interrupted};
use tokio::{
    runtime::{Handle, Runtime},
    sync::oneshot,
};

use testbed::{BenchProgramPaths, BenchWorkspace, BenchWorkspaceHandle};

/// Compares Pollux with its peers. Needs root: it runs in its own network namespaces.
#[derive(Parser)]
#[command(name = "pollux-bench", version)]
struct BenchCli {
    #[command(subcommand)]
    bench: BenchSubcommand,
}

#[derive(Subcommand)]
enum BenchSubcommand {
    /// Migrates the same guest with Pollux, QEMU's pre-copy over TCP, and QEMU's multifd over TLS.
    Migrate(MigrationBenchArgs),
    /// Migrates the disk of a writing guest with Pollux and with QEMU's mirror job.
    StorageMove(StorageMoveBenchArgs),
    /// Measures client requests to the same guest with and without lockstep.
    Lockstep(LockstepBenchArgs),
    /// Migrates and protects the same guest with and without a screen.
    Screen(ScreenBenchArgs),
    /// Takes snapshots of a fragmented volume under a guest that writes.
    Snapshot(SnapshotBenchArgs),
    /// Pauses, saves and resumes the same guest in QEMU alone, with Pollux's devices and with variants.
    Machine(CheckpointBenchArgs),
    /// Repeatedly kills the host of a lockstep VM, and breaks down the outage.
    Failover(FailoverBenchArgs),
    /// Briefly takes a node from a large lockstep VM, and measures the time from its return until the VM is protected.
    Resync(ResyncBenchArgs),
    /// Repeatedly kills the host of a VM with restart protection, and breaks down the time until it runs again.
    Restart(HaRestartBenchArgs),
    /// Repeatedly restarts the daemon of a VM's host, and measures the outage for its clients.
    RestartDaemon(DaemonRestartBenchArgs),
    /// Watches a lockstep VM on busy hosts without failures, and counts changes of its pair: there must be none.
    Steady(SteadyStateBenchArgs),
}

/// Options common to all benchmarks.
#[derive(Args)]
struct CommonBenchOptions {
    /// Print a JSON array of rows instead of the table; the verdicts go to standard error.
    #[arg(long)]
    json: bool,
    /// The directory of the test guest: vmlinuz and initrd.img.
    #[arg(long, env = "GUEST", default_value = "deploy/guest/out")]
    guest: PathBuf,
    /// The `pollux` binary to measure [default: next to this program].
    #[arg(long, env = "POLLUX")]
    pollux: Option<PathBuf>,
    /// The `pollux-probe` binary [default: next to this program].
    #[arg(long, env = "PROBE")]
    probe: Option<PathBuf>,
    /// The QEMU binary for all systems.
    #[arg(long, env = "POLLUX_QEMU", default_value = "/usr/bin/qemu-system-x86_64")]
    qemu: PathBuf,
}

#[derive(Args)]
struct StorageMoveBenchArgs {
    #[command(flatten)]
    wish: storage::StorageMoveBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct LockstepBenchArgs {
    #[command(flatten)]
    wish: lockstep::LockstepBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct SnapshotBenchArgs {
    #[command(flatten)]
    wish: snapshot::SnapshotBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct ScreenBenchArgs {
    #[command(flatten)]
    wish: screen_overhead::ScreenBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct CheckpointBenchArgs {
    #[command(flatten)]
    wish: qemu_checkpoint_cost::CheckpointBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct FailoverBenchArgs {
    #[command(flatten)]
    wish: failover::FailoverBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct ResyncBenchArgs {
    #[command(flatten)]
    wish: lockstep_resync::LockstepResyncBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct HaRestartBenchArgs {
    #[command(flatten)]
    wish: ha_restart::HaRestartBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct DaemonRestartBenchArgs {
    #[command(flatten)]
    wish: restart_daemon::DaemonRestartBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct SteadyStateBenchArgs {
    #[command(flatten)]
    wish: spurious_failover::SteadyStateBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Args)]
struct MigrationBenchArgs {
    #[command(flatten)]
    wish: migrate::MigrationBenchOptions,
    #[command(flatten)]
    common: CommonBenchOptions,
}

/// The results of a benchmark.
struct BenchOutput {
    rows: serde_json::Value,
    table: String,
    verdicts: Vec<String>,
}

fn main() -> ExitCode {
    match run(BenchCli::parse().bench) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("pollux-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(bench: BenchSubcommand) -> Result<ExitCode> {
    match bench {
        BenchSubcommand::Migrate(MigrationBenchArgs { wish, common }) => {
            in_workspace(common, move |workspace, handle| {
                let comparisons = migrate::run(workspace, handle, &wish)?;
                let (rows, table) = (migration_report::rows(&comparisons), migration_report::table(&comparisons));
                Ok(BenchOutput { rows: json(&rows)?, table, verdicts: migration_report::verdicts(&comparisons) })
            })
        }
        BenchSubcommand::Machine(CheckpointBenchArgs { wish, common }) => {
            in_workspace(common, move |workspace, handle| {
                let rows = qemu_checkpoint_cost::run(workspace, handle, &wish)?;
                Ok(BenchOutput { rows: json(&rows)?, table: qemu_checkpoint_cost::table(&rows), verdicts: Vec::new() })
            })
        }
        BenchSubcommand::StorageMove(StorageMoveBenchArgs { wish, common }) => {
            in_workspace(common, move |workspace, handle| {
                let comparisons = storage::run(workspace, handle, &wish)?;
                let (rows, table) = (storage::rows(&comparisons), storage::table(&comparisons));
                Ok(BenchOutput { rows: json(&rows)?, table, verdicts: storage::verdicts(&comparisons) })
            })
        }
        BenchSubcommand::Lockstep(LockstepBenchArgs { wish, common }) => in_workspace(common, move |workspace, _| {
            let comparisons = lockstep::run(workspace, &wish)?;
            let (rows, table) = (lockstep::rows(&comparisons), lockstep::table(&comparisons));
            Ok(BenchOutput { rows: json(&rows)?, table, verdicts: lockstep::verdicts(&comparisons) })
        }),
        BenchSubcommand::Screen(ScreenBenchArgs { wish, common }) => in_workspace(common, move |workspace, _| {
            let rows = screen_overhead::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&rows)?, table: screen_overhead::table(&rows), verdicts: Vec::new() })
        }),
        BenchSubcommand::Snapshot(SnapshotBenchArgs { wish, common }) => in_workspace(common, move |workspace, _| {
            let rows = snapshot::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&rows)?, table: qemu_checkpoint_cost::table(&rows), verdicts: Vec::new() })
        }),
        BenchSubcommand::Failover(FailoverBenchArgs { wish, common }) => in_workspace(common, move |workspace, _| {
            let stats = failover::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&stats)?, table: failover::table(&stats), verdicts: Vec::new() })
        }),
        BenchSubcommand::Resync(ResyncBenchArgs { wish, common }) => in_workspace(common, move |workspace, _| {
            let stats = lockstep_resync::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&stats)?, table: lockstep_resync::table(&stats), verdicts: Vec::new() })
        }),
        BenchSubcommand::Restart(HaRestartBenchArgs { wish, common }) => in_workspace(common, move |workspace, _| {
            let stats = ha_restart::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&stats)?, table: ha_restart::table(&stats), verdicts: Vec::new() })
        }),
        BenchSubcommand::RestartDaemon(DaemonRestartBenchArgs { wish, common }) => {
            in_workspace(common, move |workspace, _| {
                let stats = restart_daemon::run(workspace, &wish)?;
                Ok(BenchOutput { rows: json(&stats)?, table: restart_daemon::table(&stats), verdicts: Vec::new() })
            })
        }
        BenchSubcommand::Steady(SteadyStateBenchArgs { wish, common }) => in_workspace(common, move |workspace, _| {
            let result = spurious_failover::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&result)?, table: spurious_failover::table(&result), verdicts: Vec::new() })
        }),
    }
}

fn json(rows: &impl serde::Serialize) -> Result<serde_json::Value> {
    serde_json::to_value(rows).context("cannot encode the rows as JSON")
}

/// Measures on a thread, cleans up and prints the results.
fn in_workspace(
    common: CommonBenchOptions,
    measure: impl FnOnce(&BenchWorkspaceHandle, &Handle) -> Result<BenchOutput> + Send + 'static,
) -> Result<ExitCode> {
    let CommonBenchOptions { json, guest, pollux, probe, qemu } = common;
    let programs = BenchProgramPaths::find(pollux, probe, qemu, &guest)?;
    let runtime = Runtime::new().context("cannot start the runtime")?;
    let workspace = BenchWorkspace::create(programs)?;
    let (ended, end) = oneshot::channel();
    let worker = {
        let (workspace, handle) = (workspace.handle(), runtime.handle().clone());
        std::thread::spawn(move || {
            // A receiver that is gone has been interrupted, and takes everything down.
            let _ = ended.send(measure(&workspace, &handle));
        })
    };
    let outcome = runtime.block_on(unless_interrupted(end));
    let Some(outcome) = outcome else {
        eprintln!("bench: interrupted; cleaning up");
        workspace.clear()?;
        // The benchmark's thread still waits for things that are gone.
        std::process::exit(INTERRUPTED.into());
    };
    // The thread already printed any panic.
    let panicked = worker.join().is_err();
    let cleared = workspace.clear();
    let outcome = outcome.ok().filter(|_| !panicked).context("the benchmark panicked")?;
    let BenchOutput { rows, table, verdicts } = outcome?;
    cleared?;

    if json {
        emit(&serde_json::to_string(&rows)?)?;
        verdicts.iter().for_each(|verdict| eprintln!("{verdict}"));
    } else {
        emit(&table)?;
        emit("")?;
        verdicts.iter().try_for_each(|verdict| emit(verdict))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn emit(text: &str) -> Result<()> {
    writeln!(std::io::stdout(), "{text}").context("cannot write to standard output")
}
