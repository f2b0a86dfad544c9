//! Keeps the old data of writes to a replica that may have to be undone (safety rule 13).
//!
//! A guest in lockstep writes to the replica on its secondary at once. If the owner dies, the guest continues there
//! from the end of an epoch, and must find the volume as it was then. So that replica keeps the data that each write
//! replaces until the secondary has the epoch to which the write belongs.
//!
//! ```text
//!   Ended(3)  Was  Was  Stable  Was  Ended(4)  Was  Was
//!                                             '---------  undone when the guest goes on as of epoch 4, the last one first
//! ```
//! Writes are undone in reverse order. Before undoing continues past a flush, everything after that flush has been
//! undone on stable storage. So whenever power fails, the volume is in a state that the guest could have left behind.

use alloc::collections::VecDeque;
use core::ops::Range;

use serde::{Deserialize, Serialize};

/// Maximum size of the kept data, in bytes.
pub const TAIL_BYTES_MAX: u64 = 256 << 20;

/// The end of an epoch of a guest in lockstep, as the owner reports it to a replica: later requests belong to the next
/// one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// The number of the secondary, counted by the owner: each has its own sequence of epochs.
    pub pair: u64,
    /// The epoch that has ended, from 1.
    pub ended: u64,
    /// The last epoch that the secondary has completely; 0: none yet.
    pub safe: u64,
}

/// See the module's text. `D` is the type of the kept data.
#[derive(Debug)]
pub struct Tail<D> {
    /// The last epoch that ended. `None`: nothing is kept.
    epoch: Option<Epoch>,
    steps: VecDeque<Step<D>>,
    bytes: u64,
}

#[derive(Debug)]
enum Step<D> {
    Ended(u64),
    Stable,
    Was { range: Range<u64>, held: D, bytes: u64 },
}

/// The next step of undoing writes.
#[derive(Debug, PartialEq, Eq)]
pub enum Undo<'a, D> {
    /// Put everything on stable storage.
    Flush,
    /// Write this data back.
    Restore(&'a Range<u64>, &'a D),
}

/// The reason why writes cannot be undone, or their old data cannot be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TailError {
    /// The writes within the epochs exceed the limit.
    #[error("more than {} MiB were replaced within an epoch of lockstep", TAIL_BYTES_MAX >> 20)]
    Full,
    /// The epoch is older than the kept data.
    #[error("the writes after epoch {0} can no longer be undone")]
    Forgotten(u64),
}

impl<D> Default for Tail<D> {
    fn default() -> Self {
        Self { epoch: None, steps: VecDeque::new(), bytes: 0 }
    }
}

impl<D> Tail<D> {
    /// True if the old data of writes has to be kept.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.epoch.is_some()
    }

    /// An epoch has ended. `None`: lockstep has ended, and nothing will be undone. A repeated report, as after a lost
    /// connection, changes nothing.
    pub fn ended(&mut self, epoch: Option<Epoch>) {
        let Some(epoch) = epoch else { return *self = Self::default() };
        if self.epoch.is_some_and(|last| last.pair != epoch.pair) {
            *self = Self::default();
        }
        if let Some(last) = self.epoch.filter(|last| last.ended + 1 < epoch.ended) {
            // Nothing was written since the first end that was not reported: a replica hears of the last one before it
            // gets a write.
            self.steps.push_back(Step::Ended(last.ended + 1));
        }
        if self.epoch.is_none_or(|last| last.ended < epoch.ended) {
            self.steps.push_back(Step::Ended(epoch.ended));
            self.epoch = Some(epoch);
        }
        let is_safe = |step: &Step<D>| matches!(step, Step::Ended(ended) if *ended <= epoch.safe);
        let safe = self.steps.iter().rposition(is_safe).map_or(0, |last| last + 1);
        for step in self.steps.drain(..safe) {
            if let Step::Was { bytes, .. } = step {
                self.bytes -= bytes;
            }
        }
    }

    /// Keeps the old data of `range` before a write replaces it. `bytes` is the memory that the data takes.
    ///
    /// # Errors
    /// [`TailError::Full`]: the write must not happen.
    pub fn keep(&mut self, range: Range<u64>, held: D, bytes: u64) -> Result<(), TailError> {
        if self.bytes + bytes > TAIL_BYTES_MAX {
            return Err(TailError::Full);
        }
        self.bytes += bytes;
        self.steps.push_back(Step::Was { range, held, bytes });
        Ok(())
    }

    /// Everything that had ended is on stable storage, and the requester is about to be told.
    pub fn is_stable(&mut self) {
        if !matches!(self.steps.back(), None | Some(Step::Stable)) {
            self.steps.push_back(Step::Stable);
        }
    }

    /// The next step back towards the end of epoch `to`, to be confirmed by [`Tail::undone`]; `None`: everything is
    /// undone.
    ///
    /// # Errors
    /// [`TailError::Forgotten`].
    pub fn undo(&mut self, to: u64) -> Result<Option<Undo<'_, D>>, TailError> {
        // If the end of an epoch was not reported, no write followed it.
        let Some(last) = self.epoch.filter(|last| last.ended >= to) else { return Ok(None) };
        if last.safe > to {
            return Err(TailError::Forgotten(to));
        }
        while matches!(self.steps.back(), Some(Step::Ended(ended)) if *ended > to) {
            self.steps.pop_back();
        }
        Ok(match self.steps.back() {
            None | Some(Step::Ended(_)) => None,
            Some(Step::Stable) => Some(Undo::Flush),
            Some(Step::Was { range, held, .. }) => Some(Undo::Restore(range, held)),
        })
    }

    /// All data that [`Tail::undo`] would write back for epoch `to`, in the same order.
    ///
    /// # Errors
    /// [`TailError::Forgotten`].
    pub fn since(&self, to: u64) -> Result<impl Iterator<Item = (&Range<u64>, &D)>, TailError> {
        let last = self.epoch.filter(|last| last.ended >= to);
        if last.is_some_and(|last| last.safe > to) {
            return Err(TailError::Forgotten(to));
        }
        let is_later = move |step: &&Step<D>| last.is_some() && !matches!(step, Step::Ended(ended) if *ended <= to);
        Ok(self.steps.iter().rev().take_while(is_later).filter_map(|step| match step {
            Step::Was { range, held, .. } => Some((range, held)),
            Step::Ended(_) | Step::Stable => None,
        }))
    }

    /// The last step has been done.
    pub fn undone(&mut self) {
        if let Some(Step::Was { bytes, .. }) = self.steps.pop_back() {
            self.bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, vec, vec::Vec};

    use proptest::prelude::*;

    use super::*;

    const fn end(ended: u64, safe: u64) -> Option<Epoch> {
        Some(Epoch { pair: 1, ended, safe })
    }

    /// Undoes writes back to the end of an epoch. Returns the data written back.
    fn undo(tail: &mut Tail<u8>, to: u64) -> Vec<(u64, u8)> {
        let mut restored = Vec::new();
        while let Some(next) = tail.undo(to).unwrap() {
            if let Undo::Restore(range, held) = next {
                restored.push((range.start, *held));
            }
            tail.undone();
        }
        restored
    }

    #[test]
    fn what_came_after_an_epoch_is_undone_the_last_first_and_nothing_else() {
        let mut tail = Tail::default();
        tail.ended(end(1, 0));
        tail.keep(0..1, 10, 1).unwrap();
        tail.ended(end(2, 0));
        tail.keep(0..1, 11, 1).unwrap();
        tail.keep(1..2, 20, 1).unwrap();
        assert_eq!(undo(&mut tail, 2), [(1, 20), (0, 11)]);
        assert_eq!(undo(&mut tail, 1), [(0, 10)]);
    }

    #[test]
    fn an_epoch_whose_end_was_not_heard_of_has_nothing_after_it() {
        let mut tail = Tail::default();
        tail.ended(end(1, 0));
        tail.keep(0..1, 10, 1).unwrap();
        assert_eq!(undo(&mut tail, 2), []);
    }

    #[test]
    fn ends_that_were_not_heard_of_keep_what_came_before_the_first_of_them() {
        let mut tail = Tail::default();
        tail.ended(end(1, 0));
        tail.keep(0..1, 10, 1).unwrap();
        // The connection broke, and epochs 2 to 4 ended meanwhile.
        tail.ended(end(4, 1));
        tail.keep(1..2, 20, 1).unwrap();
        assert_eq!(undo(&mut tail, 3), [(1, 20)], "the first write is a part of epoch 2");
        assert_eq!(undo(&mut tail, 2), []);
    }

    #[test]
    fn an_end_told_again_and_another_pair_are_not_mistaken() {
        let mut tail = Tail::default();
        tail.ended(end(1, 0));
        tail.keep(0..1, 10, 1).unwrap();
        tail.ended(end(1, 0));
        assert_eq!(undo(&mut tail, 1), [(0, 10)], "the write came after the end that was told twice");

        tail.keep(0..1, 10, 1).unwrap();
        tail.ended(Some(Epoch { pair: 2, ended: 1, safe: 0 }));
        assert_eq!(undo(&mut tail, 1), [], "that was another second node's");
    }

    #[test]
    fn what_is_safe_is_forgotten_and_too_much_is_refused() {
        let mut tail = Tail::default();
        tail.ended(end(1, 0));
        tail.keep(0..1, 0, TAIL_BYTES_MAX).unwrap();
        assert_eq!(tail.keep(0..1, 0, 1), Err(TailError::Full));
        tail.ended(end(2, 1));
        assert_eq!(tail.keep(0..1, 0, 1), Err(TailError::Full), "epoch 2 is not safe yet");
        tail.ended(end(3, 2));
        tail.keep(0..1, 0, 1).expect("there is room again");
        assert_eq!(tail.undo(1), Err(TailError::Forgotten(1)));
    }

    #[derive(Debug, Clone)]
    enum Did {
        Write,
        Flush,
        End { safe: bool },
    }

    fn did() -> impl Strategy<Value = Did> {
        prop_oneof![4 => Just(Did::Write), 2 => Just(Did::Flush), 1 => any::<bool>().prop_map(|safe| Did::End { safe })]
    }

    proptest! {
        /// Every write goes to its own block, so that the content shows which writes are present.
        #[test]
        fn power_that_fails_while_writes_are_undone_leaves_what_the_guest_could_have_left(
            story in prop::collection::vec(did(), 1..60), back in 0..3_u64, steps in 0..60_usize, lost in any::<u64>(),
        ) {
            let mut tail = Tail::default();
            let (mut ended, mut safe) = (1, 0);
            tail.ended(end(ended, safe));
            let (mut written, mut flushes, mut ends) = (0_u64, Vec::new(), vec![(1, 0)]);
            for did in story {
                match did {
                    Did::Write => {
                        tail.keep(written..written + 1, (), 1).unwrap();
                        written += 1;
                    }
                    Did::Flush => {
                        tail.is_stable();
                        flushes.push(written);
                    }
                    Did::End { safe: all } => {
                        safe = if all { ended } else { safe };
                        ended += 1;
                        tail.ended(end(ended, safe));
                        ends.push((ended, written));
                    }
                }
            }
            let to = ended.saturating_sub(back).max(safe).max(1);
            let until = ends.iter().find(|(epoch, _)| *epoch == to).unwrap().1;

            // The blocks as they read, and those of which the storage may have the older or the newer content.
            let mut there: BTreeSet<u64> = (0..written).collect();
            let mut unsure = BTreeSet::new();
            let mut done = 0;
            while let Some(next) = tail.undo(to).unwrap() {
                if done == steps {
                    break;
                }
                match next {
                    Undo::Flush => unsure.clear(),
                    Undo::Restore(range, ()) => {
                        prop_assert!(there.remove(&range.start), "nothing is undone twice");
                        unsure.insert(range.start);
                    }
                }
                tail.undone();
                done += 1;
            }
            if done < steps {
                prop_assert_eq!(&there, &(0..until).collect(), "all of it is undone, and nothing else");
            }
            // Power fails: blocks that were not flushed may have their old content.
            there.extend(unsure.iter().filter(|block| lost >> (*block % 64) & 1 == 1));
            for flushed in flushes {
                let later = there.iter().any(|block| *block >= flushed);
                prop_assert!(!later || (0..flushed).all(|block| there.contains(&block)), "{there:?}, {flushed}");
            }
        }
    }
}
