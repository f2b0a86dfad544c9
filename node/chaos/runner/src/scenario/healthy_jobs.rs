//! The jobs that an operator runs between two faults. Pure.
//!
//! Beside a fault, any command may fail, which would hide one that hardly ever works. These run one at a time in a
//! healthy cluster, and must succeed.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use crate::{
    lab::guest_definitions::{LabGuestProtection, LabVmDefinition},
    scenario::operator_job::{ChaosOperatorJobKind, ChaosScenarioOperatorJob},
};

/// The kinds of job that a lab allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthyJobs {
    /// A snapshot after every fault.
    pub snapshots: bool,
    /// One of the other kinds, in turn.
    pub others: bool,
}

impl HealthyJobs {
    /// The jobs after the fault of round `number`. They draw no random numbers from the run's seed, so a seed keeps its
    /// faults.
    #[must_use]
    pub fn after_round(self, number: u32, guests: &[LabVmDefinition]) -> Vec<ChaosScenarioOperatorJob> {
        let mut kinds = Vec::new();
        if self.snapshots {
            kinds.push(ChaosOperatorJobKind::Snapshot);
        }
        if self.others {
            // A reboot would excuse whatever the guest lost in the fault before.
            let excluded = [ChaosOperatorJobKind::Snapshot, ChaosOperatorJobKind::Restart];
            let others = ChaosOperatorJobKind::ALL.into_iter().filter(|kind| !excluded.contains(kind));
            kinds.extend(others.cycle().nth(number as usize));
        }

        let mut random = StdRng::seed_from_u64(number.into());
        let in_lockstep = guests.iter().position(|guest| guest.protection == LabGuestProtection::Lockstep);
        let job = |kind| {
            let guest = match in_lockstep {
                Some(guest) if kind == ChaosOperatorJobKind::Failover => guest,
                _ => random.random_range(0..guests.len()),
            };
            ChaosScenarioOperatorJob { kind, guest, after: Duration::ZERO, seed: random.random() }
        };
        kinds.into_iter().map(job).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::lab::guest_definitions::GUESTS;

    fn jobs_of_a_run(allowed: HealthyJobs) -> Vec<ChaosScenarioOperatorJob> {
        (1..=100).flat_map(|number| allowed.after_round(number, &GUESTS)).collect()
    }

    #[test]
    fn every_kind_but_a_restart_occurs() {
        let jobs = jobs_of_a_run(HealthyJobs { snapshots: true, others: true });

        let kinds: BTreeSet<_> = jobs.iter().map(|job| job.kind).collect();
        assert_eq!(kinds.len(), ChaosOperatorJobKind::ALL.len() - 1);
        assert!(!kinds.contains(&ChaosOperatorJobKind::Restart));
    }

    #[test]
    fn snapshots_of_every_guest_are_requested_on_every_node() {
        let jobs = jobs_of_a_run(HealthyJobs { snapshots: true, others: false });

        assert!(jobs.iter().all(|job| job.kind == ChaosOperatorJobKind::Snapshot));
        let combinations: BTreeSet<_> = jobs.iter().map(|job| (job.guest, job.via(3))).collect();
        assert_eq!(combinations.len(), GUESTS.len() * 3);
    }
}
