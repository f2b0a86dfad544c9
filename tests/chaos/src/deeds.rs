//! An operator's commands while a fault could hit a guest: some of them explain a new boot of the guest. Pure.

use std::time::Duration;

use crate::{job::Kind, outcome::Outcome};

/// One command of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deed {
    /// The kind of its job.
    pub kind: Kind,
    /// The number of its guest.
    pub guest: usize,
    /// Its beginning, since that of the run.
    pub from: Duration,
    /// Its end.
    pub until: Duration,
    /// Its outcome.
    pub outcome: Outcome,
}

/// The effects on one guest that all of them together may have had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Meanwhile {
    /// An operator had it boot anew.
    pub restarts: bool,
    /// The number of those restarts, if none of them coincided with the fault. Then each explains one reboot, and no more.
    pub undisturbed_restarts: Option<usize>,
    /// It may have been on any node. One that had a second node keeps that.
    pub moves: bool,
    /// A replica of its volume was moving, or being removed.
    pub stores: bool,
    /// Its protection may have been any.
    pub reprotects: bool,
}

impl Meanwhile {
    /// By the deeds of a round, of which those between these two moments count.
    #[must_use]
    pub fn of(guest: usize, deeds: &[Deed], (from, until): (Duration, Duration)) -> Self {
        let mut meanwhile = Self::default();
        let mut restarts = Vec::new();
        for deed in deeds.iter().filter(|deed| deed.outcome != Outcome::Refused) {
            // What is not known to have ended may go on.
            let goes_on = deed.outcome == Outcome::Unknown || deed.until >= from;
            let now = goes_on && deed.from <= until;
            let its = deed.guest == guest;
            match deed.kind {
                // However long the guest takes to switch itself off.
                Kind::Restart => restarts.extend(its.then_some(!now && deed.outcome == Outcome::Done)),
                Kind::Migrate | Kind::Failover => meanwhile.moves |= its && now,
                Kind::Drain => meanwhile.moves |= now,
                Kind::MoveVolume | Kind::RemoveReplica => meanwhile.stores |= its && now,
                Kind::Protect => meanwhile.reprotects |= its && now,
                Kind::Snapshot | Kind::Attach | Kind::Nic | Kind::Grow | Kind::AddReplica => {}
            }
        }
        meanwhile.restarts = !restarts.is_empty();
        meanwhile.undisturbed_restarts = (meanwhile.restarts && !restarts.contains(&false)).then_some(restarts.len());
        meanwhile
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meanwhile(kind: Kind, guest: usize, (from, until): (u64, u64), outcome: Outcome) -> Meanwhile {
        let at = Duration::from_secs;
        Meanwhile::of(1, &[Deed { kind, guest, from: at(from), until: at(until), outcome }], (at(10), at(20)))
    }

    #[test]
    fn what_was_over_or_refused_explains_nothing() {
        let moves = Meanwhile { moves: true, ..Meanwhile::default() };
        assert_eq!(meanwhile(Kind::Migrate, 1, (8, 11), Outcome::Done), moves);
        assert_eq!(meanwhile(Kind::Drain, 4, (8, 11), Outcome::Failed), moves);
        assert_eq!(meanwhile(Kind::Migrate, 1, (8, 9), Outcome::Unknown), moves, "it may go on");
        for (guest, time, outcome) in [
            (1, (8, 9), Outcome::Done),
            (1, (21, 22), Outcome::Done),
            (1, (8, 11), Outcome::Refused),
            (2, (8, 11), Outcome::Done),
        ] {
            assert_eq!(
                meanwhile(Kind::Migrate, guest, time, outcome),
                Meanwhile::default(),
                "{guest} {time:?} {outcome:?}"
            );
        }
    }

    #[test]
    fn a_guest_that_was_told_to_restart_does_so_at_any_time() {
        assert!(meanwhile(Kind::Restart, 1, (1, 2), Outcome::Done).restarts);
        assert!(!meanwhile(Kind::Restart, 2, (1, 2), Outcome::Done).restarts);
        let undisturbed = |time| meanwhile(Kind::Restart, 1, time, Outcome::Done).undisturbed_restarts;
        assert_eq!([(1, 2), (9, 11)].map(undisturbed), [Some(1), None]);
        assert!(!meanwhile(Kind::RemoveReplica, 1, (12, 13), Outcome::Done).reprotects);
        assert!(meanwhile(Kind::Protect, 1, (12, 13), Outcome::Done).reprotects);
    }
}
