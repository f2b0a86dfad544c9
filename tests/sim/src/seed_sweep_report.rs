//! The machine-readable result of a seed sweep. `pollux-sim --json` prints it, and `deploy/prove` adds it to the
//! evidence.

use std::{collections::BTreeMap, fmt::Debug};

use serde::{Deserialize, Serialize};

use crate::{FaultHits, SimFailure, chaos, cluster, gateway, healing, health, protocol, volume};

/// Counts of a simulation, of one run or of many.
pub trait SimCoverageCounts: Default + Debug + Send {
    /// Adds those of another run.
    fn add(&mut self, other: &Self);

    /// Faults that took hold, for each kind that there is.
    fn faults(&self) -> BTreeMap<String, FaultHits>;

    /// Number of times that each milestone was reached, for all that there are.
    fn milestones(&self) -> BTreeMap<String, u64>;
}

/// The result of many seeds of one simulation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedSweepReport {
    /// The simulation, as the command line names it.
    pub simulation: String,
    /// The first seed.
    pub from: u64,
    /// Number of seeds.
    pub seeds: u64,
    /// Duration.
    pub seconds: u64,
    /// Faults that took hold in runs that broke no rule, by kind.
    pub faults: BTreeMap<String, FaultHits>,
    /// Number of times that each milestone was reached.
    pub milestones: BTreeMap<String, u64>,
    /// Seeds that broke a rule.
    pub broken: Vec<FailedSeed>,
}

/// A seed that broke a rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedSeed {
    pub seed: u64,
    /// The rule, and what broke it.
    pub what: String,
    /// The command that replays it.
    pub replay: String,
}

impl From<&SimFailure> for FailedSeed {
    fn from(failure: &SimFailure) -> Self {
        Self { seed: failure.seed, what: failure.what.clone(), replay: failure.replay() }
    }
}

/// The outcomes of all simulations have the same parts.
macro_rules! counts {
    ($($outcome:ty),*) => {$(
        impl SimCoverageCounts for $outcome {
            fn add(&mut self, other: &Self) {
                self.add(other);
            }

            fn faults(&self) -> BTreeMap<String, FaultHits> {
                self.faults.by_name()
            }

            fn milestones(&self) -> BTreeMap<String, u64> {
                self.milestones.by_name()
            }
        }
    )*};
}

counts!(
    protocol::ProtocolSimOutcome,
    volume::VolumeSimOutcome,
    cluster::ClusterSimOutcome,
    chaos::ChaosSimOutcome,
    healing::HealingSimOutcome,
    health::HealthSimOutcome,
    gateway::GatewaySimOutcome
);
