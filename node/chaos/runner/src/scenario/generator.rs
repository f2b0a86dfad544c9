//! Generates random rounds: a fault and concurrent operator jobs. Pure: a seed repeats the choices, though not the
//! interleaving.

use std::time::Duration;

use pollux_lab::LabLinkSelector;
use pollux_state::chaos::FaultKind;
use rand::{RngExt, seq::IndexedRandom as _};

use crate::{
    lab::guest_definitions::{GUESTS, LabGuestProtection},
    scenario::{
        fault::Fault,
        operator_job::{ChaosOperatorJobKind, ChaosScenarioOperatorJob},
        storage_fault::StorageDefect,
    },
};

/// Longest daemon pause, in seconds.
const PAUSE_S_MAX: u64 = 20;
/// Longest link cut, in seconds.
const CUT_S_MAX: u64 = 30;
/// Longest downtime of a killed daemon, in seconds.
const DEAD_S_MAX: u64 = 20;
/// Faults that only a daemon can do to itself, and the most seconds for which they last.
const INTERNAL_FAULTS: [FaultKind; 6] =
    [FaultKind::Slow, FaultKind::Lose, FaultKind::Full, FaultKind::IoError, FaultKind::IoSlow, FaultKind::Clock];
const INTERNAL_S_MAX: u64 = 20;
/// Longest failure of shared storage, in seconds: longer than it takes to move a gateway, and to pause a guest.
const STORAGE_S_MAX: u64 = 40;
/// The operator's jobs begin within so many milliseconds, and so does the fault: sometimes one is first, sometimes the
/// other.
const START_DELAY_MS_MAX: u64 = 3_000;

/// One fault and its concurrent jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedFaultRound {
    /// Counts from 1.
    pub number: u32,
    pub fault: Fault,
    /// The fault as its source wrote it.
    pub text: String,
    /// Delay from the start of the round.
    pub after: Duration,
    /// An operator's jobs.
    pub jobs: Vec<ChaosScenarioOperatorJob>,
    /// A scenario's operator command, with the equivalent job.
    pub command: Option<(ChaosScenarioOperatorJob, String)>,
}

/// An endless iterator of rounds.
#[derive(Debug)]
pub struct FaultRoundGenerator<R> {
    random: R,
    nodes: u8,
    vms: usize,
    has_shared_storage: bool,
    rounds: u32,
}

impl<R: RngExt> FaultRoundGenerator<R> {
    /// For a lab of so many nodes, at least two, with the first `vms` of all guests.
    #[must_use]
    pub fn new(random: R, nodes: u8, vms: usize) -> Self {
        Self { random, nodes, vms, has_shared_storage: false, rounds: 0 }
    }

    /// With shared storage, a third of the faults are its own.
    #[must_use]
    pub fn with_shared_storage(self, has_shared_storage: bool) -> Self {
        Self { has_shared_storage, ..self }
    }

    /// Skips ahead to this round.
    #[must_use]
    pub fn starting_at(mut self, number: u32) -> Self {
        // The skipped rounds are still drawn, so that the later ones are those of a full run with this seed.
        while self.rounds + 1 < number {
            drop(self.next());
        }
        self
    }

    fn fault(&mut self) -> Fault {
        let node = self.random.random_range(1..=self.nodes);
        if self.has_shared_storage && self.random.random_ratio(1, 3) {
            let defect = StorageDefect::ALL[self.random.random_range(0..StorageDefect::ALL.len())];
            return Fault::Storage {
                node,
                defect,
                duration: Duration::from_secs(self.random.random_range(1..=STORAGE_S_MAX)),
            };
        }
        match self.random.random_range(0..7 + INTERNAL_FAULTS.len()) {
            0 => Fault::Kill { node, duration: self.seconds(DEAD_S_MAX) },
            1 => Fault::Pause { node, with_guests: self.random.random_bool(0.5), duration: self.seconds(PAUSE_S_MAX) },
            2 | 3 => Fault::Cut { cable: self.cable(node), duration: self.seconds(CUT_S_MAX) },
            4 => {
                let guest = self.random.random_range(0..self.vms);
                let copy = GUESTS[guest].protection == LabGuestProtection::Lockstep && self.random.random();
                Fault::KillVm { guest, copy }
            }
            5 => Fault::Restart { node },
            6 => Fault::Crash { node },
            internal => {
                let kind = INTERNAL_FAULTS[internal - 7];
                let of_log = kind.is_storage_fault() && self.random.random_ratio(1, 3);
                Fault::Internal { node, kind, of_log, duration: self.seconds(INTERNAL_S_MAX) }
            }
        }
    }

    fn cable(&mut self, node: u8) -> LabLinkSelector {
        // Any other node, wrapping around.
        let other = (node - 1 + self.random.random_range(1..self.nodes)) % self.nodes + 1;
        match self.random.random_range(0..3) {
            0 => LabLinkSelector::All(node),
            1 => LabLinkSelector::Between(node, other),
            _ => LabLinkSelector::OneWay { from: node, to: other },
        }
    }

    /// A length of up to `most` seconds. Short ones are likelier: the cluster's time limits end within the first five,
    /// and a fault that ends near one of them is the hard case.
    fn seconds(&mut self, most: u64) -> Duration {
        let lengths: Vec<u64> = (1..=most).collect();
        let length = lengths.choose_weighted(&mut self.random, |seconds| most * most / seconds);
        Duration::from_secs(length.copied().unwrap_or(most))
    }

    fn start_delay(&mut self) -> Duration {
        Duration::from_millis(self.random.random_range(0..START_DELAY_MS_MAX))
    }

    fn job(&mut self, kind: ChaosOperatorJobKind) -> ChaosScenarioOperatorJob {
        let mut guest = self.random.random_range(0..self.vms);
        // Favour lockstep, where the most can go wrong. A failover needs it.
        if let Some(in_lockstep) = GUESTS.iter().position(|guest| guest.protection == LabGuestProtection::Lockstep)
            && (kind == ChaosOperatorJobKind::Failover || self.random.random_bool(0.25))
        {
            guest = in_lockstep;
        }

        let after = self.start_delay();
        let seed = self.random.random();
        ChaosScenarioOperatorJob { kind, guest, after, seed }
    }
}

impl<R: RngExt> Iterator for FaultRoundGenerator<R> {
    type Item = PlannedFaultRound;

    fn next(&mut self) -> Option<PlannedFaultRound> {
        self.rounds += 1;
        let fault = self.fault();
        let after = self.start_delay();
        let count = self.random.random_range(2..=3);
        let kinds: Vec<ChaosOperatorJobKind> =
            ChaosOperatorJobKind::ALL.sample(&mut self.random, count).copied().collect();
        let jobs = kinds.into_iter().map(|kind| self.job(kind)).collect();
        Some(PlannedFaultRound { number: self.rounds, text: fault.text(), fault, after, jobs, command: None })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn rounds(seed: u64) -> Vec<PlannedFaultRound> {
        FaultRoundGenerator::new(StdRng::seed_from_u64(seed), 3, GUESTS.len()).take(300).collect()
    }

    #[test]
    fn a_seed_repeats_its_choices() {
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
    }

    #[test]
    fn a_later_round_is_the_same_without_those_before() {
        let later: Vec<PlannedFaultRound> =
            FaultRoundGenerator::new(StdRng::seed_from_u64(7), 3, GUESTS.len()).starting_at(41).take(2).collect();
        assert_eq!(later, rounds(7)[40..42]);
        assert_eq!(later[0].number, 41);
    }

    #[test]
    fn every_fault_and_job_kind_occurs() {
        let rounds = rounds(1);
        let faults: BTreeSet<&str> = rounds.iter().map(|round| round.fault.kind()).collect();
        let of_log = FaultKind::ALL.into_iter().filter(|kind| *kind != FaultKind::Reset).map(FaultKind::name);
        assert_eq!(faults, of_log.chain(["freeze", "log-error", "log-full", "log-slow"]).collect());
        let jobs: BTreeSet<ChaosOperatorJobKind> =
            rounds.iter().flat_map(|round| &round.jobs).map(|job| job.kind).collect();
        assert_eq!(jobs.len(), ChaosOperatorJobKind::ALL.len());
    }

    #[test]
    fn only_existing_guests_are_targeted() {
        for round in FaultRoundGenerator::new(StdRng::seed_from_u64(1), 3, 2).take(300) {
            let is_lacking = matches!(round.fault, Fault::KillVm { guest: 2.., .. });
            assert!(!is_lacking && round.jobs.iter().all(|job| job.guest < 2), "{round:?}");
        }
    }

    #[test]
    fn most_faults_are_short_and_some_are_long() {
        let lengths: Vec<u64> = rounds(1).iter().map(|round| round.fault.duration().as_secs()).collect();
        let within =
            |range: std::ops::RangeInclusive<u64>| lengths.iter().filter(|length| range.contains(length)).count();
        assert!(within(1..=5) > within(6..=CUT_S_MAX) && within(15..=CUT_S_MAX) > 10, "{lengths:?}");
    }

    #[test]
    fn cut_links_join_two_existing_nodes() {
        for round in rounds(2) {
            let Fault::Cut { cable, .. } = round.fault else { continue };
            if let LabLinkSelector::Between(one, other) | LabLinkSelector::OneWay { from: one, to: other } = cable {
                assert!(one != other && (1..=3).contains(&one) && (1..=3).contains(&other), "{round:?}");
            }
        }
    }
}
