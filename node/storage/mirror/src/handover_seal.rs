//! The seal that a cleanly stopped mirror passes to the one that takes over the same guest (docs/adr/0017).
//!
//! After a crash the members may differ wherever requests were in flight, and all but one leave the set
//! ([`crate::plan_resync`]). In a migration nothing is in flight: the guest is paused and its I/O has completed. The
//! seal certifies that all members are then identical. It does not mean that the data is on stable storage: unflushed
//! extents are active, and a member whose host has since lost power has lost them.

use alloc::collections::{BTreeMap, BTreeSet};

use pollux_wire::id::{Generation, ReplicaId};
use serde::{Deserialize, Serialize};

use crate::{
    bitmap::{ExtentSet, VolumeChunkSet},
    changed_blocks::ChangedBlocks,
    resync_plan::{InheritedChanges, ReplicaDirtyMap, ResyncPlan, plan_resync},
};

/// Confirms that all members of the set are equal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorHandoverSeal {
    /// The generation of the sealed mirror. The seal is valid only for the next generation: after that, another node
    /// may have written.
    pub generation: Generation,
    /// The version of the set, as that mirror knew it.
    pub version: u64,
    pub members: BTreeSet<ReplicaId>,
    /// Extents that may not be on stable storage everywhere.
    pub active: ExtentSet,
    /// The changed blocks. A replica that is reopened counts its active extents as changed, so these are more precise.
    #[serde(default)]
    pub changes: ChangedBlocks,
}

impl MirrorHandoverSeal {
    /// True if the seal still holds for a mirror of this `generation`, whose set has these `members` at `version`.
    fn is_valid_for(&self, generation: Generation, version: u64, members: &BTreeSet<ReplicaId>) -> bool {
        let is_next_writer = self.generation.0.checked_add(1) == Some(generation.0);
        // The set can only have shrunk: no replica joins while the mirror is sealed.
        is_next_writer && self.version <= version && members.is_subset(&self.members)
    }
}

/// The reason why a live guest cannot continue with its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VolumeTakeoverError {
    /// No replica can be reached that certainly has everything the guest has seen: try again.
    #[error("cannot reach an in-sync replica that has kept every acknowledged write")]
    Unreachable,
    /// Every replica of the set has lost unflushed writes. The guest has to be restarted, as after a power failure.
    #[error("the hosts of all in-sync replicas have rebooted and lost unflushed writes")]
    WritesLost,
    /// A guest elsewhere has written since this one was paused: its memory is older than its disk. It has to be
    /// restarted.
    #[error("it was written to elsewhere since the guest was paused, so its memory is out of date")]
    StaleGuest,
}

/// The initial state of a mirror that takes over a live guest from another one. For guests that are started, see
/// [`plan_resync`].
///
/// `seal`: from the other mirror, if it could give one. `generation`: of this mirror, or the seal's next if nobody has
/// written since. `rebooted`: members whose host has rebooted since the other mirror's last request, or with which that
/// had no session. A seal is the other mirror's promise that all members of the in-sync set were equal when it stopped.
/// `reports` has the dirty maps of the reachable replicas.
///
/// # Errors
/// [`VolumeTakeoverError`].
pub fn take_over(
    (size, generation): (u64, Generation),
    replicas: &BTreeSet<ReplicaId>,
    (version, members): (u64, &BTreeSet<ReplicaId>),
    authority: ReplicaId,
    seal: Option<&MirrorHandoverSeal>,
    rebooted: &BTreeSet<ReplicaId>,
    reports: &BTreeMap<ReplicaId, ReplicaDirtyMap>,
) -> Result<ResyncPlan, VolumeTakeoverError> {
    // A member that has rebooted may have lost acknowledged writes, so even the authority may be no source.
    let is_intact = |id: &ReplicaId| members.contains(id) && !rebooted.contains(id);
    let source = if is_intact(&authority) && reports.contains_key(&authority) {
        Some(authority)
    } else {
        reports.keys().copied().find(is_intact)
    };

    // Without a seal, the members may differ as after a crash.
    let Some(seal) = seal.filter(|seal| seal.is_valid_for(generation, version, members)) else {
        return match source {
            Some(source) => Ok(plan_resync(size, replicas, members, source, reports)),
            // If every member has rebooted, waiting cannot help. Otherwise an intact one may still become reachable.
            None if members.is_subset(rebooted) => Err(VolumeTakeoverError::WritesLost),
            None => Err(VolumeTakeoverError::Unreachable),
        };
    };

    // With one, intact members lack nothing, reachable or not. All other replicas lack at least what was unflushed.
    let mut plan = plan_resync(size, replicas, members, source.unwrap_or(authority), reports);
    // Active extents are the regions whose writes may not have been flushed.
    plan.active.union(&seal.active);
    let mut unflushed = VolumeChunkSet::from(&plan.active);
    unflushed.clip(size);
    for (id, missing) in &mut plan.missing {
        if is_intact(id) {
            *missing = VolumeChunkSet::default();
        } else {
            missing.union(&unflushed);
        }
    }
    // The bitmaps for incremental backups are collected again, from the seal and the members now known to be complete.
    plan.changes = InheritedChanges::collect(seal.changes.clone(), members, &plan.missing, reports);

    // The guest keeps its memory, so it can only continue if some member has every write that it saw succeed.
    let has_complete_member = members.iter().any(|id| plan.missing.get(id).is_some_and(VolumeChunkSet::is_empty));
    if has_complete_member { Ok(plan) } else { Err(VolumeTakeoverError::WritesLost) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        bitmap::EXTENT_BYTES,
        dirty_map::{DirtyMapRecord, ReplicaDirtyBitmaps},
    };

    const SIZE: u64 = 16 * EXTENT_BYTES;
    const R1: ReplicaId = ReplicaId(1);
    const R2: ReplicaId = ReplicaId(2);
    const R3: ReplicaId = ReplicaId(3);
    const BOTH: [ReplicaId; 2] = [R1, R2];

    fn extent(number: u64) -> ExtentSet {
        ExtentSet::covering(&(number * EXTENT_BYTES..number * EXTENT_BYTES + 1))
    }

    fn seal() -> MirrorHandoverSeal {
        let changes = ChangedBlocks::default();
        MirrorHandoverSeal { generation: Generation(7), version: 3, members: BOTH.into(), active: extent(1), changes }
    }

    /// The first two of three replicas are the set, and extent 1 was being written.
    fn plan_takeover(
        generation: u64,
        seal: Option<&MirrorHandoverSeal>,
        rebooted: &[ReplicaId],
        reached: &[ReplicaId],
    ) -> Result<ResyncPlan, VolumeTakeoverError> {
        let outside = [DirtyMapRecord::Missing(R3, VolumeChunkSet::covering(&(0..1)))];
        let report = ReplicaDirtyBitmaps::replay([DirtyMapRecord::Active(extent(1))].iter().chain(&outside));
        let reports = reached.iter().map(|id| (*id, report.clone())).collect();
        let all = [R1, R2, R3].into();
        let rebooted = rebooted.iter().copied().collect();
        take_over((SIZE, Generation(generation)), &all, (4, &BOTH.into()), R1, seal, &rebooted, &reports)
    }

    #[test]
    fn sealed_members_are_synced_and_unflushed_extents_stay_active() {
        let plan = plan_takeover(8, Some(&seal()), &[], &[R1, R2, R3]).unwrap();
        assert!(BOTH.iter().all(|id| plan.missing[id].is_empty()), "{plan:?}");
        assert_eq!(plan.active, extent(1));
        assert!(plan.missing[&R3].overlaps(&(0..1)), "a non-member still lacks its data");

        let plan = plan_takeover(8, Some(&seal()), &[], &[R2]).unwrap();
        assert!(plan.missing[&R1].is_empty(), "an unreachable member is as complete as when it was sealed");
        assert!(plan_takeover(8, Some(&seal()), &[], &[]).is_ok());
    }

    #[test]
    fn rebooted_host_loses_unflushed_writes() {
        let plan = plan_takeover(8, Some(&seal()), &[R1], &[R1, R2]).unwrap();
        assert_eq!((&plan.missing[&R1], plan.missing[&R2].is_empty()), (&VolumeChunkSet::from(&extent(1)), true));
        assert_eq!(plan_takeover(8, Some(&seal()), &BOTH, &BOTH), Err(VolumeTakeoverError::WritesLost));

        let flushed = MirrorHandoverSeal { active: ExtentSet::default(), ..seal() };
        let none = BTreeMap::from([(R1, ReplicaDirtyBitmaps::default())]);
        let plan =
            take_over((SIZE, Generation(8)), &BOTH.into(), (3, &BOTH.into()), R1, Some(&flushed), &BOTH.into(), &none);
        assert!(plan.unwrap().missing[&R1].is_empty(), "there was nothing to lose");
    }

    #[test]
    fn mismatched_seal_is_ignored() {
        for (what, generation, seal) in [
            ("no seal", 8, None),
            ("somebody may have written between", 9, Some(seal())),
            ("its own generation's", 7, Some(seal())),
            ("a set version that is not committed yet", 8, Some(MirrorHandoverSeal { version: 5, ..seal() })),
            ("another set", 8, Some(MirrorHandoverSeal { members: [R1].into(), ..seal() })),
        ] {
            let plan = plan_takeover(generation, seal.as_ref(), &[], &BOTH).unwrap();
            assert!(plan.missing[&R1].is_empty(), "{what}");
            assert_eq!(plan.missing[&R2], VolumeChunkSet::from(&extent(1)), "{what}");
        }
    }

    #[test]
    fn without_a_seal_an_intact_replica_is_authoritative() {
        let plan = plan_takeover(8, None, &[R1], &BOTH).unwrap();
        assert_eq!((plan.missing[&R1].is_empty(), plan.missing[&R2].is_empty()), (false, true));
        let only_rebooted = plan_takeover(8, None, &[R1], &[R1]);
        assert_eq!(only_rebooted, Err(VolumeTakeoverError::Unreachable), "the other may have it");
        assert_eq!(plan_takeover(8, None, &BOTH, &BOTH), Err(VolumeTakeoverError::WritesLost));
    }
}
