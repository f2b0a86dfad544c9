//! The evidence, added up. Pure.

use std::collections::{BTreeMap, BTreeSet};

use pollux_chaos::verdict::Verdict;
use pollux_sim::{Broken, Hits};

use crate::evidence::{Entry, Machine, Mended, Slice, Work};

/// All of it.
#[derive(Debug, Default)]
pub struct Sums<'a> {
    /// By the kind of work.
    pub works: BTreeMap<Work, Sum<'a>>,
    /// By commit, in the order of the evidence.
    pub commits: Vec<Commit<'a>>,
    /// Rules that were broken and are not mended, each with the last slice that found it.
    pub open: Vec<(&'a Slice, &'a Broken)>,
    /// Rules that were broken and are mended.
    pub mended: Vec<&'a Mended>,
    /// Machines that it was made on.
    pub machines: BTreeSet<Machine>,
}

/// The slices of one kind of work.
#[derive(Clone, Debug)]
pub struct Sum<'a> {
    /// The last one.
    pub last: &'a Slice,
    /// Number of seeds. Each lab has one.
    pub seeds: u64,
    /// Duration of all.
    pub seconds: u64,
    /// Number of slices with each verdict.
    pub verdicts: BTreeMap<Verdict, u64>,
    /// Faults by kind.
    pub faults: BTreeMap<&'a str, Hits>,
    /// Number of times that each milestone was reached.
    pub milestones: BTreeMap<&'a str, u64>,
}

/// The evidence of one commit.
#[derive(Clone, Copy, Debug)]
pub struct Commit<'a> {
    /// The commit.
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

impl Slice {
    /// Number of faults.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.faults.values().map(|hits| hits.faults).sum()
    }
}

impl Sum<'_> {
    /// Number of faults.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.faults.values().map(|hits| hits.faults).sum()
    }
}

impl<'a> Sums<'a> {
    /// Adds up.
    #[must_use]
    pub fn of(evidence: &'a [Entry]) -> Self {
        let mut sums = Self::default();
        for entry in evidence {
            match entry {
                Entry::Slice(slice) => sums.add(slice),
                Entry::Mended(mended) => {
                    sums.open.retain(|(slice, broken)| slice.name_of(broken) != mended.rule);
                    sums.mended.push(mended);
                }
            }
        }
        sums
    }

    fn add(&mut self, slice: &'a Slice) {
        let blank = || Sum {
            last: slice,
            seeds: 0,
            seconds: 0,
            verdicts: BTreeMap::new(),
            faults: BTreeMap::new(),
            milestones: BTreeMap::new(),
        };
        let sum = self.works.entry(slice.work).or_insert_with(blank);
        sum.last = slice;
        sum.seeds += slice.seeds;
        sum.seconds += slice.seconds;
        *sum.verdicts.entry(slice.verdict).or_default() += 1;
        slice.faults.iter().for_each(|(kind, hits)| sum.faults.entry(kind).or_default().add(hits));
        slice.milestones.iter().for_each(|(name, times)| *sum.milestones.entry(name).or_default() += times);

        self.open.extend(slice.broken.iter().map(|broken| (slice, broken)));
        self.machines.insert(slice.machine);
        let known = self.commits.iter().position(|known| known.commit == slice.commit);
        let at = known.unwrap_or_else(|| {
            let Slice { commit, level, date, .. } = slice;
            self.commits.push(Commit { commit, level: *level, date, simulated: 0, real: 0 });
            self.commits.len() - 1
        });
        let commit = &mut self.commits[at];
        commit.date = &slice.date;
        match slice.work {
            Work::Lab(_) => commit.real += slice.total(),
            Work::Protocol | Work::Volume | Work::Cluster => commit.simulated += slice.total(),
            // These test only who may inject a fault, and touch no VM.
            Work::Chaos => {}
        }
    }

    /// Number of simulated faults, or of those in labs: all, and those of this level.
    #[must_use]
    pub fn faults(&self, are_real: bool, level: u32) -> (u64, u64) {
        let of = |commit: &Commit| if are_real { commit.real } else { commit.simulated };
        let current = self.commits.iter().filter(|commit| commit.level == level);
        (self.commits.iter().map(of).sum(), current.map(of).sum())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A slice that broke no rule.
    pub(crate) fn slice(work: Work, from: u64) -> Slice {
        let hits = Hits { faults: 40, lockstep: 7, restart: 0, none: 3 };
        Slice {
            commit: "c0ffee0000000000000000000000000000000000".into(),
            level: 5,
            date: "2026-12-24T13:00:00Z".into(),
            work,
            from,
            seeds: if work.is_real() { 1 } else { 100 },
            seconds: 120,
            vms: None,
            machine: Machine { cores: 2, memory_gib: 24, kvm: work.is_real().then_some(false) },
            faults: [("crash".to_owned(), hits), ("cut".to_owned(), Hits::default())].into(),
            milestones: if work.is_real() { BTreeMap::new() } else { [("rare-moment".to_owned(), 2)].into() },
            verdict: Verdict::Pass,
            open: None,
            broken: Vec::new(),
        }
    }

    /// The same, with a seed that broke a rule.
    pub(crate) fn broken(work: Work, seed: u64) -> Slice {
        let (what, replay) = ("the guest | ran twice\nat once".to_owned(), "deploy/sim protocol".to_owned());
        Slice { verdict: Verdict::Fail, broken: vec![Broken { seed, what, replay }], ..slice(work, seed) }
    }

    #[test]
    fn slices_add_up_by_work_and_by_commit() {
        let other = Slice { commit: "beef".into(), level: 4, ..slice(Work::Protocol, 200) };
        let evidence = [slice(Work::Protocol, 0), slice(Work::Protocol, 100), other, slice(Work::Lab(3), 1)];
        let evidence = evidence.map(Entry::Slice);
        let sums = Sums::of(&evidence);
        let sum = &sums.works[&Work::Protocol];
        assert_eq!((sum.seeds, sum.total(), sum.seconds, sum.last.from), (300, 120, 360, 200));
        assert_eq!((sum.faults["crash"].lockstep, sum.milestones["rare-moment"]), (21, 6));
        let commits: Vec<_> = sums.commits.iter().map(|it| (it.commit.len(), it.simulated, it.real)).collect();
        assert_eq!(commits, [(40, 80, 40), (4, 40, 0)]);
        assert_eq!((sums.faults(false, 5), sums.faults(true, 5)), ((120, 80), (40, 40)));
    }

    #[test]
    fn a_broken_rule_is_open_until_it_is_mended() {
        let found = [broken(Work::Protocol, 7), broken(Work::Lab(3), 7)].map(Entry::Slice);
        assert_eq!(Sums::of(&found).open.len(), 2);
        let mended = Entry::Mended(Mended { rule: "protocol-7".into(), test: "a_guest_runs_once".into() });
        let evidence = [&found[..], &[mended]].concat();
        let sums = Sums::of(&evidence);
        assert_eq!((sums.open.len(), sums.open[0].0.work, sums.mended.len()), (1, Work::Lab(3), 1));
    }
}
