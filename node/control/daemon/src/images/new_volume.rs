//! The request for a volume from an image.

use pollux_api::{ApiError, VolumeFromImage, VolumeView};

use super::find_image;
use crate::{
    creation::{CreationJob, NewVolume},
    services::ImageService,
    storage::NewReplicas,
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

        let replicas = match state.volumes.get(&disk.volume) {
            Some(image) if request.pools.is_empty() => {
                NewReplicas::beside(&state, image, &self.cluster.down_nodes().await).at_most_default()
            }
            Some(_) | None => self.volumes.new_replicas(&state, &request.pools, None).await?,
        };
        let volumes =
            vec![NewVolume::clone_of(&state, disk.volume, request.name.clone(), request.size_bytes, replicas)?];
        self.creation.plan_volumes(&state, &volumes).await?;

        let creation = self.creation.clone();
        let creating = async move { creation.create_volumes(volumes, CreationJob::default(), async { Ok(()) }).await };
        self.creation.run_detached(Box::pin(creating)).await?;
        self.volumes.volume(&request.name).await
    }
}
