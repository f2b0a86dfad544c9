//! Undo log for replica writes that may have to be rolled back (safety rule 13).
//!
//! A lockstep guest writes to the replica on its secondary immediately. If the owner dies, the guest resumes there from
//! the end of an epoch, and must find the volume as it was then. So that replica keeps the data that each write
//! replaces until the secondary has the write's epoch.
//!
//! ```text
//!   end(3)  write  write  flush  write  end(4)  write  write
//!                                               '-----------  undone, last first, to resume from epoch 4
//! ```
//! Writes are undone in reverse order. Before rollback continues past a flush, everything after that flush has been
//! undone on stable storage. So whenever power fails, the volume is in a state that the guest could have left behind.

use alloc::{collections::VecDeque, vec::Vec};
use core::ops::Range;

use serde::{Deserialize, Serialize};

/// Maximum size of the kept data, in bytes.
pub const UNDO_BYTES_MAX: u64 = 256 << 20;

/// The most writes that are undone at once. On shared storage each takes a round trip.
const CONCURRENT_WRITES_MAX: usize = 32;

/// The number of leading writes that may be made at once, because none of them overlaps another.
pub fn concurrent_writes(ranges: impl IntoIterator<Item = Range<u64>>) -> usize {
    let mut taken = Vec::<Range<u64>>::new();
    for range in ranges.into_iter().take(CONCURRENT_WRITES_MAX) {
        if taken.iter().any(|other| other.start < range.end && range.start < other.end) {
            break;
        }
        taken.push(range);
    }
    taken.len()
}

/// The end of an epoch of a guest in lockstep, as the owner reports it to a replica: later requests belong to the next
/// one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochBoundary {
    /// The number of the secondary, counted by the owner: each has its own sequence of epochs.
    #[serde(rename = "pair")]
    pub pair_number: u64,
    /// The epoch that has ended, from 1.
    #[serde(rename = "ended")]
    pub ended_epoch: u64,
    /// The last epoch that the secondary has completely; 0: none yet.
    #[serde(rename = "safe")]
    pub acknowledged_epoch: u64,
}

/// Overwritten data, grouped by epoch. `D` is the type of the saved data.
#[derive(Debug)]
pub struct UndoLog<D> {
    /// The last epoch that ended. `None`: nothing is kept.
    epoch: Option<EpochBoundary>,
    steps: VecDeque<UndoLogRecord<D>>,
    bytes: u64,
}

#[derive(Debug)]
enum UndoLogRecord<D> {
    EpochEnd(u64),
    Flushed,
    Overwritten { range: Range<u64>, old_data: D, bytes: u64 },
}

/// The next step of undoing writes.
#[derive(Debug, PartialEq, Eq)]
pub enum DiskWriteUndoStep<'a, D> {
    /// Put everything on stable storage.
    Flush,
    /// Write this data back.
    Restore(&'a Range<u64>, &'a D),
}

/// The reason why writes cannot be undone, or their old data cannot be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UndoLogError {
    /// The writes within the epochs exceed the limit.
    #[error("more than {} MiB were overwritten within one lockstep epoch", UNDO_BYTES_MAX >> 20)]
    Full,
    /// The epoch is older than the kept data.
    #[error("the writes after epoch {0} can no longer be undone")]
    Expired(u64),
}

impl<D> Default for UndoLog<D> {
    fn default() -> Self {
        Self { epoch: None, steps: VecDeque::new(), bytes: 0 }
    }
}

impl<D> UndoLog<D> {
    /// True if the old data of writes has to be kept.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.epoch.is_some()
    }

    /// An epoch has ended. `None`: lockstep has ended, and nothing will be undone. A repeated report, as after a lost
    /// connection, changes nothing. The boundaries let a secondary that takes over undo exactly the disk writes after
    /// its last complete epoch.
    pub fn end_epoch(&mut self, epoch: Option<EpochBoundary>) {
        let Some(epoch) = epoch else {
            *self = Self::default();
            return;
        };
        // Each pair numbers its own epochs, and the earlier pair's secondary can no longer take over.
        if self.epoch.is_some_and(|last| last.pair_number != epoch.pair_number) {
            *self = Self::default();
        }

        if let Some(last) = self.epoch
            && last.ended_epoch + 1 < epoch.ended_epoch
        {
            // Nothing was written since the first missed boundary: a replica receives the latest one before any write.
            self.steps.push_back(UndoLogRecord::EpochEnd(last.ended_epoch + 1));
        }
        if self.epoch.is_none_or(|last| last.ended_epoch < epoch.ended_epoch) {
            self.steps.push_back(UndoLogRecord::EpochEnd(epoch.ended_epoch));
            self.epoch = Some(epoch);
        }

        self.forget_through(epoch.acknowledged_epoch);
    }

    /// Drops the old data of all epochs up to `safe`: the secondary has them, so they are never undone.
    fn forget_through(&mut self, safe: u64) {
        let is_safe_end = |step: &UndoLogRecord<D>| matches!(step, UndoLogRecord::EpochEnd(ended) if *ended <= safe);
        let Some(last_safe) = self.steps.iter().rposition(is_safe_end) else { return };
        for step in self.steps.drain(..=last_safe) {
            // Only saved data counts towards the size limit; markers for epochs and flushes do not.
            if let UndoLogRecord::Overwritten { bytes, .. } = step {
                self.bytes -= bytes;
            }
        }
    }

    /// Keeps the old data of `range` before a write replaces it. `bytes` is the memory that the data takes.
    ///
    /// # Errors
    /// [`UndoLogError::Full`]: the write must not happen.
    pub fn record(&mut self, range: Range<u64>, old_data: D, bytes: u64) -> Result<(), UndoLogError> {
        // Older data cannot be dropped to make room: a takeover may need all of it (safety rule 13).
        if self.bytes + bytes > UNDO_BYTES_MAX {
            return Err(UndoLogError::Full);
        }
        self.bytes += bytes;
        self.steps.push_back(UndoLogRecord::Overwritten { range, old_data, bytes });
        Ok(())
    }

    /// Everything that had ended is on stable storage, and the requester is about to be told.
    pub fn record_flush(&mut self) {
        if !matches!(self.steps.back(), None | Some(UndoLogRecord::Flushed)) {
            self.steps.push_back(UndoLogRecord::Flushed);
        }
    }

    /// The next step back towards the end of epoch `to`, to be confirmed by [`UndoLog::confirm_undo`]; `None`:
    /// everything is undone. Writes are undone newest first, so that the disk matches the memory from which the
    /// secondary resumes.
    ///
    /// # Errors
    /// [`UndoLogError::Expired`].
    pub fn undo(&mut self, to: u64) -> Result<Option<DiskWriteUndoStep<'_, D>>, UndoLogError> {
        if !self.has_steps_after(to)? {
            return Ok(None);
        }

        // The boundaries of later epochs need no undoing.
        while matches!(self.steps.back(), Some(UndoLogRecord::EpochEnd(ended)) if *ended > to) {
            self.steps.pop_back();
        }
        match self.steps.back() {
            // A boundary that is left belongs to `to` or an earlier epoch, so the goal is reached.
            None | Some(UndoLogRecord::EpochEnd(_)) => Ok(None),
            // The guest flushed here. Later writes must be durably undone before earlier ones, or a power failure could
            // leave a state that the guest never produced.
            Some(UndoLogRecord::Flushed) => Ok(Some(DiskWriteUndoStep::Flush)),
            Some(UndoLogRecord::Overwritten { range, old_data, .. }) => {
                Ok(Some(DiskWriteUndoStep::Restore(range, old_data)))
            }
        }
    }

    /// If [`UndoLog::undo`] has just returned data to write back: that, and those next steps that may be done at the same
    /// time. Each has to be confirmed.
    pub fn concurrent_restores(&self) -> impl Iterator<Item = (&Range<u64>, &D)> {
        let restores = self.steps.iter().rev().map_while(|step| match step {
            UndoLogRecord::Overwritten { range, old_data, .. } => Some((range, old_data)),
            UndoLogRecord::EpochEnd(_) | UndoLogRecord::Flushed => None,
        });
        restores.clone().take(concurrent_writes(restores.map(|(range, _)| range.clone())))
    }

    /// All data that [`UndoLog::undo`] would write back for epoch `to`, in the same order.
    ///
    /// # Errors
    /// [`UndoLogError::Expired`].
    pub fn since(&self, to: u64) -> Result<impl Iterator<Item = (&Range<u64>, &D)>, UndoLogError> {
        let has_later_steps = self.has_steps_after(to)?;
        // The walk goes from the newest record back, and stops at the end of `to` or of an earlier epoch.
        let is_later = move |step: &&UndoLogRecord<D>| {
            has_later_steps && !matches!(step, UndoLogRecord::EpochEnd(ended) if *ended <= to)
        };
        Ok(self.steps.iter().rev().take_while(is_later).filter_map(|step| match step {
            UndoLogRecord::Overwritten { range, old_data, .. } => Some((range, old_data)),
            UndoLogRecord::EpochEnd(_) | UndoLogRecord::Flushed => None,
        }))
    }

    /// True if steps may follow the end of epoch `to`. Fails if some of them have been dropped.
    fn has_steps_after(&self, to: u64) -> Result<bool, UndoLogError> {
        // No epoch was reported, so no old data was kept.
        let Some(last) = self.epoch else { return Ok(false) };
        if last.ended_epoch < to {
            // If the end of an epoch was not reported, no write followed it.
            return Ok(false);
        }
        // The secondary has confirmed a later epoch (`acknowledged_epoch`), and the old data up to that one was
        // discarded.
        if last.acknowledged_epoch > to {
            return Err(UndoLogError::Expired(to));
        }
        Ok(true)
    }

    /// The last step has been done.
    pub fn confirm_undo(&mut self) {
        if let Some(UndoLogRecord::Overwritten { bytes, .. }) = self.steps.pop_back() {
            self.bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, vec, vec::Vec};

    use proptest::prelude::*;

    use super::*;

    const fn end(ended_epoch: u64, acknowledged_epoch: u64) -> Option<EpochBoundary> {
        Some(EpochBoundary { pair_number: 1, ended_epoch, acknowledged_epoch })
    }

    fn with_write_after_first_epoch() -> UndoLog<u8> {
        let mut log = UndoLog::default();
        log.end_epoch(end(1, 0));
        log.record(0..1, 10, 1).unwrap();
        log
    }

    /// Undoes writes back to the end of an epoch. Returns the data written back.
    fn undo(log: &mut UndoLog<u8>, to: u64) -> Vec<(u64, u8)> {
        let mut restored = Vec::new();
        while let Some(next) = log.undo(to).unwrap() {
            if let DiskWriteUndoStep::Restore(range, old_data) = next {
                restored.push((range.start, *old_data));
            }
            log.confirm_undo();
        }
        restored
    }

    #[test]
    fn concurrent_restores_end_at_an_overlap_or_a_flush() {
        let mut log = UndoLog::default();
        log.record(0..1, 'a', 1).unwrap();
        log.record_flush();
        for (range, old_data) in [(1..2, 'b'), (2..4, 'c'), (3..5, 'd'), (5..6, 'e')] {
            log.record(range, old_data, 1).unwrap();
        }

        for expected in [['e', 'd'], ['c', 'b']] {
            assert!(log.concurrent_restores().map(|(_, old_data)| *old_data).eq(expected));
            log.confirm_undo();
            log.confirm_undo();
        }
        assert_eq!(log.concurrent_restores().count(), 0);
    }

    #[test]
    fn only_later_writes_are_undone_in_reverse_order() {
        let mut log = with_write_after_first_epoch();
        log.end_epoch(end(2, 0));
        log.record(0..1, 11, 1).unwrap();
        log.record(1..2, 20, 1).unwrap();
        assert_eq!(undo(&mut log, 2), [(1, 20), (0, 11)]);
        assert_eq!(undo(&mut log, 1), [(0, 10)]);
    }

    #[test]
    fn unreported_epoch_has_nothing_to_undo() {
        let mut log = with_write_after_first_epoch();
        assert_eq!(undo(&mut log, 2), []);
    }

    #[test]
    fn writes_before_missed_boundaries_are_kept() {
        let mut log = with_write_after_first_epoch();
        // The connection broke, and epochs 2 to 4 ended meanwhile.
        log.end_epoch(end(4, 1));
        log.record(1..2, 20, 1).unwrap();
        assert_eq!(undo(&mut log, 3), [(1, 20)], "the first write is a part of epoch 2");
        assert_eq!(undo(&mut log, 2), []);
    }

    #[test]
    fn repeated_boundary_and_new_pair_are_handled() {
        let mut log = with_write_after_first_epoch();
        log.end_epoch(end(1, 0));
        assert_eq!(undo(&mut log, 1), [(0, 10)], "the write came after the repeated boundary");

        log.record(0..1, 10, 1).unwrap();
        log.end_epoch(Some(EpochBoundary { pair_number: 2, ended_epoch: 1, acknowledged_epoch: 0 }));
        assert_eq!(undo(&mut log, 1), [], "that write belonged to another secondary");
    }

    #[test]
    fn safe_epochs_are_pruned_and_overflow_is_rejected() {
        let mut log = UndoLog::default();
        log.end_epoch(end(1, 0));
        log.record(0..1, 0, UNDO_BYTES_MAX).unwrap();
        assert_eq!(log.record(0..1, 0, 1), Err(UndoLogError::Full));
        log.end_epoch(end(2, 1));
        assert_eq!(log.record(0..1, 0, 1), Err(UndoLogError::Full), "epoch 2 is not safe yet");
        log.end_epoch(end(3, 2));
        log.record(0..1, 0, 1).expect("there is room again");
        assert_eq!(log.undo(1), Err(UndoLogError::Expired(1)));
    }

    #[derive(Debug, Clone)]
    enum GuestAction {
        Write,
        Flush,
        End { safe: bool },
    }

    fn any_action() -> impl Strategy<Value = GuestAction> {
        prop_oneof![
            4 => Just(GuestAction::Write),
            2 => Just(GuestAction::Flush),
            1 => any::<bool>().prop_map(|safe| GuestAction::End { safe }),
        ]
    }

    proptest! {
        /// Every write goes to its own block, so that the content shows which writes are present.
        #[test]
        fn power_loss_during_rollback_is_crash_consistent(
            actions in prop::collection::vec(any_action(), 1..60),
            back in 0..3_u64,
            steps in 0..60_usize,
            lost in any::<u64>(),
        ) {
            let mut log = UndoLog::default();
            let mut ended = 1;
            let mut safe = 0;
            log.end_epoch(end(ended, safe));
            let mut written = 0_u64;
            let mut flushes = Vec::new();
            let mut ends = vec![(1, 0)];
            for action in actions {
                match action {
                    GuestAction::Write => {
                        log.record(written..written + 1, (), 1).unwrap();
                        written += 1;
                    }
                    GuestAction::Flush => {
                        log.record_flush();
                        flushes.push(written);
                    }
                    GuestAction::End { safe: all } => {
                        safe = if all { ended } else { safe };
                        ended += 1;
                        log.end_epoch(end(ended, safe));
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
            while let Some(next) = log.undo(to).unwrap() {
                if done == steps {
                    break;
                }
                match next {
                    DiskWriteUndoStep::Flush => unsure.clear(),
                    DiskWriteUndoStep::Restore(range, ()) => {
                        prop_assert!(there.remove(&range.start), "nothing is undone twice");
                        unsure.insert(range.start);
                    }
                }
                log.confirm_undo();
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
