//! Records the space that a job needs for a new volume ([`crate::space_reservations`]).

use alloc::vec::Vec;

use super::{ApplyResult, LogEntryApplier};
use crate::{
    ClusterState,
    command::ApplyOutcome,
    id::{PoolId, ReplicaId, VolumeId},
    space_reservations::SpaceReservation,
    volume::{Volume, VolumeHoldPurpose},
};

impl LogEntryApplier<'_> {
    pub(super) fn reserve_space(&mut self, id: VolumeId, bytes: u64) -> ApplyResult {
        let bytes = bytes.min(self.volume(id)?.stored_bytes());

        // A job can end in many ways, so its reservation stays until the next one is made.
        let state = &*self.state;
        let has_lapsed = |id: &VolumeId| state.volumes.get(id).is_none_or(|volume| !state.is_being_filled(volume));
        let lapsed: Vec<VolumeId> = state.space_reservations.keys().copied().filter(has_lapsed).collect();
        for id in lapsed {
            self.state.space_reservations.remove(&id);
        }

        let last = self.state.space_reservations.values().map(|reservation| reservation.index).max();
        let index = last.map_or(0, |last| last.saturating_add(1));
        self.state.space_reservations.insert(id, SpaceReservation { bytes, index });
        Ok(ApplyOutcome::Done)
    }
}

impl ClusterState {
    /// The bytes that are reserved in `pool` and not written yet. With `ahead_of`, only the reservations that come
    /// before that volume's count; all do if it has none. `shares_clones`: the pool has reflinks. `occupied` gives the
    /// space that a replica takes so far.
    pub fn reserved_bytes(
        &self,
        pool: PoolId,
        ahead_of: Option<VolumeId>,
        shares_clones: bool,
        occupied: impl Fn(ReplicaId) -> Option<u64>,
    ) -> u64 {
        let own = ahead_of.and_then(|volume| self.space_reservations.get(&volume));
        let unwritten = |(id, reservation): (&VolumeId, &SpaceReservation)| {
            let volume = self.volumes.get(id).filter(|volume| self.is_being_filled(volume))?;
            let (id, replica) = volume.replicas.iter().find(|(_, replica)| replica.pool == pool)?;
            // With reflinks, a clone takes no space of its own.
            if shares_clones && replica.cloned_from.is_some() {
                return None;
            }
            Some(reservation.bytes.saturating_sub(occupied(*id).unwrap_or_default()))
        };
        let earlier = self.space_reservations.iter().filter(|(_, other)| own.is_none_or(|own| other.index < own.index));
        earlier.filter_map(unwritten).fold(0, u64::saturating_add)
    }

    /// True while a volume's first content is on its way.
    fn is_being_filled(&self, volume: &Volume) -> bool {
        let is_imported = volume
            .hold
            .is_some_and(|hold| hold.purpose == VolumeHoldPurpose::Import && self.is_current_incarnation(hold.owner));
        let is_restored = volume.restore.as_ref().is_some_and(|restore| !restore.is_halted);
        is_imported || is_restored || volume.pending_replicas().next().is_some()
    }
}
