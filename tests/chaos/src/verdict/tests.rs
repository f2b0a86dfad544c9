use super::*;
use crate::{
    guests::Protection,
    record::{Again, Effect, Order, Owners, Part, Silence, Vm},
};

/// A VM in a round that did it no harm.
fn effect(vm: &str, protection: Protection) -> Effect {
    Effect {
        vm: vm.into(),
        protection,
        excuse: None,
        hit: true,
        owners: Owners::One,
        stays: Vec::new(),
        answers: Some(500),
        lost: Vec::new(),
        order: Order { answers: 90, misfits: Vec::new() },
        boots: 0,
        may_boot: protection == Protection::Restart,
        silence: Some(Silence { at_ms: 41_000, ms: 1_300, ..Silence::default() }),
    }
}

/// Two rounds after which nothing is wrong.
fn held() -> Record {
    let effects = vec![effect("web", Protection::Lockstep), effect("db", Protection::Restart)];
    let round = |number| Round {
        number,
        fault: "kill leader 12s".into(),
        again: Again::After(9_000),
        effects: effects.clone(),
        ..Round::default()
    };
    let vm = |name: &str, protection| Vm { name: name.into(), protection };
    let vms = vec![vm("web", Protection::Lockstep), vm("db", Protection::Restart)];
    Record { vms, rounds: vec![round(1), round(2)], ..Record::default() }
}

/// A record that breaks this rule, and no other.
fn broken(rule: Rule) -> Record {
    let mut record = held();
    let round = &mut record.rounds[0];
    let web = &mut round.effects[0];
    match rule {
        Rule::OneOwner => web.owners = Owners::Two("n1 at 9.000 s, n2 at 9.030 s".into()),
        Rule::NothingLost => web.lost.push("3 acknowledged answers are forgotten".into()),
        Rule::OneOrder => web.order.misfits.push("value 7 was there, and 9".into()),
        Rule::NoNeedlessBoot => web.boots = 1,
        Rule::WithinLimits => web.silence = Some(Silence { ms: 2_001, ..Silence::default() }),
        Rule::ProtectedAgain => round.again = Again::After(300_001),
        Rule::PromisesKept => round.broken.push("`pollux vm list` hangs".into()),
        Rule::FaultsHeld => round.missed = Some("n2 did not confirm it".into()),
        Rule::ChecksMade => round.open.push("the replicas of volume web were not compared".into()),
        Rule::ProtectedHit => {
            record.rounds.iter_mut().flat_map(|round| &mut round.effects).for_each(|it| it.hit = false);
        }
        Rule::WatcherAwake => web.silence = Some(Silence { ms: 2_500, blind_ms: 900, ..Silence::default() }),
        Rule::Finished => record.stopped = Some("Ctrl-C".into()),
        Rule::AllLookedAt => {
            record.rounds.iter_mut().flat_map(|round| &mut round.effects).for_each(|it| it.owners = Owners::Unseen);
        }
    }
    record
}

#[test]
fn a_run_in_which_every_rule_was_looked_at_and_none_broken_passes() {
    let record = held();
    let judgement = judge(&record);
    assert_eq!((judgement.verdict, &judgement.findings), (Verdict::Pass, &Vec::new()));
    assert_eq!(
        judgement.reason(&record),
        "2 of 2 faults took hold; 2,000 answers, none lost; one owner; protected again each time"
    );
    assert_eq!(judge(&Record::default()).verdict, Verdict::Inconclusive, "nothing was looked at");
}

#[test]
fn users_own_vms_are_not_held_to_their_answers() {
    let mut record = held();
    record.rounds.iter_mut().flat_map(|round| &mut round.effects).for_each(|it| it.answers = None);
    assert_eq!(judge(&record).verdict, Verdict::Inconclusive);
    record.users_own = true;
    let judgement = judge(&record);
    assert_eq!(judgement.verdict, Verdict::Pass);
    assert!(judgement.reason(&record).contains("; each VM answered in time; one owner"), "{judgement:?}");
}

#[test]
fn answers_of_all_nodes_have_to_fit_one_order_too() {
    let mut record = held();
    record.rounds[1].labels.misfits.push("the labels of n1: value 3 was there, and 4".into());
    let findings = judge(&record).findings;
    assert_eq!((findings.len(), findings[0].rule, findings[0].round), (1, Rule::OneOrder, Some(2)));
    assert!(findings[0].what.starts_with("answers of the cluster fit no order: the labels of n1"), "{findings:?}");
}

#[test]
fn each_rule_finds_what_breaks_it() {
    for rule in Rule::ALL {
        let judgement = judge(&broken(rule));
        let verdict = if rule.is_about_cluster() { Verdict::Fail } else { Verdict::Inconclusive };
        assert_eq!(judgement.verdict, verdict, "{rule:?}");
        assert!(judgement.findings.iter().all(|finding| finding.rule == rule), "{rule:?}: {judgement:?}");
    }
}

#[test]
fn without_a_rule_nothing_finds_what_breaks_it() {
    for rule in Rule::ALL {
        let others: Vec<Rule> = Rule::ALL.into_iter().filter(|other| *other != rule).collect();
        assert_eq!(judge_by(&others, &broken(rule)).verdict, Verdict::Pass, "{rule:?}");
    }
}

#[test]
fn a_broken_cluster_outweighs_a_run_that_was_stopped() {
    let stopped = Record { stopped: Some("Ctrl-C".into()), ..broken(Rule::OneOwner) };
    let judgement = judge(&stopped);
    assert_eq!(judgement.verdict, Verdict::Fail);
    assert!(judgement.reason(&stopped).starts_with("web ran twice at once: n1"), "{judgement:?}");
}

#[test]
fn an_outage_is_told_with_its_parts_and_advice() {
    let mut record = held();
    let parts = [("noticed", 2_000), ("decided", 4_000), ("booted", 88_000)];
    let parts = parts.map(|(name, ms)| Part { name: name.into(), ms }).to_vec();
    record.rounds[1].effects[1].silence = Some(Silence { ms: 94_000, parts, ..Silence::default() });
    let findings = judge(&record).findings;
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].what, "db was silent for 94 s, allowed 60 s: noticed 2.0 s, decided 4.0 s, booted 88 s");
    assert_eq!((findings[0].round, findings[0].vm.as_deref()), (Some(2), Some("db")));
    assert!(findings[0].todo.contains("lockstep"));
}

#[test]
fn a_vm_without_protection_may_wait_for_its_host() {
    let mut record = held();
    let silence = Some(Silence { ms: 600_000, ..Silence::default() });
    record.rounds[0].effects.push(Effect { silence, ..effect("cron", Protection::None) });
    assert_eq!(judge(&record).verdict, Verdict::Pass);
}

#[test]
fn a_cluster_that_never_recovers_fails() {
    let mut record = held();
    record.rounds[1].again = Again::Never("volume db is not in sync in n2:fast".into());
    let judgement = judge(&record);
    assert_eq!(judgement.verdict, Verdict::Fail);
    assert!(judgement.reason(&record).ends_with("volume db is not in sync in n2:fast"), "{judgement:?}");
}

#[test]
fn a_vm_in_lockstep_that_is_hit_without_a_secondary_proves_nothing() {
    let mut record = Record { users_own: true, ..held() };
    record.rounds[1].effects[0] = Effect { hit: false, ..effect("web", Protection::Restart) };
    assert_eq!(judge(&record).verdict, Verdict::Pass);
    record.rounds[1].effects[0] = Effect { boots: 1, ..effect("web", Protection::Restart) };
    assert_eq!(judge(&record).verdict, Verdict::Inconclusive);
}

#[test]
fn a_long_run_may_miss_a_fault_now_and_then() {
    let mut record = broken(Rule::FaultsHeld);
    record.limits.rounds_per_miss = 2;
    assert_eq!(judge(&record).verdict, Verdict::Pass);
    record.rounds[1].missed = record.rounds[0].missed.clone();
    assert_eq!(judge(&record).verdict, Verdict::Inconclusive);
}

#[test]
fn a_round_is_judged_without_the_others() {
    let record = broken(Rule::NothingLost);
    let verdicts = record.rounds.iter().map(|round| judge_round(&record, round).verdict);
    assert_eq!(verdicts.collect::<Vec<_>>(), [Verdict::Fail, Verdict::Pass]);
}

#[test]
fn scripts_tell_verdicts_apart() {
    assert_eq!([Verdict::Pass, Verdict::Fail, Verdict::Inconclusive].map(Verdict::exit_code), [0, 11, 12]);
}
