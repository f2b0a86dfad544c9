//! The order of slices: a minute of each simulation, half an hour of a lab, and again. A lab takes minutes to come up, a simulation nothing. Pure.

use std::time::Duration;

use clap::ValueEnum;

use crate::evidence::Work;

/// Length of a slice of a simulation.
const SIMULATED: Duration = Duration::from_secs(60);
/// Length of a slice in a lab, from its first fault on.
const LAB: Duration = Duration::from_secs(30 * 60);
/// The same when nothing else is run: an old cluster shows what a young one does not.
const LAB_ALONE: Duration = Duration::from_secs(2 * 60 * 60);
/// A lab that has less time than this left is not worth its set-up beside simulations.
const LAB_MIN: Duration = Duration::from_secs(5 * 60);

/// A part of the work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Only {
    /// Simulations alone.
    Simulations,
    /// The simulation of the protocol alone.
    Protocol,
    /// Labs alone.
    Labs,
}

/// All slices, without end.
#[derive(Clone, Debug)]
pub struct Turns {
    /// Part of the work, if not all of it is wanted.
    pub only: Option<Only>,
    /// Nodes of each lab.
    pub nodes: u8,
    /// Number of turns so far.
    pub turn: usize,
    /// Kinds of work that are left out, as they cannot be done.
    pub without: Vec<Work>,
}

impl Turns {
    /// The next slice, with its length, if so much time is left; `None`: it is over.
    pub fn next(&mut self, left: Duration) -> Option<(Work, Duration)> {
        let all = [Work::Protocol, Work::Volume, Work::Cluster, Work::Chaos, Work::Lab(self.nodes)];
        // Lengths are told in whole seconds.
        let left = Duration::from_secs(left.as_secs());
        for _ in all {
            let work = all[self.turn % all.len()];
            self.turn += 1;
            let longest = match (self.only, work.is_real()) {
                (None, true) if left >= LAB_MIN => LAB,
                (Some(Only::Labs), true) => LAB_ALONE,
                (None | Some(Only::Simulations), false) => SIMULATED,
                (Some(Only::Protocol), _) if work == Work::Protocol => SIMULATED,
                (None | Some(Only::Simulations), true) | (Some(Only::Labs), false) | (Some(Only::Protocol), _) => {
                    continue;
                }
            };
            if !left.is_zero() && !self.without.contains(&work) {
                return Some((work, left.min(longest)));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The slices within so many minutes.
    fn slices(only: Option<Only>, minutes: u64) -> Vec<(&'static str, u64)> {
        let mut turns = Turns { only, nodes: 3, turn: 0, without: Vec::new() };
        let mut left = Duration::from_secs(minutes * 60);
        let mut slices = Vec::new();
        while let Some((work, time)) = turns.next(left) {
            slices.push((work.name(), time.as_secs() / 60));
            left -= time;
        }
        slices
    }

    #[test]
    fn simulations_and_labs_take_turns() {
        let turn = [("protocol", 1), ("volume", 1), ("cluster", 1), ("chaos", 1)];
        assert_eq!(slices(None, 46), [&turn[..], &[("lab", 30)], &turn, &[("lab", 8)]].concat());
        assert_eq!(slices(None, 6), [&turn[..], &turn[..2]].concat(), "a lab would hardly be up");
    }

    #[test]
    fn one_part_can_be_had_alone() {
        assert_eq!(slices(Some(Only::Labs), 123), [("lab", 120), ("lab", 3)]);
        assert!(slices(Some(Only::Simulations), 9).iter().all(|(name, _)| *name != "lab"));
        assert_eq!(slices(Some(Only::Protocol), 2), [("protocol", 1); 2]);
        assert_eq!(slices(None, 0), []);
    }

    #[test]
    fn work_that_cannot_be_done_leaves_its_time_to_the_others() {
        let mut turns = Turns { only: Some(Only::Labs), nodes: 3, turn: 0, without: vec![Work::Lab(3)] };
        assert_eq!(turns.next(LAB), None);
        turns.only = None;
        let next = turns.next(LAB).map(|(work, _)| work);
        assert_eq!(next, Some(Work::Protocol), "the lab's turn is skipped");
    }
}
