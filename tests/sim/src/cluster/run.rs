//! One run: founding, the safety phase, the liveness phase, the verdict.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pollux_state::level::LEVEL;

use super::{
    CALM_MAX, Control, Milestone,
    chance::Chance,
    fault::FaultKind,
    faults::Faults,
    operator::Operator,
    recorder::Recorder,
    scenario::Scenario,
    user::{User, VMS},
    world::World,
};
use crate::{Failure, Milestones, Rng, panics};

/// Runs of a thousand in which one host joins and another one leaves.
const MEMBERS_CHANGE_PERMILLE: u64 = 500;

/// Runs of a thousand in which all hosts begin with an older version, and are upgraded one after the other.
const OLD_PERMILLE: u64 = 300;

/// Runs of a thousand in which the VMs have volumes.
const VOLUMES_PERMILLE: u64 = 500;

/// The slowest way of a datagram, and the steps in which the simulated world moves, in milliseconds. A step costs the same however long it
/// is, and delivers what has arrived since the last one.
const PACES: [[u64; 2]; 3] = [[2, 1], [5, 2], [20, 5]];

/// The settings of a simulation.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Length of the safety phase, in simulated time.
    pub faults: Duration,
    /// A defect put in on purpose.
    pub control: Option<Control>,
    /// Faults from a file, instead of those by chance.
    pub scenario: Option<Scenario>,
    /// Print what happens.
    pub print: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self { faults: Duration::from_secs(20), control: None, scenario: None, print: false }
    }
}

/// The outcome of a run that broke no rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Of the order of decisions about the VM.
    pub trace_hash: u64,
    /// Entries of the log.
    pub entries: u64,
    /// Proposals that were acknowledged to the user.
    pub acknowledged: u64,
    /// Frames that left machines.
    pub frames: u64,
    /// Writes to volumes that were acknowledged.
    pub writes: u64,
    /// Starts of guests from nothing.
    pub boots: u64,
    /// Moves that arrived.
    pub moves: u64,
    /// Moves that did not.
    pub failed: u64,
    /// Moves that were cancelled.
    pub cancelled: u64,
    /// VMs that were started elsewhere because their host had fallen silent.
    pub restarts: u64,
    /// VMs that their second nodes took over.
    pub takeovers: u64,
    /// Faults.
    pub faults: crate::Faults<FaultKind>,
    /// Crashes among them.
    pub crashes: u64,
    /// Time that the cluster took to come to rest after the last fault, in simulated milliseconds; of several runs the
    /// longest.
    pub calm_ms_max: u64,
    /// The milestones that were reached.
    pub milestones: Milestones<Milestone>,
}

impl Outcome {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.entries += other.entries;
        self.acknowledged += other.acknowledged;
        self.frames += other.frames;
        self.writes += other.writes;
        self.boots += other.boots;
        self.moves += other.moves;
        self.failed += other.failed;
        self.cancelled += other.cancelled;
        self.restarts += other.restarts;
        self.takeovers += other.takeovers;
        self.faults.add(&other.faults);
        self.crashes += other.crashes;
        self.calm_ms_max = self.calm_ms_max.max(other.calm_ms_max);
        self.milestones.add(&other.milestones);
    }
}

/// Runs one seed.
///
/// # Errors
/// The first rule that was broken, be it seen by the recorder or by an assertion anywhere.
pub fn run(seed: u64, settings: &Settings) -> Result<Outcome, Box<Failure>> {
    let recorder = Arc::new(Recorder::new(settings.print, settings.control));
    let what = match panics::watched(|| play(seed, settings, &recorder)) {
        Ok(outcome) => return Ok(outcome),
        Err(what) => what,
    };
    let mut options = String::new();
    if settings.faults != Settings::default().faults {
        options += &format!(" --seconds {}", settings.faults.as_secs());
    }
    if let Some(control) = settings.control {
        options += &format!(" --control {}", control.name());
    }
    options += &settings.scenario.as_ref().map(Scenario::options).unwrap_or_default();
    let (steps, tail) = (recorder.now_ms(), recorder.tail());
    Err(Box::new(Failure { simulation: "cluster", seed, steps, what, tail, options }))
}

fn play(seed: u64, settings: &Settings, recorder: &Arc<Recorder>) -> Result<Outcome, String> {
    let mut dice = Rng::new(seed);
    let [latency, tick] = dice.pick(&PACES).map(Duration::from_millis);
    // In memory, where no mark waits for a disk.
    let marks = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let marks = marks.map_err(|error| format!("no place for marks: {error}"))?;
    let mut world = World::new(&mut dice, (latency, tick), marks.path(), recorder)?;
    let mut user = User::new(Rng::new(dice.bits()), recorder.clone());
    let mut faults = Faults::new(Rng::new(dice.bits()), latency, recorder.clone());
    let mut operator = match &settings.scenario {
        Some(scenario) => {
            world.have_volumes();
            world.found(&mut user, &scenario.vms())?;
            scenario.play(seed, settings.faults, &mut world, &mut user, &mut faults)?;
            Operator::idle()
        }
        None => play_by_chance(settings, &mut dice, &mut world, &mut user, &mut faults)?,
    };
    let most = settings.scenario.as_ref().map_or(CALM_MAX, Scenario::calm_max);

    recorder.note("faults are over".into());
    faults.stop(&mut world);
    recorder.calm_down();
    operator.calm_down(world.now());
    let calm_ms_max = world.come_to_rest(&mut user, &mut operator, most)?;
    let seen = recorder.seen();
    Ok(Outcome {
        trace_hash: recorder.trace_hash(),
        entries: recorder.entries(),
        acknowledged: user.acknowledged.len() as u64,
        frames: seen.frames,
        writes: seen.writes,
        boots: seen.boots,
        moves: seen.moves,
        failed: seen.failed,
        cancelled: seen.cancelled,
        restarts: seen.restarts,
        takeovers: seen.takeovers,
        faults: faults.begun,
        crashes: faults.crashes,
        calm_ms_max,
        milestones: recorder.milestones(),
    })
}

/// The safety phase: faults, users and an operator by chance.
fn play_by_chance(
    settings: &Settings,
    dice: &mut Rng,
    world: &mut World<'_>,
    user: &mut User,
    faults: &mut Faults,
) -> Result<Operator, String> {
    let alone = settings.control.is_some_and(|control| control.shows_under().is_some());
    if alone {
        world.recorder.calm_down();
    }
    if settings.control == Some(Control::LevelOverstated) || (!alone && dice.chance(OLD_PERMILLE)) {
        world.places.iter().for_each(|place| place.level.store(LEVEL - 1, Ordering::Relaxed));
    }
    if settings.control.map_or_else(|| dice.chance(VOLUMES_PERMILLE), |control| control == Control::ReplicaLeftBehind) {
        world.have_volumes();
    }
    let vms = VMS.map(|(name, protection)| (name.to_owned(), protection));
    world.found(user, &vms)?;
    let change = settings.control == Some(Control::ClonedHost) || (!alone && dice.chance(MEMBERS_CHANGE_PERMILLE));
    let newcomer = change.then(|| world.newcomer.clone());
    let mut operator = Operator::new(Rng::new(dice.bits()), world.now(), newcomer, &world.places);
    let mut chance = Chance::new(Rng::new(dice.bits()), world.now(), settings.faults);
    if !alone {
        world.break_links(dice.pick(&[0.0, 0.0, 0.000_5, 0.005]));
    }
    let end = world.now() + settings.faults;
    while world.now() < end {
        world.step()?;
        user.listen(&world.places);
        user.act(world.now(), &world.places);
        operator.act(world, user);
        faults.end_due(world);
        chance.act(faults, world);
    }
    Ok(operator)
}
