//! The scenario file: the faults of a run and its outage limits. Pure.
//!
//! The format is described in `docs/cli.md`, "A scenario of faults"; a test parses the example there.
//!
//! Parsing and writing round-trip. [`FaultRandomizer`] fills in omitted values, and the completed file repeats the run.

mod canary;
mod parse;
mod probe_address;
mod random_defaults;
mod target;
#[cfg(test)]
mod tests;
mod value_error;
mod write;

use std::time::Duration;

use pollux_state::chaos::FaultKind;

pub use canary::{CanaryAddress, CanaryVmSpec};
pub use parse::ScenarioParseError;
pub use probe_address::{ProbeAddress, ProbeUrl};
pub use random_defaults::FaultRandomizer;
pub use target::FaultTarget;
pub use value_error::ScenarioValueError;

use crate::{
    judge::record::{FaultRoundRecord, OutageLimits},
    scenario::site_fault::SiteFault,
};

/// A user's script for a chaos run, parsed: the faults, the VMs to watch and the outage limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScenarioFile {
    /// Seed for what the file leaves open.
    pub seed: Option<u64>,
    /// Limits for outages and recovery.
    pub within: OutageLimits,
    /// An address that responds regardless of the cluster. While it is down, outages cannot be observed.
    pub reference: Option<ProbeAddress>,
    /// Addresses of users' VMs that are watched.
    pub watches: Vec<ScenarioWatchedVm>,
    /// VMs that the run creates on the user's hosts.
    pub canaries: Vec<CanaryVmSpec>,
    /// Faults in their order. None: the seed chooses, until the time is over.
    pub faults: Vec<ScenarioFaultEntry>,
}

impl ScenarioFile {
    /// The addresses to probe: those of the watches in order, then the reference.
    #[must_use]
    pub fn addresses(&self) -> Vec<ProbeAddress> {
        self.watches.iter().map(|watch| &watch.at).chain(&self.reference).cloned().collect()
    }

    /// The same file, in which canaries are watched like users' VMs.
    #[must_use]
    pub fn with_canaries_watched(&self) -> Self {
        let watches = self.watches.iter().cloned().chain(self.canaries.iter().map(CanaryVmSpec::watch)).collect();
        Self { watches, ..self.clone() }
    }
}

/// A VM that is watched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScenarioWatchedVm {
    /// Name of the VM behind it.
    pub vm: String,
    pub at: ProbeAddress,
    /// Longest outage before the run stops.
    pub stop: Option<Duration>,
}

/// One fault of a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScenarioFaultEntry {
    pub fault: FaultKind,
    /// A hardware failure instead, to which `fault` is only the nearest kind.
    pub site: Option<SiteFault>,
    /// Its victim. `None`: the seed chooses.
    pub on: Option<FaultTarget>,
    /// Its duration. `None`: the seed chooses, or it is instantaneous.
    pub duration: Option<Duration>,
    /// Delay after the cluster is healthy. `None`: the seed chooses.
    pub after: Option<Duration>,
    /// Also applies to the node's VMs.
    pub with_vms: bool,
    /// Targets the disk of the node's log instead of its pools.
    pub of_log: bool,
    /// `pollux` arguments of a concurrent operator command.
    pub command: Option<String>,
}

/// True if this fault kind can apply to this target.
#[must_use]
pub fn is_valid_target(fault: FaultKind, target: &FaultTarget) -> bool {
    match target {
        FaultTarget::Owner(_) | FaultTarget::Secondary(_) => true,
        FaultTarget::Leader | FaultTarget::Node(_) | FaultTarget::Label(_) => fault != FaultKind::KillVm,
        FaultTarget::Between(..) | FaultTarget::Towards { .. } => fault == FaultKind::Cut,
    }
}

impl ScenarioFaultEntry {
    /// An entry with only the kind specified.
    #[must_use]
    pub const fn new(fault: FaultKind) -> Self {
        Self { fault, site: None, on: None, duration: None, after: None, with_vms: false, of_log: false, command: None }
    }

    /// The same for a hardware failure.
    #[must_use]
    pub fn at_site(site: SiteFault) -> Self {
        Self { site: Some(site), ..Self::new(site.nearest_kind()) }
    }

    /// The name of its kind.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.site.map_or(self.fault.name(), SiteFault::name)
    }

    /// True if it takes a duration. The others are instantaneous or permanent.
    #[must_use]
    pub fn lasts(&self) -> bool {
        self.site.map_or(self.fault.one_shot_ms_max().is_none(), SiteFault::has_duration)
    }

    /// The record of its round, before anything is known of the outcome.
    pub(crate) fn round_record(&self, number: u32) -> FaultRoundRecord {
        FaultRoundRecord { number, fault: self.text(), kind: self.name().to_owned(), ..Default::default() }
    }

    /// The report form: `kill leader 12s`.
    #[must_use]
    pub fn text(&self) -> String {
        let mut words = vec![self.name().to_owned()];
        if self.of_log {
            words.push("log of".to_owned());
        }
        if let Some(target) = &self.on {
            words.push(target.to_string());
        }
        if self.with_vms {
            words.push("with its VMs".to_owned());
        }
        if let Some(duration) = self.duration {
            words.push(humantime::format_duration(duration).to_string());
        }
        words.join(" ")
    }
}
