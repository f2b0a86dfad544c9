//! Compares the in-sync replicas while the volume is in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use pollux_mirror::{CompareError, Digest, Event};
use pollux_wire::id::ReplicaId;
use tokio::sync::watch;

use super::{Volume, VolumeHandle, handle::Wish};
use crate::digest;

/// Maximum number of recorded differences of one replica.
const PLACES_MAX: usize = 32;
/// Maximum number of recorded ranges that were skipped. The last one is then extended to cover further ones.
const LEFT_OUT_MAX: usize = 1024;

/// The progress and the findings of a comparison.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Everything before this offset was compared, in bytes from the volume's beginning.
    pub reached: u64,
    /// The comparison is complete. If the channel closes before that, the volume is no longer in use, or another
    /// comparison has begun.
    pub over: bool,
    /// Ranges that were skipped because they could not be read, or not in time, in bytes. Beyond 1024 ranges, the gaps
    /// between them count as skipped, too.
    pub left_out: Vec<Range<u64>>,
    /// The differences of each replica that does not match the authority.
    pub differs: BTreeMap<ReplicaId, Difference>,
}

/// The differences of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Difference {
    /// Total length of the pieces that differ, in bytes.
    pub bytes: u64,
    /// The first of these pieces, in bytes.
    pub places: Vec<Range<u64>>,
}

impl Comparison {
    /// Bytes that were skipped.
    #[must_use]
    pub fn left_out_bytes(&self) -> u64 {
        self.left_out.iter().map(|range| range.end - range.start).sum()
    }

    /// Records the result for one piece.
    fn note(&mut self, range: &Range<u64>, outcome: Result<BTreeSet<ReplicaId>, CompareError>) {
        let Ok(differs) = outcome else { return append(&mut self.left_out, range, LEFT_OUT_MAX, true) };
        for replica in differs {
            let difference = self.differs.entry(replica).or_default();
            difference.bytes += range.end - range.start;
            append(&mut difference.places, range, PLACES_MAX, false);
        }
    }

    /// Adds the result for another range, or a repeated one.
    pub fn absorb(&mut self, later: Self) {
        for range in &later.left_out {
            append(&mut self.left_out, range, LEFT_OUT_MAX, true);
        }
        for (replica, found) in later.differs {
            let difference = self.differs.entry(replica).or_default();
            difference.bytes += found.bytes;
            for range in &found.places {
                append(&mut difference.places, range, PLACES_MAX, false);
            }
        }
    }
}

/// Adds a range, merging adjacent ones. `all`: if the list is full, its last range is extended to cover it.
fn append(places: &mut Vec<Range<u64>>, range: &Range<u64>, most: usize, all: bool) {
    let full = places.len() >= most;
    match places.last_mut() {
        Some(last) if last.end == range.start || (full && all) => last.end = last.end.max(range.end),
        Some(_) if full => {}
        Some(_) | None => places.push(range.clone()),
    }
}

impl VolumeHandle {
    /// Compares the in-sync replicas while the guest continues, at the rate of copying, for as long as the receiver
    /// exists. `repair`: copies differing pieces from `authority`. `None`: the volume is no longer in use.
    pub async fn compare(
        &self,
        range: Range<u64>,
        authority: ReplicaId,
        repair: bool,
    ) -> Option<watch::Receiver<Comparison>> {
        let (found, seen) = watch::channel(Comparison { reached: range.start, ..Comparison::default() });
        self.wishes.send(Wish::Compare { range, authority, repair, found }).await.ok()?;
        Some(seen)
    }

    /// Like [`Self::compare`], but waits for the end and calls `told` at each step. Skipped ranges are compared again,
    /// in at most `rounds` rounds in total; those skipped in the last one stay in the result. `None`: the comparison
    /// was cut short, because the volume is no longer in use, its guest is about to continue elsewhere, or another
    /// comparison has begun.
    pub async fn compare_fully(
        &self,
        range: Range<u64>,
        (authority, repair): (ReplicaId, bool),
        rounds: u32,
        mut told: impl FnMut(&Comparison),
    ) -> Option<Comparison> {
        let mut found = self.compare_once(range, authority, repair, &mut told).await?;
        for _ in 1..rounds {
            if found.left_out.is_empty() {
                break;
            }
            for range in std::mem::take(&mut found.left_out) {
                found.absorb(self.compare_once(range, authority, repair, &mut |_| ()).await?);
            }
            told(&found);
        }
        Some(found)
    }

    async fn compare_once(
        &self,
        range: Range<u64>,
        authority: ReplicaId,
        repair: bool,
        told: &mut impl FnMut(&Comparison),
    ) -> Option<Comparison> {
        let mut seen = self.compare(range, authority, repair).await?;
        loop {
            let now = seen.borrow_and_update().clone();
            told(&now);
            if now.over {
                return Some(now);
            }
            // The last message may have been the end.
            if seen.changed().await.is_err() && !seen.borrow().over {
                return None;
            }
        }
    }
}

impl Volume {
    pub(super) fn compare(
        &mut self,
        range: Range<u64>,
        authority: ReplicaId,
        repair: bool,
        found: watch::Sender<Comparison>,
    ) {
        let end = range.end.min(self.size);
        if range.start >= end {
            return drop(found.send_replace(Comparison { reached: end, over: true, ..Comparison::default() }));
        }
        // No requests are made any more: closing the channel tells the caller.
        if self.over.is_some() || self.peers.rests || self.handing_over.is_some() {
            return;
        }
        self.comparing = Some((end, found));
        self.apply(Event::Compare { range, authority, repair });
        self.tick_soon();
    }

    /// Stops a comparison whose result nobody waits for.
    pub(super) fn compare_for_somebody(&mut self) {
        if self.comparing.take_if(|(_, found)| found.is_closed()).is_some() {
            tracing::debug!(volume = self.name, "stopped a comparison: nobody waits for its result");
            self.apply(Event::Compare { range: 0..0, authority: ReplicaId::default(), repair: false });
        }
    }

    /// A piece was compared.
    pub(super) fn compared(
        &mut self,
        range: &Range<u64>,
        outcome: Result<BTreeSet<ReplicaId>, CompareError>,
        digest: Option<Digest>,
    ) {
        let Some((end, found)) = &self.comparing else { return };
        let over = range.end >= *end;
        let bytes = range.end - range.start;
        let zeroes = u32::try_from(bytes).ok().map(|length| digest::of_zeroes(self.peers.hash(), length));
        let is_hole = outcome.as_ref().is_ok_and(BTreeSet::is_empty) && digest == zeroes;
        self.todo.push_back(Event::Holes { of_bytes: bytes, bytes: if is_hole { bytes } else { 0 } });
        if let Err(why) = &outcome {
            tracing::debug!(volume = self.name, ?range, %why, "a piece was not compared");
        }
        found.send_modify(|seen| {
            (seen.reached, seen.over) = (range.end, over);
            seen.note(range, outcome);
        });
        if over {
            self.comparing = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const R1: ReplicaId = ReplicaId(1);

    #[test]
    fn what_adjoins_is_one_place_and_what_was_left_out_is_never_forgotten() {
        let mut found = Comparison::default();
        for range in [0..10, 10..20, 30..40] {
            found.note(&range, Ok([R1].into()));
            found.note(&range, Err(CompareError::DigestTimeout));
        }
        assert_eq!(found.differs[&R1], Difference { bytes: 30, places: vec![0..20, 30..40] });
        assert_eq!((found.left_out.clone(), found.left_out_bytes()), (vec![0..20, 30..40], 30));

        for number in 0..2_000_u64 {
            let range = 100 + number * 20..110 + number * 20;
            found.note(&range, Ok([R1].into()));
            found.note(&range, Err(CompareError::DigestTimeout));
        }
        assert_eq!((found.differs[&R1].bytes, found.differs[&R1].places.len()), (30 + 20_000, PLACES_MAX));
        assert_eq!(found.left_out.len(), LEFT_OUT_MAX);
        assert_eq!(found.left_out.last().map(|last| last.end), Some(100 + 1_999 * 20 + 10));
    }

    #[test]
    fn what_is_found_later_is_added() {
        let mut found = Comparison { left_out: Vec::new(), ..Comparison::default() };
        found.note(&(0..10), Ok([R1].into()));
        let mut later = Comparison::default();
        later.note(&(50..60), Ok([R1].into()));
        later.note(&(60..70), Err(CompareError::NoDigest));
        found.absorb(later);
        assert_eq!(found.differs[&R1], Difference { bytes: 20, places: vec![0..10, 50..60] });
        assert_eq!((found.left_out.len(), found.left_out_bytes(), found.left_out[0].start), (1, 10, 60));
    }
}
