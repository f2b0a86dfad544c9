//! `pollux-bench`: compares Pollux with established tools, interleaved on the same machine in the same run.
//!
//! Compare ratios within one run. Absolute times say more about the machine than about the programs.
//!
//! The benchmark runs on a thread, while the main thread waits for it or a signal and then cleans up. A separate
//! process cleans up if this one is killed ([`pollux_chaos::lab::teardown_watchdog`]).

mod backup;
mod ceiling;
mod compared_migrators;
mod comparison;
mod cpu_load_generator;
mod cpu_time;
mod daemon_crash;
mod daemon_footprint;
mod device_overhead;
mod dirty_scan;
mod disk_server;
mod failover;
mod full_host;
mod guest_speed;
mod ha_restart;
mod interference;
mod lockstep;
mod lockstep_resync;
mod memory_release;
mod migrate;
mod migration_case;
mod migration_report;
mod migration_stats;
mod outage_phases;
mod pause_forecast;
mod probe_process;
mod qemu_checkpoint_cost;
mod real_work;
mod restart_daemon;
mod scale;
mod self_healing;
mod shared_storage;
mod snapshot;
mod spurious_failover;
mod storage_move;
mod testbed;
mod traffic_meter;
mod vm_with_volume;
mod warm_memory;

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use anyhow::{Context, Result, bail};
use clap::{Args, Parser, Subcommand};
use pollux_bench::{INTERRUPTED, unless_interrupted};
use tokio::{runtime::Runtime, sync::oneshot};

use testbed::{BenchProgramPaths, BenchTestbed, BenchWorkspace};

/// Compares Pollux with its peers. Needs root: it runs in its own network namespaces.
#[derive(Parser)]
#[command(name = "pollux-bench", version)]
struct BenchCli {
    #[command(subcommand)]
    bench: BenchSubcommand,
    #[command(flatten)]
    common: CommonBenchOptions,
}

#[derive(Subcommand)]
enum BenchSubcommand {
    /// Migrates the same guest with Pollux and with QEMU's multifd.
    Migrate(migrate::MigrationBenchOptions),
    /// Profiles a migration and a rebuild, and reports the throughput that their busiest serial work allows.
    Ceiling(ceiling::CeilingBenchOptions),
    /// Measures a guest's mirrored writes while another VM migrates over the same link.
    Interference(interference::InterferenceBenchOptions),
    /// Compares the pause of migrations with their forecasts.
    Forecast(pause_forecast::ForecastBenchOptions),
    /// Fills a host with VMs and disks, drains and kills it, and accounts for every replica.
    FullHost(full_host::FullHostBenchOptions),
    /// Migrates the disk of a writing guest with Pollux and with QEMU's mirror job.
    StorageMove(storage_move::StorageMoveBenchOptions),
    /// Measures the memory and the disk of the same guest under Pollux, and in a QEMU as libvirt starts it.
    Guest(guest_speed::GuestBenchOptions),
    /// Measures client requests to the same guest with and without lockstep.
    Lockstep(lockstep::LockstepBenchOptions),
    /// Scans the memory of a large guest for scattered dirty pages.
    Scan(dirty_scan::ScanBenchOptions),
    /// Frees the memory of a large guest, beside as much heap.
    Release(memory_release::ReleaseBenchOptions),
    /// Migrates and protects the same guest with and without optional devices.
    Devices(device_overhead::DeviceBenchOptions),
    /// Takes snapshots of a fragmented volume under a guest that writes.
    Snapshot(snapshot::SnapshotBenchOptions),
    /// Backs up and restores the same disk with Pollux, restic, borg and QEMU's backup job.
    Backup(backup::BackupBenchOptions),
    /// Pauses, saves and resumes the same guest in QEMU alone, with Pollux's devices and with variants.
    Machine(qemu_checkpoint_cost::CheckpointBenchOptions),
    /// Compares a pool on Ceph or NFS with QEMU's own drivers, with mirrored local pools, and with no disk.
    Shared(shared_storage::SharedBenchOptions),
    /// Repeatedly kills the host of a lockstep VM, and breaks down the outage.
    Failover(failover::FailoverBenchOptions),
    /// Briefly takes a node from a large lockstep VM, and measures the time from its return until the VM is protected.
    Resync(lockstep_resync::LockstepResyncBenchOptions),
    /// Repeatedly kills the host of a VM with restart protection, and breaks down the time until it runs again.
    Restart(ha_restart::HaRestartBenchOptions),
    /// Repeatedly restarts the daemon of a VM's host, and measures the outage for its clients.
    RestartDaemon(restart_daemon::DaemonRestartBenchOptions),
    /// Repeatedly kills the daemon of a host with one VM and with many, and measures the outage of its guests.
    Crash(daemon_crash::DaemonCrashBenchOptions),
    /// Fails links and uplinks under a protected VM, and compares a rebuild with a storage migration.
    Healing(self_healing::HealingBenchOptions),
    /// Measures a cluster of 100 hosts, of which 95 are played, with thousands of VMs; compares its changes with etcd.
    Scale(scale::ScaleBenchOptions),
    /// Watches a lockstep VM on busy hosts without failures, and counts changes of its pair: there must be none.
    Steady(spurious_failover::SpuriousFailoverOptions),
}

/// Options common to all benchmarks.
#[derive(Args)]
struct CommonBenchOptions {
    /// Print a JSON array of rows instead of the table; the verdicts go to standard error.
    #[arg(long, global = true)]
    json: bool,
    /// The directory of the test guest: vmlinuz and initrd.img.
    #[arg(long, global = true, env = "GUEST", default_value = "/usr/share/pollux/guest")]
    guest: PathBuf,
    /// The `pollux` binary to measure [default: next to this program].
    #[arg(long, global = true, env = "POLLUX")]
    pollux: Option<PathBuf>,
    /// The `pollux-probe` binary [default: next to this program].
    #[arg(long, global = true, env = "PROBE")]
    probe: Option<PathBuf>,
    /// The QEMU binary for all systems.
    #[arg(long, global = true, env = "POLLUX_QEMU", default_value = "/usr/bin/qemu-system-x86_64")]
    qemu: PathBuf,
}

struct BenchReport {
    rows: serde_json::Value,
    table: String,
    verdicts: Vec<String>,
}

impl BenchReport {
    fn new(rows: &impl serde::Serialize, table: String, verdicts: Vec<String>) -> Result<Self> {
        Ok(Self { rows: serde_json::to_value(rows).context("cannot encode the rows as JSON")?, table, verdicts })
    }

    /// For a benchmark without targets.
    fn plain<T: serde::Serialize>(rows: &[T], table: fn(&[T]) -> String) -> Result<Self> {
        Self::new(&rows, table(rows), Vec::new())
    }
}

fn main() -> ExitCode {
    run(BenchCli::parse()).unwrap_or_else(|error| {
        eprintln!("pollux-bench: {error:#}");
        ExitCode::FAILURE
    })
}

fn measure(bench: BenchSubcommand, workspace: &BenchWorkspace) -> Result<BenchReport> {
    let testbed = || {
        eprintln!("bench: bringing up three nodes");
        BenchTestbed::set_up(workspace)
    };
    match bench {
        BenchSubcommand::Migrate(options) => {
            let all = migrate::run(&testbed()?, &options)?;
            BenchReport::new(&comparison::rows(&all), migration_report::table(&all), migration_report::verdicts(&all))
        }
        BenchSubcommand::Ceiling(options) => {
            let rows = ceiling::run(&testbed()?, &options)?;
            BenchReport::new(&rows, self_healing::table(&rows), ceiling::verdicts(&rows))
        }
        BenchSubcommand::Interference(options) => {
            let rows = interference::run(&testbed()?, &options)?;
            BenchReport::new(&rows, self_healing::table(&rows), interference::verdicts(&rows))
        }
        BenchSubcommand::Forecast(options) => {
            let rows = pause_forecast::run(&testbed()?, &options)?;
            BenchReport::new(&rows, self_healing::table(&rows), pause_forecast::verdicts(&rows))
        }
        BenchSubcommand::FullHost(options) => {
            BenchReport::plain(&full_host::run(&testbed()?, &options)?, full_host::table)
        }
        BenchSubcommand::StorageMove(options) => {
            let all = storage_move::run(&testbed()?, &options)?;
            BenchReport::new(&comparison::rows(&all), migration_report::table(&all), storage_move::verdicts(&all))
        }
        BenchSubcommand::Guest(options) => {
            let all = guest_speed::run(&testbed()?, &options)?;
            BenchReport::new(&comparison::rows(&all), migration_report::table(&all), guest_speed::verdicts(&all))
        }
        BenchSubcommand::Shared(options) => {
            let all = shared_storage::run(&testbed()?, &options)?;
            BenchReport::new(&comparison::rows(&all), migration_report::table(&all), shared_storage::verdicts(&all))
        }
        BenchSubcommand::Backup(options) => {
            let all = backup::run(&testbed()?, &options)?;
            BenchReport::new(&comparison::rows(&all), migration_report::table(&all), backup::verdicts(&all))
        }
        BenchSubcommand::Lockstep(options) => {
            let all = lockstep::run(&testbed()?, &options)?;
            BenchReport::new(&lockstep::rows(&all), lockstep::table(&all), lockstep::verdicts(&all))
        }
        BenchSubcommand::Scan(options) => BenchReport::plain(&dirty_scan::run(&options)?, qemu_checkpoint_cost::table),
        BenchSubcommand::Release(options) => {
            BenchReport::plain(&memory_release::run(&options)?, qemu_checkpoint_cost::table)
        }
        BenchSubcommand::Machine(options) => {
            BenchReport::plain(&qemu_checkpoint_cost::run(workspace, &options)?, qemu_checkpoint_cost::table)
        }
        BenchSubcommand::Devices(options) => {
            BenchReport::plain(&device_overhead::run(&testbed()?, &options)?, device_overhead::table)
        }
        BenchSubcommand::Snapshot(options) => {
            BenchReport::plain(&snapshot::run(workspace, &options)?, qemu_checkpoint_cost::table)
        }
        BenchSubcommand::Failover(options) => {
            BenchReport::plain(&failover::run(&testbed()?, &options)?, failover::table)
        }
        BenchSubcommand::Resync(options) => {
            BenchReport::plain(&lockstep_resync::run(&testbed()?, &options)?, lockstep_resync::table)
        }
        BenchSubcommand::Restart(options) => {
            BenchReport::plain(&ha_restart::run(&testbed()?, &options)?, ha_restart::table)
        }
        BenchSubcommand::RestartDaemon(options) => {
            BenchReport::plain(&restart_daemon::run(workspace, &options)?, restart_daemon::table)
        }
        BenchSubcommand::Crash(options) => {
            BenchReport::plain(&daemon_crash::run(workspace, &options)?, restart_daemon::table)
        }
        BenchSubcommand::Healing(options) => {
            let rows = self_healing::run(&BenchTestbed::with_links(workspace, 2)?, &options)?;
            BenchReport::new(&rows, self_healing::table(&rows), self_healing::verdicts(&rows))
        }
        BenchSubcommand::Scale(options) => {
            let rows = scale::run(workspace, &options)?;
            BenchReport::new(&rows, scale::report::table(&rows), scale::report::verdicts(&rows))
        }
        BenchSubcommand::Steady(options) => {
            let result = spurious_failover::run(testbed()?, &options)?;
            BenchReport::new(&result, spurious_failover::table(&result), Vec::new())
        }
    }
}

/// Measures on a thread, cleans up and prints the results.
fn run(BenchCli { bench, common }: BenchCli) -> Result<ExitCode> {
    let CommonBenchOptions { json, guest, pollux, probe, qemu } = common;
    let programs = BenchProgramPaths::find(pollux, probe, qemu, &guest)?;
    let runtime = Runtime::new().context("cannot start the runtime")?;
    let (workspace, cleanup) = BenchWorkspace::create(programs, runtime.handle().clone())?;

    let (ended, end) = oneshot::channel();
    // A receiver that is gone has been interrupted, and takes everything down.
    let worker = std::thread::spawn(move || drop(ended.send(measure(bench, &workspace))));
    let Some(outcome) = runtime.block_on(unless_interrupted(end)) else {
        eprintln!("bench: interrupted; cleaning up");
        cleanup.clear()?;
        // The benchmark's thread still waits for things that are gone.
        std::process::exit(INTERRUPTED.into());
    };

    // The thread already printed any panic.
    let panicked = worker.join().is_err();
    // The lab is taken down after a failed benchmark too, whose error takes precedence.
    let cleared = cleanup.clear();
    let report = match outcome {
        Ok(result) if !panicked => result?,
        Ok(_) | Err(_) => bail!("the benchmark panicked"),
    };
    cleared?;

    print(&report, json)?;
    Ok(ExitCode::SUCCESS)
}

fn print(report: &BenchReport, json: bool) -> Result<()> {
    if json {
        emit(&serde_json::to_string(&report.rows)?)?;
        for verdict in &report.verdicts {
            eprintln!("{verdict}");
        }
    } else {
        emit(&format!("Pollux {} on {}\n", env!("CARGO_PKG_VERSION"), pollux_lab::host_summary()))?;
        emit(&report.table)?;
        emit("")?;
        for verdict in &report.verdicts {
            emit(verdict)?;
        }
    }
    Ok(())
}

fn emit(text: &str) -> Result<()> {
    writeln!(std::io::stdout(), "{text}").context("cannot write to standard output")
}
