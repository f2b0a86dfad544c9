//! Applies the [verdict](crate::judge::verdict) to the probe reports of one guest. Pure.
//!
//! System tests, benchmarks and demo chapters inject their own faults, and are judged here by the same rules as a run.

use std::collections::BTreeSet;

use pollux_probe::{blackout::ProbeBlackoutStats, ledger::AckLedgerReport, split_brain::SplitBrainReport};

use crate::judge::{
    record::{ChaosRunRecord, FaultEffectOnVm, FaultRoundRecord, SplitBrainCheck},
    verdict::{ChaosVerdict, VerdictRule, judge_by},
};

/// The reports of those instruments that ran.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeReports<'a> {
    /// Requests over TCP.
    pub ledger: Option<&'a AckLedgerReport>,
    pub datagrams: Option<&'a ProbeBlackoutStats>,
    /// The nodes that emitted its frames.
    pub owners: Option<&'a SplitBrainReport>,
}

impl ProbeReports<'_> {
    /// Judges a guest that had to keep the boot ID `boot`; `None` allows reboots.
    ///
    /// # Errors
    /// The verdict is not PASS. The text has the verdict and its reasons.
    pub fn judge(&self, vm: &str, boot: Option<&str>) -> Result<(), (ChaosVerdict, String)> {
        let effects = vec![self.effect(vm, boot)];
        let round = FaultRoundRecord { effects, open: self.idle_probes(), ..FaultRoundRecord::default() };
        let rules =
            [VerdictRule::OneOwner, VerdictRule::NothingLost, VerdictRule::NoUnexpectedReboot, VerdictRule::ChecksMade];
        let judgement = judge_by(&rules, &ChaosRunRecord { rounds: vec![round], ..ChaosRunRecord::default() });
        let reasons: Vec<String> = judgement.findings.into_iter().map(|finding| finding.what).collect();
        match judgement.verdict {
            ChaosVerdict::Pass => Ok(()),
            verdict @ (ChaosVerdict::Inconclusive | ChaosVerdict::Fail) => {
                Err((verdict, format!("{}  {}", verdict.as_str(), reasons.join("; "))))
            }
        }
    }

    /// Evidence of a second running instance of the guest, if any.
    #[must_use]
    pub fn split_brain(&self) -> Option<String> {
        let emitters = self.owners.map_or(0, |owners| owners.owners_max);
        if emitters > 1 {
            return Some(format!("{emitters} nodes emitted its frames"));
        }

        let datagrams = self.datagrams?;
        let late = datagrams.late;
        if late > 0 {
            return Some(format!("an earlier boot responded to {late} probes after the next one had started"));
        }
        let stale = datagrams.counter_regressions;
        if stale > 0 {
            return Some(format!("{stale} responses came from stale memory of the same boot"));
        }
        None
    }

    fn effect(&self, vm: &str, boot: Option<&str>) -> FaultEffectOnVm {
        let ledger_boots = self.ledger.into_iter().flat_map(|ledger| &ledger.boot_ids);
        let datagram_boots = self.datagrams.into_iter().flat_map(|datagrams| &datagrams.boot_ids);
        let other_boots: BTreeSet<&String> =
            ledger_boots.chain(datagram_boots).filter(|seen| Some(seen.as_str()) != boot).collect();

        // A reboot discards acknowledged requests, so losses count only for a guest that had to keep running.
        let lost = match self.ledger {
            Some(ledger) if boot.is_some() => describe_losses(ledger),
            _ => Vec::new(),
        };
        FaultEffectOnVm {
            vm: vm.to_owned(),
            hit: true,
            owners: self.split_brain().map_or(SplitBrainCheck::One, SplitBrainCheck::Two),
            answers: self.ledger.map(|ledger| ledger.acked),
            lost,
            boots: u32::try_from(other_boots.len()).unwrap_or(u32::MAX),
            may_boot: boot.is_none(),
            ..FaultEffectOnVm::default()
        }
    }

    /// Instruments that saw nothing, and so could not have seen a broken rule.
    fn idle_probes(&self) -> Vec<String> {
        let none = self.ledger.is_none() && self.datagrams.is_none() && self.owners.is_none();
        let idle = [
            (none, "no probe ran"),
            (self.ledger.is_some_and(|ledger| ledger.acked == 0), "no request was acknowledged"),
            (self.datagrams.is_some_and(|datagrams| datagrams.answered == 0), "no datagram was answered"),
            (self.owners.is_some_and(|owners| owners.owners_max == 0), "no node emitted a frame"),
        ];
        idle.into_iter().filter(|(is_idle, _)| *is_idle).map(|(_, what)| what.to_owned()).collect()
    }
}

/// A message for each kind of loss within one boot of a guest.
#[must_use]
pub fn describe_losses(ledger: &AckLedgerReport) -> Vec<String> {
    let kinds = [
        (ledger.lost_acks.max(ledger.regressions), "acknowledged requests were lost"),
        (ledger.unverified, "acknowledged requests could not be read back"),
        (ledger.tcp_resets, "of its connections broke"),
    ];
    kinds.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    type Reports = (AckLedgerReport, ProbeBlackoutStats, SplitBrainReport);

    /// The verdict on healthy reports with one change applied.
    fn judge_with(boot: Option<&str>, mutate: fn(&mut Reports)) -> String {
        let mut reports = (
            AckLedgerReport { acked: 9, boot_ids: ["b1".to_owned()].into(), ..AckLedgerReport::default() },
            ProbeBlackoutStats { answered: 9, boot_ids: ["b1".to_owned()].into(), ..ProbeBlackoutStats::default() },
            SplitBrainReport { owners_max: 1, ..SplitBrainReport::default() },
        );
        mutate(&mut reports);
        let observed = ProbeReports { ledger: Some(&reports.0), datagrams: Some(&reports.1), owners: Some(&reports.2) };
        observed.judge("web", boot).map_or_else(|(_, why)| why, |()| "PASS".to_owned())
    }

    #[test]
    fn each_instrument_can_break_a_rule() {
        let stays = |mutate| judge_with(Some("b1"), mutate);
        assert_eq!(stays(|_| ()), "PASS");
        assert_eq!(stays(|(ledger, _, _)| ledger.lost_acks = 2), "FAIL  web: 2 acknowledged requests were lost");
        assert_eq!(stays(|(ledger, _, _)| ledger.regressions = 1), "FAIL  web: 1 acknowledged requests were lost");
        assert_eq!(
            stays(|(ledger, _, _)| ledger.unverified = 3),
            "FAIL  web: 3 acknowledged requests could not be read back"
        );
        assert_eq!(stays(|(ledger, _, _)| ledger.tcp_resets = 1), "FAIL  web: 1 of its connections broke");
        assert_eq!(stays(|(ledger, _, _)| ledger.boot_ids = ["b2".into()].into()), "FAIL  web rebooted unexpectedly");
        assert_eq!(
            stays(|(_, datagrams, _)| datagrams.boot_ids = ["b2".into()].into()),
            "FAIL  web rebooted unexpectedly"
        );
        assert!(
            stays(|(_, datagrams, _)| datagrams.counter_regressions = 4)
                .starts_with("FAIL  web had a split brain: 4 responses")
        );
        assert_eq!(
            stays(|(_, _, owners)| owners.owners_max = 2),
            "FAIL  web had a split brain: 2 nodes emitted its frames"
        );
    }

    #[test]
    fn allowed_reboot_excuses_losses_but_not_split_brain() {
        assert_eq!(judge_with(None, |(ledger, _, _)| ledger.lost_acks = 2), "PASS");
        assert!(
            judge_with(None, |(_, datagrams, _)| datagrams.late = 2)
                .starts_with("FAIL  web had a split brain: an earlier boot")
        );
    }

    #[test]
    fn idle_instrument_is_inconclusive() {
        assert_eq!(
            judge_with(Some("b1"), |(ledger, _, _)| ledger.acked = 0),
            "INCONCLUSIVE  no request was acknowledged"
        );
        assert_eq!(
            judge_with(Some("b1"), |(_, datagrams, _)| datagrams.answered = 0),
            "INCONCLUSIVE  no datagram was answered"
        );
        assert_eq!(judge_with(None, |(_, _, owners)| owners.owners_max = 0), "INCONCLUSIVE  no node emitted a frame");
        assert_eq!(ProbeReports::default().judge("web", None).unwrap_err().0, ChaosVerdict::Inconclusive);
    }
}
