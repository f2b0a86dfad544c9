//! Aggregates the evidence. Pure.

use std::collections::BTreeMap;

use pollux_chaos::judge::verdict::ChaosVerdict;
use pollux_sim::{FailedSeed, FaultHits};

use crate::evidence::{EvidenceEntry, FinishedSoakSlice, FixedViolationEvidence, SoakTestHostInfo, SoakTestKind};

/// Totals over all evidence.
#[derive(Debug, Default)]
pub struct EvidenceTotals<'a> {
    /// By the kind of work.
    pub by_kind: BTreeMap<SoakTestKind, SoakTotalsPerWorkKind<'a>>,
    /// By commit, in the order of the evidence.
    pub commits: Vec<EvidenceTotalsPerCommit<'a>>,
    /// Unfixed violations, each with the last slice that found it.
    pub open: Vec<(&'a FinishedSoakSlice, &'a FailedSeed)>,
    /// Fixed violations.
    pub fixed: Vec<&'a FixedViolationEvidence>,
    /// Machines that it was made on, with the time on each, in seconds.
    pub machines: BTreeMap<SoakTestHostInfo, u64>,
}

/// The slices of one kind of work.
#[derive(Clone, Debug)]
pub struct SoakTotalsPerWorkKind<'a> {
    /// The last one.
    pub last: &'a FinishedSoakSlice,
    /// Number of seeds. Each lab has one.
    pub seeds: u64,
    /// Duration of all.
    pub seconds: u64,
    /// Number of slices with each verdict.
    pub verdicts: BTreeMap<ChaosVerdict, u64>,
    /// Faults by kind.
    pub faults: BTreeMap<&'a str, FaultHits>,
    /// Number of times that each milestone was reached.
    pub milestones: BTreeMap<&'a str, u64>,
}

/// The evidence of one commit.
#[derive(Clone, Copy, Debug)]
pub struct EvidenceTotalsPerCommit<'a> {
    pub commit: &'a str,
    /// Level of its log.
    pub level: u32,
    /// End of its last slice.
    pub date: &'a str,
    /// Simulated faults of clusters with VMs or volumes.
    pub simulated: u64,
    /// Faults in labs.
    pub real: u64,
}

impl FinishedSoakSlice {
    /// Number of faults.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.faults.values().map(|hits| hits.faults).sum()
    }
}

impl SoakTotalsPerWorkKind<'_> {
    /// Number of faults.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.faults.values().map(|hits| hits.faults).sum()
    }
}

impl<'a> EvidenceTotals<'a> {
    /// Adds up.
    #[must_use]
    pub fn from_entries(evidence: &'a [EvidenceEntry]) -> Self {
        let mut totals = Self::default();
        for entry in evidence {
            match entry {
                EvidenceEntry::Slice(slice) => totals.add(slice),
                EvidenceEntry::Fixed(fixed) => {
                    totals.open.retain(|(slice, broken)| slice.violation_name(broken) != fixed.rule);
                    totals.fixed.push(fixed);
                }
            }
        }
        totals
    }

    fn add(&mut self, slice: &'a FinishedSoakSlice) {
        let blank = || SoakTotalsPerWorkKind {
            last: slice,
            seeds: 0,
            seconds: 0,
            verdicts: BTreeMap::new(),
            faults: BTreeMap::new(),
            milestones: BTreeMap::new(),
        };
        let sum = self.by_kind.entry(slice.work).or_insert_with(blank);
        sum.last = slice;
        sum.seeds += slice.seeds;
        sum.seconds += slice.seconds;
        *sum.verdicts.entry(slice.verdict).or_default() += 1;
        slice.faults.iter().for_each(|(kind, hits)| sum.faults.entry(kind).or_default().add(hits));
        slice.milestones.iter().for_each(|(name, times)| *sum.milestones.entry(name).or_default() += times);

        self.open.extend(slice.broken.iter().map(|broken| (slice, broken)));
        *self.machines.entry(slice.machine).or_default() += slice.seconds;
        let known = self.commits.iter().position(|known| known.commit == slice.commit);
        let at = known.unwrap_or_else(|| {
            let FinishedSoakSlice { commit, level, date, .. } = slice;
            self.commits.push(EvidenceTotalsPerCommit { commit, level: *level, date, simulated: 0, real: 0 });
            self.commits.len() - 1
        });
        let commit = &mut self.commits[at];
        commit.date = &slice.date;
        match slice.work {
            SoakTestKind::Lab(_) | SoakTestKind::HealingLab => commit.real += slice.total(),
            SoakTestKind::Protocol
            | SoakTestKind::Volume
            | SoakTestKind::Cluster
            | SoakTestKind::Healing
            | SoakTestKind::Health => commit.simulated += slice.total(),
            // These test only who may inject a fault, and touch no VM.
            SoakTestKind::Chaos => {}
        }
    }

    /// Number of simulated faults, or of those in labs: all, and those of this level.
    #[must_use]
    pub fn faults(&self, in_labs: bool, level: u32) -> (u64, u64) {
        let of = |commit: &EvidenceTotalsPerCommit| if in_labs { commit.real } else { commit.simulated };
        let current = self.commits.iter().filter(|commit| commit.level == level);
        (self.commits.iter().map(of).sum(), current.map(of).sum())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{SoakTestKind::*, *};

    /// A slice that broke no rule.
    pub(crate) fn slice(work: SoakTestKind, from: u64) -> FinishedSoakSlice {
        let hits = FaultHits { faults: 40, lockstep: 7, restart: 0, none: 3 };
        FinishedSoakSlice {
            commit: "c0ffee0000000000000000000000000000000000".into(),
            level: 5,
            date: "2026-12-24T13:00:00Z".into(),
            work,
            from,
            seeds: if work.is_lab() { 1 } else { 100 },
            seconds: 120,
            vms: None,
            backups: false,
            machine: SoakTestHostInfo { cores: 2, memory_gib: 24, kvm: work.is_lab().then_some(false) },
            faults: [("crash".to_owned(), hits), ("cut".to_owned(), FaultHits::default())].into(),
            milestones: if work.is_lab() { BTreeMap::new() } else { [("rare-moment".to_owned(), 2)].into() },
            verdict: ChaosVerdict::Pass,
            open: None,
            broken: Vec::new(),
        }
    }

    /// The same, with a seed that broke a rule.
    pub(crate) fn broken(work: SoakTestKind, seed: u64) -> FinishedSoakSlice {
        let what = "the guest | ran twice\nat once".to_owned();
        let replay = "deploy/sim protocol".to_owned();
        let broken = vec![FailedSeed { seed, what, replay }];
        FinishedSoakSlice { verdict: ChaosVerdict::Fail, broken, ..slice(work, seed) }
    }

    #[test]
    fn slices_add_up_by_work_and_by_commit() {
        let other = FinishedSoakSlice { commit: "beef".into(), level: 4, ..slice(Protocol, 200) };
        let evidence = [slice(Protocol, 0), slice(Protocol, 100), other, slice(Lab(3), 1)];
        let evidence = evidence.map(EvidenceEntry::Slice);
        let totals = EvidenceTotals::from_entries(&evidence);
        let sum = &totals.by_kind[&Protocol];
        assert_eq!((sum.seeds, sum.total(), sum.seconds, sum.last.from), (300, 120, 360, 200));
        assert_eq!((sum.faults["crash"].lockstep, sum.milestones["rare-moment"]), (21, 6));
        let commits: Vec<_> =
            totals.commits.iter().map(|tested| (tested.commit.len(), tested.simulated, tested.real)).collect();
        assert_eq!(commits, [(40, 80, 40), (4, 40, 0)]);
        assert_eq!((totals.faults(false, 5), totals.faults(true, 5)), ((120, 80), (40, 40)));
    }

    #[test]
    fn violation_is_open_until_fixed() {
        let found = [broken(Protocol, 7), broken(Lab(3), 7)].map(EvidenceEntry::Slice);
        assert_eq!(EvidenceTotals::from_entries(&found).open.len(), 2);
        let fixed = EvidenceEntry::Fixed(FixedViolationEvidence {
            rule: "protocol-7".into(),
            test: "a_guest_runs_once".into(),
        });
        let evidence = [&found[..], &[fixed]].concat();
        let totals = EvidenceTotals::from_entries(&evidence);
        assert_eq!((totals.open.len(), totals.open[0].0.work, totals.fixed.len()), (1, Lab(3), 1));
    }
}
