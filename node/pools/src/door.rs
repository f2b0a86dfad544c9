//! Admits sessions with this node's replicas, by the right to write in the state that this node has applied.

use std::time::Duration;

use async_trait::async_trait;
use pollux_disk::EngineKind;
use pollux_state::{
    ClusterState,
    id::{NodeId, Owner},
};
use pollux_volume::{Claim, Door, Place};

use super::{Volumes, name_of};

/// Maximum time to wait for a pool that is being opened, in milliseconds, as after a start of the daemon. Less than the
/// other node waits.
const POOL_MS_MAX: u64 = 3_000;

#[async_trait]
impl Door for Volumes {
    async fn admit(&self, from: NodeId, claim: &Claim) -> Result<Place, String> {
        if claim.owner.node != from {
            return Err(format!("it is {from} that asks, and for {}", claim.owner));
        }
        // The writer may learn of its right before this node does. Nobody else is admitted meanwhile.
        let known = |state: &ClusterState| {
            state.volumes.get(&claim.volume).is_some_and(|volume| volume.generation >= claim.generation)
        };
        let state = self.caught_up(known).await;
        self.place(&state, claim).await
    }
}

impl Volumes {
    /// The place of the claim's replica, if the state gives the claim's owner the right to it.
    pub(super) async fn place(&self, state: &ClusterState, claim: &Claim) -> Result<Place, String> {
        let Claim { volume: id, replica, generation, owner, size, .. } = *claim;
        let volume = state.volumes.get(&id).ok_or_else(|| format!("{id} is not in the cluster"))?;
        let writer = state.writer(volume);
        if volume.generation != generation || writer != Some(owner) {
            let writer = writer.map_or_else(|| "nobody".to_owned(), |writer: Owner| writer.to_string());
            return Err(format!(
                "{writer} may write volume {} at generation {}, not {owner} at {generation}",
                volume.name, volume.generation
            ));
        }
        let stored = volume.stored_bytes();
        if stored != size {
            return Err(format!("replicas of volume {} have {stored} bytes, not {size}", volume.name));
        }
        let of = volume.replicas.get(&replica).ok_or_else(|| format!("{replica} is not of volume {}", volume.name))?;
        if !of.made {
            return Err(format!(
                "the replica of volume {} in {} does not exist yet",
                volume.name,
                state.place_of(of.pool)
            ));
        }
        // The log would not take it into the set. This node keeps checking it.
        if let Some(why) = of.failed.as_ref().filter(|_| !volume.set.contains(&replica)) {
            return Err(format!(
                "the replica of volume {} in {} cannot be used: {why}",
                volume.name,
                state.place_of(of.pool)
            ));
        }
        let pool = state.pools.get(&of.pool).filter(|pool| pool.node == self.0.me.node);
        let place =
            || format!("the replica of volume {} is in {}, not on this node", volume.name, state.place_of(of.pool));
        let pool = pool.ok_or_else(place)?;
        let pool = self.0.pools.get(pool, Duration::from_millis(POOL_MS_MAX)).await;
        let pool = pool.map_err(|fault| fault.to_string())?;
        // Whoever is in the set is always admitted: it may be all that there is of the volume.
        if !volume.set.contains(&replica)
            && let Some(why) = self.0.registry.waits_for_room(replica, &pool).await
        {
            return Err(why);
        }
        let rewind = volume.rewind.as_ref().filter(|it| it.replica == replica).map(|it| it.generation);
        Ok(Place { pool, name: name_of(id, replica), engine: EngineKind::default(), rewind })
    }
}
