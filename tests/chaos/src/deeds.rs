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
    /// It may have been on any node. One that had a second node keeps that.
    pub moves: bool,
    /// A replica of its volume was moving.
    pub stores: bool,
    /// Its protection may have been any, and its second node without its disks.
    pub reprotects: bool,
}

impl Meanwhile {
    /// By the deeds of a round, of which those between these two moments count.
    #[must_use]
    pub fn of(guest: usize, deeds: &[Deed], (from, until): (Duration, Duration)) -> Self {
        let mut meanwhile = Self::default();
        for deed in deeds.iter().filter(|deed| deed.outcome != Outcome::Refused) {
            // What is not known to have ended may go on.
            let goes_on = deed.outcome == Outcome::Unknown || deed.until >= from;
            let now = goes_on && deed.from <= until;
            let its = deed.guest == guest;
            match deed.kind {
                // However long the guest takes to switch itself off.
                Kind::Restart => meanwhile.restarts |= its,
                Kind::Migrate | Kind::Failover => meanwhile.moves |= its && now,
                Kind::Drain => meanwhile.moves |= now,
                Kind::MoveVolume => meanwhile.stores |= its && now,
                Kind::Protect | Kind::RemoveReplica => meanwhile.reprotects |= its && now,
                Kind::Snapshot | Kind::Attach | Kind::Nic | Kind::Grow | Kind::AddReplica => {}
            }
        }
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
        assert!(meanwhile(Kind::Protect, 1, (12, 13), Outcome::Done).reprotects);
    }
}
