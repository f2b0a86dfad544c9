//! Makes the images of another hypervisor volumes, without copying them.
//!
//! Such a volume holds the only copy of a user's disk. So it is never in the journal, and no failure deletes it.
//! Repeating the import finds it again.

use pollux_api::{AdoptedImage, ApiError, ErrorCode, UserRole};
use pollux_disk::SECTOR_BYTES;
use pollux_http::caller::require_role;
use pollux_pools::ForeignImage;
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
        adopted: AdoptedImage,
    ) -> Result<Option<NewVolume>, ApiError> {
        // The image may be any of those that the hosts can reach.
        require_role(UserRole::Admin, "adopt a disk")?;
        let AdoptedImage { pool, image, .. } = adopted.clone();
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
        if is_proxmox_base(&image) {
            let why = "it belongs to a Proxmox template, whose linked clones would lose it";
            let hint = "nothing was changed; make a full clone of the template in Proxmox, and adopt that";
            return Err(refusal(ErrorCode::DataLossRisk, why).hint(hint));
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
        let found = inspected.map_err(|error| {
            let code = if error.is_missing() { ErrorCode::InvalidPath } else { ErrorCode::StorageFailed };
            refusal(code, &error.to_string()).hint("nothing was changed")
        })?;
        if let Some(Mismatch { why, remedy }) = mismatch(&adopted, &found) {
            return Err(refusal(ErrorCode::InvalidImage, &why).hint(format!("nothing was changed; {remedy}")));
        }

        let bytes = found.size;
        let size = bytes.checked_next_multiple_of(SECTOR_BYTES.into()).unwrap_or(bytes).max(*VOLUME_BYTES.start());
        Ok(Some(NewVolume::new(name, size, NewReplicas::exactly(vec![record.id]), NewVolumeSource::Adopted(image))))
    }

    /// Creates those of `volumes` that are adopted.
    pub(super) async fn adopt_images(&self, volumes: &[NewVolume]) -> Result<(), ApiError> {
        for volume in adopted(volumes) {
            self.adopt(volume).await?;
        }
        Ok(())
    }

    /// Creates the volume, and waits until its gateway has renamed the image.
    async fn adopt(&self, volume: &NewVolume) -> Result<(), ApiError> {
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
        let names: Vec<&str> = adopted(volumes)
            .map(|volume| volume.name.as_str())
            .filter(|name| state.volume_named(name).is_some())
            .collect();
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

fn adopted(volumes: &[NewVolume]) -> impl Iterator<Item = &NewVolume> {
    volumes.iter().filter(|volume| matches!(volume.source, NewVolumeSource::Adopted(_)))
}

/// Proxmox gives the disks of a template the names `base-ID-...`.
fn is_proxmox_base(image: &str) -> bool {
    let file = image.rsplit('/').next().unwrap_or(image);
    let id = file.strip_prefix("base-").and_then(|rest| rest.split_once('-'));
    id.is_some_and(|(id, _)| id.parse::<u32>().is_ok())
}

/// The reason why an image is not the disk that the request means.
struct Mismatch {
    why: String,
    remedy: String,
}

fn mismatch(request: &AdoptedImage, found: &ForeignImage) -> Option<Mismatch> {
    if let Some(format) = pollux_image::container_format(&found.first_bytes).filter(|_| !request.raw) {
        let remedy = format!(
            "convert it with `qemu-img convert -O raw` to a new image there, and adopt that: --adopt NUMBER={}:IMAGE. \
             If the guest itself reads it as {format}, add --format raw",
            request.pool
        );
        return Some(Mismatch { why: format!("it is not a raw disk, but {format}"), remedy });
    }

    let expected = request.expected_bytes.filter(|expected| *expected != found.size)?;
    let why = format!("it has {} bytes, and the VM's disk {expected}, so it may belong to another VM", found.size);
    let remedy = "check that the pool has the old storage's namespace or directory. If only the description is \
                  outdated, correct its size, as `qm disk rescan` does";
    Some(Mismatch { why, remedy: remedy.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_raw_image_of_the_described_size_is_adopted() {
        let refusal = |head: &[u8], expected_bytes, raw| {
            let request = AdoptedImage { pool: "ceph".into(), image: "disk".into(), expected_bytes, raw };
            mismatch(&request, &ForeignImage { size: 4096, first_bytes: head.to_vec() }).map(|found| found.why)
        };
        assert_eq!(refusal(&[0; 512], Some(4096), false), None);
        assert_eq!(refusal(&[0; 512], None, false), None);
        assert!(refusal(&[0; 512], Some(8192), true).unwrap().contains("another VM"));

        for (head, format) in [(&b"QFI\xfb\0\0\0\x03"[..], "qcow2"), (b"LUKS\xba\xbe", "luks"), (b"vhdxfile", "vhdx")] {
            assert!(refusal(head, None, false).unwrap().ends_with(format));
            assert_eq!(refusal(head, None, true), None);
        }
    }

    #[test]
    fn base_of_a_template_is_told_from_its_clones() {
        let images =
            ["base-800-disk-0", "images/800/base-800-disk-0.raw", "vm-311-disk-0", "base-os.raw", "base-8-x/db"];
        assert_eq!(images.map(is_proxmox_base), [true, true, false, false, false]);
    }
}
