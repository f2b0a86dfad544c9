//! Operator commands that overlap a fault. Some of them explain a guest reboot. Pure.

use std::time::Duration;

use crate::{inject::cli_outcome::CliRunOutcome, scenario::operator_job::ChaosOperatorJobKind};

/// One command of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperatorAction {
    /// The kind of its job.
    pub kind: ChaosOperatorJobKind,
    /// The number of its guest.
    pub guest: usize,
    /// Start time, relative to the start of the run.
    pub from: Duration,
    pub until: Duration,
    pub outcome: CliRunOutcome,
}

/// The combined possible effect of a round's operator actions on one guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperatorImpact {
    /// An operator restarted it.
    pub restarts: bool,
    /// The number of those restarts, if none of them coincided with the fault. Then each explains one reboot, and no
    /// more.
    pub undisturbed_restarts: Option<usize>,
    /// It may have been on any node. A VM that had a secondary keeps one.
    pub migrates: bool,
    /// A replica of its volume was being migrated or removed.
    pub moves_replica: bool,
    /// It may have had any protection mode.
    pub reprotects: bool,
}

impl OperatorImpact {
    /// Computes the impact of a round's actions within this time window.
    #[must_use]
    pub fn from_actions(guest: usize, actions: &[OperatorAction], (from, until): (Duration, Duration)) -> Self {
        let mut impact = Self::default();
        let mut restarts = 0;
        let mut are_restarts_undisturbed = true;
        // A refused command has changed nothing.
        for action in actions.iter().filter(|action| action.outcome != CliRunOutcome::Refused) {
            // An action with an unknown outcome may still be running.
            let ongoing = action.outcome == CliRunOutcome::Unknown || action.until >= from;
            let overlaps = ongoing && action.from <= until;
            let is_target = action.guest == guest;
            match action.kind {
                // The guest may take any time to shut down.
                ChaosOperatorJobKind::Restart => {
                    if is_target {
                        restarts += 1;
                        are_restarts_undisturbed &= !overlaps && action.outcome == CliRunOutcome::Done;
                    }
                }
                ChaosOperatorJobKind::Migrate | ChaosOperatorJobKind::Failover => {
                    impact.migrates |= is_target && overlaps
                }
                // A drain is about a node, so it may move any guest.
                ChaosOperatorJobKind::Drain => impact.migrates |= overlaps,
                ChaosOperatorJobKind::MoveVolume | ChaosOperatorJobKind::RemoveReplica => {
                    impact.moves_replica |= is_target && overlaps
                }
                ChaosOperatorJobKind::Protect => impact.reprotects |= is_target && overlaps,
                ChaosOperatorJobKind::Snapshot
                | ChaosOperatorJobKind::Attach
                | ChaosOperatorJobKind::Nic
                | ChaosOperatorJobKind::Grow
                | ChaosOperatorJobKind::AddReplica => {}
            }
        }

        impact.restarts = restarts > 0;
        if impact.restarts && are_restarts_undisturbed {
            impact.undisturbed_restarts = Some(restarts);
        }
        impact
    }
}

#[cfg(test)]
mod tests {
    use super::{ChaosOperatorJobKind::*, CliRunOutcome::*, *};

    fn impact_of(
        kind: ChaosOperatorJobKind,
        guest: usize,
        (from, until): (u64, u64),
        outcome: CliRunOutcome,
    ) -> OperatorImpact {
        let at = Duration::from_secs;
        let action = OperatorAction { kind, guest, from: at(from), until: at(until), outcome };
        OperatorImpact::from_actions(1, &[action], (at(10), at(20)))
    }

    #[test]
    fn finished_or_refused_actions_have_no_impact() {
        let moves = OperatorImpact { migrates: true, ..OperatorImpact::default() };
        assert_eq!(impact_of(Migrate, 1, (8, 11), Done), moves);
        assert_eq!(impact_of(Drain, 4, (8, 11), Failed), moves);
        assert_eq!(impact_of(Migrate, 1, (8, 9), Unknown), moves, "it may still be running");
        for (guest, time, outcome) in
            [(1, (8, 9), Done), (1, (21, 22), Done), (1, (8, 11), Refused), (2, (8, 11), Done)]
        {
            let impact = impact_of(Migrate, guest, time, outcome);
            assert_eq!(impact, OperatorImpact::default(), "{guest} {time:?} {outcome:?}");
        }
    }

    #[test]
    fn requested_restart_counts_at_any_time() {
        assert!(impact_of(Restart, 1, (1, 2), Done).restarts);
        assert!(!impact_of(Restart, 2, (1, 2), Done).restarts);
        let undisturbed = |time| impact_of(Restart, 1, time, Done).undisturbed_restarts;
        assert_eq!([(1, 2), (9, 11)].map(undisturbed), [Some(1), None]);
        assert!(!impact_of(RemoveReplica, 1, (12, 13), Done).reprotects);
        assert!(impact_of(Protect, 1, (12, 13), Done).reprotects);
    }
}
