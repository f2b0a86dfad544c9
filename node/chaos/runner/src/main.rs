//! `pollux-chaos-run`: a soak test with random faults and concurrent operator jobs in a lab.
//!
//! `pollux chaos run --lab` is the user-facing version, without the operator.

use std::{env, io::Write as _, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::{
    Parser,
    builder::{PossibleValuesParser, RangedU64ValueParser, TypedValueParser},
};
use pollux_chaos::{
    judge::{
        record::OutageLimits,
        verdict::{ChaosVerdict, judge},
    },
    lab::{
        guest_definitions::{GUESTS, PROTECTED_GUESTS},
        guest_hardware_variants,
        lab_setup::TestbedConfig,
        site::SITE_NODES,
    },
    lab_run::{LabChaosRunPlan, nodes_and_vms, run},
    output::{report, run_files},
    scenario::{
        generator::FaultRoundGenerator,
        scenario_file::ScenarioFile,
        schedule::{FaultSchedule, ScenarioPlayback},
    },
    signals::{INTERRUPTED, run_gracefully},
};
use pollux_lab::{LabStorageKind, NODES_MAX};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::runtime::Runtime;

/// Limits for a busy machine without hardware virtualisation, where a boot takes minutes. Long outages only show in the
/// summary, and some rounds may miss a fault or a check.
const LIMITS: OutageLimits =
    OutageLimits { lockstep_ms: 300_000, restart_ms: 300_000, again_ms: 600_000, rounds_per_miss: 4 };

/// Injects random faults into a lab while an operator works on it, and judges the effect on its VMs.
///
/// Exit code: 0 PASS, 11 FAIL, 12 INCONCLUSIVE, 130 aborted by a second signal.
#[derive(Debug, Parser)]
#[command(name = "pollux-chaos-run", version)]
struct ChaosSoakCliArgs {
    /// Duration, such as 5m or 2h. The last round runs to completion.
    #[arg(long = "for", value_name = "TIME", default_value = "2h", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Repeats the faults and jobs of the run with this seed [default: a new one, which is printed first].
    #[arg(long, value_name = "N", default_value_t = u64::from(rand::random::<u16>()), hide_default_value = true)]
    seed: u64,
    /// Starts at this round.
    #[arg(long, value_name = "ROUND", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    from: u32,
    /// Number of lab nodes. Changing it changes the faults of a seed.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Uses only the first N of the five VMs: one lockstep, two restart, two unprotected. Fewer boot faster.
    #[arg(long, value_name = "N", value_parser = RangedU64ValueParser::<usize>::from(PROTECTED_GUESTS as u64..=GUESTS.len() as u64))]
    vms: Option<usize>,
    /// Directory for the report, and for labs in which a rule was broken [default: chaos-SEED].
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Temporary directory for the pools, which use only the space written.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    at: PathBuf,
    /// Directory with the small test guest.
    #[arg(long, value_name = "DIR", default_value = "deploy/guest/out")]
    guest: PathBuf,
    /// Varies the guests by the seed: no agent, two vCPUs, more disks, UEFI, a TPM, a screen, a viewer.
    #[arg(long)]
    varied: bool,
    /// Backs up all VMs every minute, and in the end restores and checks every backup.
    #[arg(long)]
    backups: bool,
    /// Runs the lab and the hardware failures of `pollux chaos run --lab --self-healing`, without the operator.
    #[arg(long, conflicts_with_all = ["from", "nodes", "vms"])]
    self_healing: bool,
    /// Keeps the volumes on Ceph with three OSDs, or on NFS, and adds failures of those servers and of the paths to them.
    #[arg(long, value_name = "ceph|nfs", conflicts_with = "self_healing", value_parser = storage_kind())]
    shared: Option<LabStorageKind>,
    /// Stops at the first rule violation.
    #[arg(long)]
    stop: bool,
    /// Also prints every operator command and its outcome.
    #[arg(long, short)]
    verbose: bool,
}

fn storage_kind() -> impl TypedValueParser<Value = LabStorageKind> {
    let kind = |name: String| if name == "ceph" { LabStorageKind::Ceph { osds: 3 } } else { LabStorageKind::Nfs };
    PossibleValuesParser::new(["ceph", "nfs"]).map(kind)
}

fn main() -> ExitCode {
    play(&ChaosSoakCliArgs::parse()).unwrap_or_else(|error| {
        eprintln!("chaos: {error:#}");
        ExitCode::from(ChaosVerdict::Inconclusive.exit_code())
    })
}

fn play(cli: &ChaosSoakCliArgs) -> Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "run it as root; it creates network namespaces");
    let time = humantime::format_duration(cli.time);
    print_line(&format!("--seed {}, from round {} on, for {time}", cli.seed, cli.from));

    let plan = plan(cli)?;
    let out = plan.out.clone();
    let schedule = schedule(cli, &plan.config);
    run_files::prepare(&out, None)?;
    let notice = "interrupted; the verdict follows after the lab is torn down. Interrupt again to exit immediately";
    let work =
        run_gracefully(move |interrupt| run(&plan, schedule, &print_line, interrupt), || eprintln!("chaos: {notice}"));
    let finished = Runtime::new().context("cannot start the runtime")?.block_on(work)?;
    let Some(mut finished) = finished else { return Ok(ExitCode::from(INTERRUPTED)) };
    match run_files::write_all(&out, None, &mut finished.record, finished.schedule.script()) {
        Ok(report) => print_line(&format!("\n{}", report.display())),
        Err(error) => print_line(&format!("\ncannot write the report: {error:#}")),
    }
    print_line(&report::summary(&finished.record, &finished.stats));
    Ok(ExitCode::from(judge(&finished.record).verdict.exit_code()))
}

fn schedule(cli: &ChaosSoakCliArgs, config: &TestbedConfig) -> FaultSchedule {
    if cli.self_healing {
        let (nodes, vms) = nodes_and_vms(config);
        let file = ScenarioFile { within: LIMITS, ..ScenarioFile::default() };
        let script = ScenarioPlayback::new(file, cli.seed, &nodes, &vms).in_site_lab(config.snapshots);
        return FaultSchedule::FaultScript(Box::new(script));
    }
    let rounds = FaultRoundGenerator::new(StdRng::seed_from_u64(cli.seed), config.nodes, config.vms);
    FaultSchedule::Random(Box::new(rounds.with_shared_storage(cli.shared.is_some()).starting_at(cli.from)))
}

fn plan(cli: &ChaosSoakCliArgs) -> Result<LabChaosRunPlan> {
    // Daemons have other working directories, so the path must be absolute.
    let guest = cli.guest.canonicalize().with_context(|| format!("there is no {}", cli.guest.display()))?;
    let program = env::current_exe().context("cannot determine the path of this program")?.with_file_name("pollux");
    let nodes = if cli.self_healing { SITE_NODES } else { cli.nodes };
    let vms = if cli.self_healing { PROTECTED_GUESTS } else { cli.vms.unwrap_or(GUESTS.len()) };
    let hardware = if cli.varied { guest_hardware_variants::choose(cli.seed, &GUESTS[..vms]) } else { Vec::new() };
    for (guest, features) in GUESTS.iter().zip(&hardware) {
        print_line(&format!("{}: {features:?}", guest.name));
    }

    Ok(LabChaosRunPlan {
        config: TestbedConfig {
            program,
            guest,
            nodes,
            pools_dir: cli.at.clone(),
            busy: !cli.self_healing,
            careless: false,
            vms,
            hardware,
            snapshots: cli.shared.is_none(),
            shared_storage: cli.shared,
            self_healing: cli.self_healing,
            backups: cli.backups,
        },
        time: Some(cli.time),
        seed: cli.seed,
        limits: LIMITS,
        out: cli.keep.clone().unwrap_or_else(|| format!("chaos-{}", cli.seed).into()),
        stop: cli.stop,
        verbose: cli.verbose,
    })
}

/// Prints to standard output, ignoring errors: the exit code matters even if the reader is gone.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
