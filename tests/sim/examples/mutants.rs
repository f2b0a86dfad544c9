//! `deploy/mutants`: injects each known defect into its simulation and prints the seed that found it.
//!
//! This is an example so that it is never released: only examples and tests can disable the state machine's safeguards.

use std::{
    io,
    process::{self, ExitCode},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::{CommandFactory, Parser, ValueEnum, error::ErrorKind};
use parking_lot::Mutex;
use pollux_sim::{SimFailure, chaos, cluster, gateway, healing, protocol, volume};
use pollux_state::ApplySafetyChecks;
use tokio::signal::unix::{SignalKind, signal};

/// Exit code after Ctrl-C.
const INTERRUPTED: u8 = 130;
/// Maximum length of the violation text in the table, in characters.
const FOUND_MAX: usize = 100;

/// Injects each known defect into its simulation, and prints the seed that found it, the number of steps and the time
/// taken.
///
/// A step is one event, or one simulated millisecond in the cluster simulation. Ctrl-C stops the search; results
/// already printed remain valid. `deploy/sim SIMULATION --control DEFECT --seed SEED --trace` shows a full run.
///
/// Exit code: 0 if every defect was found, 1 if not, 130 after Ctrl-C.
#[derive(Parser)]
#[command(name = "deploy/mutants")]
struct MutantsCli {
    /// Run only this defect, and print the end of the trace that found it.
    #[arg(long, value_name = "DEFECT")]
    only: Option<String>,
    /// Number of seeds to try per defect. Default: the same as in the tests.
    #[arg(long)]
    seeds: Option<u64>,
}

/// A simulation with a defect.
struct Mutant {
    simulation: &'static str,
    defect: String,
    /// The tests find it within this many seeds.
    seeds: u64,
    run: Box<dyn Fn(u64) -> Option<Box<SimFailure>> + Sync>,
}

fn protocol_mutant(defect: String, settings: protocol::ProtocolSimSettings) -> Mutant {
    let first = settings.control.map_or(0, protocol::ProtocolNegativeControl::first_seed);
    let run = Box::new(move |seed| protocol::run(first + seed, &settings).err());
    Mutant { simulation: "protocol", defect, seeds: protocol::ProtocolNegativeControl::SEEDS, run }
}

fn volume_mutant(control: volume::VolumeNegativeControl) -> Mutant {
    let settings = volume::VolumeSimSettings { control: Some(control), ..Default::default() };
    let run = Box::new(move |seed| volume::run(control.first_seed() + seed, &settings).err());
    Mutant { simulation: "volume", defect: control.name(), seeds: volume::VolumeNegativeControl::SEEDS, run }
}

fn chaos_mutant(defect: String, settings: chaos::ChaosSimSettings) -> Mutant {
    let run = Box::new(move |seed| chaos::run(seed, &settings).err());
    Mutant { simulation: "chaos", defect, seeds: chaos::ChaosSimNegativeControl::SEEDS, run }
}

fn healing_mutant(defect: String, settings: healing::HealingSimSettings) -> Mutant {
    let run = Box::new(move |seed| healing::run(seed, &settings).err());
    Mutant { simulation: "healing", defect, seeds: healing::HealingNegativeControl::SEEDS, run }
}

fn gateway_mutant(control: gateway::GatewayNegativeControl) -> Mutant {
    let settings = gateway::GatewaySimSettings { control: Some(control), print: false };
    let run = Box::new(move |seed| gateway::run(seed, &settings).err());
    Mutant { simulation: "gateway", defect: control.name(), seeds: gateway::GatewayNegativeControl::SEEDS, run }
}

fn cluster_mutant(control: cluster::ClusterSimNegativeControl) -> Mutant {
    let faults = cluster::ClusterSimNegativeControl::FAULT_TIME;
    let settings = cluster::ClusterSimSettings { faults, control: Some(control), ..Default::default() };
    let run = Box::new(move |seed| cluster::run(control.first_seed() + seed, &settings).err());
    Mutant { simulation: "cluster", defect: control.name(), seeds: cluster::ClusterSimNegativeControl::SEEDS, run }
}

/// All mutants. The slow cluster ones come last.
fn mutants() -> Vec<Mutant> {
    let rules = ApplySafetyChecks::without_generation_check();
    let unfenced = protocol::ProtocolSimSettings { rules, check_state: false, ..Default::default() };
    let rules = ApplySafetyChecks::without_one_fault_at_a_time();
    let two_at_once = chaos::ChaosSimSettings { rules, check_state: false, ..Default::default() };
    let mut all = vec![protocol_mutant("no-generation-check".to_owned(), unfenced)];
    for control in protocol::ProtocolNegativeControl::value_variants() {
        let settings = protocol::ProtocolSimSettings { control: Some(*control), ..Default::default() };
        all.push(protocol_mutant(control.name(), settings));
    }
    all.extend(volume::VolumeNegativeControl::value_variants().iter().copied().map(volume_mutant));
    all.push(chaos_mutant("two-faults-at-once".to_owned(), two_at_once));
    for control in chaos::ChaosSimNegativeControl::value_variants() {
        let settings = chaos::ChaosSimSettings { control: Some(*control), ..Default::default() };
        all.push(chaos_mutant(control.name(), settings));
    }
    let rules = Some(ApplySafetyChecks::without_rebuild_wait());
    all.push(healing_mutant("no-rebuild-wait".to_owned(), healing::HealingSimSettings { rules, ..Default::default() }));
    for control in healing::HealingNegativeControl::value_variants() {
        all.push(healing_mutant(
            control.name(),
            healing::HealingSimSettings { control: Some(*control), ..Default::default() },
        ));
    }
    all.extend(gateway::GatewayNegativeControl::value_variants().iter().copied().map(gateway_mutant));
    all.extend(cluster::ClusterSimNegativeControl::value_variants().iter().copied().map(cluster_mutant));
    all
}

/// Tries seeds on all CPUs. Returns the failure of the lowest failing seed, regardless of completion order.
fn search(mutant: &Mutant, seeds: u64, stop: &AtomicBool) -> Option<Box<SimFailure>> {
    let next = AtomicU64::new(0);
    let end = AtomicU64::new(seeds);
    let found = Mutex::new(None::<Box<SimFailure>>);
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end.load(Ordering::Relaxed) || stop.load(Ordering::Relaxed) {
                return;
            }
            let Some(failure) = (mutant.run)(seed) else { continue };
            end.fetch_min(seed, Ordering::Relaxed);
            let mut found = found.lock();
            if found.as_ref().is_none_or(|other| failure.seed < other.seed) {
                *found = Some(failure);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    found.into_inner()
}

/// The first Ctrl-C stops the search between runs, so that no files are left behind. The second exits immediately.
fn handle_interrupts(stop: Arc<AtomicBool>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut interrupts = runtime.block_on(async { signal(SignalKind::interrupt()) })?;
    thread::spawn(move || {
        runtime.block_on(async {
            while interrupts.recv().await.is_some() {
                if stop.swap(true, Ordering::Relaxed) {
                    process::exit(INTERRUPTED.into());
                }
            }
        });
    });
    Ok(())
}

fn print_row(width: usize, [simulation, defect, seed, step, time, found]: [&str; 6]) {
    println!("{simulation:<10}  {defect:<width$}  {seed:>5}  {step:>6}  {time:>8}  {found}");
}

fn format_seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

fn main() -> io::Result<ExitCode> {
    let MutantsCli { only, seeds } = MutantsCli::parse();
    let mut mutants = mutants();
    if let Some(only) = &only {
        let names: Vec<String> = mutants.iter().map(|mutant| mutant.defect.clone()).collect();
        mutants.retain(|mutant| mutant.defect == *only);
        if mutants.is_empty() {
            let message = format!("unknown defect {only}; known defects: {}", names.join(", "));
            MutantsCli::command().error(ErrorKind::InvalidValue, message).exit();
        }
    }
    let stop = Arc::new(AtomicBool::new(false));
    handle_interrupts(stop.clone())?;

    let began = Instant::now();
    let mut found = 0;
    let mut missed = 0;
    let width = mutants.iter().map(|mutant| mutant.defect.len()).max().unwrap_or_default();
    print_row(width, ["SIMULATION", "DEFECT", "SEED", "STEP", "TIME", "FOUND BY"]);
    for mutant in &mutants {
        let since = Instant::now();
        let seeds = seeds.unwrap_or(mutant.seeds);
        let failure = search(mutant, seeds, &stop);
        let name = [mutant.simulation, &mutant.defect];
        let time = format_seconds(since.elapsed());
        if let Some(failure) = failure {
            found += 1;
            let seed = failure.seed.to_string();
            let step = failure.steps.to_string();
            let what: String = failure.what.chars().take(FOUND_MAX).collect();
            print_row(width, [name[0], name[1], &seed, &step, &time, &what]);
            if only.is_some() {
                println!("\n{}\n{}\n", failure.tail.join("\n"), failure.what);
            }
        } else if stop.load(Ordering::Relaxed) {
            break;
        } else {
            missed += 1;
            print_row(width, [name[0], name[1], "-", "-", &time, &format!("NOT FOUND by {seeds} seeds")]);
        }
    }
    println!("{found} of {} defects found in {}", mutants.len(), format_seconds(began.elapsed()));
    Ok(if missed > 0 {
        ExitCode::FAILURE
    } else if found < mutants.len() {
        ExitCode::from(INTERRUPTED)
    } else {
        ExitCode::SUCCESS
    })
}
