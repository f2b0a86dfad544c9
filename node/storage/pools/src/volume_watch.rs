//! Lets a task wait for the entries that affect its volume, instead of waking for each.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pollux_raft::AppliedState;
use pollux_state::{ClusterState, id::VolumeId};
use tokio::sync::watch;

/// The subscriptions of this node's tasks.
#[derive(Debug, Default)]
pub(super) struct VolumeWatchers(Mutex<HashMap<VolumeId, watch::Sender<()>>>);

/// The applied state, for a task that works on one volume.
pub(super) struct VolumeWatch {
    applied: watch::Receiver<AppliedState>,
    affected: watch::Receiver<()>,
}

impl VolumeWatchers {
    pub(super) fn subscribe(&self, volume: VolumeId, applied: watch::Receiver<AppliedState>) -> VolumeWatch {
        VolumeWatch { applied, affected: self.0.lock().entry(volume).or_default().subscribe() }
    }

    pub(super) fn notify(&self, volume: VolumeId) {
        let mut all = self.0.lock();
        if all.get(&volume).is_some_and(|watchers| watchers.send(()).is_err()) {
            all.remove(&volume);
        }
    }
}

impl VolumeWatch {
    /// The newest state.
    pub(super) fn state(&mut self) -> Arc<ClusterState> {
        self.affected.mark_unchanged();
        self.applied.borrow().state.clone()
    }

    /// Waits at most `within` for a change after `seen`, which is released meanwhile: it would keep everything in memory
    /// that later entries replace. `false`: there will never be one.
    pub(super) async fn changed(&mut self, seen: Arc<ClusterState>, within: Option<Duration>) -> bool {
        drop(seen);
        match within {
            Some(within) => tokio::time::timeout(within, self.affected.changed()).await.unwrap_or(Ok(())).is_ok(),
            None => self.affected.changed().await.is_ok(),
        }
    }
}
