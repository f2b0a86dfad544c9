//! Proposals about images.

use alloc::{string::String, vec::Vec};

use serde::{Deserialize, Serialize};
use strum::VariantNames;

use crate::{
    annotations::Annotations,
    id::{Generation, PoolId, ReplicaId, VmId, VolumeId},
    image::ImageUefi,
    vm::AttachedDisk,
};

/// A change of the [images](crate::image).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, VariantNames)]
pub enum ImageCommand {
    /// Make volumes read-only, as a new image.
    AddImage {
        name: String,
        /// Its volumes: one that is unattached, or some of those of `vm`.
        volumes: Vec<AttachedDisk>,
        /// A stopped VM, which becomes a template and is deleted. Its other volumes stay.
        vm: Option<VmId>,
        annotations: Annotations,
        /// The firmware that its disk needs. Not with `vm`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        uefi: Option<ImageUefi>,
    },
    /// Delete an image with its volumes. Its clones do not depend on it.
    DeleteImage { name: String },
    /// Create a volume as a clone of an image's.
    CloneImage {
        /// The image's volume. Each of the pools has a replica or a cached copy of it.
        of: VolumeId,
        /// The new volume's name.
        name: String,
        /// Its size, in bytes: at least that of the image's.
        size: u64,
        /// One replica in each of these pools.
        pools: Vec<PoolId>,
    },
    /// Turn a volume with one replica, into which the proposer has copied an image's, into a cached copy.
    CacheImage {
        /// The image's volume.
        of: VolumeId,
        /// The copy.
        volume: VolumeId,
        /// Its generation after it was filled.
        expect: Generation,
    },
    /// Drop a cached copy that could not be cloned.
    UncacheImage {
        /// The copy.
        replica: ReplicaId,
    },
}
