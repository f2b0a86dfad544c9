//! Images: cloud images, ISOs and templates, from which volumes are cloned (ADR 0059).
//!
//! An image consists of read-only volumes, which are replicated and rebuilt like any other. A clone needs its source in
//! its own pool, so other pools get a cached copy at their first clone. Those copies are not volumes: nothing watches
//! them, and they go with their pool.

use alloc::{boxed::Box, collections::BTreeMap, string::String, sync::Arc, vec::Vec};

use serde::{Deserialize, Serialize};

use crate::{
    UnixMs,
    annotations::Annotations,
    collections::Table,
    id::{PoolId, ReplicaId, VolumeId},
    vm::{AttachedDisk, VmSpec},
};

/// All images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Images {
    #[serde(rename = "named")]
    pub by_name: BTreeMap<String, Arc<Image>>,
    /// The cached copies of their volumes.
    pub cached: Table<ReplicaId, CachedImageVolume>,
}

/// One image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Its volumes: a disk, an ISO, or the disks and firmware variables of a template.
    pub volumes: Vec<AttachedDisk>,
    /// The VM that it was made from, without disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<Box<Template>>,
    /// The firmware that its disk needs, if that is not the BIOS. A template has it in its settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uefi: Option<ImageUefi>,
    /// Its notes, and the site that manages it.
    pub annotations: Annotations,
    /// The time of its creation.
    pub created: UnixMs,
}

/// The UEFI firmware that the VMs from an image get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageUefi {
    /// With Secure Boot.
    pub secure_boot: bool,
}

/// The settings of a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// Those of the VM. Its `disks` are those of the image.
    pub spec: VmSpec,
    /// It had a TPM. The state of that is not part of the image, because it identifies a machine.
    pub tpm: bool,
}

/// A complete copy of an image's volume in one pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedImageVolume {
    /// The image's volume.
    #[serde(rename = "of")]
    pub image_volume: VolumeId,
    pub pool: PoolId,
    /// The volume as which it was filled. That is part of its file's name.
    pub filled_as: VolumeId,
}

impl Images {
    /// True if there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }
}
