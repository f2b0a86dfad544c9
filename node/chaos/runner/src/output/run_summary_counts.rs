//! Counts of a long run, for its summary. Pure.

use std::collections::BTreeMap;

use crate::{
    inject::cli_outcome::CliRunOutcome, round::FaultRoundResult, scenario::operator_job::ChaosOperatorJobKind,
};

/// After so many commands without a success, something is wrong with the commands.
const FAILURES_MAX: u64 = 8;

/// The whole run, added up.
#[derive(Clone, Debug, Default)]
pub struct ChaosStats {
    /// Labs created.
    pub labs: u64,
    /// Faults by kind: those that took effect, and those that did not.
    pub faults: BTreeMap<&'static str, [u64; 2]>,
    /// Commands of jobs by kind and outcome.
    pub jobs: BTreeMap<ChaosOperatorJobKind, BTreeMap<CliRunOutcome, u64>>,
}

impl ChaosStats {
    /// Adds a round with this kind of fault.
    pub fn add(&mut self, fault: &'static str, played: &FaultRoundResult) {
        let [held, missed] = self.faults.entry(fault).or_default();
        let counted = if played.recorded.missed.is_none() { held } else { missed };
        *counted += 1;
        for (kind, outcome) in &played.outcomes {
            *self.jobs.entry(*kind).or_default().entry(*outcome).or_default() += 1;
        }
    }

    /// A message for each job kind that never succeeded, and so tested nothing.
    #[must_use]
    pub fn never_succeeded(&self) -> Vec<String> {
        let always_fails = |outcomes: &BTreeMap<CliRunOutcome, u64>| {
            !outcomes.contains_key(&CliRunOutcome::Done) && outcomes.values().sum::<u64>() >= FAILURES_MAX
        };
        let failing = self.jobs.iter().filter(|(_, outcomes)| always_fails(outcomes));
        failing.map(|(kind, _)| format!("no `{}` command succeeded", kind.name())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_never_succeed_are_reported() {
        let mut stats = ChaosStats::default();
        stats.jobs.entry(ChaosOperatorJobKind::Grow).or_default().insert(CliRunOutcome::Refused, FAILURES_MAX);
        assert_eq!(stats.never_succeeded(), ["no `grow` command succeeded"]);
        stats.jobs.entry(ChaosOperatorJobKind::Grow).or_default().insert(CliRunOutcome::Done, 1);
        assert_eq!(stats.never_succeeded(), Vec::<String>::new());
    }
}
