//! The whole run: round after round until its course or its time is over, in a new lab after each round that broke more than a limit.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};

use crate::{
    course::{Course, Next, Script},
    evidence,
    facts::Facts,
    gate,
    guests::{Guest, guests, node},
    heard::now_ms,
    interrupt::Interrupt,
    journal::Journal,
    logbook::Logbook,
    record::{Limits, Record, Round, Vm},
    round,
    stage::{Setting, Stage},
    tally::Tally,
    verdict::{Finding, Rule, judge_round},
    watching::Watcher,
};

/// Labs in a row that did not come up; then the run ends. One is enough if none ever did.
const FAILED_LABS_MAX: u32 = 3;
/// Pause after a fault without a victim.
const MISSED_PAUSE: Duration = Duration::from_secs(1);

/// Plan of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Parts of each lab.
    pub setting: Setting,
    /// Time for which faults begin; `None`: until the course is over.
    pub time: Option<Duration>,
    /// Seed, for the record.
    pub seed: u64,
    /// Limits that the verdict applies.
    pub limits: Limits,
    /// Directory for the files of the run, and for labs in which a rule was broken.
    pub out: PathBuf,
    /// The first broken rule ends it.
    pub stop: bool,
    /// Every command of an operator is told, too.
    pub verbose: bool,
}

/// A run that is over.
#[derive(Debug)]
pub struct Finished {
    /// All that was seen.
    pub record: Record,
    /// Counts for a summary.
    pub tally: Tally,
    /// The course, as far as it was played.
    pub course: Course,
}

struct Run<'a> {
    plan: &'a Plan,
    log: Logbook<'a>,
    interrupt: &'a Interrupt,
    course: Course,
    tally: Tally,
}

/// Names of the nodes of a lab, and its VMs.
#[must_use]
pub fn cast(setting: &Setting) -> (Vec<String>, Vec<Vm>) {
    let vm = |guest: &Guest| Vm { name: guest.name.to_owned(), protection: guest.protection };
    ((1..=setting.nodes).map(node).collect(), guests(setting.vms).iter().map(vm).collect())
}

/// Plays until the course or the time is over, or somebody wants an end, and tells of everything as it happens.
#[must_use]
pub fn run(plan: &Plan, course: Course, tell: &dyn Fn(&str), interrupt: &Interrupt) -> Finished {
    let (nodes, vms) = cast(&plan.setting);
    let record = Record {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        place: format!("a lab of {} nodes on one machine", plan.setting.nodes),
        seed: plan.seed,
        began_ms: now_ms(),
        limits: plan.limits,
        nodes,
        vms,
        unseen: vec!["the other nodes' notice of each fault: its own node confirms that it took hold".to_owned()],
        ..Record::default()
    };
    let log = Logbook { record, began: Instant::now(), tell };
    let mut run = Run { plan, log, interrupt, course, tally: Tally::default() };
    let mut failed = 0;
    while !run.is_over() && failed < FAILED_LABS_MAX {
        match run.lab() {
            Ok(()) => failed = 0,
            // It was not given the time.
            Err(_) if interrupt.is_set() => {}
            Err(error) => {
                failed = if run.tally.labs == 0 { FAILED_LABS_MAX } else { failed + 1 };
                run.log.say(&format!("the lab did not come up: {error:#}"));
                run.log.record.open.push(format!("a lab did not come up: {error:#}"));
            }
        }
    }
    run.close()
}

impl Run<'_> {
    fn is_over(&self) -> bool {
        let is_late = self.plan.time.is_some_and(|time| self.log.began.elapsed() >= time);
        let is_broken = || self.log.record.rounds.iter().any(|round| !self.broken_in(round).is_empty());
        let is_finished = self.course.script().is_some_and(Script::is_finished);
        is_finished || is_late || self.interrupt.is_set() || self.plan.stop && is_broken()
    }

    fn close(mut self) -> Finished {
        self.log.record.open.extend(self.tally.in_vain());
        if self.interrupt.is_set() {
            self.log.record.stopped = Some("somebody wanted an end".to_owned());
        }
        let record = self.log.close(self.course.script().map_or(0, Script::left));
        Finished { record, tally: self.tally, course: self.course }
    }

    /// Tells what was done meanwhile.
    fn tell_of(&self, deeds: &[String]) {
        deeds.iter().for_each(|line| (self.log.tell)(&format!("           {line}")));
    }

    /// Rules about the cluster that were broken in a round.
    fn broken_in(&self, round: &Round) -> Vec<Finding> {
        let findings = judge_round(&self.log.record, round).findings.into_iter();
        findings.filter(|finding| finding.rule.is_about_cluster()).collect()
    }

    /// Makes a lab, and plays in it until the run is over or the lab is damaged.
    ///
    /// # Errors
    /// It does not come up.
    fn lab(&mut self) -> Result<()> {
        self.log.say(&format!("a new lab: {} nodes, {} VMs", self.log.record.nodes.len(), self.log.record.vms.len()));
        let journal = Journal::new(self.log.began);
        let (mut stage, mut facts) = self.set_up(&journal)?;
        self.tally.labs += 1;
        while !self.is_over() {
            let round = match self.course.next(&facts) {
                Next::Play(round) => round,
                Next::Missed(missed) => {
                    self.log.add(Round { at_ms: self.log.now_ms(), ..*missed });
                    self.interrupt.sleep(MISSED_PAUSE);
                    continue;
                }
                Next::Over => break,
            };
            self.log.save(&self.plan.out, self.course.script());
            let known = journal.len();
            journal.note(&format!("round {} of --seed {}: {}", round.number, self.plan.seed, round.text));
            let played = round::play(&mut stage, &round, &facts, self.log.record.began_ms, &journal, self.interrupt);
            if let Err(error) = evidence::trace(&stage, &played.recorded, &journal.since(known), &self.plan.out) {
                self.log.say(&format!("the trace of round {} is not kept: {error}", round.number));
            }
            let broken = self.broken_in(&played.recorded);
            // Of a round that was interrupted nothing counts but what was broken.
            if !self.interrupt.is_set() || !broken.is_empty() {
                self.tally.add(round.fault.kind(), &played);
                self.log.add(played.recorded);
                if self.plan.verbose && broken.is_empty() {
                    self.tell_of(&journal.since(known));
                }
            }
            if is_damaged(&broken, played.after.is_some()) {
                self.keep(&format!("round-{}", round.number), &broken, (&journal, known), stage);
                return Ok(());
            }
            // Only in a round that was interrupted is it neither well nor broken.
            let Some(after) = played.after else { break };
            facts = after;
        }
        self.ends(&journal, stage);
        Ok(())
    }

    fn set_up(&self, journal: &Journal) -> Result<(Stage, Facts)> {
        let stage = Stage::set_up(&self.plan.setting, self.log.began, self.interrupt)?;
        let facts = gate::well(&stage, journal, self.interrupt)?;
        stage.watchers.iter().for_each(Watcher::forget_silence);
        Ok((stage, facts.ok_or_else(|| anyhow!("the run was interrupted"))?))
    }

    /// Everything that was acknowledged is read back, and nothing is left of the lab.
    fn ends(&mut self, journal: &Journal, mut stage: Stage) {
        if !self.interrupt.is_set() {
            let watchers = std::mem::take(&mut stage.watchers);
            let lost = stage.guests.iter().zip(watchers).filter_map(|(guest, watcher)| {
                let lost = watcher.finish();
                (lost > 0).then(|| format!("{}: {lost} acknowledged answers could not be read back", guest.name))
            });
            let lost: Vec<String> = lost.collect();
            if !lost.is_empty() {
                let broken = self.blame(lost);
                return self.keep("end", &broken, (journal, journal.len()), stage);
            }
        }
        if let Err(error) = stage.end() {
            let what = format!("{error:#}");
            self.log.say(&format!("BROKEN  {what}"));
            self.blame(vec![what]);
        }
    }

    /// Records broken promises that are seen only in the end. Returns them as findings.
    fn blame(&mut self, what: Vec<String>) -> Vec<Finding> {
        let last = Round { broken: what, ..Round::default() };
        let findings = self.broken_in(&last);
        self.log.blame(last.broken);
        findings
    }

    /// Tells what was broken and what was done meanwhile, and keeps the lab under this name.
    fn keep(&mut self, name: &str, broken: &[Finding], (journal, known): (&Journal, usize), stage: Stage) {
        let broken: Vec<String> = broken.iter().map(|finding| finding.what.clone()).collect();
        self.log.say(&format!("BROKEN  in {name} of --seed {}:", self.plan.seed));
        broken.iter().for_each(|what| (self.log.tell)(&format!("         - {what}")));
        (self.log.tell)("         What was done:");
        self.tell_of(&journal.since(known));
        let to = evidence::free(&self.plan.out.join(name));
        let story = [broken, journal.since(0)].concat();
        let at = to.display();
        match evidence::keep(stage, &to, &story) {
            Ok(()) => (self.log.tell)(&format!(
                "         The lab is kept in {at}: journal.txt, *.console, n*/daemon.log, n*.tar.gz, pools"
            )),
            Err(error) => (self.log.tell)(&format!("         Not all of the lab could be kept in {at}: {error:#}")),
        }
    }
}

/// A lab that is well again after a long outage, or a late recovery, goes on. Any other broken rule needs the lab as it is.
fn is_damaged(broken: &[Finding], is_well: bool) -> bool {
    let is_late = |rule| rule == Rule::WithinLimits || rule == Rule::ProtectedAgain;
    broken.iter().any(|finding| !is_well || !is_late(finding.rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lab_that_was_only_late_goes_on() {
        let finding = |rule| Finding { rule, round: None, vm: None, what: String::new(), todo: String::new() };
        assert!(!is_damaged(&[], true));
        assert!(!is_damaged(&[finding(Rule::WithinLimits), finding(Rule::ProtectedAgain)], true));
        assert!(is_damaged(&[finding(Rule::ProtectedAgain)], false));
        assert!(is_damaged(&[finding(Rule::WithinLimits), finding(Rule::NothingLost)], true));
    }
}
