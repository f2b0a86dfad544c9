//! The evidence file: append-only JSON lines, one per finished slice of work and one per fixed violation.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use anyhow::{Context as _, Result};
use pollux_chaos::judge::verdict::ChaosVerdict;
use pollux_sim::{FailedSeed, FaultHits};
use serde::{Deserialize, Serialize};

/// The first new seed of a simulation. The tests try those before it every day.
const FIRST_SEED: u64 = 10_000;

/// A line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EvidenceEntry {
    /// A finished slice of work.
    Slice(FinishedSoakSlice),
    /// A violation was fixed.
    #[serde(rename = "mended")]
    Fixed(FixedViolationEvidence),
}

/// The kinds of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SoakTestKind {
    /// Simulated migrations, lockstep and restarts.
    Protocol,
    /// A simulated volume.
    Volume,
    /// Simulated nodes.
    Cluster,
    /// Simulated fault injection.
    Chaos,
    /// Simulated rebuilds and uplinks.
    Healing,
    /// A simulated careless operator.
    Health,
    /// Random faults in a lab with so many nodes.
    Lab(u8),
    /// Random faults in a lab whose hardware fails too.
    #[serde(rename = "healing-lab")]
    HealingLab,
}

/// A finished slice of work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedSoakSlice {
    /// Commit of the source.
    pub commit: String,
    /// Level of its log.
    pub level: u32,
    /// End of the slice, such as `2026-12-24T13:00:00Z`.
    pub date: String,
    /// Kind of the work.
    pub work: SoakTestKind,
    /// First seed.
    pub from: u64,
    /// Number of seeds. A lab has one.
    pub seeds: u64,
    /// VMs of a lab that had only some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vms: Option<usize>,
    /// True for a lab that backed up its VMs every minute.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups: bool,
    /// Duration.
    pub seconds: u64,
    /// Machine that it ran on.
    pub machine: SoakTestHostInfo,
    /// Faults that took effect, by kind.
    pub faults: BTreeMap<String, FaultHits>,
    /// Number of times that each milestone was reached, for all that there are.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub milestones: BTreeMap<String, u64>,
    /// Verdict.
    pub verdict: ChaosVerdict,
    /// Reason why it is inconclusive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<String>,
    /// Broken rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken: Vec<FailedSeed>,
}

/// A machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SoakTestHostInfo {
    /// Number of CPUs.
    pub cores: u64,
    /// Memory, in GiB.
    pub memory_gib: u64,
    /// Guests ran under KVM rather than slow emulation. `None`: there were no guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kvm: Option<bool>,
}

/// A violation that was fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FixedViolationEvidence {
    /// Its name, as [`FinishedSoakSlice::violation_name`] gives it.
    pub rule: String,
    /// Its regression test.
    pub test: String,
}

impl SoakTestKind {
    /// Its name in one word, as `deploy/sim` has it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Protocol => "protocol",
            Self::Volume => "volume",
            Self::Cluster => "cluster",
            Self::Chaos => "chaos",
            Self::Healing => "healing",
            Self::Health => "health",
            Self::Lab(_) | Self::HealingLab => "lab",
        }
    }

    /// True if its faults are real ones.
    #[must_use]
    pub const fn is_lab(self) -> bool {
        matches!(self, Self::Lab(_) | Self::HealingLab)
    }
}

impl fmt::Display for SoakTestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lab(nodes) => write!(f, "lab of {nodes} nodes"),
            Self::HealingLab => f.write_str("self-healing lab"),
            Self::Protocol | Self::Volume | Self::Cluster | Self::Chaos | Self::Healing | Self::Health => {
                f.write_str(self.name())
            }
        }
    }
}

impl FinishedSoakSlice {
    /// The command that repeats it, at its commit.
    #[must_use]
    pub fn replay_command(&self) -> String {
        let nodes = match self.work {
            SoakTestKind::Lab(3) => String::new(),
            SoakTestKind::Lab(nodes) => format!(" --nodes {nodes}"),
            SoakTestKind::HealingLab => " --self-healing".to_owned(),
            SoakTestKind::Protocol
            | SoakTestKind::Volume
            | SoakTestKind::Cluster
            | SoakTestKind::Chaos
            | SoakTestKind::Healing
            | SoakTestKind::Health => {
                return format!("deploy/sim {} --from {} --seeds {}", self.work.name(), self.from, self.seeds);
            }
        };
        let vms = self.vms.map(|vms| format!(" --vms {vms}")).unwrap_or_default();
        let backups = if self.backups { " --backups" } else { "" };
        format!("deploy/chaos --seed {} --for {}m{nodes}{vms}{backups}", self.from, self.seconds.div_ceil(60))
    }

    /// The name of a rule that it broke, such as `protocol-10123`.
    #[must_use]
    pub fn violation_name(&self, broken: &FailedSeed) -> String {
        format!("{}-{}", self.work.name(), broken.seed)
    }
}

/// The first seed that this kind of work has not tried.
#[must_use]
pub fn next_seed(evidence: &[EvidenceEntry], work: SoakTestKind) -> u64 {
    let end = |entry: &EvidenceEntry| match entry {
        EvidenceEntry::Slice(slice) if slice.work.name() == work.name() => Some(slice.from + slice.seeds),
        EvidenceEntry::Slice(_) | EvidenceEntry::Fixed(_) => None,
    };
    let first = if work.is_lab() { 1 } else { FIRST_SEED };
    evidence.iter().filter_map(end).max().unwrap_or(first)
}

/// Parses an evidence file.
///
/// # Errors
/// A line is invalid.
pub fn parse(text: &str) -> Result<Vec<EvidenceEntry>> {
    let entry = |(number, line): (usize, &str)| {
        serde_json::from_str(line).with_context(|| format!("line {number} is not valid evidence for this version"))
    };
    (1..).zip(text.lines()).map(entry).collect()
}

/// Reads the file, treating a missing one as empty.
///
/// # Errors
/// It cannot be read or parsed.
pub fn read(path: &Path) -> Result<Vec<EvidenceEntry>> {
    match fs::read_to_string(path) {
        Ok(text) => parse(&text).with_context(|| format!("cannot parse {}", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Appends a line and syncs the file.
///
/// # Errors
/// The file cannot be written.
pub fn append(path: &Path, entry: &EvidenceEntry) -> Result<()> {
    let line = serde_json::to_string(entry).context("cannot encode the evidence")? + "\n";
    let file = File::options().create(true).append(true).open(path);
    let written = file.and_then(|mut file| file.write_all(line.as_bytes()).and_then(|()| file.sync_all()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::{SoakTestKind::*, *};
    use crate::evidence_totals::tests::slice;

    #[test]
    fn lines_are_added_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("evidence.jsonl");
        assert!(read(&path).unwrap().is_empty());
        let entries = [
            EvidenceEntry::Slice(slice(Lab(30), 7)),
            EvidenceEntry::Fixed(FixedViolationEvidence { rule: "lab-7".into(), test: "a_test".into() }),
        ];
        entries.iter().for_each(|entry| append(&path, entry).unwrap());
        assert_eq!(read(&path).unwrap(), entries);

        fs::write(&path, "{\"slice\":{}}\n").unwrap();
        let error = format!("{:#}", read(&path).unwrap_err());
        assert!(error.contains("evidence.jsonl: line 1 is not valid evidence"), "{error}");
    }

    #[test]
    fn each_kind_continues_after_its_last_seed() {
        let evidence = [EvidenceEntry::Slice(slice(Protocol, 10_000)), EvidenceEntry::Slice(slice(Lab(3), 4))];
        assert_eq!(next_seed(&evidence, Protocol), 10_100);
        assert_eq!(next_seed(&evidence, Volume), FIRST_SEED);
        assert_eq!(next_seed(&evidence, Lab(30)), 5, "a seed names one lab, whatever its size");
    }

    #[test]
    fn a_slice_is_repeated_by_a_command() {
        assert_eq!(slice(Cluster, 5).replay_command(), "deploy/sim cluster --from 5 --seeds 100");
        assert_eq!(slice(Lab(3), 5).replay_command(), "deploy/chaos --seed 5 --for 2m");
        assert_eq!(slice(Lab(30), 5).replay_command(), "deploy/chaos --seed 5 --for 2m --nodes 30");
        let small = FinishedSoakSlice { vms: Some(2), backups: true, ..slice(Lab(3), 5) };
        assert_eq!(small.replay_command(), "deploy/chaos --seed 5 --for 2m --vms 2 --backups");
    }
}
