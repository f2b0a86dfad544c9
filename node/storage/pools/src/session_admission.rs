//! Admits sessions with this node's replicas if the applied state names the requester as the writer.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pollux_state::{
    ClusterState,
    id::{Generation, NodeId, Owner, ReplicaId, VolumeId},
};
use pollux_volume::{LocalReplicaOpenParams, ReplicaClaim, ReplicaSessionAuthorizer, ReplicaStorage};
use pollux_wire::rpc_error_codes::BoxError;

use super::{NodeStorage, PoolOpenError, SharedPoolError, replica_name};

/// Maximum time to wait for a pool that is being opened, in milliseconds, as after a start of the daemon. Less than the
/// other node waits.
const POOL_MS_MAX: u64 = 3_000;

/// The reason why a session with a replica was not opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicaConnectError {
    #[error("{0} sent a request on behalf of {1}")]
    WrongNode(NodeId, Owner),
    #[error("{0} is not in the cluster")]
    VolumeNotFound(VolumeId),
    #[error("{0} no longer exists")]
    ReplicaNotFound(ReplicaId),
    #[error("{0} no longer exists")]
    NodeNotFound(NodeId),
    #[error("{} may write volume {volume} at generation {current}, not {owner} at {generation}",
        .writer.map_or_else(|| "nobody".to_owned(), |writer| writer.to_string()))]
    NotWriter { volume: String, writer: Option<Owner>, current: Generation, owner: Owner, generation: Generation },
    #[error("replicas of volume {0} have {1} bytes, not {2}")]
    WrongSize(String, u64, u64),
    #[error("{0} does not belong to volume {1}")]
    WrongVolume(ReplicaId, String),
    #[error("the replica of volume {0} in {1} does not exist yet")]
    NotCreated(String, String),
    #[error("the replica of volume {0} in {1} cannot be used: {2}")]
    Failed(String, String, String),
    #[error("the replica of volume {0} is in {1}, not on this node")]
    NotLocal(String, String),
    #[error("it has writes that a failover has undone on another replica")]
    Diverged,
    #[error("no response for {0} ms")]
    Timeout(u64),
    #[error(transparent)]
    Pool(#[from] Arc<PoolOpenError>),
    #[error(transparent)]
    Shared(#[from] SharedPoolError),
    #[error(transparent)]
    PoolFull(#[from] pollux_volume::PoolFull),
    #[error(transparent)]
    Refused(#[from] pollux_volume::SessionRefusal),
    #[error(transparent)]
    Remote(#[from] pollux_volume::RemoteReplicaOpenError),
}

#[async_trait]
impl ReplicaSessionAuthorizer for NodeStorage {
    async fn admit(&self, from: NodeId, claim: &ReplicaClaim) -> Result<Box<dyn ReplicaStorage>, BoxError> {
        if claim.owner.node != from {
            return Err(ReplicaConnectError::WrongNode(from, claim.owner).into());
        }
        // The writer may learn of its right before this node does. Nobody else is admitted meanwhile.
        let known = |state: &ClusterState| {
            state.volumes.get(&claim.volume).is_some_and(|volume| {
                volume.generation >= claim.generation && volume.gateway_generation(claim.replica) >= claim.gateway
            })
        };
        let state = self.wait_for_state(known).await;
        Ok(self.authorize(&state, claim).await?)
    }
}

impl NodeStorage {
    /// The storage of the claimed replica, if the state allows the claim's owner to open it.
    pub(super) async fn authorize(
        &self,
        state: &ClusterState,
        claim: &ReplicaClaim,
    ) -> Result<Box<dyn ReplicaStorage>, ReplicaConnectError> {
        let ReplicaClaim { volume: id, replica, generation, owner, size, .. } = *claim;
        let volume = state.volumes.get(&id).ok_or(ReplicaConnectError::VolumeNotFound(id))?;
        let name = || volume.name.clone();

        // Only the writer that the log names may open a replica (safety rule 4).
        let writer = state.writer(volume);
        let current = volume.generation;
        if current != generation || writer != Some(owner) {
            return Err(ReplicaConnectError::NotWriter { volume: name(), writer, current, owner, generation });
        }
        let stored = volume.stored_bytes();
        if stored != size {
            return Err(ReplicaConnectError::WrongSize(name(), stored, size));
        }

        let record = volume.replicas.get(&replica).ok_or_else(|| ReplicaConnectError::WrongVolume(replica, name()))?;
        if !record.is_created {
            return Err(ReplicaConnectError::NotCreated(name(), state.pool_location(record.pool)));
        }
        // The log would not take it into the set. This node keeps checking it.
        let is_in_sync = volume.in_sync.contains(&replica);
        if !is_in_sync && let Some(reason) = &record.failure {
            return Err(ReplicaConnectError::Failed(name(), state.pool_location(record.pool), reason.clone()));
        }

        let rewind = match &volume.rewind {
            Some(rewind) if rewind.replica == replica => Some(rewind.generation),
            Some(_) | None => None,
        };
        if let Some(gateway) = record.gateway {
            // An undo log that began under an earlier generation would be discarded with it (safety rule 13).
            if Some(gateway.generation) < claim.gateway {
                return Err(SharedPoolError::NotGateway.into());
            }
            return Ok(self.shared_storage(replica, gateway, rewind).await?);
        }

        let pool = state.pools.get(&record.pool).filter(|pool| pool.is_on(self.inner.me.node));
        let pool = pool.ok_or_else(|| ReplicaConnectError::NotLocal(name(), state.pool_location(record.pool)))?;
        let pool = self.inner.pools.get(pool, Duration::from_millis(POOL_MS_MAX)).await?;
        // An in-sync replica is always admitted: it may be the volume's only copy.
        if !is_in_sync && let Some(full) = self.inner.registry.check_pool_full(replica, &pool).await {
            return Err(full.into());
        }

        Ok(Box::new(LocalReplicaOpenParams {
            pool,
            name: replica_name(id, replica),
            engine: self.inner.engine,
            rewind,
        }))
    }
}
