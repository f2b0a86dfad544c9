//! Lets a task wait for the entries that affect its volume, instead of waking for each.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pollux_raft::AppliedState;
use pollux_state::{ClusterState, id::VolumeId};
use tokio::sync::watch;

/// The subscriptions of this node's tasks.
#[derive(Debug, Default)]
pub(super) struct VolumeWatchers {
    by_volume: Mutex<HashMap<VolumeId, watch::Sender<()>>>,
}

/// The applied state, for a task that works on one volume.
pub(super) struct VolumeWatch {
    applied: watch::Receiver<AppliedState>,
    affected: watch::Receiver<()>,
}

impl VolumeWatchers {
    pub(super) fn subscribe(&self, volume: VolumeId, applied: watch::Receiver<AppliedState>) -> VolumeWatch {
        VolumeWatch { applied, affected: self.by_volume.lock().entry(volume).or_default().subscribe() }
    }

    pub(super) fn notify(&self, volume: VolumeId) {
        let mut all = self.by_volume.lock();
        let Some(watchers) = all.get(&volume) else { return };
        // Sending fails once no task watches the volume any more.
        if watchers.send(()).is_err() {
            all.remove(&volume);
        }
    }

    /// Forgets the volumes that no task watches. A deleted one gets no further notification that would do so.
    pub(super) fn forget_unwatched(&self) {
        self.by_volume.lock().retain(|_, watchers| !watchers.is_closed());
    }
}

impl VolumeWatch {
    /// The newest state.
    pub(super) fn state(&mut self) -> Arc<ClusterState> {
        self.affected.mark_unchanged();
        self.applied.borrow().state.clone()
    }

    /// Waits at most `within` for a change after `seen`, which is released meanwhile: it would keep everything in
    /// memory that later entries replace. `false`: there will never be one.
    pub(super) async fn changed(&mut self, seen: Arc<ClusterState>, within: Option<Duration>) -> bool {
        drop(seen);
        let changed = self.affected.changed();
        let Some(within) = within else { return changed.await.is_ok() };
        match tokio::time::timeout(within, changed).await {
            Ok(changed) => changed.is_ok(),
            Err(_elapsed) => true,
        }
    }
}
