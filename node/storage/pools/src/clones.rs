//! Replicas that begin as clones of others: those of snapshots, and of volumes that are made from snapshots (docs/adr/0028).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pollux_disk::{PointInTimeClone, ReplicaCreateError};
use pollux_state::{
    UnixMs,
    feature_level::BACKGROUND_CLONES_SINCE,
    id::{ReplicaId, VolumeId},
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
    /// Preserves the current content of a replica of this node for the snapshot of `moment`. Nobody may write to it until
    /// this has returned.
    ///
    /// # Errors
    /// See [`ReplicaCloneError`].
    pub async fn pin(&self, volume: VolumeId, replica: ReplicaId, moment: UnixMs) -> Result<(), ReplicaCloneError> {
        let state = self.state();
        let pool = state.volumes.get(&volume).and_then(|it| state.pools.get(&it.replicas.get(&replica)?.pool));
        let pool =
            self.0.pools.try_get(pool.filter(|pool| pool.node == self.0.me.node).ok_or(ReplicaCloneError::Gone)?)?;
        let point = tokio::task::spawn_blocking(move || pool.point_in_time(&replica_name(volume, replica)));
        let point = point.await.map_err(|_| ReplicaCloneError::NotPinned)??;
        self.0.pins.lock().entry((replica, moment)).or_insert(point);
        let volumes = self.clone();
        self.spawn(async move {
            tokio::time::sleep(PIN_TIMEOUT).await;
            let unused = volumes.0.pins.lock().remove(&(replica, moment));
            tokio::task::spawn_blocking(move || drop(unused));
        });
        Ok(())
    }

    /// Creates `replica` of `volume` as a clone of `source`, unless it exists. Blocks, possibly for minutes.
    pub(super) fn clone_replica(
        &self,
        volume: VolumeId,
        replica: ReplicaId,
        source: ReplicaId,
        location: &LocalReplicaOpenParams,
    ) -> Result<(), ReplicaCloneError> {
        if location.pool.find(&location.name).is_some() {
            return Ok(());
        }
        let state = self.state();
        let it = state.volumes.get(&volume).ok_or(ReplicaCloneError::Gone)?;
        let point = if let Some(snapshot) = it.snapshot.as_ref().filter(|_| state.level >= BACKGROUND_CLONES_SINCE) {
            self.0.pins.lock().remove(&(source, snapshot.moment)).ok_or(ReplicaCloneError::NotPinned)?
        } else {
            // The source is a snapshot or an image, or its guest is paused until this is done.
            let cached = || state.images.cached.get(&source).map(|cached| cached.filled_as);
            let origin = state.volume_of_replica(source).map(|origin| origin.id).or_else(cached);
            location.pool.point_in_time(&replica_name(origin.ok_or(ReplicaCloneError::Gone)?, source))?
        };
        if state.volume_of_replica(source).is_none_or(|origin| origin.image.is_some()) {
            point.allow_copying();
        }
        let is_known = || self.state().volumes.get(&volume).is_some_and(|it| it.replicas.contains_key(&replica));
        Ok(location.create_clone(&point, it.stored_bytes(), &|| is_known() && !self.0.cancel.is_cancelled())?)
    }
}
