//! Tracks which replicas a lockstep secondary may use after a takeover (safety rule 13).

use std::collections::BTreeSet;

use pollux_replication::GuestResult;
use pollux_state::id::{NodeId, ReplicaId, VolumeId};
use pollux_volume::EpochBoundary;

/// Each volume of a guest, with some of its replicas.
pub(super) type VolumeReplicas = Vec<(VolumeId, Vec<ReplicaId>)>;

/// A secondary's replicas and epochs.
#[derive(Debug, Clone)]
pub(super) struct LockstepSecondaryReplicas {
    /// The number of the secondary, counting all that the guest has had.
    pub(super) number: u64,
    pub(super) node: NodeId,
    /// Each volume with its replicas there. Chosen per epoch, because the replicas can change.
    pub(super) replicas: VolumeReplicas,
    /// Former replicas, each with the first epoch that omits it. Until the secondary has that epoch, it may resume with
    /// the replica.
    former: Vec<(u64, VolumeId, ReplicaId)>,
    /// The last epoch that it has completely.
    pub(super) acked: u64,
    /// The epoch that it had when this pair began, and the last one that has ended.
    pub(super) base: u64,
    pub(super) ended: u64,
}

impl LockstepSecondaryReplicas {
    pub(super) fn new(number: u64, node: NodeId, replicas: VolumeReplicas, base: u64) -> Self {
        Self { number, node, replicas, former: Vec::new(), acked: base, base, ended: base }
    }

    /// The last epoch, as replicas are told of it.
    pub(super) fn epoch(&self) -> EpochBoundary {
        EpochBoundary { pair_number: self.number, ended_epoch: self.ended, acknowledged_epoch: self.acked }
    }

    /// The guest has these volumes from the next epoch on.
    pub(super) fn set_volumes(&mut self, volumes: &[VolumeId]) {
        self.replicas.retain(|(volume, _)| volumes.contains(volume));
        for volume in volumes {
            if self.replicas.iter().all(|(known, _)| known != volume) {
                self.replicas.push((*volume, Vec::new()));
            }
        }
    }

    /// Chooses the replicas for an epoch that ends now.
    pub(super) fn choose(
        &mut self,
        epoch: u64,
        available: impl Fn(VolumeId, NodeId) -> GuestResult<Vec<ReplicaId>>,
    ) -> GuestResult<()> {
        self.ended = epoch;
        let acked = self.acked;
        self.former.retain(|(first_epoch_without, ..)| *first_epoch_without > acked);

        for (volume, replicas) in &mut self.replicas {
            let before = std::mem::replace(replicas, available(*volume, self.node)?);
            let gone = before.into_iter().filter(|replica| !replicas.contains(replica));
            self.former.extend(gone.map(|replica| (epoch, *volume, replica)));
        }
        Ok(())
    }

    /// The replicas of a volume that the secondary may resume with.
    pub(super) fn takeover_candidates(&self, volume: VolumeId) -> Vec<ReplicaId> {
        let current = self.replicas.iter().filter(|(id, _)| *id == volume).flat_map(|(_, replicas)| replicas);
        let former = self.former.iter().filter(|(_, id, _)| *id == volume).map(|(.., replica)| replica);
        let all: BTreeSet<ReplicaId> = current.chain(former).copied().collect();
        all.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_stays_candidate_until_later_epoch_is_acked() {
        let volume = VolumeId(1);
        let all = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<Vec<_>>();
        let replicas = vec![(volume, all(&[7, 3]))];
        let mut paired = LockstepSecondaryReplicas::new(1, NodeId(2), replicas, 0);
        let mut ends = |epoch, acked, available: &[u64]| {
            paired.acked = acked;
            paired.choose(epoch, |_, _| Ok(all(available))).unwrap();
            (paired.replicas[0].1.clone(), paired.takeover_candidates(volume))
        };
        assert_eq!(ends(1, 0, &[7, 3]), (all(&[7, 3]), all(&[3, 7])), "the best first");
        // One falls out of sync, and another comes. Epoch 1 names the one that is gone.
        assert_eq!(ends(2, 1, &[3, 9]), (all(&[3, 9]), all(&[3, 7, 9])));
        assert_eq!(ends(3, 1, &[3, 9]), (all(&[3, 9]), all(&[3, 7, 9])));
        assert_eq!(ends(4, 2, &[3, 9]), (all(&[3, 9]), all(&[3, 9])), "the secondary has an epoch without it");
        let none = paired.choose(5, |_, _| Err(pollux_replication::ReplicatedGuestError::new("it has none there")));
        assert!(none.is_err());
    }
}
