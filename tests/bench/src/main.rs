//! `pollux-bench`: compares Pollux with established tools, interleaved on the same machine in the same run.
//!
//! Compare ratios within one run. Absolute times say more about the machine than about the programs.
//!
//! The benchmark runs on a thread, while the main thread waits for it or a signal and then cleans up. A separate
//! process cleans up if this one is killed ([`testbed::Sweeper`]).

mod cpu_load;
mod disk_server;
mod failover;
mod footprint;
mod lockstep;
mod machine;
mod migrate;
mod migration_case;
mod migration_stats;
mod migrator;
mod outage;
mod probe_process;
mod report;
mod restart;
mod restart_daemon;
mod resync;
mod screen;
mod snapshot;
mod steady;
mod storage;
mod testbed;
mod traffic_meter;
mod vm;

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use pollux_bench::{INTERRUPTED, unless_interrupted};
use tokio::{
    runtime::{Handle, Runtime},
    sync::oneshot,
};

use testbed::{Programs, Workspace, WorkspaceHandle};

/// Compares Pollux with its peers. Needs root: it runs in its own network namespaces.
#[derive(Parser)]
#[command(name = "pollux-bench", version)]
struct Cli {
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Subcommand)]
enum Bench {
    /// Migrates the same guest with Pollux, QEMU's pre-copy over TCP, and QEMU's multifd over TLS.
    Migrate(Migrate),
    /// Migrates the disk of a writing guest with Pollux and with QEMU's mirror job.
    StorageMove(StorageMove),
    /// Measures client requests to the same guest with and without lockstep.
    Lockstep(Lockstep),
    /// Migrates and protects the same guest with and without a screen.
    Screen(Screen),
    /// Takes snapshots of a fragmented volume under a guest that writes.
    Snapshot(Snapshot),
    /// Pauses, saves and resumes the same guest in QEMU alone, with Pollux's devices and with variants.
    Machine(Machine),
    /// Repeatedly kills the host of a lockstep VM, and breaks down the outage.
    Failover(Failover),
    /// Briefly takes a node from a large lockstep VM, and measures the time from its return until the VM is protected.
    Resync(Resync),
    /// Repeatedly kills the host of a VM with restart protection, and breaks down the time until it runs again.
    Restart(Restart),
    /// Repeatedly restarts the daemon of a VM's host, and measures the outage for its clients.
    RestartDaemon(RestartDaemon),
    /// Watches a lockstep VM on busy hosts without failures, and counts changes of its pair: there must be none.
    Steady(Steady),
}

/// Options common to all benchmarks.
#[derive(Args)]
struct CommonOptions {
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
struct StorageMove {
    #[command(flatten)]
    wish: storage::StorageOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Lockstep {
    #[command(flatten)]
    wish: lockstep::LockstepOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Snapshot {
    #[command(flatten)]
    wish: snapshot::SnapshotOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Screen {
    #[command(flatten)]
    wish: screen::ScreenOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Machine {
    #[command(flatten)]
    wish: machine::MachineOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Failover {
    #[command(flatten)]
    wish: failover::FailoverOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Resync {
    #[command(flatten)]
    wish: resync::ResyncOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Restart {
    #[command(flatten)]
    wish: restart::RestartOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct RestartDaemon {
    #[command(flatten)]
    wish: restart_daemon::DaemonRestartOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Steady {
    #[command(flatten)]
    wish: steady::SteadyOptions,
    #[command(flatten)]
    common: CommonOptions,
}

#[derive(Args)]
struct Migrate {
    #[command(flatten)]
    wish: migrate::MigrateOptions,
    #[command(flatten)]
    common: CommonOptions,
}

/// The results of a benchmark.
struct BenchOutput {
    rows: serde_json::Value,
    table: String,
    verdicts: Vec<String>,
}

fn main() -> ExitCode {
    match run(Cli::parse().bench) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("pollux-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(bench: Bench) -> Result<ExitCode> {
    match bench {
        Bench::Migrate(Migrate { wish, common }) => in_workspace(common, move |workspace, handle| {
            let comparisons = migrate::run(workspace, handle, &wish)?;
            let (rows, table) = (report::rows(&comparisons), report::table(&comparisons));
            Ok(BenchOutput { rows: json(&rows)?, table, verdicts: report::verdicts(&comparisons) })
        }),
        Bench::Machine(Machine { wish, common }) => in_workspace(common, move |workspace, handle| {
            let rows = machine::run(workspace, handle, &wish)?;
            Ok(BenchOutput { rows: json(&rows)?, table: machine::table(&rows), verdicts: Vec::new() })
        }),
        Bench::StorageMove(StorageMove { wish, common }) => in_workspace(common, move |workspace, handle| {
            let comparisons = storage::run(workspace, handle, &wish)?;
            let (rows, table) = (storage::rows(&comparisons), storage::table(&comparisons));
            Ok(BenchOutput { rows: json(&rows)?, table, verdicts: storage::verdicts(&comparisons) })
        }),
        Bench::Lockstep(Lockstep { wish, common }) => in_workspace(common, move |workspace, _| {
            let comparisons = lockstep::run(workspace, &wish)?;
            let (rows, table) = (lockstep::rows(&comparisons), lockstep::table(&comparisons));
            Ok(BenchOutput { rows: json(&rows)?, table, verdicts: lockstep::verdicts(&comparisons) })
        }),
        Bench::Screen(Screen { wish, common }) => in_workspace(common, move |workspace, _| {
            let rows = screen::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&rows)?, table: screen::table(&rows), verdicts: Vec::new() })
        }),
        Bench::Snapshot(Snapshot { wish, common }) => in_workspace(common, move |workspace, _| {
            let rows = snapshot::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&rows)?, table: machine::table(&rows), verdicts: Vec::new() })
        }),
        Bench::Failover(Failover { wish, common }) => in_workspace(common, move |workspace, _| {
            let stats = failover::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&stats)?, table: failover::table(&stats), verdicts: Vec::new() })
        }),
        Bench::Resync(Resync { wish, common }) => in_workspace(common, move |workspace, _| {
            let stats = resync::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&stats)?, table: resync::table(&stats), verdicts: Vec::new() })
        }),
        Bench::Restart(Restart { wish, common }) => in_workspace(common, move |workspace, _| {
            let stats = restart::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&stats)?, table: restart::table(&stats), verdicts: Vec::new() })
        }),
        Bench::RestartDaemon(RestartDaemon { wish, common }) => in_workspace(common, move |workspace, _| {
            let stats = restart_daemon::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&stats)?, table: restart_daemon::table(&stats), verdicts: Vec::new() })
        }),
        Bench::Steady(Steady { wish, common }) => in_workspace(common, move |workspace, _| {
            let result = steady::run(workspace, &wish)?;
            Ok(BenchOutput { rows: json(&result)?, table: steady::table(&result), verdicts: Vec::new() })
        }),
    }
}

fn json(rows: &impl serde::Serialize) -> Result<serde_json::Value> {
    serde_json::to_value(rows).context("cannot encode the rows as JSON")
}

/// Measures on a thread, cleans up and prints the results.
fn in_workspace(
    common: CommonOptions,
    measure: impl FnOnce(&WorkspaceHandle, &Handle) -> Result<BenchOutput> + Send + 'static,
) -> Result<ExitCode> {
    let CommonOptions { json, guest, pollux, probe, qemu } = common;
    let programs = Programs::find(pollux, probe, qemu, &guest)?;
    let runtime = Runtime::new().context("cannot start the runtime")?;
    let workspace = Workspace::create(programs)?;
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
