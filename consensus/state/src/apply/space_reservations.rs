//! Records the space that a job needs for a new volume ([`crate::space_reservations`]).

use alloc::vec::Vec;

use super::{ApplyResult, LogEntryApplier};
use crate::{command::ApplyOutcome, id::VolumeId, space_reservations::SpaceReservation};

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
