//! Replica rebuilds, and the number of replicas that a volume should have (safety rule 29).
//!
//! ```text
//!   BeginRebuild            JoinSet (new replica)
//!  --------------> copying -----------------------> the lost replica is removed
//!                     |
//!                     | JoinSet (lost replica), AbortRebuild, Cancel
//!                     '---------------------------> the new replica is removed
//! ```
//! Both outcomes remove only a replica outside the in-sync set. The volume's writer fills the new replica like any
//! other that lacks data, so a rebuild continues when the writer or the leader changes.

use crate::{
    ClusterState,
    apply::lookup::OperationTerm,
    id::{NodeId, ReplicaId, VolumeId},
    operation::{Operation, OperationKind, Rebuild},
    volume::{Replica, Volume},
};

impl ClusterState {
    /// All rebuilds in progress.
    pub fn rebuilds(&self) -> impl Iterator<Item = Rebuild> {
        self.active_operations().filter_map(|operation| self.as_rebuild(operation))
    }

    fn as_rebuild(&self, operation: &Operation) -> Option<Rebuild> {
        let OperationKind::Rebuild { volume, from, to, .. } = operation.kind else { return None };
        // The lost replica may have been removed since the rebuild began.
        let exists = |id: &ReplicaId| self.volumes.get(&volume).is_some_and(|volume| volume.replicas.contains_key(id));
        Some(Rebuild { op: operation.id, volume, from: from.filter(exists), to })
    }

    /// The rebuild in progress for a volume, if any.
    #[must_use]
    pub fn rebuild_of(&self, volume: VolumeId) -> Option<Rebuild> {
        self.operations.find(OperationTerm::Rebuilds(volume)).find_map(|operation| self.as_rebuild(operation))
    }

    /// The number of replicas that a volume has. A replica and its replacement count as one.
    #[must_use]
    pub fn replica_count(&self, volume: &Volume) -> usize {
        // A storage migration lists both the old and the new replica until it ends.
        let is_migrating = volume.migration.is_some();
        // So does a rebuild, unless the lost replica (`from`) is gone already.
        let is_replacing = self
            .rebuild_of(volume.id)
            .is_some_and(|rebuild| rebuild.from.is_some() && volume.replicas.contains_key(&rebuild.to));
        let replacements = usize::from(is_migrating) + usize::from(is_replacing);
        volume.replicas.len().saturating_sub(replacements)
    }

    /// The number of replicas that a volume should have.
    #[must_use]
    pub fn wanted_replicas(&self, volume: &Volume) -> usize {
        self.replica_count(volume) + usize::from(volume.missing_replica_count)
    }

    /// The node that copies data between the replicas of a volume that nobody else is using: that of the authority or,
    /// if that is down or broken, of another in-sync replica.
    #[must_use]
    pub fn idle_volume_maintainer(&self, volume: &Volume) -> Option<NodeId> {
        let node_if_usable = |id: &ReplicaId| {
            let node = self.server_of_replica(volume, *id)?;
            let is_healthy = volume.replicas.get(id).is_some_and(Replica::is_healthy);
            if is_healthy && !self.recorded_availability.down.contains(&node) { Some(node) } else { None }
        };
        node_if_usable(&volume.authoritative_replica).or_else(|| volume.in_sync.iter().find_map(node_if_usable))
    }

    /// True if the volume's writer, if it has one, may be replaced for maintenance: it has exited, or was only doing
    /// maintenance on a host that is down.
    #[must_use]
    pub fn has_replaceable_writer(&self, volume: &Volume) -> bool {
        let abandoned = volume.hold.is_some_and(|hold| {
            hold.purpose.is_preemptible() && self.recorded_availability.down.contains(&hold.owner.node)
        });
        abandoned || self.writer(volume).is_none_or(|writer| !self.is_current_incarnation(writer))
    }
}
