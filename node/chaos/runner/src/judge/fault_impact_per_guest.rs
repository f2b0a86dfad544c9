//! Derives the recorded effect of a fault on each guest, the input to the verdict. Pure.

use std::time::Duration;

use pollux_state::whole_ms;

use crate::{
    cluster_status::cli_json::Failovers,
    judge::{
        operator_actions::OperatorImpact,
        outage_phases,
        pre_fault::PreFaultGuestState,
        probe_verdict::describe_losses,
        record::{FaultEffectOnVm, LinearizabilityResult, ObservedOutage, SplitBrainCheck, VmSighting},
    },
    lab::guest_definitions::{GUESTS, LabGuestProtection},
    observe::{
        fdb_monitor::find_overlap,
        guest_monitor::{GuestObservations, PROBE_INTERVAL},
    },
    scenario::fault::Fault,
};

/// Maximum delay between the arrival of a response and reading it, in milliseconds.
const READ_DELAY_MS: u64 = 1_000;
/// Maximum delay from a guest responding again until its new owner records the outage, in milliseconds.
const RECORD_DELAY_MS: u64 = 3_000;

/// One guest in one round.
#[derive(Clone, Debug)]
pub struct GuestInFaultRound {
    /// Right before the fault.
    pub pre_fault: PreFaultGuestState,
    /// An operator's effects on it.
    pub impact: OperatorImpact,
    /// When it was last assigned to a node, in Unix milliseconds; `None` if the cluster did not recover.
    pub since: Option<u64>,
    /// The observations of it.
    pub observed: GuestObservations,
    /// The last failovers of the cluster.
    pub failovers: Failovers,
}

impl GuestInFaultRound {
    /// The effect of `fault` on guest number `guest`. `began_ms` is the start of the run in Unix milliseconds.
    #[must_use]
    pub fn effect(&self, fault: &Fault, guest: usize, began_ms: u64) -> FaultEffectOnVm {
        // No protection keeps a guest running without hosts.
        let is_shut_down = matches!(fault, Fault::Ups { .. });
        let (protection, excuse) = if is_shut_down {
            (LabGuestProtection::None, Some("all hosts were shut down"))
        } else {
            self.pre_fault.effective_protection(self.impact)
        };
        let hit = fault.hits(guest, &self.pre_fault.node);

        // A restart that did not coincide with the fault explains one reboot, and no more.
        let boots = self.observed.workload.boots.len();
        let has_extra_boots = self.impact.undisturbed_restarts.is_some_and(|restarts| boots > restarts);
        let impact = OperatorImpact { restarts: self.impact.restarts && !has_extra_boots, ..self.impact };

        FaultEffectOnVm {
            vm: GUESTS[guest].name.to_owned(),
            protection,
            excuse: excuse.map(str::to_owned),
            hit,
            owners: self.owners(),
            stays: self.stays(began_ms),
            answers: Some(self.observed.ledger.acked),
            lost: self.lost(),
            order: LinearizabilityResult {
                answers: self.observed.registers.answers,
                misfits: self.observed.registers.misfits.clone(),
            },
            boots: u32::try_from(boots).unwrap_or(u32::MAX),
            may_boot: is_shut_down || self.pre_fault.may_boot(fault.nearest_kind(), hit, impact),
            silence: Some(self.silence(GUESTS[guest].name, began_ms)),
        }
    }

    fn owners(&self) -> SplitBrainCheck {
        if let Some(overlap) = find_overlap(&self.observed.sightings) {
            let history: Vec<String> = overlap
                .iter()
                .map(|sighting| format!("{} at {:.3} s", sighting.node, sighting.at.as_secs_f64()))
                .collect();
            return SplitBrainCheck::Two(history.join(", "));
        }

        // A response sent before the handover may be read after it, so only one beyond the read delay is evidence.
        if let Some(last_response_ms) = self.observed.earlier_boot_ms
            && let Some(handover_ms) = self.since
            && let Some(late_ms) = last_response_ms.checked_sub(handover_ms)
            && late_ms > READ_DELAY_MS
        {
            let evidence = format!("an earlier boot responded {late_ms} ms after ownership passed to the next");
            return SplitBrainCheck::Two(evidence);
        }

        if self.observed.sightings.is_empty() { SplitBrainCheck::Unseen } else { SplitBrainCheck::One }
    }

    fn stays(&self, began_ms: u64) -> Vec<VmSighting> {
        let since_ms = self.observed.listening_since_ms.saturating_sub(began_ms);
        let stay = |at: Duration, node: &str| VmSighting { at_ms: since_ms + whole_ms(at), node: node.to_owned() };
        self.observed.sightings.iter().map(|heard| stay(heard.at, &heard.node)).collect()
    }

    fn lost(&self) -> Vec<String> {
        let mut lost = self.observed.workload.errors.clone();
        let ledger = &self.observed.ledger;
        // A reboot discards acknowledged requests and connections. Other probes may see it before the workload, which
        // an interrupted round does not wait for; and the ledger lists only the boots that it connected to in this
        // round.
        let boots = ledger.boot_ids.union(&self.observed.blackout.boot_ids).count();
        if self.observed.workload.boots.is_empty() && boots <= 1 {
            lost.extend(describe_losses(ledger));
        }
        lost
    }

    fn silence(&self, name: &str, began_ms: u64) -> ObservedOutage {
        let observed = &self.observed.blackout;
        let length = |ms: f64| Duration::try_from_secs_f64(ms / 1e3).unwrap_or_default();
        let from = self.observed.probing_since_ms + observed.longest_gap_at_ms;
        let ms = whole_ms(length(observed.longest_gap_ms));
        ObservedOutage {
            at_ms: from.saturating_sub(began_ms),
            ms,
            blind_ms: whole_ms(length(observed.longest_send_gap_ms).saturating_sub(PROBE_INTERVAL)),
            parts: outage_phases::phases(&self.failovers, name, &(from..=from + ms + RECORD_DELAY_MS)),
        }
    }
}

#[cfg(test)]
mod tests {
    use pollux_lab::LabLinkSelector;

    use super::*;
    use crate::{
        judge::{
            record::{ChaosRunRecord, FaultRoundRecord, PostFaultRecoveryResult},
            verdict::{VerdictRule, judge_round},
        },
        lab::guest_definitions::LabGuestProtection::{Lockstep, Restart},
        observe::fdb_monitor::MacSighting,
    };

    const DURATION: Duration = Duration::from_secs(9);
    const KILL: Fault = Fault::Kill { node: 1, duration: DURATION };
    const KILL_OTHER: Fault = Fault::Kill { node: 2, duration: DURATION };
    const CUT: Fault = Fault::Cut { cable: LabLinkSelector::All(1), duration: DURATION };

    /// A guest on n1.
    fn case(protection: LabGuestProtection, change: impl FnOnce(&mut GuestInFaultRound)) -> GuestInFaultRound {
        let pre_fault = PreFaultGuestState { node: "n1".into(), protection, paired: protection == Lockstep };
        let (impact, observed, failovers) = Default::default();
        let mut case = GuestInFaultRound { pre_fault, impact, since: Some(10_000), observed, failovers };
        change(&mut case);
        case
    }

    /// Whether a reboot is allowed under lockstep, restart and no protection.
    fn boots(fault: Fault, change: fn(&mut GuestInFaultRound)) -> [bool; 3] {
        LabGuestProtection::ALL.map(|kind| case(kind, change).effect(&fault, 0, 0).may_boot)
    }

    #[test]
    fn host_failure_reboots_vms_without_secondary() {
        assert_eq!(boots(KILL, |_| ()), [false, true, true]);
        assert_eq!(boots(KILL_OTHER, |_| ()), [false; 3]);
        assert_eq!(boots(Fault::Ups { first: 2, duration: DURATION }, |_| ()), [true; 3]);
        assert_eq!(boots(KILL, |case| case.pre_fault.paired = false), [true; 3], "the initial sync is still running");
        assert_eq!(boots(Fault::KillVm { guest: 0, copy: false }, |_| ()), [false, true, true]);
        assert_eq!(boots(Fault::KillVm { guest: 1, copy: false }, |_| ()), [false; 3]);
        assert_eq!(boots(Fault::KillVm { guest: 0, copy: true }, |_| ()), [false; 3], "only its copy is gone");
    }

    #[test]
    fn reboot_unseen_by_workload_is_not_data_loss() {
        let lost = |answered: &[&str]| {
            let rebooted = case(Restart, |case| {
                case.observed.ledger.lost_acks = 387;
                case.observed.ledger.boot_ids = ["b2".to_owned()].into();
                case.observed.blackout.boot_ids = answered.iter().map(|boot| (*boot).to_owned()).collect();
            });
            rebooted.effect(&KILL, 1, 0).lost
        };
        assert!(lost(&["b1", "b2"]).is_empty());
        assert_eq!(lost(&["b2"]), ["387 acknowledged requests were lost"]);
    }

    #[test]
    fn unresponsive_host_reboots_only_ha_vms() {
        assert_eq!(boots(CUT, |_| ()), [false, true, false]);
        let freeze = Fault::Pause { node: 1, with_guests: true, duration: DURATION };
        assert_eq!(boots(freeze, |_| ()), [false, true, false]);
        assert_eq!(boots(Fault::Restart { node: 1 }, |_| ()), [false; 3]);
        assert_eq!(boots(Fault::Crash { node: 2 }, |_| ()), [false; 3]);
    }

    #[test]
    fn operator_action_may_explain_reboot() {
        assert_eq!(boots(KILL, |case| case.impact.reprotects = true), [true; 3]);
        assert_eq!(boots(KILL_OTHER, |case| case.impact.migrates = true), [false, true, true]);
        assert_eq!(boots(CUT, |case| case.impact.migrates = true), [false, true, false]);
        assert_eq!(boots(Fault::Restart { node: 2 }, |case| case.impact.restarts = true), [true; 3]);
    }

    /// The rules that a killed host breaks with this guest.
    fn violations(
        protection: LabGuestProtection,
        change: impl FnOnce(&mut GuestInFaultRound),
    ) -> Vec<(VerdictRule, String)> {
        let effects = vec![case(protection, change).effect(&KILL, 0, 0)];
        let round =
            FaultRoundRecord { effects, again: PostFaultRecoveryResult::After(9_000), ..FaultRoundRecord::default() };
        let findings = judge_round(&ChaosRunRecord::default(), &round).findings;
        let about_cluster = findings.into_iter().filter(|finding| finding.rule.is_about_cluster());
        about_cluster.map(|finding| (finding.rule, finding.what)).collect()
    }

    #[track_caller]
    fn assert_violates(rule: VerdictRule, words: &str, change: impl FnOnce(&mut GuestObservations)) {
        let found = violations(Lockstep, |case| change(&mut case.observed));
        assert!(found.len() == 1 && found[0].0 == rule && found[0].1.contains(words), "{found:?}");
    }

    #[test]
    fn each_guest_failure_violates_its_rule() {
        assert_eq!(violations(Lockstep, |_| ()), []);
        assert_violates(VerdictRule::NoUnexpectedReboot, "c-lockstep rebooted", |observed| {
            observed.workload.boots.push("b2".into())
        });
        assert_violates(VerdictRule::NothingLost, "blocks are lost", |observed| {
            observed.workload.errors.push("1 flushed blocks are lost".into());
        });
        assert_violates(VerdictRule::NothingLost, "3 acknowledged requests", |observed| observed.ledger.lost_acks = 3);
        assert_violates(VerdictRule::NothingLost, "connections", |observed| observed.ledger.tcp_resets = 1);
        assert_violates(VerdictRule::Linearizable, "are not linearizable: register0", |observed| {
            observed.registers.misfits.push("register0 of boot b1: value 7 was there".into());
        });
        assert_violates(VerdictRule::WithinLimits, "down for 3.0 s", |observed| {
            observed.blackout.longest_gap_ms = 3_000.0
        });
        let rebooted = violations(Restart, |case| {
            case.observed.workload.boots.push("b2".into());
            case.observed.ledger.lost_acks = 3;
        });
        assert_eq!(rebooted, [], "its memory died with its host");
    }

    #[test]
    fn second_instance_means_two_owners() {
        let heard = |ms, node: &str| MacSighting { at: Duration::from_millis(ms), node: node.into() };
        let stale = vec![heard(0, "n1"), heard(5_000, "n2"), heard(9_000, "n1"), heard(9_030, "n2")];
        assert_violates(VerdictRule::OneOwner, "n2 at 5.000 s, n1 at 9.000 s", |observed| observed.sightings = stale);
        assert_violates(VerdictRule::OneOwner, "4000 ms after", |observed| observed.earlier_boot_ms = Some(14_000));
        let before = violations(Lockstep, |case| case.observed.earlier_boot_ms = Some(9_000));
        assert_eq!(before, [], "that was before the next one had the right to run");
    }

    #[test]
    fn migrating_guest_is_judged_by_its_secondary() {
        let held = |paired| {
            let moving = |case: &mut GuestInFaultRound| (case.pre_fault.paired, case.impact.migrates) = (paired, true);
            let effect = case(Lockstep, moving).effect(&KILL, 0, 0);
            (effect.protection, effect.excuse)
        };
        assert_eq!(held(true), (Lockstep, None));
        assert_eq!(held(false), (Restart, Some("it was migrating".into())));

        let both = |case: &mut GuestInFaultRound| (case.impact.migrates, case.impact.reprotects) = (true, true);
        let excuse = case(Lockstep, both).effect(&KILL, 0, 0).excuse;
        assert_eq!(excuse.as_deref(), Some("its protection was changing"), "a migration keeps the secondary");
    }

    #[test]
    fn times_count_from_the_beginning_of_the_run() {
        let effect = case(Lockstep, |case| {
            case.observed.listening_since_ms = 10_500;
            case.observed.sightings = vec![MacSighting { at: Duration::from_millis(200), node: "n1".into() }];
            case.observed.probing_since_ms = 11_000;
            case.observed.blackout.longest_gap_at_ms = 400;
        });
        let effect = effect.effect(&KILL, 0, 10_000);
        assert_eq!(effect.stays, [VmSighting { at_ms: 700, node: "n1".into() }]);
        assert_eq!(effect.silence.map(|silence| silence.at_ms), Some(1_400));
    }

    #[test]
    fn recorded_outage_has_its_phases() {
        let silent = |at| {
            let last = crate::fixtures::failover(GUESTS[0].name, at);
            let case = case(Lockstep, |case| {
                case.observed.probing_since_ms = 11_000;
                case.observed.blackout.longest_gap_ms = 1_300.0;
                case.failovers.lockstep = Some(last);
            });
            case.effect(&KILL, 0, 10_000).silence.map_or(0, |silence| silence.parts.len())
        };
        assert_eq!([10_900, 12_200, 60_000].map(silent), [0, 3, 0]);
    }
}
