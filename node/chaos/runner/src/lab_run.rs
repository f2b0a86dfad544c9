//! A lab run: executes rounds until the schedule or the time runs out. Any violation beyond a time limit starts a new
//! lab.

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, anyhow};
use pollux_lab::NODES_MAX;

use crate::{
    cancellation_flag::ChaosRunCancellationFlag,
    cluster_status::inventory::ClusterInventory,
    inject::{careless_operator, recovery_wait},
    judge::{
        record::{ChaosRunRecord, FaultRoundRecord, OutageLimits, WatchedVmRecord},
        recorder::ChaosRunRecorder,
        verdict::{ChaosRuleViolation, VerdictRule, judge_round},
    },
    lab::{
        guest_definitions::{LabVmDefinition, guests, node},
        lab_setup::{RunningLabTestbed, TestbedConfig},
    },
    observe::{backup_audit::BackupAudit, guest_monitor::GuestProbeSet},
    output::{evidence, run_summary_counts::ChaosStats},
    round,
    scenario::{
        generator::PlannedFaultRound,
        schedule::{FaultSchedule, NextFaultRound, ScenarioPlayback},
    },
};

/// Labs in a row that did not come up; then the run ends. One is enough if none ever did.
const FAILED_LABS_MAX: u32 = 3;

/// Plan of a run.
#[derive(Clone, Debug)]
pub struct LabChaosRunPlan {
    /// Configuration of each lab.
    pub config: TestbedConfig,
    /// Period in which new faults may start; `None`: until the schedule ends.
    pub time: Option<Duration>,
    /// Seed, for the record.
    pub seed: u64,
    /// Limits that the verdict applies.
    pub limits: OutageLimits,
    /// Directory for the files of the run, and for labs in which a rule was broken.
    pub out: PathBuf,
    /// The first broken rule ends it.
    pub stop: bool,
    /// Also print every operator command.
    pub verbose: bool,
}

/// A run that is over.
#[derive(Debug)]
pub struct FinishedChaosRun {
    /// All that was seen.
    pub record: ChaosRunRecord,
    /// Counts for a summary.
    pub stats: ChaosStats,
    /// The schedule, as far as it ran.
    pub schedule: FaultSchedule,
}

struct LabChaosRun<'a> {
    plan: &'a LabChaosRunPlan,
    log: ChaosRunRecorder<'a>,
    interrupt: &'a ChaosRunCancellationFlag,
    schedule: FaultSchedule,
    stats: ChaosStats,
}

/// Names of the nodes of a lab, and its VMs.
#[must_use]
pub fn nodes_and_vms(config: &TestbedConfig) -> (Vec<String>, Vec<WatchedVmRecord>) {
    let vm = |guest: &LabVmDefinition| WatchedVmRecord { name: guest.name.to_owned(), protection: guest.protection };
    ((1..=config.nodes).map(node).collect(), guests(config.vms).iter().map(vm).collect())
}

/// Runs until the schedule ends, time is up or it is interrupted, printing progress.
#[must_use]
pub fn run(
    plan: &LabChaosRunPlan,
    schedule: FaultSchedule,
    print: &dyn Fn(&str),
    interrupt: &ChaosRunCancellationFlag,
) -> FinishedChaosRun {
    let (nodes, vms) = nodes_and_vms(&plan.config);
    let command = if plan.config.careless { "pollux chaos run --lab --careless" } else { "deploy/chaos" };
    let record = ChaosRunRecord {
        // A scenario file replaces this.
        repeat: vec![format!("{command} --seed {}", plan.seed)],
        place: format!("a lab of {} nodes on one machine ({})", plan.config.nodes, pollux_lab::host_summary()),
        seed: plan.seed,
        limits: plan.limits,
        nodes,
        vms,
        unseen: vec![
            "whether the other nodes detect each fault: only the target node confirms that it took effect".to_owned(),
        ],
        ..ChaosRunRecord::default()
    };
    let log = ChaosRunRecorder::start(record, print);
    let mut run = LabChaosRun { plan, log, interrupt, schedule, stats: ChaosStats::default() };
    let mut failed = 0;
    while !run.is_over() && failed < FAILED_LABS_MAX {
        match run.run_lab() {
            Ok(()) => failed = 0,
            // It was interrupted while starting.
            Err(_) if interrupt.is_set() => {}
            Err(error) => {
                failed = if run.stats.labs == 0 { FAILED_LABS_MAX } else { failed + 1 };
                run.log.progress(&format!("the lab did not come up: {error:#}"));
                run.log.record.open.push(format!("a lab did not come up: {error:#}"));
            }
        }
    }
    run.close()
}

impl LabChaosRun<'_> {
    fn is_over(&self) -> bool {
        let is_late = self.plan.time.is_some_and(|time| self.log.started.elapsed() >= time);
        let is_broken = || self.log.record.rounds.iter().any(|round| !self.violations_in(round).is_empty());
        let is_finished = self.schedule.script().is_some_and(ScenarioPlayback::is_finished);
        is_finished || is_late || self.interrupt.is_set() || (self.plan.stop && is_broken())
    }

    fn close(mut self) -> FinishedChaosRun {
        self.log.record.open.extend(self.stats.never_succeeded());
        if self.interrupt.is_set() {
            self.log.record.stopped = Some("interrupted".to_owned());
        }
        let record = self.log.close(self.schedule.script().map_or(0, ScenarioPlayback::remaining));
        FinishedChaosRun { record, stats: self.stats, schedule: self.schedule }
    }

    /// Prints journal lines.
    fn print_journal(&self, lines: &[String]) {
        lines.iter().for_each(|line| (self.log.print)(&format!("           {line}")));
    }

    /// Rules about the cluster that were broken in a round.
    fn violations_in(&self, round: &FaultRoundRecord) -> Vec<ChaosRuleViolation> {
        let findings = judge_round(&self.log.record, round).findings.into_iter();
        findings.filter(|finding| finding.rule.is_about_cluster()).collect()
    }

    /// Creates a lab and runs rounds in it until the run ends or the lab is damaged.
    ///
    /// # Errors
    /// It does not come up.
    fn run_lab(&mut self) -> Result<()> {
        let ChaosRunRecord { nodes, vms, .. } = &self.log.record;
        self.log.progress(&format!("a new lab: {} nodes, {} VMs", nodes.len(), vms.len()));
        let (mut testbed, mut inventory) = self.set_up()?;
        let config = &self.plan.config;
        let mut backups = if config.backups { Some(BackupAudit::start(&testbed, config)?) } else { None };
        self.stats.labs += 1;

        while !self.is_over() {
            let journal_start = testbed.journal.len();
            if let FaultSchedule::Careless { random, .. } = &mut self.schedule {
                match careless_operator::misbehave(&testbed, random) {
                    Ok(Some(healthy)) => inventory = healthy,
                    Err(error) if !self.interrupt.is_set() => {
                        let violations = self.add_violations(vec![format!("{error:#}")]);
                        self.preserve_lab("advice", &violations, journal_start, testbed);
                        return Ok(());
                    }
                    Ok(None) | Err(_) => break,
                }
                // The operator's migrations and hotplugs are no effects of the fault.
                testbed.monitors.iter().for_each(GuestProbeSet::reset_blackout);
            }

            let round = match self.schedule.next(&inventory) {
                NextFaultRound::Play(round) => round,
                NextFaultRound::Missed(missed) => {
                    self.log.skip_round(*missed, self.interrupt);
                    continue;
                }
                NextFaultRound::Finished => break,
            };
            self.log.save(&self.plan.out, self.schedule.script());

            let (violations, after) = self.play_round(&mut testbed, &round, &inventory, journal_start);
            if is_damaged(&violations, after.is_some()) {
                self.preserve_lab(&format!("round-{}", round.number), &violations, journal_start, testbed);
                return Ok(());
            }
            // Only an interrupted round leaves it neither healthy nor damaged.
            let Some(after) = after else { break };
            inventory = after;

            if let Some(backups) = &mut backups {
                backups.mark(&testbed);
            }
            self.record_new_host(&testbed);
            // No further host could be replaced in this lab.
            if self.plan.config.self_healing && testbed.nodes.index_of(&node(NODES_MAX)).is_some() {
                break;
            }
        }

        self.finish_lab(testbed, backups);
        Ok(())
    }

    /// Plays and records one round, whose journal begins at line `journal_start`. Returns the cluster rules that it
    /// broke, and the cluster's state if it has recovered.
    fn play_round(
        &mut self,
        testbed: &mut RunningLabTestbed,
        round: &PlannedFaultRound,
        before: &ClusterInventory,
        journal_start: usize,
    ) -> (Vec<ChaosRuleViolation>, Option<ClusterInventory>) {
        testbed.journal.note(&format!("round {} of --seed {}: {}", round.number, self.plan.seed, round.text));
        let played = round::play(testbed, round, before, self.log.record.began_ms);

        let actions = testbed.journal.since(journal_start);
        if let Err(error) = evidence::trace(testbed, &played.recorded, &actions, &self.plan.out) {
            self.log.progress(&format!("cannot save the trace of round {}: {error}", round.number));
        }

        let violations = self.violations_in(&played.recorded);
        // An interrupted round counts only if it violated a rule.
        if !self.interrupt.is_set() || !violations.is_empty() {
            self.stats.add(round.fault.kind(), &played);
            self.log.add(played.recorded);
            if self.plan.verbose && violations.is_empty() {
                self.print_journal(&actions);
            }
        }
        (violations, played.after)
    }

    /// Adds the host that has replaced a dead one, if any, to the nodes of the record.
    fn record_new_host(&mut self, testbed: &RunningLabTestbed) {
        let Some(newest) = testbed.nodes.hosts().last() else { return };
        let nodes = &mut self.log.record.nodes;
        if !nodes.iter().any(|name| name == newest.name()) {
            nodes.push(newest.name().to_owned());
        }
    }

    fn set_up(&self) -> Result<(RunningLabTestbed, ClusterInventory)> {
        let testbed = RunningLabTestbed::set_up(&self.plan.config, self.log.started, self.interrupt)?;
        let inventory = recovery_wait::wait_healthy(&testbed)?;
        testbed.monitors.iter().for_each(GuestProbeSet::reset_blackout);
        Ok((testbed, inventory.ok_or_else(|| anyhow!("the run was interrupted"))?))
    }

    /// Reads back everything acknowledged and backed up, and checks that the lab leaves nothing behind.
    fn finish_lab(&mut self, mut testbed: RunningLabTestbed, backups: Option<BackupAudit>) {
        if !self.interrupt.is_set() {
            let lost = self.final_checks(&mut testbed, backups);
            if !lost.is_empty() {
                let violations = self.add_violations(lost);
                return self.preserve_lab("end", &violations, testbed.journal.len(), testbed);
            }
        }
        if let Err(error) = testbed.destroy() {
            let what = format!("{error:#}");
            self.log.progress(&format!("BROKEN  {what}"));
            self.add_violations(vec![what]);
        }
    }

    /// Ends the monitors and the backups. Returns a message for each loss that they find.
    fn final_checks(&mut self, testbed: &mut RunningLabTestbed, backups: Option<BackupAudit>) -> Vec<String> {
        let mut losses = Vec::new();
        let monitors = std::mem::take(&mut testbed.monitors);
        for (guest, monitor) in testbed.guests.iter().zip(monitors) {
            let lost = monitor.finish();
            if lost > 0 {
                losses.push(format!("{}: {lost} acknowledged requests could not be read back", guest.name));
            }
        }

        if let Some(backups) = backups {
            let (count, wrong) = backups.finish(testbed);
            self.log.progress(&format!("{count} backups were restored and checked, with {} findings", wrong.len()));
            if count == 0 {
                self.log.record.open.push("no backup was made".to_owned());
            }
            losses.extend(wrong);
        }
        losses
    }

    /// Records violations found at the end, and returns them as findings.
    fn add_violations(&mut self, what: Vec<String>) -> Vec<ChaosRuleViolation> {
        let last = FaultRoundRecord { broken: what, ..FaultRoundRecord::default() };
        let findings = self.violations_in(&last);
        self.log.add_violations(last.broken);
        findings
    }

    /// Prints the violations and the journal from line `known` on, and saves the lab under this name.
    fn preserve_lab(
        &mut self,
        name: &str,
        violations: &[ChaosRuleViolation],
        known: usize,
        testbed: RunningLabTestbed,
    ) {
        let violations: Vec<String> = violations.iter().map(|finding| finding.what.clone()).collect();
        self.log.progress(&format!("BROKEN  in {name} of --seed {}:", self.plan.seed));
        violations.iter().for_each(|what| (self.log.print)(&format!("         - {what}")));
        (self.log.print)("         What was done:");
        self.print_journal(&testbed.journal.since(known));

        let to = evidence::unused_dir(&self.plan.out.join(name));
        let lines = [violations, testbed.journal.since(0)].concat();
        let at = to.display();
        match evidence::preserve(testbed, &to, &lines) {
            Ok(()) => (self.log.print)(&format!(
                "         The lab is kept in {at}: journal.txt, *.console, n*/daemon.log, n*.tar.gz, pools"
            )),
            Err(error) => (self.log.print)(&format!("         Not all of the lab could be kept in {at}: {error:#}")),
        }
    }
}

/// A lab that is healthy after a long outage or slow recovery is reused. Any other violation needs it preserved.
fn is_damaged(violations: &[ChaosRuleViolation], is_healthy: bool) -> bool {
    let is_late = |rule| rule == VerdictRule::WithinLimits || rule == VerdictRule::ProtectedAgain;
    violations.iter().any(|finding| !is_healthy || !is_late(finding.rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_recovery_does_not_damage_the_lab() {
        let finding =
            |rule| ChaosRuleViolation { rule, round: None, vm: None, what: String::new(), todo: String::new() };
        assert!(!is_damaged(&[], true));
        assert!(!is_damaged(&[finding(VerdictRule::WithinLimits), finding(VerdictRule::ProtectedAgain)], true));
        assert!(is_damaged(&[finding(VerdictRule::ProtectedAgain)], false));
        assert!(is_damaged(&[finding(VerdictRule::WithinLimits), finding(VerdictRule::NothingLost)], true));
    }
}
