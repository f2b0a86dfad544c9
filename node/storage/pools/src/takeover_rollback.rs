//! Rolls all of a VM's volumes back to its last epoch atomically, after a takeover (safety rule 13).
//!
//! ```text
//!   each replica stores an undo journal --> one entry commits them all --> each is replayed when its replica is opened
//! ```

use pollux_failpoints::{
    failpoints,
    safeguard_switches::{self, DisableableSafeguard},
};
use pollux_state::{
    ClusterState, Command,
    feature_level::REWINDS_SINCE,
    id::{ReplicaId, VolumeId},
    volume::Volume,
};
use pollux_volume::{ReplicaClaim, VolumeHandover};

use super::{NodeStorage, session_admission::ReplicaConnectError, storage_migration::rollback_candidates};

impl NodeStorage {
    /// Stores an undo journal for each volume, and commits them together. If this fails, the volumes are rewound one by
    /// one from memory: a full pool must not cost the guest its takeover.
    pub(super) async fn commit_rewind(&self, state: &ClusterState, volumes: &[(VolumeId, VolumeHandover)]) {
        let claims: Vec<(ReplicaClaim, u64)> = volumes
            .iter()
            .filter_map(|(id, handover)| self.claim_for_epoch(state, state.volumes.get(id)?, handover))
            .collect();
        // A single volume is consistent at every step.
        if claims.len() < 2 {
            return;
        }
        if state.level < REWINDS_SINCE || safeguard_switches::is_off(DisableableSafeguard::Undoing) {
            return;
        }

        let prepared = claims.iter().map(|(claim, epoch)| async {
            let location = self.authorize(state, claim).await?;
            self.inner.registry.prepare_rewind(claim, &*location, *epoch).await.map_err(ReplicaConnectError::Refused)
        });
        let results = futures::future::join_all(prepared).await;
        let has_writes: Vec<bool> = match results.into_iter().collect() {
            Ok(has_writes) => has_writes,
            Err(why) => return tracing::warn!(%why, "cannot store undo journals; rolling the volumes back one by one"),
        };
        if !has_writes.contains(&true) {
            return;
        }

        let replicas = claims.iter().map(|(claim, _)| (claim.volume, claim.generation, claim.replica)).collect();
        // This also waits for the local state: a replica that was opened by an older one would discard its journal.
        if let Err(why) = self.propose(Command::RewindVolumes { replicas }).await.into_result() {
            return tracing::warn!(%why, "the cluster refused to roll the volumes back together");
        }
        failpoints::at(failpoints::Failpoint::Rewind).await;
    }

    /// The replicas that this node can roll back to the epoch of `handover`, best first.
    pub(super) fn replicas_with_epoch(
        &self,
        state: &ClusterState,
        volume: &Volume,
        handover: &VolumeHandover,
    ) -> Vec<ReplicaId> {
        let mut replicas = rollback_candidates(volume, &self.local_replicas(state, volume), handover);
        // Only the node that serves a replica has its undo log.
        replicas.retain(|replica| state.server_of_replica(volume, *replica) == Some(self.inner.me.node));
        replicas
    }

    /// The replica on which a guest resumes from an epoch, and that epoch.
    fn claim_for_epoch(
        &self,
        state: &ClusterState,
        volume: &Volume,
        handover: &VolumeHandover,
    ) -> Option<(ReplicaClaim, u64)> {
        let replica = *self.replicas_with_epoch(state, volume, handover).first()?;
        let claim = ReplicaClaim::new(volume.id, replica, volume.generation, self.inner.me, volume.stored_bytes());
        Some((claim, handover.epoch?))
    }
}
