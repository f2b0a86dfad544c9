//! Replicas that begin as clones of others: those of snapshots, and of volumes that are made from snapshots
//! (docs/adr/0028).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pollux_disk::{PointInTimeClone, ReplicaCreateError};
use pollux_state::{
    ClusterState, UnixMs,
    feature_level::BACKGROUND_CLONES_SINCE,
    id::{ReplicaId, VolumeId},
    volume::Pool,
};
use pollux_volume::LocalReplicaOpenParams;

use super::{NodeStorage, PoolOpenError, replica_name};

/// Time for which a pin waits for the entry of its snapshot.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Pinned contents, by replica and snapshot time.
pub(super) type SnapshotPins = BTreeMap<(ReplicaId, UnixMs), Arc<PointInTimeClone>>;

/// A replica was not cloned.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaCloneError {
    /// The log has no such replica on this node.
    #[error("the source replica no longer exists")]
    Gone,
    /// The source has changed since the snapshot's moment.
    #[error("the snapshot was interrupted; delete it, and take another")]
    NotPinned,
    /// The pool is full.
    #[error("{}", pollux_mirror::ReplicaOpError::NoSpace)]
    NoSpace,
    /// The pool cannot be used.
    #[error(transparent)]
    Pool(#[from] Arc<PoolOpenError>),
    /// The file system has refused.
    #[error(transparent)]
    Create(ReplicaCreateError),
}

impl From<ReplicaCreateError> for ReplicaCloneError {
    fn from(error: ReplicaCreateError) -> Self {
        if matches!(error, ReplicaCreateError::NoSpace { .. }) { Self::NoSpace } else { Self::Create(error) }
    }
}

impl NodeStorage {
    /// Preserves the current content of a replica of this node for the snapshot of `moment`. Nobody may write to it
    /// until this has returned.
    ///
    /// # Errors
    /// See [`ReplicaCloneError`].
    pub async fn pin_for_snapshot(
        &self,
        volume: VolumeId,
        replica: ReplicaId,
        moment: UnixMs,
    ) -> Result<(), ReplicaCloneError> {
        let state = self.state();
        let pool = self.local_pool_of(&state, volume, replica).ok_or(ReplicaCloneError::Gone)?;
        let pool = self.inner.pools.try_get(pool)?;
        let point = tokio::task::spawn_blocking(move || pool.point_in_time(&replica_name(volume, replica)));
        let point = point.await.map_err(|_| ReplicaCloneError::NotPinned)??;
        self.inner.pins.lock().entry((replica, moment)).or_insert(point);

        // The snapshot's entry may never come, and then nobody else takes the pin.
        let storage = self.clone();
        self.spawn(async move {
            tokio::time::sleep(PIN_TIMEOUT).await;
            let unused = storage.inner.pins.lock().remove(&(replica, moment));
            tokio::task::spawn_blocking(move || drop(unused));
        });
        Ok(())
    }

    /// The pool of a replica, if it is this node's.
    fn local_pool_of<'a>(&self, state: &'a ClusterState, volume: VolumeId, replica: ReplicaId) -> Option<&'a Pool> {
        let replica = state.volumes.get(&volume)?.replicas.get(&replica)?;
        state.pools.get(&replica.pool).filter(|pool| pool.is_on(self.inner.me.node))
    }

    /// Creates `replica` of volume `id` as a clone of `source`, unless it exists. Blocks, possibly for minutes.
    pub(super) fn clone_replica(
        &self,
        id: VolumeId,
        replica: ReplicaId,
        source: ReplicaId,
        location: &LocalReplicaOpenParams,
    ) -> Result<(), ReplicaCloneError> {
        if location.pool.find(&location.name).is_some() {
            return Ok(());
        }

        let state = self.state();
        let volume = state.volumes.get(&id).ok_or(ReplicaCloneError::Gone)?;
        let point = if state.level >= BACKGROUND_CLONES_SINCE
            && let Some(snapshot) = &volume.snapshot
        {
            // The guest has continued since, so only the pin has the snapshot's content.
            self.inner.pins.lock().remove(&(source, snapshot.taken_at)).ok_or(ReplicaCloneError::NotPinned)?
        } else {
            // The source is a snapshot or an image, or its guest is paused until this is done.
            let cached = || state.images.cached.get(&source).map(|cached| cached.filled_as);
            let origin = state.volume_of_replica(source).map(|origin| origin.id).or_else(cached);
            location.pool.point_in_time(&replica_name(origin.ok_or(ReplicaCloneError::Gone)?, source))?
        };
        if state.volume_of_replica(source).is_none_or(|origin| origin.image.is_some()) {
            point.allow_copying();
        }

        let is_wanted = || {
            let is_known = self.state().volumes.get(&id).is_some_and(|volume| volume.replicas.contains_key(&replica));
            is_known && !self.inner.cancel.is_cancelled()
        };
        Ok(location.create_clone(&point, volume.stored_bytes(), &is_wanted)?)
    }
}
