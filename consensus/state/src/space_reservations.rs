//! Space that is set aside for the data of an import, a clone or a restore.
//!
//! The log does not know how much space a pool has, so it refuses nothing. It only puts the reservations in order: a
//! job reserves first, and then checks that its data fits beside that of the earlier ones. Two jobs therefore never
//! count on the same space, and of two that compete for it the first one wins.

use serde::{Deserialize, Serialize};

use crate::{
    ClusterState,
    id::{PoolId, ReplicaId, VolumeId},
    volume::{Volume, VolumeHoldPurpose},
};

/// The space for one volume, in each of its pools. It lapses when the volume is complete, or its job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReservation {
    pub bytes: u64,
    /// Its place in the order of the reservations.
    pub index: u64,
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
    pub(crate) fn is_being_filled(&self, volume: &Volume) -> bool {
        let is_imported = volume
            .hold
            .is_some_and(|hold| hold.purpose == VolumeHoldPurpose::Import && self.is_current_incarnation(hold.owner));
        let is_restored = volume.restore.as_ref().is_some_and(|restore| !restore.is_halted);
        is_imported || is_restored || volume.pending_replicas().next().is_some()
    }
}
