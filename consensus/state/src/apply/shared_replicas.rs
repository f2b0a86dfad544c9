//! Queries for which it matters whether a replica is on a node or in a shared pool.

use alloc::collections::BTreeSet;

use crate::{
    ClusterState,
    id::{NodeId, PoolId, ReplicaId},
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

    /// The node that serves a replica: the one that has it, or its gateway.
    #[must_use]
    pub fn server_of_replica(&self, volume: &Volume, replica: ReplicaId) -> Option<NodeId> {
        let gateway = volume.replicas.get(&replica)?.gateway;
        gateway.map(|gateway| gateway.node).or_else(|| self.node_of_replica(volume, replica))
    }
}
