//! Online growth of a volume.
//!
//! The replicas' nodes extend the files when they apply the log entry. A replica can then be read at its new end. Once
//! all reachable replicas can, the guest may use the new space. An unreachable replica grows when it returns.

use std::{collections::BTreeMap, time::Duration};

use pollux_mirror::{MirrorInput, ReplicaOpTag};
use pollux_wire::id::ReplicaId;
use tokio::sync::oneshot;

use super::{Volume, VolumeHandle, handle::VolumeControlRequest, replica_connections::PROBE_BYTES};
use crate::replica_client::ReplicaReply;

/// A new size that some replicas may not have yet.
pub(super) struct PendingVolumeResize {
    size: u64,
    /// Unanswered reads at the new end of replicas.
    probes: BTreeMap<ReplicaOpTag, ReplicaId>,
    /// A replica has answered that it is still too short.
    too_short: bool,
    done: oneshot::Sender<()>,
}

impl VolumeHandle {
    /// Grows the volume to `size` bytes once its replicas have grown. `false`: that did not happen within this time, or
    /// the volume is no longer in use.
    pub async fn grow(&self, size: u64, within: Duration) -> bool {
        let grown = self.call(|done| VolumeControlRequest::Grow { size, done });
        tokio::time::timeout(within, grown).await == Ok(Some(()))
    }
}

impl Volume {
    pub(super) fn grow(&mut self, size: u64, done: oneshot::Sender<()>) {
        self.resize = Some(PendingVolumeResize { size, probes: BTreeMap::new(), too_short: false, done });
        self.probe_sizes();
    }

    /// Reads the new end of all in-sync replicas.
    fn probe_sizes(&mut self) {
        let Some(resize) = &mut self.resize else { return };
        resize.too_short = false;
        for status in self.mirror.status().replicas {
            if !status.healthy {
                continue;
            }
            let range = resize.size.saturating_sub(PROBE_BYTES)..resize.size;
            if let Some(tag) = self.peers.probe(status.replica, range) {
                resize.probes.insert(tag, status.replica);
            }
        }
        self.try_finish_resize();
        self.tick_soon();
    }

    /// Handles the reply to a size probe.
    pub(super) fn on_size_probed(&mut self, ReplicaReply { tag, outcome }: &ReplicaReply) {
        let Some(resize) = &mut self.resize else { return };
        if resize.probes.remove(tag).is_some() {
            // A read past the end has no error of its own, so any failure counts, and a later tick probes again.
            resize.too_short |= outcome.is_err();
            self.try_finish_resize();
        }
    }

    /// Forgets the reads of a replica whose session has ended: they get no answers. The next tick probes the
    /// remaining replicas.
    pub(super) fn cancel_size_probes(&mut self, replica: ReplicaId) {
        if let Some(resize) = &mut self.resize {
            resize.probes.retain(|_, probed| *probed != replica);
            self.tick_soon();
        }
    }

    fn try_finish_resize(&mut self) {
        let is_done = |resize: &mut PendingVolumeResize| resize.probes.is_empty() && !resize.too_short;
        let Some(PendingVolumeResize { size, done, .. }) = self.resize.take_if(is_done) else { return };
        // A late request for a smaller size must not shrink the volume.
        self.size = self.size.max(size);
        self.apply(MirrorInput::Grown(size));
        tracing::info!(volume = self.name, size, "the volume was grown online");
        // If the caller has stopped waiting, the guest sees the new size at its next start.
        let _ = done.send(());
    }

    /// Reads again, for as long as the caller waits.
    pub(super) fn retry_resize(&mut self) {
        let Some(resize) = &self.resize else { return };
        if resize.done.is_closed() {
            self.resize = None;
        } else if resize.probes.is_empty() {
            self.probe_sizes();
        }
    }
}
