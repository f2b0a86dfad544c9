//! Clones the volumes of an image, after copying them to the pools that lack them.

use std::time::Duration;

use pollux_api::{ApiError, CLONE_MS_MAX, ErrorCode, VolumeFromImage, VolumeView};
use pollux_http::caller::inherit_caller;
use pollux_pools::{HeldIdleVolume, VolumeHoldError};
use pollux_state::{
    ClusterState, Command, ImageCommand,
    id::{PoolId, VolumeId},
    limits::SECTOR_BYTES,
    volume::{Volume, VolumeHoldPurpose},
};
use tokio::time::Instant;

use super::find_image;
use crate::{
    api_errors::{hold_error, refusal_error},
    services::ImageService,
    snapshots::wait_settled,
    storage::{
        find_pool_ids, pools,
        transfers::{convert_error, import::wait_for_replicas, vm_creation_journal::VmCreationJournal},
    },
};

/// Interval between attempts to hold an image that somebody else is copying.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A volume to create: a clone, or an empty one.
#[derive(Debug, Clone)]
pub(super) struct NewVolume {
    pub(super) of: Option<VolumeId>,
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) pools: Vec<PoolId>,
}

impl NewVolume {
    /// A clone of the image's volume `of`, by default of its size.
    pub(super) fn clone_of(
        state: &ClusterState,
        of: VolumeId,
        name: String,
        size: Option<u64>,
        pools: Vec<PoolId>,
    ) -> Result<Self, ApiError> {
        let least = state.volumes.get(&of).map_or(0, |volume| volume.size);
        let size = size.map_or(least, |size| size.checked_next_multiple_of(SECTOR_BYTES).unwrap_or(size));
        if size < least {
            return Err(ApiError::invalid(format!(
                "the disk in the image has {least} bytes, more than the {size} that were given"
            )));
        }
        Ok(Self { of: Some(of), name, size, pools })
    }

    /// The command that creates it empty, which also stands for a clone in a dry run.
    pub(super) fn create_empty(&self) -> Command {
        Command::CreateVolume { name: self.name.clone(), size: self.size, pools: self.pools.clone() }
    }
}

impl ImageService {
    pub(crate) async fn create_volume_from_image(
        &self,
        image: &str,
        request: VolumeFromImage,
    ) -> Result<VolumeView, ApiError> {
        let state = self.cluster.current_state().await;
        // Only a template can have several volumes, and one new volume cannot stand for them.
        let [disk] = &find_image(&state, image)?.volumes[..] else {
            let hint = format!("create a VM from it: `pollux vm create NAME --from {image}`");
            return Err(ApiError::invalid(format!("image {image} has several volumes")).hint(hint));
        };

        let pools = if request.pools.is_empty() {
            default_pools(&state, disk.volume)
        } else {
            find_pool_ids(&state, &request.pools)?
        };
        let volume = NewVolume::clone_of(&state, disk.volume, request.name.clone(), request.size_bytes, pools)?;
        self.cluster.dry_run(&state, [&volume.create_empty()])?;
        pools::check_size(&self.volumes, &volume.pools, volume.size).await?;

        self.with_journal(&request.name, move |service, journal| {
            Box::pin(async move { service.create_volumes(&[volume], journal).await })
        })
        .await?;
        self.volumes.volume(&request.name).await
    }

    /// Runs `work` to its end even if the client leaves. If it fails, the volumes that it created are deleted.
    pub(super) async fn with_journal<T: Send + 'static>(
        &self,
        name: &str,
        work: impl for<'a> FnOnce(
            &'a Self,
            &'a mut VmCreationJournal,
        ) -> futures::future::BoxFuture<'a, Result<T, ApiError>>
        + Send
        + 'static,
    ) -> Result<T, ApiError> {
        let service = self.clone();
        let mut journal = VmCreationJournal::new(&self.dir, self.cluster.ids.next_id(), name);
        let running = inherit_caller(async move {
            let result = work(&service, &mut journal).await;
            let outcome = result.as_ref().map(drop).map_err(ApiError::clone);
            journal.close(&service.cluster, outcome).await?;
            result
        });
        let result = self.local.require_volumes()?.run_detached(running).await;
        result.unwrap_or_else(|| Err(ApiError::unknown("the daemon is stopping").hint("see `pollux volume list`")))
    }

    /// Creates volumes, and waits until their replicas exist.
    pub(super) async fn create_volumes(
        &self,
        volumes: &[NewVolume],
        journal: &mut VmCreationJournal,
    ) -> Result<(), ApiError> {
        let mut created = Vec::new();
        for volume in volumes {
            let NewVolume { name, size, pools, .. } = volume.clone();
            let mut command = volume.create_empty();
            if let Some(of) = volume.of {
                // A clone is made within one pool, so each pool first needs its own copy of the image.
                for pool in &pools {
                    Box::pin(self.cache_image(of, *pool, journal)).await?;
                }
                command = ImageCommand::CloneImage { of, name, size, pools }.into();
            }
            created.push(self.volumes.new_volume(command, journal).await?);
        }

        // Without reflinks a clone is a full copy, which can take hours.
        wait_settled(&self.cluster, &created).await;
        let state = self.cluster.applied();
        let mut pending = created.iter().filter_map(|id| state.volumes.get(id)).flat_map(Volume::pending_replicas);
        // A replica that is still pending now has failed, or its node is down.
        let Some((_, replica)) = pending.next() else { return Ok(()) };

        // The copy may be damaged or gone, so the next attempt makes a new one.
        if let Some(source) = replica.copies
            && replica.failed.is_some()
            && state.images.cached.contains_key(&source)
        {
            self.cluster.propose(ImageCommand::UncacheImage { replica: source }.into()).await?;
        }
        let pool = state.pool_location(replica.pool);
        let reason = replica.failed.as_deref().unwrap_or("its node does not respond");
        Err(ApiError::new(ErrorCode::StorageFailed, format!("the replica in {pool} cannot be created: {reason}"))
            .pool(pool))
    }

    /// Copies an image's volume to a pool, unless it is there.
    async fn cache_image(&self, of: VolumeId, pool: PoolId, journal: &mut VmCreationJournal) -> Result<(), ApiError> {
        let deadline = Instant::now() + Duration::from_millis(CLONE_MS_MAX);
        while self.size_if_missing(of, pool)?.is_some() {
            self.cluster.reject_on_witness("copy an image")?;
            // The hold also keeps others from making the same copy.
            match self.local.require_volumes()?.hold(of, VolumeHoldPurpose::Export).await {
                Ok(mut image) => {
                    let copying = async {
                        // The previous holder may have made the copy.
                        let Some(size) = self.size_if_missing(of, pool)? else { return Ok(()) };
                        self.copy_to_pool(&mut image, of, size, pool, journal).await
                    };
                    let copied = Box::pin(copying).await;
                    let released = image.release(true).await.map_err(hold_error);
                    return copied.and(released);
                }
                // Somebody else may hold the image for a copy, which could be the one needed here.
                Err(VolumeHoldError::Refused(..)) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                Err(error) => return Err(hold_error(error)),
            }
        }
        Ok(())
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
        // The copy fails beyond this limit, instead of filling the pool.
        let data_max = self.volumes.writable_bytes(&[self.cluster.applied().pool_location(pool)]).await?;
        let name = format!("image-copy-{:.8}", self.cluster.ids.next_id().to_string());
        let volume = self.volumes.new_volume(Command::CreateVolume { name, size, pools: vec![pool] }, journal).await?;
        wait_for_replicas(&self.cluster, volume).await?;

        let mut copy =
            self.local.require_volumes()?.hold(volume, VolumeHoldPurpose::Import).await.map_err(hold_error)?;
        // The release raises the generation once. A higher one means that somebody else has used the copy since.
        let expect = copy.generation().next();
        let copied = pollux_image::copy_disk(image.disk(), copy.disk(), data_max).await.map_err(convert_error);
        let released = copy.release(copied.is_ok()).await.map_err(hold_error);
        copied.and(released)?;

        self.cluster.propose(ImageCommand::CacheImage { of, volume, expect }.into()).await.map(drop)
    }
}

/// The pools of up to two in-sync replicas of an image's volume.
fn default_pools(state: &ClusterState, image: VolumeId) -> Vec<PoolId> {
    let Some(image) = state.volumes.get(&image) else { return Vec::new() };
    image.set.iter().take(2).map(|id| image.replicas[id].pool).collect()
}
