//! Compares the in-sync replicas while the volume is in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use pollux_mirror::{DiskRangeDigest, MirrorInput, ReplicaCompareError, ReplicaRepair};
use pollux_wire::id::ReplicaId;
use tokio::sync::watch;

use super::{Volume, VolumeHandle, handle::VolumeControlRequest};
use crate::range_digest;

/// Maximum number of recorded differences of one replica.
const MISMATCH_RANGES_MAX: usize = 32;
/// Maximum number of recorded ranges that were skipped. The last one is then extended to cover further ones.
const SKIPPED_RANGES_MAX: usize = 1024;

/// The progress and the findings of a comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaComparison {
    /// Everything before this offset was compared, in bytes from the volume's beginning.
    pub compared_up_to: u64,
    /// The comparison is complete. If the channel closes before that, the volume is no longer in use, or another
    /// comparison has begun.
    pub finished: bool,
    /// Ranges that were skipped because they could not be read, or not in time, in bytes. Beyond 1024 ranges, the gaps
    /// between them count as skipped, too.
    pub skipped: Vec<Range<u64>>,
    /// The differences of each replica that does not match the majority or, without one, the reference.
    pub mismatches: BTreeMap<ReplicaId, ReplicaMismatch>,
    /// Those of them that a majority contradicts somewhere.
    pub outvoted: BTreeSet<ReplicaId>,
}

/// The differences of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaMismatch {
    /// Total length of the pieces that differ, in bytes.
    pub bytes: u64,
    /// The first of these pieces, in bytes.
    pub ranges: Vec<Range<u64>>,
}

impl ReplicaComparison {
    /// Bytes that were skipped.
    #[must_use]
    pub fn skipped_bytes(&self) -> u64 {
        self.skipped.iter().map(|range| range.end - range.start).sum()
    }

    /// Records the result for one piece.
    fn record(&mut self, range: &Range<u64>, outcome: Result<BTreeSet<ReplicaId>, ReplicaCompareError>) {
        let Ok(differing) = outcome else { return self.skip(range) };
        for replica in differing {
            let difference = self.mismatches.entry(replica).or_default();
            difference.bytes += range.end - range.start;
            append(&mut difference.ranges, range, MISMATCH_RANGES_MAX, WhenFull::Discard);
        }
    }

    fn skip(&mut self, range: &Range<u64>) {
        append(&mut self.skipped, range, SKIPPED_RANGES_MAX, WhenFull::ExtendLast);
    }

    /// Adds the result for another range, or a repeated one.
    pub fn merge(&mut self, later: Self) {
        for range in &later.skipped {
            self.skip(range);
        }
        self.outvoted.extend(later.outvoted);
        for (replica, found) in later.mismatches {
            let difference = self.mismatches.entry(replica).or_default();
            difference.bytes += found.bytes;
            for range in &found.ranges {
                append(&mut difference.ranges, range, MISMATCH_RANGES_MAX, WhenFull::Discard);
            }
        }
    }
}

/// The fate of a range for which a list has no room.
#[derive(PartialEq, Eq)]
enum WhenFull {
    Discard,
    /// The last range is extended to cover it.
    ExtendLast,
}

/// Adds a range to a list of at most `max`, merging adjacent ones.
fn append(ranges: &mut Vec<Range<u64>>, range: &Range<u64>, max: usize, when_full: WhenFull) {
    let full = ranges.len() >= max;
    let must_extend = full && when_full == WhenFull::ExtendLast;
    match ranges.last_mut() {
        Some(last) if last.end == range.start || last == range || must_extend => {
            *last = last.start.min(range.start)..last.end.max(range.end);
        }
        Some(_) if full => {}
        Some(_) | None => ranges.push(range.clone()),
    }
}

impl VolumeHandle {
    /// Compares the in-sync replicas while the guest continues, at the rate of copying, for as long as the receiver
    /// exists. `None`: the volume is no longer in use.
    pub async fn compare(
        &self,
        range: Range<u64>,
        authority: ReplicaId,
        repair: ReplicaRepair,
    ) -> Option<watch::Receiver<ReplicaComparison>> {
        self.begin_comparison(range.clone(), MirrorInput::Compare { range, authority, repair }).await
    }

    async fn begin_comparison(
        &self,
        range: Range<u64>,
        input: MirrorInput,
    ) -> Option<watch::Receiver<ReplicaComparison>> {
        let (found, progress) =
            watch::channel(ReplicaComparison { compared_up_to: range.start, ..ReplicaComparison::default() });
        self.control.send(VolumeControlRequest::Compare { range, input: Box::new(input), found }).await.ok()?;
        Some(progress)
    }

    /// Like [`Self::compare_fully`] for the whole volume, while the replica `new` is being filled. It ends after that
    /// replica has joined the in-sync set, or with `None` if the replica fails first.
    pub async fn compare_behind_copy(
        &self,
        authority: ReplicaId,
        new: ReplicaId,
        rounds: u32,
    ) -> Option<ReplicaComparison> {
        let progress = self.begin_comparison(0..u64::MAX, MirrorInput::CompareBehindCopy { authority, new }).await?;
        let found = wait_for_end(progress, &mut |_| ()).await?;
        self.compare_skipped(found, (authority, ReplicaRepair::Off), rounds, |_| ()).await
    }

    /// Like [`Self::compare`], but waits for the end and calls `on_progress` at each step. Skipped ranges are compared
    /// again, in at most `rounds` rounds in total; those skipped in the last one stay in the result. `None`: the
    /// comparison was cut short, because the volume is no longer in use, its guest is about to continue elsewhere, or
    /// another comparison has begun.
    pub async fn compare_fully(
        &self,
        range: Range<u64>,
        (authority, repair): (ReplicaId, ReplicaRepair),
        rounds: u32,
        mut on_progress: impl FnMut(&ReplicaComparison),
    ) -> Option<ReplicaComparison> {
        let progress = self.compare(range, authority, repair).await?;
        let found = wait_for_end(progress, &mut on_progress).await?;
        self.compare_skipped(found, (authority, repair), rounds, on_progress).await
    }

    async fn compare_skipped(
        &self,
        mut found: ReplicaComparison,
        (authority, repair): (ReplicaId, ReplicaRepair),
        rounds: u32,
        mut on_progress: impl FnMut(&ReplicaComparison),
    ) -> Option<ReplicaComparison> {
        for _ in 1..rounds {
            if found.skipped.is_empty() {
                break;
            }
            for range in std::mem::take(&mut found.skipped) {
                let progress = self.compare(range, authority, repair).await?;
                let retried = wait_for_end(progress, &mut |_| ()).await?;
                found.merge(retried);
            }
            on_progress(&found);
        }
        Some(found)
    }
}

async fn wait_for_end(
    mut progress: watch::Receiver<ReplicaComparison>,
    on_progress: &mut impl FnMut(&ReplicaComparison),
) -> Option<ReplicaComparison> {
    loop {
        let found = progress.borrow_and_update().clone();
        on_progress(&found);
        if found.finished {
            return Some(found);
        }
        // The last message may have been the end.
        if progress.changed().await.is_err() && !progress.borrow().finished {
            return None;
        }
    }
}

impl Volume {
    pub(super) fn compare(&mut self, range: Range<u64>, input: MirrorInput, found: watch::Sender<ReplicaComparison>) {
        let end = range.end.min(self.size);
        if range.start >= end {
            found.send_replace(ReplicaComparison {
                compared_up_to: end,
                finished: true,
                ..ReplicaComparison::default()
            });
            return;
        }
        // No requests are made any more: closing the channel tells the caller.
        if self.is_closed_to_new_work() {
            return;
        }
        self.comparison = Some((end, found));
        self.apply(input);
        self.tick_soon();
    }

    /// Stops a comparison whose result nobody waits for.
    pub(super) fn stop_unwatched_comparison(&mut self) {
        let is_unwatched = self.comparison.as_ref().is_some_and(|(_, found)| found.is_closed());
        if is_unwatched {
            self.comparison = None;
            tracing::debug!(volume = self.name, "stopped a comparison: nobody waits for its result");
            // An empty range stops the mirror's comparison.
            self.apply(MirrorInput::Compare {
                range: 0..0,
                authority: ReplicaId::default(),
                repair: ReplicaRepair::Off,
            });
        }
    }

    /// A piece was compared.
    pub(super) fn on_compared(
        &mut self,
        range: &Range<u64>,
        outcome: Result<BTreeSet<ReplicaId>, ReplicaCompareError>,
        digest: Option<DiskRangeDigest>,
        has_majority: bool,
    ) {
        if outcome == Err(ReplicaCompareError::NewReplicaFailed) {
            self.comparison = None;
        }
        let Some((end, found)) = &self.comparison else { return };
        // This concerns a piece that was compared earlier. It counts as skipped, and the position stays.
        if outcome == Err(ReplicaCompareError::CopiedAgain) {
            return found.send_modify(|progress| progress.record(range, outcome));
        }

        // Holes cost little credit. A piece counts as one if all replicas have the digest of zeros.
        let bytes = range.end - range.start;
        let zeroes = u32::try_from(bytes).ok().map(|length| range_digest::zero_digest(self.peers.hash(), length));
        let is_hole = outcome.as_ref().is_ok_and(BTreeSet::is_empty) && digest == zeroes;
        self.events.push_back(MirrorInput::Holes { total_bytes: bytes, bytes: if is_hole { bytes } else { 0 } });
        if !is_hole && self.mirror.is_comparing_behind_copy() {
            // Only a digest has crossed the link, and the copy sets the pace.
            self.events.push_back(MirrorInput::CopyCredit(bytes));
        }

        if let Err(why) = &outcome {
            tracing::debug!(volume = self.name, ?range, %why, "a piece was not compared");
        }
        let finished = range.end >= *end;
        found.send_modify(|progress| {
            progress.compared_up_to = range.end;
            progress.finished = finished;
            if has_majority {
                progress.outvoted.extend(outcome.iter().flatten());
            }
            progress.record(range, outcome);
        });
        if finished {
            self.comparison = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const R1: ReplicaId = ReplicaId(1);

    #[test]
    fn adjacent_ranges_merge_and_skipped_ones_are_kept() {
        let mut found = ReplicaComparison::default();
        for range in [0..10, 10..20, 30..40] {
            found.record(&range, Ok([R1].into()));
            found.record(&range, Err(ReplicaCompareError::DigestTimeout));
        }
        assert_eq!(found.mismatches[&R1], ReplicaMismatch { bytes: 30, ranges: vec![0..20, 30..40] });
        assert_eq!((found.skipped.clone(), found.skipped_bytes()), (vec![0..20, 30..40], 30));

        for number in 0..2_000_u64 {
            let range = 100 + number * 20..110 + number * 20;
            found.record(&range, Ok([R1].into()));
            found.record(&range, Err(ReplicaCompareError::DigestTimeout));
        }
        assert_eq!(found.mismatches[&R1].bytes, 30 + 20_000);
        assert_eq!(found.mismatches[&R1].ranges.len(), MISMATCH_RANGES_MAX);
        assert_eq!(found.skipped.len(), SKIPPED_RANGES_MAX);
        assert_eq!(found.skipped.last().map(|last| last.end), Some(100 + 1_999 * 20 + 10));
    }

    #[test]
    fn later_results_are_merged() {
        let mut found = ReplicaComparison::default();
        found.record(&(0..10), Ok([R1].into()));
        let mut later = ReplicaComparison::default();
        later.record(&(50..60), Ok([R1].into()));
        later.record(&(60..70), Err(ReplicaCompareError::NoDigest));
        found.merge(later);
        assert_eq!(found.mismatches[&R1], ReplicaMismatch { bytes: 20, ranges: vec![0..10, 50..60] });
        assert_eq!((found.skipped.len(), found.skipped_bytes(), found.skipped[0].start), (1, 10, 60));
    }
}
