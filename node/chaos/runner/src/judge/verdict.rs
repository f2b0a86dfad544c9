//! Derives the verdict on a run from its record. Pure.
//!
//! ```text
//!   record --> check each rule --> findings --> FAIL          a cluster rule was violated
//!                                           --> INCONCLUSIVE  only a rule about the run itself was
//!                                           --> PASS          every rule was checked, and none was violated
//! ```
//!
//! To add a rule, add a variant of [`VerdictRule`], an arm in its methods and a case in the tests, which also show that
//! no other rule finds the same defect.

mod rules;

use serde::{Deserialize, Serialize};

use crate::{
    judge::record::{ChaosRunRecord, FaultRoundRecord},
    output::formatting::format_count,
};

pub use rules::VerdictRule;

/// The verdict on a run. The worst of several is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChaosVerdict {
    /// Every rule was checked, and none was violated.
    Pass,
    /// The cluster violated no rule, but too little was checked.
    Inconclusive,
    /// The cluster broke a rule.
    Fail,
}

impl ChaosVerdict {
    /// In one word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pass => "PASS",
            Self::Fail => "FAIL",
            Self::Inconclusive => "INCONCLUSIVE",
        }
    }

    /// Exit code of the program.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Pass => 0,
            Self::Fail => 11,
            Self::Inconclusive => 12,
        }
    }
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChaosRuleViolation {
    pub rule: VerdictRule,
    /// Number of the round; `None`: it is about the whole run.
    pub round: Option<u32>,
    /// Name of the VM, if it is about one.
    pub vm: Option<String>,
    /// Description, with the figures.
    pub what: String,
    /// Next step for the reader.
    pub todo: String,
}

/// The outcome of a run, with the rules that it broke and how often each rule was checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChaosVerdictWithReasons {
    pub verdict: ChaosVerdict,
    /// Broken rules: those about the cluster first, each kind in the order of the run.
    pub findings: Vec<ChaosRuleViolation>,
    /// Each rule, with the number of times that it was checked.
    pub checks: Vec<(VerdictRule, u64)>,
}

/// Judges a run by all rules.
#[must_use]
pub fn judge(record: &ChaosRunRecord) -> ChaosVerdictWithReasons {
    judge_by(&VerdictRule::ALL, record)
}

/// Judges one round, as if the run had no other.
#[must_use]
pub fn judge_round(record: &ChaosRunRecord, round: &FaultRoundRecord) -> ChaosVerdictWithReasons {
    let ChaosRunRecord { limits, users_own, .. } = *record;
    judge(&ChaosRunRecord { limits, users_own, rounds: vec![round.clone()], ..ChaosRunRecord::default() })
}

/// Judges a run by some rules.
pub(crate) fn judge_by(rules: &[VerdictRule], record: &ChaosRunRecord) -> ChaosVerdictWithReasons {
    let mut findings = Vec::new();
    let mut checks = Vec::new();
    for rule in rules {
        let checked = rule.check(record);
        checks.push((*rule, checked.times));
        findings.extend(checked.findings);
    }
    let verdict = if findings.iter().any(|finding| finding.rule.is_about_cluster()) {
        ChaosVerdict::Fail
    } else if findings.is_empty() {
        ChaosVerdict::Pass
    } else {
        ChaosVerdict::Inconclusive
    };
    ChaosVerdictWithReasons { verdict, findings, checks }
}

impl ChaosVerdictWithReasons {
    /// The reason in one line: the first broken rule, or the figures of a run that passed.
    #[must_use]
    pub fn reason(&self, record: &ChaosRunRecord) -> String {
        if let Some(first) = self.findings.first() {
            let more = match self.findings.len() - 1 {
                0 => String::new(),
                more => format!(" (and {more} more)"),
            };
            return format!("{}{more}", first.what);
        }
        let held = record.applied_rounds().count();
        let answers = if VerdictRule::NothingLost.applies_to(record) {
            format!("{} acknowledged requests, none lost", format_count(self.check_count(VerdictRule::NothingLost)))
        } else {
            "each VM responded in time".to_owned()
        };
        let faults = record.rounds.len();
        format!("{held} of {faults} faults took effect; {answers}; one owner; protected again each time")
    }

    /// Number of times that a rule was checked.
    #[must_use]
    pub fn check_count(&self, rule: VerdictRule) -> u64 {
        self.checks.iter().find(|(checked, _)| *checked == rule).map_or(0, |(_, times)| *times)
    }
}

#[cfg(test)]
mod tests;
