//! `deploy/mutants`: puts the known defects into the simulations, one at a time, and prints which seed found each.
//!
//! An example, so that it never becomes part of a program that is released: only here, as in tests, can protections of the state machine be
//! switched off.

use std::{
    io,
    process::{self, ExitCode},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::{CommandFactory, Parser, ValueEnum, error::ErrorKind};
use pollux_sim::{Failure, chaos, cluster, protocol, volume};
use pollux_state::Rules;
use tokio::signal::unix::{SignalKind, signal};

/// Exit code after Ctrl-C.
const INTERRUPTED: u8 = 130;
/// Length of what a defect broke, in characters, as far as the table shows it.
const FOUND_MAX: usize = 100;

/// Puts the known defects into the simulations, one at a time, and prints which seed found each, after how many steps, and how long that took.
///
/// A step is an event; of whole nodes, a simulated millisecond. Ctrl-C ends the search; what was printed counts. `deploy/sim SIMULATION --control DEFECT
/// --seed SEED --trace` shows a run from its beginning.
///
/// Exit code: 0 if each defect was found, 1 if one was not, 130 after Ctrl-C.
#[derive(Parser)]
#[command(name = "deploy/mutants")]
struct Cli {
    /// This defect alone, with the last lines of the run that found it.
    #[arg(long, value_name = "DEFECT")]
    only: Option<String>,
    /// Seeds to try for each defect, instead of as many as the tests try.
    #[arg(long)]
    seeds: Option<u64>,
}

/// A simulation with a defect.
struct Mutant {
    simulation: &'static str,
    defect: String,
    /// The tests find it within so many.
    seeds: u64,
    run: Box<dyn Fn(u64) -> Option<Box<Failure>> + Sync>,
}

fn of_protocol(defect: String, settings: protocol::Settings) -> Mutant {
    let first = settings.control.map_or(0, protocol::Control::first_seed);
    let run = Box::new(move |seed| protocol::run(first + seed, &settings).err());
    Mutant { simulation: "protocol", defect, seeds: protocol::Control::SEEDS, run }
}

fn of_volume(control: volume::Control) -> Mutant {
    let settings = volume::Settings { control: Some(control), ..volume::Settings::default() };
    let run = Box::new(move |seed| volume::run(control.first_seed() + seed, &settings).err());
    Mutant { simulation: "volume", defect: control.name(), seeds: volume::Control::SEEDS, run }
}

fn of_chaos(defect: String, settings: chaos::Settings) -> Mutant {
    let run = Box::new(move |seed| chaos::run(seed, &settings).err());
    Mutant { simulation: "chaos", defect, seeds: chaos::Control::SEEDS, run }
}

fn of_cluster(control: cluster::Control) -> Mutant {
    let settings =
        cluster::Settings { faults: cluster::Control::FAULTS, control: Some(control), ..cluster::Settings::default() };
    let run = Box::new(move |seed| cluster::run(control.first_seed() + seed, &settings).err());
    Mutant { simulation: "cluster", defect: control.name(), seeds: cluster::Control::SEEDS, run }
}

/// All there are. Those of whole nodes take longest and come last.
fn mutants() -> Vec<Mutant> {
    let rules = Rules::without_generation_check();
    let unfenced = protocol::Settings { rules, check_state: false, ..protocol::Settings::default() };
    let rules = Rules::without_one_fault_at_a_time();
    let two_at_once = chaos::Settings { rules, check_state: false, ..chaos::Settings::default() };
    let mut all = vec![of_protocol("no-generation-check".to_owned(), unfenced)];
    for control in protocol::Control::value_variants() {
        let settings = protocol::Settings { control: Some(*control), ..protocol::Settings::default() };
        all.push(of_protocol(control.name(), settings));
    }
    all.extend(volume::Control::value_variants().iter().copied().map(of_volume));
    all.push(of_chaos("two-faults-at-once".to_owned(), two_at_once));
    for control in chaos::Control::value_variants() {
        let settings = chaos::Settings { control: Some(*control), ..chaos::Settings::default() };
        all.push(of_chaos(control.name(), settings));
    }
    all.extend(cluster::Control::value_variants().iter().copied().map(of_cluster));
    all
}

/// Tries seeds on every processor there is. Returns the failure of the lowest that fails, whichever ends first.
fn search(mutant: &Mutant, seeds: u64, stop: &AtomicBool) -> Option<Box<Failure>> {
    let (next, end) = (AtomicU64::new(0), AtomicU64::new(seeds));
    let found = Mutex::new(None::<Box<Failure>>);
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end.load(Ordering::Relaxed) || stop.load(Ordering::Relaxed) {
                return;
            }
            let Some(failure) = (mutant.run)(seed) else { continue };
            end.fetch_min(seed, Ordering::Relaxed);
            let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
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
    found.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Has the first Ctrl-C end the search between two runs, so that none leaves files behind, and the second one the process.
fn heed_interrupts(stop: Arc<AtomicBool>) -> io::Result<()> {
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

fn in_seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

fn main() -> io::Result<ExitCode> {
    let Cli { only, seeds } = Cli::parse();
    let mut mutants = mutants();
    if let Some(only) = &only {
        let names: Vec<String> = mutants.iter().map(|mutant| mutant.defect.clone()).collect();
        mutants.retain(|mutant| mutant.defect == *only);
        if mutants.is_empty() {
            let why = format!("there is no defect {only}; there are: {}", names.join(", "));
            Cli::command().error(ErrorKind::InvalidValue, why).exit();
        }
    }
    let stop = Arc::new(AtomicBool::new(false));
    heed_interrupts(stop.clone())?;

    let (began, mut found, mut missed) = (Instant::now(), 0, 0);
    let width = mutants.iter().map(|mutant| mutant.defect.len()).max().unwrap_or_default();
    print_row(width, ["SIMULATION", "DEFECT", "SEED", "STEP", "TIME", "FOUND BY"]);
    for mutant in &mutants {
        let (since, seeds) = (Instant::now(), seeds.unwrap_or(mutant.seeds));
        let failure = search(mutant, seeds, &stop);
        let (name, time) = ([mutant.simulation, &mutant.defect], in_seconds(since.elapsed()));
        if let Some(failure) = failure {
            found += 1;
            let (seed, step) = (failure.seed.to_string(), failure.steps.to_string());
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
    println!("{found} of {} defects found in {}", mutants.len(), in_seconds(began.elapsed()));
    Ok(if missed > 0 {
        ExitCode::FAILURE
    } else if found < mutants.len() {
        ExitCode::from(INTERRUPTED)
    } else {
        ExitCode::SUCCESS
    })
}
