//! Takes VMs and volumes out of their site when they go to another team, so that `pollux apply --prune` spares them.

use alloc::string::String;

use super::{LogEntryApplier, scope_enforcement::granting_tags};
use crate::{
    Refusal,
    annotations::{AnnotationChange, Annotations},
    feature_level::TEAM_SAFEGUARDS_SINCE,
    id::VmId,
};

impl crate::ClusterState {
    /// The first of these tags that gives a user or a group access to an object.
    #[must_use]
    pub fn team_tag<'a>(&self, tags: &'a alloc::collections::BTreeSet<String>) -> Option<&'a String> {
        granting_tags(self).find_map(|tag| tags.get(tag))
    }
}

impl LogEntryApplier<'_> {
    /// The change, which also clears the object's site if it adds the tag of a team. A change that names a site comes
    /// from that site's files, or is meant as it is.
    pub(super) fn with_handover(&self, old: &Annotations, change: &AnnotationChange) -> AnnotationChange {
        let new = old.clone().with_change(change.clone());
        let gains_team = || granting_tags(self.state).any(|tag| new.tags.contains(tag) && !old.tags.contains(tag));
        if self.state.level >= TEAM_SAFEGUARDS_SINCE && change.managed_by.is_none() && gains_team() {
            return AnnotationChange { managed_by: Some(String::new()), ..change.clone() };
        }
        change.clone()
    }

    /// Lets the volumes that a VM got from `former_site` follow it to its present site, or to none.
    pub(super) fn hand_over_volumes(&mut self, id: VmId, former_site: &str) -> Result<(), Refusal> {
        let site = self.vm(id)?.spec.annotations().managed_by.clone();
        if self.state.level < TEAM_SAFEGUARDS_SINCE || former_site.is_empty() || site == former_site {
            return Ok(());
        }
        for volume in self.disks_of(id) {
            let annotations = self.volume(volume)?.annotations().clone();
            if annotations.managed_by == former_site {
                self.volume_mut(volume)?.annotations = Annotations { managed_by: site.clone(), ..annotations }.boxed();
            }
        }
        Ok(())
    }
}
