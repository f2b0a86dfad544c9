//! The report of a failed run, with the command to replay it.

use std::fmt;

/// A run that broke a rule.
#[derive(Debug, Clone)]
pub struct SimFailure {
    /// The simulation, as the command line names it.
    pub(crate) simulation: &'static str,
    pub seed: u64,
    /// Events until the failure; simulated milliseconds in the cluster simulation.
    pub steps: u64,
    /// The rule, and what broke it.
    pub what: String,
    /// The last lines of what happened.
    pub tail: Vec<String>,
    /// Options that the command line needs besides the seed.
    pub(crate) options: String,
}

impl SimFailure {
    /// The command that replays it.
    #[must_use]
    pub fn replay(&self) -> String {
        let Self { simulation, seed, options, .. } = self;
        format!("cargo run -p pollux-sim -- {simulation} --seed {seed} --trace{options}")
    }
}

/// The command-line options that replay a run with this defect and length. `flag` sets a length other than `default`.
pub(crate) fn replay_options(flag: &str, length: u64, default: u64, control: Option<impl clap::ValueEnum>) -> String {
    let length = (length != default).then(|| format!(" {flag} {length}"));
    let control = control.map(|control| format!(" --control {}", crate::option_name(&control)));
    length.into_iter().chain(control).collect()
}

impl fmt::Display for SimFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.tail {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "seed {}: {}", self.seed, self.what)?;
        write!(f, "replay: {}", self.replay())
    }
}
