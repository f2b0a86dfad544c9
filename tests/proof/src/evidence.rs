//! The evidence: a file with a line of JSON for each finished slice of work, and for each broken rule that was mended. Lines are only added.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use anyhow::{Context as _, Result};
use pollux_chaos::verdict::Verdict;
use pollux_sim::{Broken, Hits};
use serde::{Deserialize, Serialize};

/// The first new seed of a simulation. The tests try those before it every day.
const FIRST_SEED: u64 = 10_000;

/// A line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Entry {
    /// A finished slice of work.
    Slice(Slice),
    /// A broken rule was mended.
    Mended(Mended),
}

/// The kinds of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Work {
    /// Simulated moves, lockstep and restarts.
    Protocol,
    /// A simulated volume.
    Volume,
    /// Simulated nodes.
    Cluster,
    /// Simulated faults on purpose.
    Chaos,
    /// Random faults in a lab with so many nodes.
    Lab(u8),
}

/// A finished slice of work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    /// Commit of the source.
    pub commit: String,
    /// Level of its log.
    pub level: u32,
    /// End of the slice, such as `2026-12-24T13:00:00Z`.
    pub date: String,
    /// Kind of the work.
    pub work: Work,
    /// First seed.
    pub from: u64,
    /// Number of seeds. A lab has one.
    pub seeds: u64,
    /// VMs of a lab that had only some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vms: Option<usize>,
    /// Duration.
    pub seconds: u64,
    /// Machine that it ran on.
    pub machine: Machine,
    /// Faults that took hold, by kind.
    pub faults: BTreeMap<String, Hits>,
    /// Number of times that each milestone was reached, for all that there are.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub milestones: BTreeMap<String, u64>,
    /// Verdict.
    pub verdict: Verdict,
    /// Reason why it is inconclusive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<String>,
    /// Broken rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken: Vec<Broken>,
}

/// A machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Machine {
    /// Processors.
    pub cores: u64,
    /// Memory, in GiB.
    pub memory_gib: u64,
    /// Its hardware ran the guests. Without that they are emulated, and slow. `None`: there were no guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kvm: Option<bool>,
}

/// A broken rule that was mended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mended {
    /// Its name, as [`Slice::name_of`] gives it.
    pub rule: String,
    /// Test that keeps its scenario.
    pub test: String,
}

impl Work {
    /// Its name in one word, as `deploy/sim` has it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Protocol => "protocol",
            Self::Volume => "volume",
            Self::Cluster => "cluster",
            Self::Chaos => "chaos",
            Self::Lab(_) => "lab",
        }
    }

    /// True if its faults are real ones.
    #[must_use]
    pub const fn is_real(self) -> bool {
        matches!(self, Self::Lab(_))
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lab(nodes) => write!(f, "lab of {nodes} nodes"),
            Self::Protocol | Self::Volume | Self::Cluster | Self::Chaos => f.write_str(self.name()),
        }
    }
}

impl Slice {
    /// The command that repeats it, at its commit.
    #[must_use]
    pub fn repeat(&self) -> String {
        match self.work {
            Work::Lab(nodes) => {
                let nodes = if nodes == 3 { String::new() } else { format!(" --nodes {nodes}") };
                let vms = self.vms.map(|vms| format!(" --vms {vms}")).unwrap_or_default();
                format!("deploy/chaos --seed {} --for {}m{nodes}{vms}", self.from, self.seconds.div_ceil(60))
            }
            Work::Protocol | Work::Volume | Work::Cluster | Work::Chaos => {
                format!("deploy/sim {} --from {} --seeds {}", self.work.name(), self.from, self.seeds)
            }
        }
    }

    /// The name of a rule that it broke, such as `protocol-10123`.
    #[must_use]
    pub fn name_of(&self, broken: &Broken) -> String {
        format!("{}-{}", self.work.name(), broken.seed)
    }
}

/// The first seed that this kind of work has not tried.
#[must_use]
pub fn new_seed(evidence: &[Entry], work: Work) -> u64 {
    let end = |entry: &Entry| match entry {
        Entry::Slice(slice) if slice.work.name() == work.name() => Some(slice.from + slice.seeds),
        Entry::Slice(_) | Entry::Mended(_) => None,
    };
    let first = if work.is_real() { 1 } else { FIRST_SEED };
    evidence.iter().filter_map(end).max().unwrap_or(first)
}

/// Understands a file of evidence.
///
/// # Errors
/// A line is none.
pub fn parse(text: &str) -> Result<Vec<Entry>> {
    let entry = |(number, line): (usize, &str)| {
        serde_json::from_str(line).with_context(|| format!("line {number} is no evidence of this version"))
    };
    (1..).zip(text.lines()).map(entry).collect()
}

/// Reads the file; one that is not there is empty.
///
/// # Errors
/// It cannot be read, or understood.
pub fn read(path: &Path) -> Result<Vec<Entry>> {
    match fs::read_to_string(path) {
        Ok(text) => parse(&text).with_context(|| format!("cannot understand {}", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Adds a line, at once and for good.
///
/// # Errors
/// The file cannot be written.
pub fn add(path: &Path, entry: &Entry) -> Result<()> {
    let line = serde_json::to_string(entry).context("the evidence does not encode")? + "\n";
    let file = File::options().create(true).append(true).open(path);
    let written = file.and_then(|mut file| file.write_all(line.as_bytes()).and_then(|()| file.sync_all()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sums::tests::slice;

    #[test]
    fn lines_are_added_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("evidence.jsonl");
        assert!(read(&path).unwrap().is_empty());
        let entries = [
            Entry::Slice(slice(Work::Lab(30), 7)),
            Entry::Mended(Mended { rule: "lab-7".into(), test: "a_test".into() }),
        ];
        entries.iter().for_each(|entry| add(&path, entry).unwrap());
        assert_eq!(read(&path).unwrap(), entries);

        fs::write(&path, "{\"slice\":{}}\n").unwrap();
        let error = format!("{:#}", read(&path).unwrap_err());
        assert!(error.contains("evidence.jsonl: line 1 is no evidence"), "{error}");
    }

    #[test]
    fn each_kind_of_work_goes_on_where_it_ended() {
        let evidence = [Entry::Slice(slice(Work::Protocol, 10_000)), Entry::Slice(slice(Work::Lab(3), 4))];
        assert_eq!(new_seed(&evidence, Work::Protocol), 10_100);
        assert_eq!(new_seed(&evidence, Work::Volume), FIRST_SEED);
        assert_eq!(new_seed(&evidence, Work::Lab(30)), 5, "a seed names one lab, whatever its size");
    }

    #[test]
    fn a_slice_is_repeated_by_a_command() {
        assert_eq!(slice(Work::Cluster, 5).repeat(), "deploy/sim cluster --from 5 --seeds 100");
        assert_eq!(slice(Work::Lab(3), 5).repeat(), "deploy/chaos --seed 5 --for 2m");
        assert_eq!(slice(Work::Lab(30), 5).repeat(), "deploy/chaos --seed 5 --for 2m --nodes 30");
        assert_eq!(Slice { vms: Some(2), ..slice(Work::Lab(3), 5) }.repeat(), "deploy/chaos --seed 5 --for 2m --vms 2");
    }
}
