//! Makes the images of another hypervisor volumes, without copying them.
//!
//! Such a volume holds the only copy of a user's disk. So it is never in the journal, and no failure deletes it.
//! Repeating the import finds it again.

use pollux_api::{AdoptedImage, ApiError, ErrorCode, UserRole};
use pollux_disk::SECTOR_BYTES;
use pollux_http::caller::require_role;
use pollux_state::{ApplyOutcome, ClusterState, limits::VOLUME_BYTES, volume::Replica};

use super::{NewVolume, NewVolumeSource};
use crate::{
    services::CreationService,
    storage::{NewReplicas, find_pool, shared_pool_step, wait_for_replicas},
};

/// The start of the names of the images of any Pollux cluster.
const OWN_IMAGE_PREFIX: &str = "pollux-";

impl CreationService {
    /// Checks an image, and returns the volume that it is to become. `None`: an earlier attempt has completed that.
    pub(crate) async fn plan_adoption(
        &self,
        state: &ClusterState,
        name: String,
        AdoptedImage { pool, image }: AdoptedImage,
    ) -> Result<Option<NewVolume>, ApiError> {
        // The image may be any of those that the hosts can reach.
        require_role(UserRole::Admin, "adopt a disk")?;
        let record = find_pool(state, &pool)?;
        let refusal = |code, why: &str| {
            ApiError::new(code, format!("cannot adopt {image} in pool {pool}: {why}")).pool(&pool).volume(&name)
        };
        let Some(storage) = &record.storage else {
            return Err(refusal(ErrorCode::InvalidPath, "only disks in pools on Ceph and NFS can be adopted"));
        };
        if image.split('/').any(|part| ["", ".", ".."].contains(&part) || part.starts_with(OWN_IMAGE_PREFIX)) {
            let why = "give the name of another program's image, or its path from the pool's directory";
            return Err(refusal(ErrorCode::InvalidPath, why));
        }

        let is_from_image =
            |replica: &Replica| replica.pool == record.id && replica.adopted_image.as_deref() == Some(&image);
        if let Some(volume) = state.volume_named(&name).filter(|volume| volume.replicas.values().any(is_from_image)) {
            if volume.pending_replicas().next().is_none() {
                return Ok(None);
            }
            // The image may have either name by now, which the gateway finds out.
            return Ok(Some(NewVolume::new(
                name,
                volume.size,
                NewReplicas::exactly(vec![record.id]),
                NewVolumeSource::Adopted(image),
            )));
        }
        let inspected = shared_pool_step(self.local.require_volumes()?.inspect_foreign_image(storage, &image)).await;
        let bytes = inspected.map_err(|error| {
            let code = if error.is_missing() { ErrorCode::InvalidPath } else { ErrorCode::StorageFailed };
            refusal(code, &error.to_string()).hint("nothing was changed")
        })?;

        let size = bytes.checked_next_multiple_of(SECTOR_BYTES.into()).unwrap_or(bytes).max(*VOLUME_BYTES.start());
        Ok(Some(NewVolume::new(name, size, NewReplicas::exactly(vec![record.id]), NewVolumeSource::Adopted(image))))
    }

    /// Creates the volume, and waits until its gateway has renamed the image.
    pub(super) async fn adopt(&self, volume: &NewVolume) -> Result<(), ApiError> {
        let (_, ApplyOutcome::VolumeCreated(id)) = self.cluster.propose(volume.create_command()).await? else {
            return Err(ApiError::internal("unexpected outcome of adopting an image"));
        };
        if let Some(set_serial) = volume.set_serial(id) {
            self.cluster.propose(set_serial).await?;
        }
        wait_for_replicas(&self.cluster, id).await
    }

    /// Tells the user which disks a failed import has adopted.
    pub(super) fn note_adopted(&self, error: ApiError, volumes: &[NewVolume]) -> ApiError {
        let state = self.cluster.applied();
        let adopted = volumes.iter().filter(|volume| matches!(volume.source, NewVolumeSource::Adopted(_)));
        let names: Vec<&str> =
            adopted.map(|volume| volume.name.as_str()).filter(|name| state.volume_named(name).is_some()).collect();
        if names.is_empty() {
            return error;
        }
        error.hint(format!(
            "these volumes are kept, since they may hold the adopted disks: {}. Correct the cause and repeat the \
             command; deleting them deletes the disks",
            names.join(", ")
        ))
    }
}
