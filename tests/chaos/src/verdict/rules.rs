//! The rules: seven about the cluster, six about the run itself.

use super::Finding;
use crate::{
    figures::span,
    guests::Protection,
    record::{Again, Effect, Limits, Order, Owners, Record, Round, Silence},
};

/// Advice for what no cluster may do, whatever happens to it.
const REPORT: &str = "this is a defect of Pollux: report it, with the directory of this run";
/// Advice where chance was against the run.
const REPEAT: &str = "repeat the run";

/// A rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// No VM runs twice.
    OneOwner,
    /// Acknowledged answers and flushed blocks stay.
    NothingLost,
    /// Answers about the same value fit one order, whoever asked whom.
    OneOrder,
    /// A VM boots anew only for a reason, and one in lockstep never.
    NoNeedlessBoot,
    /// No outage is longer than its limit.
    WithinLimits,
    /// After each fault every VM is protected again in time.
    ProtectedAgain,
    /// Every other promise is kept.
    PromisesKept,
    /// Every fault took hold.
    FaultsHeld,
    /// Every check was made.
    ChecksMade,
    /// A fault hit a protected VM.
    ProtectedHit,
    /// The watcher was awake.
    WatcherAwake,
    /// The run was not stopped.
    Finished,
    /// Every rule about the cluster was looked at.
    AllLookedAt,
}

/// Looks at a record by one rule.
#[derive(Debug, Default)]
pub(super) struct Looked {
    /// Number of times that the rule could have been broken.
    pub(super) times: u64,
    /// The times that it was.
    pub(super) findings: Vec<Finding>,
}

/// One look: the number of times that the rule could have been broken, and descriptions of those that it was, each with advice.
type Look = (u64, Vec<(String, &'static str)>);

impl Rule {
    /// All of them: those about the cluster first.
    pub const ALL: [Self; 13] = [
        Self::OneOwner,
        Self::NothingLost,
        Self::OneOrder,
        Self::NoNeedlessBoot,
        Self::WithinLimits,
        Self::ProtectedAgain,
        Self::PromisesKept,
        Self::FaultsHeld,
        Self::ChecksMade,
        Self::ProtectedHit,
        Self::WatcherAwake,
        Self::Finished,
        Self::AllLookedAt,
    ];

    /// The cluster breaks it, which is a FAIL. The others are about the run, which is INCONCLUSIVE without them.
    #[must_use]
    pub const fn is_about_cluster(self) -> bool {
        match self {
            Self::OneOwner
            | Self::NothingLost
            | Self::OneOrder
            | Self::NoNeedlessBoot
            | Self::WithinLimits
            | Self::ProtectedAgain
            | Self::PromisesKept => true,
            Self::FaultsHeld
            | Self::ChecksMade
            | Self::ProtectedHit
            | Self::WatcherAwake
            | Self::Finished
            | Self::AllLookedAt => false,
        }
    }

    /// True if runs like this one look at it.
    #[must_use]
    pub fn is_for(self, record: &Record) -> bool {
        let mut effects = record.rounds.iter().flat_map(|round| &round.effects);
        let are_held = !record.users_own || effects.any(|effect| effect.answers.is_some());
        // Among users' own VMs only canaries are held to their answers, and to no order.
        (self != Self::NothingLost || are_held) && (self != Self::OneOrder || !record.users_own)
    }

    /// The rule as a short sentence.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::OneOwner => "one owner",
            Self::NothingLost => "no acknowledged answer or flushed block is lost",
            Self::OneOrder => "each answer fits one order",
            Self::NoNeedlessBoot => "no VM boots anew without a reason",
            Self::WithinLimits => "no outage is longer than its limit",
            Self::ProtectedAgain => "every VM is protected again in time",
            Self::PromisesKept => "every other promise is kept",
            Self::FaultsHeld => "every fault took hold",
            Self::ChecksMade => "every check was made",
            Self::ProtectedHit => "a protected VM was hit",
            Self::WatcherAwake => "the watcher was awake",
            Self::Finished => "the run was not stopped",
            Self::AllLookedAt => "every rule was looked at",
        }
    }

    pub(super) fn look(self, record: &Record) -> Looked {
        match self {
            Self::OneOwner => self.at_effects(record, one_owner),
            Self::NothingLost => self.at_effects(record, nothing_lost),
            Self::OneOrder => {
                let mut looked = self.at_effects(record, |_, effect| one_order(&effect.vm, &effect.order));
                looked.join(self.at_rounds(record, |_, round| one_order("the cluster", &round.labels)));
                looked
            }
            Self::NoNeedlessBoot => self.at_effects(record, no_needless_boot),
            Self::WithinLimits => self.at_effects(record, within_limits),
            Self::ProtectedAgain => self.at_rounds(record, protected_again),
            Self::PromisesKept => self.at_rounds(record, |_, round| (1, advised(&round.broken, REPORT))),
            Self::FaultsHeld => self.at_rounds(record, fault_held).tolerating(&record.limits),
            Self::ChecksMade => {
                let rounds = self.at_rounds(record, |_, round| (1, advised(&round.open, REPEAT)));
                let mut looked = rounds.tolerating(&record.limits);
                looked.add((0, advised(&record.open, REPEAT)), self, None, None);
                looked
            }
            Self::ProtectedHit => self.once(protected_hit(record)),
            Self::WatcherAwake => self.at_effects(record, watcher_awake),
            Self::Finished => self.once(finished(record)),
            Self::AllLookedAt => self.once(all_looked_at(record)),
        }
    }

    /// Looks at each VM in each round.
    fn at_effects(self, record: &Record, look: fn(&Limits, &Effect) -> Look) -> Looked {
        let mut looked = Looked::default();
        for round in &record.rounds {
            for effect in &round.effects {
                looked.add(look(&record.limits, effect), self, Some(round), Some(effect));
            }
        }
        looked
    }

    fn at_rounds(self, record: &Record, look: fn(&Limits, &Round) -> Look) -> Looked {
        let mut looked = Looked::default();
        for round in &record.rounds {
            looked.add(look(&record.limits, round), self, Some(round), None);
        }
        looked
    }

    fn once(self, look: Look) -> Looked {
        let mut looked = Looked::default();
        looked.add(look, self, None, None);
        looked
    }
}

impl Looked {
    fn add(&mut self, (times, broken): Look, rule: Rule, round: Option<&Round>, effect: Option<&Effect>) {
        self.times += times;
        self.findings.extend(broken.into_iter().map(|(what, todo)| Finding {
            rule,
            round: round.map(|round| round.number),
            vm: effect.map(|effect| effect.vm.clone()),
            what,
            todo: todo.to_owned(),
        }));
    }

    /// Adds another look by the same rule.
    fn join(&mut self, other: Self) {
        self.times += other.times;
        self.findings.extend(other.findings);
    }

    /// Forgives what may be missing in some rounds of a long run.
    fn tolerating(mut self, limits: &Limits) -> Self {
        let rounds_needed = (self.findings.len() as u64).saturating_mul(limits.rounds_per_miss);
        if rounds_needed > 0 && rounds_needed <= self.times {
            self.findings.clear();
        }
        self
    }
}

fn one_owner(_: &Limits, effect: &Effect) -> Look {
    match &effect.owners {
        Owners::Unseen => (0, Vec::new()),
        Owners::One => (1, Vec::new()),
        Owners::Two(story) => (1, vec![(format!("{} ran twice at once: {story}", effect.vm), REPORT)]),
    }
}

fn nothing_lost(_: &Limits, effect: &Effect) -> Look {
    let lost = effect.lost.iter().map(|what| (format!("{}: {what}", effect.vm), REPORT));
    (effect.answers.unwrap_or_default(), lost.collect())
}

fn one_order(whose: &str, order: &Order) -> Look {
    let misfits = order.misfits.iter().map(|what| (format!("answers of {whose} fit no order: {what}"), REPORT));
    (order.answers, misfits.collect())
}

fn no_needless_boot(_: &Limits, effect: &Effect) -> Look {
    if effect.boots == 0 || effect.may_boot {
        return (1, Vec::new());
    }
    let times = if effect.boots == 1 { String::new() } else { format!(" {} times", effect.boots) };
    let how = match effect.protection {
        Protection::Lockstep => ", although its second node could have gone on with it",
        Protection::Restart | Protection::None => "",
    };
    (1, vec![(format!("{} booted anew{times} without a reason{how}", effect.vm), REPORT)])
}

/// `db was silent for 94 s, allowed 60 s: noticed 2.0 s, decided 4.0 s, booted 88 s`
fn within_limits(limits: &Limits, effect: &Effect) -> Look {
    let Some((silence, limit_ms)) = limited(limits, effect) else { return (0, Vec::new()) };
    if silence.ms.saturating_sub(silence.blind_ms) <= limit_ms {
        return (1, Vec::new());
    }
    let parts: Vec<String> = silence.parts.iter().map(|part| format!("{} {}", part.name, span(part.ms))).collect();
    let parts = if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) };
    let what = format!("{} was silent for {}, allowed {}{parts}", effect.vm, span(silence.ms), span(limit_ms));
    let todo = match effect.protection {
        Protection::Lockstep => "find out what kept its second node busy, or raise the limit",
        Protection::Restart | Protection::None => "protect it by lockstep, or raise the limit",
    };
    (1, vec![(what, todo)])
}

/// A silence within the limit is known to be so, however long the watcher slept. A longer one is not, if the VM may have answered meanwhile.
fn watcher_awake(limits: &Limits, effect: &Effect) -> Look {
    let Some((silence, limit_ms)) = limited(limits, effect) else { return (0, Vec::new()) };
    if silence.ms <= limit_ms || silence.ms.saturating_sub(silence.blind_ms) > limit_ms {
        return (1, Vec::new());
    }
    let (all, blind) = (span(silence.ms), span(silence.blind_ms));
    let what = format!("{} did not answer for {all}, but nobody asked it for {blind} of that", effect.vm);
    (1, vec![(what, "watch from a machine that is less busy")])
}

/// The longest silence of a VM that has a limit, and the limit in milliseconds.
fn limited<'a>(limits: &Limits, effect: &'a Effect) -> Option<(&'a Silence, u64)> {
    Some((effect.silence.as_ref()?, limits.silence_ms(effect.protection)?))
}

fn protected_again(limits: &Limits, round: &Round) -> Look {
    let fault = &round.fault;
    let what = match &round.again {
        Again::Unseen => return (0, Vec::new()),
        Again::After(ms) if *ms <= limits.again_ms => return (1, Vec::new()),
        Again::After(ms) => {
            let (took, allowed) = (span(*ms), span(limits.again_ms));
            format!("it took {took} after `{fault}` until every VM was protected again, allowed {allowed}")
        }
        Again::Never(why) => format!("not every VM was protected again after `{fault}`: {why}"),
    };
    (1, vec![(what, "`pollux cluster status` says what is missing")])
}

fn fault_held(_: &Limits, round: &Round) -> Look {
    let missed = round.missed.iter().map(|why| format!("`{}` did not take hold: {why}", round.fault));
    (1, missed.map(|what| (what, REPEAT)).collect())
}

fn protected_hit(record: &Record) -> Look {
    let held = record.rounds.iter().filter(|round| round.missed.is_none());
    let is_hit = |effect: &&Effect| effect.hit && effect.protection != Protection::None;
    let times: u64 = held.map(|round| round.effects.iter().filter(is_hit).count() as u64).sum();
    let todo = "let it run for longer, or name a victim: `on = \"owner:VM\"`";
    let missing = (times == 0).then(|| ("no protected VM was hit".to_owned(), todo));
    (times, missing.into_iter().chain(hit_without_secondary(record)).collect())
}

/// Such a VM is allowed to reboot, so a PASS would say nothing about its lockstep.
fn hit_without_secondary(record: &Record) -> impl Iterator<Item = (String, &'static str)> {
    let wants_lockstep =
        |name: &str| record.vms.iter().any(|vm| vm.name == name && vm.protection == Protection::Lockstep);
    let effects = record
        .rounds
        .iter()
        .filter(|round| record.users_own && round.missed.is_none())
        .flat_map(|round| &round.effects);
    let alone = effects.filter(move |it| it.hit && it.protection == Protection::Restart && wants_lockstep(&it.vm));
    let todo = "see `pollux vm why`, and repeat the run without accepting that VM's problems";
    alone.map(move |effect| (format!("{} had no secondary when it was hit", effect.vm), todo))
}

fn finished(record: &Record) -> Look {
    let stopped = record.stopped.iter().map(|why| (format!("the run was stopped: {why}"), REPEAT));
    (1, stopped.collect())
}

fn all_looked_at(record: &Record) -> Look {
    let about_cluster = Rule::ALL.into_iter().filter(|rule| rule.is_about_cluster() && rule.is_for(record));
    let unseen: Vec<&str> = about_cluster.filter(|rule| rule.look(record).times == 0).map(Rule::text).collect();
    if unseen.is_empty() {
        return (1, Vec::new());
    }
    (1, vec![(format!("nobody could see this: {}", unseen.join("; ")), "let it run for longer")])
}

fn advised(broken: &[String], todo: &'static str) -> Vec<(String, &'static str)> {
    broken.iter().map(|what| (what.clone(), todo)).collect()
}
