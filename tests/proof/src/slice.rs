//! Runs one slice of work as a child process, and turns its results into a line of evidence.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result};
use pollux_chaos::{
    judge::{
        record::ChaosRunRecord,
        verdict::{ChaosRuleViolation, ChaosVerdict, judge},
    },
    lab::guest_definitions,
};
use pollux_qemu::kvm_usable;
use pollux_sim::{FailedSeed, FaultHits, SeedSweepReport};
use pollux_state::{feature_level::LEVEL, vm::Protection};
use tokio::{io::AsyncReadExt as _, process::Command};

use crate::{
    evidence::{FinishedSoakSlice, SoakTestHostInfo, SoakTestKind},
    signals::SignalForwarder,
};

/// The environment in which slices run.
#[derive(Clone, Debug)]
pub struct SoakSliceRunner {
    /// The source.
    pub root: PathBuf,
    /// Directory with the programs.
    pub programs: PathBuf,
    /// Temporary directory for a lab's pools.
    pub pools: PathBuf,
    /// Commit of the source.
    pub commit: String,
    /// This machine.
    pub machine: SoakTestHostInfo,
    /// VMs of each lab, if not all.
    pub vms: Option<usize>,
    /// True if labs back up their VMs every minute.
    pub backups: bool,
}

/// The outcome of a slice.
#[derive(Debug)]
pub enum SoakSliceOutcome {
    /// It is evidence.
    Evidence(FinishedSoakSlice),
    /// The program ended without a result, which breaks a rule. More of this work would end likewise.
    Crashed(FinishedSoakSlice),
    /// Nothing could be tried, for this reason.
    NotRun(String),
    /// It was interrupted before it had results.
    Interrupted,
}

impl SoakSliceRunner {
    /// Runs a slice from this seed on, for so long.
    ///
    /// # Errors
    /// Its program cannot be run.
    pub async fn run(
        &self,
        work: SoakTestKind,
        seed: u64,
        time: Duration,
        signals: &mut SignalForwarder,
    ) -> Result<SoakSliceOutcome> {
        let started = Instant::now();
        let mut end = if work.is_lab() {
            self.run_lab(work, seed, time, signals).await?
        } else {
            self.run_simulation(work, seed, time, signals).await?
        };
        if let SoakSliceOutcome::Evidence(slice) = &mut end {
            slice.seconds = started.elapsed().as_secs();
        }
        Ok(end)
    }

    /// A slice that has found nothing yet.
    fn blank(&self, work: SoakTestKind, seed: u64) -> FinishedSoakSlice {
        FinishedSoakSlice {
            commit: self.commit.clone(),
            level: LEVEL,
            date: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            work,
            from: seed,
            seeds: 1,
            vms: self.vms.filter(|_| work.is_lab()),
            backups: self.backups && work.is_lab(),
            seconds: 0,
            machine: SoakTestHostInfo { kvm: work.is_lab().then(kvm_usable), ..self.machine },
            faults: BTreeMap::new(),
            milestones: BTreeMap::new(),
            verdict: ChaosVerdict::Pass,
            open: None,
            broken: Vec::new(),
        }
    }

    async fn run_simulation(
        &self,
        work: SoakTestKind,
        seed: u64,
        time: Duration,
        signals: &mut SignalForwarder,
    ) -> Result<SoakSliceOutcome> {
        let from = seed.to_string();
        let time = format!("{}s", time.as_secs());
        let mut command = Command::new(self.programs.join("pollux-sim"));
        command.args([work.name(), "--from", &from, "--for", &time, "--json"]).current_dir(&self.root);
        // In a group of its own: signals reach it through this process alone.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0).kill_on_drop(true);
        let mut child = command.spawn().context("cannot start pollux-sim")?;
        let mut stdout = child.stdout.take().context("pollux-sim has no standard output")?;
        let mut text = String::new();
        let (status, read) = tokio::join!(signals.wait(&mut child), stdout.read_to_string(&mut text));
        read.context("cannot read the output of pollux-sim")?;
        let status = status.context("cannot wait for pollux-sim")?;
        if signals.received {
            return Ok(SoakSliceOutcome::Interrupted);
        }
        let blank = self.blank(work, seed);
        Ok(match serde_json::from_str::<SeedSweepReport>(&text) {
            Ok(report) => SoakSliceOutcome::Evidence(simulation_slice(blank, report)),
            Err(_) => SoakSliceOutcome::Crashed(crash_slice(blank, status, &time)),
        })
    }

    async fn run_lab(
        &self,
        work: SoakTestKind,
        seed: u64,
        time: Duration,
        signals: &mut SignalForwarder,
    ) -> Result<SoakSliceOutcome> {
        // Use a new directory, to preserve the output of earlier runs.
        let out = pollux_chaos::output::evidence::unused_dir(&self.root.join(format!("chaos-proof-{seed}")));
        let lab =
            if let SoakTestKind::Lab(nodes) = work { format!("--nodes={nodes}") } else { "--self-healing".into() };
        let mut command = Command::new(self.programs.join("pollux-chaos-run"));
        // The guests are varied as in `deploy/chaos`, which replays the slice.
        command.args(["--varied", &lab, &format!("--seed={seed}"), &format!("--for={}s", time.as_secs())]);
        command.args(self.vms.map(|vms| format!("--vms={vms}"))).args(self.backups.then_some("--backups"));
        command.arg("--guest").arg(self.root.join("deploy/guest/out")).arg("--at").arg(&self.pools);
        command.arg("--keep").arg(&out).current_dir(&self.root).stdin(Stdio::null()).process_group(0);
        let mut child = command.spawn().context("cannot start pollux-chaos-run")?;
        let status = signals.wait(&mut child).await.context("cannot wait for pollux-chaos-run")?;
        let record = match read_record(&out) {
            Ok(record) if !record.rounds.is_empty() => record,
            _ if signals.received => {
                if out.exists() {
                    remove_reports(&out)?;
                }
                return Ok(SoakSliceOutcome::Interrupted);
            }
            Ok(record) => {
                return Ok(SoakSliceOutcome::NotRun(format!("no fault could be tried: {}", record.open.join("; "))));
            }
            Err(error) => {
                return Ok(SoakSliceOutcome::NotRun(format!("pollux-chaos-run left no record ({status}): {error:#}")));
            }
        };
        let slice = lab_slice(self.blank(work, seed), &record);
        if slice.verdict != ChaosVerdict::Fail {
            remove_reports(&out)?;
        }
        Ok(SoakSliceOutcome::Evidence(slice))
    }
}

fn read_record(out: &Path) -> Result<ChaosRunRecord> {
    let path = out.join("record.json");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("cannot parse {}", path.display()))
}

/// Removes the bulky reports of a lab that did not fail.
fn remove_reports(out: &Path) -> Result<()> {
    fs::remove_dir_all(out).with_context(|| format!("cannot remove {}", out.display()))
}

/// The slice for a simulation's report.
fn simulation_slice(blank: FinishedSoakSlice, report: SeedSweepReport) -> FinishedSoakSlice {
    let SeedSweepReport { from, seeds, faults, milestones, broken, .. } = report;
    let verdict = if broken.is_empty() { ChaosVerdict::Pass } else { ChaosVerdict::Fail };
    FinishedSoakSlice { from, seeds, faults, milestones, verdict, broken, ..blank }
}

/// The slice for a simulation without a report. No seed may crash the program.
fn crash_slice(blank: FinishedSoakSlice, status: ExitStatus, time: &str) -> FinishedSoakSlice {
    let seed = blank.from;
    let work = blank.work.name();
    let replay = format!("deploy/sim {work} --from {seed} --for {time}");
    let broken = FailedSeed { seed, what: format!("the simulation ended without a result ({status})"), replay };
    FinishedSoakSlice { verdict: ChaosVerdict::Fail, broken: vec![broken], ..blank }
}

/// The slice for a lab's record.
fn lab_slice(blank: FinishedSoakSlice, record: &ChaosRunRecord) -> FinishedSoakSlice {
    let judgement = judge(record);
    let mut faults = BTreeMap::<String, FaultHits>::new();
    // A violation found at the end, without a fault, has no kind.
    for round in record.rounds.iter().filter(|round| round.missed.is_none() && !round.kind.is_empty()) {
        let hits = faults.entry(round.kind.clone()).or_default();
        hits.faults += 1;
        for effect in round.effects.iter().filter(|effect| effect.hit) {
            hits.hit(match effect.protection {
                guest_definitions::LabGuestProtection::Lockstep => Protection::Lockstep,
                guest_definitions::LabGuestProtection::Restart => Protection::Restart,
                guest_definitions::LabGuestProtection::None => Protection::None,
            });
        }
    }
    let command = FinishedSoakSlice { seconds: record.took_ms / 1_000, ..blank.clone() }.replay_command();
    let broken = |finding: &ChaosRuleViolation| FailedSeed {
        seed: blank.from,
        what: finding.what.clone(),
        replay: match finding.round {
            // The state of a self-healing lab depends on its earlier rounds.
            Some(round) if blank.work != SoakTestKind::HealingLab => format!("{command} --from {round}"),
            _ => command.clone(),
        },
    };
    let (cluster, run): (Vec<&ChaosRuleViolation>, Vec<&ChaosRuleViolation>) =
        judgement.findings.iter().partition(|finding| finding.rule.is_about_cluster());
    let open =
        run.first().filter(|_| judgement.verdict == ChaosVerdict::Inconclusive).map(|finding| finding.what.clone());
    let broken = cluster.into_iter().map(broken).collect();
    FinishedSoakSlice { faults, verdict: judgement.verdict, open, broken, ..blank }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;
    use crate::evidence_totals::tests::slice;

    #[test]
    fn lab_slice_lists_faults_and_violations() {
        let record = include_str!("../../../node/chaos/runner/examples/fail.json");
        let slice = lab_slice(slice(SoakTestKind::Lab(3), 7), &serde_json::from_str(record).unwrap());
        assert_eq!(slice.verdict, ChaosVerdict::Fail);
        let total = |count: fn(&FaultHits) -> u64| slice.faults.values().map(count).sum::<u64>();
        // The last of four faults did not take effect.
        assert_eq!((total(|hits| hits.faults), slice.broken.len()), (3, 1));
        assert!(total(|hits| hits.lockstep) > 0 && total(|hits| hits.restart) > 0, "{:?}", slice.faults);
        assert!(slice.broken[0].what.starts_with("db was down for 94 s"), "{:?}", slice.broken);
        assert!(slice.broken[0].replay.starts_with("deploy/chaos --seed 7 --for "), "{:?}", slice.broken);
        assert!(slice.broken[0].replay.ends_with(" --from 3"), "{:?}", slice.broken);
    }

    #[test]
    fn inconclusive_lab_has_a_reason() {
        let record = ChaosRunRecord { stopped: Some("Ctrl-C".into()), ..ChaosRunRecord::default() };
        let slice = lab_slice(slice(SoakTestKind::Lab(3), 7), &record);
        assert_eq!((slice.verdict, slice.broken.len()), (ChaosVerdict::Inconclusive, 0));
        assert!(slice.open.is_some());
    }

    #[test]
    fn a_simulation_that_crashes_has_broken_a_rule() {
        let slice = crash_slice(slice(SoakTestKind::Volume, 10_000), ExitStatus::from_raw(6), "60s");
        assert_eq!((slice.verdict, slice.broken.len()), (ChaosVerdict::Fail, 1));
        assert_eq!(slice.broken[0].replay, "deploy/sim volume --from 10000 --for 60s");
    }
}
