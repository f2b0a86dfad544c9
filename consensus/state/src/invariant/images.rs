//! Invariants of images.

use alloc::{format, vec::Vec};

use super::{CheckResult, require};
use crate::ClusterState;

impl ClusterState {
    /// Checks that images, their volumes and their cached copies agree. A cached copy is an extra copy of an image's
    /// volume, from which new volumes can be cloned in one pool.
    pub(super) fn check_images(&self) -> CheckResult {
        let mut listed = Vec::new();
        for (name, image) in self.images.by_name.iter() {
            listed.extend(image.volumes.iter().map(|disk| (disk.volume, name)));
        }
        // The volumes come in the order of their IDs, so the two lists can be compared directly.
        listed.sort();
        let marked = self.volumes.values().filter_map(|volume| Some((volume.id, volume.image.as_ref()?)));
        let rule = "images and their volumes name each other";
        require(marked.eq(listed.iter().copied()), rule, || format!("{listed:?}"))?;

        // A cached copy is stored under a replica ID, but belongs to no volume.
        for (replica, cached) in self.images.cached.iter() {
            let is_used = listed.iter().any(|(volume, _)| *volume == cached.image_volume)
                && self.pools.contains_key(&cached.pool);
            let rule = "a cached copy has an image and a pool, and is no volume's replica";
            require(is_used && self.volume_of_replica(*replica).is_none(), rule, || format!("{cached:?}"))?;
        }
        Ok(())
    }
}
