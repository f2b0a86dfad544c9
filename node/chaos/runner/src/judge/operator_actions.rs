//! Operator commands that overlap a fault. Some of them explain a guest reboot. Pure.

use std::time::Duration;

use crate::{inject::outcome::CommandOutcome, scenario::job::JobKind};

/// One command of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperatorAction {
    /// The kind of its job.
    pub kind: JobKind,
    /// The number of its guest.
    pub guest: usize,
    /// Start time, relative to the start of the run.
    pub from: Duration,
    /// Its end.
    pub until: Duration,
    /// Its outcome.
    pub outcome: CommandOutcome,
}

/// The combined possible effect of a round's operator actions on one guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperatorImpact {
    /// An operator restarted it.
    pub restarts: bool,
    /// The number of those restarts, if none of them coincided with the fault. Then each explains one reboot, and no more.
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
        let mut restarts = Vec::new();
        for action in actions.iter().filter(|action| action.outcome != CommandOutcome::Refused) {
            // An action with an unknown outcome may still be running.
            let ongoing = action.outcome == CommandOutcome::Unknown || action.until >= from;
            let overlaps = ongoing && action.from <= until;
            let is_target = action.guest == guest;
            match action.kind {
                // The guest may take any time to shut down.
                JobKind::Restart => {
                    restarts.extend(is_target.then_some(!overlaps && action.outcome == CommandOutcome::Done))
                }
                JobKind::Migrate | JobKind::Failover => impact.migrates |= is_target && overlaps,
                JobKind::Drain => impact.migrates |= overlaps,
                JobKind::MoveVolume | JobKind::RemoveReplica => impact.moves_replica |= is_target && overlaps,
                JobKind::Protect => impact.reprotects |= is_target && overlaps,
                JobKind::Snapshot | JobKind::Attach | JobKind::Nic | JobKind::Grow | JobKind::AddReplica => {}
            }
        }
        impact.restarts = !restarts.is_empty();
        impact.undisturbed_restarts = (impact.restarts && !restarts.contains(&false)).then_some(restarts.len());
        impact
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn impact_of(kind: JobKind, guest: usize, (from, until): (u64, u64), outcome: CommandOutcome) -> OperatorImpact {
        let at = Duration::from_secs;
        OperatorImpact::from_actions(
            1,
            &[OperatorAction { kind, guest, from: at(from), until: at(until), outcome }],
            (at(10), at(20)),
        )
    }

    #[test]
    fn finished_or_refused_actions_have_no_impact() {
        let moves = OperatorImpact { migrates: true, ..OperatorImpact::default() };
        assert_eq!(impact_of(JobKind::Migrate, 1, (8, 11), CommandOutcome::Done), moves);
        assert_eq!(impact_of(JobKind::Drain, 4, (8, 11), CommandOutcome::Failed), moves);
        assert_eq!(impact_of(JobKind::Migrate, 1, (8, 9), CommandOutcome::Unknown), moves, "it may still be running");
        for (guest, time, outcome) in [
            (1, (8, 9), CommandOutcome::Done),
            (1, (21, 22), CommandOutcome::Done),
            (1, (8, 11), CommandOutcome::Refused),
            (2, (8, 11), CommandOutcome::Done),
        ] {
            assert_eq!(
                impact_of(JobKind::Migrate, guest, time, outcome),
                OperatorImpact::default(),
                "{guest} {time:?} {outcome:?}"
            );
        }
    }

    #[test]
    fn requested_restart_counts_at_any_time() {
        assert!(impact_of(JobKind::Restart, 1, (1, 2), CommandOutcome::Done).restarts);
        assert!(!impact_of(JobKind::Restart, 2, (1, 2), CommandOutcome::Done).restarts);
        let undisturbed = |time| impact_of(JobKind::Restart, 1, time, CommandOutcome::Done).undisturbed_restarts;
        assert_eq!([(1, 2), (9, 11)].map(undisturbed), [Some(1), None]);
        assert!(!impact_of(JobKind::RemoveReplica, 1, (12, 13), CommandOutcome::Done).reprotects);
        assert!(impact_of(JobKind::Protect, 1, (12, 13), CommandOutcome::Done).reprotects);
    }
}
