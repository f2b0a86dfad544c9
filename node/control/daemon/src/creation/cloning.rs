//! Clones the volumes of an image, after copying them to the pools that lack them.

use std::time::Duration;

use pollux_api::{ApiError, CLONE_MS_MAX, ErrorCode};
use pollux_pools::{HeldIdleVolume, VolumeHoldError};
use pollux_state::{
    ClusterState, Command, ImageCommand,
    id::{PoolId, VolumeId},
    limits::SECTOR_BYTES,
    volume::{Volume, VolumeHoldPurpose},
};
use tokio::time::Instant;

use super::{NewVolume, NewVolumeSource};
use crate::{
    api_errors::{hold_error, refusal_error},
    services::CreationService,
    snapshots::wait_settled,
    storage::{NewReplicas, transfers::convert_error, vm_creation_journal::VmCreationJournal},
};

/// Images that a node copies at a time, which limits their memory (safety rule 20).
pub(crate) const IMAGE_COPIES_MAX: usize = 2;
/// Interval between attempts to hold an image that somebody else is copying.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl NewVolume {
    /// A clone of the image's volume `of`, by default of its size.
    pub(crate) fn clone_of(
        state: &ClusterState,
        of: VolumeId,
        name: String,
        size: Option<u64>,
        replicas: NewReplicas,
    ) -> Result<Self, ApiError> {
        let least = state.volumes.get(&of).map_or(0, |volume| volume.size);
        let size = size.map_or(least, |size| size.checked_next_multiple_of(SECTOR_BYTES).unwrap_or(size));
        if size < least {
            return Err(ApiError::invalid(format!(
                "the disk in the image has {least} bytes, more than the {size} that were given"
            )));
        }
        Ok(Self::new(name, size, replicas, NewVolumeSource::Image(of)))
    }
}

impl CreationService {
    /// Creates `volume` as a clone of the image's volume `of`. Its replicas do not exist yet.
    pub(super) async fn begin_clone(
        &self,
        of: VolumeId,
        volume: &NewVolume,
        journal: &mut VmCreationJournal,
    ) -> Result<VolumeId, ApiError> {
        if volume.replicas.pools.iter().any(|pool| self.cluster.applied().is_shared_pool(*pool)) {
            return Box::pin(self.copy_image(of, volume, journal)).await;
        }
        // A clone is made within one pool, so each pool first needs its own copy of the image.
        for pool in &volume.replicas.pools {
            Box::pin(self.cache_image(of, *pool, journal)).await?;
        }
        let clone = ImageCommand::CloneImage {
            of,
            name: volume.name.clone(),
            size: volume.size,
            pools: volume.replicas.pools.clone(),
        };
        let data = self.volumes.data_size(of).await;
        let id = self.volumes.new_volume(clone.into(), journal).await?;
        // Without reflinks, each pool's node copies the data.
        self.volumes.reserve_space(id, data).await?;
        self.volumes.want_replicas(id, &volume.replicas).await?;
        Ok(id)
    }

    /// Waits until the replicas of new volumes exist, some of which are clones.
    pub(super) async fn wait_for_clones(&self, created: &[VolumeId]) -> Result<(), ApiError> {
        // Without reflinks a clone is a full copy, which can take hours.
        wait_settled(&self.cluster, created).await;
        let state = self.cluster.applied();
        let mut pending = created.iter().filter_map(|id| state.volumes.get(id)).flat_map(Volume::pending_replicas);
        // A replica that is still pending now has failed, or its node is down.
        let Some((_, replica)) = pending.next() else { return Ok(()) };

        // The copy may be damaged or gone, so the next attempt makes a new one.
        if let Some(source) = replica.cloned_from
            && replica.failure.is_some()
            && state.images.cached.contains_key(&source)
        {
            self.cluster.propose(ImageCommand::UncacheImage { replica: source }.into()).await?;
        }
        let pool = state.pool_location(replica.pool);
        let reason = replica.failure.as_deref().unwrap_or("its node does not respond");
        Err(ApiError::new(ErrorCode::StorageFailed, format!("the replica in {pool} cannot be created: {reason}"))
            .pool(pool))
    }

    /// Creates `volume` as a full copy of the image's volume `of`, since a shared pool makes no clones.
    async fn copy_image(
        &self,
        of: VolumeId,
        volume: &NewVolume,
        journal: &mut VmCreationJournal,
    ) -> Result<VolumeId, ApiError> {
        self.volumes.check_usable(&volume.replicas.pools).await?;
        let state = self.cluster.applied();
        let serial = state.volumes.get(&of).and_then(|image| image.serial.clone());
        let size = state.volumes.get(&of).map_or(volume.size, |image| image.size);
        let blank = NewVolume::new(volume.name.clone(), size, volume.replicas.clone(), NewVolumeSource::Blank);
        let id = self.create_empty(&NewVolume { serial, ..blank }, journal).await?;

        let Some((mut image, _slot)) = self.hold_image(of, || Ok(true)).await? else { return Ok(id) };
        let copied = Box::pin(self.fill_from_image(&mut image, of, id)).await;
        let released = image.release(true).await.map_err(hold_error);
        copied.and(released)?;

        // Only now, so that the copy's verification does not read the empty rest.
        if volume.size > size {
            self.cluster
                .propose(pollux_state::VolumeCommand::GrowVolume { volume: id, size: volume.size }.into())
                .await?;
        }
        Ok(id)
    }

    /// Copies an image's volume to a pool, unless it is there.
    async fn cache_image(&self, of: VolumeId, pool: PoolId, journal: &mut VmCreationJournal) -> Result<(), ApiError> {
        // The hold also keeps others from making the same copy.
        let is_missing = || Ok(self.size_if_missing(of, pool)?.is_some());
        let Some((mut image, _slot)) = self.hold_image(of, is_missing).await? else { return Ok(()) };
        let copying = async {
            // The previous holder may have made the copy.
            let Some(size) = self.size_if_missing(of, pool)? else { return Ok(()) };
            self.copy_to_pool(&mut image, of, size, pool, journal).await
        };
        let copied = Box::pin(copying).await;
        let released = image.release(true).await.map_err(hold_error);
        copied.and(released)
    }

    /// Waits for a slot and for an image's volume, to copy it. `None`: that is no longer needed.
    async fn hold_image(
        &self,
        of: VolumeId,
        is_needed: impl Fn() -> Result<bool, ApiError>,
    ) -> Result<Option<(HeldIdleVolume, tokio::sync::SemaphorePermit<'_>)>, ApiError> {
        let deadline = Instant::now() + Duration::from_millis(CLONE_MS_MAX);
        while is_needed()? {
            self.cluster.reject_on_witness("copy an image")?;
            // The slot comes first, so that nobody waits for it while holding an image.
            let slot = self.image_copy_slots.acquire().await.map_err(|_| crate::api_errors::stopping_error())?;
            match self.local.require_volumes()?.hold(of, VolumeHoldPurpose::Export).await {
                Ok(image) => return Ok(Some((image, slot))),
                // Somebody else may hold the image for a copy, which could be the one needed here.
                Err(VolumeHoldError::Refused(..)) if Instant::now() < deadline => {
                    drop(slot);
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(error) => return Err(hold_error(error)),
            }
        }
        Ok(None)
    }

    /// The size of an image's volume, if `pool` has no copy of it to clone from.
    fn size_if_missing(&self, of: VolumeId, pool: PoolId) -> Result<Option<u64>, ApiError> {
        let state = self.cluster.applied();
        let Some(image) = state.volumes.get(&of) else {
            return Err(refusal_error(&pollux_state::Refusal::NoSuchVolume(of.to_string())));
        };
        Ok(state.clone_source_in(image, pool).is_none().then_some(image.size))
    }

    /// Copies the image's volume `of` into a temporary volume in `pool`, and makes that the pool's cached copy to clone
    /// from.
    async fn copy_to_pool(
        &self,
        image: &mut HeldIdleVolume,
        of: VolumeId,
        size: u64,
        pool: PoolId,
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        self.volumes.check_usable(&[pool]).await?;
        let name = format!("image-copy-{:.8}", self.cluster.ids.next_id().to_string());
        let volume = self.volumes.new_volume(Command::CreateVolume { name, size, pools: vec![pool] }, journal).await?;

        // A generation above that of the copy's release means that somebody else has used it since.
        let expect = self.fill_from_image(image, of, volume).await?;
        self.cluster.propose(ImageCommand::CacheImage { of, volume, expect }.into()).await.map(drop)
    }

    /// Fills a new volume with the data of the image's volume `of`. Returns its generation afterwards.
    async fn fill_from_image(
        &self,
        image: &mut HeldIdleVolume,
        of: VolumeId,
        volume: VolumeId,
    ) -> Result<pollux_state::id::Generation, ApiError> {
        let mut copy = self.hold_new_volume(volume).await?;
        // The release raises the generation once.
        let generation = copy.generation().next();
        let copying = async {
            let data_max = self.volumes.reserve_space(volume, self.volumes.data_size(of).await).await?;
            pollux_image::copy_disk(image.disk(), copy.disk(), data_max).await.map_err(convert_error)
        };
        let copied = self.volumes.while_room_lasts(volume, copying).await;
        let released = copy.release(copied.is_ok()).await.map_err(hold_error);
        copied.and(released).map(|()| generation)
    }
}
