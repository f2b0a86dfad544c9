//! The reports of the probe's instruments about one guest, and the [verdict](crate::verdict) on them. Pure.
//!
//! System tests, benches and the demo's chapters choose their own faults, and are judged here by the rules of a run.

use pollux_probe::{blackout::BlackoutReport, ledger::LedgerReport, owners::OwnersReport};

use crate::{
    guests::Protection,
    record::{Effect, Order, Owners, Record, Round},
    verdict::{Rule, Verdict, judge_by},
};

/// The reports of those instruments that ran.
#[derive(Clone, Copy, Debug, Default)]
pub struct Observed<'a> {
    /// Requests over TCP.
    pub ledger: Option<&'a LedgerReport>,
    /// Datagrams.
    pub datagrams: Option<&'a BlackoutReport>,
    /// The nodes that emitted its frames.
    pub owners: Option<&'a OwnersReport>,
}

impl Observed<'_> {
    /// Judges a guest that had to stay the boot `boot`; `None`: it was allowed to boot anew.
    ///
    /// # Errors
    /// The verdict is not PASS. The text has the verdict and its reasons.
    pub fn judge(&self, vm: &str, boot: Option<&str>) -> Result<(), (Verdict, String)> {
        let round = Round { effects: vec![self.effect(vm, boot)], open: self.idle(), ..Round::default() };
        let rules = [Rule::OneOwner, Rule::NothingLost, Rule::NoNeedlessBoot, Rule::ChecksMade];
        let judgement = judge_by(&rules, &Record { rounds: vec![round], ..Record::default() });
        let reasons: Vec<String> = judgement.findings.into_iter().map(|finding| finding.what).collect();
        match judgement.verdict {
            Verdict::Pass => Ok(()),
            verdict @ (Verdict::Inconclusive | Verdict::Fail) => {
                Err((verdict, format!("{}  {}", verdict.word(), reasons.join("; "))))
            }
        }
    }

    /// The story of a second copy of the guest, if there was one.
    #[must_use]
    pub fn twice(&self) -> Option<String> {
        let (late, older) = self.datagrams.map_or((0, 0), |it| (it.late, it.counter_regressions));
        let emitters = self.owners.map_or(0, |it| it.owners_max);
        let stories = [
            (emitters > 1).then(|| format!("{emitters} nodes emitted its frames")),
            (late > 0).then(|| format!("an earlier boot answered {late} questions after the next one had begun")),
            (older > 0).then(|| format!("{older} answers came from older memory of the same boot")),
        ];
        stories.into_iter().flatten().next()
    }

    fn effect(&self, vm: &str, boot: Option<&str>) -> Effect {
        let of_ledger = self.ledger.into_iter().flat_map(|it| &it.boot_ids);
        let mut others: Vec<&String> =
            of_ledger.chain(self.datagrams.into_iter().flat_map(|it| &it.boot_ids)).collect();
        others.retain(|seen| Some(seen.as_str()) != boot);
        others.sort_unstable();
        others.dedup();
        Effect {
            vm: vm.to_owned(),
            protection: Protection::None,
            excuse: None,
            hit: true,
            owners: self.twice().map_or(Owners::One, Owners::Two),
            stays: Vec::new(),
            answers: self.ledger.map(|it| it.acked),
            lost: self.ledger.filter(|_| boot.is_some()).map(forgotten).unwrap_or_default(),
            order: Order::default(),
            boots: u32::try_from(others.len()).unwrap_or(u32::MAX),
            may_boot: boot.is_none(),
            silence: None,
        }
    }

    /// Instruments that saw nothing, and so could not have seen a broken rule.
    fn idle(&self) -> Vec<String> {
        let none = self.ledger.is_none() && self.datagrams.is_none() && self.owners.is_none();
        let idle = [
            (none, "nobody watched"),
            (self.ledger.is_some_and(|it| it.acked == 0), "no request was acknowledged"),
            (self.datagrams.is_some_and(|it| it.answered == 0), "no datagram was answered"),
            (self.owners.is_some_and(|it| it.owners_max == 0), "no node emitted a frame"),
        ];
        idle.into_iter().filter(|(is_idle, _)| *is_idle).map(|(_, what)| what.to_owned()).collect()
    }
}

/// The answers that one boot of a guest has lost, a sentence for each kind.
#[must_use]
pub fn forgotten(ledger: &LedgerReport) -> Vec<String> {
    let kinds = [
        (ledger.lost_acks.max(ledger.regressions), "acknowledged answers are forgotten"),
        (ledger.unverified, "acknowledged answers could not be read back"),
        (ledger.tcp_resets, "of its connections broke"),
    ];
    kinds.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    type Reports = (LedgerReport, BlackoutReport, OwnersReport);

    /// The verdict on a guest of which everything was well, but for this.
    fn judged(boot: Option<&str>, spoil: fn(&mut Reports)) -> String {
        let mut reports = (
            LedgerReport { acked: 9, boot_ids: ["b1".to_owned()].into(), ..LedgerReport::default() },
            BlackoutReport { answered: 9, boot_ids: ["b1".to_owned()].into(), ..BlackoutReport::default() },
            OwnersReport { owners_max: 1, ..OwnersReport::default() },
        );
        spoil(&mut reports);
        let observed = Observed { ledger: Some(&reports.0), datagrams: Some(&reports.1), owners: Some(&reports.2) };
        observed.judge("web", boot).map_or_else(|(_, why)| why, |()| "PASS".to_owned())
    }

    #[test]
    fn each_instrument_can_break_a_rule() {
        let stays = |spoil| judged(Some("b1"), spoil);
        assert_eq!(stays(|_| ()), "PASS");
        assert_eq!(stays(|it| it.0.lost_acks = 2), "FAIL  web: 2 acknowledged answers are forgotten");
        assert_eq!(stays(|it| it.0.regressions = 1), "FAIL  web: 1 acknowledged answers are forgotten");
        assert_eq!(stays(|it| it.0.unverified = 3), "FAIL  web: 3 acknowledged answers could not be read back");
        assert_eq!(stays(|it| it.0.tcp_resets = 1), "FAIL  web: 1 of its connections broke");
        assert_eq!(stays(|it| it.0.boot_ids = ["b2".into()].into()), "FAIL  web booted anew without a reason");
        assert_eq!(stays(|it| it.1.boot_ids = ["b2".into()].into()), "FAIL  web booted anew without a reason");
        assert!(stays(|it| it.1.counter_regressions = 4).starts_with("FAIL  web ran twice at once: 4 answers"));
        assert_eq!(stays(|it| it.2.owners_max = 2), "FAIL  web ran twice at once: 2 nodes emitted its frames");
    }

    #[test]
    fn a_boot_that_is_allowed_explains_lost_answers_and_no_second_copy() {
        assert_eq!(judged(None, |it| it.0.lost_acks = 2), "PASS");
        assert!(judged(None, |it| it.1.late = 2).starts_with("FAIL  web ran twice at once: an earlier boot"));
    }

    #[test]
    fn an_instrument_that_saw_nothing_proves_nothing() {
        assert_eq!(judged(Some("b1"), |it| it.0.acked = 0), "INCONCLUSIVE  no request was acknowledged");
        assert_eq!(judged(Some("b1"), |it| it.1.answered = 0), "INCONCLUSIVE  no datagram was answered");
        assert_eq!(judged(None, |it| it.2.owners_max = 0), "INCONCLUSIVE  no node emitted a frame");
        assert_eq!(Observed::default().judge("web", None).map_err(|(verdict, _)| verdict), Err(Verdict::Inconclusive));
    }
}
