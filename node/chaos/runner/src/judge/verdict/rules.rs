//! The rules: seven about the cluster, six about the run itself.

use super::ChaosRuleViolation;
use crate::{
    judge::record::{
        ChaosRunRecord, FaultEffectOnVm, FaultRoundRecord, LinearizabilityResult, ObservedOutage, OutageLimits,
        PostFaultRecoveryResult, SplitBrainCheck,
    },
    lab::guest_definitions::LabGuestProtection,
    output::formatting::format_ms,
};

/// Advice for what no cluster may do, whatever happens to it.
const REPORT: &str = "this is a bug in Pollux: report it, with the directory of this run";
/// Advice for an unlucky run.
const REPEAT: &str = "repeat the run";

/// A promise of the cluster against which a chaos run is judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VerdictRule {
    /// No VM runs twice.
    OneOwner,
    /// Acknowledged requests and flushed blocks are never lost.
    NothingLost,
    /// Reads and writes of a value are linearizable across all clients and nodes.
    Linearizable,
    /// A VM reboots only for a reason, and a lockstep VM never.
    NoUnexpectedReboot,
    /// No outage is longer than its limit.
    WithinLimits,
    /// After each fault every VM is protected again in time.
    ProtectedAgain,
    /// All other guarantees hold.
    OtherGuarantees,
    /// Every fault took effect.
    FaultsApplied,
    /// Every check was made.
    ChecksMade,
    /// A fault hit a protected VM.
    ProtectedHit,
    /// The prober did not stall.
    WatcherAwake,
    /// The run was not stopped.
    Finished,
    /// Every cluster rule was checked.
    AllChecked,
}

/// The result of checking a record against one rule.
#[derive(Debug, Default)]
pub(super) struct VerdictRuleResult {
    /// Number of times that the rule could have been broken.
    pub(super) times: u64,
    pub(super) findings: Vec<ChaosRuleViolation>,
}

/// One check: the number of chances to violate the rule, and each violation with advice.
type CheckResult = (u64, Vec<(String, &'static str)>);

type Check<T> = fn(&OutageLimits, &T) -> CheckResult;

impl VerdictRule {
    /// All of them: those about the cluster first.
    pub const ALL: [Self; 13] = [
        Self::OneOwner,
        Self::NothingLost,
        Self::Linearizable,
        Self::NoUnexpectedReboot,
        Self::WithinLimits,
        Self::ProtectedAgain,
        Self::OtherGuarantees,
        Self::FaultsApplied,
        Self::ChecksMade,
        Self::ProtectedHit,
        Self::WatcherAwake,
        Self::Finished,
        Self::AllChecked,
    ];

    /// True if a violation is the cluster's, and a FAIL. The other rules are about the run, and make it INCONCLUSIVE.
    #[must_use]
    pub const fn is_about_cluster(self) -> bool {
        match self {
            Self::OneOwner
            | Self::NothingLost
            | Self::Linearizable
            | Self::NoUnexpectedReboot
            | Self::WithinLimits
            | Self::ProtectedAgain
            | Self::OtherGuarantees => true,
            Self::FaultsApplied
            | Self::ChecksMade
            | Self::ProtectedHit
            | Self::WatcherAwake
            | Self::Finished
            | Self::AllChecked => false,
        }
    }

    /// True if this kind of run checks the rule.
    #[must_use]
    pub fn applies_to(self, record: &ChaosRunRecord) -> bool {
        // On the user's hosts only canaries have a ledger, and nothing checks linearizability.
        if self == Self::NothingLost {
            return !record.users_own || record.effects().any(|effect| effect.answers.is_some());
        }
        if self == Self::Linearizable {
            return !record.users_own;
        }
        true
    }

    /// The rule as a short sentence.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::OneOwner => "one owner",
            Self::NothingLost => "no acknowledged request or flushed block is lost",
            Self::Linearizable => "all responses are linearizable",
            Self::NoUnexpectedReboot => "no VM reboots unexpectedly",
            Self::WithinLimits => "no outage is longer than its limit",
            Self::ProtectedAgain => "every VM is protected again in time",
            Self::OtherGuarantees => "all other guarantees hold",
            Self::FaultsApplied => "every fault took effect",
            Self::ChecksMade => "every check was made",
            Self::ProtectedHit => "a protected VM was hit",
            Self::WatcherAwake => "the prober did not stall",
            Self::Finished => "the run was not stopped",
            Self::AllChecked => "every rule was checked",
        }
    }

    pub(super) fn check(self, record: &ChaosRunRecord) -> VerdictRuleResult {
        match self {
            Self::OneOwner => self.check_effects(record, one_owner),
            Self::NothingLost => self.check_effects(record, nothing_lost),
            Self::Linearizable => {
                let mut result = self.check_effects(record, |_, effect| linearizable(&effect.vm, &effect.order));
                result.merge(self.check_rounds(record, |_, round| linearizable("the cluster", &round.labels)));
                result
            }
            Self::NoUnexpectedReboot => self.check_effects(record, no_unexpected_reboot),
            Self::WithinLimits => self.check_effects(record, within_limits),
            Self::ProtectedAgain => self.check_rounds(record, protected_again),
            Self::OtherGuarantees => self.check_rounds(record, |_, round| (1, with_advice(&round.broken, REPORT))),
            Self::FaultsApplied => self.check_rounds(record, fault_applied).tolerate_misses(&record.limits),
            Self::ChecksMade => {
                let rounds = self.check_rounds(record, |_, round| (1, with_advice(&round.open, REPEAT)));
                let mut result = rounds.tolerate_misses(&record.limits);
                result.add((0, with_advice(&record.open, REPEAT)), self, None, None);
                result
            }
            Self::ProtectedHit => self.once(protected_hit(record)),
            Self::WatcherAwake => self.check_effects(record, watcher_awake),
            Self::Finished => self.once(finished(record)),
            Self::AllChecked => self.once(all_checked(record)),
        }
    }

    /// Checks each VM in each round.
    fn check_effects(self, record: &ChaosRunRecord, check: Check<FaultEffectOnVm>) -> VerdictRuleResult {
        let mut result = VerdictRuleResult::default();
        for round in &record.rounds {
            for effect in &round.effects {
                result.add(check(&record.limits, effect), self, Some(round.number), Some(&effect.vm));
            }
        }
        result
    }

    fn check_rounds(self, record: &ChaosRunRecord, check: Check<FaultRoundRecord>) -> VerdictRuleResult {
        let mut result = VerdictRuleResult::default();
        for round in &record.rounds {
            result.add(check(&record.limits, round), self, Some(round.number), None);
        }
        result
    }

    fn once(self, check: CheckResult) -> VerdictRuleResult {
        let mut result = VerdictRuleResult::default();
        result.add(check, self, None, None);
        result
    }
}

impl VerdictRuleResult {
    fn add(&mut self, (times, broken): CheckResult, rule: VerdictRule, round: Option<u32>, vm: Option<&str>) {
        self.times += times;
        for (what, todo) in broken {
            self.findings.push(ChaosRuleViolation { rule, round, vm: vm.map(str::to_owned), what, todo: todo.into() });
        }
    }

    /// Merges another result of the same rule.
    fn merge(&mut self, other: Self) {
        self.times += other.times;
        self.findings.extend(other.findings);
    }

    /// Tolerates occasional misses in a long run.
    fn tolerate_misses(mut self, limits: &OutageLimits) -> Self {
        // Each finding is one miss, and `times` is the number of rounds.
        let rounds_needed = (self.findings.len() as u64).saturating_mul(limits.rounds_per_miss);
        if rounds_needed > 0 && rounds_needed <= self.times {
            self.findings.clear();
        }
        self
    }
}

fn one_owner(_: &OutageLimits, effect: &FaultEffectOnVm) -> CheckResult {
    match &effect.owners {
        SplitBrainCheck::Unseen => (0, Vec::new()),
        SplitBrainCheck::One => (1, Vec::new()),
        SplitBrainCheck::Two(evidence) => (1, vec![(format!("{} had a split brain: {evidence}", effect.vm), REPORT)]),
    }
}

fn nothing_lost(_: &OutageLimits, effect: &FaultEffectOnVm) -> CheckResult {
    let lost = effect.lost.iter().map(|what| (format!("{}: {what}", effect.vm), REPORT));
    (effect.answers.unwrap_or_default(), lost.collect())
}

fn linearizable(whose: &str, order: &LinearizabilityResult) -> CheckResult {
    let violations =
        order.misfits.iter().map(|what| (format!("responses of {whose} are not linearizable: {what}"), REPORT));
    (order.answers, violations.collect())
}

fn no_unexpected_reboot(_: &OutageLimits, effect: &FaultEffectOnVm) -> CheckResult {
    if effect.boots == 0 || effect.may_boot {
        return (1, Vec::new());
    }
    let times = if effect.boots == 1 { String::new() } else { format!(" {} times", effect.boots) };
    let how = match effect.protection {
        LabGuestProtection::Lockstep => ", although its secondary could have taken over",
        LabGuestProtection::Restart | LabGuestProtection::None => "",
    };
    (1, vec![(format!("{} rebooted{times} unexpectedly{how}", effect.vm), REPORT)])
}

/// `db was down for 94 s, allowed 60 s: noticed 2.0 s, decided 4.0 s, booted 88 s`
fn within_limits(limits: &OutageLimits, effect: &FaultEffectOnVm) -> CheckResult {
    let Some((outage, limit_ms)) = outage_and_limit(limits, effect) else { return (0, Vec::new()) };
    if outage.ms.saturating_sub(outage.blind_ms) <= limit_ms {
        return (1, Vec::new());
    }
    let parts: Vec<String> = outage.parts.iter().map(|part| format!("{} {}", part.name, format_ms(part.ms))).collect();
    let parts = if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) };
    let what = format!("{} was down for {}, allowed {}{parts}", effect.vm, format_ms(outage.ms), format_ms(limit_ms));
    let todo = match effect.protection {
        LabGuestProtection::Lockstep => "find out what delayed its secondary, or raise the limit",
        LabGuestProtection::Restart | LabGuestProtection::None => "protect it with lockstep, or raise the limit",
    };
    (1, vec![(what, todo)])
}

/// An outage within the limit passes however long the prober stalled. A longer one is uncertain if the VM may have been
/// up during the stall.
fn watcher_awake(limits: &OutageLimits, effect: &FaultEffectOnVm) -> CheckResult {
    let Some((outage, limit_ms)) = outage_and_limit(limits, effect) else { return (0, Vec::new()) };
    // An outage that is too long even without the stall is a finding of `within_limits`.
    let is_certainly_too_long = outage.ms.saturating_sub(outage.blind_ms) > limit_ms;
    if outage.ms <= limit_ms || is_certainly_too_long {
        return (1, Vec::new());
    }
    let all = format_ms(outage.ms);
    let blind = format_ms(outage.blind_ms);
    let what = format!("{} did not respond for {all}, but was not probed for {blind} of that", effect.vm);
    (1, vec![(what, "watch from a machine that is less busy")])
}

/// The longest outage of a VM that has a limit, and the limit in milliseconds.
fn outage_and_limit<'a>(limits: &OutageLimits, effect: &'a FaultEffectOnVm) -> Option<(&'a ObservedOutage, u64)> {
    Some((effect.silence.as_ref()?, limits.outage_ms(effect.protection)?))
}

fn protected_again(limits: &OutageLimits, round: &FaultRoundRecord) -> CheckResult {
    let fault = &round.fault;
    let what = match &round.again {
        PostFaultRecoveryResult::Unseen => return (0, Vec::new()),
        PostFaultRecoveryResult::After(ms) if *ms <= limits.again_ms => return (1, Vec::new()),
        PostFaultRecoveryResult::After(ms) => {
            let took = format_ms(*ms);
            let allowed = format_ms(limits.again_ms);
            format!("it took {took} after `{fault}` until every VM was protected again, allowed {allowed}")
        }
        PostFaultRecoveryResult::Never(reason) => format!("not every VM was protected again after `{fault}`: {reason}"),
    };
    (1, vec![(what, "`pollux cluster status` shows what is missing")])
}

fn fault_applied(_: &OutageLimits, round: &FaultRoundRecord) -> CheckResult {
    let missed = round.missed.iter().map(|reason| format!("`{}` did not take effect: {reason}", round.fault));
    (1, missed.map(|what| (what, REPEAT)).collect())
}

fn protected_hit(record: &ChaosRunRecord) -> CheckResult {
    let effects = record.applied_rounds().flat_map(|round| &round.effects);
    let hits = effects.filter(|effect| effect.hit && effect.protection != LabGuestProtection::None).count() as u64;

    let mut findings = Vec::new();
    if hits == 0 {
        findings.push(("no protected VM was hit".to_owned(), "run for longer, or name a target: `on = \"owner:VM\"`"));
    }
    if record.users_own {
        findings.extend(hit_without_secondary(record));
    }
    (hits, findings)
}

/// A finding for each hit on a lockstep VM that had no secondary. Such a VM is allowed to reboot, so a PASS would say
/// nothing about its lockstep.
fn hit_without_secondary(record: &ChaosRunRecord) -> Vec<(String, &'static str)> {
    let wants_lockstep =
        |name: &str| record.vms.iter().any(|vm| vm.name == name && vm.protection == LabGuestProtection::Lockstep);
    let todo = "see `pollux vm why`, and repeat the run without accepting that VM's problems";

    let mut findings = Vec::new();
    for effect in record.applied_rounds().flat_map(|round| &round.effects) {
        if effect.hit && effect.protection == LabGuestProtection::Restart && wants_lockstep(&effect.vm) {
            findings.push((format!("{} had no secondary when it was hit", effect.vm), todo));
        }
    }
    findings
}

fn finished(record: &ChaosRunRecord) -> CheckResult {
    let stopped = record.stopped.iter().map(|reason| (format!("the run was stopped: {reason}"), REPEAT));
    (1, stopped.collect())
}

fn all_checked(record: &ChaosRunRecord) -> CheckResult {
    let about_cluster = VerdictRule::ALL.into_iter().filter(|rule| rule.is_about_cluster() && rule.applies_to(record));
    let unchecked: Vec<&str> =
        about_cluster.filter(|rule| rule.check(record).times == 0).map(VerdictRule::text).collect();
    if unchecked.is_empty() {
        return (1, Vec::new());
    }
    (1, vec![(format!("not checked: {}", unchecked.join("; ")), "run for longer")])
}

fn with_advice(broken: &[String], todo: &'static str) -> Vec<(String, &'static str)> {
    broken.iter().map(|what| (what.clone(), todo)).collect()
}
