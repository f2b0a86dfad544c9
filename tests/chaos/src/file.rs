//! The scenario file: the faults of a run, and the limits for what they may cost. Pure.
//!
//! Its format is described in `docs/cli.md`, "A scenario of faults"; a test reads the example there.
//!
//! A file that is read and written again is the same. [`Chance`] decides what it leaves open; written down with that, it repeats the run.

mod address;
mod canary;
mod chance;
mod read;
mod target;
#[cfg(test)]
mod tests;
mod value;
mod write;

use std::time::Duration;

use pollux_state::chaos::FaultKind;

pub use address::{Address, Url};
pub use canary::{Canary, Place};
pub use chance::Chance;
pub use read::FileError;
pub use target::Target;
pub use value::ValueError;

use crate::record::Limits;

/// A scenario file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScenarioFile {
    /// Seed for what the file leaves open.
    pub seed: Option<u64>,
    /// Limits for outages and recovery.
    pub within: Limits,
    /// An address that answers whatever happens to the cluster. While it is silent, the watcher is blind.
    pub reference: Option<Address>,
    /// Addresses of users' VMs that are watched.
    pub watches: Vec<Watch>,
    /// VMs that the run makes for itself on users' hosts.
    pub canaries: Vec<Canary>,
    /// Faults in their order. None: the seed chooses, until the time is over.
    pub faults: Vec<Entry>,
}

impl ScenarioFile {
    /// The addresses that are asked: those of the watches in their order, and the reference.
    #[must_use]
    pub fn addresses(&self) -> Vec<Address> {
        self.watches.iter().map(|watch| &watch.at).chain(&self.reference).cloned().collect()
    }

    /// The same file, in which canaries are watched like users' VMs.
    #[must_use]
    pub fn with_canaries_watched(&self) -> Self {
        let watches = self.watches.iter().cloned().chain(self.canaries.iter().map(Canary::watch)).collect();
        Self { watches, ..self.clone() }
    }
}

/// A VM that is watched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    /// Name of the VM behind it.
    pub vm: String,
    /// Its address.
    pub at: Address,
    /// Longest silence before the run ends.
    pub stop: Option<Duration>,
}

/// One fault of a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The fault.
    pub fault: FaultKind,
    /// Its victim. `None`: the seed chooses.
    pub on: Option<Target>,
    /// Its duration. `None`: the seed chooses, or it is over at once.
    pub lasts: Option<Duration>,
    /// Time before it, since the cluster was well. `None`: the seed chooses.
    pub after: Option<Duration>,
    /// It is done to the node's VMs, too.
    pub with_vms: bool,
    /// It is done to the disk of the node's log, and not to its pools.
    pub of_log: bool,
    /// Words for `pollux`: an operator's work at the same time.
    pub meanwhile: Option<String>,
}

/// True if a scenario can do this fault to that.
#[must_use]
pub fn fits(fault: FaultKind, target: &Target) -> bool {
    match target {
        Target::Owner(_) | Target::Second(_) => true,
        Target::Leader | Target::Node(_) | Target::Label(_) => fault != FaultKind::KillVm,
        Target::Between(..) | Target::Towards { .. } => fault == FaultKind::Cut,
    }
}

/// True if the fault lasts for as long as a scenario wants. The others are over as soon as they have happened.
#[must_use]
pub const fn lasts(fault: FaultKind) -> bool {
    fault.takes_ms_max().is_none()
}

impl Entry {
    /// One that leaves everything else open.
    #[must_use]
    pub const fn new(fault: FaultKind) -> Self {
        Self { fault, on: None, lasts: None, after: None, with_vms: false, of_log: false, meanwhile: None }
    }

    /// As reports have it: `kill leader 12s`.
    #[must_use]
    pub fn text(&self) -> String {
        let on = self.on.as_ref().map(ToString::to_string);
        let with_vms = self.with_vms.then(|| "with its VMs".to_owned());
        let lasts = self.lasts.map(|time| humantime::format_duration(time).to_string());
        let of_log = self.of_log.then(|| "log of".to_owned());
        let words = [Some(self.fault.name().to_owned()), of_log, on, with_vms, lasts];
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}
