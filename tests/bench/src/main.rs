//! `pollux-bench`: Pollux beside what people use today, measured in turn on the same machine in the same run.
//!
//! Ratios within one run are compared. Times alone say more about the machine than about any of the programs.
//!
//! The benchmark itself runs on one thread; this one waits for its end or for a signal, and takes down what there is in
//! either case. A process of its own does so should this one be killed ([`stage::Sweeper`]).

mod busy;
mod case;
mod failover;
mod figures;
mod footprint;
mod lockstep;
mod machine;
mod migrate;
mod mover;
mod outage;
mod outside;
mod report;
mod restart;
mod restart_daemon;
mod resync;
mod screen;
mod server;
mod snapshot;
mod stage;
mod steady;
mod storage;
mod vm;
mod wire;

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use pollux_bench::{INTERRUPTED, unless_interrupted};
use tokio::{
    runtime::{Handle, Runtime},
    sync::oneshot,
};

use stage::{Programs, Workspace, WorkspaceHandle};

/// Measures Pollux beside its peers. Needs root: everything happens in network namespaces of its own.
#[derive(Parser)]
#[command(name = "pollux-bench", version)]
struct Cli {
    #[command(subcommand)]
    bench: Bench,
}

#[derive(Subcommand)]
enum Bench {
    /// Moves the same guest with Pollux, with QEMU's own pre-copy over TCP, and with QEMU's multifd over TLS, in turn.
    Migrate(Migrate),
    /// Moves the disk of a guest that writes to it with Pollux, and with QEMU's own mirror job, in turn.
    StorageMove(StorageMove),
    /// Has clients talk to the same guest in lockstep and without protection, in turn.
    Lockstep(Lockstep),
    /// Moves and protects the same guest with a screen and without, in turn.
    Screen(Screen),
    /// Takes snapshots of a fragmented volume under a guest that writes.
    Snapshot(Snapshot),
    /// Stops, saves and continues the same guest in QEMU alone, with the devices that Pollux gives it and with others, in turn.
    Machine(Machine),
    /// Kills the host under a VM in lockstep again and again, and tells what takes the time until it is heard of again.
    Failover(Failover),
    /// Takes a node from a large VM in lockstep for a moment, and tells how soon after its return the VM is protected.
    Resync(Resync),
    /// Kills the host under a VM that is to be started elsewhere again and again, and tells what takes the time until it is.
    Restart(Restart),
    /// Restarts the daemon under a VM again and again, and tells how long its clients were without an answer.
    RestartDaemon(RestartDaemon),
    /// Watches a VM in lockstep on busy hosts of which none dies, and counts the changes of its pair: there must be none.
    Steady(Steady),
}

/// Options of every one of them.
#[derive(Args)]
struct Common {
    /// An array of rows on standard output instead of the table; the verdicts go to standard error.
    #[arg(long)]
    json: bool,
    /// The directory of the test guest: vmlinuz and initrd.img.
    #[arg(long, env = "GUEST", default_value = "deploy/guest/out")]
    guest: PathBuf,
    /// The program to measure [default: beside this one].
    #[arg(long, env = "POLLUX")]
    pollux: Option<PathBuf>,
    /// The client outside [default: beside this one].
    #[arg(long, env = "PROBE")]
    probe: Option<PathBuf>,
    /// The QEMU that all of them run.
    #[arg(long, env = "POLLUX_QEMU", default_value = "/usr/bin/qemu-system-x86_64")]
    qemu: PathBuf,
}

#[derive(Args)]
struct StorageMove {
    #[command(flatten)]
    wish: storage::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Lockstep {
    #[command(flatten)]
    wish: lockstep::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Snapshot {
    #[command(flatten)]
    wish: snapshot::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Screen {
    #[command(flatten)]
    wish: screen::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Machine {
    #[command(flatten)]
    wish: machine::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Failover {
    #[command(flatten)]
    wish: failover::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Resync {
    #[command(flatten)]
    wish: resync::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Restart {
    #[command(flatten)]
    wish: restart::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct RestartDaemon {
    #[command(flatten)]
    wish: restart_daemon::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Steady {
    #[command(flatten)]
    wish: steady::Wish,
    #[command(flatten)]
    common: Common,
}

#[derive(Args)]
struct Migrate {
    #[command(flatten)]
    wish: migrate::Wish,
    #[command(flatten)]
    common: Common,
}

/// The results of a benchmark.
struct Told {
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
            Ok(Told { rows: json(&rows)?, table, verdicts: report::verdicts(&comparisons) })
        }),
        Bench::Machine(Machine { wish, common }) => in_workspace(common, move |workspace, handle| {
            let rows = machine::run(workspace, handle, &wish)?;
            Ok(Told { rows: json(&rows)?, table: machine::table(&rows), verdicts: Vec::new() })
        }),
        Bench::StorageMove(StorageMove { wish, common }) => in_workspace(common, move |workspace, handle| {
            let comparisons = storage::run(workspace, handle, &wish)?;
            let (rows, table) = (storage::rows(&comparisons), storage::table(&comparisons));
            Ok(Told { rows: json(&rows)?, table, verdicts: storage::verdicts(&comparisons) })
        }),
        Bench::Lockstep(Lockstep { wish, common }) => in_workspace(common, move |workspace, _| {
            let comparisons = lockstep::run(workspace, &wish)?;
            let (rows, table) = (lockstep::rows(&comparisons), lockstep::table(&comparisons));
            Ok(Told { rows: json(&rows)?, table, verdicts: lockstep::verdicts(&comparisons) })
        }),
        Bench::Screen(Screen { wish, common }) => in_workspace(common, move |workspace, _| {
            let rows = screen::run(workspace, &wish)?;
            Ok(Told { rows: json(&rows)?, table: screen::table(&rows), verdicts: Vec::new() })
        }),
        Bench::Snapshot(Snapshot { wish, common }) => in_workspace(common, move |workspace, _| {
            let rows = snapshot::run(workspace, &wish)?;
            Ok(Told { rows: json(&rows)?, table: machine::table(&rows), verdicts: Vec::new() })
        }),
        Bench::Failover(Failover { wish, common }) => in_workspace(common, move |workspace, _| {
            let figures = failover::run(workspace, &wish)?;
            Ok(Told { rows: json(&figures)?, table: failover::table(&figures), verdicts: Vec::new() })
        }),
        Bench::Resync(Resync { wish, common }) => in_workspace(common, move |workspace, _| {
            let figures = resync::run(workspace, &wish)?;
            Ok(Told { rows: json(&figures)?, table: resync::table(&figures), verdicts: Vec::new() })
        }),
        Bench::Restart(Restart { wish, common }) => in_workspace(common, move |workspace, _| {
            let figures = restart::run(workspace, &wish)?;
            Ok(Told { rows: json(&figures)?, table: restart::table(&figures), verdicts: Vec::new() })
        }),
        Bench::RestartDaemon(RestartDaemon { wish, common }) => in_workspace(common, move |workspace, _| {
            let figures = restart_daemon::run(workspace, &wish)?;
            Ok(Told { rows: json(&figures)?, table: restart_daemon::table(&figures), verdicts: Vec::new() })
        }),
        Bench::Steady(Steady { wish, common }) => in_workspace(common, move |workspace, _| {
            let watched = steady::run(workspace, &wish)?;
            Ok(Told { rows: json(&watched)?, table: steady::table(&watched), verdicts: Vec::new() })
        }),
    }
}

fn json(rows: &impl serde::Serialize) -> Result<serde_json::Value> {
    serde_json::to_value(rows).context("the rows are no JSON")
}

/// Measures on a thread, cleans up, and tells.
fn in_workspace(
    common: Common,
    measure: impl FnOnce(&WorkspaceHandle, &Handle) -> Result<Told> + Send + 'static,
) -> Result<ExitCode> {
    let Common { json, guest, pollux, probe, qemu } = common;
    let programs = Programs::find(pollux, probe, qemu, &guest)?;
    let runtime = Runtime::new().context("cannot start the runtime")?;
    let workspace = Workspace::claim(programs)?;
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
    // A panic was told on standard error by the thread itself.
    let panicked = worker.join().is_err();
    let cleared = workspace.clear();
    let outcome = outcome.ok().filter(|_| !panicked).context("the benchmark ended by a defect of its own")?;
    let Told { rows, table, verdicts } = outcome?;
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
