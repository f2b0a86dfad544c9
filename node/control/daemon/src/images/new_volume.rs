//! The request for a volume from an image.

use pollux_api::{ApiError, VolumeFromImage, VolumeView};
use pollux_state::{
    ClusterState,
    id::{PoolId, VolumeId},
};

use super::find_image;
use crate::{
    creation::{CreationJob, NewVolume},
    services::ImageService,
    storage::find_pool_ids,
};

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
        let volumes = vec![NewVolume::clone_of(&state, disk.volume, request.name.clone(), request.size_bytes, pools)?];
        self.creation.plan_volumes(&state, &volumes).await?;

        let creation = self.creation.clone();
        let creating = async move { creation.create_volumes(volumes, CreationJob::default(), async { Ok(()) }).await };
        self.creation.run_detached(Box::pin(creating)).await?;
        self.volumes.volume(&request.name).await
    }
}

/// The pools of up to two in-sync replicas of an image's volume.
fn default_pools(state: &ClusterState, image: VolumeId) -> Vec<PoolId> {
    let Some(image) = state.volumes.get(&image) else { return Vec::new() };
    image.in_sync.iter().take(2).map(|id| image.replicas[id].pool).collect()
}
