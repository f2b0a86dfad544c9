//! Changed block tracking for backups (safety rule 31).

use pollux_mirror::{ChangeId, MirrorInput, VolumeChunkSet};

use super::{Volume, VolumeHandle, handle::VolumeControlRequest};

impl VolumeHandle {
    /// Starts tracking changes under `id`, and returns the chunks that have changed since `base`: all of them if that
    /// is not tracked. The target's other bitmaps are dropped. Every node must have level 7. `None`: the volume is no
    /// longer in use, or is being handed over.
    pub async fn track_changes(&self, id: ChangeId, base: Option<ChangeId>) -> Option<VolumeChunkSet> {
        self.call(|changed| VolumeControlRequest::TrackChanges { id, base, changed }).await.flatten()
    }
}

impl Volume {
    pub(super) fn track_changes(&mut self, id: ChangeId, base: Option<ChangeId>) -> Option<VolumeChunkSet> {
        if self.stopped.is_some() || self.peers.suspended || self.handing_over.is_some() {
            return None;
        }
        let ids = self.mirror.changes().iter().map(|(it, _)| it);
        let kept = ids.filter(|it| it.target != id.target || Some(*it) == base).collect();
        self.apply(MirrorInput::RetainChanges(kept));
        self.apply(MirrorInput::TrackChanges(id));
        let changed = base.and_then(|base| self.mirror.changes().since(base)).cloned();
        let mut changed = changed.unwrap_or_else(|| VolumeChunkSet::covering(&(0..self.size)));
        changed.clip(self.size);
        // Only a tick notices a replica that does not answer.
        self.tick_soon();
        Some(changed)
    }
}
