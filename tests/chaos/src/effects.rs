//! The effects of a fault on each guest, as the record has them: what the verdict is made from. Pure.

use std::time::Duration;

use crate::{
    deeds::Meanwhile,
    fault::Fault,
    figures::whole_ms,
    guests::GUESTS,
    heard::at_once,
    observed::forgotten,
    outage,
    record::{Effect, Order, Owners, Silence, Stay},
    standing::Standing,
    views::Failovers,
    watching::{PROBE_EVERY, Seen},
};

/// An answer may be read so much later than it came, in milliseconds.
const READ_LATE_MS: u64 = 1_000;
/// The new owner of a guest may record its outage so much later than the guest answers again, in milliseconds.
const RECORDED_LATE_MS: u64 = 3_000;

/// One guest in one round.
#[derive(Clone, Debug)]
pub struct Case {
    /// Right before the fault.
    pub was: Standing,
    /// An operator's effects on it.
    pub meanwhile: Meanwhile,
    /// The time at which it was last given to a node, in milliseconds since 1970; `None`: the cluster did not become well.
    pub since: Option<u64>,
    /// The observations of it.
    pub seen: Seen,
    /// The last failovers of the cluster.
    pub failovers: Failovers,
}

impl Case {
    /// The effects of this fault on the guest with this number, in a run that began then, in milliseconds since 1970.
    #[must_use]
    pub fn effect(&self, fault: &Fault, guest: usize, began_ms: u64) -> Effect {
        let (protection, excuse) = self.was.held(self.meanwhile);
        let hit = fault.hits(guest, &self.was.node);
        let too_often = self.meanwhile.undisturbed_restarts.is_some_and(|asked| self.seen.workload.boots.len() > asked);
        let meanwhile = Meanwhile { restarts: self.meanwhile.restarts && !too_often, ..self.meanwhile };
        Effect {
            vm: GUESTS[guest].name.to_owned(),
            protection,
            excuse: excuse.map(str::to_owned),
            hit,
            owners: self.owners(),
            stays: self.stays(began_ms),
            answers: Some(self.seen.ledger.acked),
            lost: self.lost(),
            order: Order { answers: self.seen.registers.answers, misfits: self.seen.registers.misfits.clone() },
            boots: u32::try_from(self.seen.workload.boots.len()).unwrap_or(u32::MAX),
            may_boot: self.was.may_boot(fault.nearest_kind(), hit, meanwhile),
            silence: Some(self.silence(GUESTS[guest].name, began_ms)),
        }
    }

    fn owners(&self) -> Owners {
        if let Some(heard) = at_once(&self.seen.heard) {
            let story = heard.iter().map(|it| format!("{} at {:.3} s", it.node, it.at.as_secs_f64()));
            return Owners::Two(story.collect::<Vec<_>>().join(", "));
        }
        let late_ms = self.seen.earlier_boot_ms.zip(self.since).and_then(|(heard, since)| heard.checked_sub(since));
        match late_ms.filter(|ms| *ms > READ_LATE_MS) {
            Some(ms) => Owners::Two(format!("an earlier boot answered {ms} ms after the next had the right to run")),
            None if self.seen.heard.is_empty() => Owners::Unseen,
            None => Owners::One,
        }
    }

    fn stays(&self, began_ms: u64) -> Vec<Stay> {
        let since_ms = self.seen.listening_since_ms.saturating_sub(began_ms);
        let stay = |at: Duration, node: &str| Stay { at_ms: since_ms + whole_ms(at), node: node.to_owned() };
        self.seen.heard.iter().map(|heard| stay(heard.at, &heard.node)).collect()
    }

    fn lost(&self) -> Vec<String> {
        let mut lost = self.seen.workload.wrong.clone();
        let ledger = &self.seen.ledger;
        // Answers and connections of an earlier boot are gone with its memory. Others may know of the next one before the workload does,
        // which a round that is interrupted does not wait for; and the ledger names only the boots that it has connected to in this round.
        let boots = ledger.boot_ids.union(&self.seen.silence.boot_ids).count();
        if self.seen.workload.boots.is_empty() && boots <= 1 {
            lost.extend(forgotten(ledger));
        }
        lost
    }

    fn silence(&self, name: &str, began_ms: u64) -> Silence {
        let seen = &self.seen.silence;
        let length = |ms: f64| Duration::try_from_secs_f64(ms / 1e3).unwrap_or_default();
        let (from, ms) = (self.seen.asking_since_ms + seen.longest_gap_at_ms, whole_ms(length(seen.longest_gap_ms)));
        Silence {
            at_ms: from.saturating_sub(began_ms),
            ms,
            blind_ms: whole_ms(length(seen.longest_send_gap_ms).saturating_sub(PROBE_EVERY)),
            parts: outage::parts(&self.failovers, name, &(from..=from + ms + RECORDED_LATE_MS)),
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_lab::Cable;

    use super::*;
    use crate::{
        guests::Protection,
        heard::Heard,
        record::{Again, Record, Round},
        verdict::{Rule, judge_round},
    };

    const AWAY: Duration = Duration::from_secs(9);
    const KILL: Fault = Fault::Kill { node: 1, away: AWAY };
    const CUT: Fault = Fault::Cut { cable: Cable::Of(1), away: AWAY };

    /// A guest on n1.
    fn case(protection: Protection, change: impl FnOnce(&mut Case)) -> Case {
        let was = Standing { node: "n1".into(), protection, paired: protection == Protection::Lockstep };
        let (meanwhile, seen, failovers) = (Meanwhile::default(), Seen::default(), Failovers::default());
        let mut case = Case { was, meanwhile, since: Some(10_000), seen, failovers };
        change(&mut case);
        case
    }

    /// True for each guest that may boot anew: in lockstep, restarted, without protection.
    fn boots(fault: Fault, change: fn(&mut Case)) -> [bool; 3] {
        [Protection::Lockstep, Protection::Restart, Protection::None]
            .map(|kind| case(kind, change).effect(&fault, 0, 0).may_boot)
    }

    #[test]
    fn a_host_takes_along_whom_nobody_stands_by_for() {
        assert_eq!(boots(KILL, |_| ()), [false, true, true]);
        assert_eq!(boots(Fault::Kill { node: 2, away: AWAY }, |_| ()), [false; 3]);
        assert_eq!(boots(KILL, |case| case.was.paired = false), [true; 3], "the first copy is still being made");
        assert_eq!(boots(Fault::KillVm { guest: 0, copy: false }, |_| ()), [false, true, true]);
        assert_eq!(boots(Fault::KillVm { guest: 1, copy: false }, |_| ()), [false; 3]);
        assert_eq!(boots(Fault::KillVm { guest: 0, copy: true }, |_| ()), [false; 3], "only its copy is gone");
    }

    #[test]
    fn a_boot_that_the_workload_has_not_met_yet_has_forgotten_nothing() {
        let lost = |answered: &[&str]| {
            let rebooted = case(Protection::Restart, |case| {
                (case.seen.ledger.lost_acks, case.seen.ledger.boot_ids) = (387, ["b2".to_owned()].into());
                case.seen.silence.boot_ids = answered.iter().map(|boot| (*boot).to_owned()).collect();
            });
            rebooted.effect(&KILL, 1, 0).lost
        };
        assert!(lost(&["b1", "b2"]).is_empty());
        assert_eq!(lost(&["b2"]), ["387 acknowledged answers are forgotten"]);
    }

    #[test]
    fn a_silent_host_costs_a_boot_to_whom_another_one_starts() {
        assert_eq!(boots(CUT, |_| ()), [false, true, false]);
        assert_eq!(boots(Fault::Pause { node: 1, with_guests: true, away: AWAY }, |_| ()), [false, true, false]);
        assert_eq!(boots(Fault::Restart { node: 1 }, |_| ()), [false; 3]);
    }

    #[test]
    fn what_the_operator_does_may_explain_a_boot() {
        assert_eq!(boots(KILL, |case| case.meanwhile.reprotects = true), [true; 3]);
        assert_eq!(boots(Fault::Kill { node: 2, away: AWAY }, |case| case.meanwhile.moves = true), [false, true, true]);
        assert_eq!(boots(CUT, |case| case.meanwhile.moves = true), [false, true, false]);
        assert_eq!(boots(Fault::Restart { node: 2 }, |case| case.meanwhile.restarts = true), [true; 3]);
    }

    /// The rules that a killed host breaks with this guest.
    fn found(protection: Protection, change: impl FnOnce(&mut Case)) -> Vec<(Rule, String)> {
        let effects = vec![case(protection, change).effect(&KILL, 0, 0)];
        let round = Round { effects, again: Again::After(9_000), ..Round::default() };
        let findings = judge_round(&Record::default(), &round).findings;
        let about_cluster = findings.into_iter().filter(|finding| finding.rule.is_about_cluster());
        about_cluster.map(|finding| (finding.rule, finding.what)).collect()
    }

    #[track_caller]
    fn breaks(rule: Rule, words: &str, change: impl FnOnce(&mut Case)) {
        let found = found(Protection::Lockstep, change);
        assert!(found.len() == 1 && found[0].0 == rule && found[0].1.contains(words), "{found:?}");
    }

    #[test]
    fn whatever_a_guest_suffers_breaks_the_rule_about_it() {
        assert_eq!(found(Protection::Lockstep, |_| ()), Vec::<(Rule, String)>::new());
        breaks(Rule::NoNeedlessBoot, "c-lockstep booted anew", |case| case.seen.workload.boots.push("b2".into()));
        breaks(Rule::NothingLost, "blocks are lost", |case| {
            case.seen.workload.wrong.push("1 flushed blocks are lost".into());
        });
        breaks(Rule::NothingLost, "3 acknowledged answers", |case| case.seen.ledger.lost_acks = 3);
        breaks(Rule::NothingLost, "connections", |case| case.seen.ledger.tcp_resets = 1);
        breaks(Rule::OneOrder, "fit no order: register0", |case| {
            case.seen.registers.misfits.push("register0 of boot b1: value 7 was there".into());
        });
        breaks(Rule::WithinLimits, "silent for 3.0 s", |case| case.seen.silence.longest_gap_ms = 3_000.0);
        let rebooted = found(Protection::Restart, |case| {
            case.seen.workload.boots.push("b2".into());
            case.seen.ledger.lost_acks = 3;
        });
        assert_eq!(rebooted, Vec::<(Rule, String)>::new(), "its memory died with its host");
    }

    #[test]
    fn a_second_run_is_two_owners() {
        let heard = |ms, node: &str| Heard { at: Duration::from_millis(ms), node: node.into() };
        let stale = vec![heard(0, "n1"), heard(5_000, "n2"), heard(9_000, "n1"), heard(9_030, "n2")];
        breaks(Rule::OneOwner, "n2 at 5.000 s, n1 at 9.000 s", |case| case.seen.heard = stale);
        breaks(Rule::OneOwner, "4000 ms after", |case| case.seen.earlier_boot_ms = Some(14_000));
        let before = found(Protection::Lockstep, |case| case.seen.earlier_boot_ms = Some(9_000));
        assert_eq!(before, Vec::<(Rule, String)>::new(), "that was before the next one had the right to run");
    }

    #[test]
    fn a_guest_that_moves_is_judged_by_the_second_node_that_it_had() {
        let held = |paired| {
            let moving = |case: &mut Case| (case.was.paired, case.meanwhile.moves) = (paired, true);
            let effect = case(Protection::Lockstep, moving).effect(&KILL, 0, 0);
            (effect.protection, effect.excuse)
        };
        assert_eq!(held(true), (Protection::Lockstep, None));
        assert_eq!(held(false), (Protection::Restart, Some("it was moving".into())));

        let both = |case: &mut Case| (case.meanwhile.moves, case.meanwhile.reprotects) = (true, true);
        let excuse = case(Protection::Lockstep, both).effect(&KILL, 0, 0).excuse;
        assert_eq!(excuse.as_deref(), Some("its protection was changing"), "a migration keeps the secondary");
    }

    #[test]
    fn times_count_from_the_beginning_of_the_run() {
        let effect = case(Protection::Lockstep, |case| {
            case.seen.listening_since_ms = 10_500;
            case.seen.heard = vec![Heard { at: Duration::from_millis(200), node: "n1".into() }];
            case.seen.asking_since_ms = 11_000;
            case.seen.silence.longest_gap_at_ms = 400;
        });
        let effect = effect.effect(&KILL, 0, 10_000);
        assert_eq!(effect.stays, [Stay { at_ms: 700, node: "n1".into() }]);
        assert_eq!(effect.silence.map(|silence| silence.at_ms), Some(1_400));
    }

    #[test]
    fn an_outage_that_the_cluster_has_recorded_has_its_parts() {
        let silent = |at| {
            let last = crate::example::failover(GUESTS[0].name, at);
            let case = case(Protection::Lockstep, |case| {
                case.seen.asking_since_ms = 11_000;
                case.seen.silence.longest_gap_ms = 1_300.0;
                case.failovers.lockstep = Some(last);
            });
            case.effect(&KILL, 0, 10_000).silence.map_or(0, |silence| silence.parts.len())
        };
        assert_eq!([10_900, 12_200, 60_000].map(silent), [0, 3, 0]);
    }
}
