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
    FailedSeed, SeedSweepReport, SimCoverageCounts, SimFailure, chaos, cluster, gateway, healing, health,
    placement_bench,
    protocol::{self, ProtocolNegativeControl, ProtocolSimSettings},
    volume,
};
use tracing_subscriber::EnvFilter;

/// One cluster run costs about as much as this many protocol runs.
const CLUSTER_RUN_COST: u64 = 100;
/// With at least this many seeds (a hundredth for the cluster simulation), every milestone must be reached.
const MILESTONES_AFTER: u64 = 10_000;

/// Runs seeded cluster simulations.
#[derive(Parser)]
struct SimulatorCli {
    #[command(subcommand)]
    simulation: Option<SimulatorSubcommand>,
    /// If no simulation is named, run all with this many seeds each (a hundredth for `cluster`).
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
}

#[derive(Subcommand)]
enum SimulatorSubcommand {
    /// The migration protocol: real state machine and VM cores, model guests, links and log.
    Protocol(ProtocolSimArgs),
    /// A mirrored volume: real mirror and dirty bitmaps, model disks, links, log and guest.
    Volume(VolumeSimArgs),
    /// Entire nodes: real consensus, link and VM actors, simulated network, disks and machines.
    Cluster(ClusterSimArgs),
    /// Fault injection: real state machine, model clocks, users and network.
    Chaos(ChaosSimArgs),
    /// Replica rebuilds: real planner and state machine, model hosts, pools and writers.
    Healing(HealingSimArgs),
    /// A careless operator: real rehearsal, refusals and state machine, model hosts.
    Health(HealthSimArgs),
    /// Gateways of a replica on Ceph or NFS: real takeover, model servers and workers.
    Gateway(GatewaySimArgs),
    /// Measure how long the real scheduler takes to plan for the loss of a node in a synthetic cluster.
    Places(PlacementSimArgs),
}

#[derive(Args, Clone, Copy)]
struct PlacementSimArgs {
    /// Number of hosts.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(2..))]
    nodes: u64,
    /// Number of VMs, each with a volume on two hosts.
    #[arg(long, default_value_t = 5_000)]
    vms: u64,
}

#[derive(Args, Clone, Copy)]
struct SeedSweepArgs {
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
struct ProtocolSimArgs {
    #[command(flatten)]
    seeds: SeedSweepArgs,
    /// Number of events with faults before the cluster must converge.
    #[arg(long, default_value_t = ProtocolSimSettings::default().steps)]
    steps: u64,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<ProtocolNegativeControl>,
}

#[derive(Args)]
struct VolumeSimArgs {
    #[command(flatten)]
    seeds: SeedSweepArgs,
    /// Number of events with faults before the replicas must converge.
    #[arg(long, default_value_t = volume::VolumeSimSettings::default().steps)]
    steps: u64,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<volume::VolumeNegativeControl>,
}

#[derive(Args)]
struct ClusterSimArgs {
    #[command(flatten)]
    seeds: SeedSweepArgs,
    /// Simulated seconds with faults, before the cluster must converge.
    #[arg(long, default_value_t = cluster::ClusterSimSettings::default().faults.as_secs())]
    seconds: u64,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<cluster::ClusterSimNegativeControl>,
    /// Take the faults from a `pollux chaos run` scenario. If it lists none, the seed picks them for `--seconds`.
    #[arg(long, value_name = "FILE", conflicts_with = "control")]
    scenario: Option<PathBuf>,
}

#[derive(Args)]
struct ChaosSimArgs {
    #[command(flatten)]
    seeds: SeedSweepArgs,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<chaos::ChaosSimNegativeControl>,
}

#[derive(Args)]
struct HealingSimArgs {
    #[command(flatten)]
    seeds: SeedSweepArgs,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<healing::HealingNegativeControl>,
}

#[derive(Args)]
struct HealthSimArgs {
    #[command(flatten)]
    seeds: SeedSweepArgs,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<health::HealthNegativeControl>,
}

#[derive(Args)]
struct GatewaySimArgs {
    #[command(flatten)]
    seeds: SeedSweepArgs,
    /// Enable a deliberate defect, to check that it is detected.
    #[arg(long)]
    control: Option<gateway::GatewayNegativeControl>,
}

fn main() -> ExitCode {
    let cli = SimulatorCli::parse();
    let good = match cli.simulation {
        Some(SimulatorSubcommand::Protocol(args)) => simulate_protocol(&args),
        Some(SimulatorSubcommand::Volume(args)) => simulate_volume(&args),
        Some(SimulatorSubcommand::Cluster(args)) => simulate_cluster(&args),
        Some(SimulatorSubcommand::Chaos(args)) => simulate_chaos(&args),
        Some(SimulatorSubcommand::Healing(args)) => simulate_healing(&args),
        Some(SimulatorSubcommand::Health(args)) => simulate_health(&args),
        Some(SimulatorSubcommand::Gateway(args)) => simulate_gateway(&args),
        Some(SimulatorSubcommand::Places(args)) => measure_placement(args),
        None => {
            let seeds =
                SeedSweepArgs { seeds: cli.seeds, from: cli.from, time: None, seed: None, trace: false, json: false };
            let protocol = ProtocolSimArgs { seeds, steps: ProtocolSimSettings::default().steps, control: None };
            let chaos = ChaosSimArgs { seeds, control: None };
            let healing = HealingSimArgs { seeds, control: None };
            let health = HealthSimArgs { seeds, control: None };
            let gateway = GatewaySimArgs { seeds, control: None };
            let volume = VolumeSimArgs { seeds, steps: volume::VolumeSimSettings::default().steps, control: None };
            let seeds = SeedSweepArgs { seeds: cli.seeds.div_ceil(CLUSTER_RUN_COST), ..seeds };
            let seconds = cluster::ClusterSimSettings::default().faults.as_secs();
            let cluster = ClusterSimArgs { seeds, seconds, control: None, scenario: None };
            // No short-circuit: run all even if one fails.
            simulate_protocol(&protocol)
                & simulate_volume(&volume)
                & simulate_chaos(&chaos)
                & simulate_healing(&healing)
                & simulate_health(&health)
                & simulate_gateway(&gateway)
                & simulate_cluster(&cluster)
        }
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn measure_placement(PlacementSimArgs { nodes, vms }: PlacementSimArgs) -> bool {
    let placement_bench::FailoverPlanningTimes { median, max, rehearsal, refusal, placed, down } =
        placement_bench::measure(nodes, vms);
    println!("losing one of {nodes} nodes with {vms} VMs: planned in {median:.1?} (median), {max:.1?} (maximum)");
    println!("the status rehearses all losses in {rehearsal:.1?}; {placed} VMs get a new host, {down} get none");
    println!("a command is checked in {refusal:.1?}");
    down == 0
}

fn simulate_protocol(args: &ProtocolSimArgs) -> bool {
    let ProtocolSimArgs { seeds, steps, control } = *args;
    let settings = ProtocolSimSettings { steps, control, print: seeds.trace, ..Default::default() };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("protocol", seeds, enough, |seed| protocol::run(seed, &settings))
}

fn simulate_volume(args: &VolumeSimArgs) -> bool {
    let VolumeSimArgs { seeds, steps, control } = *args;
    let settings = volume::VolumeSimSettings { steps, control, print: seeds.trace };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("volume", seeds, enough, |seed| volume::run(seed, &settings))
}

fn simulate_chaos(args: &ChaosSimArgs) -> bool {
    let ChaosSimArgs { seeds, control } = *args;
    let settings = chaos::ChaosSimSettings { control, print: seeds.trace, ..Default::default() };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("chaos", seeds, enough, |seed| chaos::run(seed, &settings))
}

fn simulate_healing(args: &HealingSimArgs) -> bool {
    let HealingSimArgs { seeds, control } = *args;
    let settings = healing::HealingSimSettings { control, rules: None, print: seeds.trace };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("healing", seeds, enough, |seed| healing::run(seed, &settings))
}

fn simulate_health(args: &HealthSimArgs) -> bool {
    let HealthSimArgs { seeds, control } = *args;
    let settings = health::HealthSimSettings { control, print: seeds.trace };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("health", seeds, enough, |seed| health::run(seed, &settings))
}

fn simulate_gateway(args: &GatewaySimArgs) -> bool {
    let GatewaySimArgs { seeds, control } = *args;
    let settings = gateway::GatewaySimSettings { control, print: seeds.trace };
    let enough = control.is_none().then_some(MILESTONES_AFTER);
    simulate("gateway", seeds, enough, |seed| gateway::run(seed, &settings))
}

fn simulate_cluster(args: &ClusterSimArgs) -> bool {
    let ClusterSimArgs { seeds, seconds, control, .. } = *args;
    let scenario = match args.scenario.as_deref().map(cluster::SimChaosScenario::read).transpose() {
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
    let settings =
        cluster::ClusterSimSettings { faults: Duration::from_secs(seconds), control, scenario, print: seeds.trace };
    let enough = (!planned).then_some(MILESTONES_AFTER / CLUSTER_RUN_COST);
    simulate("cluster", seeds, enough, |seed| cluster::run(seed, &settings))
}

/// Runs the seeds, printing the first failure in full and the others as one line each. With `enough` seeds it also
/// reports unreached milestones; a defect or scenario may prevent some. Returns true if there was neither.
fn simulate<T: SimCoverageCounts>(
    name: &str,
    seeds: SeedSweepArgs,
    enough: Option<u64>,
    run: impl Fn(u64) -> Result<T, Box<SimFailure>> + Sync,
) -> bool {
    let began = Instant::now();
    let SeedSweepResult { count, total, failures } = sweep(seeds, &run);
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
        let report = SeedSweepReport {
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

impl SeedSweepArgs {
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
struct SeedSweepResult<T> {
    /// Number of seeds.
    count: u64,
    total: T,
    /// Sorted by seed.
    failures: Vec<SimFailure>,
}

/// Runs seeds on all CPUs.
fn sweep<T: SimCoverageCounts>(
    seeds: SeedSweepArgs,
    run: &(impl Fn(u64) -> Result<T, Box<SimFailure>> + Sync),
) -> SeedSweepResult<T> {
    let began = Instant::now();
    let next = AtomicU64::new(seeds.first());
    let end = seeds.end();
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let work = || {
        let mut total = T::default();
        let mut failures = Vec::new();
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
    let mut total = T::default();
    let mut failures = Vec::new();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            let (outcome, mut found) = worker.join().expect("workers catch the panics of their runs");
            total.add(&outcome);
            failures.append(&mut found);
        }
    });
    failures.sort_by_key(|failure| failure.seed);
    SeedSweepResult { count: next.into_inner().min(end) - seeds.first(), total, failures }
}
