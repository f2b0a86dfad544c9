//! Commits the rollback of all volumes of a VM to its last epoch, after a takeover (safety rule 13).

use super::{ApplyResult, LogEntryApplier};
use crate::{
    command::{ApplyOutcome, Refusal},
    id::{Generation, ReplicaId, VolumeId},
    volume::ReplicaRewindDecision,
};

impl LogEntryApplier<'_> {
    /// After a takeover the guest resumes from its last epoch, so its disks must lose the writes made since (rule 13).
    /// This records, for each volume, the replica that the new owner rolls back.
    pub(super) fn rewind_volumes(&mut self, replicas: &[(VolumeId, Generation, ReplicaId)]) -> ApplyResult {
        // All volumes rewind or none does, so all are checked first.
        for (id, generation, replica) in replicas {
            let volume = self.volume_at_generation(*id, *generation)?;
            self.check_writer(volume)?;
            if !volume.in_sync.contains(replica) {
                return Err(Refusal::wrong_volume_state(volume, "the replica to roll back is not in sync"));
            }
        }

        for &(id, generation, replica) in replicas {
            let volume = self.volume_mut(id)?;
            // The other in-sync replicas still have the later writes, so nobody may start from them.
            let members_ahead = volume.in_sync.iter().copied().filter(|other| *other != replica).collect();
            volume.rewind = Some(ReplicaRewindDecision { replica, generation, members_ahead });
        }
        Ok(ApplyOutcome::Done)
    }
}
