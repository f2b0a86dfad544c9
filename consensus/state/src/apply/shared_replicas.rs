//! Queries for which it matters whether a replica is on a node or in a shared pool.

use alloc::collections::BTreeSet;

use crate::{
    ClusterState,
    id::{NodeId, PoolId, ReplicaId},
    vm::VmSpec,
    volume::{Pool, Volume},
};

impl ClusterState {
    /// The pools that belong to the cluster.
    pub fn shared_pools(&self) -> impl Iterator<Item = &Pool> {
        self.pools.values().filter(|pool| pool.is_shared())
    }

    /// True if there is such a pool, and it is shared.
    #[must_use]
    pub fn is_shared_pool(&self, pool: PoolId) -> bool {
        self.pools.get(&pool).is_some_and(Pool::is_shared)
    }

    /// True if the volume has such a replica, and it is in a shared pool.
    #[must_use]
    pub fn is_shared_replica(&self, volume: &Volume, replica: ReplicaId) -> bool {
        volume.replicas.get(&replica).is_some_and(|replica| self.is_shared_pool(replica.pool))
    }

    /// The shared pool in which the volume is in sync, if any. Every host can then use it, and it survives all of them.
    #[must_use]
    pub fn shared_pool_of(&self, volume: &Volume) -> Option<PoolId> {
        let mut pools = volume.in_sync.iter().filter_map(|id| volume.replicas.get(id)).map(|replica| replica.pool);
        pools.find(|pool| self.is_shared_pool(*pool))
    }

    /// True if the volume has such a replica, and it is on none of the nodes that are `down`.
    #[must_use]
    pub fn is_replica_up(&self, volume: &Volume, replica: ReplicaId, down: &BTreeSet<NodeId>) -> bool {
        let pool = volume.replicas.get(&replica).and_then(|replica| self.pools.get(&replica.pool));
        pool.is_some_and(|pool| pool.is_up(down))
    }

    /// True if `node` would serve this replica as the secondary of its VM, and so could undo writes to it (safety rule 13).
    #[must_use]
    pub fn secondary_would_serve(&self, volume: &Volume, replica: ReplicaId, node: NodeId) -> bool {
        // A replica leaves the set when its gateway changes, unless it is the last one.
        let is_all_shared = || volume.in_sync.iter().all(|member| self.is_shared_replica(volume, *member));
        self.server_of_replica(volume, replica) == Some(node)
            || (self.is_shared_replica(volume, replica) && is_all_shared())
    }

    /// True unless `node` has lost its path to a shared pool in which the volume has a replica.
    pub(super) fn reaches_shared_replicas(&self, volume: &Volume, node: NodeId) -> bool {
        let mut pools = volume.replicas.values().filter_map(|replica| self.pools.get(&replica.pool));
        pools.all(|pool| !pool.unreachable_from.contains(&node))
    }

    /// True if such a VM would have to use a shared pool through another host while it runs on `node`.
    #[must_use]
    pub fn lacks_storage_path(&self, spec: &VmSpec, node: NodeId) -> bool {
        self.pools_of(spec).any(|pool| pool.unreachable_from.contains(&node))
    }

    /// The node that serves a replica: the one that has it, or its gateway.
    #[must_use]
    pub fn server_of_replica(&self, volume: &Volume, replica: ReplicaId) -> Option<NodeId> {
        let gateway = volume.replicas.get(&replica)?.gateway;
        gateway.map(|gateway| gateway.node).or_else(|| self.node_of_replica(volume, replica))
    }
}
