//! One run: the safety phase, the liveness phase, the verdict.

use super::{
    Time, UNIT_BYTES, VolumeNegativeControl,
    milestone::{VolumeSimFaultKind, VolumeSimMilestone},
    world::{VolumeSimWorld, replica, store_index},
};
use crate::{CoverageMilestoneCounts, FaultCounts, SimFailure, failure_report::replay_options, panic_capture};

/// Steps between checks of the dirty bitmaps.
const BITMAP_CHECK_EVERY: u64 = 64;
/// Steps of the liveness phase, at most.
const CONVERGE_STEPS_MAX: u64 = 60_000;
/// Share of runs that end with a comparison under continuous writes, which takes as long as the rest of the run.
const HOT_PERMILLE: u64 = 250;
/// All must be equal within this time.
const CONVERGE_MS_MAX: Time = 120_000;

/// The settings of a simulation.
#[derive(Debug, Clone)]
pub struct VolumeSimSettings {
    /// Steps of the safety phase.
    pub steps: u64,
    /// A deliberate defect.
    pub control: Option<VolumeNegativeControl>,
    /// Print every line of the trace.
    pub print: bool,
}

impl Default for VolumeSimSettings {
    fn default() -> Self {
        Self { steps: 6_000, control: None, print: false }
    }
}

/// The outcome of a run that broke no rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSimOutcome {
    /// Hash of the trace; identical for the same seed and settings.
    pub trace_hash: u64,
    /// Events.
    pub steps: u64,
    /// Requests that were acknowledged.
    pub acknowledged: u64,
    /// Requests that failed and were retried.
    pub parked: u64,
    /// Mirrors that began.
    pub hosts: u64,
    /// Replicas that left the set.
    pub left: u64,
    /// Replicas that joined it while faults went on.
    pub joined: u64,
    /// Guests that migrated.
    pub migrated: u64,
    /// Mirrors that were sealed.
    pub sealed: u64,
    /// Guests that came back.
    pub returned: u64,
    /// Guests that stopped cleanly, with nothing left to copy.
    pub stopped: u64,
    /// Replicas that were added.
    pub added: u64,
    /// Replicas that were removed.
    pub removed: u64,
    /// Pieces that were compared.
    pub compared: u64,
    /// Backups that were completed.
    pub backups: u64,
    /// Faults that took hold.
    pub faults: FaultCounts<VolumeSimFaultKind>,
    /// The milestones that were reached.
    pub milestones: CoverageMilestoneCounts<VolumeSimMilestone>,
}

impl VolumeSimOutcome {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.steps += other.steps;
        self.acknowledged += other.acknowledged;
        self.parked += other.parked;
        self.hosts += other.hosts;
        self.left += other.left;
        self.joined += other.joined;
        self.migrated += other.migrated;
        self.sealed += other.sealed;
        self.returned += other.returned;
        self.stopped += other.stopped;
        self.added += other.added;
        self.removed += other.removed;
        self.compared += other.compared;
        self.backups += other.backups;
        self.faults.add(&other.faults);
        self.milestones.add(&other.milestones);
    }
}

/// Runs one seed.
///
/// # Errors
/// The first rule that was broken, be it seen by the oracle or by an assertion of the code under test.
pub fn run(seed: u64, settings: &VolumeSimSettings) -> Result<VolumeSimOutcome, Box<SimFailure>> {
    let mut world = VolumeSimWorld::new(seed, settings.clone());
    let mut steps = 0;
    if let Err(what) = panic_capture::catch(|| run_phases(&mut world, &mut steps)) {
        let options = replay_options("--steps", settings.steps, VolumeSimSettings::default().steps, settings.control);
        let tail = world.trace.tail();
        return Err(Box::new(SimFailure { simulation: "volume", seed, steps, what, tail, options }));
    }
    Ok(VolumeSimOutcome { trace_hash: world.trace.hash(), steps, ..world.outcome })
}

fn run_phases(world: &mut VolumeSimWorld, steps: &mut u64) -> Result<(), String> {
    while *steps < world.settings.steps {
        step(world, steps)?;
    }
    world.end_faults();
    // A guest that stops or migrates ends its mirror, and any pending comparison with it.
    let unsettled =
        |world: &VolumeSimWorld| world.unconverged().or_else(|| world.is_paused().then(|| "the guest leaves".into()));
    run_until(world, steps, unsettled)?;
    if world.rng.chance(HOT_PERMILLE) {
        world.start_hot_writes();
        run_until(world, steps, VolumeSimWorld::pending_comparison)?;
        world.stop_hot_writes();
        run_until(world, steps, unsettled)?;
    }
    // The guest must not read the corrupt unit before the repair.
    world.pause_permanently();
    run_until(world, steps, |world| (!world.is_quiesced()).then(|| "reads are under way".into()))?;
    world.inject_corruption();
    run_until(world, steps, |world| world.pending_repair().or_else(|| world.unconverged()))?;
    world.check_end()
}

/// Steps until nothing is pending.
fn run_until(
    world: &mut VolumeSimWorld,
    steps: &mut u64,
    pending: impl Fn(&VolumeSimWorld) -> Option<String>,
) -> Result<(), String> {
    let until = world.now + CONVERGE_MS_MAX;
    let steps_max = *steps + CONVERGE_STEPS_MAX;
    loop {
        step(world, steps)?;
        let Some(pending) = pending(world) else { return Ok(()) };
        if world.now > until || *steps > steps_max {
            return Err(format!("the replicas do not converge: {pending}"));
        }
    }
}

fn step(world: &mut VolumeSimWorld, steps: &mut u64) -> Result<(), String> {
    *steps += 1;
    world.step();
    if steps.is_multiple_of(BITMAP_CHECK_EVERY) {
        world.check_bitmaps();
    }
    world.violation.clone().map_or(Ok(()), Err)
}

impl VolumeSimWorld {
    /// Why the volume is not fully synced and idle, if it is not.
    fn unconverged(&self) -> Option<String> {
        let Some(host) = &self.host else { return Some("no guest runs".into()) };
        let status = host.mirror.status();
        if self.log.members != self.replicas() {
            return Some(format!("the set is {:?}; {status:?}", self.log.members));
        }
        if status.hot_extents > 0 || status.replicas.iter().any(|replica| !replica.healthy || replica.missing_bytes > 0)
        {
            return Some(format!("{status:?}"));
        }
        let active = |store: &usize| !self.stores[*store].marks().active().is_empty();
        if let Some(store) = self.log.replicas.iter().map(|id| store_index(*id)).find(active) {
            return Some(format!("{} has active extents", replica(store)));
        }
        self.guest.open.values().any(|open| open.kind.is_write()).then(|| "writes are under way".into())
    }

    fn check_end(&self) -> Result<(), String> {
        for unit in 0..self.size / UNIT_BYTES {
            let held: Vec<u64> = self.log.replicas.iter().map(|id| self.stores[store_index(*id)].get(unit)).collect();
            if held.iter().any(|stamp| *stamp != held[0]) {
                return Err(format!("the replicas differ in unit {unit}: {held:?}"));
            }
            self.oracle.check_end(unit, held[0])?;
        }
        Ok(())
    }
}
