//! `pollux-sim`: runs simulations by seed, on the command line.

use std::{
    path::PathBuf,
    process::ExitCode,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use clap::{Args, Parser, Subcommand};
use pollux_sim::{
    FailedSeed, SimCounts, SimFailure, SimReport, chaos, cluster, placement_bench,
    protocol::{self, NegativeControl, SimSettings},
    volume,
};
use tracing_subscriber::EnvFilter;

/// One cluster run costs about as much as this many protocol runs.
const CLUSTER_RUN_COST: u64 = 100;
/// With at least this many seeds (a hundredth for the cluster simulation), every milestone must be reached.
const MILESTONES_AFTER: u64 = 10_000;

/// Runs seeded cluster simulations.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    simulation: Option<Simulation>,
    /// If no simulation is named, run all with this many seeds each (a hundredth for `cluster`).
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
}

#[derive(Subcommand)]
enum Simulation {
    /// The migration protocol: real state machine and VM cores, model guests, links and log.
    Protocol(Protocol),
    /// A mirrored volume: real mirror and dirty bitmaps, model disks, links, log and guest.
    Volume(Volume),
    /// Entire nodes: real consensus, link and VM actors, simulated network, disks and machines.
    Cluster(Cluster),
    /// Fault injection: real state machine, model clocks, users and network.
    Chaos(Chaos),
    /// Measure how long the real scheduler takes to plan for the loss of a node in a synthetic cluster.
    Places(Places),
}

#[derive(Args, Clone, Copy)]
struct Places {
    /// Number of hosts.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(2..))]
    nodes: u64,
    /// Number of VMs, each with a volume on two hosts.
    #[arg(long, default_value_t = 5_000)]
    vms: u64,
}

#[derive(Args, Clone, Copy)]
struct SeedArgs {
    /// Number of seeds.
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Keep starting seeds for this long, such as 10m.
    #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration, conflicts_with = "seeds")]
    time: Option<Duration>,
    /// Run only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "from", "time"])]
    seed: Option<u64>,
    /// Print everything that happens (with --seed).
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Print the result as one line of JSON.
    #[arg(long, conflicts_with = "trace")]
    json: bool,
}

#[derive(Args)]
struct Protocol {
    #[command(flatten)]
    seeds: SeedArgs,
    /// Number of events with faults before the cluster must converge.
    #[arg(long, default_value_t = SimSettings::default().steps)]
    steps: u64,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<NegativeControl>,
}

#[derive(Args)]
struct Volume {
    #[command(flatten)]
    seeds: SeedArgs,
    /// Number of events with faults before the replicas must converge.
    #[arg(long, default_value_t = volume::SimSettings::default().steps)]
    steps: u64,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<volume::NegativeControl>,
}

#[derive(Args)]
struct Cluster {
    #[command(flatten)]
    seeds: SeedArgs,
    /// Simulated seconds with faults, before the cluster must converge.
    #[arg(long, default_value_t = cluster::SimSettings::default().faults.as_secs())]
    seconds: u64,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<cluster::NegativeControl>,
    /// Take the faults from a `pollux chaos run` scenario. If it lists none, the seed picks them for `--seconds`.
    #[arg(long, value_name = "FILE", conflicts_with = "control")]
    scenario: Option<PathBuf>,
}

#[derive(Args)]
struct Chaos {
    #[command(flatten)]
    seeds: SeedArgs,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<chaos::NegativeControl>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let good = match cli.simulation {
        Some(Simulation::Protocol(args)) => simulate_protocol(&args),
        Some(Simulation::Volume(args)) => simulate_volume(&args),
        Some(Simulation::Cluster(args)) => simulate_cluster(&args),
        Some(Simulation::Chaos(args)) => simulate_chaos(&args),
        Some(Simulation::Places(args)) => measure_placement(args),
        None => {
            let seeds =
                SeedArgs { seeds: cli.seeds, from: cli.from, time: None, seed: None, trace: false, json: false };
            let protocol = Protocol { seeds, steps: SimSettings::default().steps, control: None };
            let chaos = Chaos { seeds, control: None };
            let volume = Volume { seeds, steps: volume::SimSettings::default().steps, control: None };
            let seeds = SeedArgs { seeds: cli.seeds.div_ceil(CLUSTER_RUN_COST), ..seeds };
            let seconds = cluster::SimSettings::default().faults.as_secs();
            let cluster = Cluster { seeds, seconds, control: None, scenario: None };
            // No short-circuit: run all even if one fails.
            simulate_protocol(&protocol)
                & simulate_volume(&volume)
                & simulate_chaos(&chaos)
                & simulate_cluster(&cluster)
        }
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn measure_placement(Places { nodes, vms }: Places) -> bool {
    let placement_bench::PlanningTimes { median, max, all, placed, down } = placement_bench::measure(nodes, vms);
    println!("losing one of {nodes} nodes with {vms} VMs: planned in {median:.1?} (median), {max:.1?} (maximum)");
    println!("losing each node in turn: {all:.1?}; {placed} VMs get a new host, {down} get none");
    down == 0
}

fn simulate_protocol(args: &Protocol) -> bool {
    let Protocol { seeds, steps, control } = *args;
    let settings = SimSettings { steps, control, print: seeds.trace, ..SimSettings::default() };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("protocol", seeds, enough, |seed| protocol::run(seed, &settings))
}

fn simulate_volume(args: &Volume) -> bool {
    let Volume { seeds, steps, control } = *args;
    let settings = volume::SimSettings { steps, control, print: seeds.trace };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("volume", seeds, enough, |seed| volume::run(seed, &settings))
}

fn simulate_chaos(args: &Chaos) -> bool {
    let Chaos { seeds, control } = *args;
    let settings = chaos::SimSettings { control, print: seeds.trace, ..chaos::SimSettings::default() };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("chaos", seeds, enough, |seed| chaos::run(seed, &settings))
}

fn simulate_cluster(args: &Cluster) -> bool {
    let Cluster { seeds, seconds, control, .. } = *args;
    let scenario = match args.scenario.as_deref().map(cluster::SimScenario::read).transpose() {
        Ok(scenario) => scenario,
        Err(error) => {
            eprintln!("{error}");
            return false;
        }
    };
    if seeds.trace {
        // Show the nodes' own logs if `RUST_LOG` is set.
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
        tracing_subscriber::fmt().with_env_filter(filter).without_time().init();
    }
    let planned = control.is_some() || scenario.is_some();
    let settings = cluster::SimSettings { faults: Duration::from_secs(seconds), control, scenario, print: seeds.trace };
    let enough = (!planned).then_some(MILESTONES_AFTER / CLUSTER_RUN_COST);
    simulate("cluster", seeds, enough, |seed| cluster::run(seed, &settings))
}

/// Runs the seeds, printing the first failure in full and the others as one line each. With `enough` seeds it also
/// reports unreached milestones; a defect or scenario may prevent some. Returns true if there was neither.
fn simulate<T: SimCounts>(
    name: &str,
    seeds: SeedArgs,
    enough: Option<u64>,
    run: impl Fn(u64) -> Result<T, Box<SimFailure>> + Sync,
) -> bool {
    let began = Instant::now();
    let SweepResult { count, total, failures } = sweep(seeds, &run);
    let seconds = began.elapsed().as_secs_f64();
    for (number, failure) in failures.iter().enumerate() {
        if number == 0 && !seeds.trace {
            eprintln!("{failure}");
        } else {
            eprintln!("seed {}: {}", failure.seed, failure.what);
        }
    }
    let milestones = total.milestones();
    let is_enough = seeds.seed.is_none() && enough.is_some_and(|enough| count >= enough);
    let missed: Vec<&String> =
        milestones.iter().filter(|(_, times)| is_enough && **times == 0).map(|(name, _)| name).collect();
    for milestone in &missed {
        eprintln!("{name}: no seed reached the milestone {milestone}");
    }
    let good = failures.is_empty() && missed.is_empty();
    if seeds.json {
        let report = SimReport {
            simulation: name.to_owned(),
            from: seeds.first(),
            seeds: count,
            seconds: began.elapsed().as_secs(),
            faults: total.faults(),
            broken: failures.iter().map(FailedSeed::from).collect(),
            milestones,
        };
        println!("{}", serde_json::to_string(&report).expect("names and numbers are JSON"));
    } else {
        println!("{name}: {count} seeds, {} failed, {seconds:.1} s: {total:?}", failures.len());
    }
    good
}

impl SeedArgs {
    fn first(&self) -> u64 {
        self.seed.unwrap_or(self.from)
    }

    /// The end of the seed range, exclusive.
    fn end(&self) -> u64 {
        match (self.seed, self.time) {
            (Some(seed), _) => seed.saturating_add(1),
            (None, Some(_)) => u64::MAX,
            (None, None) => self.from.saturating_add(self.seeds),
        }
    }
}

/// The outcome of many seeds.
struct SweepResult<T> {
    /// Number of seeds.
    count: u64,
    total: T,
    /// Sorted by seed.
    failures: Vec<SimFailure>,
}

/// Runs seeds on all CPUs.
fn sweep<T: SimCounts>(seeds: SeedArgs, run: &(impl Fn(u64) -> Result<T, Box<SimFailure>> + Sync)) -> SweepResult<T> {
    let (began, next, end) = (Instant::now(), AtomicU64::new(seeds.first()), seeds.end());
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let work = || {
        let (mut total, mut failures) = (T::default(), Vec::new());
        // Check the time before claiming a seed, so that every claimed seed runs.
        while seeds.time.is_none_or(|time| began.elapsed() < time) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                break;
            }
            match run(seed) {
                Ok(outcome) => total.add(&outcome),
                Err(failure) => failures.push(*failure),
            }
        }
        (total, failures)
    };
    let (mut total, mut failures) = (T::default(), Vec::new());
    thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            let (outcome, mut found) = worker.join().expect("workers catch the panics of their runs");
            total.add(&outcome);
            failures.append(&mut found);
        }
    });
    failures.sort_by_key(|failure| failure.seed);
    SweepResult { count: next.into_inner().min(end) - seeds.first(), total, failures }
}
