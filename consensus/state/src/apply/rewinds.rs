//! Commits the return of all volumes of a VM to its last epoch, after a takeover (safety rule 13).

use super::Step;
use crate::{
    command::{Outcome, Refusal},
    id::{Generation, ReplicaId, VolumeId},
    volume::Rewind,
};

impl Step<'_> {
    pub(super) fn rewind_volumes(
        &mut self,
        replicas: &[(VolumeId, Generation, ReplicaId)],
    ) -> Result<Outcome, Refusal> {
        for (id, generation, replica) in replicas {
            let volume = self.volume_at(*id, *generation)?;
            self.is_writer(volume)?;
            if !volume.set.contains(replica) {
                return Err(Refusal::volume(volume, "the replica that is to be rewound is not in sync"));
            }
        }
        for &(id, generation, replica) in replicas {
            let volume = self.volume_mut(id)?;
            let ahead = volume.set.iter().copied().filter(|other| *other != replica).collect();
            volume.rewind = Some(Rewind { replica, generation, ahead });
        }
        Ok(Outcome::Done)
    }
}
