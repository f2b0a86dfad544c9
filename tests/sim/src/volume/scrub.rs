//! Replica comparison. At the end of a run one replica is corrupted, which must be detected and repaired.

use std::collections::BTreeSet;

use pollux_mirror::{DiskRangeDigest, EXTENT_BYTES, MirrorInput, ReplicaCompareError, ReplicaRepair};
use pollux_wire::id::ReplicaId;

use super::{
    EXTENTS, UNIT_BYTES,
    oracle::WriteStamp,
    world::{VolumeSimWorld, store_index},
};

/// A silently corrupted unit.
#[derive(Debug, Clone, Copy)]
pub(super) struct CorruptReplicaUnit {
    replica: ReplicaId,
    unit: u64,
    /// The corruption was reported.
    found: bool,
    /// All was compared.
    scan_done: bool,
}

/// Computes the digest of some units.
pub(super) fn digest_units(data: &[(u64, WriteStamp)]) -> DiskRangeDigest {
    let mut digest = [0; 32];
    for (number, (_, stamp)) in data.iter().enumerate() {
        let mixed = stamp
            .wrapping_add(1)
            .wrapping_mul(0x9E37_79B9_7F4A_7C15)
            .rotate_left(7 + u32::try_from(number % 50).expect("small"));
        for (offset, byte) in mixed.to_le_bytes().iter().enumerate() {
            let at = (number * 8 + offset) % digest.len();
            digest[at] = u8::wrapping_add(digest[at], *byte);
        }
    }
    DiskRangeDigest(digest)
}

impl VolumeSimWorld {
    /// Occasionally starts a comparison.
    pub(super) fn scrub(&mut self) {
        if self.faults_over || !self.rng.chance(20) {
            return;
        }
        let members: Vec<ReplicaId> = self.log.members.iter().copied().collect();
        let authority = self.rng.pick(&members);
        let start = self.rng.below(self.size);
        self.apply(MirrorInput::Compare { range: start..self.size, authority, repair: ReplicaRepair::From(authority) });
    }

    /// Checks a comparison result: uncorrupted members must always match.
    pub(super) fn on_compared(&mut self, end: u64, outcome: &Result<BTreeSet<ReplicaId>, ReplicaCompareError>) {
        self.reached = end;
        let differs = match outcome {
            Ok(differs) => differs,
            Err(error) if self.hot.is_some() => {
                self.violation =
                    Some(format!("the range before {end} was not compared while the guest writes: {error}"));
                return;
            }
            Err(_) => return,
        };
        self.outcome.compared += 1;
        match &mut self.corrupt {
            None if differs.is_empty() => {}
            Some(corrupt) if differs.is_empty() || *differs == [corrupt.replica].into() => {
                corrupt.found |= !differs.is_empty();
                corrupt.scan_done |= end == self.size;
            }
            None | Some(_) => self.violation = Some(format!("{differs:?} differ before {end} when compared")),
        }
    }

    /// Makes the guest write continuously to one range, and compares that extent.
    pub(super) fn start_hot_writes(&mut self) {
        let start = self.rng.below(EXTENTS) * EXTENT_BYTES;
        let first = start + self.rng.below(6) * UNIT_BYTES;
        self.hot = Some(first..first + self.rng.between(1, 4) * UNIT_BYTES);
        self.reached = start;
        let authority = *self.log.members.first().expect("the set is never empty");
        let range = start..(start + EXTENT_BYTES).min(self.size);
        self.apply(MirrorInput::Compare { range, authority, repair: ReplicaRepair::From(authority) });
    }

    /// Describes what remains to be compared during those writes.
    pub(super) fn pending_comparison(&self) -> Option<String> {
        let end = self.hot.as_ref().map_or(0, |hot| (hot.start / EXTENT_BYTES + 1) * EXTENT_BYTES).min(self.size);
        (self.reached < end).then(|| format!("compared up to {} of {end} while the guest keeps writing", self.reached))
    }

    /// Stops the continuous writes.
    pub(super) fn stop_hot_writes(&mut self) {
        self.hot = None;
    }

    /// The guest issues no more requests.
    pub(super) fn pause_permanently(&mut self) {
        if let Some(host) = &mut self.host {
            host.paused = true;
        }
    }

    /// Corrupts one unit of a replica and starts a repair.
    pub(super) fn inject_corruption(&mut self) {
        let members: Vec<ReplicaId> = self.log.members.iter().copied().collect();
        let authority = members[0];
        let replica = members[1 + self.rng.index(members.len() - 1)];
        let unit = self.rng.below(self.size / UNIT_BYTES);
        self.trace.line(self.now, format_args!("unit {unit} of {replica} is corrupted"));
        self.stores[store_index(replica)].corrupt(unit, WriteStamp::MAX);
        self.corrupt = Some(CorruptReplicaUnit { replica, unit, found: false, scan_done: false });
        self.apply(MirrorInput::Compare { range: 0..self.size, authority, repair: ReplicaRepair::From(authority) });
    }

    /// The reason why it is not repaired yet.
    pub(super) fn pending_repair(&self) -> Option<String> {
        let CorruptReplicaUnit { replica, unit, found, scan_done } = self.corrupt?;
        let repaired = self.stores[store_index(replica)].get(unit) != WriteStamp::MAX;
        (!found || !scan_done || !repaired).then(|| {
            format!("unit {unit} of {replica} is corrupt; found: {found}, scan done: {scan_done}, repaired: {repaired}")
        })
    }
}
