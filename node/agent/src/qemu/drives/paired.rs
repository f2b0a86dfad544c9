//! The secondary of a guest in lockstep, as its volumes know it (safety rule 13).

use std::collections::BTreeSet;

use pollux_replication::GuestError;
use pollux_state::id::{NodeId, ReplicaId, VolumeId};
use pollux_volume::Epoch;

/// Each volume of a guest, with some of its replicas.
pub(super) type Replicas = Vec<(VolumeId, Vec<ReplicaId>)>;

/// See the module's text.
#[derive(Debug, Clone)]
pub(super) struct Paired {
    /// The number of the secondary, counting all that the guest has had.
    pub(super) number: u64,
    /// Its node.
    pub(super) node: NodeId,
    /// Each volume with its replicas there. Chosen for each epoch, because replicas come and go.
    pub(super) replicas: Replicas,
    /// Replicas that it had before, each with the first epoch that does not name it. Until the secondary has that epoch,
    /// it may go on with this replica.
    former: Vec<(u64, VolumeId, ReplicaId)>,
    /// The last epoch that it has completely.
    pub(super) safe: u64,
    /// The epoch that it had when this pair began, and the last one that has ended.
    pub(super) after: u64,
    pub(super) ended: u64,
}

impl Paired {
    pub(super) fn new(number: u64, node: NodeId, replicas: Replicas, after: u64) -> Self {
        Self { number, node, replicas, former: Vec::new(), safe: after, after, ended: after }
    }

    /// The last epoch, as replicas are told of it.
    pub(super) fn epoch(&self) -> Epoch {
        Epoch { pair: self.number, ended: self.ended, safe: self.safe }
    }

    /// The guest has these volumes from the next epoch on.
    pub(super) fn follow(&mut self, volumes: &[VolumeId]) {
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
        there: impl Fn(VolumeId, NodeId) -> Result<Vec<ReplicaId>, GuestError>,
    ) -> Result<(), GuestError> {
        self.ended = epoch;
        let safe = self.safe;
        self.former.retain(|(without, ..)| *without > safe);
        for (volume, replicas) in &mut self.replicas {
            let before = std::mem::replace(replicas, there(*volume, self.node)?);
            let gone = before.into_iter().filter(|replica| !replicas.contains(replica));
            self.former.extend(gone.map(|replica| (epoch, *volume, replica)));
        }
        Ok(())
    }

    /// The replicas of a volume with which the secondary may go on.
    pub(super) fn all_of(&self, volume: VolumeId) -> Vec<ReplicaId> {
        let now = self.replicas.iter().filter(|(of, _)| *of == volume).flat_map(|(_, replicas)| replicas);
        let former = self.former.iter().filter(|(_, of, _)| *of == volume).map(|(.., replica)| replica);
        let all: BTreeSet<ReplicaId> = now.chain(former).copied().collect();
        all.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secondary_may_go_on_with_each_replica_that_an_epoch_of_its_names() {
        let (volume, all) = (VolumeId(1), |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<Vec<_>>());
        let replicas = vec![(volume, all(&[7, 3]))];
        let mut paired = Paired::new(1, NodeId(2), replicas, 0);
        let mut ends = |epoch, safe, there: &[u64]| {
            paired.safe = safe;
            paired.choose(epoch, |_, _| Ok(all(there))).unwrap();
            (paired.replicas[0].1.clone(), paired.all_of(volume))
        };
        assert_eq!(ends(1, 0, &[7, 3]), (all(&[7, 3]), all(&[3, 7])), "the best first");
        // One falls out of sync, and another comes. Epoch 1 names the one that is gone.
        assert_eq!(ends(2, 1, &[3, 9]), (all(&[3, 9]), all(&[3, 7, 9])));
        assert_eq!(ends(3, 1, &[3, 9]), (all(&[3, 9]), all(&[3, 7, 9])));
        assert_eq!(ends(4, 2, &[3, 9]), (all(&[3, 9]), all(&[3, 9])), "the secondary has an epoch without it");
        let none = paired.choose(5, |_, _| Err(GuestError("it has none there".into())));
        assert!(none.is_err());
    }
}
