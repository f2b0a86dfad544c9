//! The verdict on a run, by its record. Pure.
//!
//! ```text
//!   record --> each rule looks at it --> findings --> FAIL          a rule about the cluster was broken
//!                                                 --> INCONCLUSIVE  none was, but a rule about the run itself
//!                                                 --> PASS          every rule was looked at, and none was broken
//! ```
//!
//! One more rule is one more variant of [`Rule`], with a line in its methods and one in the tests, which also show that nothing else finds the
//! same defect.

mod rules;

use serde::{Deserialize, Serialize};

use crate::{
    figures::grouped,
    record::{Record, Round},
};

pub use rules::Rule;

/// The verdict on a run. The worst of several is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Every rule was looked at, and none was broken.
    Pass,
    /// It broke none, but too little was looked at.
    Inconclusive,
    /// The cluster broke a rule.
    Fail,
}

impl Verdict {
    /// In one word.
    #[must_use]
    pub const fn word(self) -> &'static str {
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
pub struct Finding {
    /// The rule.
    pub rule: Rule,
    /// Number of the round; `None`: it is about the whole run.
    pub round: Option<u32>,
    /// Name of the VM, if it is about one.
    pub vm: Option<String>,
    /// Description, with the figures.
    pub what: String,
    /// Next step for the reader.
    pub todo: String,
}

/// The verdict with its reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judgement {
    /// The verdict.
    pub verdict: Verdict,
    /// Broken rules: those about the cluster first, each kind in the order of the run.
    pub findings: Vec<Finding>,
    /// Each rule, with the number of times that it was looked at.
    pub looks: Vec<(Rule, u64)>,
}

/// Judges a run by all rules.
#[must_use]
pub fn judge(record: &Record) -> Judgement {
    judge_by(&Rule::ALL, record)
}

/// Judges one round, as if the run had no other.
#[must_use]
pub fn judge_round(record: &Record, round: &Round) -> Judgement {
    let Record { limits, users_own, .. } = *record;
    judge(&Record { limits, users_own, rounds: vec![round.clone()], ..Record::default() })
}

/// Judges a run by some rules.
pub(crate) fn judge_by(rules: &[Rule], record: &Record) -> Judgement {
    let (mut findings, mut looks) = (Vec::new(), Vec::new());
    for rule in rules {
        let looked = rule.look(record);
        looks.push((*rule, looked.times));
        findings.extend(looked.findings);
    }
    let verdict = if findings.iter().any(|finding| finding.rule.is_about_cluster()) {
        Verdict::Fail
    } else if findings.is_empty() {
        Verdict::Pass
    } else {
        Verdict::Inconclusive
    };
    Judgement { verdict, findings, looks }
}

impl Judgement {
    /// The reason in one line: the first broken rule, or the figures of a run that passed.
    #[must_use]
    pub fn reason(&self, record: &Record) -> String {
        if let Some(first) = self.findings.first() {
            let more = match self.findings.len() - 1 {
                0 => String::new(),
                more => format!(" (and {more} more)"),
            };
            return format!("{}{more}", first.what);
        }
        let held = record.rounds.iter().filter(|round| round.missed.is_none()).count();
        let answers = if Rule::NothingLost.is_for(record) {
            format!("{} answers, none lost", grouped(self.times(Rule::NothingLost)))
        } else {
            "each VM answered in time".to_owned()
        };
        let faults = record.rounds.len();
        format!("{held} of {faults} faults took hold; {answers}; one owner; protected again each time")
    }

    /// Number of times that a rule was looked at.
    #[must_use]
    pub fn times(&self, rule: Rule) -> u64 {
        self.looks.iter().find(|(looked, _)| *looked == rule).map_or(0, |(_, times)| *times)
    }
}

#[cfg(test)]
mod tests;
