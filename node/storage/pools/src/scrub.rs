//! Background scrub: slowly compares every running volume from start to end at regular intervals, so that a corrupt
//! replica is detected before it is the only one left.
//!
//! The writer compares one small part at a time, and only while there is no other comparison and all replicas are in
//! sync. The scrub repairs nothing: it cannot know which of two replicas is right, but an operator may
//! (docs/storage.md).
//!
//! The volumes in a pool share one rate, although their writers are on many nodes. Each writer computes its share from
//! the cluster state, by size, so that all passes take equally long.

use std::{collections::HashMap, ops::Range, time::Duration};

use parking_lot::Mutex;
use pollux_stamps::WallClock;
use pollux_state::{
    ClusterState, UnixMs,
    id::{Generation, VolumeId},
    volume::{StorageMigrationStage, Volume},
    whole_ms,
};
use pollux_volume::{ReplicaComparison, ReplicaRepair, VolumeHandle};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{NodeStorage, compare_locks::ReplicaComparePurpose, volume_at_generation};

/// Progress is lost when a volume's daemon or host changes. So that its end is scrubbed too, a first pass that would
/// take longer than this many seconds begins at a random offset.
const LONG_PASS_S: u64 = 24 * 3_600;
/// Length of a part, in bytes: a disk reads it within a few milliseconds.
const PART_BYTES: u64 = 1 << 20;
/// Delay before the first scrub of a volume of which this daemon knows no comparison, in milliseconds: a cluster that
/// was off must not scrub while it starts all its VMs at once. If the interval between passes is shorter, that counts.
const INITIAL_DELAY_MS: u64 = 3_600_000;
/// Delay before another attempt if a part cannot be compared now, in milliseconds.
const RETRY_MS: u64 = 10_000;

/// Speed and frequency of scrubs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubSettings {
    /// Rate for each volume, in bytes per second.
    pub bytes_per_s: u64,
    /// Rate for all volumes in one pool together, in bytes per second.
    pub pool_bytes_per_s: u64,
    /// Time from the end of one pass to the beginning of the next. Zero: nothing is scrubbed.
    pub interval: Duration,
}

impl ScrubSettings {
    /// These settings, with the rate that `volume` may use now.
    fn for_volume(self, state: &ClusterState, volume: &Volume) -> Self {
        let is_scrubbed = |other: &&Volume| other.in_sync.len() > 1 && state.writer(other).is_some();
        // The smallest of its shares in its pools counts.
        let mut bytes_per_s = self.bytes_per_s;
        for replica in volume.replicas.values() {
            let scrubbed = state.volumes_in(replica.pool).filter(is_scrubbed);
            let total: u128 = scrubbed.map(|other| u128::from(other.size)).sum();
            let share = u128::from(self.pool_bytes_per_s) * u128::from(volume.size) / total.max(1);
            bytes_per_s = bytes_per_s.min(u64::try_from(share).unwrap_or(u64::MAX));
        }
        Self { bytes_per_s, ..self }
    }
}

/// The progress of a volume's scrub. Times are in milliseconds since the daemon began. Pure.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ScrubPass {
    /// The earliest time for the next part.
    due: u64,
    /// The end of the part that this pass has compared, in bytes.
    reached: u64,
    /// A random number, until this daemon has compared the first part.
    lot: Option<u64>,
    /// True if this pass has skipped ahead, so that a whole one follows at once.
    has_skipped: bool,
}

/// The next step of a scrub.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ScrubStep {
    /// Wait for this time, in milliseconds.
    Wait(u64),
    /// Compare this range.
    Compare(Range<u64>),
}

impl ScrubPass {
    fn new(now: u64, settings: ScrubSettings) -> Self {
        let pass = Self::after(now, settings);
        Self { due: pass.due.min(now.saturating_add(INITIAL_DELAY_MS)), ..pass }
    }

    fn next(&self, now: u64, size: u64) -> ScrubStep {
        if now < self.due {
            return ScrubStep::Wait(self.due - now);
        }
        // A pass that has reached the end is not due.
        ScrubStep::Compare(self.reached..size.min(self.reached.saturating_add(PART_BYTES)))
    }

    /// Records that a part was compared, between the times `started` and `now`. `true`: that was the last part.
    fn advance(&mut self, part: &Range<u64>, started: u64, now: u64, size: u64, settings: ScrubSettings) -> bool {
        if part.end >= size && !self.has_skipped {
            *self = Self::after(now, settings);
            return true;
        }

        if part.end >= size {
            // This pass has skipped ahead, so a whole one follows.
            self.reached = 0;
            self.has_skipped = false;
        } else {
            self.reached = part.end;
        }
        let is_long_pass = size / settings.bytes_per_s.max(1) > LONG_PASS_S;
        if let Some(lot) = self.lot.take()
            && is_long_pass
        {
            let random_part_start = lot % size / PART_BYTES * PART_BYTES;
            self.reached = part.end.max(random_part_start);
            self.has_skipped = true;
        }

        // The delay counts from the beginning of the part, so that the duration of the comparison is not added to it. A
        // pass that is late does not catch up.
        let bytes = u128::from(part.end - part.start);
        let ms = (bytes * 1_000).div_ceil(u128::from(settings.bytes_per_s.max(1)));
        self.due = started.saturating_add(u64::try_from(ms).unwrap_or(u64::MAX)).max(now);
        false
    }

    /// The state after a pass that ended at `now`.
    fn after(now: u64, settings: ScrubSettings) -> Self {
        let interval = whole_ms(settings.interval);
        Self { due: now.saturating_add(interval), reached: 0, lot: None, has_skipped: false }
    }
}

/// The result of a volume's last comparison, as far as this daemon knows. Daemons send it to each other as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaComparisonSummary {
    /// Time of the last change, in milliseconds since 1970.
    pub at: u64,
    /// The kind of comparison: `verify` or `scrub`.
    #[serde(rename = "by")]
    pub kind: String,
    /// True if the whole volume was compared. Otherwise the comparison continues, and has already found a difference.
    #[serde(rename = "whole")]
    pub is_complete: bool,
    /// Bytes that were skipped.
    #[serde(rename = "left_out")]
    pub skipped_bytes: u64,
    /// Replicas that differ from the authority.
    #[serde(rename = "differs")]
    pub mismatches: Vec<ReplicaMismatchSummary>,
}

/// A replica that differs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaMismatchSummary {
    pub replica: u64,
    /// Total length of the pieces that differ, in bytes.
    pub bytes: u64,
    /// Offset of the first of them, in bytes.
    pub first: u64,
}

impl ReplicaComparisonSummary {
    fn new(found: &ReplicaComparison, by: &str, is_complete: bool, at: UnixMs) -> Self {
        let differing = found.mismatches.iter().map(|(replica, difference)| ReplicaMismatchSummary {
            replica: replica.0,
            bytes: difference.bytes,
            first: difference.ranges.first().map_or(0, |range| range.start),
        });
        Self {
            at,
            kind: by.to_owned(),
            is_complete,
            skipped_bytes: found.skipped_bytes(),
            mismatches: differing.collect(),
        }
    }
}

/// All scrubs of this daemon. Results and progress outlive the VM's run.
#[derive(Debug)]
pub(super) struct ScrubTracker {
    settings: ScrubSettings,
    wall: WallClock,
    started_at: Instant,
    all: Mutex<HashMap<VolumeId, VolumeScrubProgress>>,
}

#[derive(Debug)]
struct VolumeScrubProgress {
    pass: ScrubPass,
    /// The findings of this pass.
    found: ReplicaComparison,
    summary: Option<ReplicaComparisonSummary>,
}

impl ScrubTracker {
    pub(super) fn new(settings: ScrubSettings, wall: WallClock) -> Self {
        Self { settings, wall, started_at: Instant::now(), all: Mutex::default() }
    }

    /// Drops the progress of a volume that was deleted.
    pub(super) fn forget(&self, id: VolumeId) {
        self.all.lock().remove(&id);
    }

    fn now(&self) -> u64 {
        whole_ms(self.started_at.elapsed())
    }

    fn update<T>(&self, id: VolumeId, change: impl FnOnce(&mut VolumeScrubProgress) -> T) -> T {
        let pass = ScrubPass { lot: Some(rand::random()), ..ScrubPass::new(self.now(), self.settings) };
        let fresh = VolumeScrubProgress { pass, found: ReplicaComparison::default(), summary: None };
        change(self.all.lock().entry(id).or_insert(fresh))
    }

    /// Records that a part was compared. Returns whether replicas differ there, and whether it was the last part.
    fn record_part(
        &self,
        state: &ClusterState,
        volume: &Volume,
        part: &Range<u64>,
        started: u64,
        found: ReplicaComparison,
    ) -> (bool, bool) {
        let now = self.now();
        let settings = self.settings.for_volume(state, volume);
        self.update(volume.id, |scrub| {
            let mismatch = !found.mismatches.is_empty();
            scrub.found.merge(found);
            let finished = scrub.pass.advance(part, started, now, volume.stored_bytes(), settings);
            if mismatch || finished {
                scrub.summary = Some(ReplicaComparisonSummary::new(&scrub.found, "scrub", finished, self.wall.now()));
            }
            // The next pass begins without the findings of this one.
            if scrub.pass.reached == 0 {
                scrub.found = ReplicaComparison::default();
            }
            (mismatch, finished)
        })
    }

    /// Records a comparison that a user asked for. The next pass begins as if a pass had ended now.
    pub(super) fn record_verify(&self, id: VolumeId, found: &ReplicaComparison) {
        let pass = ScrubPass::after(self.now(), self.settings);
        let summary = Some(ReplicaComparisonSummary::new(found, "verify", true, self.wall.now()));
        self.update(id, |scrub| *scrub = VolumeScrubProgress { pass, found: ReplicaComparison::default(), summary });
    }
}

impl NodeStorage {
    /// The results of comparisons on this node.
    #[must_use]
    pub fn comparison_results(&self) -> Vec<(VolumeId, ReplicaComparisonSummary)> {
        self.inner.scrubs.all.lock().iter().filter_map(|(id, scrub)| Some((*id, scrub.summary.clone()?))).collect()
    }

    /// Scrubs a volume for as long as it is in use here under `generation`.
    pub(super) async fn scrub(self, id: VolumeId, generation: Generation, handle: VolumeHandle) {
        let scrubs = &self.inner.scrubs;
        if scrubs.settings.interval.is_zero() {
            return;
        }
        let mut applied = self.watch_volume(id);
        loop {
            let state = applied.state();
            let Some(volume) = volume_at_generation(&state, id, generation) else { return };
            if !handle.is_in_use() {
                return;
            }

            let now = scrubs.now();
            let size = volume.stored_bytes();
            let wait = match scrubs.update(id, |scrub| scrub.pass.next(now, size)) {
                ScrubStep::Wait(ms) => ms,
                ScrubStep::Compare(part) => {
                    let is_compared = self.scrub_part(volume, &part, &handle).await;
                    if is_compared { 0 } else { RETRY_MS }
                }
            };
            if wait > 0 && !applied.changed(state, Some(Duration::from_millis(wait))).await {
                return;
            }
        }
    }

    /// Compares a part. `false`: that is not possible now.
    async fn scrub_part(&self, volume: &Volume, part: &Range<u64>, handle: &VolumeHandle) -> bool {
        let is_in_sync =
            handle.status().borrow().replicas.iter().all(|replica| replica.healthy && replica.missing_bytes == 0);
        let is_comparable = volume.in_sync.len() > 1 && !volume.import_incomplete && is_in_sync;
        if !is_comparable || volume.migration_stage() == Some(StorageMigrationStage::Comparing) {
            return false;
        }
        let Ok(_guard) = self.inner.compare_locks.try_lock(volume.id, ReplicaComparePurpose::Scrub) else {
            return false;
        };

        let started = self.inner.scrubs.now();
        let compared =
            handle.compare_fully(part.clone(), (volume.authoritative_replica, ReplicaRepair::Off), 1, |_| ()).await;
        let Some(found) = compared else { return false };
        let differs: Vec<String> =
            found.mismatches.keys().map(|id| self.state().replica_location(volume, *id)).collect();

        // The findings are copied first, because recording the last part of a pass clears them.
        let mut so_far = self.inner.scrubs.update(volume.id, |scrub| scrub.found.clone());
        so_far.merge(found.clone());
        let (mismatch, finished) = self.inner.scrubs.record_part(&self.state(), volume, part, started, found);
        if mismatch || finished {
            self.report_comparison(volume, handle, &so_far, finished).await;
        }

        if mismatch {
            tracing::error!(volume = volume.name, ?differs, ?part, "scrub: replicas differ");
        }
        if finished {
            tracing::info!(volume = volume.name, "scrub: the whole volume was compared");
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use pollux_state::{
        id::{Incarnation, NodeId, Owner},
        volume::{OfflineVolumeHold, VolumeHoldPurpose},
    };

    use super::*;

    const MIB: u64 = 1 << 20;
    const SETTINGS: ScrubSettings =
        ScrubSettings { bytes_per_s: 4 * MIB, pool_bytes_per_s: 16 * MIB, interval: Duration::from_secs(1_000) };

    const WEEKLY: ScrubSettings = ScrubSettings { interval: Duration::from_secs(7 * 24 * 3600), ..SETTINGS };

    #[test]
    fn volumes_in_use_share_the_rate_of_their_pool_by_size() {
        let owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };
        let mut state = ClusterState::default();
        let mut add = |id, pools: [u64; 2], gib: u64, is_used: bool| {
            let hold = is_used.then_some(OfflineVolumeHold { owner, purpose: VolumeHoldPurpose::Export, since: 0 });
            let volume =
                Volume { id: VolumeId(id), size: gib << 30, hold, ..pollux_fixtures::state::volume(&pools, &pools) };
            state.volumes.insert(volume.id, volume);
        };
        (1..=6).for_each(|id| add(id, [1, 2], 1, true));
        add(7, [1, 3], 2, true);
        add(8, [1, 3], 100, false);
        add(9, [4, 5], 1, true);

        let rate = |id| SETTINGS.for_volume(&state, &state.volumes[&VolumeId(id)]).bytes_per_s / MIB;
        assert_eq!([1, 7].map(rate), [2, 4], "pool 1 has 8 GiB in use, and 16 MiB/s");
        assert_eq!(rate(9), 4, "no volume exceeds its own rate");
    }

    #[test]
    fn only_a_long_first_pass_skips_ahead_and_a_whole_one_follows() {
        let offsets = |bytes_per_s| {
            let settings = ScrubSettings { bytes_per_s, ..SETTINGS };
            let mut pass = ScrubPass { lot: Some(6 * MIB + 5), ..ScrubPass::new(0, settings) };
            let mut offsets = Vec::new();
            while let ScrubStep::Compare(part) = pass.next(pass.due, 4 * MIB) {
                offsets.push(part.start / MIB);
                if pass.advance(&part, 0, 0, 4 * MIB, settings) {
                    break;
                }
            }
            offsets
        };
        assert_eq!(offsets(MIB), [0, 1, 2, 3]);
        assert_eq!(offsets(1), [0, 2, 3, 0, 1, 2, 3]);
    }

    /// All parts that are compared until `end`, with the time at which each begins. Each takes `took` milliseconds.
    fn simulate(pass: &mut ScrubPass, size: u64, took: u64, end: u64) -> Vec<(u64, Range<u64>)> {
        let mut now = 0;
        let mut parts = Vec::new();
        while now < end {
            match pass.next(now, size) {
                ScrubStep::Wait(ms) => now += ms,
                ScrubStep::Compare(part) => {
                    parts.push((now, part.clone()));
                    now += took;
                    pass.advance(&part, now - took, now, size, SETTINGS);
                }
            }
        }
        parts
    }

    #[test]
    fn a_pass_begins_after_an_hour_keeps_to_its_rate_and_begins_again_after_its_time() {
        let size = 10 * MIB + 4_096;
        let first = simulate(&mut ScrubPass::new(0, WEEKLY), size, 10, INITIAL_DELAY_MS + 1_000_000);
        assert_eq!(first.len(), 11);
        assert_eq!(first[0], (INITIAL_DELAY_MS, 0..MIB), "not immediately");
        assert_eq!(first[10], (INITIAL_DELAY_MS + 10 * 250, 10 * MIB..size), "250 ms per part, clipped at the end");
        assert!(first.windows(2).all(|pair| pair[0].1.end == pair[1].1.start && pair[1].0 - pair[0].0 >= 250));

        let both = simulate(&mut ScrubPass::new(0, WEEKLY), size, 10, INITIAL_DELAY_MS + 2_000_000);
        assert_eq!(both[11], (INITIAL_DELAY_MS + 10 * 250 + 10 + 1_000_000, 0..MIB), "from the end of the first on");
    }

    #[test]
    fn short_interval_shortens_the_initial_delay() {
        assert_eq!(ScrubPass::new(7, SETTINGS).next(7, MIB), ScrubStep::Wait(1_000_000));
        assert_eq!(ScrubPass::new(7, WEEKLY).next(7, MIB), ScrubStep::Wait(INITIAL_DELAY_MS));
    }

    #[test]
    fn late_pass_does_not_catch_up() {
        let parts = simulate(&mut ScrubPass::new(0, WEEKLY), 4 * MIB, 3_000, INITIAL_DELAY_MS + 20_000);
        let began: Vec<u64> = parts.iter().map(|(at, _)| at - INITIAL_DELAY_MS).collect();
        assert_eq!(began, [0, 3_000, 6_000, 9_000]);
    }

    #[test]
    fn a_volume_that_grew_meanwhile_is_compared_to_its_new_end() {
        let mut pass = ScrubPass { due: 0, reached: 4 * MIB, lot: None, has_skipped: false };
        assert_eq!(pass.next(0, 5 * MIB), ScrubStep::Compare(4 * MIB..5 * MIB));
        assert!(!pass.advance(&(4 * MIB..5 * MIB), 0, 1, 6 * MIB, SETTINGS));
        assert_eq!(pass.next(1_000, 6 * MIB), ScrubStep::Compare(5 * MIB..6 * MIB));
        assert!(pass.advance(&(5 * MIB..6 * MIB), 1_000, 1_001, 6 * MIB, SETTINGS));
    }
}
