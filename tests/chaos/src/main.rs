//! `pollux-chaos-run`: random faults in a lab while an operator works on it, for as long as you like, and whether the cluster held.
//!
//! `pollux chaos run --lab` is the same without the operator, for users.

use std::{env, io::Write as _, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, builder::RangedU64ValueParser};
use pollux_chaos::{
    course::Course,
    ending::{INTERRUPTED, in_order},
    guests::{GUESTS, PROTECTED},
    hardware, outputs,
    record::Limits,
    report,
    run::{Plan, run},
    scenario::Scenario,
    stage::Setting,
    verdict::{Verdict, judge},
};
use pollux_lab::NODES_MAX;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::runtime::Runtime;

/// Limits of a run on a busy machine without hardware virtualisation, where a boot takes minutes: long outages are for the summary, and some
/// rounds have a fault or a check less.
const LIMITS: Limits = Limits { lockstep_ms: 300_000, restart_ms: 300_000, again_ms: 600_000, rounds_per_miss: 4 };

/// Breaks a lab at random while an operator works on it, and judges what became of its VMs.
///
/// Exit code: 0 PASS, 11 FAIL, 12 INCONCLUSIVE, 130 ended at once by a second signal.
#[derive(Debug, Parser)]
#[command(name = "pollux-chaos-run", version)]
struct Cli {
    /// For how long, such as 5m or 2h. The last round ends after that.
    #[arg(long = "for", value_name = "TIME", default_value = "2h", value_parser = humantime::parse_duration)]
    time: Duration,
    /// Repeats the faults and jobs of the run with this seed [default: a new one, which is printed first].
    #[arg(long, value_name = "N", default_value_t = u64::from(rand::random::<u16>()), hide_default_value = true)]
    seed: u64,
    /// Begins with this round of them.
    #[arg(long, value_name = "ROUND", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    from: u32,
    /// Nodes of the lab. Another number makes other faults of the same seed.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Only the first so many of its five VMs: one in lockstep, two that are restarted, two without protection. Fewer boot sooner.
    #[arg(long, value_name = "N", value_parser = RangedU64ValueParser::<usize>::from(PROTECTED as u64..=GUESTS.len() as u64))]
    vms: Option<usize>,
    /// Directory for the report, and for labs in which a rule was broken [default: chaos-SEED].
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Directory for the pools meanwhile, which take up what is written.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    at: PathBuf,
    /// Directory with the small test guest.
    #[arg(long, value_name = "DIR", default_value = "deploy/guest/out")]
    guest: PathBuf,
    /// Varies the guests by the seed: no agent, two vCPUs, more disks, UEFI, a TPM, a screen, a viewer.
    #[arg(long)]
    varied: bool,
    /// Ends with the first rule that is broken.
    #[arg(long)]
    stop: bool,
    /// Tells every command of the operator, too, and what it came to.
    #[arg(long, short)]
    verbose: bool,
}

fn main() -> ExitCode {
    match play(&Cli::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::from(Verdict::Inconclusive.exit_code())
        }
    }
}

fn play(cli: &Cli) -> Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "run it as root; it makes network namespaces");
    tell(&format!("--seed {}, from round {} on, for {}", cli.seed, cli.from, humantime::format_duration(cli.time)));

    let plan = plan(cli)?;
    let out = plan.out.clone();
    let scenario = Scenario::new(StdRng::seed_from_u64(cli.seed), cli.nodes, plan.setting.vms).starting_at(cli.from);
    let course = Course::Busy(Box::new(scenario));
    outputs::begin(&out, None)?;
    let work = in_order(
        move |interrupt| run(&plan, course, &tell, interrupt),
        || eprintln!("chaos: interrupted; the verdict follows when the lab is gone. Once more ends it at once"),
    );
    let finished = Runtime::new().context("cannot start the runtime")?.block_on(work)?;
    let Some(mut finished) = finished else { return Ok(ExitCode::from(INTERRUPTED)) };
    match outputs::all(&out, None, &mut finished.record, finished.course.script()) {
        Ok(report) => tell(&format!("\n{}", report.display())),
        Err(error) => tell(&format!("\nthere is no report: {error:#}")),
    }
    tell(&report::summary(&finished.record, &finished.tally));
    Ok(ExitCode::from(judge(&finished.record).verdict.exit_code()))
}

fn plan(cli: &Cli) -> Result<Plan> {
    // Daemons have directories of their own, where a relative path would mean another place.
    let guest = cli.guest.canonicalize().with_context(|| format!("there is no {}", cli.guest.display()))?;
    let program = env::current_exe().context("this program does not know its own path")?.with_file_name("pollux");
    let vms = cli.vms.unwrap_or(GUESTS.len());
    let hardware = if cli.varied { hardware::choose(cli.seed, &GUESTS[..vms]) } else { Vec::new() };
    GUESTS.iter().zip(&hardware).for_each(|(guest, features)| tell(&format!("{}: {features:?}", guest.name)));
    let setting =
        Setting { program, guest, nodes: cli.nodes, at: cli.at.clone(), busy: true, vms, hardware, snapshots: true };
    Ok(Plan {
        setting,
        time: Some(cli.time),
        seed: cli.seed,
        limits: LIMITS,
        out: cli.keep.clone().unwrap_or_else(|| format!("chaos-{}", cli.seed).into()),
        stop: cli.stop,
        verbose: cli.verbose,
    })
}

/// On standard output; whoever reads that may have gone, and the run is worth its exit code all the same.
fn tell(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
