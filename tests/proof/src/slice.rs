//! One slice of work: a program that runs it, and what that found as a line of evidence.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result};
use pollux_chaos::{
    guests,
    record::Record,
    verdict::{Finding, Verdict, judge},
};
use pollux_qemu::kvm_usable;
use pollux_sim::{Broken, Hits, Report};
use pollux_state::{level::LEVEL, vm::Protection};
use tokio::{io::AsyncReadExt as _, process::Command};

use crate::{
    evidence::{Machine, Slice, Work},
    signals::Signals,
};

/// The place where slices run.
#[derive(Clone, Debug)]
pub struct Bench {
    /// The source.
    pub root: PathBuf,
    /// Directory with the programs.
    pub programs: PathBuf,
    /// Directory for the pools of a lab meanwhile.
    pub pools: PathBuf,
    /// Commit of the source.
    pub commit: String,
    /// This machine.
    pub machine: Machine,
    /// VMs of each lab, if not all.
    pub vms: Option<usize>,
}

/// The end of a slice.
#[derive(Debug)]
pub enum End {
    /// It is evidence.
    Evidence(Slice),
    /// The program ended without a result, which breaks a rule. More of this work would end likewise.
    Crashed(Slice),
    /// Nothing could be tried, for this reason.
    Nothing(String),
    /// Somebody ended it before it had found anything.
    Interrupted,
}

impl Bench {
    /// Runs a slice from this seed on, for so long.
    ///
    /// # Errors
    /// Its program cannot be run.
    pub async fn run(&self, work: Work, seed: u64, time: Duration, signals: &mut Signals) -> Result<End> {
        let began = Instant::now();
        let end = match work {
            Work::Lab(nodes) => self.lab(nodes, seed, time, signals).await?,
            Work::Protocol | Work::Volume | Work::Cluster | Work::Chaos => {
                self.simulation(work, seed, time, signals).await?
            }
        };
        Ok(match end {
            End::Evidence(slice) => End::Evidence(Slice { seconds: began.elapsed().as_secs(), ..slice }),
            End::Crashed(_) | End::Nothing(_) | End::Interrupted => end,
        })
    }

    /// A slice that has found nothing yet.
    fn blank(&self, work: Work, seed: u64) -> Slice {
        Slice {
            commit: self.commit.clone(),
            level: LEVEL,
            date: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            work,
            from: seed,
            seeds: 1,
            vms: self.vms.filter(|_| work.is_real()),
            seconds: 0,
            machine: Machine { kvm: work.is_real().then(kvm_usable), ..self.machine },
            faults: BTreeMap::new(),
            milestones: BTreeMap::new(),
            verdict: Verdict::Pass,
            open: None,
            broken: Vec::new(),
        }
    }

    async fn simulation(&self, work: Work, seed: u64, time: Duration, signals: &mut Signals) -> Result<End> {
        let (from, time) = (seed.to_string(), format!("{}s", time.as_secs()));
        let mut command = Command::new(self.programs.join("pollux-sim"));
        command.args([work.name(), "--from", &from, "--for", &time, "--json"]).current_dir(&self.root);
        // In a group of its own: signals reach it through this process alone.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0).kill_on_drop(true);
        let mut child = command.spawn().context("cannot start pollux-sim")?;
        let mut told = child.stdout.take().context("pollux-sim has no standard output")?;
        let mut text = String::new();
        let (ended, read) = tokio::join!(signals.wait(&mut child), told.read_to_string(&mut text));
        read.context("cannot hear pollux-sim")?;
        let ended = ended.context("cannot wait for pollux-sim")?;
        if signals.came {
            return Ok(End::Interrupted);
        }
        let blank = self.blank(work, seed);
        Ok(match serde_json::from_str::<Report>(&text) {
            Ok(report) => End::Evidence(simulated(blank, report)),
            Err(_) => End::Crashed(crashed(blank, ended, &time)),
        })
    }

    async fn lab(&self, nodes: u8, seed: u64, time: Duration, signals: &mut Signals) -> Result<End> {
        // A directory that is not there yet: what an earlier run kept in its own stays.
        let out = pollux_chaos::evidence::free(&self.root.join(format!("chaos-proof-{seed}")));
        let (seed_word, nodes_word, time) = (seed.to_string(), nodes.to_string(), format!("{}s", time.as_secs()));
        let mut command = Command::new(self.programs.join("pollux-chaos-run"));
        command.args(["--seed", &seed_word, "--nodes", &nodes_word, "--for", &time]);
        command.args(self.vms.map(|vms| format!("--vms={vms}")));
        command.arg("--guest").arg(self.root.join("deploy/guest/out")).arg("--at").arg(&self.pools);
        command.arg("--keep").arg(&out).current_dir(&self.root).stdin(Stdio::null()).process_group(0);
        let mut child = command.spawn().context("cannot start pollux-chaos-run")?;
        let ended = signals.wait(&mut child).await.context("cannot wait for pollux-chaos-run")?;
        let record = match record(&out) {
            Ok(record) if !record.rounds.is_empty() => record,
            _ if signals.came => {
                if out.exists() {
                    drop_dir(&out)?;
                }
                return Ok(End::Interrupted);
            }
            Ok(record) => return Ok(End::Nothing(format!("no fault could be tried: {}", record.open.join("; ")))),
            Err(error) => return Ok(End::Nothing(format!("pollux-chaos-run found nothing ({ended}): {error:#}"))),
        };
        let slice = played(self.blank(Work::Lab(nodes), seed), &record);
        if slice.verdict != Verdict::Fail {
            drop_dir(&out)?;
        }
        Ok(End::Evidence(slice))
    }
}

fn record(out: &Path) -> Result<Record> {
    let path = out.join("record.json");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("cannot understand {}", path.display()))
}

/// Removes the reports of a lab that held. They are long, and nobody reads them.
fn drop_dir(out: &Path) -> Result<()> {
    fs::remove_dir_all(out).with_context(|| format!("cannot remove {}", out.display()))
}

/// A simulation that has told what it found.
fn simulated(blank: Slice, report: Report) -> Slice {
    let Report { from, seeds, faults, milestones, broken, .. } = report;
    let verdict = if broken.is_empty() { Verdict::Pass } else { Verdict::Fail };
    Slice { from, seeds, faults, milestones, verdict, broken, ..blank }
}

/// A simulation that could not tell: no seed may end the whole program.
fn crashed(blank: Slice, ended: ExitStatus, time: &str) -> Slice {
    let (seed, work) = (blank.from, blank.work.name());
    let replay = format!("deploy/sim {work} --from {seed} --for {time}");
    let broken = Broken { seed, what: format!("the simulation ended without a result ({ended})"), replay };
    Slice { verdict: Verdict::Fail, broken: vec![broken], ..blank }
}

/// A lab, as its record has it.
fn played(blank: Slice, record: &Record) -> Slice {
    let judgement = judge(record);
    let mut faults = BTreeMap::<String, Hits>::new();
    // What was broken in the end, without a fault, has no kind.
    for round in record.rounds.iter().filter(|round| round.missed.is_none() && !round.kind.is_empty()) {
        let hits = faults.entry(round.kind.clone()).or_default();
        hits.faults += 1;
        for effect in round.effects.iter().filter(|effect| effect.hit) {
            hits.hit(match effect.protection {
                guests::Protection::Lockstep => Protection::Lockstep,
                guests::Protection::Restart => Protection::Restart,
                guests::Protection::None => Protection::None,
            });
        }
    }
    let again = Slice { seconds: record.took_ms / 1_000, ..blank.clone() }.repeat();
    let broken = |finding: &Finding| Broken {
        seed: blank.from,
        what: finding.what.clone(),
        replay: finding.round.map_or_else(|| again.clone(), |round| format!("{again} --from {round}")),
    };
    let (cluster, run): (Vec<&Finding>, Vec<&Finding>) =
        judgement.findings.iter().partition(|finding| finding.rule.is_about_cluster());
    let open = run.first().filter(|_| judgement.verdict == Verdict::Inconclusive).map(|finding| finding.what.clone());
    Slice { faults, verdict: judgement.verdict, open, broken: cluster.into_iter().map(broken).collect(), ..blank }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;
    use crate::sums::tests::slice;

    #[test]
    fn a_lab_tells_its_faults_and_the_rules_that_it_broke() {
        let record = include_str!("../../chaos/examples/fail.json");
        let slice = played(slice(Work::Lab(3), 7), &serde_json::from_str(record).unwrap());
        assert_eq!(slice.verdict, Verdict::Fail);
        let total = |count: fn(&Hits) -> u64| slice.faults.values().map(count).sum::<u64>();
        // The last of four faults did not take hold.
        assert_eq!((total(|it| it.faults), slice.broken.len()), (3, 1));
        assert!(total(|it| it.lockstep) > 0 && total(|it| it.restart) > 0, "{:?}", slice.faults);
        assert!(slice.broken[0].what.starts_with("db was silent for 94 s"), "{:?}", slice.broken);
        assert!(slice.broken[0].replay.starts_with("deploy/chaos --seed 7 --for "), "{:?}", slice.broken);
        assert!(slice.broken[0].replay.ends_with(" --from 3"), "{:?}", slice.broken);
    }

    #[test]
    fn a_lab_that_proves_too_little_says_why() {
        let slice = played(slice(Work::Lab(3), 7), &Record { stopped: Some("Ctrl-C".into()), ..Record::default() });
        assert_eq!((slice.verdict, slice.broken.len()), (Verdict::Inconclusive, 0));
        assert!(slice.open.is_some());
    }

    #[test]
    fn a_simulation_that_crashes_has_broken_a_rule() {
        let slice = crashed(slice(Work::Volume, 10_000), ExitStatus::from_raw(6), "60s");
        assert_eq!((slice.verdict, slice.broken.len()), (Verdict::Fail, 1));
        assert_eq!(slice.broken[0].replay, "deploy/sim volume --from 10000 --for 60s");
    }
}
