//! The names of a pool's images. They begin with its random tag, so several clusters can share the storage.

use pollux_state::{
    id::{ReplicaId, VolumeId},
    shared_pool::SharedStorage,
};

use crate::{parse_replica_name, replica_name};

/// The start of the names of this pool's images.
pub(super) fn image_prefix(storage: &SharedStorage) -> String {
    format!("pollux-{:08x}-", storage.image_tag())
}

pub(super) fn image_name(storage: &SharedStorage, volume: VolumeId, replica: ReplicaId) -> String {
    image_prefix(storage) + &replica_name(volume, replica)
}

/// The replica in an image; `None` if that is not one of this pool's.
pub(super) fn parse_image_name(storage: &SharedStorage, image: &str) -> Option<ReplicaId> {
    parse_replica_name(image.strip_prefix(&image_prefix(storage))?)
}
