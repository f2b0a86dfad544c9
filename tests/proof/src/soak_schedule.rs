//! The slice schedule: a minute of each simulation, then half an hour of a lab, repeated. A lab takes minutes to start,
//! a simulation no time. Pure.

use std::time::Duration;

use clap::ValueEnum;

use crate::evidence::SoakTestKind;

/// Length of a slice of a simulation.
const SIMULATION_SLICE: Duration = Duration::from_secs(60);
/// Length of a slice in a lab, from its first fault on.
const LAB_SLICE: Duration = Duration::from_secs(30 * 60);
/// The same when nothing else is run: an old cluster shows what a young one does not.
const LAB_ONLY_SLICE: Duration = Duration::from_secs(2 * 60 * 60);
/// A lab that has less time than this left is not worth its set-up beside simulations.
const LAB_MIN: Duration = Duration::from_secs(5 * 60);

/// A part of the work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SoakTestFilter {
    /// Only simulations.
    Simulations,
    /// Only the protocol simulation.
    Protocol,
    /// Only labs.
    Labs,
}

/// An endless round robin of slices.
#[derive(Clone, Debug)]
pub struct SoakTestRotation {
    /// Part of the work, if not all of it is wanted.
    pub only: Option<SoakTestFilter>,
    /// The kind of lab.
    pub lab: SoakTestKind,
    /// Number of turns so far.
    pub turn: usize,
    /// Kinds of work that are left out, as they cannot be done.
    pub skipped: Vec<SoakTestKind>,
}

impl SoakTestRotation {
    /// The next slice, with its length, if so much time is left; `None`: it is over.
    pub fn next(&mut self, left: Duration) -> Option<(SoakTestKind, Duration)> {
        use SoakTestKind::{Chaos, Cluster, Healing, Health, Protocol, Volume};
        let all = [Protocol, Volume, Cluster, Chaos, Healing, Health, self.lab];
        // Durations are passed in whole seconds.
        let left = Duration::from_secs(left.as_secs());
        for _ in all {
            let work = all[self.turn % all.len()];
            self.turn += 1;
            let longest = match (self.only, work.is_lab()) {
                (None, true) if left >= LAB_MIN => LAB_SLICE,
                (Some(SoakTestFilter::Labs), true) => LAB_ONLY_SLICE,
                (None | Some(SoakTestFilter::Simulations), false) => SIMULATION_SLICE,
                (Some(SoakTestFilter::Protocol), _) if work == SoakTestKind::Protocol => SIMULATION_SLICE,
                (None | Some(SoakTestFilter::Simulations), true)
                | (Some(SoakTestFilter::Labs), false)
                | (Some(SoakTestFilter::Protocol), _) => continue,
            };
            if !left.is_zero() && !self.skipped.contains(&work) {
                return Some((work, left.min(longest)));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::{SoakTestKind::*, *};

    /// The slices within so many minutes.
    fn slices(only: Option<SoakTestFilter>, minutes: u64) -> Vec<(&'static str, u64)> {
        let mut schedule = SoakTestRotation { only, lab: Lab(3), turn: 0, skipped: Vec::new() };
        let mut left = Duration::from_secs(minutes * 60);
        let mut slices = Vec::new();
        while let Some((work, time)) = schedule.next(left) {
            slices.push((work.name(), time.as_secs() / 60));
            left -= time;
        }
        slices
    }

    #[test]
    fn simulations_and_labs_take_turns() {
        let turn = [("protocol", 1), ("volume", 1), ("cluster", 1), ("chaos", 1), ("healing", 1), ("health", 1)];
        assert_eq!(slices(None, 50), [&turn[..], &[("lab", 30)], &turn, &[("lab", 8)]].concat());
        assert_eq!(slices(None, 8), [&turn[..], &turn[..2]].concat(), "a lab would hardly be up");
    }

    #[test]
    fn filter_selects_one_kind_of_work() {
        assert_eq!(slices(Some(SoakTestFilter::Labs), 123), [("lab", 120), ("lab", 3)]);
        assert!(slices(Some(SoakTestFilter::Simulations), 9).iter().all(|(name, _)| *name != "lab"));
        assert_eq!(slices(Some(SoakTestFilter::Protocol), 2), [("protocol", 1); 2]);
        assert_eq!(slices(None, 0), []);
    }

    #[test]
    fn work_that_cannot_be_done_leaves_its_time_to_the_others() {
        let mut schedule =
            SoakTestRotation { only: Some(SoakTestFilter::Labs), lab: Lab(3), turn: 0, skipped: vec![Lab(3)] };
        assert_eq!(schedule.next(LAB_SLICE), None);
        schedule.only = None;
        let next = schedule.next(LAB_SLICE).map(|(work, _)| work);
        assert_eq!(next, Some(Protocol), "the lab's turn is skipped");
    }
}
