//! Simulates a careless operator, and hosts that change behind the cluster's back, to test that "healthy" is true.
//!
//! The real rehearsal, refusal, scheduler and state machine run against a [`model`] of hosts that knows their bridges
//! and pools. After each step of the [`operator`] the cluster settles, and the [`oracle`] checks three things:
//!
//! - If the rehearsal finds nothing, the loss of each host leaves no protected VM down or stalled.
//! - If it gives a command as the remedy, that command helps.
//! - A command that was not refused, and had no override, has exposed no VM for good.

mod model;
mod operator;
mod oracle;

use clap::ValueEnum;

use self::model::HealthWorld;
use crate::{CoverageMilestoneCounts, FaultCounts, SimFailure, panic_capture};

/// Steps of the operator in one run.
const STEPS: u64 = 80;

/// A deliberate defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HealthNegativeControl {
    /// The rehearsal does not ask the hosts.
    NoHostFacts,
    /// Health is read from each VM's flags.
    FlagsOnly,
    /// No command is refused for exposing a VM.
    NoRefusal,
    /// The log gives VMs memory that their hosts lack.
    NoMemoryAdmission,
}

impl HealthNegativeControl {
    /// Each defect is found by one of so many seeds.
    pub const SEEDS: u64 = 100;
}

/// A situation that at least one of many runs must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum HealthMilestone {
    /// A command was refused for exposing a VM.
    Refused,
    /// The rehearsal found an exposed VM.
    Unhealthy,
    /// A remedy has helped.
    Remedied,
    /// A VM was restarted after the loss of its host.
    Restarted,
    /// A secondary took over.
    TakenOver,
}

/// The kinds of faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum HealthFaultKind {
    /// A host loses a bridge, unknown to the log.
    BridgeGone,
    /// A pool stops working, unknown to the log.
    PoolBroken,
    /// A host of a healthy cluster is lost.
    HostLost,
}

/// The settings of a simulation.
#[derive(Debug, Clone, Copy, Default)]
pub struct HealthSimSettings {
    pub control: Option<HealthNegativeControl>,
    /// Print every line of the trace.
    pub print: bool,
}

/// The outcome of a run that broke no rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthSimOutcome {
    /// Faults that took hold.
    pub faults: FaultCounts<HealthFaultKind>,
    /// The milestones that were reached.
    pub milestones: CoverageMilestoneCounts<HealthMilestone>,
}

impl HealthSimOutcome {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.faults.add(&other.faults);
        self.milestones.add(&other.milestones);
    }
}

/// Runs one seed.
///
/// # Errors
/// The first rule that was broken.
pub fn run(seed: u64, settings: &HealthSimSettings) -> Result<HealthSimOutcome, Box<SimFailure>> {
    let mut world = HealthWorld::new(seed, *settings);
    let mut steps = 0;
    let result = panic_capture::catch(|| {
        world.bootstrap();
        while steps < STEPS {
            steps += 1;
            world.take_step()?;
            world.check_health()?;
        }
        Ok(())
    });
    result.map(|()| world.outcome).map_err(|what| {
        let control = settings.control.map(|control| format!(" --control {}", crate::option_name(&control)));
        let options = control.unwrap_or_default();
        Box::new(SimFailure { simulation: "health", seed, steps, what, tail: world.trace.tail(), options })
    })
}
