//! Makes the return of a VM's volumes to its last epoch atomic, after a takeover (safety rule 13).
//!
//! ```text
//!   each replica stores an undo journal --> one entry commits them all --> each is replayed when its replica is opened
//! ```

use pollux_hooks::{
    fault_points,
    protections::{self, Protection},
};
use pollux_state::{ClusterState, Command, id::VolumeId, level::REWINDS_SINCE, volume::Volume};
use pollux_volume::{Claim, Handover};

use super::{Volumes, door::ConnectError, steward::as_of_epoch};

impl Volumes {
    /// If this fails, the volumes are rewound one by one from memory: a full pool must not cost the guest its takeover.
    pub(super) async fn commit_rewind(&self, state: &ClusterState, volumes: &[(VolumeId, Handover)]) {
        let claims: Vec<(Claim, u64)> =
            volumes.iter().filter_map(|(id, said)| self.claim_as_of(state, state.volumes.get(id)?, said)).collect();
        // A single volume is consistent at every step.
        if claims.len() < 2 || state.level < REWINDS_SINCE || protections::is_off(Protection::Undoing) {
            return;
        }
        let prepared = claims.iter().map(|(claim, epoch)| async {
            let place = self.place(state, claim).await?;
            self.0.registry.prepare_rewind(claim, &place, *epoch).await.map_err(ConnectError::Refused)
        });
        match futures::future::join_all(prepared).await.into_iter().collect::<Result<Vec<bool>, _>>() {
            Ok(has_writes) if has_writes.contains(&true) => {}
            Ok(_) => return,
            Err(why) => return tracing::warn!(%why, "cannot store undo journals; rewinding the volumes one by one"),
        }
        let replicas = claims.iter().map(|(claim, _)| (claim.volume, claim.generation, claim.replica)).collect();
        let entry = self.commit(Command::RewindVolumes { replicas }).await;
        if let Err(why) = entry.outcome.done() {
            return tracing::warn!(%why, "the cluster refused to rewind the volumes together");
        }
        // A replica that was opened by an older state would discard its journal. The wait fails only if the daemon ends.
        let _ = self.0.consensus.watch().wait_for(|view| view.applied >= entry.index).await;
        fault_points::at(fault_points::Place::Rewind).await;
    }

    /// The replica of this node with which a guest goes on from an epoch, and that epoch.
    fn claim_as_of(&self, state: &ClusterState, it: &Volume, said: &Handover) -> Option<(Claim, u64)> {
        let is_here = |replica: &_| state.node_of_replica(it, *replica) == Some(self.0.me.node);
        let here: Vec<_> = it.replicas.keys().copied().filter(is_here).collect();
        let replica = as_of_epoch(it, &here, said).first().copied().filter(is_here)?;
        Some((Claim::new(it.id, replica, it.generation, self.0.me, it.stored_bytes()), said.epoch?))
    }
}
